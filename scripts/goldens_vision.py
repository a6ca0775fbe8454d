#!/usr/bin/env python3
"""Makes tests/golden/vision: what transformers computes for prompts with images.

  scripts/goldens_vision.py models            a seeded small model of each family, with two pictures in one prompt
  scripts/goldens_vision.py mmproj LLAMA_CPP  their towers, as the converter in that source tree of llama.cpp writes them
  scripts/goldens_vision.py files             one picture in the formats and modes that people send
  scripts/goldens_vision.py smolvlm           SmolVLM-256M-Instruct on the ten pictures

It uses the environment of goldens.py. The pictures are drawn here, and committed too.
"""

import importlib
import json
import math
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

goldens: Any = importlib.import_module("goldens")
goldens.enter_environment()
np: Any = importlib.import_module("numpy")
torch: Any = importlib.import_module("torch")
hf: Any = importlib.import_module("transformers")
tokenizers: Any = importlib.import_module("tokenizers")
safetensors: Any = importlib.import_module("safetensors")
Image, ImageDraw, ImageFont = (importlib.import_module(f"PIL.{name}") for name in ("Image", "ImageDraw", "ImageFont"))

FOLDER: Path = goldens.GOLDEN / "vision"
GREEDY_TOKENS = 40
# Resizing may round a pixel differently, so the greedy tokens need a larger lead than those of text.
MARGIN = 0.006
SMOLVLM = "HuggingFaceTB/SmolVLM-256M-Instruct"
QUESTION = "What is in this picture?"
SMOLVLM_TOKENS = 12
# Width and height. The processors must agree on the tokens for each.
SIZES = [(1, 1), (7, 300), (33, 32), (64, 64), (100, 75), (481, 359), (1920, 1080), (3024, 4032)]

TOY_SPECIALS = ["<|bos|>", "<|eos|>", "<|im_start|>", "<|im_end|>"]
QWEN_TOKENS = ["<|image_pad|>", "<|vision_start|>", "<|vision_end|>"]
# By model_type: the special tokens for images, the placeholder first, and what a chat template writes for an image.
TOKENS = {
    "idefics3": (["<image>", "<fake_token_around_image>", "<global-img>"], "<image>"),
    "gemma3": (["<image_soft_token>", "<start_of_image>", "<end_of_image>"], "<start_of_image>"),
    "gemma4": (["<|image|>", "<|image>", "<image|>"], "<|image|>"),
    "mistral3": (["[IMG]", "[IMG_BREAK]", "[IMG_END]"], "[IMG]"),
} | dict.fromkeys(["qwen3_5", "qwen3_vl", "qwen3_vl_moe", "qwen4_exp"], (QWEN_TOKENS, "<|vision_start|><|image_pad|><|vision_end|>"))
PLACEHOLDER = 256 + len(TOY_SPECIALS)


def pictures() -> dict[str, Any]:
    """Ten pictures of different sizes."""
    drawn: dict[str, Any] = {}

    def canvas(name: str, size: tuple[int, int], color: str) -> Any:
        drawn[name] = Image.new("RGB", size, color)
        return ImageDraw.Draw(drawn[name])

    canvas("circle", (100, 45), "white").ellipse((30, 4, 68, 41), "red")
    draw = canvas("flag", (60, 90), "yellow")
    draw.rectangle((0, 0, 59, 29), "black")
    draw.polygon([(8, 84), (30, 36), (55, 80)], "blue")
    canvas("word", (500, 120), "white").text((30, 20), "HELLO", "black", ImageFont.load_default(72))
    canvas("number", (400, 90), "navy").text((140, 5), "42", "white", ImageFont.load_default(72))
    canvas("triangle", (90, 400), "lightblue").polygon([(5, 250), (45, 150), (85, 250)], "green")
    draw = canvas("bars", (640, 150), "white")
    for index, height in enumerate((40, 90, 60, 130)):
        draw.rectangle((60 + 140 * index, 145 - height, 150 + 140 * index, 145), "orange", "black")
    draw = canvas("stripes", (333, 81), "white")
    for index, color in enumerate(("green", "white", "red")):
        draw.rectangle((111 * index, 0, 111 * index + 110, 80), color)
    draw = canvas("house", (700, 170), "skyblue")
    draw.rectangle((0, 140, 699, 169), "green")
    draw.rectangle((300, 80, 400, 150), "brown")
    draw.polygon([(285, 80), (350, 25), (415, 80)], "darkred")
    draw.ellipse((600, 10, 650, 60), "yellow")
    draw = canvas("terminal", (2400, 500), "black")
    draw.text((40, 150), "error: file not found", "lime", ImageFont.load_default(160))
    draw = canvas("checkers", (128, 512), "white")
    for cell in range(64):
        x, y = 32 * (cell % 4), 32 * (cell // 4)
        draw.rectangle((x, y, x + 31, y + 31), "black" if (x + y) % 64 else "white")
    return drawn


def models() -> dict[str, tuple[dict[str, Any], dict[str, Any]]]:
    """By name: config.json and preprocessor_config.json."""
    texts = goldens.model_configs()
    tower = {"hidden_size": 32, "intermediate_size": 40, "num_hidden_layers": 2, "num_attention_heads": 2, "patch_size": 4}
    halves = {"image_mean": [0.5] * 3, "image_std": [0.5] * 3}

    def config(kind: str, name: str, text: dict[str, Any], vision: dict[str, Any], **fields: Any) -> dict[str, Any]:
        text = {key: value for key, value in text.items() if key != "architectures"} | {"max_position_embeddings": 1024}
        common = {"architectures": [f"{name}ForConditionalGeneration"], "model_type": kind, "tie_word_embeddings": False}
        return common | {"text_config": text, "vision_config": vision, "image_token_id": PLACEHOLDER} | fields

    def qwen(kind: str, name: str, text: dict[str, Any], **vision: Any) -> tuple[dict[str, Any], dict[str, Any]]:
        vision |= {"hidden_size": 32, "intermediate_size": 40, "depth": 3, "num_heads": 2, "patch_size": 4}
        vision |= {"out_hidden_size": 64, "num_position_embeddings": 36}
        size = {"shortest_edge": 1024, "longest_edge": 3000}
        return config(kind, name, text, vision), halves | {"size": size, "patch_size": 4, "merge_size": 2}

    def qwen3_vl(text: str, kind: str) -> dict[str, Any]:
        rope = {"rope_type": "default", "mrope_section": [6, 5, 5], "mrope_interleaved": True}
        return dict(texts[text], model_type=kind, rope_theta=100.0, rope_scaling=rope)

    def gemma4(text: dict[str, Any], merge: int, **vision: Any) -> tuple[dict[str, Any], dict[str, Any]]:
        vision |= tower | {"num_key_value_heads": 2, "head_dim": 16, "position_embedding_size": 256}
        vision |= {"pooling_kernel_size": merge}
        processor = {"patch_size": 4, "pooling_kernel_size": merge, "max_soft_tokens": 70}
        return config("gemma4", "Gemma4", text | {"pad_token_id": 0}, vision, audio_config=None), processor

    # llama.cpp's converter knows the projector's names only if the tower has three layers.
    pixtral = tower | {"model_type": "pixtral", "hidden_act": "silu", "image_size": 64, "num_hidden_layers": 3}
    siglip = tower | {"image_size": 48, "vision_use_head": False}
    return {
        "smolvlm": (
            config("idefics3", "Idefics3", texts["llama2-mha"], tower | {"image_size": 24}, scale_factor=2),
            halves | {"size": {"longest_edge": 60}, "max_image_size": {"longest_edge": 24}, "resample": 1},
        ),
        "qwen3.5": qwen("qwen3_5", "Qwen3_5", texts["qwen3.5"], deepstack_visual_indexes=[]),
        "qwen4-exp": qwen("qwen4_exp", "Qwen4Exp", texts["qwen4-exp"], deepstack_visual_indexes=[]),
        "qwen3-vl": qwen("qwen3_vl", "Qwen3VL", qwen3_vl("qwen3", "qwen3_vl_text"), deepstack_visual_indexes=[0, 1]),
        "qwen3-vl-moe": qwen(
            "qwen3_vl_moe", "Qwen3VLMoe", qwen3_vl("qwen3-moe", "qwen3_vl_moe_text"), deepstack_visual_indexes=[1]
        ),
        "gemma3": (
            config("gemma3", "Gemma3", texts["gemma3"], siglip, mm_tokens_per_image=36),
            halves | {"size": {"height": 48, "width": 48}, "resample": 2, "image_seq_length": 36},
        ),
        "gemma4": gemma4(texts["gemma4"] | {"use_bidirectional_attention": "vision"}, 2, standardize=True),
        "gemma4-e": gemma4(texts["gemma4-e"], 3, use_clipped_linears=True),
        "mistral3": (
            config("mistral3", "Mistral3", texts["ministral3"], pixtral, spatial_merge_size=2),
            {"size": {"longest_edge": 64}, "patch_size": 4},
        ),
    }


def toy_tokenizer(kind: str, **named: str) -> Any:
    """As crates/text/src/toy.rs writes it."""
    characters = importlib.import_module("transformers.convert_slow_tokenizer").bytes_to_unicode()
    inner = tokenizers.Tokenizer(tokenizers.models.BPE({characters[byte]: byte for byte in range(256)}, []))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    inner.add_special_tokens(TOY_SPECIALS + TOKENS[kind][0])
    return hf.PreTrainedTokenizerFast(tokenizer_object=inner, pad_token=TOY_SPECIALS[1], extra_special_tokens=named)


def processor_of(kind: str, settings: dict[str, Any]) -> Any:
    placeholder, start, end = TOKENS[kind][0]
    gemma = {"image_token": placeholder, "boi_token": start, "eoi_token": end}
    if kind == "idefics3":
        return hf.Idefics3Processor(hf.Idefics3ImageProcessor(**settings), toy_tokenizer(kind), image_seq_len=9)
    if kind == "gemma3":
        return hf.Gemma3Processor(hf.Gemma3ImageProcessor(**settings), toy_tokenizer(kind, **gemma), None, 36)
    if kind == "gemma4":
        tokenizer = toy_tokenizer(kind, **gemma, audio_token="<a>", boa_token="<boa>", eoa_token="<eoa>")
        images = hf.Gemma4ImageProcessor(**settings)
        return hf.Gemma4Processor(hf.Gemma4AudioFeatureExtractor(), images, tokenizer, hf.Gemma4VideoProcessor())
    if kind == "mistral3":
        return hf.PixtralProcessor(hf.PixtralImageProcessor(**settings), toy_tokenizer(kind), 4, 2)
    return hf.Qwen3VLProcessor(hf.Qwen2VLImageProcessor(**settings), toy_tokenizer(kind), hf.Qwen3VLVideoProcessor())


def tower_name(name: str) -> str:
    """The name of a tower's tensor without the prefixes that differ between releases of transformers."""
    return name.removeprefix("model.").replace("vision_tower.vision_model.", "vision_tower.")


def text_name(name: str) -> str | None:
    """The name that a tensor has in a text-only checkpoint; None for the tower."""
    for prefix in ("model.language_model.", "model.text_model.", "language_model.model."):
        if name.startswith(prefix):
            return "model." + name.removeprefix(prefix)
    return "lm_head.weight" if name.endswith("lm_head.weight") else None


def tower_weights(name: str, shape: tuple[int, ...], seed: int) -> Any:
    """See crates/model/src/synth/tower.rs."""
    with np.errstate(over="ignore"):
        index = goldens.splitmix64(seed ^ goldens.fnv1a64(name)) + np.arange(math.prod(shape), dtype=np.uint64)
    u = (goldens.splitmix64(index) >> np.uint64(40)).astype(np.float32) * np.float32(2.0**-23) - np.float32(1)
    if not shape:
        base, amplitude = (-2.0 if name.endswith("min") else 2.0), 0.5
    elif len(shape) == 1:
        base, amplitude = (0.0, 0.2) if name.endswith("bias") else (1.0, 0.5)
    else:
        base, amplitude = 0.0, 0.5 if "pos" in name else (3.0 / math.prod(shape[1:])) ** 0.5
    return (np.float32(base) + np.float32(amplitude) * u).reshape(shape)


def build(config: dict[str, Any], seed: int) -> Any:
    fields = json.loads(json.dumps({key: value for key, value in config.items() if key != "model_type"}))
    parsed = hf.AutoConfig.for_model(config["model_type"], **fields)
    model = hf.AutoModelForImageTextToText.from_config(parsed, attn_implementation="eager", dtype=torch.float32)
    # The integers are the constants of a hash.
    for name, tensor in filter(lambda item: item[1].is_floating_point(), model.state_dict().items()):
        text, shape = text_name(name), tuple(tensor.shape)
        if text is None:
            values = tower_weights(tower_name(name), shape, seed)
        else:
            values = goldens.stored(config["text_config"]["model_type"], text, shape, seed)
        tensor.copy_(torch.as_tensor(values))
    return model.eval()


def next_logits(model: Any, inputs: Any, more: list[int]) -> Any:
    """The logits at all positions, computed without a cache."""
    arguments, count = dict(inputs), len(more)
    for name, tail in (("input_ids", more), ("attention_mask", [1] * count)):
        arguments[name] = torch.cat([inputs[name], torch.tensor([tail], dtype=torch.long)], 1)
    for name in {"token_type_ids", "mm_token_type_ids"} & arguments.keys():
        arguments[name] = torch.nn.functional.pad(inputs[name], (0, count))
    return model(**arguments, use_cache=False).logits[0]


def golden_of(config: dict[str, Any], inputs: Any, seed: int) -> dict[str, Any] | None:
    """None if a greedy token's lead is too small, or if the model would generate a placeholder."""
    model, length = build(config, seed), inputs["input_ids"].shape[1]
    greedy: list[int] = []
    for _ in range(GREEDY_TOKENS):
        logits = next_logits(model, inputs, greedy)[-1]
        top = torch.topk(logits, 2)
        greedy.append(int(top.indices[0]))
        if top.values[0] - top.values[1] < MARGIN * (logits.max() - logits.min()) or greedy[-1] == PLACEHOLDER:
            return None
    if len(set(greedy)) < GREEDY_TOKENS // 4:
        return None
    logits, last_row = next_logits(model, inputs, greedy), int((inputs["input_ids"][0] == PLACEHOLDER).nonzero()[-1])
    positions = [last_row - 9, length - 1, length + GREEDY_TOKENS - 1]
    with tempfile.TemporaryDirectory() as folder:
        model.save_pretrained(folder)
        with safetensors.safe_open(f"{folder}/model.safetensors", "pt") as file:
            names = [name for name in sorted(file.keys()) if text_name(name) is None]
            tensors = {tower_name(name): file.get_slice(name).get_shape() for name in names}
    return {
        "seed": seed,
        "tower_tensors": tensors,
        "prompt": inputs["input_ids"][0].tolist(),
        "greedy": greedy,
        "positions": positions,
        "logits": [goldens.floats(logits[position]) for position in positions],
    }


def make_models() -> None:
    drawn = pictures()
    for name, picture in drawn.items():
        picture.save(FOLDER / f"{name}.png", optimize=True)
    for name, (config, settings) in models().items():
        kind, path = config["model_type"], FOLDER / f"{name}.json"
        processor, marker = processor_of(kind, json.loads(json.dumps(settings))), TOKENS[kind][1]

        def encode(text: str, images: list[Any], processor: Any = processor) -> Any:
            return processor(text=[text], images=[images], return_tensors="pt", add_special_tokens=False)

        question = f"Compare {marker} with the second one,{marker}and say how they differ."
        inputs = encode(
            f"<|im_start|>user\n{question}<|im_end|>\n<|im_start|>assistant\n", [drawn["circle"], drawn["flag"]]
        )
        known = [json.loads(path.read_text())["seed"]] if path.exists() else []
        golden = next(filter(None, (golden_of(config, inputs, seed) for seed in [*known, *range(1, 2000)])))
        counted = [(size, encode(marker, [Image.new("RGB", size)])["input_ids"][0]) for size in SIZES]
        golden["sizes"] = [[*size, len(ids), int((ids == PLACEHOLDER).sum())] for size, ids in counted]
        path.write_text(json.dumps({"config": config, "processor": settings} | golden, separators=(",", ":")) + "\n")
        print(f"{name}: seed {golden['seed']}, {len(golden['prompt'])} tokens", flush=True)


def make_mmproj(llama_cpp: Path) -> None:
    for name, (config, settings) in models().items():
        if name in ("qwen3.5", "qwen4-exp", "qwen3-vl-moe", "gemma4"):
            continue
        processor = processor_of(config["model_type"], settings)
        with tempfile.TemporaryDirectory() as folder:
            build(config, json.loads((FOLDER / f"{name}.json").read_text())["seed"]).save_pretrained(folder)
            processor.tokenizer.save_pretrained(folder)
            processor.image_processor.save_pretrained(folder)
            # Published checkpoints have the configuration's short form, and SigLIP's old prefix.
            Path(folder, "config.json").write_text(json.dumps(config))
            file, storage = f"{folder}/model.safetensors", importlib.import_module("safetensors.torch")
            stored = {key: value for key, value in storage.load_file(file).items() if text_name(key) is None}
            if name == "gemma3":
                stored = {tower_name(key).replace("tower.", "tower.vision_model."): it for key, it in stored.items()}
            storage.save_file(stored, file)
            command = [sys.executable, str(llama_cpp / "convert_hf_to_gguf.py"), folder, "--mmproj", "--outtype", "f16"]
            subprocess.run([*command, "--model-name", name, "--outfile", FOLDER / f"mmproj-{name}.gguf"], check=True)


def make_files() -> None:
    flag, folder = pictures()["flag"], FOLDER / "files"
    folder.mkdir(exist_ok=True)
    exif = Image.Exif()
    exif[0x0112] = 6  # The orientation: turn it clockwise to view it.
    for extension in ("jpg", "png", "webp"):
        flag.transpose(Image.Transpose.ROTATE_90).save(folder / f"rotated.{extension}", exif=exif, quality=95)
    flag.convert("CMYK").save(folder / "cmyk.jpg", quality=95)
    flag.save(folder / "progressive.jpg", progressive=True, quality=95)
    flag.convert("L").save(folder / "gray.jpg")
    Image.fromarray(np.asarray(flag.convert("L"), np.uint16) * 257).save(folder / "gray16.png")
    for extension in ("gif", "webp"):
        frames = {"save_all": True, "append_images": [flag.rotate(180)], "lossless": True}
        flag.save(folder / f"animated.{extension}", **frames)
    flag.putalpha(flag.convert("L").point(lambda level: 255 * (level > 0)))
    for extension in ("gif", "png", "webp"):
        flag.save(folder / f"transparent.{extension}", lossless=True)


def make_smolvlm() -> None:
    processor = hf.AutoProcessor.from_pretrained(SMOLVLM)
    model = hf.AutoModelForImageTextToText.from_pretrained(SMOLVLM, dtype=torch.float32).eval()
    messages = [{"role": "user", "content": [{"type": "image"}, {"type": "text", "text": QUESTION}]}]
    text, answers = processor.apply_chat_template(messages, add_generation_prompt=True), {}
    for name, picture in pictures().items():
        inputs = processor(text=[text], images=[[picture]], return_tensors="pt")
        options = {"max_new_tokens": SMOLVLM_TOKENS, "output_logits": True, "return_dict_in_generate": True}
        output, length = model.generate(**inputs, do_sample=False, **options), inputs["input_ids"].shape[1]
        tokens = output.sequences[0, length:].tolist()
        logprobs = [logits[0].log_softmax(-1)[token] for logits, token in zip(output.logits, tokens, strict=True)]
        answers[name] = {"prompt_tokens": length, "tokens": tokens, "logprobs": goldens.floats(logprobs)}
        print(f"{name}: {length} tokens, {processor.decode(tokens)!r}", flush=True)
    golden = {"model": SMOLVLM, "question": QUESTION, "max_tokens": SMOLVLM_TOKENS, "answers": answers}
    (goldens.GOLDEN / "smolvlm.json").write_text(json.dumps(golden, separators=(",", ":")) + "\n")


def main() -> None:
    FOLDER.mkdir(exist_ok=True)
    torch.set_grad_enabled(False)
    match sys.argv[1:]:
        case ["models"]:
            torch.set_num_threads(1)
            make_models()
        case ["mmproj", folder]:
            make_mmproj(Path(folder))
        case ["files"]:
            make_files()
        case ["smolvlm"]:
            make_smolvlm()
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()

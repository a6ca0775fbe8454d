#!/usr/bin/env python3
"""Makes tests/golden/adapters: seeded LoRA adapters for some models of tests/golden/models.

  scripts/goldens_adapters.py peft            the adapters as PEFT saves them, and what it computes after loading them
  scripts/goldens_adapters.py gguf LLAMA_CPP  adapter `a`, as the converter in that source tree of llama.cpp writes it
  scripts/goldens_adapters.py pickle          Llama's adapter `a` as adapter_model.bin, and a small pickle of a huge tensor

Uses the environment and the weights of goldens.py.
"""

import json
import math
import subprocess
import sys
import tempfile
from importlib import import_module
from pathlib import Path
from typing import Any, Final, NamedTuple

goldens: Any = import_module("goldens")
goldens.enter_environment()
torch: Any = import_module("torch")
peft: Any = import_module("peft")

FOLDER: Final[Path] = goldens.GOLDEN / "adapters"
GREEDY_TOKENS: Final = 16
# Both are fractions of the logits' spread: the least lead of the top logit, and the least effect of an adapter.
MARGIN: Final = 5e-3
EFFECT: Final = 0.05
SEEDS: Final = range(1, 40)

ATTENTION: Final = ["q_proj", "k_proj", "v_proj", "o_proj"]
MLP: Final = ["gate_proj", "up_proj", "down_proj"]


def within(parent: str) -> list[str]:
    """Given the bare names, PEFT may adapt the routed experts too."""
    return [f"{parent}.{name}" for name in MLP]


class Targets(NamedTuple):
    # Of adapters a and b. The first two are in layer 1 at least, and the last two in layer 0 or 2.
    every: list[str]
    # Of adapter c.
    few: list[str]
    experts: bool = False
    head: bool = False


MODELS: Final = {
    "llama-head-dim": Targets([*ATTENTION, *MLP], ["q_proj", "v_proj"], head=True),
    "phi4": Targets(["qkv_proj", "o_proj", "gate_up_proj", "down_proj"], ["qkv_proj"]),
    "gemma3": Targets([*ATTENTION, *MLP], ["q_proj", "v_proj"], head=True),
    "qwen3-moe": Targets(ATTENTION, ["q_proj", "v_proj"], experts=True),
    "qwen3.5-moe": Targets(
        [*ATTENTION, *within("shared_expert"), "in_proj_a", "in_proj_b", "in_proj_z", "in_proj_qkv", "out_proj"],
        ["q_proj", "v_proj", "in_proj_qkv"],
        experts=True,
    ),
    "qwen3-next": Targets(
        [*ATTENTION, *within("shared_expert"), "in_proj_ba", "in_proj_qkvz", "out_proj"],
        ["q_proj", "v_proj", "in_proj_qkvz"],
    ),
    "deepseek-v3": Targets(
        ["q_a_proj", "q_b_proj", *within("mlp"), *within("shared_experts"), "kv_a_proj_with_mqa", "o_proj"],
        ["q_b_proj", "kv_a_proj_with_mqa"],
    ),
    "deepseek-v4": Targets(
        ["q_a_proj", "self_attn.q_b_proj", *within("shared_experts"), "self_attn.kv_proj", "o_b_proj"],
        ["self_attn.q_b_proj", "self_attn.kv_proj"],
    ),
    "glm5-next": Targets(
        ["q_a_proj", "o_proj", "q_proj", "k_proj", "v_proj", "b_proj", "f_a_proj", "f_b_proj", "g_a_proj", "g_b_proj"],
        ["q_b_proj", "v_proj"],
    ),
    "granite4-h": Targets(
        [*ATTENTION, "shared_mlp.input_linear", "shared_mlp.output_linear", "in_proj", "out_proj"],
        ["q_proj", "v_proj", "in_proj"],
    ),
}


def adapters(targets: Targets) -> dict[str, tuple[Any, dict[str, Any]]]:
    """The stored type and the LoraConfig options of each folder."""
    first, second, *_, penultimate, last = targets.every
    # The keys of a pattern do not overlap: the first match wins, and saving sorts them.
    patterns = {
        "rank_pattern": {last: 3, rf"layers\.1\..*\.{first}": 5},
        "alpha_pattern": {second: 5, rf"^model\.layers\.[02]\.\w+\.{penultimate.removeprefix('self_attn.')}": 2},
    }
    options = {
        "a": (torch.bfloat16, {"r": 4, "lora_alpha": 8, "target_modules": targets.every}),
        "b": (torch.float32, {"r": 2, "lora_alpha": 3, "target_modules": targets.every, "use_rslora": True} | patterns),
        "c": (torch.bfloat16, {"r": 8, "lora_alpha": 24, "target_modules": targets.few, "layers_to_transform": [1, 2]}),
    }
    if targets.head:
        options["head"] = torch.bfloat16, {"r": 4, "lora_alpha": 16, "target_modules": ["lm_head", "down_proj"]}
    if targets.experts:
        parameters = ["mlp.experts.gate_up_proj", "mlp.experts.down_proj"]
        options["experts"] = torch.bfloat16, {"r": 2, "lora_alpha": 6, "target_modules": [], "target_parameters": parameters}
    return options


def factor(name: str, shape: tuple[int, int], seed: int) -> Any:
    """A power of two times integers of magnitude 1 to 128, which bfloat16 holds exactly."""
    uniform = torch.as_tensor(goldens.weights(name, shape, seed))
    integers = (uniform.abs() / uniform.abs().max() * 128).ceil().clamp(min=1).copysign(uniform)
    amplitude = math.sqrt(3 / shape[1]) if ".lora_A." in name else 0.125
    return integers * 2.0 ** (round(math.log2(amplitude)) - 7)


def save(golden: dict[str, Any], dtype: Any, options: dict[str, Any], seed: int, folder: Path) -> None:
    base = goldens.build_model(golden["config"], golden["seed"])
    model = peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM", **options))
    for name, parameter in model.named_parameters():
        if parameter.requires_grad:
            parameter.copy_(factor(f"{folder.name}.{name}", tuple(parameter.shape), seed))
    model.to(dtype).save_pretrained(folder, save_embedding_layers=False)
    (folder / "README.md").unlink()
    # PEFT writes these sets in an order that changes from run to run.
    path = folder / "adapter_config.json"
    config = json.loads(path.read_text())
    config |= {key: sorted(config[key]) for key in ("target_modules", "target_parameters") if config[key]}
    path.write_text(json.dumps(config, indent=2))


def outputs(golden: dict[str, Any], adapter: Path | None) -> dict[str, Any]:
    model = goldens.build_model(golden["config"], golden["seed"])
    if adapter:
        model = peft.PeftModel.from_pretrained(model, adapter)
    greedy: list[int] = []
    steps = []
    for _ in range(GREEDY_TOKENS):
        every_position = model(torch.tensor([golden["prompt"] + greedy]), use_cache=False).logits[0]
        steps.append(every_position[-1])
        greedy.append(int(steps[-1].argmax()))
    logits = torch.stack(steps)
    best, second = logits.topk(2).values.T
    # If a router's scores tie, rounding decides between the experts, and the length of the input changes the rounding.
    if not torch.allclose(logits, every_position[-GREEDY_TOKENS:], atol=1e-3):
        second = best
    return {
        "greedy": greedy,
        "logprobs": goldens.floats(logits.log_softmax(-1).amax(-1)),
        "logits": goldens.floats(logits[0]),
        "smallest_margin": round(float(((best - second) / (best - logits.amin(-1))).min()), 6),
    }


def effect(base: list[float], adapted: list[float]) -> float:
    return max(abs(x - y) for x, y in zip(base, adapted, strict=True)) / (max(base) - min(base))


def golden_of(model: str) -> Any:
    return json.loads((goldens.GOLDEN / "models" / f"{model}.json").read_text())


def make_peft() -> None:
    for model, targets in MODELS.items():
        golden = golden_of(model)
        expected = {"base": outputs(golden, None)}
        for name, (dtype, options) in adapters(targets).items():
            folder = FOLDER / model / name
            for seed in SEEDS:
                save(golden, dtype, options, seed, folder)
                expected[name] = outputs(golden, folder)
                margin = expected[name]["smallest_margin"]
                change = effect(expected["base"]["logits"], expected[name]["logits"])
                if margin >= MARGIN and change > EFFECT:
                    break
            else:
                sys.exit(f"{model}/{name}: no seed gives a margin of {MARGIN} and an effect above {EFFECT}")
            print(f"{model}/{name}: seed {seed}, margin {margin:.4f}, effect {change:.2f}", flush=True)
        goldens.write(FOLDER / model / "expected.json", expected)


def make_gguf(llama_cpp: Path) -> None:
    for model in ("llama-head-dim", "qwen3.5-moe"):
        config = golden_of(model)["config"]
        if model == "qwen3.5-moe":
            # Published checkpoints have a multi-token prediction layer, and the converter requires it.
            config["mtp_num_hidden_layers"] = 1
        with tempfile.TemporaryDirectory() as base:
            Path(base, "config.json").write_text(json.dumps(config))
            command = [sys.executable, str(llama_cpp / "convert_lora_to_gguf.py"), "--base", base, "--outtype", "f32"]
            subprocess.run([*command, "--outfile", FOLDER / model / "a.gguf", FOLDER / model / "a"], check=True)


def make_pickles() -> None:
    golden, folder = golden_of("llama-head-dim"), FOLDER / "llama-head-dim"
    model = peft.PeftModel.from_pretrained(goldens.build_model(golden["config"], golden["seed"]), folder / "a")
    with tempfile.TemporaryDirectory() as saved:
        model.save_pretrained(saved, safe_serialization=False, save_embedding_layers=False)
        (folder / "a.bin").write_bytes(Path(saved, "adapter_model.bin").read_bytes())
    torch.save({"lora_A.weight": torch.zeros(1).expand(1 << 15, 1 << 16)}, folder / "expanded.bin")


def main() -> None:
    torch.set_grad_enabled(False)
    torch.set_num_threads(1)
    match sys.argv[1:]:
        case ["peft"]:
            make_peft()
        case ["gguf", folder]:
            make_gguf(Path(folder))
        case ["pickle"]:
            make_pickles()
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Writes tests/golden/embeddings.json: the files that sentence-transformers saves for small seeded models, and the
vectors that it computes after loading them again. Uses the environment and the weights of goldens.py.
"""

import json
import tempfile
from importlib import import_module
from pathlib import Path
from typing import Any, Final

goldens: Any = import_module("goldens")

SEED: Final = 7
TEXTS: Final = ["a", "The mill stands by the river.", "Zażółć 中文\n", "Clouds drift over the hills. " * 4]
SPECIALS: Final = ["<|bos|>", "<|eos|>", "<|im_start|>", "<|im_end|>"]
FLAT: Final = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
STRUCTURED: Final = FLAT.replace("m.content", "m.content[0].text")
PROMPT: Final[dict[str, Any]] = {"prompts": {"query": "Find: "}, "default_prompt_name": "query"}
# The test writes the weights and tokenizer.json itself.
KEPT: Final = (
    "config.json", "modules.json", "config_sentence_transformers.json", "sentence_bert_config.json",
    "1_Pooling/config.json", "tokenizer_config.json", "chat_template.jinja",
)


def toy_tokenizer(template: str | None) -> Any:
    """The tokenizer of distkv::model::synth: one token per byte."""
    tokenizers = import_module("tokenizers")
    characters = import_module("transformers.convert_slow_tokenizer").bytes_to_unicode()
    inner = tokenizers.Tokenizer(tokenizers.models.BPE({c: byte for byte, c in characters.items()}, []))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    inner.add_special_tokens(SPECIALS)
    return import_module("transformers").PreTrainedTokenizerFast(
        tokenizer_object=inner, bos_token=SPECIALS[0], eos_token=SPECIALS[1], pad_token=SPECIALS[1],
        chat_template=template,
    )


def case(
    kind: str,
    template: str | None = None,
    normalize: bool = True,
    processing: dict[str, Any] | None = None,
    **options: Any,
) -> dict[str, Any]:
    library = import_module("sentence_transformers")
    modules = import_module("sentence_transformers.sentence_transformer.modules")
    config = {
        "model_type": kind, "hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "head_dim": 32,
        "num_attention_heads": 2, "num_key_value_heads": 1, "vocab_size": 320, "max_position_embeddings": 256,
        "tie_word_embeddings": False,
    }
    with tempfile.TemporaryDirectory() as folder:
        base, saved = Path(folder, "base"), Path(folder, "saved")
        goldens.build_model(config, SEED).save_pretrained(base)
        toy_tokenizer(template).save_pretrained(base)
        transformer = modules.Transformer(str(base), max_seq_length=200, processing_kwargs=processing)
        stack = [transformer, modules.Pooling(64, "lasttoken"), *([modules.Normalize()] if normalize else [])]
        library.SentenceTransformer(modules=stack, device="cpu", **options).save(str(saved), create_model_card=False)
        vectors = library.SentenceTransformer(str(saved), device="cpu").encode(
            TEXTS, batch_size=1, normalize_embeddings=normalize
        )
        texts = {name: (saved / name).read_text() for name in KEPT if (saved / name).exists()}
    files = {name: json.loads(text) if name.endswith(".json") else text for name, text in texts.items()}
    return {"seed": SEED, "files": files, "vectors": [goldens.floats(vector) for vector in vectors]}


def main() -> None:
    goldens.enter_environment()
    cases = {
        "llama": case("llama"),
        "llama-prompt-dot": case("llama", normalize=False, similarity_fn_name="dot", truncate_dim=24, **PROMPT),
        "qwen3-chat": case("qwen3", FLAT),
        "qwen3-system": case("qwen3", STRUCTURED, processing={"chat_template": {"add_generation_prompt": True}}, **PROMPT),
    }
    goldens.write(goldens.GOLDEN / "embeddings.json", {"texts": TEXTS, "cases": cases})


if __name__ == "__main__":
    main()

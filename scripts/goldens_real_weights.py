#!/usr/bin/env python3
"""Writes tests/golden/real_weights.json: transformers' logprobs (float32, CPU) of a fixed text under published models,
which it downloads. Uses the environment of goldens.py.
"""

from importlib import import_module
from typing import Any, Final

goldens: Any = import_module("goldens")

MODELS: Final = ("ibm-granite/granite-4.0-350m", "allenai/OLMo-2-0425-1B-Instruct")
TEXT_CHARACTERS: Final = 2000


def logprobs(name: str, text: str) -> dict[str, Any]:
    torch, transformers = import_module("torch"), import_module("transformers")
    tokens = transformers.AutoTokenizer.from_pretrained(name)(text)["input_ids"]
    model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32, attn_implementation="eager")
    with torch.no_grad():
        logits = model.eval()(torch.tensor([tokens]), use_cache=False).logits[0, :-1]
    chosen = logits.log_softmax(-1).gather(1, torch.tensor(tokens[1:])[:, None])[:, 0]
    return {"tokens": tokens, "logprobs": goldens.floats(chosen)}


def main() -> None:
    goldens.enter_environment()
    text = (goldens.ROOT / "scripts/demo-document.txt").read_text()[:TEXT_CHARACTERS].rsplit(" ", 1)[0]
    models = {name: logprobs(name, text) for name in MODELS}
    goldens.write(goldens.GOLDEN / "real_weights.json", {"text": text, "models": models})


if __name__ == "__main__":
    main()

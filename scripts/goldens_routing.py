#!/usr/bin/env python3
"""Writes tests/golden/routing.json: the experts that transformers selects for each token of some golden models' prompts
and greedy continuations. A row has the experts of all layers, each layer's in ascending order, as bytes in base64.

Uses the environment and the weights of goldens.py.
"""

import base64
import json
from functools import partial
from importlib import import_module
from typing import Any, Final

goldens: Any = import_module("goldens")

MODELS: Final = ("granite-moe", "deepseek-v3", "gemma4-moe", "qwen3-next", "nemotron3")


def selected(model: Any, tokens: list[int]) -> Any:
    """`[tokens, layers, experts per token]`, with zeros for a layer without experts."""
    torch = import_module("torch")
    by_layer: dict[int, Any] = {}

    def record(layer: int, _: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        by_layer[layer] = next(it for it in (*args, *kwargs.values()) if not it.is_floating_point()).sort().values

    modules = [(int(name.split(".")[2]), it) for name, it in model.named_modules() if name.endswith(".experts")]
    hooks = [it.register_forward_pre_hook(partial(record, layer), with_kwargs=True) for layer, it in modules]
    with torch.no_grad():
        model(torch.tensor([tokens]), use_cache=False)
    for hook in hooks:
        hook.remove()
    zeros = torch.zeros_like(next(iter(by_layer.values())))
    return torch.stack([by_layer.get(layer, zeros) for layer in range(len(model.model.layers))], 1)


def rows(name: str) -> list[str]:
    golden = json.loads((goldens.GOLDEN / "models" / f"{name}.json").read_text())
    experts = selected(goldens.build_model(golden["config"], golden["seed"]), golden["prompt"] + golden["greedy"])
    return [base64.b64encode(bytes(row.flatten().tolist())).decode() for row in experts]


def main() -> None:
    goldens.enter_environment()
    goldens.write(goldens.GOLDEN / "routing.json", {name: rows(name) for name in MODELS})


if __name__ == "__main__":
    main()

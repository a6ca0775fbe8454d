#!/usr/bin/env python3
"""Measures how far each way of rounding keys and values moves a model's logprobs. It runs transformers in float32 on
the text of tests/golden/real_weights.json, so it also covers formats that DistKV does not have. Uses the environment of
goldens.py.
"""

import argparse
import json
from collections.abc import Callable
from importlib import import_module
from typing import Any, Final

goldens: Any = import_module("goldens")

# Maps a tensor of [batch, heads, tokens, head_dim] to the values that a cache would return.
Rounding = Callable[[Any], Any]
FP8_MAX: Final = 448


def exact(x: Any) -> Any:
    return x


def bf16(x: Any) -> Any:
    return x.bfloat16().float()


def fp8(x: Any) -> Any:
    return x.clamp(-FP8_MAX, FP8_MAX).to(import_module("torch").float8_e4m3fn).float()


def fp8_per_block(tokens: int) -> Rounding:
    """One scale for each head and block of `tokens`."""

    def rounding(x: Any) -> Any:
        blocks = [(block, block.abs().amax((2, 3), keepdim=True) / FP8_MAX) for block in x.split(tokens, 2)]
        return import_module("torch").cat([fp8(block / scale) * scale for block, scale in blocks], 2)

    return rounding


def int8_per_token(x: Any) -> Any:
    scale = x.abs().amax(3, keepdim=True) / 127
    return (x / scale).round() * scale


# The rounding of keys and of values.
FORMATS: Final[dict[str, tuple[Rounding, Rounding]]] = {
    "bf16": (bf16, bf16),
    "FP8": (fp8, fp8),
    "FP8 keys only": (fp8, exact),
    "FP8 values only": (exact, fp8),
    "FP8, scales per head": (fp8_per_block(1 << 30), fp8_per_block(1 << 30)),
    "FP8, scales per block of 16": (fp8_per_block(16), fp8_per_block(16)),
    "FP8, scales per token": (fp8_per_block(1), fp8_per_block(1)),
    "int8, scales per token": (int8_per_token, int8_per_token),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", nargs="?", default="ibm-granite/granite-4.0-350m", help="without sliding windows")
    name = parser.parse_args().model
    goldens.enter_environment()
    torch, transformers = import_module("torch"), import_module("transformers")
    torch.set_grad_enabled(False)
    text = json.loads((goldens.GOLDEN / "real_weights.json").read_text())["text"]
    tokens = torch.tensor([transformers.AutoTokenizer.from_pretrained(name)(text)["input_ids"]])
    model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32).eval()
    magnitudes: list[float] = []

    def logprobs(round_keys: Rounding, round_values: Rounding) -> Any:
        def attention(_: Any, q: Any, k: Any, v: Any, __: Any, scaling: float, **___: Any) -> tuple[Any, None]:
            magnitudes.append(max(k.abs().max().item(), v.abs().max().item()))
            out = torch.nn.functional.scaled_dot_product_attention(
                q, round_keys(k), round_values(v), is_causal=True, scale=scaling, enable_gqa=True
            )
            return out.transpose(1, 2).contiguous(), None

        transformers.AttentionInterface.register("rounded", attention)
        model.set_attn_implementation("rounded")
        logits = model(tokens, use_cache=False).logits[0, :-1]
        return logits.log_softmax(-1).gather(1, tokens[0, 1:, None])[:, 0]

    reference = logprobs(exact, exact)
    print(f"{name}: {tokens.shape[1]} tokens; keys and values reach {max(magnitudes):.0f}")
    for label, roundings in FORMATS.items():
        difference = (logprobs(*roundings) - reference).abs()
        print(f"{label:30} mean {difference.mean():.3f}, largest {difference.max():.2f}", flush=True)


if __name__ == "__main__":
    main()

"""gpt-oss-120b with random weights in MXFP4, as published. `distkv model synth` writes its experts in 16 bits."""

import json
import math
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

QUANTIZATION = {
    "quant_method": "mxfp4",
    "modules_to_not_convert": [
        "model.layers.*.self_attn",
        "model.layers.*.mlp.router",
        "model.embed_tokens",
        "lm_head",
    ],
}
# Tensors are random slices of this many random bytes, because generating all of them would take minutes.
POOL_BYTES = 16 << 20


def config(layers: int) -> dict[str, Any]:
    yarn = {"factor": 32.0, "beta_fast": 32.0, "beta_slow": 1.0, "original_max_position_embeddings": 4096}
    return {
        "architectures": ["GptOssForCausalLM"],
        "model_type": "gpt_oss",
        "num_hidden_layers": layers,
        "layer_types": ["sliding_attention", "full_attention"] * (layers // 2),
        "sliding_window": 128,
        "hidden_size": 2880,
        "intermediate_size": 2880,
        "num_local_experts": 128,
        "num_experts_per_tok": 4,
        "num_attention_heads": 64,
        "num_key_value_heads": 8,
        "head_dim": 64,
        "attention_bias": True,
        "vocab_size": 201088,
        "tie_word_embeddings": False,
        "max_position_embeddings": 131072,
        "rope_theta": 150000,
        "rope_scaling": {"rope_type": "yarn", "truncate": False, **yarn},
    }


class Tensor(NamedTuple):
    name: str
    # A key of `pools`.
    kind: str
    shape: list[int]

    @property
    def dtype(self) -> str:
        return "U8" if self.kind in ("codes", "scales") else "BF16"

    @property
    def size(self) -> int:
        return math.prod(self.shape) * (1 if self.dtype == "U8" else 2)


def pools(rng: random.Random) -> dict[str, bytes]:
    """Matrices have a standard deviation of about 0.02, which keeps the magnitude of 2,880 inputs."""

    def bf16(high_byte: int, is_signed: bool) -> bytes:
        data = bytearray(rng.randbytes(POOL_BYTES))
        data[1::2] = data[1::2].translate(bytes(high_byte | byte & 0x80 * is_signed for byte in range(256)))
        return bytes(data)

    return {
        "small": bf16(0x3C, is_signed=True),
        "large": bf16(0x3F, is_signed=True),
        "norm": bf16(0x3F, is_signed=False),
        "codes": rng.randbytes(POOL_BYTES),
        "scales": rng.randbytes(POOL_BYTES).translate(bytes(119 + byte % 2 for byte in range(256))),
    }


def tensors(config: dict[str, Any]) -> Iterator[Tensor]:
    hidden, ffn, experts = config["hidden_size"], config["intermediate_size"], config["num_local_experts"]
    queries, keys = (config[f"num_{kind}_heads"] * config["head_dim"] for kind in ("attention", "key_value"))
    yield Tensor("model.embed_tokens.weight", "large", [config["vocab_size"], hidden])
    yield Tensor("lm_head.weight", "small", [config["vocab_size"], hidden])
    yield Tensor("model.norm.weight", "norm", [hidden])
    linears = {
        "self_attn.q_proj": (queries, hidden),
        "self_attn.k_proj": (keys, hidden),
        "self_attn.v_proj": (keys, hidden),
    }
    linears |= {"self_attn.o_proj": (hidden, queries), "mlp.router": (experts, hidden)}
    for layer in (f"model.layers.{index}" for index in range(config["num_hidden_layers"])):
        yield Tensor(f"{layer}.input_layernorm.weight", "norm", [hidden])
        yield Tensor(f"{layer}.post_attention_layernorm.weight", "norm", [hidden])
        yield Tensor(f"{layer}.self_attn.sinks", "large", [config["num_attention_heads"]])
        for name, (outs, ins) in linears.items():
            yield Tensor(f"{layer}.{name}.weight", "small", [outs, ins])
            yield Tensor(f"{layer}.{name}.bias", "small", [outs])
        for name, outs, ins in ("gate_up_proj", 2 * ffn, hidden), ("down_proj", hidden, ffn):
            yield Tensor(f"{layer}.mlp.experts.{name}_blocks", "codes", [experts, outs, ins // 32, 16])
            yield Tensor(f"{layer}.mlp.experts.{name}_scales", "scales", [experts, outs, ins // 32])
            yield Tensor(f"{layer}.mlp.experts.{name}_bias", "small", [experts, outs])


def write_weights(config: dict[str, Any], path: Path) -> None:
    rng, header, end = random.Random(0), {}, 0
    for tensor in tensors(config):
        header[tensor.name] = {"dtype": tensor.dtype, "shape": tensor.shape, "data_offsets": [end, end + tensor.size]}
        end += tensor.size
    text, data = json.dumps(header), pools(rng)
    text += " " * (-len(text) % 8)
    with path.open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text.encode())
        for tensor in tensors(config):
            left = tensor.size
            while left:
                start = rng.randrange(0, POOL_BYTES // 2, 2)
                left -= file.write(memoryview(data[tensor.kind])[start : start + left])

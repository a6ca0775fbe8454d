#!/usr/bin/env python3
"""Writes a random LoRA adapter in PEFT's format for all projections of a model in safetensors files."""

import argparse
import json
import math
import random
import re
from collections.abc import Iterator
from pathlib import Path

PROJECTION = re.compile(r"layers\.\d+\..*\.((q|k|v|o|q_a|q_b|gate|up|down|in|out)_proj|in_proj_\w+|w[123])\.weight$")
UNSUPPORTED = re.compile(r"vision|visual|indexer|^mtp\.")
# As the high bytes of bf16 values, these give magnitudes from 2^-7 to 2^-5, with this root mean square.
HIGH_BYTES, RMS = bytes([0x3C, 0xBC]) * 128, 0.019
# By how much the adapter changes a projection's output, roughly.
EFFECT = 0.2


def projections(model: Path) -> Iterator[tuple[str, int, int]]:
    """The name, outputs and inputs of each."""
    config = json.loads((model / "config.json").read_text())
    # A prediction head may follow the model's layers.
    head = f"layers.{config.get('text_config', config).get('num_hidden_layers')}."
    for path in sorted(model.glob("*.safetensors")):
        with path.open("rb") as file:
            header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
        for name, tensor in header.items():
            if PROJECTION.search(name) and not UNSUPPORTED.search(name) and head not in name:
                yield name.removesuffix(".weight"), *tensor["shape"]


def write(model: Path, folder: Path, rank: int, seed: int) -> None:
    rng, header, data, modules = random.Random(seed), {}, bytearray(), list(projections(model))
    for module, outputs, inputs in modules:
        for half, shape in [("A", [rank, inputs]), ("B", [outputs, rank])]:
            values = bytearray(rng.randbytes(2 * math.prod(shape)))
            values[1::2] = values[1::2].translate(HIGH_BYTES)
            offsets = [len(data), len(data) + len(values)]
            header[f"base_model.model.{module}.lora_{half}.weight"] = {
                "dtype": "BF16",
                "shape": shape,
                "data_offsets": offsets,
            }
            data += values
    text = json.dumps(header).encode()
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "adapter_model.safetensors").write_bytes(len(text).to_bytes(8, "little") + text + data)
    scale = EFFECT / RMS**2 / math.sqrt(rank * max(inputs for _, _, inputs in modules))
    (folder / "adapter_config.json").write_text(
        json.dumps({"peft_type": "LORA", "r": rank, "lora_alpha": scale * rank})
    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", type=Path)
    parser.add_argument("out", type=Path)
    parser.add_argument("--rank", type=int, default=16)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    write(options.model, options.out, options.rank, options.seed)

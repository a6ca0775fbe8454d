"""Edits the weights of a model."""

import json
import re
import struct
from collections.abc import Callable
from pathlib import Path


def has_tensor(model: Path, names: re.Pattern[str]) -> bool:
    with (model / "model.safetensors").open("rb") as file:
        return any(names.search(name) for name in json.loads(file.read(int.from_bytes(file.read(8), "little"))))


def rewrite_weights(model: Path, names: re.Pattern[str], change: Callable[[float], float]) -> bool:
    """Applies `change` to each weight of the tensors that match, and stores them in f32. False if none matches."""
    path = model / "model.safetensors"
    file = path.read_bytes()
    start = 8 + int.from_bytes(file[:8], "little")
    header, data = json.loads(file[8:start]), bytearray()
    header.pop("__metadata__", None)
    for name, tensor in header.items():
        stored = file[start + tensor["data_offsets"][0] : start + tensor["data_offsets"][1]]
        if names.search(name):
            size = {"BF16": 2, "F32": 4}[tensor["dtype"]]
            elements = (stored[at : at + size].rjust(4, b"\0") for at in range(0, len(stored), size))
            weights = [struct.unpack("<f", element)[0] for element in elements]
            stored = b"".join(struct.pack("<f", change(weight)) for weight in weights)
            tensor["dtype"] = "F32"
        tensor["data_offsets"] = [len(data), len(data) + len(stored)]
        data += stored
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    path.write_bytes(len(text).to_bytes(8, "little") + text + data)
    return any(names.search(name) for name in header)

"""A tiny model that takes images, and images for it."""

import base64
import json
import struct
import zlib
from functools import cache
from pathlib import Path

from .client import Json
from .nodes import ROOT, synthesize


def vision_model() -> Path:
    """An image takes up to 46 of its 1,024 tokens."""
    golden = json.loads((ROOT / "tests/golden/vision/qwen3-vl.json").read_text())
    model = synthesize(golden["config"])
    (model / "preprocessor_config.json").write_text(json.dumps(golden["processor"]))
    return model


def chunk(kind: bytes, data: bytes) -> bytes:
    return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))


@cache
def stripes(width: int, height: int) -> bytes:
    row = b"\0" + (bytes(range(251)) * (width // 251 + 1))[:width]
    header = chunk(b"IHDR", struct.pack(">IIBBBBB", width, height, 8, 0, 0, 0, 0))
    return header + chunk(b"IDAT", zlib.compress(row * height, 1))


def image_part(width: int, height: int, serial: int = 0) -> Json:
    """A part of a message with a gray PNG. Files with different serial numbers are decoded separately."""
    comment = chunk(b"tEXt", b"Comment\0%d" % serial)
    png = b"\x89PNG\r\n\x1a\n" + stripes(width, height) + comment + chunk(b"IEND", b"")
    return {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{base64.b64encode(png).decode()}"}}

"""Cuts a series of archives, the bundles, into parts of one size, and restores each bundle whose parts are there."""

import hashlib
import io
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import TypedDict


class Bundle(TypedDict):
    sha256: str
    # The name of a part, and a range of bytes in it.
    pieces: list[tuple[str, int, int]]


def part_name(number: int) -> str:
    return f"part-{number:02}"


def cut(archives: Mapping[str, Path], folder: Path, part_bytes: int, first: int) -> dict[str, Bundle]:
    """Writes the parts from number `first` on, which must not exist yet."""
    bundles, position = dict[str, Bundle](), 0
    for name, archive in archives.items():
        data = memoryview(archive.read_bytes())
        bundles[name] = {"sha256": hashlib.sha256(data).hexdigest(), "pieces": []}
        while data:
            part, start = part_name(first + position // part_bytes), position % part_bytes
            piece, data = data[: part_bytes - start], data[part_bytes - start :]
            with (folder / part).open("ab") as file:
                position += file.write(piece)
            bundles[name]["pieces"].append((part, start, start + len(piece)))
    return bundles


def restore(bundle: Bundle, folder: Path, to: Path) -> str | None:
    """Extracts a bundle from the parts in `folder`, unless it has been. Returns the reason if that is impossible."""
    stamp = to / f"{bundle['sha256']}.extracted"
    if stamp.exists():
        return None
    names = [part for part, _, _ in bundle["pieces"]]
    if absent := [part for part in names if not (folder / part).exists()]:
        return f"waiting for {', '.join(absent)}"
    data = b"".join((folder / part).read_bytes()[start:end] for part, start, end in bundle["pieces"])
    if hashlib.sha256(data).hexdigest() != bundle["sha256"]:
        return f"one of {', '.join(names)} is damaged, or from another pack"
    with tarfile.open(fileobj=io.BytesIO(data), mode="r|xz") as archive:
        archive.extractall(to)
    stamp.touch()
    return None

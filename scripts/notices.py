"""Prints the file THIRD-PARTY-LICENSES, which is distributed with the program."""

import json
import re
import subprocess
import sys
from functools import lru_cache
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent


@lru_cache
def notices() -> bytes:
    """The licenses of the crates that the program is built from, and where their source is."""

    def cargo(*words: str) -> str:
        return subprocess.check_output(["cargo", *words, "--locked"], cwd=ROOT, text=True)

    tree = cargo("tree", "--package", "distkv", "--edges", "normal", "--prefix", "none")
    used = {tuple(line.split()[:2]) for line in tree.splitlines()}
    parts = ["DistKV's program contains these crates. Each has the license and the source that are named with it.\n"]
    for crate in json.loads(cargo("metadata", "--format-version", "1"))["packages"]:
        name, number = crate["name"], crate["version"]
        if crate["source"] and (name, f"v{number}") in used:
            parts.append(f"{'=' * 80}\n{name} {number}: {crate['license']}\nhttps://crates.io/crates/{name}/{number}\n")
            files = sorted(file for file in Path(crate["manifest_path"]).parent.iterdir() if file.is_file())
            is_license = re.compile("licen[cs]e|copying|notice", re.IGNORECASE).match
            parts += [file.read_text(errors="replace") for file in files if is_license(file.name)]
    return "\n".join(parts).encode()


if __name__ == "__main__":
    sys.stdout.buffer.write(notices())

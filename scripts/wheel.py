"""Packs a built program into a wheel, with the Python package, and into a tar archive; see `package`."""

import argparse
import base64
import gzip
import hashlib
import io
import re
import tarfile
import zipfile
from pathlib import Path

from notices import notices

ROOT = Path(__file__).resolve().parent.parent
# The same files give the same archives.
MOMENT = (2020, 1, 1, 0, 0, 0)
NOTICES = "THIRD-PARTY-LICENSES"


def version() -> str:
    found = re.search(r'^version = "([^"]+)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)
    if found is None:
        raise SystemExit("error: Cargo.toml names no version")
    return found[1]


def add(archive: zipfile.ZipFile, name: str, content: bytes, mode: int) -> str:
    """Adds a file; its line in the wheel's list of files."""
    entry = zipfile.ZipInfo(name, MOMENT)
    entry.external_attr = (0o100000 | mode) << 16
    entry.compress_type = zipfile.ZIP_DEFLATED
    archive.writestr(entry, content, compresslevel=archive.compresslevel)
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
    return f"{name},sha256={digest},{len(content)}\n"


def wheel(program: bytes, tag: str, out: Path, level: int = 9) -> Path:
    name = f"distkv-{version()}"
    about = (
        f"Metadata-Version: 2.1\nName: distkv\nVersion: {version()}\n"
        "Summary: RDMA-first LLM serving engine with a distributed, poolable KV cache\n"
        "Provides-Extra: cuda\n"
        'Requires-Dist: nvidia-cublas>=13,<14; extra == "cuda"\n'
        'Requires-Dist: nvidia-nccl-cu13; extra == "cuda"\n'
        "License: Apache-2.0\nRequires-Python: >=3.8\nDescription-Content-Type: text/markdown\n\n"
        + (ROOT / "README.md").read_text()
    )
    kind = f"Wheel-Version: 1.0\nGenerator: distkv\nRoot-Is-Purelib: false\nTag: py3-none-{tag}\n"
    path = out / f"{name}-py3-none-{tag}.whl"
    with zipfile.ZipFile(path, "w", compresslevel=level) as archive:
        files = add(archive, f"{name}.data/scripts/distkv", program, 0o755)
        for file in sorted([*(ROOT / "python").rglob("*.py"), ROOT / "python/distkv/py.typed"]):
            files += add(archive, str(file.relative_to(ROOT / "python")), file.read_bytes(), 0o644)
        files += add(archive, f"{name}.dist-info/METADATA", about.encode(), 0o644)
        files += add(archive, f"{name}.dist-info/WHEEL", kind.encode(), 0o644)
        files += add(archive, f"{name}.dist-info/licenses/LICENSE", (ROOT / "LICENSE").read_bytes(), 0o644)
        files += add(archive, f"{name}.dist-info/licenses/{NOTICES}", notices(), 0o644)
        add(archive, f"{name}.dist-info/RECORD", f"{files}{name}.dist-info/RECORD,,\n".encode(), 0o644)
    return path


def tar(program: bytes, tag: str, out: Path) -> Path:
    # Of manylinux_2_28_x86_64 the processor. gzip: a bare Debian has no xz.
    name = f"distkv-{version()}-linux-{tag.split('_', 3)[3]}"
    path = out / f"{name}.tar.gz"
    with gzip.GzipFile(path, "wb", mtime=0) as packed, tarfile.open(fileobj=packed, mode="w") as archive:
        files = {"distkv": program, NOTICES: notices()}
        files |= {file: (ROOT / file).read_bytes() for file in ("README.md", "LICENSE")}
        for file, content in files.items():
            entry = tarfile.TarInfo(f"{name}/{file}")
            entry.size, entry.mode = len(content), 0o755 if file == "distkv" else 0o644
            archive.addfile(entry, io.BytesIO(content))
    return path


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--program", type=Path, required=True)
    parser.add_argument("--tag", required=True, help="platform tag, manylinux_2_28_x86_64 say")
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--for-tests", action="store_true", help="write only the wheel, and do not compress it")
    args = parser.parse_args()
    program = args.program.read_bytes()
    if args.for_tests:
        wheel(program, args.tag, args.out, level=0)
        return
    for path in (wheel(program, args.tag, args.out), tar(program, args.tag, args.out)):
        print(f"{path}: {path.stat().st_size / 2**20:.1f} MiB")


main()

"""Finds the programs, models and libraries that the jobs need, in a clone or in an unpacked pack."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path

from .parts import restore

ROOT = Path(__file__).resolve().parents[2]
MANIFEST = "pack.json"
MODEL = "SmolLM2-135M-Instruct.Q4_1.gguf"
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"


def programs() -> dict[str, Path]:
    """The two programs, by their environment variables. In a clone, builds them unless both variables are set."""
    variables = "DISTKV_BIN", "DISTKV_GPU_CHECK"
    if (ROOT / MANIFEST).exists():
        paths = [ROOT / "bin/distkv", ROOT / "bin/gpu_check"]
    elif all(name in os.environ for name in variables):
        paths = [Path(os.environ[name]).resolve() for name in variables]
    else:
        build = "cargo build --release --locked --workspace --bin distkv --example gpu_check"
        subprocess.run(
            ["bash", "-c", f"source scripts/lib.sh; scripts/setup --cuda --test; {build}"], cwd=ROOT, check=True
        )
        target = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "release"
        paths = [target / "distkv", target / "examples/gpu_check"]
    return dict(zip(variables, paths, strict=True))


def published(distkv: Path) -> tuple[dict[str, Path], dict[str, str]]:
    """The paths of the model and the encoder in a clone, and why each that is missing is."""
    model = Path(os.environ.get("DISTKV_TEST_MODEL", ROOT / ".cache/models" / MODEL)).resolve()
    missing = {} if model.exists() else {"model": f"{model} is missing; run scripts/setup --test"}
    download = subprocess.run([distkv, "model", "download", ENCODER], stdout=subprocess.PIPE, text=True, check=False)
    if download.returncode:
        missing["encoder"] = f"cannot download {ENCODER}"
    return {"model": model, "encoder": Path(download.stdout.strip())}, missing


def unpack() -> tuple[dict[str, Path], dict[str, str]]:
    """Like `published`, for all bundles of a pack. The parts are beside the pack's folder."""
    bundles = json.loads((ROOT / MANIFEST).read_text())["bundles"]
    missing = {name: why for name, bundle in bundles.items() if (why := restore(bundle, ROOT.parent, ROOT))}
    return {name: ROOT / name for name in bundles} | {"model": ROOT / "model" / MODEL}, missing


def prepare(binaries: Mapping[str, Path]) -> tuple[dict[str, str], dict[str, str]]:
    """The jobs' environment, and the reason for each need that cannot be met."""
    paths, missing = unpack() if (ROOT / MANIFEST).exists() else published(binaries["DISTKV_BIN"])

    def extended(variable: str, folders: list[Path]) -> str:
        return os.pathsep.join(filter(None, [os.environ.get(variable), *map(str, folders)]))

    # pip's packages of cuBLASLt and NCCL, which come with PyTorch.
    libraries = [folder for site in sys.path for folder in sorted(Path(site).glob("nvidia/*/lib"))]
    env = {
        **os.environ,
        **{name: str(path) for name, path in binaries.items()},
        "GPU_CHECK_ROOT": str(ROOT),
        "DISTKV_TEST_MODEL": str(paths["model"]),
        "ENCODER": str(paths["encoder"]),
        "LD_LIBRARY_PATH": extended("LD_LIBRARY_PATH", libraries),
        "PATH": extended("PATH", [Path("/usr/local/cuda/bin")]),
        "PYTHONPATH": extended("PYTHONPATH", [paths["vllm"]] if "vllm" in paths else []),
        "PYTHONUNBUFFERED": "1",
        "HF_HUB_OFFLINE": "1",
    }
    load_nccl = [sys.executable, "-c", "import ctypes; ctypes.CDLL('libnccl.so.2')"]
    if subprocess.run(load_nccl, env=env, capture_output=True, check=False).returncode:
        missing["nccl"] = "libnccl.so.2 is neither in LD_LIBRARY_PATH nor among Python's packages"
    if not shutil.which("compute-sanitizer", path=env["PATH"]):
        missing["sanitizer"] = "compute-sanitizer is not installed"
    if not find_spec("torch"):
        missing |= dict.fromkeys(["torch", "vllm"], "PyTorch is not installed")
    elif "vllm" not in paths and not find_spec("vllm"):
        missing["vllm"] = "vLLM is neither installed nor packed"
    return env, missing

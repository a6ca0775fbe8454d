"""The build backend of `pip install`: maturin, after the crates' licenses have been written where it packs them."""

import os
import shutil

from maturin import *  # type: ignore[import-not-found]
from notices import ROOT, notices

if not shutil.which("cargo"):
    raise SystemExit("error: building DistKV needs Rust, and cargo is not on the PATH")
os.environ["MATURIN_NO_MISSING_BUILD_BACKEND_WARNING"] = "1"
(ROOT / "THIRD-PARTY-LICENSES").write_bytes(notices())

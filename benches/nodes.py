"""Starts the nodes of a benchmark."""

import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

STARTUP_S = 600


@contextmanager
def node(command: list[str], log: Path) -> Iterator[tuple[str, str]]:
    """Runs a node; yields its URL and its fabric address."""
    with log.open("w") as file, subprocess.Popen(command, stdout=file, stderr=file) as process:
        try:
            deadline = time.monotonic() + STARTUP_S
            while "distkv: ready" not in log.read_text():
                if process.poll() is not None or time.monotonic() > deadline:
                    sys.exit(f"a node did not start; see {log}")
                time.sleep(0.2)
            found = re.search(r"^distkv: instance .*(http://\S+) .*fabric (\S+)$", log.read_text(), re.MULTILINE)
            if not found:
                sys.exit(f"a node did not print its addresses; see {log}")
            yield found[1], found[2]
        finally:
            process.terminate()

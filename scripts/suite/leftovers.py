"""Finds and ends the processes that steps leave behind.

Each step gets a marker in its environment. Its descendants inherit the marker, even if they become daemons. A process
that clears or overwrites its environment is not found.
"""

import contextlib
import os
import signal
import time
import uuid
from pathlib import Path

# Seconds that a process gets to end by itself, and then again after each signal.
GRACE = 5.0
COMMAND_CHARACTERS = 200
# Positions in /proc/PID/stat, counted from the field after the process's name.
VSIZE, START_CODE, ENV_START, ENV_END = 20, 23, 47, 48


def read(pid: int, name: str) -> list[str]:
    """The strings in /proc/PID/NAME. There are none if the process has ended or belongs to another user."""
    try:
        return Path(f"/proc/{pid}/{name}").read_bytes().decode(errors="replace").split("\0")
    except OSError:
        return []


def environment(pid: int) -> list[str]:
    """Waits for a process that is in `execve`, whose environment reads as empty."""
    deadline = time.monotonic() + GRACE
    while (entries := read(pid, "environ")) == [""] and time.monotonic() < deadline:
        # Zombies and kernel threads have no memory. START_CODE stays 0 until `execve` has set up the environment.
        fields = "".join(read(pid, "stat")).rpartition(")")[2].split()
        if not fields or fields[VSIZE] == "0" or (fields[START_CODE] != "0" and fields[ENV_START] == fields[ENV_END]):
            break
        time.sleep(0.001)
    return entries


class Leftovers:
    def __init__(self) -> None:
        # The name is unique, so that a run neither sees the steps of another run nor hides its own from an outer one.
        self.variable = f"SUITE_STEP_{uuid.uuid4().hex}"

    def marker(self, step: str) -> str:
        return f"{self.variable}={step}"

    def find(self, step: str | None) -> list[int]:
        """The processes of one step, or of all steps."""

        def is_marker(entry: str) -> bool:
            return entry.startswith(self.marker("")) if step is None else entry == self.marker(step)

        pids = sorted(int(name) for name in os.listdir("/proc") if name.isdigit())
        return [pid for pid in pids if any(map(is_marker, environment(pid)))]

    def wait(self, step: str | None, seconds: float) -> list[int]:
        """Returns the processes that still run after that time."""
        deadline = time.monotonic() + seconds
        while (pids := self.find(step)) and time.monotonic() < deadline:
            time.sleep(0.05)
        return pids

    def end(self, step: str | None, patience: float) -> list[str]:
        """Ends the processes that do not end by themselves in `patience` seconds, and returns their descriptions."""
        pids = self.wait(step, patience)
        described = [f"{pid} {' '.join(read(pid, 'cmdline')).strip()[:COMMAND_CHARACTERS]}" for pid in pids]
        for number in (signal.SIGTERM, signal.SIGKILL):
            if not pids:
                break
            for pid in pids:
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, number)
            pids = self.wait(step, GRACE)
        return described

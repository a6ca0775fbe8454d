"""contain.py COMMAND...: runs a command with its own TMPDIR, and leaves neither files there nor processes behind.

It cleans up when the command ends, on SIGTERM, and when its own parent dies. As a subreaper, it inherits the orphans
among the command's descendants, whatever they have done to their sessions or their environments.
"""

import ctypes
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER = 1, 36


def children() -> list[int]:
    found = []
    for pid in filter(str.isdigit, os.listdir("/proc")):
        try:
            parent = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1]
        except OSError:
            continue
        if int(parent) == os.getpid():
            found.append(int(pid))
    return found


def end_descendants() -> None:
    while pids := children():
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        os.wait()


def main() -> int:
    libc = ctypes.CDLL(None, use_errno=True)
    for option, value in (PR_SET_CHILD_SUBREAPER, 1), (PR_SET_PDEATHSIG, signal.SIGTERM):
        if libc.prctl(option, ctypes.c_ulong(value), 0, 0, 0):
            raise OSError(ctypes.get_errno(), "prctl failed")
    signals = {signal.SIGTERM, signal.SIGCHLD}
    with tempfile.TemporaryDirectory(prefix="gpu-check.") as folder:
        command = subprocess.Popen(sys.argv[1:], env={**os.environ, "TMPDIR": folder})
        # From here on, no signal can interrupt the cleanup.
        signal.pthread_sigmask(signal.SIG_BLOCK, signals)
        while command.poll() is None and signal.sigwait(signals) != signal.SIGTERM:
            # A job may wait for an orphan's process ID to vanish.
            while (
                ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            ) and ended.si_pid != command.pid:
                os.waitpid(ended.si_pid, 0)
        end_descendants()
    return 128 + signal.SIGTERM if command.returncode is None else command.returncode


if __name__ == "__main__":
    sys.exit(main())

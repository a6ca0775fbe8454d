"""Replaces itself with a command that gets SIGTERM when its parent dies, however that happens.

    python _guard.py PARENT_PID COMMAND...

This is a program of its own because the parent may have threads, and then must not run Python code after a fork.
"""

import ctypes
import os
import signal
import sys

PR_SET_PDEATHSIG = 1

if __name__ == "__main__":
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGTERM)) != 0:
        sys.exit(f"cannot tie the node to the script: {os.strerror(ctypes.get_errno())}")
    if os.getppid() == int(sys.argv[1]):
        os.execv(sys.argv[2], sys.argv[2:])

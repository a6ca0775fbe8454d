"""Runs `distkv serve` for as long as a script needs it."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from importlib import metadata
from pathlib import Path

from .errors import NodeError

ADDRESS = re.compile(r"^distkv: instance .*; (unix:.+|http://\S+) fabric ")
# How many of the node's last lines an exception repeats.
LINES_IN_ERRORS = 20
# A node that has not ended this long after SIGTERM is killed. An orderly shutdown has a shorter limit of its own.
STOP_SECONDS = 120


def binary() -> str:
    """The program that was installed with this package, unless `DISTKV_BIN` names another."""
    found = os.environ.get("DISTKV_BIN")
    with suppress(metadata.PackageNotFoundError):
        files = [file for file in metadata.files("distkv") or [] if file.parts[-2:] == ("bin", "distkv")]
        found = found or next((str(file.locate()) for file in files), None)
    program = shutil.which(found or "distkv")
    if program is None:
        raise NodeError(f"cannot find the program {found or 'distkv'}; install DistKV's wheel, or set DISTKV_BIN")
    return os.path.abspath(program)


class Node:
    def __init__(self, words: list[str], environment: Mapping[str, str], on_socket: bool) -> None:
        """Starts the node, and passes its log on to standard error. With `on_socket`, only this user can reach it."""
        command = [sys.executable, "-I", "-S", str(Path(__file__).with_name("_guard.py")), str(os.getpid()), binary()]
        self.url: str | None = None
        self._owner = os.getpid()
        self._process: subprocess.Popen[str] | None = None
        self._lines: deque[str] = deque(maxlen=LINES_IN_ERRORS)
        self._started, self._settled, self._ended = threading.Event(), threading.Event(), threading.Event()
        self._folder = None
        if on_socket:
            # A job's TMPDIR is often too long for the path of a socket.
            self._folder = tempfile.mkdtemp(prefix="distkv-", dir="/tmp" if len(tempfile.gettempdir()) > 64 else None)
            words = [*words, f"--uds={self._folder}/http"]
        command += ["serve", *words]
        threading.Thread(target=self._run, args=(command, environment), name="distkv-node", daemon=True).start()
        self._started.wait()

    def _run(self, command: list[str], environment: Mapping[str, str]) -> None:
        """The guard ties the node to the thread that starts it, so this thread must last as long as the node."""
        try:
            # In a session of its own, the node survives a Ctrl-C that the script catches. It inherits only the file
            # descriptors that the script has inherited, such as the one to MPICH's launcher.
            with subprocess.Popen(
                command,
                env={**os.environ, **environment},
                stdin=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                close_fds=False,
                start_new_session=True,
                encoding="utf-8",
                errors="replace",
            ) as process:
                self._process = process
                self._started.set()
                for line in process.stderr or ():
                    self._read(line)
        except OSError as error:
            self._lines.append(str(error))
        finally:
            if self._folder:
                shutil.rmtree(self._folder, ignore_errors=True)
            for event in (self._ended, self._settled, self._started):
                event.set()

    def _read(self, line: str) -> None:
        self._lines.append(line)
        with suppress(OSError, ValueError, AttributeError):
            sys.stderr.write(line)
        # A node that starts several instances numbers their lines.
        line = line[len("[0] ") :] if line.startswith("[0] ") else line
        if line.startswith("{"):
            with suppress(ValueError, KeyError):
                line = f"distkv: {json.loads(line)['message']}"
        if self.url is None and (found := ADDRESS.match(line)):
            self.url = found[1]
        if self.url and line.startswith("distkv: ready"):
            self._settled.set()

    def wait_until_ready(self) -> str | None:
        """Returns the node's address, or `None` if it ends first. A rank that is not its instance's leader has none."""
        self._settled.wait()
        return None if self._ended.is_set() else self.url

    def has_ended(self, within_seconds: float) -> bool:
        return self._ended.wait(within_seconds)

    def has_failed(self) -> bool:
        return self._process is None or self._process.returncode != 0

    def error(self) -> NodeError:
        """Why the node has ended."""
        code = self._process.returncode if self._process else None
        how = f"was killed by {signal.Signals(-code).name}" if code and code < 0 else f"has exited with code {code}"
        return NodeError(f"the node {how}:\n{''.join(self._lines).rstrip()}")

    def stop(self) -> None:
        # A forked child has a copy of this object.
        if self._process and os.getpid() == self._owner and not self._ended.is_set():
            self._process.terminate()
            # A stopped process handles no signal.
            self._process.send_signal(signal.SIGCONT)
            # The garbage collector can run in any thread.
            if threading.current_thread().name != "distkv-node" and not self._ended.wait(STOP_SECONDS):
                self._process.kill()

"""Starts nodes and other servers, and ends them however this process exits.

Importing this module makes SIGINT, SIGTERM and SIGHUP kill all servers and then unwind the main thread.
"""

from __future__ import annotations

import atexit
import functools
import json
import os
import re
import secrets
import shlex
import signal
import subprocess
import sys
import tempfile
import unittest
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from .client import TIMEOUT_S, Client, Failure, Json, until

T = TypeVar("T")
S = TypeVar("S", bound="Server")

ROOT = Path(__file__).resolve().parents[2]
CACHE = ROOT / ".cache"
DEMO_MODEL = Path(os.environ.get("DEMO_MODEL") or CACHE / "models/SmolLM2-135M-Instruct")
# For `synthesize`. Its tokenizer has a token for each byte.
TINY_LLAMA: Json = {
    "model_type": "llama",
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "vocab_size": 512,
    "max_position_embeddings": 8192,
}
# With these, two nodes differ only in the order of their sums.
EXACT = ("--math", "exact", "--kv-dtype", "f32")
SHOWN_LINES = 60
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

_running: set[Server] = set()


def install(*options: str) -> None:
    """Runs scripts/setup."""
    if code := subprocess.call([ROOT / "scripts/setup", *options]):
        sys.exit(code)


@functools.cache
def find_binary(profile: str = "release") -> str:
    """`DISTKV_BIN`, or a build of this tree. The profile `demo` compiles faster, but has no CUDA kernels."""
    found = subprocess.run(
        ["bash", "-c", 'source "$0"; distkv_bin "$1"', ROOT / "scripts/lib.sh", profile], stdout=subprocess.PIPE, check=False
    )
    if found.returncode:
        sys.exit(found.returncode)
    # Later calls and child processes use the same binary.
    os.environ["DISTKV_BIN"] = os.path.abspath(found.stdout.decode().strip())
    return os.environ["DISTKV_BIN"]


@functools.cache
def default_key() -> str:
    """For the clients of a node that listens on the network."""
    return subprocess.run([find_binary(), "key"], stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


@functools.cache
def scratch() -> Path:
    """A folder that is removed when this process exits."""
    folder = tempfile.TemporaryDirectory(prefix="distkv.")
    atexit.register(folder.cleanup)
    atexit.register(_kill_all)
    return Path(folder.name)


def synthesize(config: Json, *options: str, out: Path | None = None) -> Path:
    """Writes a model with random weights, given its `config.json` and further options of `distkv model synth`."""
    work = Path(tempfile.mkdtemp(dir=scratch()))
    (work / "config.json").write_text(json.dumps(config))
    out = out or work / "model"
    command = [find_binary(), "model", "synth", "--config", str(work / "config.json"), "--out", str(out), *options]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return out


def private_host() -> str:
    """A random loopback address. No other socket takes the ports of a node there while it restarts."""
    return "127." + ".".join(str(1 + secrets.randbelow(254)) for _ in range(3))


def read_proc(pid: int | str, name: str) -> str:
    """A file of /proc/PID; empty if the process has ended."""
    try:
        return Path(f"/proc/{pid}/{name}").read_text(errors="replace")
    except OSError:
        return ""


class Server:
    """A process, started at once, with its stdout and stderr appended to `log`.

    Leaving a `with` block kills the process and its descendants, and prints the end of the log if the block has failed.
    Call `stop` to check a clean shutdown. `env` adds to this process's environment.
    """

    def __init__(
        self,
        command: Sequence[object],
        *,
        name: str = "server",
        log: Path | None = None,
        env: Mapping[str, str] | None = None,
        cwd: Path | None = None,
        timeout_s: float = TIMEOUT_S,
    ) -> None:
        self.command, self.env, self.cwd, self.timeout_s = list(map(str, command)), dict(env or {}), cwd, timeout_s
        # Descendants inherit this variable, which identifies them after their parent has ended.
        self._mark = f"HARNESS_{secrets.token_hex(8)}"
        self.name, self.log = name, log or scratch() / f"{self._mark}.log"
        self.log.write_text("")
        self.spawn()

    def spawn(self) -> None:
        """Starts the command, or starts it again after it has ended."""
        with self.log.open("a") as log:
            print("$", *map("=".join, self.env.items()), shlex.join(self.command), file=log, flush=True)
            self._log_start = log.tell()
            env = {**os.environ, **self.env, self._mark: "1"}
            self.process = subprocess.Popen(
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=env, cwd=self.cwd
            )
        _running.add(self)

    @property
    def pid(self) -> int:
        return self.process.pid

    def pids(self) -> list[int]:
        """The process, if it still runs, and then its descendants."""
        found = [self.pid] if self.process.poll() is None else []
        found += sorted(int(pid) for pid in os.listdir("/proc") if pid.isdigit() and self._mark in read_proc(pid, "environ"))
        # A process that sets its title overwrites its environment.
        for pid in found:
            found += {int(child) for child in read_proc(pid, f"task/{pid}/children").split()} - set(found)
        return list(dict.fromkeys(found))

    def output(self) -> str:
        """The log since the latest start."""
        return self.log.read_bytes()[self._log_start :].decode(errors="replace")

    def tail(self) -> str:
        lines = self.log.read_text(errors="replace").splitlines()[-SHOWN_LINES:]
        return "\n".join([f"--- the log of {self.name}", *lines])

    def until(self, what: str, condition: Callable[[], T | None]) -> T:
        """Like `client.until`, but fails as soon as the process has ended, and with its log."""

        def check() -> T | None:
            code = self.process.poll()
            if not (result := condition()) and code is not None:
                raise Failure(f"{self.name} ended with code {code} while we waited for {what}")
            return result

        try:
            return until(what, check, self.timeout_s)
        except Failure as failure:
            raise Failure(f"{failure}\n{self.tail()}") from None

    def await_line(self, pattern: str) -> re.Match[str]:
        return self.until(f"a line that matches {pattern!r}", lambda: re.search(pattern, self.output(), re.MULTILINE))

    def signal(self, number: int, pids: Sequence[int] | None = None) -> None:
        """Signals `pids`, by default the process and its descendants, as a fault of their host would."""
        for pid in self.pids() if pids is None else pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def wait(self, check: bool = True) -> int:
        """Returns the exit code. Fails if the process does not end or, with `check`, if the code is not 0."""
        self.until("its exit", lambda: self.process.poll() is not None)
        if check and self.process.returncode:
            raise Failure(f"{self.name} ended with code {self.process.returncode}\n{self.tail()}")
        return self.process.returncode

    def stop(self, check: bool = True) -> int:
        """Sends SIGTERM to the process alone, and waits."""
        self.process.terminate()
        return self.wait(check)

    def kill(self) -> None:
        """Returns once the process and its descendants have ended."""

        def have_ended() -> bool:
            self.signal(signal.SIGKILL, pids := self.pids())
            return not pids

        until(f"{self.name} to die", have_ended)
        _running.discard(self)

    def __enter__(self: S) -> S:  # noqa: PYI019 (typing.Self needs Python 3.11)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        self.kill()
        if isinstance(error, Exception) and f"--- the log of {self.name}\n" not in str(error):
            print(self.tail(), file=sys.stderr)


class Node(Server, Client):
    """`distkv serve OPTIONS` on ephemeral ports of `host`, and a client for it.

    `prefix` is a command that runs the node, such as taskset, nsenter or mpirun. With `host=None`, the options or the
    launcher choose the addresses. With `wait=False`, call `await_ready` before using `id`, `url` or `fabric`.
    """

    def __init__(
        self,
        *options: object,
        name: str = "node",
        prefix: Sequence[object] = (),
        binary: str | Path | None = None,
        host: str | None = "127.0.0.1",
        wait: bool = True,
        log: Path | None = None,
        env: Mapping[str, str] | None = None,
        cwd: Path | None = None,
        timeout_s: float = TIMEOUT_S,
    ) -> None:
        self.id = self.url = self.fabric = self.key = ""
        self.host, self._serve = host, [*map(str, prefix), str(binary or find_binary()), "serve"]
        self.options = list(map(str, options))
        super().__init__(self._command(), name=name, log=log, env=env, cwd=cwd, timeout_s=timeout_s)
        if wait:
            self.await_ready()

    def _command(self) -> list[str]:
        listen = self.url.removeprefix("http://") or f"{self.host}:0"
        fabric = self.fabric.partition("://")[2] or f"{self.host}:0"
        return [*self._serve, *(["--listen", listen, "--fabric-listen", fabric] if self.host else []), *self.options]

    def await_addresses(self) -> None:
        self.id, self.url, self.fabric = self.await_line(r"^distkv: instance (\S+) .*; (\S+) fabric (\S+)\n").groups()

    def await_ready(self) -> None:
        try:
            self.await_addresses()
            self.await_line("^distkv: ready")
        except Failure:
            self.kill()
            raise
        self.key = default_key() if "clients need the API key" in self.output() else ""

    def restart(self) -> None:
        """Starts a node that has ended, with `self.options` and at its old addresses; see `private_host`."""
        self.command = self._command()
        self.spawn()
        self.await_ready()


def during(test: unittest.TestCase, server: S) -> S:
    """Kills the server after the test, and prints its log, which `unittest.main(buffer=True)` shows only on failure."""
    test.addCleanup(lambda: print(server.tail(), file=sys.stderr))
    test.addCleanup(server.kill)
    return server


class _Terminated(SystemExit, KeyboardInterrupt):
    """unittest would take a plain SystemExit for the failure of one test, and go on."""


def _kill_all() -> None:
    for server in list(_running):
        server.kill()


def _terminate(number: int, _: object) -> None:
    # A second signal must not cut the cleanup short.
    for other in STOP_SIGNALS:
        signal.signal(other, signal.SIG_IGN)
    # First, because unwinding waits for threads, which may be waiting for a server. Reaping is left to `kill`.
    for server in list(_running):
        server.signal(signal.SIGKILL)
    raise _Terminated(128 + number)


atexit.register(_kill_all)
for _number in STOP_SIGNALS:
    if signal.getsignal(_number) in (signal.SIG_DFL, signal.default_int_handler):
        signal.signal(_number, _terminate)

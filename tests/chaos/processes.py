"""The processes under test, and the record of what happens to them."""

import collections
import http.client
import json
import os
import re
import select
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "scripts"))
from harness import nodes
from harness.client import Client, Failure
from harness.nodes import read_proc
from plan import HANG_S, MAX_CONTEXT, Json, Plan

# With these and KV in f32, two nodes differ only in the order of their sums.
EXACT = ["--math", "exact", "--threads", "1", "--no-pin"]
OPERATOR_KEY = "operator-secret"


class Broken(Failure):
    """A failure after which the run cannot go on."""


class Journal:
    """The events, counts and failures of one run."""

    def __init__(self, path: Path) -> None:
        self.file = path.open("w", buffering=1)
        self.began = time.monotonic()
        self.failures: list[str] = []
        self.counts: collections.Counter[str] = collections.Counter()
        # Among the logprobs that the oracle has accepted.
        self.largest_error = 0.0
        self.lock = threading.Lock()

    def log(self, text: str) -> None:
        with self.lock:
            print(f"{time.strftime('%T', time.gmtime())} {time.monotonic() - self.began:7.2f} {text}", file=self.file)

    def count(self, name: str, amount: int = 1) -> None:
        with self.lock:
            self.counts[name] += amount

    def fail(self, text: str) -> None:
        self.log(f"FAILED: {text}")
        self.failures.append(f"at {time.monotonic() - self.began:.1f} s: {text}")


def until(condition: Callable[[], object], seconds: float = HANG_S) -> bool:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.05)
    return True


class Patience:
    """Decides when a wait is a hang.

    A swap waits for the running requests of its model. The slow client's request has 16,000 tokens, which take minutes
    on a busy machine, so a wait counts only from the latest of these tokens.
    """

    def __init__(self) -> None:
        self.progress_at = float("-inf")

    def note_progress(self) -> None:
        self.progress_at = time.monotonic()

    def wait(self, wait_once: Callable[[float], object], since: float, seconds: float) -> None:
        """`wait_once` takes a timeout, and returns something true if the wait has ended."""
        while not wait_once(max(0, max(since, self.progress_at) + seconds - time.monotonic())):
            if time.monotonic() >= max(since, self.progress_at) + seconds:
                raise TimeoutError("timed out")


class Node:
    """One instance: a process, and the other ranks that it starts."""

    def __init__(self, name: str, options: list[str], work: Path, plan: Plan | None = None) -> None:
        """Without a `plan`, the node runs as in a CPU seed."""
        kv_dtype = (plan or Plan).kv_dtype
        self.name, self.options, self.log = name, [*options, "--kv-dtype", kv_dtype], work / f"{name}.log"
        self.environment = plan.environment() if plan else {}
        self.hang_s, self.patience = (plan or Plan).hang_s, Patience()
        self.host = nodes.private_host()
        self.launched: nodes.Node | None = None
        self.ranks: list[int] = []
        # While a fault lasts, `hurt_until` is infinite.
        self.hurt_until = float("-inf")
        # Likewise for sleep, which excuses less: the node keeps its updates, and its memory is only away.
        self.asleep_until = float("-inf")
        # When it was killed or frozen.
        self.halted_at: list[float] = []
        # Held by the injector that is working on the node.
        self.in_fault = threading.Lock()

    @property
    def server(self) -> nodes.Node:
        assert self.launched, f"{self.name} has not started"
        return self.launched

    def start(self, seeds: list["Node"]) -> None:
        """Returns once the node is ready. A restarted node keeps its addresses."""
        joins = ["--join", ",".join(seed.server.fabric for seed in seeds), "--min-members", "0"] if seeds else []
        options = [*self.options, *EXACT, *joins]
        if self.launched:
            self.launched.options = options
            self.launched.restart()
        else:
            self.launched = nodes.Node(
                *options, name=self.name, host=self.host, log=self.log, env=self.environment, timeout_s=self.hang_s
            )
        self.ranks = self.launched.pids()[1:]
        self.launched.key = self.operator_key

    @property
    def operator_key(self) -> str:
        return OPERATOR_KEY if OPERATOR_KEY in self.options else ""

    def exit_code(self) -> int | None:
        return self.server.process.poll()

    def pids(self) -> list[int]:
        """The processes that still run, the leader first. Cheap enough for a fault that calls it every millisecond."""
        leader = [self.server.pid] if self.launched and self.exit_code() is None else []
        return leader + [pid for pid in self.ranks if self.host in read_proc(pid, "cmdline")]

    def signal(self, number: signal.Signals, pids: list[int] | None = None) -> None:
        self.halted_at += [time.monotonic()] * (number in (signal.SIGKILL, signal.SIGSTOP))
        self.server.signal(number, self.pids() if pids is None else pids)

    def kill(self) -> None:
        if self.launched:
            self.halted_at.append(time.monotonic())
            self.launched.kill()

    def request(self, path: str, body: Json | None = None, key: str = "") -> http.client.HTTPResponse:
        connection = Client(self.server.url, self.server.timeout_s, key or self.operator_key).send(path, body)
        try:
            replies = select.poll()
            replies.register(connection.sock, select.POLLIN)
            self.patience.wait(lambda seconds: replies.poll(1000 * seconds), time.monotonic(), self.hang_s)
            return connection.getresponse()
        except TimeoutError:
            # Closing the connection may end the hang, so this is the last chance to see what it waits for.
            if path != "/cluster":
                with self.log.with_suffix(".hangs").open("a") as file:
                    print(time.strftime("%T", time.gmtime()), path, json.dumps(self.view()), file=file)
            raise

    def fetch(self, path: str, body: Json | None = None) -> tuple[int, str]:
        """Returns the status, or 0 if the node cannot be reached, and the response."""
        try:
            with self.request(path, body) as response:
                return response.status, response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return 0, repr(error)

    def view(self) -> Json:
        """The node's `/cluster`; empty if it does not reply."""
        status, text = self.fetch("/cluster")
        return json.loads(text) if status == 200 else {}

    def metrics(self) -> dict[str, float]:
        """Empty if the node does not reply."""
        with suppress(OSError, http.client.HTTPException, Failure):
            return self.server.metrics()
        return {}

    def usage(self) -> dict[str, int]:
        """The resources of the leader's process."""
        pid = self.pids()[0]
        status = dict(re.findall(r"(RssAnon|Threads):\s+(\d+)", read_proc(pid, "status")))
        files, mappings = len(os.listdir(f"/proc/{pid}/fd")), read_proc(pid, "maps").count("memfd")
        return {
            "MiB": int(status["RssAnon"]) >> 10,
            "threads": int(status["Threads"]),
            "files": files,
            "maps": mappings,
        }


def longest_context(node: Node, model: str | None = None) -> int:
    """The limit that the node names when it rejects a prompt, or nearly the model's own if memory holds that much."""
    status, text = node.fetch("/v1/completions", {"model": model, "prompt": [3] * (MAX_CONTEXT - 2), "max_tokens": 1})
    if status == 200:
        # Clients ask for completions that go beyond the limit, which a node refuses if the limit is the model's.
        return MAX_CONTEXT - 1024
    found = re.search(r"maximum context length is (\d+)", text)
    if not found:
        raise Broken(f"{node.name} does not name its longest context: {text}")
    return int(found[1])


def seed_list(text: str) -> list[int]:
    ranges = [[int(end) for end in part.split("-")] for part in text.split(",")]
    return [seed for ends in ranges for seed in range(ends[0], ends[-1] + 1)]


def summarize(journals: list[Journal]) -> int:
    """Prints the totals of the runs, and returns the exit code."""
    total = sum((journal.counts for journal in journals), collections.Counter[str]())
    print(", ".join(f"{count} {name}" for name, count in total.items()))
    failed = sum(bool(journal.failures) for journal in journals)
    print(f"{len(journals) - failed} passed, {failed} failed, 0 skipped")
    return int(failed > 0)

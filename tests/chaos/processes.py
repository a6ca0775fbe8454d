"""The processes under test, and the record of what happens to them."""

import collections
import http.client
import json
import os
import random
import re
import select
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from plan import HANG_S, MAX_CONTEXT, ROOT, Json, Plan

# With these and KV in f32, two nodes differ only in the order of their sums.
EXACT = ["--math", "exact", "--threads", "1", "--no-pin"]


class Broken(Exception):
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


def read_proc(pid: int, name: str) -> str:
    try:
        return Path(f"/proc/{pid}/{name}").read_text()
    except OSError:
        return ""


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

    def __init__(self, name: str, command: list[str], work: Path, plan: Plan | None = None) -> None:
        """Without a `plan`, the node runs as in a CPU seed."""
        kv_dtype = (plan or Plan).kv_dtype
        self.name, self.command, self.log = name, [*command, "--kv-dtype", kv_dtype], work / f"{name}.log"
        self.environment = plan.environment() if plan else {}
        self.hang_s, self.patience = (plan or Plan).hang_s, Patience()
        # With a loopback address of its own, nothing takes a node's ports while it restarts.
        self.host = "127." + ".".join(str(random.SystemRandom().randint(1, 254)) for _ in range(3))
        self.port, self.fabric_port = 0, 0
        self.process: subprocess.Popen[bytes] | None = None
        self.ranks: list[int] = []
        self.log_start = 0
        # While a fault lasts, `hurt_until` is infinite.
        self.hurt_until = float("-inf")
        # Likewise for sleep, which excuses less: the node keeps its updates, and its memory is only away.
        self.asleep_until = float("-inf")
        # Held by the injector that is working on the node.
        self.in_fault = threading.Lock()

    def start(self, seeds: list["Node"]) -> None:
        """Returns once the node has its addresses. A restarted node keeps them."""
        listen = ["--listen", f"{self.host}:{self.port}", "--fabric-listen", f"{self.host}:{self.fabric_port}"]
        joins = ",".join(f"{seed.host}:{seed.fabric_port}" for seed in seeds)
        command = [*self.command, *EXACT, *listen, *(["--join", joins, "--min-members", "0"] if seeds else [])]
        with self.log.open("a") as log:
            print("$", *map("=".join, self.environment.items()), *command, file=log, flush=True)
            self.log_start = log.tell()
            environment = os.environ | self.environment
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment)
        found = self.await_line(r"^distkv: instance .*http://[^ ]*:(\d+) .*fabric \S*:(\d+)$")
        self.port, self.fabric_port = int(found[1]), int(found[2])
        self.await_line("^distkv: ready")
        pid = self.process.pid
        self.ranks = sorted(map(int, read_proc(pid, f"task/{pid}/children").split()))

    def await_line(self, pattern: str) -> re.Match[str]:
        def search() -> re.Match[str] | None:
            return re.search(pattern, self.log.read_bytes()[self.log_start :].decode(errors="replace"), re.MULTILINE)

        until(lambda: search() or self.exit_code() is not None)
        found = search()
        if not found:
            raise Broken(f"{self.name} did not start: {self.log.read_text()[-400:]}")
        return found

    def exit_code(self) -> int | None:
        return self.process.poll() if self.process else None

    def pids(self) -> list[int]:
        """The processes that still run, the leader first."""
        leader = [self.process.pid] if self.process and self.process.poll() is None else []
        return leader + [pid for pid in self.ranks if self.host in read_proc(pid, "cmdline")]

    def signal(self, number: signal.Signals, pids: list[int] | None = None) -> None:
        for pid in self.pids() if pids is None else pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def kill(self) -> None:
        self.signal(signal.SIGKILL)
        if self.process:
            self.process.wait()

    def request(self, path: str, body: Json | None = None) -> http.client.HTTPResponse:
        connection = http.client.HTTPConnection(self.host, self.port, timeout=self.hang_s)
        data = None if body is None else json.dumps(body)
        connection.request("GET" if body is None else "POST", path, data, {"Connection": "close"})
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
        status, text = self.fetch("/metrics")
        samples = (line.rsplit(" ", 1) for line in text.splitlines() if status == 200 and line[:1].isalpha())
        totals: dict[str, float] = collections.defaultdict(float)
        for name, value in samples:
            totals[name] += float(value)
            # A node with several resident models has a series for each.
            if (plain := re.sub(r'model_name="[^"]*",?', "", name).removesuffix("{}")) != name:
                totals[plain] += float(value)
        return dict(totals)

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


def find_binary(needs_cuda: bool = False) -> str:
    """`DISTKV_BIN`, or a build of this tree."""
    script = f'source "{ROOT}/scripts/lib.sh"; distkv_bin {"" if needs_cuda else "demo"}'
    return os.path.abspath(subprocess.check_output(["bash", "-c", script], text=True).strip())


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

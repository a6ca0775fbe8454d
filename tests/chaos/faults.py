"""Injects faults into running nodes, and heals them."""

import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "scripts"))
from harness.nodes import read_proc
from processes import Broken, Journal, Node, until

# The processes share few cores, so only a real fault may look like one.
TIMEOUTS = [
    "--lost-after-ms",
    "4000",
    "--suspicion-ms",
    "3000",
    "--exchange-deadline-ms",
    "8000",
    "--drain-seconds",
    "12",
]
# How long a slow node runs between two stops.
MOMENT_S = 0.003
# Longer than a lease, and than it takes to be declared dead.
LONG_PAUSE_S = 12
# For this long after a fault, the cluster may have less memory than usual, and its nodes may disagree on its members.
RECOVERY_S = 12
# A node gives the cause of a failed load for 10 s, and for four times as long as the load took.
FAILED_LOAD_S = 15
# The fewest bytes of a send that each of these faults stalls.
STALLED_BYTES = {"silent": 0, "lossy": 1500}
# A node exits if a file of one of its models is missing at its start, so files vanish only between starts.
MODEL_FILES = threading.Lock()


def inject(
    rng: random.Random, kinds: list[str], victims: list[Node], nodes: list[Node], end: float, journal: Journal
) -> None:
    """Hurts one of `victims` at a time until `end`. Callers with different victims make faults overlap."""
    while kinds and time.monotonic() + 3 < end:
        time.sleep(rng.uniform(1, 3))
        kind, node = rng.choice(kinds), rng.choice(victims)
        with node.in_fault:
            await_load(node, journal)
            strike(rng, kind, node, nodes, journal)


def await_load(node: Node, journal: Journal) -> None:
    """If the node swaps, waits a moment for it to unload a model, so that a fault strikes while it loads the next."""
    start, deadline = node.log.stat().st_size, time.monotonic() + 1
    while "--config" in node.options and time.monotonic() < deadline:
        if b"distkv: unloaded" in node.log.read_bytes()[start:]:
            journal.count("faults during loads")
            return
        time.sleep(0.002)


def strike(rng: random.Random, kind: str, node: Node, nodes: list[Node], journal: Journal) -> None:
    """Returns when the node has been healed."""
    journal.log(f"fault: {kind} {node.name}")
    journal.count("faults")
    if kind == "clear":
        status, text = node.fetch("/cache/clear", {"all": True})
        if status != 200 and not any(other.hurt_until > time.monotonic() - LONG_PAUSE_S for other in nodes):
            journal.fail(f"{node.name} did not clear the cache: {status} {text}")
        return
    node.hurt_until = float("inf")
    if hurt(rng, kind, node):
        await_exit(node, kind == "drain", journal)
        time.sleep(rng.choice([0, 0, 1, 5]))
        with MODEL_FILES:
            node.start([other for other in nodes if other is not node])
    node.hurt_until = time.monotonic()
    journal.log(f"healed {node.name}")


def hurt(rng: random.Random, kind: str, node: Node) -> bool:
    """Returns True if the node ends."""
    if kind == "slow":
        end = time.monotonic() + rng.uniform(2, 6)
        slow_down(node, rng.uniform(0.05, 0.7), lambda: time.monotonic() > end)
        return False
    if kind in STALLED_BYTES:
        with impaired(node, kind):
            time.sleep(rng.uniform(2, LONG_PAUSE_S))
        return False
    if kind in ("pause", "long-pause"):
        node.signal(signal.SIGSTOP)
        time.sleep(LONG_PAUSE_S if kind == "long-pause" else rng.uniform(0.3, 2.5))
        node.signal(signal.SIGCONT)
        # Ranks that were silent for too long give each other up. A leader that is loading exits 5 s after that.
        return kind == "long-pause" and bool(node.ranks) and until(lambda: node.exit_code() is not None, 3 + 5)
    pids = node.pids()
    if node.exit_code() is not None:
        raise Broken(f"{node.name} exited by itself with code {node.exit_code()}")
    node.signal(signal.SIGTERM if kind == "drain" else signal.SIGKILL, pids[-1:] if kind == "kill-rank" else pids[:1])
    return True


def slow_down(node: Node, stop_s: float, is_over: Callable[[], bool]) -> None:
    """Lets the node run only for a moment after each `stop_s`."""
    while not is_over():
        node.signal(signal.SIGSTOP)
        time.sleep(stop_s)
        before, _ = cpu_use(node)
        node.signal(signal.SIGCONT)
        time.sleep(MOMENT_S)
        # On a busy machine, the node may not have got a core yet. After a few such moments, it would count as dead.
        while not is_over():
            used, wants_more = cpu_use(node)
            if not wants_more or used - before >= MOMENT_S:
                break
            time.sleep(MOMENT_S / 3)


def cpu_use(node: Node) -> tuple[float, bool]:
    """The seconds for which the node's threads have run, and whether one of them is runnable."""
    threads: list[tuple[int, str]] = []
    for pid in node.pids():
        # The process may have ended.
        with suppress(OSError):
            threads += [(pid, f"task/{task.name}") for task in Path(f"/proc/{pid}/task").iterdir()]
    nanoseconds = sum(int(read_proc(pid, f"{task}/schedstat").partition(" ")[0] or 0) for pid, task in threads)
    return nanoseconds / 1e9, any(") R " in read_proc(pid, f"{task}/stat") for pid, task in threads)


def prepare_impairments(work: Path) -> dict[str, str]:
    """Returns the environment that all nodes need for `impaired` and `hanging`."""
    library = work / "impaired.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("impaired.c")], check=True)
    return {"LD_PRELOAD": str(library), "IMPAIRED": str(work)}


@contextmanager
def impaired(node: Node, kind: str) -> Iterator[None]:
    """Makes the node silent or lossy on all TCP ports but that for HTTP. It keeps gossiping."""
    switch = Path(node.environment["IMPAIRED"]) / node.host
    switch.write_text(f"{node.server.url.rpartition(':')[2]} {STALLED_BYTES[kind]}")
    try:
        yield
    finally:
        switch.unlink()


def hang_switch(node: Node) -> Path:
    """The node's environment must have this as `HANGING`."""
    return node.log.with_suffix(".hanging")


@contextmanager
def hanging(node: Node, file: Path) -> Iterator[Callable[[], bool]]:
    """Makes the node hang when it opens the file, as on a hung mount. Yields a test of whether it has tried."""
    switch = hang_switch(node)
    mark = Path(f"{switch}.hit")
    mark.unlink(missing_ok=True)
    switch.symlink_to(file)
    try:
        yield mark.exists
    finally:
        switch.unlink()


def await_exit(node: Node, is_drain: bool, journal: Journal) -> None:
    if not until(lambda: not node.pids()):
        journal.fail(f"{node.name} still has the processes {node.pids()}")
        node.kill()
    elif is_drain and node.exit_code() != 0:
        journal.fail(f"{node.name} drained with code {node.exit_code()}")

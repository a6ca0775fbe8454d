"""Disturbs the loading and unloading of models: sleep, new lists, and files that vanish or hang."""

import random
import signal
import threading
import time
from pathlib import Path

import faults
from clients import Load
from plan import Plan
from processes import Journal, Node, until
from swapping import Swapper

# Less than the 60 s after which a node gives up on files that hang.
BLOCKED_S = 50


class SwapFaults:
    """Works beside the injectors of `faults`, on the nodes that those leave alone at the time."""

    def __init__(self, plan: Plan, hosts: list[Node], nodes: list[Node], loads: list[Load], journal: Journal) -> None:
        """`hosts` are the nodes that can sleep."""
        self.plan, self.hosts, self.nodes, self.journal = plan, hosts, nodes, journal
        self.loads = {load.name: load for load in loads}

    def inject(self, rng: random.Random, victims: list[Node], end: float) -> None:
        """Only `victims` may be restarted."""
        kinds: list[str] = []
        while time.monotonic() + 1 < end:
            time.sleep(rng.uniform(0.1, 0.7))
            # Every kind has its turn before any has a second.
            kinds = kinds or rng.sample(self.plan.swap_faults, len(self.plan.swap_faults))
            hosts = [it for it in self.hosts if kinds[-1] == "sleep" or isinstance(it, Swapper)]
            node = rng.choice(hosts)
            if node.in_fault.acquire(blocking=False):
                try:
                    self.strike(rng, kinds.pop(), node, node in victims)
                finally:
                    node.in_fault.release()

    def strike(self, rng: random.Random, kind: str, node: Node, may_restart: bool) -> None:
        if kind != "hang":
            faults.await_load(node, self.journal)
        self.journal.log(f"fault: {kind} {node.name}")
        self.journal.count("faults")
        if kind == "sleep":
            self.sleep(rng, node, may_restart)
            return
        assert isinstance(node, Swapper)
        {"break": self.hide_file, "hang": self.hang_file, "relist": self.relist}[kind](rng, node)

    def sleep(self, rng: random.Random, node: Node, may_restart: bool) -> None:
        self.journal.count("sleeps")
        node.asleep_until = float("inf")
        call(node, f"/sleep?mode={rng.choice(['wait', 'abort'])}", self.journal)
        loads = node.log.read_text().count("distkv: loaded")
        time.sleep(rng.uniform(0, 2))
        if node.log.read_text().count("distkv: loaded") != loads:
            self.journal.fail(f"{node.name} has loaded a model in its sleep")
        if may_restart and self.plan.faults and rng.random() < 0.2:
            faults.strike(rng, rng.choice(["kill", "drain"]), node, self.nodes, self.journal)
        else:
            for route in ["/wake_up?tags=weights"] * rng.randrange(2) + ["/wake_up"]:
                call(node, route, self.journal)
        node.asleep_until = time.monotonic()

    def relist(self, rng: random.Random, node: Swapper) -> None:
        """Changes the options of some models, which replaces their instances and must fail no request."""
        node.write_list([model for model in node.models if rng.random() < 0.5])
        before = node.log.read_text().count("read the list of models again")
        node.signal(signal.SIGHUP)
        if not until(lambda: node.log.read_text().count("read the list of models again") > before):
            self.journal.fail(f"{node.name} has not read its list again")

    def hide_file(self, rng: random.Random, node: Swapper) -> None:
        """Hides it from all nodes."""
        model, file = rng.choice([(it, file) for it in node.models for file in it.fragile_files()])
        load = self.loads[model.name]
        with faults.MODEL_FILES:
            self.journal.log(f"hiding {file}")
            load.broken_until = float("inf")
            if load.updater:
                load.updater.broken_until = load.broken_until
            hidden = file.rename(model.path.parent / "hidden")
            time.sleep(rng.uniform(0.5, 2))
            hidden.rename(file)
            load.broken_until = time.monotonic()
            if load.updater:
                load.updater.broken_until = load.broken_until

    def hang_file(self, rng: random.Random, node: Swapper) -> None:
        """It hangs only at this node."""
        resident = node.resident()
        # A model that waits for its turn has opened its own files already, but not its draft's.
        files = [(it, file) for it in node.models for file in it.fragile_files()]
        model, file = rng.choice([(it, file) for it, file in files if it.name in resident or file.parent == it.draft])
        other = rng.choice([it for it in node.models if it is not model])
        self.journal.log(f"{file} hangs")
        with faults.hanging(node, file) as has_hung:
            # The clients decide whether the node needs the file in this time.
            if until(has_hung, 3):
                self.journal.count(f"hung {'loads' if node.has_free_seat() else 'files'}")
                self.check_is_not_blocked(node, other.name, file)
                time.sleep(rng.uniform(0, 2))

    def check_is_not_blocked(self, node: Swapper, name: str, file: Path) -> None:
        """Only a load, which cannot be interrupted, may hold up the node's other models."""
        body = {"model": name, "prompt": [3], "max_tokens": 1}
        request = threading.Thread(target=node.fetch, args=("/v1/completions", body), daemon=True)
        request.start()
        if not until(lambda: not request.is_alive() or node.has_free_seat(), BLOCKED_S):
            self.journal.fail(f"{node.name} does not answer for {name} while {file} hangs")


def call(node: Node, route: str, journal: Journal) -> None:
    status, text = node.fetch(route, {})
    journal.log(f"{route} at {node.name}: {status} {text}")
    if status != 200:
        journal.fail(f"{route} at {node.name}: {status} {text}")

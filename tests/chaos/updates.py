"""Replaces adapters and weights during the load, and knows which of them a request may have used."""

import random
import re
import shutil
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from faults import FAILED_LOAD_S, RECOVERY_S
from plan import LORA_RANK, MAIN, ROOT, Json, Plan
from processes import Journal, Node
from weights import rewrite_weights

# The names that requests use, and the contents that each of them can have.
NAMES, ADAPTERS = ["x", "y"], ["lora0", "lora1", "lora2"]
OUTPUT_PROJECTIONS = re.compile(r"\.(o_proj|wo_b)\.weight$")


def write_updates(plan: Plan, model: Path, work: Path) -> list[Path]:
    """Writes the adapters. Returns the checkpoints, of which the first is `model`."""
    for seed, name in enumerate(ADAPTERS * plan.updates):
        write = [sys.executable, str(ROOT / "scripts/random_adapter.py"), str(model), str(work / name)]
        subprocess.run([*write, "--rank", LORA_RANK, "--seed", str(seed)], check=True)
    if not plan.trains or plan.images:
        return [model]
    trained = Path(shutil.copytree(model, work / "trained"))
    assert rewrite_weights(trained, OUTPUT_PROJECTIONS, lambda weight: -weight)
    return [model, trained]


def checkpoint_of(version: str) -> int:
    return 0 if version == "default" else int(version.split("-")[0])


@dataclass
class Change:
    """An attempt to load an adapter."""

    name: str
    adapter: str
    coordinator: Node
    began: float
    ended: float = float("inf")
    succeeded: bool = False


class Updater:
    def __init__(self, plan: Plan, engines: list[Node], checkpoints: list[Path], work: Path, journal: Journal) -> None:
        self.engines, self.checkpoints, self.work, self.journal = engines, checkpoints, work, journal
        self.changes: list[Change] = []
        self.trains, self.query = plan.trains, f"?model={MAIN}" * plan.engines_swap
        # Until then, a file of the model was missing.
        self.broken_until = float("-inf")

    def call(self, node: Node, route: str, body: Json) -> bool:
        """Only a fault may make the call fail."""
        began = time.monotonic()
        status, text = node.fetch(route, body)
        self.journal.log(f"{route} {body} at {node.name}: {status} {text}")
        is_calm = all(other.hurt_until < began - RECOVERY_S for other in self.engines)
        is_asleep = node.asleep_until > began and status == 503 and "sleeping" in text
        # A wake ends a pause, and so can overtake it.
        any_slept = any(other.asleep_until > began for other in self.engines)
        is_overtaken = route.startswith("/pause") and status == 409 and any_slept
        is_broken = self.broken_until > began - FAILED_LOAD_S and "model_load_failed" in text
        if is_asleep or is_overtaken or is_broken:
            return False
        if status != 200 and (is_calm or status not in (0, 409, 500, 503)) or "TimeoutError" in text:
            self.journal.fail(f"{route} at {node.name}: {status} {text}")
        return status == 200

    def load(self, node: Node, name: str, adapter: str) -> bool:
        change = Change(name, adapter, node, time.monotonic())
        self.changes.append(change)
        body = {"lora_name": name, "lora_path": str(self.work / adapter), "load_inplace": True}
        change.succeeded, change.ended = self.call(node, f"/v1/load_lora_adapter{self.query}", body), time.monotonic()
        self.journal.count("adapter loads", change.succeeded)
        return change.succeeded

    def update_weights(self, node: Node, index: int, version: str) -> bool:
        body = {"weight_dir": str(self.checkpoints[index]), "weight_version": version}
        succeeded = self.call(node, "/update_weights", body)
        self.journal.count("weight updates", succeeded)
        return succeeded

    def run(self, rng: random.Random, end: float) -> None:
        while time.monotonic() < end:
            time.sleep(rng.uniform(0.1, 1))
            node, pauses = rng.choice(self.engines), rng.random() < 0.25 and self.trains
            if pauses:
                self.call(node, "/pause?mode=keep", {})
            if len(self.checkpoints) > 1 and rng.random() < 0.4:
                index = rng.randrange(len(self.checkpoints))
                self.update_weights(node, index, f"{index}-{rng.randrange(1000)}")
            else:
                self.load(node, rng.choice(NAMES), rng.choice(ADAPTERS))
            # Any node can have learned of the pause, and any can die before it has passed on the end.
            for other in self.engines * pauses:
                self.call(other, "/resume", {})

    def candidates(self, name: str, node: Node, sent: float) -> tuple[list[str], bool]:
        """The adapters that a request to `node` may have used, and whether the node must have known the name."""
        changes = [change for change in self.changes if change.name == name]
        for index, change in reversed(list(enumerate(changes))):
            is_calm = max(node.hurt_until, change.coordinator.hurt_until) < change.began - RECOVERY_S
            if change.succeeded and change.ended < sent and is_calm:
                return sorted({later.adapter for later in changes[index:]}), True
        return sorted({change.adapter for change in changes}), False

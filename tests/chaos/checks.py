"""What must hold during a run and after it."""

import json
import re
import statistics
import threading
import time
from pathlib import Path

from clients import Load
from plan import DISK_BYTES
from processes import Broken, Journal, Node, until

# Metrics that show which features a run has really used.
FEATURES = {
    "preemptions": "num_preemptions_total",
    "recoveries": "kv_recoveries_total",
    "helped tokens": "helped_tokens_total",
    "split steps": "split_steps_total",
    "migrated blocks": "kv_moved_out_blocks_total",
    "accepted tokens": "spec_decode_num_accepted_tokens_total",
    "images": "images_encoded_total",
    "forwarded": "requests_placed_elsewhere_total",
    "moves": 'requests_moved_total{reason="queue"}',
    **{
        f"{tier} hits": f'prefix_cache_tier_hits_total{{tier="{tier}"}}'
        for tier in ("local", "host", "disk", "peer", "pinned")
    },
}


def watch(engines: list[Node], loads: list[Load], idle_limit: float, done: threading.Event, journal: Journal) -> float:
    """In a run without faults: fails if a request waits while no node computes. Returns the longest such time."""
    steps, since, longest, was_reported = None, 0.0, 0.0, False
    while not done.wait(0.1):
        now = time.monotonic()
        oldest = min((sent for load in loads for sent in list(load.open.values())), default=float("inf"))
        views = [node.view() for node in engines]
        if [view.get("steps") for view in views] != steps:
            steps, since, was_reported = [view.get("steps") for view in views], time.monotonic(), False
        idle = now - max(since, oldest)
        longest = max(longest, idle)
        if idle > idle_limit and not was_reported and idle > idle_limit + longest_turn(engines):
            was_reported = True
            journal.fail(f"no node has computed for {idle:.1f} s; waits: {[view.get('waits') for view in views]}")
    return longest


def longest_turn(nodes: list[Node]) -> float:
    """A request may wait for a swap, and before that for four times as long as the previous one took."""
    logs = "".join(node.log.read_text(errors="replace") for node in nodes if "--config" in node.options)
    times = (re.findall(rf"^distkv: {verb} `.*` in ([\d.]+) s", logs, re.MULTILINE) for verb in ("loaded", "unloaded"))
    return 5 * sum(max(map(float, it), default=0) for it in times)


def check_always_resident(node: Node, name: str, journal: Journal) -> None:
    if not until(lambda: any(it["name"] == name and it["instances"] for it in node.view().get("models", []))):
        journal.fail("no node has the always-resident model")


def unsettled(nodes: list[Node]) -> str | None:
    """Describes what is missing or still in use in any node's view of the cluster."""
    for node in nodes:
        if node.exit_code() is not None:
            raise Broken(f"{node.name} exited by itself with code {node.exit_code()}")
        view = node.view()
        rows = [row for row in view.get("instances", []) if row["state"] in ("serving", "empty")]
        seen = len({row["node"] for row in rows})
        if seen != len(nodes) or len(rows) < len(view.get("instances", [])):
            return f"{node.name} sees {seen} of {len(nodes)} nodes, in {[row['state'] for row in view.get('instances', [])]}"
        for row in rows:
            counts = {name: row[name] for name in ("blocks_lent", "blocks_borrowed", "running", "waiting")}
            if row["blocks_free"] != row["blocks_total"] or any(counts.values()):
                return (
                    f"{node.name} sees {row['http']} with {row['blocks_free']} of {row['blocks_total']} free, {counts}"
                )
            host_tier = row["host_tier"]
            if host_tier and (host_tier["free"] != host_tier["total"] or host_tier["lent"]):
                return f"{node.name} sees {row['http']} with the host tier {host_tier}"
        if avoided := [creditor for creditor in view["creditors"] if creditor["avoided_ms"] is not None]:
            return f"{node.name} avoids {avoided}"
        if view["loans"] or view["debts"] or view["waits"]:
            return f"{node.name} has the loans {view['loans']}, debts {view['debts']} and waits {view['waits']}"
    return None


def check_settles(nodes: list[Node], work: Path, journal: Journal) -> None:
    if not until(lambda: unsettled(nodes) is None):
        for node in nodes:
            journal.log(f"{node.name}: {json.dumps(node.view())}")
        raise Broken(f"the cluster does not settle: {unsettled(nodes)}")
    for node in nodes:
        status, text = node.fetch("/health")
        if status != 200:
            journal.fail(f"{node.name} is unhealthy: {status} {text}")
    stored = sum(path.stat().st_size for path in (work / "disk").rglob("*") if path.is_file())
    if stored > DISK_BYTES:
        journal.fail(f"the disk cache has {stored} bytes, above its limit of {DISK_BYTES}")


def check_flat(name: str, samples: list[dict[str, int]], journal: Journal) -> None:
    """A process that has lived through all rounds must not grow after the first quarter of them."""
    quarter = len(samples) // 4
    for resource in samples[0]:
        values = [sample[resource] for sample in samples]
        journal.log(f"{resource} of {name}: {values}")
        early, late = statistics.median(values[quarter : 2 * quarter]), statistics.median(values[-quarter:])
        if late > 1.1 * early + 4:
            journal.fail(f"{name} grows from {early} to {late} {resource}")


def check_logs(nodes: list[Node], has_faults: bool, expected_warnings: list[str], journal: Journal) -> None:
    for node in nodes:
        for line in node.log.read_text(errors="replace").splitlines():
            is_alarm = re.search(r"\b(WARN|ERROR)\b", line) and not any(text in line for text in expected_warnings)
            if "panicked" in line or "is stuck" in line or is_alarm and not has_faults:
                journal.fail(f"{node.name} logged: {line}")
                break


def count_features(nodes: list[Node], journal: Journal) -> None:
    for node in nodes:
        metrics = node.metrics()
        for name, metric in FEATURES.items():
            journal.count(name, int(metrics.get(metric, 0)))
        journal.count("loans", node.view()["control"]["granted"])
        journal.count("unloads", node.log.read_text(errors="replace").count("distkv: unloaded"))

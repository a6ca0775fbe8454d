"""What must hold during a run and after it."""

import json
import re
import statistics
import threading
import time
from pathlib import Path

from clients import Completion, Load
from plan import DISK_BYTES
from processes import Broken, Journal, Node, until

# The largest difference of a logprob if only the order of sums differs.
ROUNDING = 1e-3
# What a cluster without faults may warn of: the layouts that its seed has mixed, and a pool that is too small.
EXPECTED_WARNINGS = "another shape|cannot both lend|the KV pool is enlarged"
# Metrics that show which features a run has really used.
FEATURES = {
    "preemptions": "num_preemptions_total",
    "recoveries": "kv_recoveries_total",
    "helped tokens": "helped_tokens_total",
    "split steps": "split_steps_total",
    "migrated blocks": "kv_moved_out_blocks_total",
    "accepted tokens": "spec_decode_num_accepted_tokens_total",
    "forwarded": "requests_placed_elsewhere_total",
    **{
        f"{tier} hits": f'prefix_cache_tier_hits_total{{tier="{tier}"}}' for tier in ("local", "disk", "peer", "pinned")
    },
}


def watch(engines: list[Node], load: Load, idle_limit: float, done: threading.Event, journal: Journal) -> float:
    """In a run without faults: fails if a request waits while no node computes. Returns the longest such time."""
    steps, since, longest, was_reported = None, 0.0, 0.0, False
    while not done.wait(0.1):
        now, oldest = time.monotonic(), min(list(load.open.values()), default=float("inf"))
        views = [node.view() for node in engines]
        if [view.get("steps") for view in views] != steps:
            steps, since, was_reported = [view.get("steps") for view in views], time.monotonic(), False
        idle = now - max(since, oldest)
        longest = max(longest, idle)
        if idle > idle_limit and not was_reported:
            was_reported = True
            journal.fail(f"no node has computed for {idle:.1f} s; waits: {[view.get('waits') for view in views]}")
    return longest


def unsettled(nodes: list[Node]) -> str | None:
    """Describes what is missing or still in use in any node's view of the cluster."""
    for node in nodes:
        if node.exit_code() is not None:
            raise Broken(f"{node.name} exited by itself with code {node.exit_code()}")
        view = node.view()
        rows = [row for row in view.get("instances", []) if row["state"] == "serving"]
        if len(rows) != len(nodes):
            return f"{node.name} sees {len(rows)} of {len(nodes)} instances"
        for row in rows:
            counts = {name: row[name] for name in ("blocks_lent", "blocks_borrowed", "running", "waiting")}
            if row["blocks_free"] != row["blocks_total"] or any(counts.values()):
                return (
                    f"{node.name} sees {row['http']} with {row['blocks_free']} of {row['blocks_total']} free, {counts}"
                )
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


def check_logprobs(oracle: Node, completions: list[Completion], journal: Journal) -> None:
    """Has a plain node score each completion. One score serves all completions that are a prefix of it."""
    scored: list[tuple[list[int], list[tuple[float, float]]]] = []
    for completion in sorted(completions, key=lambda it: -len(it.known) - len(it.scored)):
        tokens = completion.known + [token for token, _ in completion.scored]
        truth = next((scores for text, scores in scored if text[: len(tokens)] == tokens), None)
        if truth is None:
            truth = score(oracle, tokens)
            scored.append((tokens, truth))
        errors = {}
        for at, (_, logprob) in enumerate(completion.scored, len(completion.known)):
            # The first token of an echoed prompt has no logprob.
            if at > 0:
                own, best = truth[at]
                is_greedy = completion.greedy_from is not None and at >= completion.greedy_from
                errors[at] = max(abs(logprob - own), best - own if is_greedy else 0)
        journal.count("checked tokens", len(errors))
        wrong = [at for at, error in errors.items() if not error <= ROUNDING]
        if wrong:
            journal.log(f"tokens of the wrong completion: {tokens}")
            worst = max(errors.values())
            journal.fail(
                f"{len(wrong)} wrong logprobs from position {wrong[0]}, by up to {worst:.4f}: {completion.about}"
            )


def score(oracle: Node, tokens: list[int]) -> list[tuple[float, float]]:
    """For each position: the logprob of its token, and of the likeliest."""
    body = {"prompt": tokens, "max_tokens": 0, "echo": True, "logprobs": 1, "return_tokens_as_token_ids": True}
    status, text = oracle.fetch("/v1/completions", body)
    if status != 200:
        raise Broken(f"the oracle did not score a text: {status} {text}")
    scores = json.loads(text)["choices"][0]["logprobs"]
    pairs = zip(scores["token_logprobs"], scores["top_logprobs"], strict=True)
    return [(own, max(top.values()) if top else 0.0) for own, top in pairs]


def check_flat(name: str, samples: list[dict[str, int]], journal: Journal) -> None:
    """A process that has lived through all rounds must not grow after the first quarter of them."""
    quarter = len(samples) // 4
    for resource in samples[0]:
        values = [sample[resource] for sample in samples]
        journal.log(f"{resource} of {name}: {values}")
        early, late = statistics.median(values[quarter : 2 * quarter]), statistics.median(values[-quarter:])
        if late > 1.1 * early + 4:
            journal.fail(f"{name} grows from {early} to {late} {resource}")


def check_logs(nodes: list[Node], has_faults: bool, journal: Journal) -> None:
    for node in nodes:
        for line in node.log.read_text(errors="replace").splitlines():
            is_alarm = re.search(r"\b(WARN|ERROR)\b", line) and not re.search(EXPECTED_WARNINGS, line)
            if "panicked" in line or "is stuck" in line or is_alarm and not has_faults:
                journal.fail(f"{node.name} logged: {line}")
                break


def count_features(nodes: list[Node], journal: Journal) -> None:
    for node in nodes:
        metrics = node.metrics()
        for name, metric in FEATURES.items():
            journal.count(name, int(metrics.get(metric, 0)))
        journal.count("loans", node.view()["control"]["granted"])

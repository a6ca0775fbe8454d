"""The duration of runs on a machine of constant speed, from the steps that their nodes have logged.

A shared machine's speed drifts by more than the systems differ. So the steps of all runs are priced with one fit, and
each run keeps the share of time in which its nodes were idle.
"""

import re
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from step_fit import COEFFICIENTS, STEP, Step, refit

TIMED_STEP = re.compile(r"(\S+) TRACE " + STEP.pattern)
WARM_UP_STEPS = 4
# Only the weights of the fit depend on these.
FIRST_GUESS = dict(zip(COEFFICIENTS, (1e6, 1e5, 1e5, 1e2, 1e2), strict=True))


@dataclass
class Work:
    """The seconds of one run."""

    # The mean time that a node computes.
    busy: float
    # From the first step to the last.
    total: float


def timed_steps(log: Path) -> list[tuple[float, Step]]:
    """Each step, with the time at which it ended."""
    found = TIMED_STEP.findall(log.read_text())[WARM_UP_STEPS:]
    return [(datetime.fromisoformat(end).timestamp(), Step(*map(int, numbers))) for end, *numbers in found]


def at_constant_speed(runs: list[Path]) -> list[Work]:
    """`runs` are the directories with the nodes' logs."""
    logs = [[timed_steps(log) for log in run.glob("node-*.log")] for run in runs]
    times = refit(FIRST_GUESS, (step for nodes in logs for node in nodes for _, step in node), is_gpu=False)
    results = []
    for nodes in logs:
        steps = [step for node in nodes for step in node]
        elapsed = max(end for end, _ in steps) - min(end - step.ns / 1e9 for end, step in steps)
        measured = sum(step.ns for _, step in steps) / 1e9
        priced = sum(step.predicted_ns(times, is_gpu=False) for _, step in steps) / 1e9
        results.append(Work(priced / len(nodes), elapsed * priced / measured))
    return results

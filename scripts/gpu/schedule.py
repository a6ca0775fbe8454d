"""Decides which job runs next, and describes the state of all jobs. It does no I/O."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum

# The number of checks that may share the GPU.
SLOTS = 5


@dataclass(frozen=True)
class Job:
    name: str
    # Lines of bash. All of them run, and the job fails if one does.
    commands: Sequence[str]
    estimate_s: float
    deadline_s: float
    # A job that measures time or memory takes all slots.
    slots: int = SLOTS
    needs: Sequence[str] = ()
    disk_gib: float = 0


class State(str, Enum):
    PASSED = "passed"
    FAILED = "failed"
    TIMED_OUT = "timed out"
    # The job itself has found that it cannot run on this machine.
    SKIPPED = "skipped"


@dataclass(frozen=True)
class Result:
    state: State
    seconds: float
    why: str = ""


@dataclass(frozen=True)
class Machine:
    # For each need that the machine does not meet, the reason.
    missing: Mapping[str, str]
    disk_gib: float


def obstacle(job: Job, machine: Machine, budget_s: float) -> str | None:
    """Why a call with this budget cannot run the job at all."""
    if reasons := [machine.missing[need] for need in job.needs if need in machine.missing]:
        return "; ".join(reasons)
    if job.disk_gib > machine.disk_gib:
        return f"needs {job.disk_gib:.0f} GiB in TMPDIR, which has {machine.disk_gib:.0f}"
    if job.estimate_s > budget_s:
        return "expected to take longer than --minutes"
    return None


def next_job(waiting: Sequence[Job], running: Sequence[Job], left_s: float) -> Job | None:
    """The job to start now. No job overtakes another, so time that is left over is not spent on a less valuable one."""
    if not waiting or waiting[0].estimate_s > left_s:
        return None
    return waiting[0] if sum(job.slots for job in [*running, waiting[0]]) <= SLOTS else None


def describe(name: str, result: Result) -> str:
    return f"{result.state.value:9} {result.seconds:4.0f} s  {name}" + (f": {result.why}" if result.why else "")


def summary(results: Mapping[str, Result], not_run: Mapping[str, str]) -> str:
    """Lists every job that has not passed. `not_run` has the reason of each job without a result."""
    lines = [describe(name, result) for name, result in results.items() if result.state is not State.PASSED]
    for reason in dict.fromkeys(not_run.values()):
        lines.append(f"not run ({reason}): " + " ".join(name for name, own in not_run.items() if own == reason))
    counts = Counter(result.state for result in results.values())
    totals = [f"{counts[state]} {state.value}" for state in State]
    return "\n".join([*lines, ", ".join([*totals, f"{len(not_run)} not run"])])

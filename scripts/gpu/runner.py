"""Runs jobs within a budget of time, and records each result as soon as it exists."""

import re
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from .results import LOG, OUTPUT, Results
from .schedule import Job, Machine, Result, State, describe, next_job, obstacle

HERE = Path(__file__).resolve().parent
POLL_S = 0.05
# A process that is stuck in the GPU's driver may never die.
CLEANUP_S = 20
UNFINISHED = "started, but not finished"


class Running:
    """A job's processes. `$OUT` is the job's folder, and `$RESULTS` the folder of all jobs."""

    def __init__(self, job: Job, results: Results, env: Mapping[str, str]) -> None:
        self.job, self.results, self.started = job, results, time.monotonic()
        folder = results.folder / job.name
        folder.mkdir(exist_ok=True)
        script = "\n".join(["trap 'status=$?' ERR", "status=0", "set -x", *job.commands, "exit $status"])
        with (folder / OUTPUT).open("w") as output, (folder / LOG).open("w") as log:
            # In its own session, so that it can clean up after this process's group has been killed.
            self.process = subprocess.Popen(
                [sys.executable, "-I", str(HERE / "contain.py"), "bash", "-c", script],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=log,
                cwd=HERE.parents[1],
                env={**env, "OUT": str(folder), "RESULTS": str(results.folder)},
                start_new_session=True,
            )

    def poll(self, limit_s: float) -> Result | None:
        """The result, if the job has ended or has run for `limit_s`."""
        code, seconds = self.process.poll(), time.monotonic() - self.started
        if code is None:
            return Result(State.TIMED_OUT, seconds) if seconds > limit_s else None
        if code:
            return Result(State.FAILED, seconds, f"exit code {code}")
        output = "\n".join(self.results.last_lines(self.job))
        if skipped := re.search(r": skipped: (.*)\n0 passed, 0 failed", output):
            return Result(State.SKIPPED, seconds, skipped[1])
        return Result(State.PASSED, seconds)


def end(runs: Sequence[Running]) -> None:
    deadline = time.monotonic() + CLEANUP_S
    for run in runs:
        run.process.terminate()
    for run in runs:
        with suppress(subprocess.TimeoutExpired):
            run.process.wait(max(0, deadline - time.monotonic()))
        if run.process.returncode is None:
            print(f"warning: processes of {run.job.name} have survived SIGKILL", flush=True)


def run_jobs(
    jobs: Sequence[Job],
    excluded: Mapping[str, str],
    machine: Machine,
    results: Results,
    env: Mapping[str, str],
    budget_s: float,
) -> None:
    """Runs the jobs that have no result yet, except those that `excluded` has a reason for.

    A job that the end of the budget cuts off gets no result, so the next call begins with it. If it is cut off although
    it had the whole budget, it has timed out; otherwise a job that hangs could use up every call.
    """
    obstacles = {job.name: excluded.get(job.name) or obstacle(job, machine, budget_s) for job in jobs}
    reasons = {name: why or "not reached; call again to resume" for name, why in obstacles.items()}
    waiting = [job for job in jobs if not obstacles[job.name] and not results.get(job)]
    running: list[Running] = []
    began, first_jobs = time.monotonic(), None
    try:
        while True:
            left_s, is_changed = budget_s - (time.monotonic() - began if first_jobs else 0), False
            for run in list(running):
                is_out_of_time = left_s <= 0 and run.job in (first_jobs or [])
                if result := run.poll(0 if is_out_of_time else run.job.deadline_s):
                    results.put(run.job, result)
                    end([run])
                    running.remove(run)
                    print(describe(run.job.name, result), flush=True)
                    is_changed = True
            while job := next_job(waiting, [run.job for run in running], left_s):
                running.append(Running(job, results, env))
                waiting.remove(job)
                reasons[job.name], is_changed = UNFINISHED, True
            first_jobs = first_jobs or [run.job for run in running]
            if not running or left_s <= 0:
                return
            if is_changed:
                results.publish(jobs, reasons)
            time.sleep(POLL_S)
    finally:
        end(running)
        print(f"\n{results.publish(jobs, reasons)}", flush=True)

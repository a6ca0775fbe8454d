"""Runs the project's tests, after installing what they need. The lints come first in every run.

Prints the output of each step when it ends, then the times of all steps, and last "N passed, N failed, N skipped". The
exit code is 0 only if nothing failed, and with CI=true only if nothing was skipped either. The checks that need a GPU
are not among the steps: scripts/gpu-check runs those. Processes that a step leaves behind are named and ended.
"""

import argparse
import os
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

import counts
import leftovers
import steps
from counts import Counts
from ordering import Queue, Step, with_needs

# The lines of a failed step's output that the summary repeats.
TAIL_LINES = 12
# The number of failures of a step whose reasons the summary repeats, and the characters of each.
REASONS, REASON_CHARACTERS = 5, 800


@dataclass
class Result:
    step: Step
    counts: Counts
    log: str = ""
    # Seconds: from the start of the run, and in the step.
    start: float = 0
    wall: float = 0
    cpu: float = 0
    # The processes that outlived the step.
    left: list[str] = field(default_factory=list)


def run(selected: list[Step], work: Path) -> list[Result]:
    queue, results, began = Queue(list(selected)), [], time.monotonic()
    children: dict[int, tuple[Step, subprocess.Popen[bytes], float]] = {}
    processes = leftovers.Leftovers()
    try:
        while queue.waiting or queue.running:
            while step := queue.start_next():
                print(f"started: {step.name}", flush=True)
                with open(work / step.name, "wb") as output:
                    words = [processes.marker(step.name), *shlex.split(step.command)]
                    child = subprocess.Popen(["env", *words], stdin=subprocess.DEVNULL, stdout=output, stderr=output)
                children[child.pid] = (step, child, time.monotonic())
            pid, status, usage = os.wait4(-1, 0)
            if pid not in children:
                # As a container's first process, this one inherits orphans.
                continue
            step, child, started = children.pop(pid)
            child.returncode = os.waitstatus_to_exitcode(status)
            log = (work / step.name).read_text(errors="replace")
            counted = counts.count(step.reader, child.returncode, log)
            times = (started - began, time.monotonic() - started, usage.ru_utime + usage.ru_stime)
            print(f"\n== {step.name}: {step.about}{': FAILED' if counted.failed else ''}\n{log}", end="", flush=True)
            results.append(Result(step, counted, log, *times, left=processes.end(step.name, leftovers.GRACE)))
            now = time.monotonic() - began
            results += [Result(other, Counts(skipped=1), start=now) for other in queue.finish(step, counted.failed > 0)]
    finally:
        for _, child, _ in children.values():
            child.terminate()
        for _, child, _ in children.values():
            child.wait()
        for process in processes.end(None, patience=0):
            print(f"left behind by an interrupted step: {process}", flush=True)
    return results


def summarize(results: list[Result]) -> Counts:
    print("\n== steps\nstart/s  wall/s   cpu/s  passed  failed skipped")
    for result in sorted(results, key=lambda result: result.start):
        cells = (result.start, result.wall, result.cpu, *result.counts)
        print(*(f"{cell:7.0f}" for cell in cells), f" {result.step.name}")
    wall, cpu = max(result.start + result.wall for result in results), sum(result.cpu for result in results)
    print(f"total: {wall:.0f} s, and {cpu:.0f} s of CPU time")
    for what in sorted({what for result in results for what in counts.untested(result.log)}):
        print(f"not tested: {what}")
    for result in results:
        for process in result.left:
            print(f"left behind by {result.step.name}: {process}")
    for result in results:
        if result.counts.failed:
            reasons = [reason[:REASON_CHARACTERS] for reason in counts.reasons(result.log)[:REASONS]]
            print(f"FAILED: {result.step.name}", *result.log.splitlines()[-TAIL_LINES:], *reasons, sep="\n")
    total = Counts(*(sum(column) for column in zip(*(result.counts for result in results), strict=True)))
    print(f"{total.passed} passed, {total.failed} failed, {total.skipped} skipped", flush=True)
    return total


def set_environment(is_long: bool, is_ci: bool) -> None:
    target = Path(os.environ.get("CARGO_TARGET_DIR", "target")).absolute()
    os.environ["DISTKV_BIN"] = str(target / "debug/distkv")
    os.environ["DISTKV_GPU_CHECK"] = str(target / "debug/examples/gpu_check")
    os.environ.setdefault("CARGO_TERM_COLOR", "never")
    if is_long:
        os.environ.setdefault("DISTKV_CUDA_TARGETS", "sm_80,sm_90a,ptx")
    if is_ci:
        # Incremental compilation, debug info and several codegen units make a full build take more CPU time.
        os.environ.update(CARGO_INCREMENTAL="0", CARGO_PROFILE_DEV_DEBUG="0", CARGO_PROFILE_DEV_CODEGEN_UNITS="1")


def main() -> int:
    parser = argparse.ArgumentParser("scripts/test", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help="run only the lints and these steps")
    parser.add_argument("--list", action="store_true", help="name the steps, and run none")
    size = parser.add_mutually_exclusive_group()
    size.add_argument("--quick", action="store_true", help="run the lints and the tests that give most for their time")
    size.add_argument(
        "--long",
        action="store_true",
        help="add the exhaustive variants: all models on the software GPU, all launchers, more\nseeds, a soak, all CUDA "
        "targets, every SoftRoCE configuration, published models\nfrom the Hugging Face Hub, and aarch64 under qemu-user",
    )
    options = parser.parse_args()
    known = steps.all_steps(steps.Size.QUICK if options.quick else steps.Size.LONG if options.long else steps.Size.FULL)
    names = {step.name for step in known}
    for name in options.names:
        if name not in names:
            size_option = " --quick" if options.quick else " --long" if options.long else ""
            parser.error(f"there is no step `{name}`; `scripts/test{size_option} --list` names the steps")
    tests = {step.name for step in known if step.reader is not counts.preparation}
    selected = with_needs(known, {*(options.names or tests), *steps.LINTS})
    if options.list:
        print(*(f"{step.name:<16} {step.about}" for step in selected), sep="\n")
        return 0

    is_ci = os.environ.get("CI") == "true"
    set_environment(options.long, is_ci)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    try:
        with tempfile.TemporaryDirectory(prefix="distkv-test.") as work:
            total = summarize(run(selected, Path(work)))
    except KeyboardInterrupt:
        return 130
    if is_ci and total.skipped and not total.failed:
        print("with CI=true a skipped test counts as a failure", file=sys.stderr)
    return int(total.failed > 0 or (is_ci and total.skipped > 0))


if __name__ == "__main__":
    sys.exit(main())

"""The schedule, the runner and the parts of scripts/gpu-check. tests/scenarios/gpu-rehearsal runs its real jobs."""

import contextlib
import io
import os
import random
import re
import subprocess
import sys
import tarfile
import tempfile
import unittest
from collections.abc import Mapping
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "scripts"))
from gpu.jobs import Settings, current_models, table
from gpu.pack import SOURCES
from gpu.parts import cut, restore
from gpu.results import Results
from gpu.runner import run_jobs
from gpu.schedule import SLOTS, Job, Machine, State, next_job, obstacle
from harness.client import until

MACHINE = Machine({"vllm": "waiting for part-07"}, disk_gib=50)
# Leaves an orphan with its own session and no environment, and a file in TMPDIR.
HANG = [
    '(setsid env -i sleep 600 & echo $! "$TMPDIR" >"$OUT/left")',
    'touch "$TMPDIR/weights" "$OUT/ready"',
    "sleep 600",
]


class Schedule(unittest.TestCase):
    def test_checks_share_the_gpu_and_measurements_do_not(self) -> None:
        check, measurement = Job("check", [], 1, 1, slots=1), Job("measurement", [], 1, 1)
        self.assertEqual(next_job([check], [check] * (SLOTS - 1), 10), check)
        self.assertEqual(next_job([measurement], [], 10), measurement)
        for waiting, running in ([check], [check] * SLOTS), ([check], [measurement]), ([measurement, check], [check]):
            self.assertIsNone(next_job(waiting, running, 10))

    def test_time_that_is_left_over_goes_to_no_less_valuable_job(self) -> None:
        self.assertIsNone(next_job([Job("long", [], 20, 30), Job("short", [], 1, 1)], [], 10))

    def test_a_job_that_cannot_run_has_a_reason(self) -> None:
        self.assertIsNone(obstacle(Job("", [], 60, 900, needs=["model"], disk_gib=50), MACHINE, 60))
        self.assertEqual(obstacle(Job("", [], 1, 1, needs=["vllm"]), MACHINE, 60), "waiting for part-07")
        self.assertIn("62 GiB", obstacle(Job("", [], 1, 1, disk_gib=62), MACHINE, 60) or "")
        self.assertIn("--minutes", obstacle(Job("", [], 61, 90), MACHINE, 60) or "")

    def test_the_default_budget_reaches_each_current_model_and_every_script_is_packed(self) -> None:
        checks = re.findall(r'^    \("(\w+)", \w+::\w+\),$', (ROOT / "tests/gpu/check.rs").read_text(), re.MULTILINE)
        settings = Settings("cuda:0", 20, is_tiny=False)
        rows = table(settings, checks)
        names = [job.name for job, _ in rows]
        self.assertEqual(len(set(names)), len(names))
        self.assertLessEqual({f"check-{name}" for name in checks}, set(names))
        last = max(names.index(job.name) for job in current_models(settings) if job.name.startswith("serve-"))
        self.assertLess(sum(job.estimate_s * job.slots / SLOTS for job, _ in rows[: last + 1]), 25 * 60)
        commands = "\n".join(command for job, _ in rows for command in job.commands)
        subprocess.run(["bash", "-n"], input=commands, text=True, check=True)
        for script in set(re.findall(r"\b(?:scripts|benches|tests)/[\w./-]+", commands)):
            self.assertTrue((ROOT / script).exists() and script.startswith(tuple(SOURCES.split())), script)


class InFolder(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))


class Runner(InFolder):
    def call(self, jobs: list[Job], budget_s: float = 60, build: str = "a") -> Mapping[str, State | None]:
        results = Results(self.folder, build, self.folder / "export")
        with contextlib.redirect_stdout(io.StringIO()):
            run_jobs(jobs, {"unwanted": "--only"}, MACHINE, results, os.environ, budget_s)
        return {job.name: result.state if (result := results.get(job)) else None for job in jobs}

    def is_clean(self) -> bool:
        pid, temporary = (self.folder / "hang/left").read_text().split()
        return not Path(f"/proc/{pid}").exists() and not Path(temporary).exists()

    def test_each_outcome_is_recorded_once_per_build(self) -> None:
        jobs = [
            Job("good", ['echo ran >>"$OUT/runs"', "echo 7 tokens/s"], 0, 60, 1),
            Job("bad", ["echo the cause >&2; false", "echo went on"], 0, 60, 1),
            Job("rdma", ["echo 'rdma: skipped: no adapter'; echo 0 passed, 0 failed, 1 skipped"], 0, 60, 1),
            Job("slow", ["sleep 600"], 0, 0, 1),
            Job("peer", ["true"], 0, 60, needs=["vllm"]),
            Job("unwanted", ["true"], 0, 60),
        ]
        states = [State.PASSED, State.FAILED, State.SKIPPED, State.TIMED_OUT, None, None]
        for build in "a", "a", "b":
            self.assertEqual(list(self.call(jobs, build=build).values()), states)
        with tarfile.open(self.folder / "export/results.tar.gz") as archive:
            self.assertEqual(archive.getmember("good/runs").size, 2 * len("ran\n"))
        summary = (self.folder / "export/summary.txt").read_text()
        for text in (
            "7 tokens/s",
            "the cause",
            "went on",
            "rdma: no adapter",
            "(waiting for part-07): peer",
            "(--only): unwanted",
        ):
            self.assertIn(text, summary)

    def test_a_job_that_the_budget_cuts_off_runs_again_but_not_for_ever(self) -> None:
        jobs = [Job("short", ["sleep 600"], 0, 0), Job("hang", ["sleep 600"], 0, 60), Job("last", ["true"], 0, 60)]
        self.assertEqual(list(self.call(jobs, 0.3).values()), [State.TIMED_OUT, None, None])
        self.assertEqual(list(self.call(jobs, 0.3).values()), [State.TIMED_OUT, State.TIMED_OUT, None])
        self.assertEqual(self.call(jobs)["last"], State.PASSED)

    def test_a_job_that_ends_leaves_nothing_behind(self) -> None:
        self.assertEqual(self.call([Job("hang", HANG[:-1], 0, 60)]), {"hang": State.PASSED})
        self.assertTrue(self.is_clean())

    def test_a_killed_call_keeps_its_results_and_leaves_nothing_behind(self) -> None:
        jobs = [Job("first", ['echo ran >>"$OUT/runs"'], 0, 60), Job("hang", HANG, 0, 600)]
        program = "from gpu.runner import *; import os; "
        program += (
            f"run_jobs({jobs}, {{}}, Machine({{}}, 0), Results(Path({str(self.folder)!r}), 'a'), os.environ, 600)"
        )
        with subprocess.Popen([sys.executable, "-c", program], cwd=ROOT / "scripts", stdout=subprocess.DEVNULL) as call:
            try:
                until("the job", (self.folder / "hang/ready").exists, 60)
                until("the summary", lambda: "not finished): hang" in (self.folder / "summary.txt").read_text(), 60)
            finally:
                call.kill()
        until("the cleanup", self.is_clean, 60)
        self.assertEqual(set(self.call([jobs[0], Job("hang", ["true"], 0, 60)]).values()), {State.PASSED})
        self.assertEqual((self.folder / "first/runs").read_text(), "ran\n")


class Parts(InFolder):
    def test_a_bundle_is_restored_once_its_parts_have_arrived(self) -> None:
        contents, archives = {name: random.Random(name).randbytes(2500) for name in ("model", "vllm")}, {}
        for name, data in contents.items():
            (self.folder / name).write_bytes(data)
            archives[name] = self.folder / f"{name}.tar.xz"
            with tarfile.open(archives[name], "w:xz") as archive:
                archive.add(self.folder / name, name)
        bundles, to = cut(archives, self.folder, 2000, first=2), self.folder / "to"
        self.assertEqual([part.stat().st_size for part in sorted(self.folder.glob("part-*"))][:-1], [2000, 2000])
        last = self.folder / "part-04"
        data = last.read_bytes()
        last.unlink()
        self.assertEqual(
            [restore(bundle, self.folder, to) for bundle in bundles.values()], [None, "waiting for part-04"]
        )
        last.write_bytes(data[:-1])
        self.assertIn("damaged", restore(bundles["vllm"], self.folder, to) or "")
        last.write_bytes(data)
        (self.folder / "part-02").unlink()
        self.assertEqual([restore(bundle, self.folder, to) for bundle in bundles.values()], [None, None])
        self.assertEqual({name: (to / name).read_bytes() for name in contents}, contents)


if __name__ == "__main__":
    unittest.main()

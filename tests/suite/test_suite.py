"""Tests of the runner behind scripts/test."""

import contextlib
import io
import shlex
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path
from unittest import mock

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "scripts/suite"))

import counts
import leftovers
import main
import steps
from counts import Counts, count
from ordering import Queue, Step, with_needs


def step(name, command="true", reader=counts.single, **more):
    return Step(name, name, command, reader, **more)


def start_all(queue):
    return [started.name for started in iter(queue.start_next, None)]


class Counting(unittest.TestCase):
    def test_the_closing_lines_of_each_runner_are_read(self):
        summary = "     Summary [ 9.1s] 9 tests run: 6 passed (1 slow), 2 failed, 1 timed out, 40 skipped\n"
        self.assertEqual(count(counts.nextest, 100, summary), Counts(6, 3, 0))
        self.assertEqual(
            count(counts.closing_line, 0, "1 passed, 0 failed, 0 skipped\n7 passed, 0 failed, 2 skipped\n"), (7, 0, 2)
        )
        self.assertEqual(count(counts.node, 1, "# pass 4\n# fail 1\n# cancelled 1\n# skipped 1\n# todo 2\n"), (4, 2, 3))
        log = "Ran 9 tests in 3s\n\nFAILED (failures=1, errors=2, skipped=1, expected failures=1)\n"
        self.assertEqual(count(counts.unittest, 1, log), (5, 3, 1))

    def test_a_bad_exit_code_is_a_failure_whatever_was_printed(self):
        self.assertEqual(count(counts.closing_line, 1, "3 passed, 0 failed, 0 skipped\n"), (3, 1, 0))
        self.assertEqual(count(counts.single, -9, ""), (0, 1, 0))
        self.assertEqual(count(counts.preparation, 101, ""), (0, 1, 0))

    def test_a_runner_that_found_no_test_has_failed(self):
        for reader in (counts.nextest, counts.closing_line, counts.node, counts.unittest):
            self.assertEqual(count(reader, 0, "Ran 0 tests in 0s\n\nOK\n"), (0, 1, 0))

    def test_a_build_is_not_a_passed_test(self):
        self.assertEqual(count(counts.preparation, 0, "done"), (0, 0, 0))


class Ordering(unittest.TestCase):
    def test_steps_share_the_machine_and_a_large_one_is_not_overtaken(self):
        first, second, alone, last = step("first"), step("second"), step("alone", share=1), step("last")
        queue = Queue([first, second, alone, last])
        self.assertEqual(start_all(queue), ["first", "second"])
        queue.finish(first, False)
        self.assertEqual(start_all(queue), [])
        queue.finish(second, False)
        self.assertEqual(start_all(queue), ["alone"])

    def test_every_selection_starts_with_the_lints_and_runs_to_its_end(self):
        for size in steps.Size:
            known = steps.all_steps(size)
            self.assertEqual(len({it.name for it in known}), len(known))
            for chosen in (it for it in known if "build" in it.needs):
                queue, ended = Queue(with_needs(known, {chosen.name, *steps.LINTS})), []
                while chosen.name not in start_all(queue):
                    ended.append(queue.running[-1].name)
                    queue.finish(queue.running[-1], False)
                self.assertLessEqual({*steps.LINTS, *chosen.needs}, set(ended))
                self.assertEqual(queue.waiting, [])


class Running(unittest.TestCase):
    def test_a_failure_skips_only_the_steps_that_need_it_and_is_in_the_summary(self):
        selected = [
            step("build", "sh -c 'echo no compiler; exit 1'", counts.preparation),
            step("test", needs=("build",)),
            step("report", needs=("test",)),
            step("other", "echo not tested: AMX", after=("build",)),
        ]
        with tempfile.TemporaryDirectory() as work, contextlib.redirect_stdout(io.StringIO()) as output:
            total = main.summarize(main.run(selected, Path(work)))
        self.assertEqual(total, (1, 1, 2))
        ending = "not tested: AMX\nFAILED: build\nno compiler\n1 passed, 1 failed, 2 skipped\n"
        self.assertTrue(output.getvalue().endswith(ending), output.getvalue())

    def test_the_summary_has_the_reason_of_a_failure_that_is_far_from_the_end_of_the_output(self):
        panic = "    thread 'a::b' (17) panicked at tests/a.rs:3:5:\n    qwen3: logits differ by 2\n"
        log = panic + "\nAssertionError: timed out\n" + "PASS\n" * 100
        with contextlib.redirect_stdout(io.StringIO()) as output:
            main.summarize([main.Result(step("rust"), Counts(failed=2), log)])
        self.assertIn(panic + "AssertionError: timed out\n", output.getvalue())


class LeftBehind(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.work = Path(folder.name)
        self.pid_file = self.work / "pid"

    def daemon(self, prelude=""):
        """A shell command that starts a process in a session of its own, and returns once that is ready."""
        body = shlex.quote(f"{prelude} echo $$ >{self.pid_file}; exec sleep 100")
        return f"setsid sh -c {body} & until [ -s {self.pid_file} ]; do sleep 0.01; done"

    def run_steps(self, grace, **scripts):
        selected = [step(name, f"sh -c {shlex.quote(script)}") for name, script in scripts.items()]
        with mock.patch.object(leftovers, "GRACE", grace), contextlib.redirect_stdout(io.StringIO()) as output:
            total = main.summarize(main.run(selected, self.work))
        self.assertEqual(total, (len(selected), 0, 0))
        return [line for line in output.getvalue().splitlines() if line.startswith("left behind")]

    def assert_daemon_has_ended(self):
        # A zombie has no command line either.
        self.assertFalse(any(leftovers.read(int(self.pid_file.read_text()), "cmdline")))

    def test_a_daemon_is_named_and_ended_even_if_it_ignores_sigterm(self):
        left = self.run_steps(2, leaky=self.daemon("trap '' TERM;"))
        self.assertEqual(left, [f"left behind by leaky: {int(self.pid_file.read_text())} sleep 100"])
        self.assert_daemon_has_ended()

    def test_a_process_that_is_about_to_end_is_not_named(self):
        self.assertEqual(self.run_steps(60, tidy="sleep 0.3 &"), [])

    def test_a_process_is_found_while_it_starts_another_program(self):
        processes, again = leftovers.Leftovers(), 'exec sh -c "$0" "$0"'
        name, value = processes.marker("a").split("=")
        with subprocess.Popen(["/bin/sh", "-c", again, again], env={name: value}) as child:
            found = [processes.find("a") for _ in range(100)]
            child.kill()
        self.assertEqual(found, [[child.pid]] * 100)

    def test_the_processes_of_other_steps_and_other_runs_are_left_alone(self):
        with subprocess.Popen(["env", leftovers.Leftovers().marker("a"), "cat"], stdin=subprocess.PIPE) as other:
            self.assertEqual(self.run_steps(0, a="true", ab="sleep 1"), [])
            self.assertIsNone(other.poll())

    def test_an_interrupted_run_leaves_nothing_behind(self):
        def interrupt(*_):
            while not (self.pid_file.exists() and self.pid_file.read_text()):
                time.sleep(0.01)
            raise KeyboardInterrupt

        with mock.patch.object(main.os, "wait4", interrupt), self.assertRaises(KeyboardInterrupt):
            self.run_steps(60, endless=f"{self.daemon()}; wait")
        self.assert_daemon_has_ended()

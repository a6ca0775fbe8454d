"""Tests of the checkout in which .ci/run keeps its build."""

import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


class KeptCheckout(unittest.TestCase):
    def setUp(self):
        work = tempfile.TemporaryDirectory()
        self.addCleanup(work.cleanup)
        self.clone, self.cache = Path(work.name, "clone"), Path(work.name, "cache")
        for folder in (".ci", "scripts"):
            (self.clone / folder).mkdir(parents=True)
        shutil.copy(ROOT / ".ci/run", self.clone / ".ci")
        # A suite that runs its arguments.
        (self.clone / "scripts/test").write_text('#!/bin/sh\nexec "$@"\n')
        (self.clone / "scripts/test").chmod(0o755)
        (self.clone / "build.rs").write_text("committed\n")
        author = ["-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
        for words in (["init", "-q"], ["add", "."], [*author, "commit", "-qm", "Start"]):
            subprocess.run(["git", *words], cwd=self.clone, check=True)
        self.source = self.cache / "checkout/build.rs"

    def run_ci(self, *command):
        environment = os.environ | {"DISTKV_CI_CACHE": str(self.cache)}
        subprocess.run([self.clone / ".ci/run", *command], env=environment, check=True, capture_output=True)

    def test_a_file_that_the_last_run_only_touched_keeps_its_time(self):
        # scripts/setup touches a build script, and Cargo rebuilds whatever has a newer source.
        self.run_ci("touch", "-d", "@1000000000", "build.rs")
        self.run_ci("true")
        self.assertEqual(self.source.stat().st_mtime, 1_000_000_000)

    def test_a_file_that_the_last_run_changed_is_restored(self):
        self.run_ci("sh", "-c", "echo changed >build.rs")
        self.assertEqual(self.source.read_text(), "changed\n")
        self.run_ci("true")
        self.assertEqual(self.source.read_text(), "committed\n")

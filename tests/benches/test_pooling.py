#!/usr/bin/env python3
"""`benches/pooling` on a small trace: the tables, stored results, replication and bad input.

DISTKV_BIN=target/release/distkv tests/benches/test_pooling.py [TEST...]
"""

import json
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from typing import Final

SCRIPT: Final = Path(__file__).resolve().parents[2] / "benches/pooling"
ROUTERS: Final = ("dynamo:4", "llm-d:3")
USERS: Final = 12
BLOCKS: Final = 120


def rows(report: str, title: str) -> list[dict[str, str]]:
    lines = report.split(f"## {title}\n\n")[1].split("\n\n")[0].splitlines()
    heading, _, *body = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines)
    return [dict(zip(heading, row, strict=True)) for row in body]


class Pooling(unittest.TestCase):
    def setUp(self) -> None:
        self.assertTrue(os.environ.get("DISTKV_BIN"), "set DISTKV_BIN to the distkv binary")
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.out = self.folder / "out"
        # Every user sends one prompt twice. The prompts are long enough to overload two instances.
        with (self.folder / "coding_agents.jsonl").open("w") as file:
            for index in range(2 * USERS):
                hash_ids = [0, *(index % USERS * BLOCKS + block for block in range(1, BLOCKS))]
                lengths = {"input_length": 512 * BLOCKS, "output_length": 4}
                print(json.dumps({"timestamp": 200 * index, **lengths, "hash_ids": hash_ids}), file=file)

    def pooling(self, *options: str, status: int = 0) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, str(SCRIPT), "--traces", str(self.folder), "--out", str(self.out), "--jobs", "1"]
        command += ["--only", "agents", "--hosts", "1", "--instances-per-host", "2", "--seeds", "1"]
        command += ["--routers", ",".join(ROUTERS), *options]
        done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
        self.assertEqual(done.returncode, status, done.stderr)
        return done

    def stored(self) -> dict[Path, int]:
        return {path: path.stat().st_mtime_ns for path in self.out.glob("*/*.json")}

    def test_a_run_is_reported_and_reused(self) -> None:
        [empty] = rows(self.pooling("--report").stdout, "Capacity on 1 host")
        self.assertEqual((set(empty.values()), self.stored()), ({"coding agents", ""}, {}))

        systems = "--systems", "pooled,router-host,shared-store"
        report = self.pooling(*systems).stdout
        self.assertEqual(report, (self.out / "results.md").read_text())
        [row] = rows(report, "Capacity on 1 host")
        for system in "router-host", "shared-store":
            self.assertRegex(row[system], rf"^[\d.]+ \([\d.]+%\), ({'|'.join(ROUTERS)})(, chunk \d+)?, 1 seed$")
        pooled, *routed = (float(row[system].split()[0]) for system in ("pooled", "router-host", "shared-store"))
        self.assertAlmostEqual(float(row["pooled / best routed"]), pooled / max(routed), delta=0.02)

        stored = self.stored()
        self.assertEqual(len(stored), 4)
        again = self.pooling(*systems)
        self.assertEqual((again.stdout, again.stderr, self.stored()), (report, "", stored))

        more = self.pooling("--seeds", "2", "--systems", "router-host")
        self.assertRegex(more.stderr, r"^finished agents-hosts1-ranks1-router-host-seed2 in \d+ s\n$")
        self.assertRegex(rows(more.stdout, "Capacity on 1 host")[0]["router-host"], r"\[.+–.+\].*, 2 seeds$")

        with (self.folder / "coding_agents.jsonl").open("a") as file:
            print(json.dumps({"timestamp": 9000, "input_length": 9, "output_length": 1, "hash_ids": []}), file=file)
        self.assertEqual(rows(self.pooling("--report").stdout, "Capacity on 1 host"), [empty])

    def test_copies_share_only_the_common_prefix(self) -> None:
        self.pooling("--hosts", "2", "--systems", "static", "--requests", "2")
        [trace] = self.out.glob("*.jsonl")
        prompts = [json.loads(line)["hash_ids"] for line in trace.read_text().splitlines()]
        self.assertEqual([prompt[0] for prompt in prompts], [0] * 4 * USERS)
        self.assertEqual(len({block for prompt in prompts for block in prompt}), 1 + 2 * USERS * (BLOCKS - 1))

    def test_the_pool_can_reject_the_same_requests_as_the_baselines(self) -> None:
        with (self.folder / "coding_agents.jsonl").open("w") as file:
            for length in 100, 847_872:
                print(json.dumps({"timestamp": 0, "input_length": length, "output_length": 1}), file=file)
        [_, row] = rows(self.pooling("--systems", "same-requests,router-host").stdout, "Capacity on 1 host")
        self.assertTrue("1 too long" in row["pooled"] and "1 too long" in row["router-host"], row)

    def test_every_system_has_its_cell(self) -> None:
        report = self.pooling("--requests", "2").stdout
        [row, same], [steps] = rows(report, "Capacity on 1 host"), rows(report, "What each mechanism adds on 1 host")
        self.assertTrue(row["static"] and same["pooled"] and all(steps.values()), report)
        self.assertEqual(steps["pooled (+ shared prompts)"], row["pooled"])

    def test_without_long_requests_the_two_pools_have_the_same_capacity(self) -> None:
        [row, same] = rows(self.pooling("--systems", "pooled,same-requests").stdout, "Capacity on 1 host")
        self.assertEqual(same["pooled"], row["pooled"])

    def test_each_tensor_size_has_its_row(self) -> None:
        report = self.pooling("--instances-per-host", "4", "--requests", "2", "--systems", "pooled,static").stdout
        found = [(row["trace"], bool(row["pooled"]), bool(row["static"])) for row in rows(report, "Capacity on 1 host")]
        self.assertEqual(found, [("coding agents", True, True), ("coding agents, 2 ranks", True, False)])

    def test_a_missing_trace_is_named(self) -> None:
        self.assertIn("conversation_trace.jsonl", self.pooling("--only", "conversation", status=1).stderr)

    def test_a_failing_job_shows_its_command_line(self) -> None:
        done = self.pooling("--systems", "router-host", "--routers", "unknown", status=1)
        self.assertRegex(done.stderr, r"error: exit status \d+: .* sim --json .* --router unknown")
        self.assertFalse(list(self.out.glob("*/*router-host*")))


if __name__ == "__main__":
    unittest.main()

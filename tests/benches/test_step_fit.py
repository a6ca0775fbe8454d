#!/usr/bin/env python3
"""The fit of `benches/sim-check` recovers known step times from a log."""

import random
import sys
import unittest
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benches"))
from step_fit import logged_steps, refit

TRUE = {"fixed_ns": 4e6, "row_ns": 3e4, "logit_ns": 5e4, "key_ns": 30.0, "pair_ns": 1.0}
START = {name: 0.8 * ns for name, ns in TRUE.items()} | {"logit_ns": 0.0}


def log(is_gpu, prefills=(0, 0, 31, 2000)):
    rng, lines = random.Random(1), ["distkv: ready"]
    for _ in range(200):
        decode, prefill = rng.randint(1, 16), rng.choice(prefills)
        keys, pairs = decode * rng.randint(10, 9000), prefill * rng.randint(1000, 9000)
        parts = TRUE["fixed_ns"], TRUE["row_ns"] * (decode + prefill)
        ns = (max if is_gpu else sum)(parts) + TRUE["logit_ns"] * decode + TRUE["key_ns"] * keys + pairs
        lines.append(f"TRACE step decode_rows={decode} keys={keys} prefill_rows={prefill} pairs={pairs} ns={ns:.0f}")
    return "\n".join(lines)


class StepFit(unittest.TestCase):
    def test_the_coefficients_are_recovered(self):
        for is_gpu in False, True:
            fitted = refit(START, logged_steps(log(is_gpu)), is_gpu)
            for name, ns in TRUE.items():
                self.assertAlmostEqual(fitted[name] / ns, 1, delta=0.01, msg=f"{name}, GPU: {is_gpu}")

    def test_a_coefficient_without_evidence_is_kept(self):
        self.assertEqual(refit(START, logged_steps(log(False, [0])), False)["pair_ns"], START["pair_ns"])


if __name__ == "__main__":
    unittest.main()

"""A new draw in the chaos test's plan changes what its default seeds cover."""

import dataclasses
import re
import sys
import unittest
from collections.abc import Iterable
from pathlib import Path

CHAOS = Path(__file__).resolve().parents[1] / "chaos"
sys.path.append(str(CHAOS))
from plan import FAMILIES, Plan


def features(seeds: Iterable[int]) -> set[object]:
    found: set[object] = set()
    for plan in map(Plan.of, seeds):
        found |= {name for name, value in dataclasses.asdict(plan).items() if value}
        found |= {plan.fabric, plan.place, *plan.layouts, ("replicas", plan.replicas), ("resident", plan.max_resident)}
        found |= {kind for kind, names in FAMILIES.items() if {plan.family, plan.neighbor, *plan.guests} & set(names)}
    return found


class DefaultSeeds(unittest.TestCase):
    def test_they_turn_on_every_feature_and_kind_of_model(self) -> None:
        [seeds] = re.findall(r'^DEFAULT_SEEDS.* = "([\d,]+)"', (CHAOS / "run").read_text(), re.MULTILINE)
        self.assertEqual(features(map(int, seeds.split(","))), features(range(200)))

"""The overview plot agrees with the results pages."""

import subprocess
import unittest
from pathlib import Path

BENCHES = Path(__file__).resolve().parents[2] / "benches"


class Overview(unittest.TestCase):
    def test_the_plot_is_current(self):
        drawn = subprocess.run([BENCHES / "overview"], check=True, capture_output=True, text=True).stdout
        self.assertEqual(drawn, (BENCHES / "overview.svg").read_text(), "run benches/overview > benches/overview.svg")

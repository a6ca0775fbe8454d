"""Fits the simulator's step times to the steps that real nodes have logged."""

import re
from collections.abc import Iterable
from dataclasses import dataclass

LOG_FILTER = "warn,distkv_engine::engine::timing=trace"
STEP = re.compile(r"step decode_rows=(\d+) keys=(\d+) prefill_rows=(\d+) pairs=(\d+) ns=(\d+)")
COEFFICIENTS = ("fixed_ns", "row_ns", "logit_ns", "key_ns", "pair_ns")
SWEEPS = 300


@dataclass
class Step:
    decode_rows: int
    keys: int
    prefill_rows: int
    pairs: int
    ns: int

    def terms(self, start: dict[str, float], is_gpu: bool) -> tuple[int, ...]:
        """What each coefficient is multiplied by. A GPU is bound either by reading the weights or by the rows."""
        fixed, rows = 1, self.decode_rows + self.prefill_rows
        if is_gpu:
            fixed, rows = (1, 0) if rows * start["row_ns"] < start["fixed_ns"] else (0, rows)
        return fixed, rows, self.decode_rows, self.keys, self.pairs

    def predicted_ns(self, times: dict[str, float], is_gpu: bool) -> float:
        return sum(term * times[name] for term, name in zip(self.terms(times, is_gpu), COEFFICIENTS, strict=True))


def logged_steps(log: str) -> list[Step]:
    return [Step(*map(int, numbers)) for numbers in STEP.findall(log)]


def refit(start: dict[str, float], steps: Iterable[Step], is_gpu: bool) -> dict[str, float]:
    """Non-negative least squares by coordinate descent. A coefficient that no step depends on keeps its value.

    A step's weight is the inverse of its time according to `start`, so that long steps do not dominate, and the fitted
    times have about the same sum as the measured ones.
    """
    theta, size = [start[name] for name in COEFFICIENTS], len(COEFFICIENTS)
    xx, xy = [[0.0] * size for _ in range(size)], [0.0] * size
    for step in steps:
        x = step.terms(start, is_gpu)
        weight = 1 / step.predicted_ns(start, is_gpu)
        for i in range(size):
            xy[i] += weight * x[i] * step.ns
            for j in range(size):
                xx[i][j] += weight * x[i] * x[j]
    for _ in range(SWEEPS):
        for i in (i for i in range(size) if xx[i][i]):
            residual = xy[i] - sum(a * b for a, b in zip(xx[i], theta, strict=True))
            theta[i] = max(0.0, theta[i] + residual / xx[i][i])
    theta[0] = max(1.0, theta[0])
    return start | dict(zip(COEFFICIENTS, theta, strict=True))

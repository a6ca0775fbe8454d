"""Reads the numbers of passed, failed and skipped tests from the output of a step."""

import re
from collections.abc import Callable
from typing import NamedTuple


class Counts(NamedTuple):
    passed: int = 0
    failed: int = 0
    skipped: int = 0


Reader = Callable[[str], Counts]


def number(pattern: str, text: str) -> int:
    """The sum of all numbers that the pattern's group matches."""
    return sum(int(found) for found in re.findall(pattern, text, re.MULTILINE))


def last_line(pattern: str, log: str) -> str:
    lines: list[str] = re.findall(pattern, log, re.MULTILINE)
    return lines[-1] if lines else ""


def preparation(log: str) -> Counts:
    """Installing or building something is no test."""
    return Counts()


def single(log: str) -> Counts:
    """The whole command is one test."""
    return Counts(passed=1)


def nextest(log: str) -> Counts:
    # What nextest calls skipped is what .config/nextest.toml leaves to another step or to --long.
    line = last_line(r"^\s*Summary \[.*$", log)
    return Counts(number(r"(\d+) passed", line), number(r"(\d+) (?:failed|timed out|exec failed)", line))


def closing_line(log: str) -> Counts:
    """The project's own scripts end with `N passed, N failed, N skipped`."""
    line = last_line(r"^\d+ passed, \d+ failed, \d+ skipped$", log)
    return Counts(*(number(rf"(\d+) {word}", line) for word in Counts._fields))


def node(log: str) -> Counts:
    return Counts(*(number(rf"^# (?:{words}) (\d+)$", log) for words in ("pass", "fail|cancelled", "skipped|todo")))


def unittest(log: str) -> Counts:
    line = last_line(r"^(?:OK|FAILED).*$", log)
    failed = number(r"(?:(?<!expected )failures|errors)=(\d+)", line)
    skipped = number(r"skipped=(\d+)", line)
    ran = number(r"(\d+)", last_line(r"^Ran \d+ tests?", log))
    return Counts(max(ran - failed - skipped, 0), failed, skipped)


def count(reader: Reader, exit_code: int, log: str) -> Counts:
    """A step has also failed if its exit code says so, or if its test runner has found no test."""
    counts = reader(re.sub(r"\x1b\[[0-9;]*m", "", log))
    if exit_code and reader is single:
        return Counts(failed=1)
    is_empty = not any(counts) and reader is not preparation
    return counts._replace(failed=max(counts.failed, int(exit_code != 0 or is_empty)))


def untested(log: str) -> list[str]:
    """What a step says that it cannot test on this machine."""
    return re.findall(r"^\s*not tested: (.*)$", log, re.MULTILINE)


def reasons(log: str) -> list[str]:
    """The first lines of each Rust panic and of each Python assertion that has failed."""
    return re.findall(r"^ *(?:thread '.*' .*panicked at .*(?:\n *\S.*){0,3}|AssertionError: .*)", log, re.MULTILINE)

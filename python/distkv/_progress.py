"""A progress bar: tqdm's if it is installed."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from importlib import import_module
from importlib.util import find_spec
from typing import Any

TITLE = "Processed prompts"


class _Line:
    """Rewrites one line on a terminal, and adds a line now and then to a job's log."""

    def __init__(self, total: int, desc: str) -> None:
        self._total, self._title, self._done = total, desc, 0
        self._began = self._shown = time.monotonic()
        self._is_terminal = sys.stderr.isatty()

    def update(self, count: int) -> None:
        self._done += count
        if time.monotonic() - self._shown > (0.2 if self._is_terminal else 30):
            self._show("\r" if self._is_terminal else "\n")

    def close(self) -> None:
        self._show("\n")

    def _show(self, end: str) -> None:
        self._shown = time.monotonic()
        text = f"{self._title}: {self._done}/{self._total} in {self._shown - self._began:.0f} s"
        print(text, end=end, file=sys.stderr, flush=True)


@contextmanager
def progress(use_tqdm: bool | Callable[..., Any], total: int) -> Iterator[Callable[[int], object]]:
    """Gives a function that counts finished prompts."""
    if not use_tqdm:
        yield lambda _: None
        return
    kind = use_tqdm if callable(use_tqdm) else import_module("tqdm.auto").tqdm if find_spec("tqdm") else _Line
    with closing(kind(total=total, desc=TITLE)) as bar:
        yield bar.update

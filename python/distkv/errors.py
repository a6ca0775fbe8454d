"""The exceptions of this package."""

from __future__ import annotations

from typing import Any


class DistKVError(Exception):
    """From `generate` and `chat`, `outputs` has the result of each finished prompt, and `None` for the others."""

    outputs: list[Any] | None = None


class NodeError(DistKVError, RuntimeError):
    """The node could not start, has ended or cannot be reached, or has failed to compute a request."""


class Silence(NodeError):
    """The node has not replied in time."""


class RequestError(DistKVError, ValueError):
    """The node has refused a request. `code` is one of the error codes in docs/api.md."""

    def __init__(self, message: str, code: str | None = None) -> None:
        super().__init__(message)
        self.code = code


def unsupported(name: str, reason: str) -> ValueError:
    return ValueError(f"`{name}` is not supported: {reason}")

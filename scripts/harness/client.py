"""An HTTP client for a node, or for any server with OpenAI's API."""

from __future__ import annotations

import http.client
import json
import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any, TypeVar
from urllib.parse import urlsplit

Json = dict[str, Any]
T = TypeVar("T")

# Long enough that only a hang reaches it.
TIMEOUT_S = 600.0


class Failure(Exception):
    """A server has not done what it should."""


class HttpError(Failure):
    def __init__(self, route: str, status: int, text: str) -> None:
        super().__init__(f"{route}: {status} {text}")
        self.status, self.text = status, text


def until(what: str, condition: Callable[[], T | None], timeout_s: float = TIMEOUT_S) -> T:
    """Polls `condition`, and returns its first true result. The pause grows with the wait, up to 0.1 s."""
    began = time.monotonic()
    while not (result := condition()):
        waited = time.monotonic() - began
        if waited > timeout_s:
            raise Failure(f"timed out waiting for {what}")
        time.sleep(min(0.005 + waited / 20, 0.1))
    return result


class Client:
    """Opens a connection for each request, so threads can share a client. It uses no proxy."""

    def __init__(self, url: str, timeout_s: float = TIMEOUT_S, key: str = "") -> None:
        self.url, self.timeout_s, self.key = url, timeout_s, key

    def send(self, route: str, body: Json | None = None) -> http.client.HTTPConnection:
        """Sends a GET, or a POST of `body`, without waiting for the response."""
        connection = http.client.HTTPConnection(urlsplit(self.url).netloc, timeout=self.timeout_s)
        method, data = ("GET", None) if body is None else ("POST", json.dumps(body))
        headers = {"Content-Type": "application/json", "Connection": "close"}
        connection.request(method, route, data, headers | ({"Authorization": f"Bearer {self.key}"} if self.key else {}))
        return connection

    def request(self, route: str, body: Json | None = None) -> http.client.HTTPResponse:
        """Returns the response with its body unread. Raises `HttpError` for a status of 400 or above."""
        response = self.send(route, body).getresponse()
        if response.status >= 400:
            with response:
                raise HttpError(route, response.status, response.read().decode(errors="replace"))
        return response

    def text(self, route: str, body: Json | None = None) -> str:
        with self.request(route, body) as response:
            return response.read().decode()

    def get(self, route: str) -> Any:
        return json.loads(self.text(route))

    def post(self, route: str, body: Json) -> Any:
        return json.loads(self.text(route, body))

    def stream(self, route: str, body: Json) -> Iterator[Json]:
        """Yields the server-sent events of a completion. The last one has `usage`, and no choices."""
        with self.request(route, {**body, "stream": True, "stream_options": {"include_usage": True}}) as response:
            for line in response:
                if not line.startswith(b"data:"):
                    continue
                if line[5:].strip() == b"[DONE]":
                    return
                event = json.loads(line[5:])
                if "error" in event:
                    raise Failure(f"{route}: {event['error']}")
                yield event
        raise Failure(f"{route}: the stream ended early")

    def is_ok(self, route: str) -> bool:
        """Whether the server can be reached, and a GET succeeds."""
        try:
            self.text(route)
        except (OSError, http.client.HTTPException, HttpError):
            return False
        return True

    def metrics(self) -> dict[str, float]:
        """Each series by its name and labels. Those with a `model_name` are also summed under the name without it."""
        totals: dict[str, float] = defaultdict(float)
        for line in self.text("/metrics").splitlines():
            if line[:1].isalpha():
                series, value = line.rsplit(" ", 1)
                for name in {series, re.sub(r'model_name="[^"]*",?', "", series).removesuffix("{}")}:
                    totals[name] += float(value)
        return dict(totals)

    def cluster(self) -> Json:
        view: Json = self.get("/cluster")
        return view

    def members(self) -> dict[str, Json]:
        """The instances whose state has reached this node, by ID."""
        return {row["id"]: row for row in self.cluster()["instances"] if row["state"] is not None}

    def await_members(self, count: int) -> None:
        until(f"{self.url} to know {count} instances", lambda: len(self.members()) >= count, self.timeout_s)

    def is_settled(self) -> bool:
        """Whether the node has no requests, and knows of no loans."""
        view = self.cluster()
        own = next(row for row in view["instances"] if row["id"] == view["self"])
        return not (view["loans"] or own["running"] or own["waiting"] or own["blocks_borrowed"])

"""Sends many JSON requests to a node at once.

A GPU needs hundreds of open requests, which is too many for threads. The standard library has no asynchronous HTTP
client, and this package has no dependencies, so it speaks the little of HTTP/1.1 that a node or a proxy replies with.
"""

from __future__ import annotations

import asyncio
import http.client
import json
import os
import re
import resource
import socket
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any
from urllib.parse import urlsplit

from .errors import NodeError, RequestError, Silence

# How long a request is repeated while the cluster is overloaded or unavailable.
WAIT_SECONDS = 600
# How often a call says that it is repeating requests.
ANNOUNCE_SECONDS = 60.0
# File descriptors that are left to the script.
SPARE_FILES = 256


@dataclass(frozen=True)
class Server:
    # `unix:PATH`, or an HTTP or HTTPS address without `/v1`.
    url: str
    api_key: str | None = field(default=None, repr=False)
    # A request is then repeated if its connection fails.
    may_restart: bool = False
    _idle: _IdleConnections = field(default_factory=lambda: _IdleConnections(), init=False, repr=False, compare=False)

    def look_up(self, path: str, body: object = None) -> Any:
        """Like `call`, for a quick request that changes nothing. It runs on the caller's thread, and its connection
        stays open for the next one."""
        # With a copy of the server, no cycle of references keeps the connection open.
        connection = self._idle.take() or _BlockingConnection(replace(self))
        try:
            # This coroutine never suspends, so it needs no event loop.
            connection.call(path, body).send(None)
        except StopIteration as done:
            self._idle.put(connection)
            return done.value
        except BaseException:
            connection.close()
            raise

    def call(self, path: str, body: object = None, timeout_s: float | None = None) -> Any:
        replies = []

        async def job(connection: Connection, _: int) -> None:
            try:
                replies.append(await asyncio.wait_for(connection.call(path, body), timeout_s))
            except asyncio.TimeoutError:
                raise Silence(f"no reply from {self.url} within {timeout_s} s") from None

        self.run(job, 1, 1)
        return replies[0]

    def run(
        self, job: Callable[[Connection, int], Awaitable[None]], count: int, at_once: int, announces_waits: bool = False
    ) -> None:
        """Runs `job` for each number below `count`. An exception or Ctrl-C cancels all requests."""
        numbers, announced = iter(range(count)), -ANNOUNCE_SECONDS

        def announce_wait(reason: str) -> None:
            nonlocal announced
            if time.monotonic() - announced >= ANNOUNCE_SECONDS:
                announced = time.monotonic()
                print(f"distkv: repeating requests for up to {WAIT_SECONDS} s: {reason}", file=sys.stderr)

        async def work() -> None:
            connection = Connection(self, announce_wait if announces_waits else None)
            try:
                for number in numbers:
                    await job(connection, number)
            finally:
                connection.close()

        async def work_together() -> None:
            workers = [asyncio.ensure_future(work()) for _ in range(_allow_files(min(at_once, count)))]
            try:
                await asyncio.gather(*workers)
            finally:
                for worker in workers:
                    worker.cancel()
                await asyncio.gather(*workers, return_exceptions=True)

        # The caller's thread may run an event loop already, as in Jupyter.
        loop, ended = asyncio.new_event_loop(), threading.Event()
        task = loop.create_task(work_together())

        def run_loop() -> None:
            loop.run_until_complete(asyncio.wait([task]))
            ended.set()

        threading.Thread(target=run_loop, name="distkv-requests", daemon=True).start()
        try:
            ended.wait()
        finally:
            loop.call_soon_threadsafe(task.cancel)
            ended.wait()
            loop.close()
        task.result()


def _allow_files(wanted: int) -> int:
    """Raises the limit on open files for this many connections, and returns how many the process can have."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < wanted + SPARE_FILES:
        soft = min(wanted + SPARE_FILES, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    return min(wanted, max(soft - SPARE_FILES, 1))


def _plain(value: object) -> object:
    """Converts NumPy's and PyTorch's numbers and arrays, which `json` does not know."""
    if not hasattr(value, "tolist"):
        raise TypeError(f"a request cannot contain a value of the type {type(value).__name__}")
    return value.tolist()


def _printable(text: str) -> str:
    """Escapes control characters, because a server's message reaches the terminal in a traceback."""
    return re.sub(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]", lambda found: f"\\u{ord(found[0]):04x}", text)


class Connection:
    """Carries one request at a time. Closing it makes the node cancel that request."""

    def __init__(self, server: Server, announce_wait: Callable[[str], None] | None = None) -> None:
        self._server, self._address, self._announce_wait = server, urlsplit(server.url), announce_wait
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    def close(self) -> None:
        if self._streams:
            self._streams[1].transport.abort()
            self._streams = None

    async def call(self, path: str, body: object = None) -> Any:
        """A POST if there is a `body`. Returns the reply's JSON, or `None` if it has none."""
        content = None if body is None else json.dumps(body, default=_plain).encode()
        first_failure: float | None = None

        def has_waited_enough() -> bool:
            nonlocal first_failure
            first_failure = first_failure or time.monotonic()
            return time.monotonic() > first_failure + WAIT_SECONDS

        while True:
            try:
                status, headers, reply = await self._exchange(path, content)
            except (OSError, EOFError, ValueError, asyncio.LimitOverrunError) as error:
                self.close()
                message = f"no reply from {self._server.url}: {error}"
                if not self._server.may_restart or has_waited_enough():
                    raise NodeError(message) from None
                await self._wait(message, 1)
                continue
            if status == 200:
                return json.loads(reply) if "json" in headers.get("content-type", "") else None
            message, code = f"HTTP {status}: {reply[:200].decode(errors='replace')}", None
            with suppress(ValueError, KeyError, TypeError):
                details = json.loads(reply)["error"]
                message, code = details["message"], details["code"]
            message = _printable(str(message))
            if status not in (429, 502, 503, 504) or code == "sleeping" or has_waited_enough():
                raise RequestError(message, code) if 400 <= status < 500 and status != 429 else NodeError(message)
            # The node would close an idle connection meanwhile.
            self.close()
            pause = headers.get("retry-after", "")
            await self._wait(message, int(pause) if pause.isdigit() else 1)

    async def _wait(self, reason: str, seconds: int) -> None:
        if self._announce_wait:
            self._announce_wait(reason)
        await asyncio.sleep(seconds)

    async def _exchange(self, path: str, content: bytes | None) -> tuple[int, dict[str, str], bytes]:
        address, is_unix = self._address, self._address.scheme == "unix"
        if self._streams is None and is_unix:
            self._streams = await asyncio.open_unix_connection(self._server.url[len("unix:") :])
        elif self._streams is None:
            is_secure = address.scheme == "https"
            port = address.port or (443 if is_secure else 80)
            self._streams = await asyncio.open_connection(address.hostname, port, ssl=is_secure or None)
        reader, writer = self._streams
        lines = [
            f"{'GET' if content is None else 'POST'} {'' if is_unix else address.path}{path} HTTP/1.1",
            f"host: {address.netloc or 'localhost'}",
        ]
        if content is not None:
            lines += ["content-type: application/json", f"content-length: {len(content)}"]
        if self._server.api_key:
            lines.append(f"authorization: Bearer {self._server.api_key}")
        writer.write("\r\n".join([*lines, "", ""]).encode() + (content or b""))

        first, *fields = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").rstrip().split("\r\n")
        headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in fields)}
        is_last = headers.get("connection") == "close" or first.startswith("HTTP/1.0")
        if "content-length" in headers:
            reply = await reader.readexactly(int(headers["content-length"]))
        elif headers.get("transfer-encoding") == "chunked":
            reply = await _read_chunks(reader)
        else:
            reply, is_last = await reader.read(), True
        if is_last:
            self.close()
        return int(first[9:12]), headers, reply


class _BlockingConnection(Connection):
    _client: http.client.HTTPConnection | None = None

    def close(self) -> None:
        if self._client:
            self._client.close()
            self._client = None

    async def _wait(self, reason: str, seconds: int) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    async def _exchange(self, path: str, content: bytes | None) -> tuple[int, dict[str, str], bytes]:
        if self._client:
            # The node closes a connection that has been idle for long.
            with suppress(OSError):
                return self._request(path, content)
            self.close()
        return self._request(path, content)

    def _request(self, path: str, content: bytes | None) -> tuple[int, dict[str, str], bytes]:
        address, is_unix = self._address, self._address.scheme == "unix"
        if self._client is None:
            kind = http.client.HTTPSConnection if address.scheme == "https" else http.client.HTTPConnection
            self._client = kind(address.hostname or "localhost", address.port or kind.default_port, timeout=None)
            if is_unix:
                self._client.sock = socket.socket(socket.AF_UNIX)
                self._client.sock.connect(self._server.url[len("unix:") :])
        headers = {} if content is None else {"content-type": "application/json"}
        if self._server.api_key:
            headers["authorization"] = f"Bearer {self._server.api_key}"
        try:
            # The node may refuse a body before it has read all of it.
            with suppress(BrokenPipeError, ConnectionResetError):
                method = "GET" if content is None else "POST"
                self._client.request(method, ("" if is_unix else address.path) + path, content, headers)
            response = self._client.getresponse()
            reply = response.read()
        except http.client.HTTPException as error:
            raise OSError(repr(error)) from None
        if response.will_close:
            self.close()
        return response.status, {name.lower(): value for name, value in response.getheaders()}, reply


class _IdleConnections:
    """Threads share the connections. A forked process or a pickled copy opens its own."""

    def __init__(self) -> None:
        self._connections: list[tuple[int, Connection]] = []

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return _IdleConnections, ()

    def __del__(self) -> None:
        for _, connection in self._connections:
            connection.close()

    def put(self, connection: Connection) -> None:
        self._connections.append((os.getpid(), connection))

    def take(self) -> Connection | None:
        with suppress(IndexError):
            while True:
                owner, connection = self._connections.pop()
                if owner == os.getpid():
                    return connection
                connection.close()
        return None


async def _read_chunks(reader: asyncio.StreamReader) -> bytes:
    chunks = []
    while size := int((await reader.readline()).split(b";")[0], 16):
        chunks.append((await reader.readexactly(size + 2))[:-2])
    while (await reader.readline()).strip():
        pass
    return b"".join(chunks)

"""What the benchmarks share: load from `distkv bench serve`, its reports, and the set-up of their servers."""

import json
import os
import re
import socket
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from .client import Failure, Json
from .nodes import Node, find_binary

TTFT, ITL = "time to first token", "time between tokens"
# Conversations share a prefix in multiples of this many tokens.
HASH_TOKENS = 512


@dataclass(frozen=True)
class Report:
    """The JSON report of one load."""

    data: Json

    def figure(self, name: str) -> float:
        return float(next(it["value"] for it in self.data["figures"] if it["name"] == name))

    def ms(self, latency: str, statistic: str = "p50") -> float:
        return float(next(it[statistic] for it in self.data["latencies"] if it["name"] == latency)) / 1e6

    @property
    def tokens_s(self) -> float:
        return self.figure("output")

    @property
    def cached(self) -> float:
        """The fraction of the prompts' tokens that came from a prefix cache."""
        return self.figure("of it in the prefix cache") / self.figure("prompt, mean")


def send_load(*arguments: object) -> Report:
    """`arguments` are URLs and options. Fails if any request fails, since the figures would then flatter the server."""
    command = [find_binary(), "bench", "serve", "--route", "completions", "--json", "-", *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Failure(done.stderr.strip())
    data = json.loads(done.stdout)
    if any(figure["name"].startswith("failed") for figure in data["figures"]):
        raise Failure("; ".join(data["notes"]))
    return Report(data)


@dataclass(frozen=True)
class Conversations:
    """Conversations whose prompts grow by `appended` tokens a turn. All begin with the same `common` tokens."""

    first_prompts: Sequence[int]
    turns: int
    appended: int
    output: int
    common: int = 0

    def final_contexts(self) -> list[int]:
        return [first + (self.turns - 1) * self.appended + self.output for first in self.first_prompts]

    def write_trace(self, path: Path, clients: int, pause_ms: int = 0) -> Path:
        """For `--trace`. The conversations are dealt to the clients, each of which sends a turn of each in turn."""
        with path.open("w") as file:
            for turn in range(self.turns):
                for number, first in enumerate(self.first_prompts):
                    tokens = first + turn * self.appended
                    owners = (0 if at < self.common else 1 + number for at in range(0, tokens, HASH_TOKENS))
                    line = {
                        **({"timestamp": 0} if turn == 0 and number < clients else {"delay": pause_ms}),
                        "session_id": number % clients,
                        "input_length": tokens,
                        "output_length": self.output,
                        "hash_tokens": HASH_TOKENS,
                        "hash_ids": [owner << 20 | index for index, owner in enumerate(owners)],
                    }
                    print(json.dumps(line), file=file)
        return path


def on_core(index: int) -> list[object]:
    """The `prefix` of a node that gets one of this process's cores."""
    cores = sorted(os.sched_getaffinity(0))
    if index >= len(cores):
        raise Failure(f"this needs more than {len(cores)} cores")
    return ["taskset", "-c", cores[index]]


def free_port() -> int:
    """For a server that cannot choose its own."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def start_with_host_tier(mib: int, *options: object, log: Path | None = None) -> Node:
    """Also waits until the tier is fast: a GPU node pins it in the background."""
    # This filter selects the debug events that have a field `bytes`.
    node = Node("--host-kv-memory", f"{mib}MiB", *options, log=log, env={"DISTKV_LOG": "warn,[{bytes}]=debug"})

    def is_pinned() -> bool:
        if "cannot pin" in (output := node.output()):
            raise Failure("the node cannot pin its host tier")
        # Smaller regions are pinned too.
        sizes = re.findall(r"pinned host memory for the GPU.* bytes=(\d+)", output)
        return any(int(size) >= 0.9 * (mib << 20) for size in sizes)

    node.until("a pinned host tier", is_pinned)
    return node

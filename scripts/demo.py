"""Starts a small cluster on this machine and asks it about a document that does not fit in the KV memory of any one
node. A follow-up question then finds the document in the cluster's prefix cache.

Installs missing dependencies (scripts/setup), builds, and starts three nodes on loopback. One runs
SmolLM2-135M-Instruct with KV memory for 1,024 tokens (2,048 with your own DOCUMENT); two run no model and lend the
same amount each. Set DISTKV_BIN to use a prebuilt binary.
"""

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from pathlib import Path

from harness.client import Failure, Json, until
from harness.nodes import DEMO_MODEL, ROOT, Node, find_binary, install

# bf16 KV of SmolLM2-135M: 30 layers x 2 (K, V) x 3 heads x 64 x 2 bytes.
TOKEN_BYTES = 23040
# The year is in the handbook's first paragraph, whose KV ends up on the lenders.
QUESTION, EXPECTED = "When was Halden Point founded?", "1974"


def say(text: str) -> None:
    bold, plain = ("\033[1m", "\033[0m") if sys.stderr.isatty() else ("", "")
    note(f"{bold}== {text}{plain}")


def note(text: str, end: str = "\n") -> None:
    print(f"\n{text}", end=end, file=sys.stderr, flush=True)


def require(condition: object, problem: str) -> None:
    if not condition:
        raise Failure(problem)


def show_status(when: str, node: Node) -> None:
    say(f"{when}: distkv status")
    subprocess.run([find_binary(), "status", "--url", node.url], stdout=sys.stderr, check=True)


class Chat:
    """A conversation, and the figures of its latest turn."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.messages: list[Json] = []
        self.usage: Json = {}
        self.first_token_s = self.total_s = 0.0

    def ask(self, text: str, max_tokens: int) -> Iterator[str]:
        """Yields the pieces of the response."""
        self.messages.append({"role": "user", "content": text})
        body = {"messages": self.messages, "temperature": 0, "max_tokens": max_tokens}
        began, response = time.monotonic(), ""
        for event in self.node.stream("/v1/chat/completions", body):
            self.usage, self.total_s = event.get("usage") or {}, time.monotonic() - began
            if piece := "".join(choice["delta"].get("content") or "" for choice in event["choices"]):
                self.first_token_s = self.first_token_s if response else self.total_s
                response += piece
                yield piece
        require(response, "the response is empty")
        self.messages.append({"role": "assistant", "content": response})


def show(pieces: Iterator[str]) -> None:
    for piece in pieces:
        print(piece, end="", flush=True)
    print(flush=True)


def ask_about(document: str, question: str, chat: Chat, capacity: int) -> None:
    say(f"the question: {question}")
    pieces = chat.ask(f"{document.rstrip()}\n\n\n{question}", max_tokens=96)
    # Loans exist only while the request runs, so the status is printed as soon as the first one appears.
    first = ThreadPoolExecutor().submit(next, pieces)
    until("a loan", lambda: first.done() or chat.node.cluster()["loans"])
    if has_borrowed := not first.done():
        show_status("during prefill", chat.node)
    note("the answer, as it comes once the document is read:\n\n  ", end="")
    show(chain([first.result()], pieces))

    prompt, generated = chat.usage["prompt_tokens"], chat.usage["completion_tokens"]
    note(
        f"{prompt} prompt tokens, {prompt / capacity:.2f} times what one node holds ({capacity}); {generated} generated; "
        f"first token after {chat.first_token_s:.2f} s, all after {chat.total_s:.2f} s"
    )
    require(prompt > capacity, f"the document fits one node ({capacity} tokens): nothing was shown")
    require(has_borrowed, "no loan was observed: the document was not spread over the nodes")


def follow_up(question: str, chat: Chat) -> None:
    say(f"the follow-up question: {question}")
    # A reader's pause, in which the lenders advertise what they have cached.
    time.sleep(1)
    note("  ", end="")
    show(chat.ask(question, max_tokens=48))

    prompt, cached = chat.usage["prompt_tokens"], chat.usage["prompt_tokens_details"]["cached_tokens"]
    note(
        f"{cached} of {prompt} prompt tokens ({cached / prompt:.0%}) came from the pool; "
        f"first token after {chat.first_token_s:.2f} s"
    )
    require(cached >= 0.9 * prompt, "less than 90% of the follow-up was cached")


def demo(options: argparse.Namespace) -> None:
    began = time.monotonic()
    if options.document:
        name, document, capacity = options.document.name, options.document.read_text("utf-8"), 2048
    else:
        name, document, capacity = "handbook.txt", (ROOT / "scripts/demo-document.txt").read_text("utf-8")[:10000], 1024

    install("--model")
    if not os.environ.get("DISTKV_BIN"):
        say("building (a few minutes the first time)")
    find_binary("demo")

    say(f"three nodes: one with the model and {capacity} tokens of KV memory, two that lend the same amount each")
    engine = Node(DEMO_MODEL, "--served-model-name", "smollm2", "--kv-tokens", capacity, name="engine")
    lend = ["--no-model", "--kv-memory", capacity * TOKEN_BYTES, "--join", engine.fabric]
    nodes = [engine, Node(*lend, name="lender 1"), Node(*lend, name="lender 2")]
    engine.await_members(len(nodes))
    print(*(node.output() for node in nodes), sep="", end="", file=sys.stderr)

    tokens = engine.post("/tokenize", {"prompt": document})["tokens"]
    say(f"the document: {name}, {len(document.split())} words, {len(tokens)} tokens")
    chat = Chat(engine)
    ask_about(document, options.question, chat, capacity)
    require(options.document or EXPECTED in chat.messages[-1]["content"], f"the response does not contain {EXPECTED}")
    follow_up(options.follow_up, chat)

    engine.until("all loans to be repaid", engine.is_settled)
    show_status("afterwards", engine)
    say("shutting down")
    for node in nodes:
        node.stop()
    say(f"done: {time.monotonic() - began:.0f} s from the start of this script")


if __name__ == "__main__":
    parser = argparse.ArgumentParser("scripts/demo", description=__doc__)
    parser.add_argument("document", metavar="DOCUMENT", nargs="?", type=Path, help="a text file in UTF-8")
    parser.add_argument("question", metavar="QUESTION", nargs="?", default=QUESTION)
    parser.add_argument("follow_up", metavar="FOLLOW_UP", nargs="?", default="What is this document about?")
    try:
        demo(parser.parse_args())
    except (Failure, OSError, UnicodeDecodeError) as error:
        sys.exit(f"error: {error}")

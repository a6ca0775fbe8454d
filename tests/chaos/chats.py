"""Branching conversations with images, which only the chat API takes."""

import base64
import collections
import json
import random

from plan import ROOT, Json
from processes import Broken, Node

PICTURES = ["circle", "flag", "stripes", "triangle"]
ROUTE = "/v1/chat/completions"


def image(name: str) -> Json:
    data = base64.b64encode((ROOT / f"tests/golden/vision/{name}.png").read_bytes()).decode()
    return {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{data}"}}


class Chats:
    def __init__(self, counter: Node, reserve: int) -> None:
        """`counter` counts the tokens of prompts, and must not fail."""
        self.counter, self.reserve = counter, reserve
        self.histories: collections.deque[list[Json]] = collections.deque([[]], maxlen=6)

    def continued(self, rng: random.Random, longest: int) -> tuple[list[Json], list[int]] | None:
        """The messages of a further turn and their tokens, unless they are more than `longest`."""
        history = rng.choice(list(self.histories))
        parts = [image(rng.choice(PICTURES)) for _ in range(rng.choice([1, 1, 2]))]
        parts.insert(rng.randint(0, len(parts)), {"type": "text", "text": "look " * rng.choice([0, 1, 9])})
        messages = [*history[: rng.choice([0, 2, len(history), len(history)])], {"role": "user", "content": parts}]
        status, text = self.counter.fetch("/tokenize", {"messages": messages})
        if status != 200:
            raise Broken(f"{self.counter.name} did not tokenize a chat: {status} {text}")
        tokens = json.loads(text)["tokens"]
        if len(tokens) > longest:
            return None
        self.histories.append([*messages, {"role": "assistant", "content": "I see."}])
        return messages, tokens

"""A plain node, without pooling, caching or speculation, that checks every logprob."""

import json
import random
import re
import shutil
import struct
from collections.abc import Iterator
from pathlib import Path

from clients import Completion
from plan import MAX_CONTEXT
from processes import Broken, Journal, Node

# The largest difference of a logprob if only the order of sums differs.
ROUNDING = 1e-3
ROUTER = re.compile(r"\.(gate|router)\.weight$")
# Relative changes of the router weights, about as large as the rounding errors of f32 sums.
TIE_BREAKS = [sign * size for size in (1e-6, 2e-6, 4e-6, 8e-6, 16e-6) for sign in (1, -1)]

# For each position: the logprob of its token, and of the likeliest.
Scores = list[tuple[float, float]]


class Oracle:
    def __init__(self, binary: str, model: Path, work: Path) -> None:
        self.binary, self.model, self.work = binary, model, work
        self.node = self.plain_node("oracle", model)

    def plain_node(self, name: str, model: Path) -> Node:
        options = f"--kv-tokens {2 * MAX_CONTEXT} --speculative-tokens 0".split()
        return Node(name, [self.binary, "serve", str(model), *options], self.work)

    def check(self, completions: list[Completion], journal: Journal) -> None:
        """One score serves all completions that are a prefix of it."""
        scored: list[tuple[list[int], Scores]] = []
        for completion in sorted(completions, key=lambda it: -len(it.known) - len(it.scored)):
            tokens = completion.known + [token for token, _ in completion.scored]
            truth = next((scores for text, scores in scored if text[: len(tokens)] == tokens), None)
            if truth is None:
                truth = score(self.node, tokens)
                scored.append((tokens, truth))
            journal.count("checked tokens", len(completion.scored))
            wrong = wrong_logprobs(completion, truth)
            if wrong and any(not wrong_logprobs(completion, other) for other in self.scores_with_ties_broken(tokens)):
                journal.count("router ties")
            elif wrong:
                journal.log(f"tokens of the wrong completion: {tokens}")
                first, worst = min(wrong), max(wrong.values())
                journal.fail(
                    f"{len(wrong)} wrong logprobs from position {first}, by up to {worst:.4f}: {completion.about}"
                )

    def scores_with_ties_broken(self, tokens: list[int]) -> Iterator[Scores]:
        """For a few tokens in a million, two experts' scores are equal up to rounding, and either choice is right."""
        copy = self.work / "tie-break"
        for change in TIE_BREAKS:
            shutil.copytree(self.model, copy, dirs_exist_ok=True)
            if not perturb_routers(copy / "model.safetensors", change):
                return
            node = self.plain_node("tie-break", copy)
            try:
                node.start([])
                scores = score(node, tokens)
            finally:
                node.kill()
            yield scores


def wrong_logprobs(completion: Completion, truth: Scores) -> dict[int, float]:
    """The errors above rounding, by position."""
    errors = {}
    for at, (_, logprob) in enumerate(completion.scored, len(completion.known)):
        # The first token of an echoed prompt has no logprob.
        if at > 0:
            own, best = truth[at]
            is_greedy = completion.greedy_from is not None and at >= completion.greedy_from
            errors[at] = max(abs(logprob - own), best - own if is_greedy else 0)
    return {at: error for at, error in errors.items() if not error <= ROUNDING}


def score(node: Node, tokens: list[int]) -> Scores:
    body = {"prompt": tokens, "max_tokens": 0, "echo": True, "logprobs": 1, "return_tokens_as_token_ids": True}
    status, text = node.fetch("/v1/completions", body)
    if status != 200:
        raise Broken(f"the oracle did not score a text: {status} {text}")
    scores = json.loads(text)["choices"][0]["logprobs"]
    pairs = zip(scores["token_logprobs"], scores["top_logprobs"], strict=True)
    return [(own, max(top.values()) if top else 0.0) for own, top in pairs]


def perturb_routers(path: Path, change: float) -> bool:
    """Rewrites the bf16 routers in f32, each weight changed by a fraction up to `change`. False if there are none."""
    file, rng = path.read_bytes(), random.Random(abs(change))
    start = 8 + int.from_bytes(file[:8], "little")
    header, data = json.loads(file[8:start]), bytearray()
    header.pop("__metadata__", None)
    for name, tensor in header.items():
        stored = file[start + tensor["data_offsets"][0] : start + tensor["data_offsets"][1]]
        if ROUTER.search(name):
            weights = [struct.unpack("<f", b"\0\0" + stored[at : at + 2])[0] for at in range(0, len(stored), 2)]
            stored = b"".join(struct.pack("<f", weight * (1 + change * rng.uniform(-1, 1))) for weight in weights)
            tensor["dtype"] = "F32"
        tensor["data_offsets"] = [len(data), len(data) + len(stored)]
        data += stored
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    path.write_bytes(len(text).to_bytes(8, "little") + text + data)
    return any(ROUTER.search(name) for name in header)

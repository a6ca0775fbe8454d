"""A plain node on a CPU, in f32 and without pooling, caching or speculation, that checks every logprob."""

import json
import math
import random
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from chats import ROUTE
from clients import Completion, scored
from plan import MAX_CONTEXT, Json, Plan
from processes import Broken, Journal, Node
from weights import rewrite_weights

# An indexer selects keys as a router selects experts.
ROUTER = re.compile(r"\.(gate|router|weights_proj)\.weight$")
# Relative changes of the router weights, about as large as the rounding errors of f32 sums.
TIE_BREAKS = [sign * size for size in (1e-6, 2e-6, 4e-6, 8e-6, 16e-6) for sign in (1, -1)]

# For each position: the logprob of its token, and of the likeliest.
Scores = list[tuple[float, float]]


class Oracle:
    def __init__(self, binary: str, model: Path, plan: Plan, work: Path) -> None:
        self.binary, self.model, self.plan, self.work = binary, model, plan, work
        self.node = self.plain_node("oracle", model)

    def plain_node(self, name: str, model: Path) -> Node:
        options = f"--kv-tokens {2 * MAX_CONTEXT} --speculative-tokens 0".split() + self.plan.block_options()
        return Node(name, [self.binary, "serve", str(model), *options], self.work)

    def check(self, completions: list[Completion], journal: Journal) -> None:
        """One score serves all completions that are a prefix of it."""
        known: list[tuple[list[int], Scores]] = []
        for completion in sorted(completions, key=lambda it: -len(it.known) - len(it.scored)):
            tokens = completion.known + [token for token, _ in completion.scored]
            truth = next((scores for text, scores in known if text[: len(tokens)] == tokens), None)
            if completion.chat:
                truth = repeat(self.node, completion.chat, completion)
            elif truth is None:
                truth = score(self.node, tokens)
                known.append((tokens, truth))
            journal.count("checked tokens", len(completion.scored))
            wrong = self.wrong_logprobs(completion, truth)
            if not wrong:
                journal.largest_error = max([journal.largest_error, *errors(completion, truth).values()])
            elif any(not self.wrong_logprobs(completion, other) for other in self.scores_with_ties_broken(completion)):
                journal.count("router ties")
            else:
                journal.log(f"tokens of the wrong completion: {tokens}")
                first, worst = min(wrong), max(wrong.values())
                journal.fail(
                    f"{len(wrong)} wrong logprobs from position {first}, by up to {worst:.4f}: {completion.about}"
                )

    def wrong_logprobs(self, completion: Completion, truth: Scores) -> dict[int, float]:
        """The errors above rounding, by position."""
        return {at: error for at, error in errors(completion, truth).items() if not error <= self.plan.tolerance}

    def notices_foreign_block(self, vocab: int) -> bool:
        """A control: whether 8 logprobs show that one of the 16 blocks before them belongs to another text."""
        rng = random.Random(0)
        tokens, foreign = ([rng.randrange(3, vocab) for _ in range(length)] for length in (256 + 8, 16))
        scores = score(self.node, tokens[:128] + foreign + tokens[144:])
        last = [(token, own) for token, (own, _) in zip(tokens[256:], scores[256:], strict=True)]
        return bool(self.wrong_logprobs(Completion(tokens[:256], last, None, ""), score(self.node, tokens)))

    def scores_with_ties_broken(self, completion: Completion) -> Iterator[Scores]:
        """For a few tokens in a million, two experts' scores are equal up to rounding, and either choice is right."""
        copy = self.work / "tie-break"
        for change in TIE_BREAKS if self.plan.has_router_ties else []:
            shutil.copytree(self.model, copy, dirs_exist_ok=True)
            if not perturb_routers(copy, change):
                return
            node = self.plain_node("tie-break", copy)
            try:
                node.start([])
                tokens = completion.known + [token for token, _ in completion.scored]
                scores = repeat(node, completion.chat, completion) if completion.chat else score(node, tokens)
            finally:
                node.kill()
            yield scores


def errors(completion: Completion, truth: Scores) -> dict[int, float]:
    """For each position, the error of its logprob, or how much likelier another token is than a greedy one."""
    found = {}
    for at, (_, logprob) in enumerate(completion.scored, len(completion.known)):
        # The first token of an echoed prompt has no logprob.
        if at > 0:
            own, best = truth[at]
            is_greedy = completion.greedy_from is not None and at >= completion.greedy_from
            found[at] = max(abs(logprob - own), best - own if is_greedy else 0)
    return found


def score(node: Node, tokens: list[int]) -> Scores:
    body = {"prompt": tokens, "max_tokens": 0, "echo": True, "logprobs": 1, "return_tokens_as_token_ids": True}
    status, text = node.fetch("/v1/completions", body)
    if status != 200:
        raise Broken(f"the oracle did not score a text: {status} {text}")
    scores = json.loads(text)["choices"][0]["logprobs"]
    pairs = zip(scores["token_logprobs"], scores["top_logprobs"], strict=True)
    return [(own, max(top.values()) if top else 0.0) for own, top in pairs]


def repeat(node: Node, chat: Json, completion: Completion) -> Scores:
    """Repeats a greedy chat request without the cache. After a near tie the texts differ, and nothing is checked."""
    options = {"n": 1, "stream": False, "top_logprobs": 5, "max_tokens": len(completion.scored)}
    status, text = node.fetch(ROUTE, chat | options | {"cache_salt": str(random.random())})
    if status != 200:
        raise Broken(f"the oracle did not repeat a request: {status} {text}")
    scores = [(0.0, 0.0)] * len(completion.known)
    for (token, _), entry in zip(completion.scored, json.loads(text)["choices"][0]["logprobs"]["content"], strict=True):
        candidates = scored({"content": [entry, *entry["top_logprobs"]]})
        scores.append((dict(candidates).get(token, -math.inf), candidates[1][1]))
        if token != candidates[0][0]:
            break
    return scores + [(logprob, logprob) for _, logprob in completion.scored[len(scores) - len(completion.known) :]]


def perturb_routers(model: Path, change: float) -> bool:
    """Changes each weight of the routers by a fraction up to `change`. False if there are none."""
    rng = random.Random(abs(change))
    return rewrite_weights(model, ROUTER, lambda weight: weight * (1 + change * rng.uniform(-1, 1)))

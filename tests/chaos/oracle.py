"""A plain node on a CPU, in f32 and without pooling, caching or speculation, that checks every logprob."""

import collections
import itertools
import json
import math
import random
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from chats import ROUTE
from clients import Completion, scored
from plan import LORA_OPTIONS, MAX_CONTEXT, Json, Plan
from processes import Broken, Journal, Node
from updates import ADAPTERS
from weights import has_tensor, rewrite_weights

# An indexer selects keys as a router selects experts. The weights of its heads cannot break a tie within one head.
ROUTER = re.compile(r"\.(gate|router|weights_proj|wq_b|index_qk_proj)\.weight$")
INDEXER = re.compile(r"\.(wq_b|index_qk_proj)\.weight$")
# A repeated text or image has almost equal keys. No change of a query separates them, but one of the layers below does.
ATTENTION_OUTPUT = re.compile(r"\.o_proj\.weight$")
# Relative changes of the weights, about as large as the rounding errors of f32 sums.
TIE_BREAKS = [sign * size for size in (1e-6, 2e-6, 4e-6, 8e-6, 16e-6) for sign in (1, -1)]

# For each position: the logprob of its token, and of the likeliest.
Scores = list[tuple[float, float]]


class Oracle:
    def __init__(self, checkpoints: list[Path], plan: Plan, work: Path) -> None:
        self.checkpoints, self.plan, self.work = checkpoints, plan, work
        self.nodes = [self.plain_node(f"oracle{index}", model) for index, model in enumerate(checkpoints)]
        self.node = self.nodes[0]

    def plain_node(self, name: str, model: Path) -> Node:
        options = f"--kv-tokens {2 * MAX_CONTEXT} --speculative-tokens 0".split() + self.plan.block_options()
        options += [*LORA_OPTIONS, "--lora-modules", *(f"{it}={self.work / it}" for it in ADAPTERS)] * self.plan.updates
        return Node(name, [str(model), *options], self.work)

    def check(self, completions: list[Completion], journal: Journal) -> None:
        scorer = Scorer(self.nodes)
        for completion in sorted(completions, key=lambda it: -len(it.known) - len(it.scored)):
            journal.count("checked tokens", len(completion.scored))
            truth = self.closest(scorer, completion)
            wrong = self.wrong_logprobs(completion, truth)
            if not wrong:
                journal.largest_error = max([journal.largest_error, *errors(completion, truth).values()])
            elif any(not self.wrong_logprobs(completion, other) for other in self.scores_with_ties_broken(completion)):
                journal.count("router ties")
            else:
                journal.log(f"tokens of the wrong completion: {tokens_of(completion)}")
                if completion.chat:
                    journal.log(f"its request: {json.dumps(completion.chat)}")
                first, worst = min(wrong), max(wrong.values())
                journal.fail(
                    f"{len(wrong)} wrong logprobs from position {first}, by up to {worst:.4f}: {completion.about}"
                )

    def closest(self, scorer: "Scorer", completion: Completion) -> Scores:
        """The scores by the completion's adapter that fits it best."""
        tried = []
        for adapter in completion.adapters:
            tried.append(scorer.scores(completion, adapter))
            if not self.wrong_logprobs(completion, tried[-1]):
                break
        return min(tried, key=lambda truth: len(self.wrong_logprobs(completion, truth)))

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
        tensors = [ROUTER, ATTENTION_OUTPUT] if has_tensor(self.checkpoints[0], INDEXER) else [ROUTER]
        for names, change in itertools.product(tensors, TIE_BREAKS if self.plan.has_router_ties else []):
            copies = [self.work / f"tie-break{index}" for index in range(len(self.checkpoints))]
            for model, copy in zip(self.checkpoints, copies, strict=True):
                if not perturb(Path(shutil.copytree(model, copy, dirs_exist_ok=True)), names, change):
                    return
            nodes = [self.plain_node(copy.name, copy) for copy in copies]
            try:
                for node in nodes:
                    node.start([])
                scores = self.closest(Scorer(nodes), completion)
            finally:
                for node in nodes:
                    node.kill()
            yield scores


class Scorer:
    """Has one node for each checkpoint. One score serves all completions that are a prefix of it."""

    def __init__(self, nodes: list[Node]) -> None:
        self.nodes = nodes
        self.known: dict[tuple[int, str | None], list[tuple[list[int], Scores]]] = collections.defaultdict(list)

    def scores(self, completion: Completion, adapter: str | None) -> Scores:
        if completion.chat:
            return repeat(self.nodes[0], completion.chat | {"model": adapter}, completion)
        tokens, named = tokens_of(completion), completion.checkpoints
        indices = set(named.values()) if len(named) == len(completion.scored) else range(len(self.nodes))
        by_checkpoint = {index: self.score(index, adapter, tokens) for index in indices}
        scores = list(next(iter(by_checkpoint.values())))
        for at, (_, logprob) in enumerate(completion.scored, len(completion.known)):
            possible = [truth[at] for index, truth in by_checkpoint.items() if named.get(at, index) == index]
            scores[at] = min((abs(own - logprob), (own, best)) for own, best in possible)[1] if at else scores[at]
        return scores

    def score(self, checkpoint: int, adapter: str | None, tokens: list[int]) -> Scores:
        known = self.known[checkpoint, adapter]
        truth = next((scores for text, scores in known if text[: len(tokens)] == tokens), None)
        if truth is None:
            truth = score(self.nodes[checkpoint], tokens, adapter)
            known.append((tokens, truth))
        return truth


def tokens_of(completion: Completion) -> list[int]:
    return completion.known + [token for token, _ in completion.scored]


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


def score(node: Node, tokens: list[int], adapter: str | None = None) -> Scores:
    body = {"prompt": tokens, "max_tokens": 0, "echo": True, "logprobs": 1, "return_tokens_as_token_ids": True}
    status, text = node.fetch("/v1/completions", body | {"model": adapter})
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


def perturb(model: Path, names: re.Pattern[str], change: float) -> bool:
    """Changes each weight of the tensors that match by a fraction up to `change`. False if there are none."""
    rng = random.Random(abs(change))
    return rewrite_weights(model, names, lambda weight: weight * (1 + change * rng.uniform(-1, 1)))

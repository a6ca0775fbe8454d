"""The load: branching conversations that are about as long as the memory allows."""

import base64
import collections
import functools
import http.client
import json
import math
import random
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from accounting import Accounting
from chats import ROUTE, Chats
from faults import FAILED_LOAD_S, RECOVERY_S
from plan import MAIN, Json, Plan
from processes import Journal, Node, until
from updates import NAMES, Updater, checkpoint_of

LONGEST_CONVERSATION = 1400
LONGEST_AVOIDANCE_S = 320
# The other nodes have heard of a wake by then.
WAKE_S = 3
# Its output is larger than the buffers of its node and of its connection.
SLOW_REQUEST = {"n": 32, "max_tokens": 500, "logprobs": 20, "stream": True, "echo": False}
# The model writes freely for up to 64 tokens. Its choice is then submitted again, to the same weights, under a grammar.
TYPED_REQUEST: Json = {
    "messages": [{"role": "user", "content": "Hi"}],
    "chat_template": "{# <tool_call> #}{{ 'tools' if tools }}{{ messages[0].content }}",
    "tools": [{"type": "function", "function": {"name": "f"}}],
    "guided_choice": ["yes", "no"],
    "max_tokens": 70,
    "stream": False,
    "echo": False,
}
TYPED_PROMPT = list(b"toolsHi")

Scored = list[tuple[int, float]]


@dataclass
class Completion:
    """One choice, to be checked against the oracle."""

    # The tokens before `scored`: the prompt, unless it was echoed.
    known: list[int]
    scored: Scored
    # From this position on, each token must be the likeliest; None if the request sampled or had a bias.
    greedy_from: int | None
    about: str
    # The request, if its prompt has images.
    chat: Json | None = None
    # One of these adapters has computed all of it; None stands for the base model.
    adapters: Sequence[str | None] = (None,)
    # By position, the checkpoint that the response names. Other positions may come from any.
    checkpoints: dict[int, int] = field(default_factory=dict)


def divided(lengths: list[int], divisor: int) -> list[int]:
    return [math.ceil(length / divisor) for length in lengths]


class Load:
    def __init__(
        self,
        engines: list[Node],
        nodes: list[Node],
        limits: tuple[int, int],
        vocab: int,
        plan: Plan,
        journal: Journal,
    ) -> None:
        """`limits`: the tokens that every instance can hold alone, and with the memory of the others."""
        self.divisors = plan.divisors
        self.echo_share = 0.5 if plan.scores_prompts else 0.05
        self.chats: Chats | None = None
        self.accounting: Accounting | None = None
        self.updater: Updater | None = None
        self.engines, self.nodes, self.vocab, self.journal = engines, nodes, vocab, journal
        self.pool, self.reach = limits
        rng = random.Random(vocab)
        self.openings = [self.text(rng, length) for length in divided([40, 150, 290], self.divisors.prompts)]
        self.histories = collections.deque(self.openings, maxlen=12)
        self.completions: list[Completion] = []
        # The nodes without a model that take requests.
        self.fronts: list[Node] = []
        # For each client with an open request, when it was sent.
        self.open: dict[int, float] = {}
        # No request may be cut off before this many tokens, unless a node has been hurt. Swaps and sleep are no excuse.
        self.assured = self.reach
        # If nodes swap: the seed's plan, the name of the model, and until when one of its files was missing.
        self.swaps: Plan | None = None
        self.name: str | None = None
        self.broken_until = float("-inf")

    def text(self, rng: random.Random, length: int) -> list[int]:
        """Random tokens. Half of the texts repeat a phrase, so that speculation has something to propose."""
        period = rng.choice([length, rng.randint(2, 12)])
        phrase = [rng.randrange(3, self.vocab) for _ in range(period)]
        return (phrase * length)[:length]

    def body(self, rng: random.Random) -> Json:
        prompt = rng.choice(self.openings if rng.random() < 0.25 else list(self.histories))
        prompts, completions = self.divisors
        longest = min(self.reach, LONGEST_CONVERSATION // prompts) - 8
        if rng.random() < 0.25 or len(prompt) > longest - 20:
            # Branch, often at the edge of a block.
            prompt = prompt[: max(1, rng.randrange(len(prompt)) // 16 * 16 + rng.choice([-1, 0, 1, 7]))]
        prompt = (prompt + self.text(rng, rng.choice(divided([0, 1, 9, 40, 120, 300], prompts))))[:longest]
        max_tokens = rng.choice(divided([1, 8, 24, 60, 150], completions))
        if rng.random() < 0.05:
            # The completion exhausts the cluster's memory.
            prompt += self.text(rng, max(0, self.reach - rng.randint(*divided([8, 60], completions)) - len(prompt)))
            max_tokens = 100 // completions
        body = {
            "prompt": prompt,
            "max_tokens": max_tokens,
            "n": rng.choice([1, 1, 1, 2, 3]),
            "temperature": rng.choice([0, 0, 0, 0.8]),
            "seed": rng.randrange(1 << 30),
            "priority": rng.choice([0, 0, 0, -1, 1]),
            "stream": rng.random() < 0.7,
            "echo": rng.random() < self.echo_share,
            "ignore_eos": True,
            "logprobs": 0,
            "return_tokens_as_token_ids": True,
        }
        body["service_tier"] = "flex" if str(body["seed"]).endswith("0") and not self.name else "auto"
        if rng.random() < 0.4:
            # A few favored tokens make any model repeat itself. Logprobs are those before the bias.
            body["logit_bias"] = {str(token): 50 for token in prompt[-rng.randint(1, 3) :]}
            if rng.random() < 0.3:
                body["allowed_token_ids"] = prompt[-5:]
        if self.chats and rng.random() < 0.4 and (chat := self.chats.continued(rng, longest - self.chats.reserve)):
            # The oracle checks these by repeating them.
            body |= {"messages": chat[0], "prompt": chat[1], "temperature": 0, "echo": False, "logprobs": True}
        body["model"] = self.name
        if self.updater:
            body |= {"model": rng.choice([self.name, *NAMES]), "return_weight_versions": True}
        return body

    def run_client(self, number: int, rng: random.Random, end: float) -> None:
        while time.monotonic() < end:
            body = self.body(rng)
            cancel_at = rng.randint(1, body["max_tokens"]) if body["stream"] and rng.random() < 0.2 else None
            sent = time.monotonic()
            node = rng.choice([it for it in self.engines if it.hurt_until < sent or rng.random() < 0.1] or self.engines)
            if self.fronts and rng.random() < 0.3:
                node = rng.choice(self.fronts)
                self.journal.count("through nodes without a model")
            self.open[number] = sent
            # The software GPU would take too long for its tokens.
            if body["seed"] % 13 == 0 and self.divisors.completions == 1:
                self.ask_typed(node, body, sent)
                del self.open[number]
                continue
            versions: dict[int, list[Json]] = {}
            choices, error = complete(node, body, cancel_at, versions, accounting=self.accounting)
            del self.open[number]
            self.record(node, body, sent, choices, versions, error)
            if error is None and "messages" not in body:
                self.histories.append(body["prompt"] * (not body["echo"]) + [token for token, _ in rng.choice(choices)])
            elif error not in (None, "canceled"):
                time.sleep(0.3)

    def ask_typed(self, node: Node, drawn: Json, sent: float) -> None:
        """Sends a request with a tool and a structured output, and with some settings of the one that was `drawn`."""
        body = TYPED_REQUEST | {name: drawn[name] for name in ("model", "n", "temperature", "seed", "priority")}
        try:
            with node.request(ROUTE, body) as response:
                text = response.read().decode()
                error = None if response.status == 200 else f"{response.status} {text}"
        except TimeoutError:
            error = "hang"
        except (OSError, http.client.HTTPException) as cause:
            error = f"closed: {cause!r}"
        if error:
            self.record(node, body | {"prompt": TYPED_PROMPT}, sent, [[]], {}, error)
            time.sleep(0.3)
            return
        self.journal.count("typed replies")
        if any(choice["message"]["content"] not in body["guided_choice"] for choice in json.loads(text)["choices"]):
            self.journal.fail(f"{node.name} has not kept to the structured output: {text}")

    def run_slow_client(self, rng: random.Random, end: float) -> None:
        while time.monotonic() < end:
            body = self.body(rng)
            body |= SLOW_REQUEST | {"prompt": body["prompt"][:20]}
            node, sent = rng.choice(self.engines + self.fronts), time.monotonic()
            await_hold = functools.partial(self.await_hold, node)
            choices, error = complete(node, body, None, {}, await_hold, node.patience.note_progress)
            # The oracle gets only three of the choices. The shortest shows whether any was cut off.
            self.record(node, body, sent, [min(choices, key=len), *rng.sample(choices, 2)], {}, error)
            if error:
                time.sleep(0.3)

    def await_hold(self, node: Node) -> None:
        self.journal.count("held", until(lambda: node.metrics().get("requests_held", 0) > 0, 8))

    def record(
        self,
        node: Node,
        body: Json,
        sent: float,
        choices: list[Scored],
        versions: dict[int, list[Json]],
        error: str | None,
        only: Sequence[str] = (),
    ) -> None:
        """`only`: the adapters that the request may have used, if the caller knows better than the updater."""
        prompt, model = body["prompt"], body["model"]
        # Any engine may have run the request of a node without a model.
        is_front = node in self.fronts
        worst = max([node, *self.engines * is_front], key=lambda it: it.hurt_until)
        adapters: Sequence[str | None]
        adapters, is_loaded = (
            self.updater.candidates(model, worst, sent) if self.updater and model in NAMES else ([None], True)
        )
        adapters = only or adapters
        options = {name: body[name] for name in ("max_tokens", "n", "temperature", "priority", "stream", "echo")}
        options |= {"service_tier": "flex"} if body.get("service_tier") == "flex" else {}
        options |= {"model": model, "adapters": adapters, "versions": versions} if self.updater else {}
        options |= {"model": model} if self.name else {}
        lengths = [len(choice) for choice in choices]
        about = (
            f"{node.name}, sent at {sent - self.journal.began:.2f} s, prompt {len(prompt)}, got {lengths}, {options}"
        )
        self.journal.log(f"{error or 'ok'}: {about}")
        self.journal.count("requests")
        known = [] if body["echo"] else prompt
        greedy_from = len(prompt) if body["temperature"] == 0 and "logit_bias" not in body else None
        chat = body if "messages" in body else None
        self.journal.count("chats with images", bool(chat))
        for index, choice in enumerate(choices):
            if body["echo"] and choice:
                if problem := echo_problem(prompt, choice):
                    self.journal.fail(f"{problem}: {about}")
                    continue
                self.journal.count("prompt logprobs", len(prompt) - 1)
            spans = [(range(it["start"], it["end"]), checkpoint_of(it["version"])) for it in versions.get(index, [])]
            checkpoints = {len(prompt) + at: checkpoint for span, checkpoint in spans for at in span}
            self.completions += [Completion(known, choice, greedy_from, about, chat, adapters, checkpoints)] * bool(
                choice
            )
            allowed = body.get("allowed_token_ids")
            if allowed and any(token not in allowed for token, _ in choice[len(prompt) * body["echo"] :]):
                self.journal.fail(f"the output has a token that is not allowed: {about}")
            has_versions = self.updater and self.updater.trains
            if has_versions and error is None and len(known) + len(choice) != len(prompt) + len(checkpoints):
                self.journal.fail(f"the versions do not cover the output: {about}")

        is_calm = all(other.hurt_until < sent - RECOVERY_S for other in self.nodes)
        certain = (self.assured if is_calm else self.pool) - (self.chats.reserve if self.chats and chat else 0)
        if error is None:
            wanted = len(prompt) + body["max_tokens"]
            self.journal.count("exhausted", len(known) + min(lengths) < wanted)
            if not all(min(wanted, certain) <= len(known) + length <= wanted for length in lengths):
                self.journal.fail(f"wrong length, although {certain} tokens fit: {about}")
        elif error != "canceled":
            is_too_long = len(prompt) >= certain and re.search("context_length_exceeded|tokens of context", error)
            lost_ingress = node.hurt_until > sent and re.search("^closed|^503|this node ends", error)
            # A creditor may be avoided for longer than the cluster needs to recover otherwise.
            was_hurt = any(other.hurt_until > sent - LONGEST_AVOIDANCE_S for other in self.nodes)
            must_borrow = len(prompt) + body["max_tokens"] > self.pool - (self.chats.reserve if self.chats else 0)
            is_unavailable = (was_hurt or self.swaps) and must_borrow and "memory_unavailable" in error
            # A debtor may have counted a restarted creditor twice, and then misses that memory for good.
            was_ever_hurt = any(other.hurt_until > self.journal.began for other in self.nodes)
            exceeds_memory = len(prompt) + body["max_tokens"] > certain
            is_unavailable = is_unavailable or (was_ever_hurt and exceeds_memory and "has failed or left" in error)
            # A stream is not continued with another adapter than it has begun with.
            hurt = [it.hurt_until > sent - RECOVERY_S for it in self.engines]
            has_no_runner = node.hurt_until > sent - RECOVERY_S or all(hurt) or (any(hurt) and len(adapters) > 1)
            lost_runners = is_front and has_no_runner and re.search("^404|^503|model_unavailable|node_ends|draining", error)
            # Several choices are pinned before they start, so a swap can leave them without their adapter.
            lost_pin = self.swaps and body["n"] > 1 and len(adapters) > 1 and "no node has the adapter" in error
            # The nodes that are awake may lack the memory for the prompt.
            lost_memory = len(prompt) >= certain and node.asleep_until > sent and "sleeping" in error
            is_due_to_swaps = lost_pin or lost_memory or self.is_due_to_swaps(error, node, sent, len(adapters) > 1)
            # The runner that was lost may have been the only one with the memory for the prompt.
            lost_room = len(prompt) >= certain and any(hurt) and "no other could take its place" in error
            is_lost = lost_ingress or lost_runners or lost_room or is_due_to_swaps
            if is_too_long or is_lost or is_unavailable or (not is_loaded and "model_not_found" in error):
                self.journal.count("documented errors")
            else:
                self.journal.fail(f"{error}: {about}")

    def is_due_to_swaps(self, error: str, node: Node, sent: float, has_new_adapter: bool) -> bool:
        """Whether the model could not be loaded, or had no node left that could load it."""
        if not self.swaps:
            return False
        is_broken = self.broken_until > sent - FAILED_LOAD_S
        if "model_load_failed" in error:
            return is_broken and f"cannot load `{self.name}`" in error
        runners = self.engines if self.swaps.place == "ledger" else [node]
        # A node that has failed to load the model cannot take the place of one that is lost.
        was_lost = any(it.hurt_until > sent - RECOVERY_S for it in runners)
        if is_broken and was_lost and "no other could take its place" in error:
            return True
        left = sum(it.hurt_until < sent - RECOVERY_S and it.asleep_until < sent - WAKE_S for it in runners)
        # The always-resident model keeps one node to itself. A stream is not continued with another adapter.
        has_no_runner = left <= (self.swaps.pinned and self.name != MAIN) or (has_new_adapter and left < len(runners))
        return has_no_runner and bool(re.search("^503|model_unavailable|node_ends|draining|sleeping", error))


def scored(logprobs: Json) -> Scored:
    """Reads the logprobs of a chat completion or of a completion."""
    if "content" in logprobs:
        pairs = [(entry["token"], entry["logprob"]) for entry in logprobs["content"]]
    else:
        pairs = list(zip(logprobs["tokens"], logprobs["token_logprobs"], strict=True))
    return [(int(token.removeprefix("token_id:")), logprob) for token, logprob in pairs]


def echo_problem(prompt: list[int], choice: Scored) -> str | None:
    """An echoed prompt arrives whole and once, with a logprob for each token but the first."""
    if [token for token, _ in choice[: len(prompt)]] != prompt:
        return "the echoed tokens are not the prompt"
    unscored = [at for at, (_, logprob) in enumerate(choice) if logprob is None]
    return None if unscored == [0] else f"the positions without a logprob are {unscored[:10]}"


def routed_tokens(encoded: str) -> int:
    """The first dimension of a NumPy file."""
    return int(base64.b64decode(encoded).split(b"'shape': (")[1].split(b",")[0])


def complete(
    node: Node,
    body: Json,
    cancel_at: int | None,
    versions: dict[int, list[Json]],
    before_reading: Callable[[], object] = lambda: None,
    on_event: Callable[[], object] = lambda: None,
    accounting: Accounting | None = None,
) -> tuple[list[Scored], str | None]:
    """Returns the tokens and logprobs of each choice, and an error unless all choices were finished. Fills `versions`."""
    choices: list[Scored] = [[] for _ in range(body["n"])]
    finished, usage, key = 0, None, accounting.key(body) if accounting else ""
    body = body | {"stream_options": {"include_usage": True}} if body["stream"] else body
    try:
        with node.request(ROUTE if "messages" in body else "/v1/completions", body, key) as response:
            if response.status != 200:
                return choices, f"{response.status} {response.read().decode()}"
            before_reading()
            for line in response if body["stream"] else [b"data: " + response.read()]:
                if not line.startswith(b"data: {"):
                    continue
                on_event()
                event = json.loads(line.removeprefix(b"data: "))
                if "error" in event:
                    return choices, f"in the stream: {json.dumps(event)}"
                usage = event.get("usage")
                for choice in event["choices"]:
                    choices[choice["index"]] += scored(choice["logprobs"] or {"content": []})
                    finished += choice["finish_reason"] is not None
                    if choice.get("weight_versions") is not None:
                        versions[choice["index"]] = choice["weight_versions"]
                    computed = len(body["prompt"]) * (not body["echo"]) + len(choices[choice["index"]]) - 1
                    if choice.get("routed_experts") and routed_tokens(choice["routed_experts"]) != computed:
                        return choices, "the routed experts do not cover the tokens"
                if cancel_at is not None and sum(map(len, choices)) >= cancel_at:
                    return choices, "canceled"
    except TimeoutError:
        return choices, "hang"
    except (OSError, http.client.HTTPException) as error:
        return choices, f"closed: {error!r}"
    if accounting and usage:
        accounting.add(node, body, response.headers["x-request-id"], usage)
    return choices, None if finished == body["n"] else "closed before the end"

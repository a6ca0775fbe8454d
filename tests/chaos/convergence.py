"""After the faults, every node that knows the model must answer with the newest adapters and weights."""

import itertools
import random
import time

import checks
from clients import Load, Scored, complete
from plan import Json, Plan
from processes import Node
from swap_faults import call
from updates import ADAPTERS, NAMES, Updater


class Convergence:
    """The oracle checks the answers along with those of the clients."""

    def __init__(self, plan: Plan, load: Load, updater: Updater, rng: random.Random) -> None:
        self.plan, self.load, self.updater, self.rng, self.journal = plan, load, updater, rng, load.journal
        self.prompt = load.text(rng, 24)
        # For each name: the first node that was asked, and its answer.
        self.first: dict[str, tuple[Node, Scored]] = {}
        # What the last updates have set.
        self.newest: dict[str, str] = {}
        self.version: str | None = None

    def check(self) -> None:
        """One adapter stays as the faults have left it. The other and the weights change while nodes sleep."""
        engines = self.rng.sample(self.load.engines, len(self.load.engines))
        if self.plan.place == "local":
            # Such a node passes on its updates only while it has the model loaded.
            for node in engines:
                node.fetch("/v1/completions", {"model": self.load.name, "prompt": [3], "max_tokens": 1})
            checks.check_settles(self.load.nodes, self.updater.work, self.journal)
        for node in engines:
            self.ask(node)
        for node in engines[1:]:
            call(node, "/sleep", self.journal)
        self.replace(engines[0])
        # Each node is the only one awake when it is asked, so it cannot forward the requests.
        self.ask(engines[0])
        for previous, node in itertools.pairwise(engines):
            call(node, "/wake_up", self.journal)
            call(previous, "/sleep", self.journal)
            self.ask(node)
        for node in engines[:-1]:
            call(node, "/wake_up", self.journal)

    def replace(self, node: Node) -> None:
        name, updater = self.rng.choice(NAMES), self.updater
        last = next(change.adapter for change in reversed(updater.changes) if change.name == name and change.succeeded)
        self.newest[name] = self.rng.choice([adapter for adapter in ADAPTERS if adapter != last])
        self.first.pop(name, None)
        succeeded = updater.load(node, name, self.newest[name])
        if len(updater.checkpoints) > 1:
            index = self.rng.randrange(len(updater.checkpoints))
            self.version, self.first = f"{index}-last", {}
            succeeded &= updater.update_weights(node, index, self.version)
        if not succeeded:
            self.journal.fail(f"{node.name} refuses an update after the faults")

    def ask(self, node: Node) -> None:
        for name in [self.load.name, *NAMES]:
            assert name
            body = {"model": name, "prompt": self.prompt, "max_tokens": 4, "n": 1, "temperature": 0, "priority": 0}
            body |= {"stream": False, "echo": False, "ignore_eos": True, "logprobs": 0}
            body |= {"return_tokens_as_token_ids": True, "return_weight_versions": True}
            versions: dict[int, list[Json]] = {}
            sent = time.monotonic()
            choices, error = complete(node, body, None, versions)
            # What the node that has suffered least must have, all must have by now.
            witness = min(self.load.engines, key=lambda it: it.hurt_until)
            adapters, is_loaded = self.updater.candidates(name, witness, sent) if name in NAMES else ([], True)
            if name in self.newest:
                adapters, is_loaded = [self.newest[name]], True
            if error is None:
                self.load.record(node, body, sent, choices, versions, error, adapters)
                if self.version and [span["version"] for span in versions.get(0, [])] != [self.version]:
                    self.journal.fail(f"{node.name} answers for {name} with {versions}, not with {self.version}")
            elif is_loaded or "model_not_found" not in error:
                self.journal.fail(f"after the faults, {node.name} answers for {name} with {error}")
            self.compare(node, name, choices[0])

    def compare(self, node: Node, name: str, answer: Scored) -> None:
        """The first logprob is that of the likeliest token, so a near tie does not change it."""
        first, expected = self.first.setdefault(name, (node, answer))
        self.journal.count("answers after the faults")
        if bool(answer) != bool(expected) or answer and abs(answer[0][1] - expected[0][1]) > 2 * self.plan.tolerance:
            self.journal.fail(f"after the faults, {name} gives {answer} at {node.name}, but {expected} at {first.name}")

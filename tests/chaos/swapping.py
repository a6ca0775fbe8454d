"""Nodes that know several models: their lists, and the tokens that they hold whichever models are loaded."""

import json
import re
from collections.abc import Collection
from pathlib import Path

import checks
from models import Model
from plan import Json
from processes import Broken, Journal, Node, longest_context, until

# The options of `Plan.engine_options` that an entry of a list cannot set.
OF_THE_NODE = ("-tp", "-pp", "--lend", "--kv-replicas", "--place", "--enable-sleep-mode")


class Swapper(Node):
    """A node with a list of models. The first of them decides the options of the node."""

    def __init__(self, name: str, serve: list[str], models: list[Model], index: int, work: Path, has_group: bool = False, encoder: Path | None = None) -> None:
        self.models, self.index, self.list = models, index, work / f"{name}.yaml"
        is_single = not models[0].plan.layouts[index]
        self.max_resident, self.encoder = models[0].plan.max_resident if has_group and is_single else 1, encoder if is_single else None
        self.write_list([])
        options = [word for it in grouped(models[0].options(index)) if it[0] in OF_THE_NODE for word in it]
        options += ["--always-resident", models[0].name] * models[0].plan.pinned
        options += ["--max-resident", str(self.max_resident)]
        super().__init__(name, [*serve, "--config", str(self.list), *options], work, models[0].plan)

    def write_list(self, changed: Collection[Model]) -> None:
        """The `changed` models get shorter chunks, which need no more memory."""
        entries = []
        for model in self.models:
            entry: Json = {"model": str(model.path), "served-model-name": model.name}
            for option, *values in grouped(model.options(self.index)):
                if option not in OF_THE_NODE:
                    entry[option.removeprefix("--")] = values[0] if values else True
            entries.append(entry | ({"chunk-tokens": 32} if model in changed else {}))
        entries += [{"model": str(self.encoder)}] * bool(self.encoder)
        self.list.write_text(json.dumps({"models": entries}))

    def resident(self) -> set[str]:
        """The models with KV that are loaded, according to the log."""
        log = self.server.output()
        latest = {name: verb for verb, name in re.findall(r"^distkv: (loaded|unloaded) `(.*)`", log, re.MULTILINE)}
        return {model.name for model in self.models if latest.get(model.name) == "loaded"}

    def has_free_seat(self) -> bool:
        """True in the middle of a swap."""
        return len(self.resident()) < min(self.max_resident, len(self.models))


def grouped(options: list[str]) -> list[list[str]]:
    """Each option with its value."""
    starts = [at for at, word in enumerate(options) if word.startswith("-")]
    return [options[start:end] for start, end in zip(starts, [*starts[1:], len(options)], strict=True)]


def measure(nodes: list[Node], main: Model, work: Path, journal: Journal) -> tuple[dict[str, int], int]:
    """Returns the tokens that each model holds alone, and the fewest that `main` holds with the other nodes, or 0.

    The nodes serve only this purpose, and have yet to start. With `--place local`, they load what they are asked for.
    """
    first, swappers = nodes[0], [node for node in nodes if isinstance(node, Swapper)]
    for node in nodes:
        node.options[node.options.index("--place") + 1] = "local"
        if "--always-resident" in node.options:
            at = node.options.index("--always-resident")
            del node.options[at : at + 2]
    swappers[0].start([])
    # The main model comes last, and so stays loaded.
    alone = {model.name: longest_context(swappers[0], model.name) for model in reversed(swappers[0].models)}
    if swappers[0] is not first:
        swappers[0].kill()
        first.start([])
        alone[main.name] = longest_context(first, main.name)
    if len(nodes) == 1 or len(set(main.plan.layouts)) > 1:
        # With several layouts, the first node does not stand for the others.
        return alone, 0
    for node in nodes[1:]:
        node.start([first])
    reaches = []
    for model in swappers[0].models:
        load_everywhere([node for node in swappers if node is not first], model, first)
        checks.check_settles(nodes, work, journal)
        reaches.append(longest_context(first, main.name))
    journal.log(f"the models hold {alone} tokens alone, and the first holds {reaches} beside each of those that swap")
    return alone, min(reaches)


def load_everywhere(nodes: list[Swapper], model: Model, observer: Node) -> None:
    for node in nodes:
        status, text = node.fetch("/v1/completions", {"model": model.name, "prompt": [3], "max_tokens": 1})
        if status != 200:
            raise Broken(f"{node.name} did not load {model.name}: {status} {text}")
    # Each load gives the instance a new ID.
    expected = {node.view()["self"] for node in nodes}
    if not until(lambda: expected <= {row["id"] for row in observer.view().get("instances", [])}):
        raise Broken(f"{observer.name} does not see that the others have loaded {model.name}")

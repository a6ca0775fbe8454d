"""What the scenarios that compare a node with transformers have in common. They run in the environment of goldens.py."""

import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

sys.path.append(str(Path(__file__).resolve().parents[2] / "scripts"))
from harness.client import Client, Failure, HttpError, Json
from harness.nodes import EXACT, Node, synthesize

goldens: Any = import_module("goldens")
goldens.enter_environment()

# Long enough that only a hang reaches it.
TIMEOUT_S: Final = 1800


@contextmanager
def serving(*arguments: str | Path) -> Iterator[tuple[str, str]]:
    """Runs a node that computes in f32; yields its URL and its fabric address."""
    try:
        node = Node(*EXACT, "--no-pin", "--kv-tokens", "2048", *arguments, timeout_s=TIMEOUT_S)
    except Failure as failure:
        raise Refused(failure) from None
    with node:
        yield node.url, node.fabric


class Refused(Exception):
    """A node has not started, or has answered with an error."""


def post(url: str, body: Json) -> Any:
    try:
        text = Client(url, TIMEOUT_S).text(urlsplit(url).path, body)
    except HttpError as error:
        raise Refused(json.loads(error.text)["error"]["message"]) from None
    return json.loads(text) if text.startswith("{") else text


def served_logprobs(url: str, tokens: list[int], adapter: str | None = None) -> list[float]:
    """Of the tokens after the first."""
    body = {"model": adapter, "prompt": tokens, "max_tokens": 0, "echo": True, "logprobs": 0}
    logprobs: list[float] = post(f"{url}/v1/completions", body)["choices"][0]["logprobs"]["token_logprobs"][1:]
    return logprobs


def model_logprobs(model: Any, tokens: list[int]) -> list[float]:
    """The same, from a model of transformers."""
    torch = import_module("torch")
    with torch.no_grad():
        logits = model.eval()(input_ids=torch.tensor([tokens]), use_cache=False).logits[0, :-1].float()
    logprobs: list[float] = logits.log_softmax(-1).gather(1, torch.tensor(tokens[1:])[:, None])[:, 0].tolist()
    return logprobs


def largest_difference(found: list[float], expected: list[float]) -> float:
    return max(abs(a - b) for a, b in zip(found, expected, strict=True))


def randomize_adapter(model: Any, scale: float = 0.05, untrained: str = "no such module") -> None:
    """Stands in for training, which reaches no module whose name contains `untrained`."""
    torch = import_module("torch")
    generator = torch.Generator().manual_seed(0)
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if parameter.requires_grad and untrained not in name:
                parameter += scale * torch.randn(parameter.shape, generator=generator)


def write_tokenizer(model: Path, config: Json) -> None:
    """Adds the tokenizer that `distkv model synth` writes."""
    for file in synthesize(config).glob("tokenizer*"):
        (model / file.name).write_bytes(file.read_bytes())

"""Greedy completions with their logprobs, and how two runs of them differ."""

import json
import urllib.request

Scored = list[tuple[str, float]]


def complete(url: str, first: int, prompt_tokens: int, output_tokens: int) -> Scored:
    """Completes the prompt of the tokens from `first` on."""
    return complete_all(url, [first], prompt_tokens, output_tokens)[0]


def complete_all(url: str, firsts: list[int], prompt_tokens: int, output_tokens: int, **fields: str) -> list[Scored]:
    """Completes several such prompts in one request."""
    prompts = [list(range(first, first + prompt_tokens)) for first in firsts]
    body = {"prompt": prompts, "max_tokens": output_tokens, "temperature": 0, "ignore_eos": True, "logprobs": 0, **fields}
    with urllib.request.urlopen(f"{url}/v1/completions", json.dumps(body).encode()) as response:
        scored = [choice["logprobs"] for choice in json.load(response)["choices"]]
    return [list(zip(logprobs["tokens"], logprobs["token_logprobs"], strict=True)) for logprobs in scored]


def compare(found: list[Scored], expected: list[Scored]) -> tuple[int, float]:
    """The number of completions with the same tokens, and the largest difference of a logprob before tokens differ."""
    errors = [0.0]
    for own, other in zip(found, expected, strict=True):
        for (token, logprob), (other_token, other_logprob) in zip(own, other, strict=True):
            if token != other_token:
                break
            errors.append(abs(logprob - other_logprob))
    tokens = [[[token for token, _ in completion] for completion in run] for run in (found, expected)]
    return sum(own == other for own, other in zip(*tokens, strict=True)), max(errors)

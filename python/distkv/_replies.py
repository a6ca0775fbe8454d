"""Translates the replies of the HTTP API into vLLM's results."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from .lora.request import LoRARequest
from .outputs import CompletionOutput, Logprob, RequestOutput
from .sampling_params import SamplingParams

REPLACEMENT = "\ufffd"


def request_output(
    request_id: str, prompt: str | None, reply: dict[str, Any], params: SamplingParams, adapter: LoRARequest | None
) -> RequestOutput:
    """Its logprobs still need `name_tokens`."""
    # A chat has the prompt's details at the top level.
    details = {**reply["choices"][0], **reply}
    scored = details.get("prompt_logprobs")
    return RequestOutput(
        request_id,
        prompt,
        details["prompt_token_ids"],
        scored and [entry and {int(token): Logprob(**value) for token, value in entry.items()} for entry in scored],
        [_completion(choice, params, adapter) for choice in reply["choices"]],
        lora_request=adapter,
        num_cached_tokens=reply["usage"]["prompt_tokens_details"]["cached_tokens"],
    )


def _completion(choice: dict[str, Any], params: SamplingParams, adapter: LoRARequest | None) -> CompletionOutput:
    text = (choice["message"]["content"] or "") if "message" in choice else choice["text"]
    # vLLM omits a character that the output ends in the middle of.
    text = text if isinstance(choice["stop_reason"], str) else text.rstrip(REPLACEMENT)
    tokens, logprobs, total = choice["token_ids"], None, None
    if params.logprobs is not None:
        positions = list(zip(tokens, _positions(choice["logprobs"])))
        logprobs = [_ranked(token, own, top, params.logprobs) for token, (own, top) in positions]
        total = sum(own for _, (own, _) in positions)
    reasons = choice["finish_reason"], choice["stop_reason"]
    return CompletionOutput(
        choice["index"], text if params.detokenize else "", tokens, total, logprobs, *reasons, adapter
    )


def _positions(logprobs: dict[str, Any]) -> Iterator[tuple[float, dict[str, float]]]:
    """For each token, its logprob and the top logprobs."""
    if "content" not in logprobs:
        return ((own, top or {}) for own, top in zip(logprobs["token_logprobs"], logprobs["top_logprobs"]))
    entries = logprobs["content"]
    return ((entry["logprob"], {top["token"]: top["logprob"] for top in entry["top_logprobs"]}) for entry in entries)


def _ranked(token: int, own: float, top: dict[str, float], count: int) -> dict[int, Logprob]:
    """As in vLLM, the generated token comes first."""
    best = enumerate(sorted(top.items(), key=lambda item: -item[1])[:count], 1)
    return {token: Logprob(own), **{int(name.split(":")[1]): Logprob(value, rank) for rank, (name, value) in best}}


def scored(result: RequestOutput) -> list[tuple[Sequence[int], Sequence[dict[int, Logprob] | None]]]:
    """The prompt and each output, with their logprobs, if they have any."""
    outputs = [(output.token_ids, output.logprobs) for output in result.outputs if output.logprobs]
    return [*([(result.prompt_token_ids, result.prompt_logprobs)] if result.prompt_logprobs else []), *outputs]


def name_tokens(result: RequestOutput, token_bytes: Mapping[int, bytes]) -> None:
    """As in vLLM, a character of several tokens is the `decoded_token` of the last one, and the others have none."""

    def text(*tokens: int) -> str:
        return b"".join(token_bytes[token] for token in tokens).decode(errors="replace")

    for tokens, positions in scored(result):
        # The tokens since the last whole character.
        begun: list[int] = []
        for chosen, position in zip(tokens, positions):
            for token, logprob in (position or {}).items():
                own = text(token)
                whole = text(*begun, token) if own.endswith(REPLACEMENT) else own
                logprob.decoded_token = "" if whole.endswith(REPLACEMENT) else whole
            is_open = position is not None and text(*begun, chosen).endswith(REPLACEMENT)
            begun = [*begun[-2:], chosen] if is_open else []

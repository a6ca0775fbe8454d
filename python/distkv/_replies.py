"""Translates the replies of the HTTP API into vLLM's results."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from .lora.request import LoRARequest
from .outputs import CompletionOutput, Logprob, RequestOutput
from .sampling_params import SamplingParams


def request_output(
    request_id: str, prompt: str | None, reply: dict[str, Any], params: SamplingParams, adapter: LoRARequest | None
) -> RequestOutput:
    """The logprobs of generated tokens still lack their `decoded_token`."""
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

"""The options of generation."""

from __future__ import annotations

import copy
from dataclasses import dataclass
from typing import Any

from .errors import unsupported


@dataclass
class StructuredOutputsParams:
    """Constrains the output. Exactly one of the first five fields must be set."""

    json: str | dict[str, Any] | None = None
    regex: str | None = None
    choice: list[str] | None = None
    grammar: str | None = None
    json_object: bool | None = None
    disable_any_whitespace: bool = False
    disable_additional_properties: bool = False
    whitespace_pattern: str | None = None
    structural_tag: str | None = None

    def __post_init__(self) -> None:
        for name in ("whitespace_pattern", "structural_tag"):
            if getattr(self, name):
                raise unsupported(name, "DistKV's grammars do not have this option")
        given = [name for name, value in vars(self).items() if value is not None and value is not False]
        given = [name for name in given if not name.startswith("disable_")]
        if len(given) != 1:
            raise ValueError(f"StructuredOutputsParams needs exactly one constraint, but has {given}")


@dataclass
class SamplingParams:
    """The fields have the meaning that docs/api.md gives them. `None` for a sampling field selects the model's default.

    The fields from `logprob_token_ids` on are refused, unless they have their defaults.
    """

    n: int = 1
    presence_penalty: float = 0.0
    frequency_penalty: float = 0.0
    repetition_penalty: float | None = 1.0
    temperature: float | None = 1.0
    top_p: float | None = 1.0
    top_k: int | None = 0
    min_p: float | None = 0.0
    seed: int | None = None
    stop: str | list[str] | None = None
    stop_token_ids: list[int] | None = None
    ignore_eos: bool = False
    max_tokens: int | None = 16
    min_tokens: int = 0
    logprobs: int | None = None
    prompt_logprobs: int | None = None
    detokenize: bool = True
    skip_special_tokens: bool = True
    spaces_between_special_tokens: bool = True
    include_stop_str_in_output: bool = False
    structured_outputs: StructuredOutputsParams | None = None
    logit_bias: dict[int, float] | None = None
    skip_reading_prefix_cache: bool | None = None
    allowed_token_ids: list[int] | None = None
    bad_words: list[str] | None = None
    thinking_token_budget: int | None = None
    truncate_prompt_tokens: int | None = None
    logprob_token_ids: list[int] | None = None
    prompt_logprob_start: int | None = None
    prompt_logprob_token_ids: list[list[int]] | None = None
    repetition_detection: Any = None
    trace_decode_token_ids: list[int] | None = None
    watermarking: bool | None = None
    flat_logprobs: bool = False
    extra_args: dict[str, Any] | None = None

    def __post_init__(self) -> None:
        self.stop = [self.stop] if isinstance(self.stop, str) else list(self.stop or ())
        self.stop_token_ids, self.bad_words = list(self.stop_token_ids or ()), list(self.bad_words or ())
        self.logprobs = 1 if self.logprobs is True else self.logprobs
        self.prompt_logprobs = 1 if self.prompt_logprobs is True else self.prompt_logprobs
        if self.flat_logprobs:
            raise unsupported("flat_logprobs", "logprobs are a list with a dictionary for each token")
        if self.extra_args:
            raise unsupported("extra_args", "DistKV loads no plugins that could read them")

    def clone(self) -> SamplingParams:
        return copy.deepcopy(self)

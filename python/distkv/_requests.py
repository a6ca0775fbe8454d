"""Translates vLLM's arguments into the fields of the HTTP API."""

from __future__ import annotations

import base64
import dataclasses
import hashlib
import io
import json
import numbers
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from .errors import unsupported
from .pooling_params import PoolingParams
from .sampling_params import SamplingParams

COMPLETIONS, CHAT = "/v1/completions", "/v1/chat/completions"
PROMPT_KEYS = {"type", "prompt", "prompt_token_ids", "multi_modal_data", "mm_processor_kwargs", "cache_salt"}


def prompt_list(prompts: Any) -> Sequence[Any]:
    """A single prompt becomes a list of one."""
    if isinstance(prompts, (str, Mapping)):
        return [prompts]
    listed = prompts if isinstance(prompts, Sequence) else list(prompts)
    return [listed] if listed and isinstance(listed[0], numbers.Integral) else listed


def check_prompts(prompts: Sequence[Any]) -> None:
    """Finds a prompt of the wrong type, such as the NaN of an empty cell, before anything is computed."""
    for index, prompt in enumerate(prompts):
        content = text_or_tokens(prompt)
        is_list = isinstance(content, (list, tuple, range)) or getattr(content, "ndim", 0) == 1
        if not isinstance(content, str) and not (is_list and all(hasattr(it, "__index__") for it in content[:1])):
            expected = "a text, a list of token ids or a dictionary"
            raise TypeError(f"prompt {index}: a prompt is {expected}, not {content!r:.80}")


def for_each(name: str, value: Any, count: int) -> Sequence[Any]:
    """An argument may have one value for all prompts, or one for each."""
    if not isinstance(value, Sequence):
        return [value] * count
    if len(value) != count:
        raise ValueError(f"`{name}` has {len(value)} elements for {count} prompts")
    return value


def given(**fields: Any) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def tokenization(options: Mapping[str, Any] | None, truncate_prompt_tokens: int | None = None) -> dict[str, Any]:
    """As in vLLM, `truncation` and `max_length` are other names of `truncate_prompt_tokens`."""
    fields = {**given(truncate_prompt_tokens=truncate_prompt_tokens), **(options or {})}
    length = fields.pop("max_length", None)
    if fields.pop("truncation", False) not in (None, False, "do_not_truncate"):
        fields["truncate_prompt_tokens"] = -1 if length is None else length
    for name in fields:
        if name not in ("add_special_tokens", "truncate_prompt_tokens", "truncation_side"):
            raise unsupported(f"tokenization_kwargs[{name!r}]", "the node's tokenizer does not have this option")
    return fields


def pooling(params: PoolingParams) -> dict[str, Any]:
    extra = params.extra_kwargs or {}
    for name in extra.keys() - {"max_tokens_per_query", "max_tokens_per_doc", "instruction", "chat_template_kwargs"}:
        raise unsupported(f"extra_kwargs[{name!r}]", "DistKV loads no plugins that could read it")
    return given(use_activation=params.use_activation, dimensions=params.dimensions, **extra)


def derived_seed(seed: object, request_id: str) -> int | None:
    """The node's own seeds depend on the order in which requests arrive, so a script would not repeat its samples."""
    digest = hashlib.sha256(f"{seed} {request_id}".encode()).digest()
    return None if seed is None else int.from_bytes(digest[:7], "big")


def sampling(params: SamplingParams, route: str, default_seed: int | None) -> dict[str, Any]:
    # This also checks the fields that a script has assigned to.
    fields = given(**vars(dataclasses.replace(params, seed=default_seed if params.seed in (None, -1) else params.seed)))
    for name in ("detokenize", "spaces_between_special_tokens", "flat_logprobs"):
        del fields[name]
    if params.structured_outputs:
        fields["structured_outputs"] = given(**vars(params.structured_outputs))
    if params.logit_bias:
        # As in vLLM, where -inf is a common way to ban a token.
        fields["logit_bias"] = {str(token): min(max(bias, -100), 100) for token, bias in params.logit_bias.items()}
    if params.logprobs is not None and route == CHAT:
        fields.update(logprobs=True, top_logprobs=fields["logprobs"])
    fields.setdefault("max_tokens", -1)
    return {**fields, "raw_output": True, "return_token_ids": True, "return_tokens_as_token_ids": True}


def text_or_tokens(prompt: Any) -> Any:
    if not isinstance(prompt, Mapping):
        return prompt
    for name in prompt.keys() - PROMPT_KEYS:
        raise unsupported(name, "a prompt consists of text or token ids, and images")
    if "prompt_token_ids" not in prompt and "prompt" not in prompt:
        raise ValueError("a prompt needs `prompt` or `prompt_token_ids`")
    return prompt.get("prompt_token_ids", prompt.get("prompt"))


def completion(prompt: Any) -> tuple[str, dict[str, Any]]:
    """The route and the fields for one of `generate`'s prompts."""
    content, options = text_or_tokens(prompt), prompt if isinstance(prompt, Mapping) else {}
    fields = given(cache_salt=options.get("cache_salt"), mm_processor_kwargs=options.get("mm_processor_kwargs"))
    media = options.get("multi_modal_data") or {}
    for kind in media.keys() - {"image"}:
        raise unsupported(f"multi_modal_data[{kind!r}]", "DistKV takes only text and images")
    images = media.get("image", [])
    parts = [_image_part(image) for image in (images if isinstance(images, (list, tuple)) else [images])]
    if not parts:
        return COMPLETIONS, {**fields, "prompt": content}
    if not isinstance(content, str):
        raise unsupported("prompt_token_ids", "a prompt with images must be a text")
    # Only chats have images. The script has formatted the prompt, so the template is just that text.
    template = "{{ " + json.dumps(content, ensure_ascii=False) + " }}"
    messages = [{"role": "user", "content": parts}]
    return CHAT, {**fields, "messages": messages, "chat_template": template, "add_special_tokens": True}


def conversation(messages: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    def part(given: Any) -> Any:
        if isinstance(given, str):
            return {"type": "text", "text": given}
        return _image_part(given["image_pil"]) if "image_pil" in given else given

    def content(given: Any) -> Any:
        return [part(item) for item in given] if isinstance(given, (list, tuple)) else given

    return [{**message, "content": content(message.get("content"))} for message in messages]


def _image_part(image: Any) -> dict[str, Any]:
    if isinstance(image, str) and image.startswith(("data:", "http://", "https://", "file://")):
        return {"type": "image_url", "image_url": {"url": image}}
    if isinstance(image, (str, os.PathLike)):
        image = Path(image).read_bytes()
    elif hasattr(image, "save") and hasattr(image, "mode"):
        file = io.BytesIO()
        (image if image.mode in ("RGB", "RGBA") else image.convert("RGBA")).save(file, "PNG", compress_level=1)
        image = file.getvalue()
    elif not isinstance(image, bytes):
        raise unsupported("image", f"it must be one of Pillow, bytes, a path or a URL, not a {type(image).__name__}")
    # The node recognizes the format by the content.
    return {"type": "image_url", "image_url": {"url": "data:image/png;base64," + base64.b64encode(image).decode()}}

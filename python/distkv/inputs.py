"""The forms that a prompt can have."""

from __future__ import annotations

from typing import Any, TypedDict


class _Options(TypedDict, total=False):
    # Its key `image` has one image or a list. An image is one of Pillow, the bytes of a file, a path or a URL.
    multi_modal_data: dict[str, Any]
    mm_processor_kwargs: dict[str, Any]
    cache_salt: str


class TextPrompt(_Options):
    prompt: str


class TokensPrompt(_Options):
    prompt_token_ids: list[int]

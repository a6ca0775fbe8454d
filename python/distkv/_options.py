"""Turns the keyword arguments of `LLM` into options of `distkv serve`, which knows all of vLLM's."""

from __future__ import annotations

import dataclasses
import json
import os
from collections.abc import Mapping
from typing import Any

from .errors import unsupported

# The node's address and key are the business of this package.
RESERVED = (
    "host",
    "port",
    "uds",
    "listen",
    "headless",
    "ssl_certfile",
    "ssl_keyfile",
    "tls_cert",
    "tls_key",
    "no_model",
)
# vLLM's defaults for options that DistKV has no use for. A script may spell them out.
NEUTRAL: dict[str, Any] = {
    "additional_config": {},
    "allowed_local_media_path": "",
    "hf_token": True,
    "logits_processors": [],
}
# These take several values as separate words. Other lists are JSON.
WORD_LISTS = (
    "served_model_name",
    "allowed_media_domains",
    "lora_modules",
    "cudagraph_capture_sizes",
    "ignore_patterns",
)


def command_line(model: str, options: Mapping[str, Any]) -> list[str]:
    words, neutral = [], {**NEUTRAL, "tokenizer": model, "tokenizer_revision": options.get("revision") or "main"}
    for name, value in options.items():
        option = name.replace("_", "-")
        if value is None or (name in neutral and value == neutral[name]):
            continue
        if name in RESERVED:
            raise unsupported(name, "`LLM` starts a private node; for a server, run `distkv serve` and pass its `url`")
        if name == "hf_token":
            raise unsupported("hf_token=False", "the node always sends the token that is stored or in HF_TOKEN")
        if name == "enable_return_routed_experts" and value:
            raise unsupported(name, "only the HTTP API returns the experts")
        if isinstance(value, bool):
            words.append(f"--{option}" if value else f"--no-{option}")
        elif name in WORD_LISTS and isinstance(value, (list, tuple)):
            words += [f"--{option}", *map(str, value)] if value else []
        else:
            words.append(f"--{option}={_text(name, value)}")
    return [*words, f"--model={model}"]


def _text(name: str, value: object) -> str:
    if isinstance(value, (str, os.PathLike)):
        return os.fsdecode(value)
    if type(value).__module__ == "torch" and type(value).__name__ == "dtype":
        return str(value)[len("torch.") :]
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        value = {key: item for key, item in dataclasses.asdict(value).items() if item is not None}
    try:
        return json.dumps(value)
    except TypeError:
        raise unsupported(name, "the node is no Python program, so the value must be expressible in JSON") from None

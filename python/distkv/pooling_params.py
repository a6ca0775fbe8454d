"""The options of embeddings, classes and scores."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any


@dataclass
class PoolingParams:
    use_activation: bool | None = None
    dimensions: int | None = None
    # For scores: `max_tokens_per_query`, `max_tokens_per_doc`, `instruction` and `chat_template_kwargs`.
    extra_kwargs: dict[str, Any] | None = None

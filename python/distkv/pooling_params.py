"""The options of embeddings, classes and scores."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class PoolingParams:
    use_activation: bool | None = None
    dimensions: int | None = None

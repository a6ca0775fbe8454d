"""What scripts read of vLLM's engine and of its description of the model."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class ModelConfig:
    model: str
    served_model_name: str
    max_model_len: int
    vocab_size: int
    embedding_size: int

    def get_vocab_size(self) -> int:
        return self.vocab_size


@dataclass(frozen=True)
class Engine:
    model_config: ModelConfig

    def get_model_config(self) -> ModelConfig:
        return self.model_config

"""The node's tokenizer, with the most used methods of a tokenizer of transformers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from . import _requests
from ._http import Server
from .errors import unsupported


class Tokenizer:
    def __init__(self, server: Server, model: str) -> None:
        self._server, self._model = server, model

    def encode(self, text: str, add_special_tokens: bool = True) -> list[int]:
        return self._tokenize(prompt=text, add_special_tokens=add_special_tokens)

    def decode(self, token_ids: Sequence[int]) -> str:
        return str(self._server.call("/detokenize", {"model": self._model, "tokens": token_ids})["prompt"])

    def apply_chat_template(
        self,
        conversation: Sequence[Any],
        tools: Sequence[Mapping[str, Any]] | None = None,
        *,
        add_generation_prompt: bool = False,
        continue_final_message: bool = False,
        tokenize: bool = True,
        chat_template: str | None = None,
        **variables: Any,
    ) -> Any:
        """Token ids, or text without `tokenize`. A list of conversations gives a list of those."""
        for name in ("padding", "truncation", "max_length", "return_tensors", "return_dict"):
            if variables.pop(name, None):
                raise unsupported(name, "the result is the whole prompt, as text or as a list of token ids")

        def render(messages: Sequence[Mapping[str, Any]]) -> Any:
            tokens = self._tokenize(
                messages=_requests.conversation(messages),
                tools=tools,
                chat_template=chat_template,
                add_generation_prompt=add_generation_prompt,
                continue_final_message=continue_final_message,
                chat_template_kwargs=variables,
            )
            return tokens if tokenize else self.decode(tokens)

        is_one = not conversation or isinstance(conversation[0], Mapping)
        return render(conversation) if is_one else [render(messages) for messages in conversation]

    def _tokenize(self, **fields: Any) -> list[int]:
        return list(self._server.call("/tokenize", _requests.given(model=self._model, **fields))["tokens"])

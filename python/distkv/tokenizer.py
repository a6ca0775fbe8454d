"""The node's tokenizer, with the most used methods of a tokenizer of transformers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, Dict
from urllib.parse import quote

from . import _requests
from ._cluster import Cluster
from .errors import unsupported


class Encoding(Dict[str, Any]):
    @property
    def input_ids(self) -> Any:
        return self["input_ids"]


class Tokenizer:
    def __init__(self, cluster: Cluster) -> None:
        # The reference keeps the node running.
        self._cluster, self._server, self._model = cluster, cluster.server, cluster.model

    def __call__(self, text: str | Sequence[str], add_special_tokens: bool = True) -> Encoding:
        if isinstance(text, str):
            return Encoding(input_ids=self.encode(text, add_special_tokens))
        return Encoding(input_ids=[self.encode(one, add_special_tokens) for one in text])

    @cached_property
    def _info(self) -> dict[str, Any]:
        return dict(self._server.look_up(f"/tokenizer_info?model={quote(self._model)}"))

    @property
    def bos_token(self) -> str | None:
        return self._info["bos_token"] or None

    @property
    def eos_token(self) -> str | None:
        return self._info["eos_token"] or None

    @cached_property
    def bos_token_id(self) -> int | None:
        return self._id(self.bos_token)

    @cached_property
    def eos_token_id(self) -> int | None:
        return self._id(self.eos_token)

    def _id(self, special_token: str | None) -> int | None:
        return None if special_token is None else self.encode(special_token, add_special_tokens=False)[-1]

    def encode(self, text: str, add_special_tokens: bool = True) -> list[int]:
        return self._tokenize(prompt=text, add_special_tokens=add_special_tokens)

    def decode(self, token_ids: int | Sequence[int], skip_special_tokens: bool = False) -> str:
        tokens = token_ids if hasattr(token_ids, "__len__") else [token_ids]
        body = {"model": self._model, "tokens": tokens, "skip_special_tokens": skip_special_tokens}
        return str(self._server.look_up("/detokenize", body)["prompt"])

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
        return list(self._server.look_up("/tokenize", _requests.given(model=self._model, **fields))["tokens"])

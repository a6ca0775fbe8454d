"""The node's tokenizer, with the most used methods of a tokenizer of transformers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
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

    @property
    def attention_mask(self) -> Any:
        return self["attention_mask"]


class Tokenizer:
    """A copy that was pickled works in another process, for as long as the node runs."""

    def __init__(self, cluster: Cluster) -> None:
        # The reference keeps the node running.
        self._cluster, self._server, self.name_or_path = cluster, cluster.server, cluster.model
        self.truncation_side = "right"

    def __getstate__(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in ("_server", "name_or_path", "truncation_side")}

    def __call__(self, text: str | Sequence[str], *, add_special_tokens: bool = True, **options: Any) -> Encoding:
        options.pop("return_attention_mask", None)
        if isinstance(text, str):
            ids = self.encode(text, add_special_tokens, **options)
            return Encoding(input_ids=ids, attention_mask=[1] * len(ids))
        lists = [self.encode(one, add_special_tokens, **options) for one in text]
        return Encoding(input_ids=lists, attention_mask=[[1] * len(ids) for ids in lists])

    def __len__(self) -> int:
        return len(self._vocabulary["vocab"])

    @cached_property
    def _info(self) -> dict[str, Any]:
        return dict(self._server.look_up(f"/tokenizer_info?model={quote(self.name_or_path)}"))

    @cached_property
    def _vocabulary(self) -> dict[str, Any]:
        return dict(self._server.look_up(f"/tokenizer_info?vocab=true&model={quote(self.name_or_path)}"))

    @cached_property
    def _ids(self) -> dict[str, int]:
        return {token: index for index, token in enumerate(self._vocabulary["vocab"]) if token is not None}

    @property
    def vocab_size(self) -> int:
        return len(self)

    @property
    def model_max_length(self) -> int:
        return int(self._info["model_max_length"])

    @property
    def chat_template(self) -> str | None:
        return self._info["chat_template"] or None

    @property
    def all_special_ids(self) -> list[int]:
        return list(self._vocabulary["special_ids"])

    @property
    def all_special_tokens(self) -> list[str]:
        return list(self.convert_ids_to_tokens(self.all_special_ids))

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

    @cached_property
    def pad_token(self) -> str | None:
        """A script may assign it, as it may `pad_token_id`."""
        return self._info["pad_token"] or None

    @cached_property
    def pad_token_id(self) -> int | None:
        return self._id(self.pad_token)

    @property
    def unk_token(self) -> str | None:
        return self._info["unk_token"] or None

    @cached_property
    def unk_token_id(self) -> int | None:
        return self._id(self.unk_token)

    @property
    def special_tokens_map(self) -> dict[str, str]:
        names = ("bos_token", "eos_token", "unk_token", "pad_token")
        return {name: getattr(self, name) for name in names if getattr(self, name)}

    def _id(self, special_token: str | None) -> int | None:
        return None if special_token is None else self.encode(special_token, add_special_tokens=False)[-1]

    def encode(
        self,
        text: str,
        add_special_tokens: bool = True,
        *,
        truncation: bool | str | None = None,
        max_length: int | None = None,
        **options: Any,
    ) -> list[int]:
        """As in transformers, truncation spares the special tokens, and `max_length` alone asks for it."""
        for name in (name for name, value in options.items() if value):
            raise unsupported(name, "the result is a list of token ids")
        ids = self._tokenize(prompt=text, add_special_tokens=add_special_tokens)
        truncates = max_length is not None if truncation is None else truncation not in (False, "do_not_truncate")
        excess = len(ids) - (self.model_max_length if max_length is None else max_length) if truncates else 0
        if excess <= 0:
            return ids
        plain = self._tokenize(prompt=text, add_special_tokens=False) if add_special_tokens else ids
        start = next(at for at in range(len(ids) + 1) if ids[at : at + len(plain)] == plain)
        kept = plain[excess:] if self.truncation_side == "left" else plain[:-excess]
        return ids[:start] + kept + ids[start + len(plain) :]

    def decode(self, token_ids: int | Sequence[int], skip_special_tokens: bool = False, **options: Any) -> str:
        for name in (name for name, value in options.items() if value):
            raise unsupported(name, "the text is returned as the tokens spell it")
        tokens = token_ids if hasattr(token_ids, "__len__") else [token_ids]
        body = {"model": self.name_or_path, "tokens": tokens, "skip_special_tokens": skip_special_tokens}
        return str(self._server.look_up("/detokenize", body)["prompt"])

    def batch_decode(
        self, sequences: Iterable[int | Sequence[int]], skip_special_tokens: bool = False, **options: Any
    ) -> list[str]:
        return [self.decode(tokens, skip_special_tokens, **options) for tokens in sequences]

    def tokenize(self, text: str, add_special_tokens: bool = False) -> list[str]:
        return list(self.convert_ids_to_tokens(self.encode(text, add_special_tokens)))

    def get_vocab(self) -> dict[str, int]:
        return dict(self._ids)

    def convert_tokens_to_ids(self, tokens: str | Iterable[str]) -> Any:
        """`None` stands for a string that is no token."""
        return self._ids.get(tokens) if isinstance(tokens, str) else [self._ids.get(token) for token in tokens]

    def convert_ids_to_tokens(self, ids: Any, skip_special_tokens: bool = False) -> Any:
        strings = self._vocabulary["vocab"]
        if not hasattr(ids, "__len__"):
            return strings[ids] if 0 <= ids < len(strings) else None
        skipped = set(self.all_special_ids if skip_special_tokens else ())
        return [self.convert_ids_to_tokens(int(one)) for one in ids if int(one) not in skipped]

    def convert_tokens_to_string(self, tokens: Iterable[str]) -> str:
        return self.decode(self.convert_tokens_to_ids(list(tokens)))

    def apply_chat_template(
        self,
        conversation: Sequence[Any],
        tools: Sequence[Mapping[str, Any]] | None = None,
        *,
        add_generation_prompt: bool = False,
        continue_final_message: bool = False,
        tokenize: bool = True,
        chat_template: str | None = None,
        return_dict: bool = False,
        **variables: Any,
    ) -> Any:
        """Token ids, or text without `tokenize`. A list of conversations gives a list of those."""
        for name in ("padding", "truncation", "max_length", "return_tensors"):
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
        rendered = render(conversation) if is_one else [render(messages) for messages in conversation]
        if not (return_dict and tokenize):
            return rendered
        mask = [1] * len(rendered) if is_one else [[1] * len(ids) for ids in rendered]
        return Encoding(input_ids=rendered, attention_mask=mask)

    def _tokenize(self, **fields: Any) -> list[int]:
        return list(self._server.look_up("/tokenize", _requests.given(model=self.name_or_path, **fields))["tokens"])

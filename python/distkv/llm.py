"""The class `LLM`."""

from __future__ import annotations

import array
import base64
import itertools
import os
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from . import _replies, _requests
from ._cluster import Cluster
from ._http import Connection
from ._progress import progress
from ._requests import CHAT, for_each, given
from .config import Engine, ModelConfig
from .errors import DistKVError, NodeError, RequestError, unsupported
from .inputs import TextPrompt, TokensPrompt
from .lora.request import LoRARequest
from .outputs import (
    ClassificationOutput,
    ClassificationRequestOutput,
    EmbeddingOutput,
    EmbeddingRequestOutput,
    RequestOutput,
    ScoringOutput,
    ScoringRequestOutput,
)
from .pooling_params import PoolingParams
from .sampling_params import SamplingParams
from .tokenizer import Tokenizer

if TYPE_CHECKING:
    from typing_extensions import Self, TypeAlias

    Prompt: TypeAlias = str | Sequence[int] | TextPrompt | TokensPrompt
    Conversation: TypeAlias = Sequence[Mapping[str, Any]]
    Adapters: TypeAlias = LoRARequest | Sequence[LoRARequest | None] | None
    Bar: TypeAlias = bool | Callable[..., Any]

# Inputs per request for embeddings, classes and scores.
POOLED_INPUTS = 32


class LLM:
    """Starts a node for `model`, or uses the cluster at `url`, with `service_tier="flex"` in the background.

    Other keyword arguments are options of vLLM or of `distkv serve`, with underscores for dashes. The node ends with
    `close`, when this object is deleted, or with the script.

    Under a launcher such as `srun` or `mpirun`, all ranks form one cluster, and only rank 0 returns from this call. The
    other ranks compute for it until it ends, and then exit. With `independent=True`, each rank gets a node of its own
    instead, for a script that divides its prompts by rank.
    """

    def __init__(self, model: str | os.PathLike[str] | None = None, *, url: str | None = None, **options: Any) -> None:
        self._cluster = Cluster(None if model is None else os.fspath(model), url, options)
        self._ids = map(str, itertools.count())
        self._token_bytes: dict[int, bytes] = {}

    def close(self) -> None:
        """Stops the node that this object has started, and waits until its memory is free."""
        self._cluster.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def get_tokenizer(self) -> Tokenizer:
        return Tokenizer(self._cluster)

    @cached_property
    def model_config(self) -> ModelConfig:
        name, server = self._cluster.model, self._cluster.server
        root = next((it["root"] for it in server.call("/v1/models")["data"] if it["id"] == name), None)
        info = server.look_up(f"/tokenizer_info?model={quote(name)}")
        return ModelConfig(root or name, name, info["model_max_length"], info["vocab_size"], info["embedding_size"])

    @property
    def llm_engine(self) -> Engine:
        return Engine(self.model_config)

    def get_default_sampling_params(self) -> SamplingParams:
        """Its sampling fields are `None`, which leaves them to the model's `generation_config.json`."""
        return SamplingParams(temperature=None, top_p=None, top_k=None, min_p=None, repetition_penalty=None)

    def reset_prefix_cache(self) -> bool:
        self._cluster.server.call("/reset_prefix_cache", {})
        return True

    def generate(
        self,
        prompts: Prompt | Sequence[Prompt],
        sampling_params: SamplingParams | Sequence[SamplingParams] | None = None,
        *,
        use_tqdm: Bar = True,
        lora_request: Adapters = None,
        priority: int | Sequence[int] | None = None,
        tokenization_kwargs: dict[str, Any] | None = None,
        mm_processor_kwargs: dict[str, Any] | None = None,
    ) -> list[RequestOutput]:
        """Continues each prompt. The results are in the order of the prompts."""
        listed = _requests.prompt_list(prompts)
        _requests.check_prompts(listed)
        common = {**_requests.tokenization(tokenization_kwargs), **given(mm_processor_kwargs=mm_processor_kwargs)}

        def request(index: int) -> tuple[str, dict[str, Any], str | None]:
            prompt = listed[index]
            route, fields = _requests.completion(prompt)
            text = prompt.get("prompt") if isinstance(prompt, Mapping) else prompt
            return route, {**fields, **common}, text if isinstance(text, str) else None

        return self._generate(request, len(listed), sampling_params, use_tqdm, lora_request, priority)

    def chat(
        self,
        messages: Conversation | Sequence[Conversation],
        sampling_params: SamplingParams | Sequence[SamplingParams] | None = None,
        use_tqdm: Bar = True,
        lora_request: Adapters = None,
        priority: int | Sequence[int] | None = None,
        chat_template: str | None = None,
        chat_template_content_format: str = "auto",
        add_generation_prompt: bool = True,
        continue_final_message: bool = False,
        tools: list[dict[str, Any]] | None = None,
        chat_template_kwargs: dict[str, Any] | None = None,
        tokenization_kwargs: dict[str, Any] | None = None,
        mm_processor_kwargs: dict[str, Any] | None = None,
    ) -> list[RequestOutput]:
        """Answers one conversation, or each of a list. As in vLLM, reasoning and tool calls stay in the text."""
        if chat_template_content_format not in ("auto", "string"):
            raise unsupported("chat_template_content_format", "text is given to a template as a string")
        listed: Sequence[Any] = [messages] if messages and isinstance(messages[0], Mapping) else messages
        for index, conversation in enumerate(listed):
            if not isinstance(conversation, Sequence) or not all(isinstance(it, Mapping) for it in conversation):
                raise TypeError(f"conversation {index}: a conversation is a list of dictionaries")
        common = given(
            chat_template=chat_template,
            add_generation_prompt=add_generation_prompt,
            continue_final_message=continue_final_message,
            tools=tools,
            chat_template_kwargs=chat_template_kwargs,
            mm_processor_kwargs=mm_processor_kwargs,
            **_requests.tokenization(tokenization_kwargs),
        )
        variables = chat_template_kwargs or {}
        if (tools or variables.get("tools") or variables.get("enable_thinking")) and self._has_special_markers:
            common["skip_special_tokens"] = False

        def request(index: int) -> tuple[str, dict[str, Any], str | None]:
            return CHAT, {**common, "messages": _requests.conversation(listed[index])}, None

        return self._generate(request, len(listed), sampling_params, use_tqdm, lora_request, priority)

    def embed(
        self,
        prompts: Prompt | Sequence[Prompt],
        *,
        use_tqdm: Bar = True,
        pooling_params: PoolingParams | Sequence[PoolingParams] | None = None,
        lora_request: Adapters = None,
        truncate_prompt_tokens: int | None = None,
        tokenization_kwargs: dict[str, Any] | None = None,
        cache_salt: str | None = None,
    ) -> list[EmbeddingRequestOutput]:
        def read(entry: dict[str, Any]) -> EmbeddingRequestOutput:
            vector = array.array("f", base64.b64decode(entry["embedding"])).tolist()
            return EmbeddingRequestOutput(next(self._ids), EmbeddingOutput(vector))

        tokenization = _requests.tokenization(tokenization_kwargs, truncate_prompt_tokens)
        common = given(encoding_format="base64", cache_salt=cache_salt, **tokenization)
        inputs = {"input": _inputs(prompts)}
        return self._pool("/v1/embeddings", inputs, common, read, pooling_params, use_tqdm, lora_request)

    def classify(
        self,
        prompts: Prompt | Sequence[Prompt],
        *,
        pooling_params: PoolingParams | Sequence[PoolingParams] | None = None,
        use_tqdm: Bar = True,
        lora_request: Adapters = None,
        truncate_prompt_tokens: int | None = None,
        tokenization_kwargs: dict[str, Any] | None = None,
        cache_salt: str | None = None,
    ) -> list[ClassificationRequestOutput]:
        def read(entry: dict[str, Any]) -> ClassificationRequestOutput:
            return ClassificationRequestOutput(next(self._ids), ClassificationOutput(entry["probs"]))

        tokenization = _requests.tokenization(tokenization_kwargs, truncate_prompt_tokens)
        common = given(cache_salt=cache_salt, **tokenization)
        return self._pool(
            "/classify", {"input": _inputs(prompts)}, common, read, pooling_params, use_tqdm, lora_request
        )

    def score(
        self,
        data_1: str | Sequence[str],
        data_2: str | Sequence[str],
        /,
        *,
        use_tqdm: Bar = True,
        pooling_params: PoolingParams | None = None,
        lora_request: Adapters = None,
        truncate_prompt_tokens: int | None = None,
        tokenization_kwargs: dict[str, Any] | None = None,
        chat_template: str | None = None,
        cache_salt: str | None = None,
    ) -> list[ScoringRequestOutput]:
        """Scores one text against each of `data_2`, or the pairs of two lists."""

        def read(entry: dict[str, Any]) -> ScoringRequestOutput:
            return ScoringRequestOutput(next(self._ids), ScoringOutput(entry["score"]))

        queries, documents = _inputs(data_1), _inputs(data_2)
        pairs = {
            "queries": for_each("data_1", queries * len(documents) if len(queries) == 1 else queries, len(documents)),
            "documents": documents,
        }
        tokenization = _requests.tokenization(tokenization_kwargs, truncate_prompt_tokens)
        common = given(cache_salt=cache_salt, chat_template=chat_template, **tokenization)
        return self._pool("/v1/score", pairs, common, read, pooling_params, use_tqdm, lora_request)

    def _generate(
        self,
        request: Callable[[int], tuple[str, dict[str, Any], str | None]],
        count: int,
        sampling_params: SamplingParams | Sequence[SamplingParams] | None,
        use_tqdm: Bar,
        lora_request: Adapters,
        priority: int | Sequence[int] | None,
    ) -> list[RequestOutput]:
        """`request` gives a prompt's route, fields and text. It is called only when the prompt is sent."""
        defaults = self.get_default_sampling_params()
        all_params = for_each("sampling_params", defaults if sampling_params is None else sampling_params, count)
        adapters, priorities = for_each("lora_request", lora_request, count), for_each("priority", priority, count)
        choices = max([1, *(params.n for params in all_params)])
        if choices > (self._cluster.most_choices or choices):
            raise ValueError(f"`n` is {choices}, but `max_num_queued_reqs` is only {self._cluster.most_choices}")
        self._cluster.load(adapters)
        ids, results = list(itertools.islice(self._ids, count)), {}

        async def job(connection: Connection, index: int) -> None:
            (route, fields, text), params, adapter = request(index), all_params[index], adapters[index]
            model = adapter.lora_name if adapter else self._cluster.model
            sampling = _requests.sampling(params, route, _requests.derived_seed(self._cluster.seed, ids[index]))
            order = given(priority=priorities[index], service_tier=self._cluster.service_tier)
            body = {**sampling, **fields, **given(model=model), **order}
            try:
                reply = await _within_context(connection, route, body)
            except RequestError as error:
                raise RequestError(f"prompt {index}: {error}", error.code) from None
            result = _replies.request_output(ids[index], text, reply, params, adapter)
            if route == CHAT and text is None:
                result.prompt = await self._decode(connection, result.prompt_token_ids)
            if params.detokenize:
                await self._name_tokens(connection, result)
            results[index] = result
            advance(1)

        try:
            with progress(use_tqdm, count) as advance:
                self._cluster.run(job, count, self._cluster.sequences // choices)
        except DistKVError as error:
            error.outputs = [results.get(index) for index in range(count)]
            raise
        return [results[index] for index in range(count)]

    async def _decode(self, connection: Connection, tokens: list[int]) -> str:
        return str((await connection.call("/detokenize", {"model": self._cluster.model, "tokens": tokens}))["prompt"])

    async def _name_tokens(self, connection: Connection, result: RequestOutput) -> None:
        positions = (position for _, positions in _replies.scored(result) for position in positions)
        if new := list({token for position in positions for token in position or () if token not in self._token_bytes}):
            body = {"model": self._cluster.model, "tokens": new, "separately": True}
            if (lists := (await connection.call("/detokenize", body)).get("bytes")) is None:
                raise NodeError("logprobs need a node of the same release as this package")
            self._token_bytes.update(zip(new, map(bytes, lists)))
        _replies.name_tokens(result, self._token_bytes)

    @cached_property
    def _has_special_markers(self) -> bool:
        """Gemma 4 marks its reasoning and its calls with special tokens."""
        tokenizer = self.get_tokenizer()
        return not tokenizer.decode(tokenizer.encode("<|channel>", add_special_tokens=False), skip_special_tokens=True)

    def _pool(
        self,
        route: str,
        inputs: Mapping[str, Sequence[Any]],
        common: dict[str, Any],
        read: Callable[[dict[str, Any]], Any],
        pooling_params: PoolingParams | Sequence[PoolingParams] | None,
        use_tqdm: Bar,
        lora_request: Adapters,
    ) -> list[Any]:
        """`inputs` has the request's fields with an element for each input. `read` converts an entry of the reply."""
        first = next(iter(inputs.values()))
        all_params = for_each("pooling_params", pooling_params or PoolingParams(), len(first))
        adapters = for_each("lora_request", lora_request, len(first))
        self._cluster.load(adapters)

        def kind(index: int) -> object:
            return index // POOLED_INPUTS, all_params[index], adapters[index], isinstance(first[index], str)

        batches = [list(indices) for _, indices in itertools.groupby(range(len(first)), kind)]
        results = {}

        async def job(connection: Connection, number: int) -> None:
            batch = batches[number]
            params, adapter = all_params[batch[0]], adapters[batch[0]]
            body = {name: [values[index] for index in batch] for name, values in inputs.items()}
            fields = given(model=adapter.lora_name if adapter else self._cluster.model, **_requests.pooling(params))
            try:
                tier = given(service_tier=self._cluster.service_tier)
                reply = await connection.call(route, {**body, **common, **fields, **tier})
            except RequestError as error:
                raise RequestError(f"prompts {batch[0]} to {batch[-1]}: {error}", error.code) from None
            results.update({batch[entry["index"]]: read(entry) for entry in reply["data"]})
            advance(len(batch))

        with progress(use_tqdm, len(first)) as advance:
            self._cluster.run(job, len(batches), self._cluster.sequences // POOLED_INPUTS)
        return [results[index] for index in range(len(first))]


def _inputs(prompts: Any) -> list[Any]:
    listed = _requests.prompt_list(prompts)
    _requests.check_prompts(listed)
    for prompt in listed:
        for name in prompt.keys() & {"multi_modal_data", "cache_salt"} if isinstance(prompt, Mapping) else ():
            raise unsupported(name, "the prompt of an embedding, a class or a score is only text or token ids")
    return [_requests.text_or_tokens(prompt) for prompt in listed]


async def _within_context(connection: Connection, route: str, body: dict[str, Any]) -> Any:
    """The HTTP API refuses a `max_tokens` that exceeds the context. vLLM's `LLM` generates what fits."""
    try:
        return await connection.call(route, body)
    except RequestError as error:
        if error.code != "context_length_exceeded" or body["max_tokens"] == -1:
            raise
    return await connection.call(route, {**body, "max_tokens": -1})

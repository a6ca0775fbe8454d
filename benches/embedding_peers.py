"""The peers of benches/embedding. Each computes all-MiniLM-L6-v2 in f32, in this process."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
# The same weights, as an ONNX graph.
ONNX_MODEL = "Xenova/all-MiniLM-L6-v2"
MAX_TOKENS = 256
# The batch sizes to try, in tokens.
BATCH_TOKENS = (256, 1024)

Embed = Callable[[list[str]], Any]
# Token ids and an attention mask, both [texts, tokens], become hidden states.
Forward = Callable[[Any, Any], Any]


class Setup(NamedTuple):
    """One way to run a peer."""

    peer: str
    settings: str
    embed: Embed


def tokenizer() -> Any:
    loaded = import_module("tokenizers").Tokenizer.from_pretrained(MODEL)
    loaded.no_padding()
    loaded.enable_truncation(MAX_TOKENS)
    return loaded


def in_batches(forwards: list[Forward], batch_tokens: int, encoder: Any, texts: list[str]) -> Any:
    """Sorts all texts by length, which leaves almost no padding, and deals the batches to a thread per forward pass."""
    np = import_module("numpy")
    ids = [encoding.ids for encoding in encoder.encode_batch_fast(texts)]
    order, batches = sorted(range(len(ids)), key=lambda index: -len(ids[index])), []
    while order:
        count = max(1, batch_tokens // len(ids[order[0]]))
        batches.append(order[:count])
        order = order[count:]
    vectors, waiting = [None] * len(texts), iter(batches)

    def work(forward: Forward) -> None:
        for batch in waiting:
            tokens = np.zeros((len(batch), len(ids[batch[0]])), np.int64)
            for row, index in enumerate(batch):
                tokens[row, : len(ids[index])] = ids[index]
            mask = (tokens != 0).astype(np.int64)
            sums = (mask[:, None, :].astype(np.float32) @ forward(tokens, mask))[:, 0]
            for index, vector in zip(batch, sums / np.linalg.norm(sums, axis=1, keepdims=True), strict=True):
                vectors[index] = vector

    with ThreadPoolExecutor(len(forwards)) as pool:
        list(pool.map(work, forwards))
    return np.stack(vectors)


def feed(tokens: Any, mask: Any) -> dict[str, Any]:
    return {"input_ids": tokens, "attention_mask": mask, "token_type_ids": tokens * 0}


def onnx_runtime(graph: Path, threads: int, streams: int) -> list[Forward]:
    library = import_module("onnxruntime")
    options = library.SessionOptions()
    options.intra_op_num_threads = threads
    # Idle threads would otherwise keep spinning while the next program is measured.
    options.add_session_config_entry("session.force_spinning_stop", "1")
    session = library.InferenceSession(graph, options, ["CPUExecutionProvider"])
    return [lambda tokens, mask: session.run(None, feed(tokens, mask))[0]] * streams


def openvino(graph: Path, threads: int, streams: int) -> list[Forward]:
    settings = {"INFERENCE_PRECISION_HINT": "f32", "NUM_STREAMS": streams, "INFERENCE_NUM_THREADS": threads * streams}
    model = import_module("openvino").Core().compile_model(graph, "CPU", settings)

    def forward(request: Any, tokens: Any, mask: Any) -> Any:
        return request.infer(feed(tokens, mask), share_outputs=True)[0]

    return [partial(forward, model.create_infer_request()) for _ in range(streams)]


def ctranslate2(folder: Path, threads: int, streams: int) -> list[Forward]:
    encoder = import_module("ctranslate2").Encoder(
        str(folder), compute_type="float32", intra_threads=threads, inter_threads=streams
    )

    def forward(tokens: Any, mask: Any) -> Any:
        rows = [row[:length].tolist() for row, length in zip(tokens, mask.sum(axis=1), strict=True)]
        return import_module("numpy").array(encoder.forward_batch(rows).last_hidden_state)

    return [forward] * streams


def sentence_transformers(model: Any, batch_tokens: int, texts: list[str]) -> Any:
    return model.encode(texts, batch_size=max(1, batch_tokens * 4 * len(texts) // sum(map(len, texts))))


def setups(cores: int, cache: Path) -> Iterator[Setup]:
    """Every peer with each batch size, and with one stream on all cores or one on each."""
    import_module("torch").set_num_threads(cores)
    model = import_module("sentence_transformers").SentenceTransformer(MODEL, device="cpu")
    for tokens in BATCH_TOKENS:
        yield Setup("sentence-transformers", f"{tokens} tokens", partial(sentence_transformers, model, tokens))
    graph = Path(import_module("huggingface_hub").hf_hub_download(ONNX_MODEL, "onnx/model.onnx"))
    fused, converted, encoder = cache / "fused.onnx", cache / "ctranslate2", tokenizer()
    if not fused.exists():
        optimizer = import_module("onnxruntime.transformers.optimizer")
        optimizer.optimize_model(str(graph), "bert", num_heads=12, hidden_size=384).save_model_to_file(str(fused))
    if not converted.exists():
        import_module("ctranslate2.converters").TransformersConverter(MODEL).convert(str(converted))
    for peer, variant, load, path in [
        ("onnxruntime", "", onnx_runtime, graph),
        ("onnxruntime", "fused, ", onnx_runtime, fused),
        ("openvino", "", openvino, graph),
        ("ctranslate2", "", ctranslate2, converted),
    ]:
        for threads, streams in {(cores, 1), (1, cores)}:
            forwards = load(path, threads, streams)
            for tokens in BATCH_TOKENS:
                settings = f"{variant}{streams} x {threads} threads, {tokens} tokens"
                yield Setup(peer, settings, partial(in_batches, forwards, tokens, encoder))

#!/usr/bin/env python3
"""Writes tests/golden/encoders/: what sentence-transformers computes with small seeded encoders of every family, and
with published ones. Uses the environment of goldens.py.
"""

import json
import tempfile
from importlib import import_module
from pathlib import Path
from typing import Any, Final

goldens: Any = import_module("goldens")

HIDDEN: Final = 64
PROMPT: Final[dict[str, Any]] = {"prompts": {"query": "find: "}, "default_prompt_name": "query"}
# The longest text is truncated. It spans several tiles of queries and keys, and all buckets of relative positions.
TEXTS: Final = ["a", "The Mill stands", "by [PAD] the River, \u4e2d", "clouds drift over the hills. " * 7]
PAIRS: Final = [("a", "b"), ("where is the mill", "by the river"), (TEXTS[3], "why"), (TEXTS[3] + "now", TEXTS[3])]
MAX_TOKENS: Final = 150
ALL_MODES: Final = ["lasttoken", "cls", "weightedmean", "max", "mean_sqrt_len_tokens", "mean"]
SIZES: Final = {
    "hidden_size": HIDDEN, "intermediate_size": 96, "num_hidden_layers": 2, "num_attention_heads": 2, "vocab_size": 64,
    "max_position_embeddings": 160, "pad_token_id": 1, "bos_token_id": 0, "eos_token_id": 2,
}
FAMILIES: Final[dict[str, dict[str, Any]]] = {
    "bert": {},
    "roberta": {"type_vocab_size": 1, "hidden_act": "gelu_new", "num_attention_heads": 1},
    "xlm-roberta": {"type_vocab_size": 1, "hidden_act": "relu", "num_attention_heads": 4},
    "mpnet": {},
    "nomic_bert": {"head_dim": 128},
    "modernbert": {
        "local_attention": 20, "global_attn_every_n_layers": 2, "num_hidden_layers": 3, "cls_token_id": 0,
        "sep_token_id": 2,
    },
    "gemma3_text": {
        "use_bidirectional_attention": True, "num_key_value_heads": 1, "head_dim": 256, "sliding_window": 24,
        "layer_types": ["sliding_attention", "full_attention"], "query_pre_attn_scalar": 1024,
    },
}

PUBLISHED: Final = [
    "sentence-transformers/all-MiniLM-L6-v2",
    "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2",
    "sentence-transformers/all-mpnet-base-v2",
    "intfloat/e5-small-v2",
]
RERANKER: Final = "cross-encoder/ms-marco-MiniLM-L6-v2"
MILL: Final = "The old mill stands by the river, and its wheel has not turned since the flood of 1927. "
PUBLISHED_TEXTS: Final = [
    "",
    "  Where does the mill stand?\n",
    "Die alte Mühle steht am Fluss; ihr Rad dreht sich seit dem Hochwasser nicht mehr. Ça, c'est sûr!",
    "古い水車小屋は川のそばにある。那座旧磨坊在河边。",
    "Старая мельница стоит у реки. الطاحونة القديمة بجانب النهر 🙂",
    "fn main() { println!(\"naïve\\tcafé\"); } // [SEP] </s> <pad> 3.14159",
    MILL * 5,
    MILL * 20 + "Nobody has repaired it. " * 30,
]


def toy_tokenizer(kind: str) -> Any:
    """One token for each lower-case letter, with BERT's template or RoBERTa's."""
    tokenizers = import_module("tokenizers")
    specials, letters = ["[CLS]", "[PAD]", "[SEP]", "[UNK]"], "abcdefghijklmnopqrstuvwxyz"
    vocabulary = [*specials, *letters, *("##" + letter for letter in letters), *".,:"]
    inner = tokenizers.Tokenizer(tokenizers.models.WordPiece({token: id for id, token in enumerate(vocabulary)}))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.BertPreTokenizer()
    inner.decoder = tokenizers.decoders.WordPiece()
    inner.add_special_tokens(specials)
    has_types = kind in ("bert", "nomic_bert")
    processor = tokenizers.processors.BertProcessing if has_types else tokenizers.processors.RobertaProcessing
    inner.post_processor = processor(("[SEP]", 2), ("[CLS]", 0))
    return import_module("transformers").PreTrainedTokenizerFast(
        tokenizer_object=inner, cls_token="[CLS]", pad_token="[PAD]", sep_token="[SEP]", model_max_length=MAX_TOKENS,
        model_input_names=["input_ids", "attention_mask", *(["token_type_ids"] if has_types else [])],
    )


def seeded(name: str, shape: list[int]) -> Any:
    """crates/model/tests/encoders/golden.rs computes the same."""
    np = import_module("numpy")
    with np.errstate(over="ignore"):
        index = np.uint64(goldens.fnv1a64(name)) + np.arange(int(np.prod(shape)), dtype=np.uint64)
    uniform = (goldens.splitmix64(index) >> np.uint64(40)).astype(np.float32) * np.float32(2.0**-23) - np.float32(1)
    base, amplitude = (0, 0.2) if name.endswith(".bias") else (1, 0.5) if len(shape) == 1 else (0, (6 / shape[1]) ** 0.5)
    return (np.float32(base) + np.float32(amplitude) * uniform).reshape(shape)


def save_base(folder: Path, kind: str, head: str, fields: dict[str, Any]) -> None:
    transformers = import_module("transformers")
    config = transformers.AutoConfig.for_model(kind, **{**SIZES, **FAMILIES[kind], **fields})
    getattr(transformers, head).from_config(config).save_pretrained(folder)
    toy_tokenizer(kind).save_pretrained(folder)


def reseed(folder: Path, edits: dict[str, Any]) -> dict[str, Any]:
    """Gives the model in `folder` seeded weights, and replaces the files in `edits`. Returns its description."""
    safetensors = import_module("safetensors.numpy")
    tensors = {}
    for path in sorted(folder.rglob("*.safetensors")):
        shapes = {name: list(tensor.shape) for name, tensor in safetensors.load_file(path).items()}
        safetensors.save_file({name: seeded(name, shape) for name, shape in shapes.items()}, path, {"format": "pt"})
        tensors[str(path.relative_to(folder))] = shapes
    for name, content in edits.items():
        (folder / name).write_text(json.dumps(content))
    files = {str(path.relative_to(folder)): json.loads(path.read_text()) for path in sorted(folder.rglob("*.json"))}
    return {"files": files, "tensors": tensors}


def embedder(kind: str, after: list[Any], edits: dict[str, Any] | None = None, **options: Any) -> dict[str, Any]:
    library = import_module("sentence_transformers")
    modules = import_module("sentence_transformers.sentence_transformer.modules")
    with tempfile.TemporaryDirectory() as folder:
        base, saved = Path(folder, "base"), Path(folder, "saved")
        save_base(base, kind, "AutoModel", {})
        stack = [modules.Transformer(str(base)), *after]
        library.SentenceTransformer(modules=stack, device="cpu", **options).save(str(saved), create_model_card=False)
        description = reseed(saved, edits or {})
        vectors = library.SentenceTransformer(str(saved), device="cpu").encode(TEXTS)
    return {**description, "texts": [[text] for text in TEXTS], "outputs": rounded(vectors)}


def classifier(kind: str, **fields: Any) -> dict[str, Any]:
    library = import_module("sentence_transformers")
    with tempfile.TemporaryDirectory() as folder:
        base, saved = Path(folder, "base"), Path(folder, "saved")
        save_base(base, kind, "AutoModelForSequenceClassification", {"num_labels": 3, **fields})
        library.CrossEncoder(str(base), device="cpu").save(str(saved), create_model_card=False)
        description = reseed(saved, {})
        return {**description, "texts": PAIRS, "outputs": logits(str(saved), PAIRS)}


def logits(model: str, pairs: list[tuple[str, str]]) -> list[list[float]]:
    loaded = import_module("sentence_transformers").CrossEncoder(model, device="cpu")
    return rounded(loaded.predict(pairs, activation_fn=import_module("torch").nn.Identity()).reshape(len(pairs), -1))


def rounded(rows: Any) -> list[list[float]]:
    return [[round(float(value), 6) for value in row] for row in rows]


def seeded_cases() -> dict[str, dict[str, Any]]:
    modules, nn = import_module("sentence_transformers.sentence_transformer.modules"), import_module("torch").nn
    pooling, dense, normalize = modules.Pooling, modules.Dense, modules.Normalize
    older_files = {
        "sentence_bert_config.json": {"max_seq_length": 140, "do_lower_case": True},
        "1_Pooling/config.json": {
            "word_embedding_dimension": HIDDEN, "pooling_mode_mean_tokens": True, "pooling_mode_cls_token": True,
        },
    }
    without_prompt = pooling(HIDDEN, ALL_MODES, include_prompt=False)
    residuals = [dense(HIDDEN, 40, activation_function=nn.GELU(), use_residual=True), dense(40, 40, use_residual=True)]
    projections = [dense(ins, outs, False, nn.Identity()) for ins, outs in [(HIDDEN, 96), (96, HIDDEN)]]
    biases = dict.fromkeys(["norm_bias", "attention_bias", "mlp_bias", "classifier_bias"], True)
    return {
        "bert": embedder("bert", [without_prompt], **PROMPT),
        "roberta": embedder("roberta", [pooling(HIDDEN)], older_files),
        "xlm-roberta": embedder("xlm-roberta", [pooling(HIDDEN, "cls"), dense(HIDDEN, 24), normalize()]),
        "mpnet": embedder("mpnet", [pooling(HIDDEN, ["max", "cls"])], **PROMPT),
        "nomic_bert": embedder("nomic_bert", [pooling(HIDDEN, "weightedmean"), normalize(), *residuals]),
        "modernbert": embedder("modernbert", [pooling(HIDDEN, ["mean", "lasttoken"])]),
        "gemma3_text": embedder("gemma3_text", [pooling(HIDDEN), *projections, normalize()], **PROMPT),
        **{f"{kind}-classifier": classifier(kind) for kind in FAMILIES},
        "modernbert-mean-classifier": classifier("modernbert", classifier_pooling="mean", **biases),
    }


def published_cases() -> dict[str, dict[str, Any]]:
    library = import_module("sentence_transformers")
    cases: dict[str, dict[str, Any]] = {}
    for name in PUBLISHED:
        vectors = library.SentenceTransformer(name, device="cpu").encode(PUBLISHED_TEXTS)
        cases[name] = {"texts": [[text] for text in PUBLISHED_TEXTS], "outputs": rounded(vectors)}
    pairs = [(PUBLISHED_TEXTS[1], text) for text in PUBLISHED_TEXTS[1:]] + [(PUBLISHED_TEXTS[-1], MILL * 15)]
    cases[RERANKER] = {"texts": pairs, "outputs": logits(RERANKER, pairs)}
    return cases


def main() -> None:
    goldens.enter_environment()
    folder = goldens.GOLDEN / "encoders"
    folder.mkdir(exist_ok=True)
    goldens.write(folder / "seeded.json", seeded_cases())
    goldens.write(folder / "published.json", published_cases())


if __name__ == "__main__":
    main()

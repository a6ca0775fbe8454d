"""cut_model.py IN.gguf OUT.gguf LAYERS: keeps the first layers of a model, and the same share of its vocabulary.

Such a model writes nonsense, but each part of a step takes the same share of the time, and a benchmark ends sooner.
"""

import sys

import gguf  # type: ignore[import-not-found]

PER_TOKEN = ("tokenizer.ggml.tokens", "tokenizer.ggml.token_type", "tokenizer.ggml.scores")


def cut(source: str, destination: str, layers: int) -> None:
    reader = gguf.GGUFReader(source)
    fields = {name: field.contents() for name, field in reader.fields.items()}
    architecture = fields["general.architecture"]
    all_layers, tokens = fields[f"{architecture}.block_count"], fields["tokenizer.ggml.tokens"]
    if not 1 <= layers <= all_layers:
        sys.exit(f"--layers must be from 1 to the model's {all_layers}")
    vocabulary = len(tokens) * layers // all_layers // 64 * 64
    if any(name.endswith("_token_id") and value >= vocabulary for name, value in fields.items()):
        sys.exit("--layers needs a model whose special tokens come first in its vocabulary, such as SmolLM2")
    kept = set(tokens[:vocabulary])
    changed = {f"{architecture}.block_count": layers, f"{architecture}.vocab_size": vocabulary}
    changed |= {name: fields[name][:vocabulary] for name in PER_TOKEN if name in fields}
    merges = fields.get("tokenizer.ggml.merges", [])
    changed["tokenizer.ggml.merges"] = [pair for pair in merges if {*pair.split(" "), pair.replace(" ", "")} <= kept]

    writer = gguf.GGUFWriter(destination, architecture)
    for name, field in reader.fields.items():
        if not name.startswith("GGUF.") and name != "general.architecture":
            element = field.types[-1] if len(field.types) > 1 else None
            writer.add_key_value(name, changed.get(name, fields[name]), field.types[0], element)
    for tensor in reader.tensors:
        if tensor.name.startswith("blk.") and int(tensor.name.split(".")[1]) >= layers:
            continue
        data = tensor.data[:vocabulary] if tensor.name in ("token_embd.weight", "output.weight") else tensor.data
        kind = tensor.tensor_type
        if kind == gguf.GGMLQuantizationType.Q4_1:
            # llama.cpp has much faster kernels for Q4_0, and a baseline should run at its best.
            data = gguf.quantize(gguf.dequantize(data, kind), gguf.GGMLQuantizationType.Q4_0)
            kind = gguf.GGMLQuantizationType.Q4_0
        writer.add_tensor(tensor.name, data, raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


if __name__ == "__main__":
    cut(sys.argv[1], sys.argv[2], int(sys.argv[3]))

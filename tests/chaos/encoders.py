"""An encoder in the lists of the nodes that swap: its files, and a client that checks its vectors."""

import array
import json
import random
import re
import shutil
import time
from pathlib import Path

from faults import RECOVERY_S
from processes import Journal, Node

NAME = "encoder"
HIDDEN, POSITIONS = 32, 128
TOLERANCE = 1e-4


def write_encoder(path: Path, vocab: int, tokenizer: Path) -> None:
    """Writes a BERT of one layer with random weights."""
    layer = "encoder.layer.0"
    tables = {"word": vocab, "position": POSITIONS, "token_type": 2}
    shapes = {f"embeddings.{name}_embeddings.weight": [rows, HIDDEN] for name, rows in tables.items()}
    attention = [f"attention.self.{part}" for part in ("query", "key", "value")]
    for name in [*attention, "attention.output.dense", "intermediate.dense", "output.dense"]:
        shapes |= {f"{layer}.{name}.weight": [HIDDEN, HIDDEN], f"{layer}.{name}.bias": [HIDDEN]}
    for name in ["embeddings", f"{layer}.attention.output", f"{layer}.output"]:
        shapes |= {f"{name}.LayerNorm.weight": [HIDDEN], f"{name}.LayerNorm.bias": [HIDDEN]}
    rng, header, data = random.Random(0), {}, array.array("f")
    for name, shape in shapes.items():
        start = 4 * len(data)
        data.extend(rng.gauss(0, 0.3) for _ in range(shape[0] * (shape[1] if shape[1:] else 1)))
        header[name] = {"dtype": "F32", "shape": shape, "data_offsets": [start, 4 * len(data)]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    config = {
        "architectures": ["BertModel"],
        "model_type": "bert",
        "hidden_size": HIDDEN,
        "intermediate_size": HIDDEN,
        "num_hidden_layers": 1,
        "num_attention_heads": 1,
        "max_position_embeddings": POSITIONS,
        "vocab_size": vocab,
    }
    path.mkdir()
    (path / "config.json").write_text(json.dumps(config))
    (path / "model.safetensors").write_bytes(len(text).to_bytes(8, "little") + text + data.tobytes())
    shutil.copy(tokenizer, path)


def embed(node: Node, inputs: list[list[int]]) -> list[list[float]] | str:
    """Returns the vectors, or the error."""
    status, text = node.fetch("/v1/embeddings", {"model": NAME, "input": inputs})
    return [entry["embedding"] for entry in json.loads(text)["data"]] if status == 200 else f"{status} {text}"


class Embedder:
    def __init__(self, vocab: int, tokenizer: Path, work: Path) -> None:
        """Takes the expected vectors from a node that serves only the encoder, one input at a time."""
        self.path, rng = work / NAME, random.Random(vocab)
        write_encoder(self.path, vocab, tokenizer)
        self.inputs = [[rng.randrange(vocab) for _ in range(rng.randint(1, POSITIONS))] for _ in range(24)]
        oracle = Node("encoder-oracle", [str(self.path), "--cluster", f"{work.name}-{NAME}"], work)
        try:
            oracle.start([])
            self.expected = [embed(oracle, [tokens])[0] for tokens in self.inputs]
        finally:
            oracle.kill()

    def run(self, rng: random.Random, hosts: list[Node], ingresses: list[Node], end: float, journal: Journal) -> None:
        """Swaps are no excuse for an error, because the encoder stays resident."""
        while time.monotonic() < end:
            time.sleep(rng.uniform(0, 0.2))
            node, sent = rng.choice(ingresses or hosts), time.monotonic()
            chosen = rng.choices(range(len(self.inputs)), k=rng.choice([1, 3, 40]))
            vectors = embed(node, [self.inputs[index] for index in chosen])
            if isinstance(vectors, str):
                runners = hosts if ingresses else [node]
                is_away = all(max(it.hurt_until, it.asleep_until) > sent - RECOVERY_S for it in runners)
                is_lost = is_away or node.hurt_until > sent - RECOVERY_S
                if not (is_lost and re.match("0 |404|503", vectors)) or "TimeoutError" in vectors:
                    journal.fail(f"the encoder at {node.name}: {vectors}")
                continue
            journal.count("embeddings", len(vectors))
            for index, vector in zip(chosen, vectors, strict=True):
                expected = self.expected[index]
                assert isinstance(expected, list)
                if max(abs(a - b) for a, b in zip(vector, expected, strict=True)) > TOLERANCE:
                    journal.fail(f"the encoder at {node.name} has given input {index} another vector")

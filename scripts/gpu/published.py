#!/usr/bin/env python3
"""Serves a published model or encoder on a GPU, and compares its outputs with those of a CPU node in f32."""

import argparse
import math
import statistics
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))
from harness.nodes import EXACT, ROOT, Node

# Rounding to bf16 must stay below these, and the control of each comparison must exceed them.
MEAN_LOGPROB_ERROR = 0.1
RELATIVE_VECTOR_ERROR = 0.04


def prompt_logprobs(node: Node, tokens: list[int]) -> list[float]:
    """The logprob of each token but the first."""
    body = {"prompt": tokens, "max_tokens": 1, "echo": True, "logprobs": 0}
    return list(node.post("/v1/completions", body)["choices"][0]["logprobs"]["token_logprobs"][1 : len(tokens)])


def compare_logprobs(gpu: Node, cpu: Node, text: str, tokens: int) -> list[tuple[str, float, float]]:
    def distance(found: list[float], expected: list[float]) -> float:
        return statistics.mean(abs(a - b) for a, b in zip(found, expected, strict=True))

    prompt = cpu.post("/tokenize", {"prompt": text})["tokens"][:tokens]
    body = {"prompt": prompt, "max_tokens": min(tokens, 128), "seed": 1, "ignore_eos": True, "logprobs": 0}
    choice = gpu.post("/v1/completions", body | {"temperature": 1, "return_token_ids": True})["choices"][0]
    print(f"the GPU continues with {choice['text'][:100]!r}")
    output, decoded = choice["token_ids"], choice["logprobs"]["token_logprobs"]
    expected = prompt_logprobs(cpu, prompt + output)
    # The control predicts the same tokens from a reversed prompt.
    control = prompt_logprobs(cpu, prompt[::-1] + output)
    prefilled, cut = prompt_logprobs(gpu, prompt), len(prompt) - 1
    return [
        ("prefill, mean error of a logprob", distance(prefilled, expected[:cut]), distance(prefilled, control[:cut])),
        ("decode, mean error of a logprob", distance(decoded, expected[cut:]), distance(decoded, control[cut:])),
    ]


def compare_vectors(gpu: Node, cpu: Node, text: str, tokens: int) -> list[tuple[str, float, float]]:
    def errors(found: list[list[float]], expected: list[list[float]]) -> list[float]:
        return [math.dist(a, b) / math.hypot(*b) for a, b in zip(found, expected, strict=True)]

    # A word has fewer than two tokens on average. The lengths differ, so that one batch mixes them.
    words, longest = text.split(), tokens // 2
    texts = [" ".join(words[100 * index :][: max(1, longest >> index)]) for index in range(8)]
    found, expected = (
        [it["embedding"] for it in node.post("/v1/embeddings", {"input": texts})["data"]] for node in (gpu, cpu)
    )
    # The control is the vector of the next text.
    control = errors(found, expected[1:] + expected[:1])
    return [("largest relative error of a vector", max(errors(found, expected)), min(control))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kind", choices=["model", "encoder"])
    parser.add_argument("path")
    parser.add_argument("--device", required=True)
    parser.add_argument("--tokens", type=int, required=True, help="of the longest input")
    args = parser.parse_args()
    is_model = args.kind == "model"
    compare, limit = (compare_logprobs, MEAN_LOGPROB_ERROR) if is_model else (compare_vectors, RELATIVE_VECTOR_ERROR)
    # Other checks share the GPU and the cores.
    options = [args.path, "--threads", 2, "--no-pin", *(["--kv-tokens", 4096] if is_model else [])]
    on_gpu = ["--device", args.device, *(["--host-kv-memory", 0] if is_model else [])]
    with Node(*options, *on_gpu, name="the GPU node") as gpu, Node(*options, *EXACT, name="the CPU node") as cpu:
        rows = compare(gpu, cpu, (ROOT / "scripts/demo-document.txt").read_text(), args.tokens)
        print(gpu.output(), file=sys.stderr)
    for name, error, control in rows:
        print(f"{name}: {error:.4f} (limit {limit}, control {control:.4f})")
    sys.exit(not all(error <= limit < control for _, error, control in rows))


if __name__ == "__main__":
    main()

"""Embeds a few texts.

python embedding.py [MODEL]
"""

import sys

from distkv import LLM

TEXTS = ["The cat sleeps.", "RDMA bypasses the kernel."]

llm = LLM(model=sys.argv[1] if len(sys.argv) > 1 else "sentence-transformers/all-MiniLM-L6-v2", runner="pooling")
for text, output in zip(TEXTS, llm.embed(TEXTS)):
    print(f"{text!r} -> {output.outputs.embedding[:4]!r}")

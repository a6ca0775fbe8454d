"""Continues a few prompts. Under `srun` or `mpirun`, all ranks share the work, and rank 0 prints the results.

python completion.py [MODEL]
"""

import sys

from distkv import LLM, SamplingParams

PROMPTS = ["The capital of France is", "Water boils at", "A supercomputer is"]

llm = LLM(model=sys.argv[1] if len(sys.argv) > 1 else "HuggingFaceTB/SmolLM2-135M-Instruct", max_model_len=1024)
for output in llm.generate(PROMPTS, SamplingParams(temperature=0, max_tokens=8)):
    print(f"{output.prompt!r} -> {output.outputs[0].text!r}")

"""Answers several conversations at once.

python chat.py [MODEL]
"""

import sys

from distkv import LLM, SamplingParams

QUESTIONS = ["What is the capital of Italy?", "Name a planet."]

llm = LLM(model=sys.argv[1] if len(sys.argv) > 1 else "HuggingFaceTB/SmolLM2-135M-Instruct", max_model_len=1024)
conversations = [[{"role": "user", "content": question}] for question in QUESTIONS]
for question, output in zip(QUESTIONS, llm.chat(conversations, SamplingParams(temperature=0, max_tokens=12))):
    print(f"{question!r} -> {output.outputs[0].text!r}")

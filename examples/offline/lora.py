"""Continues one prompt without and with a LoRA adapter, in one batch.

python lora.py MODEL ADAPTER
"""

import sys

from distkv import LLM, SamplingParams
from distkv.lora.request import LoRARequest

llm = LLM(model=sys.argv[1], enable_lora=True, max_model_len=1024)
adapters = [None, LoRARequest("tuned", 1, sys.argv[2])]
for output in llm.generate(
    ["Once upon a time"] * 2, SamplingParams(temperature=0, max_tokens=8), lora_request=adapters
):
    print(f"{output.lora_request.name if output.lora_request else 'base'!r} -> {output.outputs[0].text!r}")

"""Constrains the output to a JSON schema.

python structured.py [MODEL]
"""

import sys

from distkv import LLM, SamplingParams
from distkv.sampling_params import StructuredOutputsParams

SCHEMA = {
    "type": "object",
    "properties": {"sentiment": {"enum": ["positive", "negative"]}},
    "required": ["sentiment"],
    "additionalProperties": False,
}
PROMPTS = ["Review: A wonderful film. As JSON:", "Review: Dull and far too long. As JSON:"]

llm = LLM(model=sys.argv[1] if len(sys.argv) > 1 else "HuggingFaceTB/SmolLM2-135M-Instruct", max_model_len=1024)
params = SamplingParams(temperature=0, max_tokens=32, structured_outputs=StructuredOutputsParams(json=SCHEMA))
for output in llm.generate(PROMPTS, params):
    print(f"{output.prompt!r} -> {output.outputs[0].text!r}")

"""LoRA adapters, under the module names of vLLM."""

#!/usr/bin/env python3
"""Trains a LoRA adapter with TRL's GRPO, with rollouts from a DistKV cluster. The model learns to answer in digits.

    pip install trl peft
    distkv serve HuggingFaceTB/SmolLM2-135M-Instruct --enable-lora --enable-training-api --logprobs-mode processed_logprobs
    examples/grpo.py http://localhost:8000 [further nodes]

The first node must be able to read the output directory. The others get the adapter over the fabric.
"""

# mypy: disable-error-code="import-not-found, misc"

import argparse
import itertools
import json
import os
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from datasets import Dataset
from peft import LoraConfig
from transformers import TrainerCallback
from trl import GRPOConfig, GRPOTrainer

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
ADAPTER = "policy"


def post(url: str, body: dict[str, Any]) -> bytes:
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {os.environ.get('DISTKV_API_KEY', 'none')}"}
    request = urllib.request.Request(url, json.dumps(body).encode(), headers)
    with urllib.request.urlopen(request) as response:
        return bytes(response.read())


class Cluster(TrainerCallback):
    """Generates the rollouts, and gets the adapter before the first step and after each one."""

    def __init__(self, urls: list[str]) -> None:
        self.urls = urls

    def rollout(self, prompts: list[Any], trainer: Any) -> dict[str, Any]:
        options = {"max_tokens": trainer.args.max_completion_length, "temperature": trainer.args.temperature}

        def generate(url: str, messages: Any) -> tuple[list[int], list[int], list[float]]:
            prompt = trainer.processing_class.apply_chat_template(messages, add_generation_prompt=True)["input_ids"]
            body = {"model": ADAPTER, "prompt": prompt, "logprobs": 0, "return_token_ids": True, **options}
            choice = json.loads(post(f"{url}/v1/completions", body))["choices"][0]
            return prompt, choice["token_ids"], choice["logprobs"]["token_logprobs"]

        with ThreadPoolExecutor(len(prompts)) as pool:
            columns = zip(*pool.map(generate, itertools.cycle(self.urls), prompts), strict=True)
        return dict(zip(["prompt_ids", "completion_ids", "logprobs"], map(list, columns), strict=True))

    def on_step_end(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        folder = Path(args.output_dir, ADAPTER).resolve()
        parts["model"].save_pretrained(folder)
        post(
            f"{self.urls[0]}/v1/load_lora_adapter",
            {"lora_name": ADAPTER, "lora_path": str(folder), "load_inplace": True},
        )

    on_train_begin = on_step_end


def share_of_digits(completions: list[Any], **_: Any) -> list[float]:
    texts = [completion[0]["content"] for completion in completions]
    return [sum(map(str.isdigit, text)) / max(len(text), 1) for text in texts]


def settings(urls: list[str], output: str, steps: int) -> dict[str, Any]:
    """The arguments of the trainer."""
    questions = [f"What is {a} plus {b}?" for a in range(2, 10) for b in range(2, 10)]
    cluster = Cluster(urls)
    config = GRPOConfig(
        output_dir=output,
        max_steps=steps,
        learning_rate=1e-3,
        per_device_train_batch_size=16,
        num_generations=8,
        max_completion_length=12,
        temperature=0.9,
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        logging_steps=1,
        save_strategy="no",
    )
    return {
        "model": MODEL,
        "args": config,
        "train_dataset": Dataset.from_list([{"prompt": [{"role": "user", "content": it}]} for it in questions]),
        "reward_funcs": share_of_digits,
        "peft_config": LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"),
        "rollout_func": cluster.rollout,
        "callbacks": [cluster],
    }


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("urls", nargs="+", metavar="URL")
    parser.add_argument("--output", default="grpo")
    parser.add_argument("--steps", type=int, default=12)
    arguments = parser.parse_args()
    GRPOTrainer(**settings(arguments.urls, arguments.output, arguments.steps)).train()

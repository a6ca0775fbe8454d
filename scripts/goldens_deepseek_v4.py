"""DeepSeek V4's part of goldens.py: the names that its checkpoints give to transformers' parameters, and its tables."""

from importlib import import_module
from typing import Any, Final

goldens: Any = import_module("goldens")

# Applied in this order.
RENAMED: Final = {
    ".compressor.indexer.scorer.": ".indexer.",
    ".compressor.indexer.q_b_proj.": ".indexer.wq_b.",
    ".compressor.indexer.": ".indexer.compressor.",
    ".compressor.kv_norm.": ".compressor.norm.",
    ".compressor.gate_proj.": ".compressor.wgate.",
    ".position_bias": ".ape",
    ".kv_proj.": ".wkv.",
    ".q_a_proj.": ".wq_a.",
    ".q_a_norm.": ".q_norm.",
    ".q_b_proj.": ".wq_b.",
    ".o_a_proj.": ".wo_a.",
    ".o_b_proj.": ".wo_b.",
    ".sinks": ".attn_sink",
    ".self_attn.": ".attn.",
    ".input_layernorm.": ".attn_norm.",
    ".post_attention_layernorm.": ".ffn_norm.",
    ".attn_hc.": ".hc_attn_",
    ".ffn_hc.": ".hc_ffn_",
    ".hc_head.hc_": ".hc_head_",
    ".e_score_correction_bias": ".bias",
    ".shared_experts.gate_proj.": ".shared_experts.w1.",
    ".shared_experts.down_proj.": ".shared_experts.w2.",
    ".shared_experts.up_proj.": ".shared_experts.w3.",
    ".mlp.": ".ffn.",
}


def stored_name(name: str) -> str:
    for usual, own in RENAMED.items():
        name = name.replace(usual, own)
    return name


def expert_table(name: str, shape: tuple[int, int], experts: int, seed: int) -> list[list[int]]:
    """The experts of each token; crates/model/src/synth has the same."""
    key = int(goldens.splitmix64(seed ^ goldens.fnv1a64(stored_name(name))))
    firsts = [int(goldens.splitmix64((key + token) % 2**64)) for token in range(shape[0])]
    return [[(first + pick) % experts for pick in range(shape[1])] for first in firsts]

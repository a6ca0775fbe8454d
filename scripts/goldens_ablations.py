#!/usr/bin/env python3
"""Makes tests/golden/ablations.json: what transformers computes for a golden model with one mechanism switched off.

A test requires that these logits differ from the golden ones, which shows that the golden exercises the mechanism.
Uses the environment and the weights of goldens.py.
"""

import json
from collections.abc import Callable
from importlib import import_module
from typing import Any, Final

goldens: Any = import_module("goldens")
goldens.enter_environment()
torch: Any = import_module("torch")

Config = dict[str, Any]
# Builds a changed model from a configuration and a seed.
Ablation = Callable[[Config, int], Any]


def configured(**fields: object) -> Ablation:
    return lambda config, seed: goldens.build_model(config | fields, seed)


def patched(class_name: str, change: Callable[[Any], None]) -> Ablation:
    """Applies `change` to each module of a class."""

    def build(config: Config, seed: int) -> Any:
        model = goldens.build_model(config, seed)
        modules = [module for module in model.modules() if type(module).__name__ == class_name]
        assert modules, f"the model has no {class_name}"
        for module in modules:
            change(module)
        return model

    return build


def without_further_tokens(model: Any) -> None:
    model.model.embed_tokens.weight.data[model.config.output_vocab_size :] = 0


def weigh_outputs(moe: Any) -> None:
    def forward(hidden: Any) -> tuple[Any, Any]:
        hidden = hidden.reshape(-1, moe.hidden_dim)
        scores, logits = moe.router(hidden)
        outputs = moe.experts(hidden.repeat(moe.num_experts, 1)).view(moe.num_experts, *hidden.shape)
        return moe.shared_expert(hidden) + (outputs * scores.T[..., None]).sum(0), logits

    moe.forward = forward


def with_sliding_windows(config: Config, seed: int) -> Any:
    model = goldens.build_model(config, seed)

    def slide(_: Any, args: Any, kwargs: Any) -> tuple[Any, Any]:
        positions = torch.arange(args[0].shape[1])
        distance = positions[:, None] - positions
        is_visible = (distance >= 0) & (distance < config["attention_chunk_size"])
        return args, kwargs | {"attention_mask": torch.where(is_visible, 0.0, -torch.inf)[None, None]}

    for layer, kind in zip(model.model.layers, model.config.layer_types, strict=True):
        if kind == "chunked_attention":
            layer.register_forward_pre_hook(slide, with_kwargs=True)
    return model


LLAMA4: Final = {
    "chunks": configured(attention_chunk_size=None),
    "chunks that do not slide": with_sliding_windows,
    "layers without RoPE": patched("Llama4TextAttention", lambda attention: setattr(attention, "use_rope", True)),
    "query scaling": configured(attn_temperature_tuning=False),
    "weights on the experts' input": patched("Llama4TextMoe", weigh_outputs),
}


def zeroed(*suffixes: str) -> Ablation:
    def build(config: Config, seed: int) -> Any:
        model = goldens.build_model(config, seed)
        weights = [weight for name, weight in model.named_parameters() if name.endswith(suffixes)]
        assert weights, f"the model has none of {suffixes}"
        for weight in weights:
            weight.data.zero_()
        return model

    return build


QWEN4: Final = {
    "selection": configured(indexer_budget=256),
    "gates on a block's input": zeroed("input_mix_weight_up.weight"),
    "gates on a block's output": zeroed("block_inject_weight.weight"),
}


def with_one_decay_per_head(gate: Any) -> None:
    gate.register_forward_hook(lambda _module, _inputs, decays: decays.mean(-1, keepdim=True).expand_as(decays))


def with_unmixed_streams(connection: Any) -> None:
    identity = torch.eye(connection.hc_mult)
    connection.register_forward_hook(lambda _module, _inputs, out: (out[0], identity.expand_as(out[1]), out[2]))


GLM5_NEXT: Final = {
    "selection": configured(index_topk=256),
    "groups of four tokens": configured(index_kpool=2),
    "tokens after the last group": configured(index_kpool_always_select_tail=False),
    "gates of the index keys": zeroed("index_kpool_compress_gate"),
    "bias of those gates": zeroed("index_kpool_compress_ape"),
    "decay by channel": patched("Glm5NextTextForgetGate", with_one_decay_per_head),
    "bound on the decay": patched("Glm5NextTextForgetGate", lambda gate: setattr(gate, "safe_gate_lower_bound", None)),
    "streams that mix": patched("Glm5NextTextHyperConnection", with_unmixed_streams),
    "scores of the streams": zeroed("_hc.fn"),
    "bias of those scores": zeroed("_hc.base"),
    "Sinkhorn iterations": configured(hc_sinkhorn_iters=1),
    "limit of the dense MLPs": patched("Glm5NextTextMLP", lambda mlp: setattr(mlp, "swiglu_limit", 1e9)),
    "limit of the experts": patched("Glm5NextTextExperts", lambda experts: setattr(experts, "swiglu_limit", 1e9)),
}


def without_scaling(module: Any) -> None:
    module.softmax_scaling.scale.data.zero_()
    module.softmax_scaling.bias.data.fill_(1)


MISTRAL_LARGE4: Final = {
    "selection": configured(index_topk=256),
    "shared selection": configured(indexer_types=["full"] * 5),
    "shared latents": configured(kv_source_layers=list(range(5))),
    "learned frequencies": zeroed("rotary_emb.alpha"),
    "indexers without RoPE": patched("MistralLarge4TextIndexer", lambda indexer: setattr(indexer, "use_rope", True)),
    "scaling of the queries": patched("MistralLarge4TextAttention", without_scaling),
    "scaling of the index queries": patched("MistralLarge4TextIndexer", without_scaling),
    "bias of the indexer's input": zeroed("q_input_norm.bias"),
    "cap on the logits": configured(final_logit_softcapping=1000.0),
}


def without_overlap(compressor: Any) -> None:
    if len(compressor.position_bias[0]) > compressor.head_dim:
        compressor.position_bias.data[:, : compressor.head_dim] = -1e9


def without_entries(kind: str) -> Ablation:
    def change(attention: Any) -> None:
        if attention.layer_type == kind:
            attention.compressor = None

    return patched("DeepseekV4Attention", change)


def with_unrotated_output(config: Config, seed: int) -> Any:
    model = goldens.build_model(config, seed)
    rotate = import_module(type(model).__module__).apply_rotary_pos_emb
    for attention in (layer.self_attn for layer in model.model.layers):

        def undo(_: Any, args: Any, attention: Any = attention) -> Any:
            heads = args[0].reshape(*args[0].shape[:2], -1, attention.head_dim)
            angles = model.model.rotary_emb(heads, torch.arange(heads.shape[1])[None], attention.rope_layer_type)
            return rotate(heads, *angles, unsqueeze_dim=2).reshape(args[0].shape)

        attention.o_a_proj.register_forward_pre_hook(undo)
    return model


DEEPSEEK_V4: Final = {
    "selection": configured(index_topk=256),
    "selected entries": without_entries("compressed_sparse_attention"),
    "local entries": without_entries("heavily_compressed_attention"),
    "window": configured(sliding_window=11),
    "overlap of entries": patched("DeepseekV4Compressor", without_overlap),
    "overlap of index keys": patched("DeepseekV4Indexer", without_overlap),
    "gates of the entries": zeroed("compressor.gate_proj.weight"),
    "bias of those gates": zeroed("compressor.position_bias"),
    "gates of the index keys": zeroed("indexer.gate_proj.weight"),
    "two RoPEs": patched("DeepseekV4Attention", lambda attention: setattr(attention, "rope_layer_type", "compress")),
    "RoPE scaling": configured(rope_scaling=None),
    "rotation of the output": with_unrotated_output,
    "norm of the queries": patched("DeepseekV4Attention", lambda it: setattr(it, "q_b_norm", torch.nn.Identity())),
    "sinks": patched("DeepseekV4Attention", lambda attention: attention.sinks.data.fill_(-1e9)),
    "hash routing": configured(num_hash_layers=0),
    "square root of the softplus": configured(scoring_func="sigmoid"),
    "correction of the scores": patched("DeepseekV4TopKRouter", lambda router: router.e_score_correction_bias.zero_()),
    "limit of the experts": configured(swiglu_limit=1e9),
    "streams that mix": patched("DeepseekV4HyperConnection", with_unmixed_streams),
    "weights of the last streams": zeroed("hc_head.hc_fn", "hc_head.hc_base"),
}
ABLATIONS: Final[dict[str, dict[str, Ablation]]] = {
    "deepseek-v4": DEEPSEEK_V4,
    "mistral-large4": MISTRAL_LARGE4,
    "glm5-next": GLM5_NEXT,
    "apertus1.5": {"tokens that only prompts have": patched("Apertus1p5TextForCausalLM", without_further_tokens)},
    "qwen4": QWEN4
    | {
        "groups of two tokens": configured(indexer_compress_ratio=4),
        "norm of the index keys": zeroed("k_layernorm.weight"),
    },
    "qwen4-exp": QWEN4
    | {
        "groups of four tokens": configured(indexer_compress_ratio=2),
        "sigmoid output gate": configured(output_gate_type="silu"),
        "n-grams": configured(ple_layer_ids=[]),
        "seed of the n-grams' hash": configured(seed=1),
        "token that ends n-grams": configured(eos_token_id=8),
        "gate of the n-grams": zeroed("ple.key_proj.weight"),
        "convolution of the n-grams": zeroed("ple.conv1d.weight"),
    },
    "llama4-maverick": LLAMA4 | {"dense layers": configured(interleave_moe_layer_step=1)},
    "llama4-scout": LLAMA4 | {"QK-norm": configured(use_qk_norm=False), "RoPE scaling": configured(rope_scaling=None)},
}


def last_logits(name: str) -> dict[str, list[float]]:
    golden = json.loads((goldens.GOLDEN / "models" / f"{name}.json").read_text())
    ids, found = torch.tensor([golden["prompt"] + golden["greedy"]]), {}
    for mechanism, build in ABLATIONS[name].items():
        with torch.no_grad():
            logits = build(golden["config"], golden["seed"])(ids, use_cache=False).logits[0, -1]
        found[mechanism] = [round(logit, 4) for logit in logits.tolist()]
    return found


if __name__ == "__main__":
    goldens.write(goldens.GOLDEN / "ablations.json", {name: last_logits(name) for name in ABLATIONS})

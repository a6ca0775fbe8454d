#!/usr/bin/env python3
"""Makes tests/golden/heads: the draft logits of a seeded multi-token prediction head for some models of tests/golden/models.

  scripts/goldens_heads.py [NAME...]

Uses the environment and the weights of goldens.py.

The reference is transformers' `MtpModel`. It cannot build Nemotron's head, which has two blocks, so this script
connects transformers' blocks as SGLang and vLLM do.

Row i of a head takes the embedding of token i + 1 and the hidden state of token i after the model's final norm, and has
position i. Row 0 is like any other, as in SGLang; vLLM zeroes its embedding for DeepSeek and GLM. A further draft step
appends a row with the previous step's greedy token and its hidden state after the head's final norm. In a sparse model,
the head's own indexer selects the keys at every step.

The head of GLM-5.3-Flash has one residual stream, which transformers lacks, so this script connects its blocks as vLLM does.

Qwen4's head takes the residual streams before they are mixed, and passes on its own. As in vLLM, their norm spans all
streams; `MtpModel` normalizes each.

DeepSeek V4's head does the same with a norm of each stream, and has only a window. transformers lacks it, so this script
connects its blocks as vLLM does.

Gemma 4's head is `Gemma4AssistantForCausalLM`, which is called as transformers' candidate generator calls it, but with
the logits of all tokens instead of those of the likeliest clusters. In a sliding window, it gets the keys that the model
gives a token at the same position; the generator passes one or two more, depending on the previous step.
"""

import copy
import json
import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any, Final, NamedTuple

goldens: Any = import_module("goldens")
goldens.enter_environment()
torch: Any = import_module("torch")
transformers: Any = import_module("transformers")
modeling_layers: Any = import_module("transformers.modeling_layers")

# The draft steps of length 12 cross the sparse models' `index_topk`, and those of length 32 cross a power of two.
LENGTHS: Final = (2, 12, 32, 40)
STEPS: Final = 3
DECIMALS: Final = 5
# The least lead of the top logit at each step, as a fraction of the logits' spread.
MARGIN: Final = 5e-3
# The largest difference between the main model's logits and those that goldens.py recorded.
TOLERANCE: Final = 1e-4
TOKEN_SEEDS: Final = range(1, 100)

NEXTN: Final = {"num_nextn_predict_layers": 1}
QWEN3_5: Final = {"mtp_num_hidden_layers": 1, "mtp_use_dedicated_embeddings": False}
# The fields that announce the head in each model's config.json.
MODELS: Final[dict[str, dict[str, Any]]] = {
    "deepseek-v3": NEXTN,
    "deepseek-v3.2": NEXTN,
    "deepseek-v4": NEXTN,
    "glm4-moe": NEXTN,
    "glm4-moe-lite": NEXTN,
    "glm5": NEXTN,
    "glm5-next": NEXTN,
    # Only its tensors show that Qwen3-Next has a head.
    "qwen3-next": {},
    "qwen3.5": QWEN3_5,
    "qwen3.5-moe": QWEN3_5,
    "qwen4-exp": QWEN3_5,
    "nemotron3": {**NEXTN, "mtp_hybrid_override_pattern": "*E"},
}
# The query heads of each model's assistant. Small assistants have fewer than their models.
ASSISTANTS: Final = {"gemma4": 4, "gemma4-e": 2, "gemma4-moe": 4}


class Head(NamedTuple):
    # The modules that hold the head's weights, by their published names.
    modules: dict[str, Any]
    # Maps the tokens and the hidden states of all rows to the hidden states after the head's final norm.
    run: Callable[[Any, Any], Any]
    # Turns hidden states into the input of the LM head.
    read: Callable[[Any], Any] = lambda hidden: hidden


def one_block_head(model: Any) -> Head:
    """The head of DeepSeek, GLM or Qwen."""
    main_config, config = model.config, copy.deepcopy(model.config)
    is_qwen = config.model_type.startswith("qwen")
    config.num_mtp_layers = 1
    config.mtp_layer_types = ["indexed_attention" if hasattr(config, "index_topk") else "full_attention"]
    config.mtp_mlp_layer_types = ["sparse"]
    config.indexer_types = ["full"]
    model.config = config
    mtp = modeling_layers.MtpModel(model, 1).eval()
    model.config = main_config
    layer = mtp.layers[0]
    # GLM-5's block also returns the keys that it selected, which `MtpModel` does not expect.
    layer.mtp_block.register_forward_hook(lambda _module, _inputs, out: out[0] if isinstance(out, tuple) else out)

    def run(tokens: Any, hidden: Any) -> Any:
        return mtp.forward_layer(0, hidden, positions(tokens, config), None, input_ids=tokens)

    if is_qwen:
        names = ["mtp.pre_fc_norm_embedding", "mtp.pre_fc_norm_hidden", "mtp.fc", "mtp.layers.0", "mtp.norm"]
    else:
        block = f"model.layers.{config.num_hidden_layers}"
        names = [f"{block}.enorm", f"{block}.hnorm", f"{block}.eh_proj", block, f"{block}.shared_head.norm"]
    return Head(dict(zip(names, [layer.enorm, layer.hnorm, layer.eh_proj, layer.mtp_block, layer.post_norm])), run)


def stream_head(model: Any) -> Head:
    """The head of Qwen4, whose hidden states are the residual streams."""
    main_config, config = model.config, copy.deepcopy(model.config)
    config.num_mtp_layers, config.mtp_layer_types, config.ple_layer_ids = 1, ["indexed_attention"], []
    model.config = config
    mtp = modeling_layers.MtpModel(model, 1).eval()
    model.config = main_config
    layer = mtp.layers[0]
    layer.hnorm.group_size = None
    mixer, layer.hyper_connection_mixer = layer.hyper_connection_mixer, torch.nn.Identity()

    def run(tokens: Any, hidden: Any) -> Any:
        return mtp.forward_layer(0, hidden, positions(tokens, config), None, input_ids=tokens)

    names = ["pre_fc_norm_embedding", "pre_fc_norm_hidden", "fc_embedding", "fc_hidden", "layers.0"]
    modules = [layer.enorm, layer.hnorm, layer.e_proj, layer.h_proj, layer.mtp_block]
    named = {f"mtp.{name}": module for name, module in zip(names, modules, strict=True)}
    return Head(named | {"mtp.hyper_connection_mixer": mixer}, run, mixer)


def hidden_states(model: Any, tokens: list[int]) -> Any:
    """After the final norm, or with several residual streams, before they are mixed."""
    inputs = []
    mixer = getattr(model.model, "hyper_connection_mixer", getattr(model.model, "hc_head", torch.nn.Identity()))
    with mixer.register_forward_pre_hook(lambda _module, args: inputs.append(args[0])):
        last = model.model(torch.tensor([tokens]), use_cache=False).last_hidden_state
    return inputs[0] if inputs else last


def positions(tokens: Any, config: Any) -> Any:
    """With M-RoPE, a text token has the same position on every axis."""
    row = torch.arange(tokens.shape[1])[None]
    return row[None] if "mrope_section" in config.rope_parameters else row


def nemotron_head(model: Any) -> Head:
    config = model.config
    width = config.hidden_size
    attention, experts = (
        copy.deepcopy(next(block for block in model.model.layers if block.block_type == kind))
        for kind in ("full_attention", "moe")
    )
    enorm, hnorm, final_norm = (copy.deepcopy(attention.norm) for _ in range(3))
    projection = torch.nn.Linear(2 * width, width, bias=False)

    def run(tokens: Any, hidden: Any) -> Any:
        rows = tokens.shape[1]
        causal = torch.full((1, 1, rows, rows), -torch.inf).triu(1)
        joined = torch.cat([enorm(model.get_input_embeddings()(tokens)), hnorm(hidden)], dim=-1)
        return final_norm(experts(attention(projection(joined), attention_mask=causal)))

    modules = {
        "mtp.layers.0.enorm": enorm,
        "mtp.layers.0.hnorm": hnorm,
        "mtp.layers.0.eh_proj": projection,
        "mtp.layers.0": attention,
        "mtp.layers.1": experts,
        "mtp.layers.1.final_layernorm": final_norm,
    }
    return Head(modules, run)


def glm5_next_head(model: Any) -> Head:
    config = model.config
    block = copy.deepcopy(model.model.layers[-1])
    del block.attn_hc, block.ffn_hc
    enorm, hnorm, final_norm = (copy.deepcopy(block.input_layernorm) for _ in range(3))
    projection = torch.nn.Linear(2 * config.hidden_size, config.hidden_size, bias=False)
    mask = import_module(type(block).__module__).create_compression_mask

    def run(tokens: Any, hidden: Any) -> Any:
        x = projection(torch.cat([enorm(model.get_input_embeddings()(tokens)), hnorm(hidden)], dim=-1))
        counts = mask(config=config, inputs_embeds=x, attention_mask=None, cache=None)
        x = x + block.self_attn(block.input_layernorm(x), attention_mask=counts)[0]
        return final_norm(x + block.mlp(block.post_attention_layernorm(x)))

    prefix = f"model.layers.{config.num_hidden_layers}"
    names = [f"{prefix}.enorm", f"{prefix}.hnorm", f"{prefix}.eh_proj", prefix, f"{prefix}.shared_head.norm"]
    return Head(dict(zip(names, [enorm, hnorm, projection, block, final_norm], strict=True)), run)


def deepseek_v4_head(model: Any) -> Head:
    config, main = model.config, model.model
    block = copy.deepcopy(main.layers[-1])
    block.self_attn.compressor = None
    enorm, hnorm, final_norm, mixer = map(copy.deepcopy, [main.norm] * 3 + [main.hc_head])
    e_proj, h_proj = (torch.nn.Linear(config.hidden_size, config.hidden_size, bias=False) for _ in range(2))
    block.self_attn.rope_layer_type = "main"

    def run(tokens: Any, hidden: Any) -> Any:
        x = h_proj(hnorm(hidden)) + e_proj(enorm(model.get_input_embeddings()(tokens)))[:, :, None]
        rows = torch.arange(tokens.shape[1])
        is_visible = (rows[:, None] >= rows) & (rows[:, None] - rows < config.sliding_window)
        mask = {"sliding_attention": torch.where(is_visible, 0.0, -torch.inf)[None, None]}
        return block(x, attention_mask=mask, position_embeddings={"main": main.rotary_emb(x, rows[None], "main")})

    names = ["mtp.0.enorm", "mtp.0.hnorm", "mtp.0.e_proj", "mtp.0.h_proj", "mtp.0", "mtp.0.hc_head", "mtp.0.norm"]
    modules = [enorm, hnorm, e_proj, h_proj, block, mixer, final_norm]
    return Head(dict(zip(names, modules, strict=True)), run, lambda hidden: final_norm(mixer(hidden)))


def fill(head: Head, kind: str, seed: int) -> list[str]:
    """Sets the head's weights, and returns the names of the tensors that a checkpoint has for them."""
    names = []
    for prefix, module in head.modules.items():
        for name, tensor in module.state_dict(prefix=prefix + ".").items():
            tensor.copy_(torch.as_tensor(goldens.stored(kind, name, tuple(tensor.shape), seed)))
            is_v4 = kind == "deepseek_v4"
            name = import_module("goldens_deepseek_v4").stored_name(name) if is_v4 else name
            parent, last = name.rsplit(".", 1)
            if parent.endswith(".experts"):
                gate, up, down = ("w1", "w3", "w2") if is_v4 else ("gate_proj", "up_proj", last)
                parts = [gate, up] if last == "gate_up_proj" else [down]
                names += [f"{parent}.{expert}.{part}.weight" for expert in range(len(tensor)) for part in parts]
            else:
                names.append(name)
    return sorted(names)


def draft(model: Any, head: Head, prompt: list[int]) -> Any:
    """The logits of each draft step after `prompt`. Every step computes all rows, so that no cache is involved."""
    hidden = hidden_states(model, prompt[:-1])
    tokens, steps = prompt[1:], []
    for _ in range(STEPS):
        last = head.run(torch.tensor([tokens]), hidden)[:, -1:]
        steps.append(model.lm_head(head.read(last))[0, 0])
        tokens, hidden = [*tokens, int(steps[-1].argmax())], torch.cat([hidden, last], dim=1)
    return torch.stack(steps)


def assistant_config(model: dict[str, Any], heads: int) -> dict[str, Any]:
    """The config.json of an assistant for the model with this one."""
    text = {name: value for name, value in model.items() if name != "architectures" and "expert" not in name}
    text |= {
        "hidden_size": 32,
        "intermediate_size": 64,
        "num_attention_heads": heads,
        "num_hidden_layers": 3,
        "num_kv_shared_layers": 3,
        "layer_types": ["sliding_attention", "sliding_attention", "full_attention"],
        "hidden_size_per_layer_input": 0,
        "vocab_size_per_layer_input": 0,
        "enable_moe_block": False,
        "use_double_wide_mlp": False,
        "final_logit_softcapping": None,
        "tie_word_embeddings": True,
    }
    return {
        "architectures": ["Gemma4AssistantForCausalLM"],
        "model_type": "gemma4_assistant",
        "backbone_hidden_size": model["hidden_size"],
        "tie_word_embeddings": True,
        "text_config": text,
    }


def build_assistant(config: dict[str, Any], seed: int) -> tuple[Any, list[str]]:
    """Also returns the names of the tensors that its checkpoint has."""
    parsed = transformers.Gemma4AssistantConfig.from_dict(copy.deepcopy(config))
    assistant = transformers.Gemma4AssistantForCausalLM._from_config(parsed, attn_implementation="eager").float().eval()
    tensors = {name: tensor for name, tensor in assistant.state_dict().items() if name != "lm_head.weight"}
    for name, tensor in tensors.items():
        tensor.copy_(torch.as_tensor(goldens.weights(name, tuple(tensor.shape), seed)))
    return assistant, sorted(tensors)


def draft_with_assistant(model: Any, assistant: Any, prompt: list[int]) -> Any:
    """Like `draft`."""
    output = model.model(torch.tensor([prompt[:-1]]), use_cache=False, return_shared_kv_states=True)
    kv, keys = dict(output.shared_kv_states), model.config.sliding_window - 1
    kv["sliding_attention"] = tuple(states[:, :, -keys:] for states in kv["sliding_attention"])
    token, hidden, steps = prompt[-1], output.last_hidden_state[:, -1:], []
    for _ in range(STEPS):
        joined = torch.cat([model.get_input_embeddings()(torch.tensor([[token]])), hidden], dim=-1)
        output = assistant(inputs_embeds=joined, position_ids=torch.tensor([[len(prompt) - 1]]), shared_kv_states=kv)
        steps.append(output.logits[0, 0])
        token, hidden = int(steps[-1].argmax()), output.last_hidden_state
    return torch.stack(steps)


def smallest_margin(logits: Any) -> float:
    top = logits.topk(2).values
    return float(((top[..., 0] - top[..., 1]) / (top[..., 0] - logits.amin(-1))).min())


def check_model(name: str, model: Any, golden: dict[str, Any]) -> None:
    """Exits unless this version of transformers computes the same main model as that of goldens.py."""
    logits = model(torch.tensor([golden["prompt"] + golden["greedy"]]), use_cache=False).logits[0, golden["positions"]]
    error = float((logits - torch.tensor(golden["logits"])).abs().max())
    if not error <= TOLERANCE:
        sys.exit(f"{name}: the main model's logits differ from its golden by {error}")


def make(name: str) -> None:
    golden = json.loads((goldens.GOLDEN / "models" / f"{name}.json").read_text())
    config, seed = golden["config"], golden["seed"]
    model = goldens.build_model(config, seed)
    if name in ASSISTANTS:
        head_config = assistant_config(config, ASSISTANTS[name])
        # With the model's seed, the tensors that both have would begin with the same values.
        assistant, tensors = build_assistant(head_config, seed + 1)
        drafts = partial(draft_with_assistant, model, assistant)
    else:
        builders = {"nemotron_h": nemotron_head, "qwen4_exp_text": stream_head, "glm5_next_text": glm5_next_head}
        builders["deepseek_v4"] = deepseek_v4_head
        head = builders.get(config["model_type"], one_block_head)(model)
        head_config, tensors = MODELS[name], fill(head, config["model_type"], seed)
        drafts = partial(draft, model, head)
    check_model(name, model, golden)
    for token_seed in TOKEN_SEEDS:
        tokens = [int(goldens.splitmix64(token_seed * 1000033 + i)) % config["vocab_size"] for i in range(max(LENGTHS))]
        logits = torch.stack([drafts(tokens[:length]) for length in LENGTHS])
        if smallest_margin(logits) >= MARGIN:
            break
    else:
        sys.exit(f"{name}: no tokens give margins above {MARGIN}")
    rounded = [[[round(value, DECIMALS) for value in step] for step in steps] for steps in logits.tolist()]
    result = {
        "model": name,
        "config": head_config,
        "tensors": tensors,
        "tokens": tokens,
        "smallest_margin": round(smallest_margin(logits), DECIMALS),
        "logits": [{"length": length, "steps": steps} for length, steps in zip(LENGTHS, rounded)],
    }
    goldens.write(goldens.GOLDEN / "heads" / f"{name}.json", result)


def main() -> None:
    known = [*MODELS, *ASSISTANTS]
    names = sys.argv[1:] or known
    if unknown := [name for name in names if name not in known]:
        sys.exit(f"no head for {', '.join(unknown)}; choose from {', '.join(known)}")
    torch.set_num_threads(1)
    with torch.no_grad():
        for name in names:
            make(name)


if __name__ == "__main__":
    main()

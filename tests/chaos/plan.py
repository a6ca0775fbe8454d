"""Everything that a seed decides about the cluster. A new feature joins the test with a field and its options here."""

import dataclasses
import json
import random
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[2] / "scripts"))
from harness.nodes import synthesize

Json = dict[str, Any]

ROOT = Path(__file__).resolve().parents[2]
# Consecutive seeds take the kinds in turn. The names are those of tests/golden/models.
FAMILIES = {
    "dense": ["qwen3", "llama3-scaled-tied"],
    "MoE": ["qwen3-moe", "mixtral"],
    "sliding-window": ["gemma3", "gpt-oss"],
    "hybrid": ["qwen3.5", "qwen3.5-moe", "qwen3-next"],
    "MLA": ["deepseek-v3", "deepseek-v2-lite"],
    "sparse": ["deepseek-v3.2", "glm5"],
    "Mamba-2": ["nemotron-h", "nemotron3"],
}
# These replace the hybrid and sparse families in some seeds, because they are both.
QWEN4, GLM5_NEXT, DEEPSEEK_V4 = STATE_AND_INDEX = "qwen4-exp", "glm5-next", "deepseek-v4"
# It replaces the sparse families in some seeds.
MISTRAL_LARGE4 = "mistral-large4"
# The models of tests/golden/vision that lend their towers to these families. All others get Mistral's.
TOWERS = {"qwen3": "qwen3-vl", "qwen3-moe": "qwen3-vl-moe", "gemma3": "gemma3", QWEN4: QWEN4}
TOWERS |= dict.fromkeys(FAMILIES["hybrid"], "qwen3.5")
# The families that have a prediction head.
HEADS = ["deepseek-v3", "nemotron3", *STATE_AND_INDEX, *FAMILIES["hybrid"], *FAMILIES["sparse"]]
# It replaces Gemma 3 in some seeds, and always has an assistant as its head.
GEMMA4 = "gemma4"
FAULTS = ["kill", "kill-rank", "drain", "pause", "long-pause", "slow", "clear", "silent", "lossy"]
SWAP_FAULTS = ["sleep", "break", "hang", "relist"]
# There are fewer slots than adapters.
LORA_RANK = "2"
LORA_OPTIONS = ["--enable-lora", "--max-loras", "2", "--max-lora-rank", LORA_RANK, "--max-expert-lora-rank", LORA_RANK]
# The name of the main model, which is that of its directory.
MAIN = "model"
MAX_CONTEXT = 8192
DISK_BYTES = 16 << 20
# Long enough that only a hang reaches it.
HANG_S = 90


class Divisors(NamedTuple):
    """How many times shorter than usual the requests are."""

    prompts: int
    completions: int


@dataclass
class Plan:
    kv_dtype: ClassVar[str] = "f32"
    # The largest difference of a logprob if only the order of sums differs.
    tolerance: ClassVar[float] = 1e-3
    # How long a request may get no reply.
    hang_s: ClassVar[float] = HANG_S
    # Whether rounding can decide between two experts.
    has_router_ties: ClassVar[bool] = True
    divisors: ClassVar[Divisors] = Divisors(prompts=1, completions=1)

    family: str
    # The parallelism options of each instance with a model.
    layouts: list[str]
    # The memory of each node without a model, in pools.
    lenders: list[float]
    pool_tokens: int
    block_tokens: int
    chunk_tokens: int
    max_sequences: int
    lend: float
    replicas: int
    fabric: str
    place: str
    disk: bool
    share_prompts: bool
    split_steps: bool
    draft_model: bool
    # It replaces the draft model, and excludes cooperative prefill and split steps.
    head: bool
    # Each of its drafts takes a step, and a random head has nearly all of them rejected.
    head_tokens: int
    always_speculate: bool
    clients: int
    faults: list[str]
    images: bool
    # Adapters are loaded and replaced, and so are the weights of a model without a vision tower.
    updates: bool
    # The family of one further instance, which has requests of its own; empty if there is none.
    neighbor: str
    # The families of the further models that nodes swap between; empty if no node swaps.
    guests: list[str]
    # The instances of the main model swap it for the guests. Otherwise, one further node knows only the guests.
    engines_swap: bool
    # How many models the single-rank nodes that swap keep resident, and whether they also list an encoder.
    max_resident: int
    encoder: bool
    # The main model is always resident.
    pinned: bool
    sleeps: bool
    swap_faults: list[str]
    # One client sends bursts that queue and move, and reads them so late that they are held.
    slow_client: bool
    # The model has one KV head, whose tokens the tensor-parallel ranks divide.
    divides_tokens: bool
    # Half of the requests want the logprobs of their prompts.
    scores_prompts: bool

    @staticmethod
    def of(seed: int) -> "Plan":
        """In half of the seeds, nodes swap and sleep, and may keep several models resident. Those seeds have faults and updates more often."""
        plan, rng = Plan.without_swaps(seed), random.Random(f"swap {seed}")
        if random.Random(f"scores {seed}").random() < 0.3:
            # With so few sequences, a step has 8 rows of logits, which scored prompts must share with proposals.
            plan = dataclasses.replace(plan, scores_prompts=True, max_sequences=3, always_speculate=True)
        if rng.random() < 0.5:
            return plan
        faults = FAULTS if rng.random() < 0.35 else plan.faults
        updates = rng.random() < 0.5 or plan.updates
        # Nodes with several models refuse the training API, so weights are replaced only if another node swaps.
        engines_swap = rng.random() < (0.5 if updates and not plan.images else 0.9)
        families = [it for names in FAMILIES.values() for it in names if it not in (plan.family, plan.neighbor)]
        if engines_swap and "-pp 2" in plan.layouts:
            families = [it for it in families if has_stages(golden_config(it))]
        groups = random.Random(f"groups {seed}")
        has_single_rank = "" in plan.layouts or not engines_swap
        return dataclasses.replace(
            plan,
            max_resident=groups.choice([1, 2, 2]) if has_single_rank else 1,
            encoder=has_single_rank and groups.random() < 0.6,
            faults=faults,
            updates=updates,
            guests=rng.sample(families, 2),
            engines_swap=engines_swap,
            # The guests need another node.
            pinned=rng.random() < 0.4 and engines_swap and len(plan.layouts) > 1 and plan.place == "ledger",
            sleeps=True,
            swap_faults=SWAP_FAULTS if rng.random() < 0.5 or faults else [],
            slow_client=rng.random() < 0.5,
        )

    @staticmethod
    def without_swaps(seed: int) -> "Plan":
        rng = random.Random(seed)
        family = rng.choice(list(FAMILIES.values())[seed % len(FAMILIES)])
        layouts = rng.choice([[""], [""], [""], ["", "-pp 2"], ["-pp 2"], ["-tp 2"], ["", "-tp 2", "-pp 2"]])
        # Nemotron's tensor names have no place for a tower.
        images = seed // len(FAMILIES) % 2 == 0 and family not in FAMILIES["Mamba-2"]
        if family == "gemma3" and not images and random.Random(f"assistant {seed}").random() < 0.7:
            family = GEMMA4
        if family in FAMILIES["hybrid"] + FAMILIES["sparse"] and random.Random(f"qwen4 {seed}").random() < 0.2:
            family = QWEN4
        if family in FAMILIES["hybrid"] + FAMILIES["sparse"] and random.Random(f"glm5-next {seed}").random() < 0.2:
            family = GLM5_NEXT
        if family in FAMILIES["sparse"] and random.Random(f"shared latents {seed}").random() < 0.25:
            family = MISTRAL_LARGE4
        if family in FAMILIES["hybrid"] + FAMILIES["sparse"] and random.Random(f"compressed {seed}").random() < 0.25:
            family, images = DEEPSEEK_V4, False
        if not has_stages(golden_config(family)):
            layouts = [layout.replace("-pp", "-tp") for layout in layouts]
        is_latent = family in [*FAMILIES["MLA"], *FAMILIES["sparse"], GLM5_NEXT, MISTRAL_LARGE4]
        divides_tokens = not is_latent and family not in STATE_AND_INDEX and random.Random(f"tokens {seed}").random() < 0.25
        if divides_tokens:
            layouts = ["-tp 2", "-tp 2", *layouts[:1]]
        head = family == GEMMA4 or family in HEADS and random.Random(f"head {seed}").random() < 0.6
        return Plan(
            family=family,
            layouts=[rng.choice(layouts) for _ in range(rng.choice([1, 2, 2, 2, 3]))],
            lenders=[rng.choice([0.5, 1, 2]) for _ in range(rng.choice([0, 0, 1, 2]))],
            pool_tokens=rng.choice([384, 512, 768]),
            block_tokens=rng.choice([16, 16, 16, 32]),
            chunk_tokens=rng.choice([256, 256, 64, 40]),
            max_sequences=rng.choice([64, 64, 3]),
            lend=rng.choice([0.5, 0.5, 0.9]),
            replicas=rng.choice([1, 1, 2]),
            fabric=rng.choice(["tcp", "shm"]),
            place=rng.choice(["ledger", "ledger", "local"]),
            disk=rng.random() < 0.4,
            share_prompts=rng.random() < 0.4,
            split_steps=rng.random() < 0.4,
            draft_model=rng.random() < 0.3 and not head,
            head=head,
            head_tokens=random.Random(f"head tokens {seed}").choice([1, 2, 3, 7]),
            always_speculate=rng.random() < 0.6,
            clients=rng.choice([2, 4, 8]),
            faults=FAULTS if rng.random() < 0.55 else [],
            images=images,
            updates=rng.random() < 0.6,
            neighbor=rng.choice([it for names in FAMILIES.values() for it in names if it != family])
            * (rng.random() < 0.4),
            guests=[],
            engines_swap=False,
            max_resident=1,
            encoder=False,
            pinned=False,
            sleeps=False,
            swap_faults=[],
            slow_client=False,
            divides_tokens=divides_tokens,
            scores_prompts=False,
        )

    def of_neighbor(self) -> "Plan":
        """The plan of the other model's instance. With `--place local`, it gets no requests that name no model."""
        return dataclasses.replace(
            self,
            family=self.neighbor,
            layouts=[""],
            lenders=[],
            pool_tokens=2 * self.pool_tokens,
            block_tokens=16,
            place="local",
            draft_model=False,
            head=False,
            clients=1,
            images=False,
            updates=False,
            neighbor="",
            sleeps=False,
            divides_tokens=False,
        )

    def of_guest(self, index: int) -> "Plan":
        """The plan of a guest's instances. They run few sequences, so that requests queue."""
        family = self.guests[index]
        layouts = self.layouts if self.engines_swap else [""]
        plan = dataclasses.replace(self.of_neighbor(), family=family, layouts=layouts, place=self.place, sleeps=True)
        # The files of a draft model can make a load fail or hang after the previous model has been unloaded.
        plan = dataclasses.replace(plan, pool_tokens=768, max_sequences=4, draft_model=index > 0)
        # The slow client's requests go to the first guest. With a draft for each token, they would take too long.
        return dataclasses.replace(plan, head=family in HEADS and index == 0 and not self.slow_client)

    @property
    def has_faults(self) -> bool:
        return bool(self.faults or self.swap_faults)

    @property
    def trains(self) -> bool:
        """Whether the main model has the training API."""
        return self.updates and not self.engines_swap

    def environment(self) -> dict[str, str]:
        """The further environment variables of all nodes."""
        return {}

    def expected_warnings(self) -> list[str]:
        """What a cluster without faults may warn of: the layouts that its seed has mixed, and too small a pool."""
        # As an instance ends, a peer may be fetching its cached blocks, or a waiting prompt may count on its memory.
        of_swaps = ["recomputed instead error=the instance was stopped", "request failed error=prompt is too long"]
        # A model that lends less may take the place of one whose memory a running completion would have needed.
        of_swaps += ["the completion does not fit any more"]
        # The clients check that only a request with several choices loses its adapter.
        of_swaps += ["request failed error=no node has the adapter"] * self.updates
        return ["another shape", "cannot both lend", "the KV pool is enlarged", *of_swaps * bool(self.guests)]

    def block_options(self) -> list[str]:
        """The options that decide which layers a block holds. The oracle has them too: its blocks size the pools."""
        return []

    def node_options(self, work: Path) -> list[str]:
        """The options of all nodes."""
        disk = ["--kv-disk", str(work / "disk"), "--kv-disk-size", str(DISK_BYTES)]
        return ["--fabric", self.fabric, "--trust-request-chat-template", *disk * self.disk]

    def engine_options(self, index: int, draft: Path, token_bytes: int, state_bytes: int) -> list[str]:
        """The further options of an instance with a model."""
        layout = self.layouts[index]
        # `--kv-tokens` would add memory for the windows or states of all sequences.
        memory = self.pool_tokens * token_bytes // (2 if layout else 1)
        if self.family in STATE_AND_INDEX:
            # What a state and its checkpoint leave of the pool limits the index keys, and so the context. A stage reserves as
            # many blocks for them as the other does, which may be twice as large.
            memory += state_bytes * (4 if "-pp" in layout else 2)
        options = f"""{layout} --kv-memory {memory} --block-tokens {self.block_tokens}
            --max-sequences {self.max_sequences} --lend {self.lend}
            --kv-replicas {self.replicas} --place {self.place}""".split()
        # That size is a CPU's default, with which steps are sized by time.
        options += ["--chunk-tokens", str(self.chunk_tokens)] * (self.chunk_tokens != 256)
        options += ["--decode-context-parallel-size", "2"] * (self.divides_tokens and "-tp" in layout)
        options += ["--always-speculate"] * self.always_speculate
        options += ["--draft-model", str(draft)] * self.draft_model
        options += [*self.head_options(draft), "--draft-tokens", str(self.head_tokens)] * self.head
        options += ["--enable-training-api"] * self.trains + LORA_OPTIONS * self.updates
        options += ["--enable-sleep-mode"] * self.sleeps
        options += ["--enable-return-routed-experts"] * self.returns_routing
        # Pipeline stages refuse the first, and all instances with several ranks the second.
        shares_prompts = self.share_prompts and "-pp" not in layout and not self.head
        options += ["--share-prompts", str(96 // self.divisors.prompts)] * shares_prompts
        options += ["--split-steps", "always"] * (self.split_steps and not layout and not self.head)
        return options + self.block_options()

    def head_options(self, draft: Path) -> list[str]:
        return ["--assistant-model", str(draft)] if self.family == GEMMA4 else ["--prediction-head"]

    @property
    def returns_routing(self) -> bool:
        """Pipeline stages refuse it, and it would keep prompts from being shared. It would apply to guests too."""
        is_mixture = any("experts" in field for field in text_config(self.config()))
        return is_mixture and self.trains and not self.share_prompts and not any("-pp" in it for it in self.layouts)

    @property
    def image_reserve(self) -> int:
        """By how many tokens an image shortens the longest context: each of Gemma's 3 windows must also hold its 36."""
        block_tokens = self.block_tokens * (1 + self.divides_tokens)
        return 3 * (-(-36 // block_tokens) + 1) * block_tokens if self.family == "gemma3" else 0

    def capacity_alone(self, of_first: int) -> int:
        """The tokens that every instance can hold alone, given those of the first."""
        # The stages of another layout can be uneven, and its ranks can duplicate KV heads.
        return of_first // (1 if len(set(self.layouts)) == 1 else 3)

    def config(self) -> Json:
        config = golden_config(self.family)
        if self.family == MISTRAL_LARGE4:
            # In a repeated text or image, an indexer without RoPE has many keys that are equal up to rounding, so the
            # oracle could not tell which logprobs are right. Such layers use the selection of the layer below instead.
            text = text_config(config)
            text["indexer_types"] = ["full" if has_rope else "shared" for has_rope in text["no_rope_layers"]]
        return self.with_choices(config)

    def with_choices(self, config: Json) -> Json:
        if self.divides_tokens:
            text_config(config)["num_key_value_heads"] = 1
        if self.head and self.family != GEMMA4:
            text_config(config)["num_nextn_predict_layers"] = 1
        return config

    def write_models(self, work: Path) -> tuple[Path, Path, int]:
        if not self.images:
            return write_models(self.family, work, self.config())
        golden = json.loads((ROOT / f"tests/golden/vision/{TOWERS.get(self.family, 'mistral3')}.json").read_text())
        text, lender = self.config(), golden["config"]["text_config"]
        if "_vl" in lender["model_type"]:
            text |= {name: lender[name] for name in ("model_type", "rope_theta", "rope_scaling")}
        written = write_models(self.family, work, golden["config"] | {"text_config": text})
        (written[0] / "preprocessor_config.json").write_text(json.dumps(golden["processor"]))
        return written


def golden_config(family: str) -> Json:
    config: Json = json.loads((ROOT / f"tests/golden/models/{family}.json").read_text())["config"]
    text_config(config)["max_position_embeddings"] = MAX_CONTEXT
    return config | {"head_dim": 16, "global_head_dim": 32} if family == GEMMA4 else config


def text_config(config: Json) -> Json:
    return config.get("text_config") or config


def has_stages(config: Json) -> bool:
    """Each of two pipeline stages needs a layer with attention."""
    kinds = text_config(config).get("layer_types")
    return kinds is None or sum(kind != "linear_attention" for kind in kinds) >= 2


def write_models(family: str, work: Path, config: Json | None = None) -> tuple[Path, Path, int]:
    """Writes random weights. Returns the model, its draft model or assistant, and the size of the vocabulary."""

    config = config or golden_config(family)
    model, vocab = synthesize(config, out=work / "model"), text_config(config)["vocab_size"]
    if family == GEMMA4:
        text = config | {"hidden_size": 32, "num_hidden_layers": 2, "layer_types": config["layer_types"][:2]}
        assistant = {"model_type": "gemma4_assistant", "backbone_hidden_size": config["hidden_size"], "text_config": text}
        return model, synthesize(assistant, out=work / "draft"), vocab
    if family not in [*FAMILIES["hybrid"], *FAMILIES["Mamba-2"], *FAMILIES["sparse"], *STATE_AND_INDEX, MISTRAL_LARGE4]:
        # A model that drafts for itself has most of its proposals accepted.
        return model, model, vocab
    # A draft model cannot have recurrent state or index keys.
    draft = {
        "model_type": "llama",
        "architectures": ["LlamaForCausalLM"],
        "hidden_size": 32,
        "intermediate_size": 32,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "vocab_size": vocab,
        "max_position_embeddings": MAX_CONTEXT,
        "rms_norm_eps": 1e-5,
    }
    return model, synthesize(draft, "--tokenizer", str(model), out=work / "draft"), vocab

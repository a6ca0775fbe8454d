//! Converts Hugging Face checkpoints to GGUF by the rules of llama.cpp's converter, in each layout that it has written,
//! and checks that both give the same logits. The tensor names and transformations are independent of the loader's.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use distkv_compute::device::adapters::AdapterLimits;
use distkv_compute::device::cpu::reference::dequantize;
use distkv_compute::device::cpu::{CpuDevice, CpuOptions, Math};
use distkv_compute::device::experts::Scoring;
use distkv_compute::device::tensor::DType;
use distkv_compute::device::{AttnSeq, DeltaShape, HeadRows, RowSlot, StepImages, StepInput, StepKind, UpdateRule};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvRun};
use distkv_kv::step::NOT_SAVED;
use serde_json::{Value, json};

use super::family_tests::interleave_rows;
use super::testing::{Field, write};
use crate::adapter::AdapterReader;
use crate::config::{Family, LatentKind, Mixer};
use crate::hf::Overrides;
use crate::hook::LocalOnly;
use crate::load::{self, ModelFiles};
use crate::rope::RopeScaling;
use crate::synth::synth_to;
use crate::transformer::Transformer;
use crate::weights::{LayerParam as P, Param};

/// Beyond the golden models' sliding window and original context length.
const TOKENS: u32 = 80;
const BLOCK_TOKENS: u32 = 16;

/// The logits at every position of a fixed prompt, and those of a draft if the model has a prediction head.
fn logits(files: &ModelFiles, adapter: Option<&Path>) -> Vec<f32> {
    let config = &files.config;
    let rows = TOKENS as usize;
    let blocks = TOKENS / BLOCK_TOKENS;
    let options = CpuOptions { threads: 1, pin: false, math: Math::Exact, max_rows: rows, ..CpuOptions::default() };
    let mut device = CpuDevice::new(options).unwrap();
    let mut model = Transformer::load(&mut device, config, files.weights.as_ref(), rows, rows, |_| {}).unwrap();
    if let Some(path) = adapter {
        let limits = AdapterLimits { slots: 1, rank: 8, expert_rank: 8 };
        model.reserve_adapters(&mut device, limits).unwrap();
        model.load_adapter(&mut device, 0, &AdapterReader::new(files, limits).read(path).unwrap()).unwrap();
    }
    model.reserve_head(&mut device, 1).unwrap();
    let saved = [vec![NOT_SAVED; rows - 1], vec![0]].concat();
    let head = &HeadRows { kind: StepKind::Model, next_tokens: (0..TOKENS).collect(), saved };
    let shape = config.kv_shape(BLOCK_TOKENS as usize, KvDtype::F32);
    let groups = config.layer_groups().local(&shape);
    let pool = KvPool::new(shape, groups.pool_blocks(blocks as usize, 1) as u32).unwrap();
    let slot = |position| RowSlot { position, block: position / BLOCK_TOKENS, offset: position % BLOCK_TOKENS };
    let run = |block| KvRun { block, position: block * BLOCK_TOKENS, tokens: BLOCK_TOKENS };
    let step = StepInput {
        tokens: &(0..TOKENS).map(|i| i * 7919 % config.vocab as u32).collect::<Vec<_>>(),
        slots: &(0..TOKENS).map(slot).collect::<Vec<_>>(),
        seqs: &[AttnSeq { row: 0, rows: TOKENS, position: 0, run: 0, runs: blocks }],
        runs: &(0..blocks).map(run).collect::<Vec<_>>(),
        decoding: 0,
        eager: false,
        logit_rows: &(0..TOKENS).collect::<Vec<_>>(),
        local_groups: &[],
        images: StepImages::NONE,
        adapters: &vec![0; rows * usize::from(adapter.is_some())],
        head: if config.has_head() { head } else { HeadRows::NONE },
    };
    let local_groups = &groups.unscheduled(&step, pool.blocks(), 0..1);
    model.forward(&mut device, &pool, &StepInput { local_groups, ..step }, &mut LocalOnly).unwrap();
    let mut logits = vec![0.0; rows * config.vocab];
    model.logits(&mut device, rows, &mut logits).unwrap();
    if config.has_head() {
        let draft = StepInput {
            tokens: &[5],
            slots: &[slot(TOKENS - 1)],
            seqs: &[AttnSeq { rows: 1, position: TOKENS - 1, ..step.seqs[0] }],
            decoding: 1,
            logit_rows: &[0],
            head: &HeadRows { kind: StepKind::Draft, next_tokens: Vec::new(), saved: vec![0] },
            ..step
        };
        let local_groups = &groups.unscheduled(&draft, pool.blocks(), 0..1);
        model.forward(&mut device, &pool, &StepInput { local_groups, ..draft }, &mut LocalOnly).unwrap();
        logits.resize((rows + 1) * config.vocab, 0.0);
        model.logits(&mut device, 1, &mut logits[rows * config.vocab..]).unwrap();
    }
    logits
}

/// Opens a model with its prediction head if it `wants_head`, which it must then have.
fn open(path: &Path, wants_head: bool) -> distkv_error::model::Result<ModelFiles> {
    let mut overrides = Overrides::default();
    overrides.wants_head = wants_head;
    load::open_with(path, &overrides).inspect(|files| assert_eq!(files.config.has_head(), wants_head))
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Layout {
    Usual,
    /// Without lists of layer types, with one MLA up-projection, and with Qwen3-Next's grouped QKVZ.
    Legacy,
    /// With every optional fusion.
    Fused,
    /// The usual layout, with the prediction head.
    Head,
}

/// A golden model and its conversion.
struct Conversion {
    files: ModelFiles,
    layout: Layout,
    arch: &'static str,
    keys: BTreeMap<&'static str, Field<'static>>,
    /// The row length and the values.
    tensors: BTreeMap<String, (usize, Vec<f32>)>,
    /// The parameters of xIELU, by layer.
    scalars: HashMap<P, Vec<f32>>,
    dir: tempfile::TempDir,
}

impl Conversion {
    fn new(golden: &str, changes: &Value, layout: Layout) -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../tests/golden/models/{golden}.json"));
        let mut json = serde_json::from_slice::<Value>(&std::fs::read(path).unwrap()).unwrap()["config"].take();
        for (pointer, value) in changes.as_object().unwrap() {
            *pointer.split('/').fold(&mut json, |json, name| &mut json[name]) = value.clone();
        }
        let dir = tempfile::tempdir().unwrap();
        synth_to(dir.path(), &json, 1, DType::F32).unwrap();
        let files = open(dir.path(), layout == Layout::Head).unwrap();
        let arch = match files.config.family {
            Family::Olmo2 | Family::Olmo3 => "olmo2",
            Family::SmolLm3 => "smollm3",
            Family::Granite4 if files.config.delta_shape().is_some() => "granitehybrid",
            Family::Granite4 | Family::GraniteMoe if files.config.mixture.is_some() => "granitemoe",
            Family::Granite4 => "granite",
            Family::Apertus => "apertus",
            Family::NemotronH if files.config.mixture.is_some() => "nemotron_h_moe",
            Family::NemotronH => "nemotron_h",
            Family::DeepseekV32 => "deepseek32",
            Family::GlmMoeDsa => "glm-dsa",
            Family::Qwen35 => "qwen35",
            Family::Qwen35Moe => "qwen35moe",
            Family::Qwen3Next => "qwen3next",
            Family::DeepseekV2 | Family::DeepseekV3 => "deepseek2",
            Family::Mistral4 => "mistral4",
            Family::Glm4Moe => "glm4moe",
            Family::MinimaxM2 => "minimax-m2",
            other => panic!("no GGUF conversion for {other:?}"),
        };
        let mut this =
            Self { files, layout, arch, keys: BTreeMap::new(), tensors: BTreeMap::new(), scalars: HashMap::new(), dir };
        this.add_common_keys(&json);
        this.add_mixer_keys(&json);
        if layout == Layout::Head {
            this.add_counts([("nextn_predict_layers", 1)]);
        }
        let all: Vec<_> = this.files.params.all(&this.files.config).collect();
        all.into_iter().for_each(|(param, (_, cols))| this.add_param(param, cols));
        this
    }

    fn add_counts<const N: usize>(&mut self, counts: [(&'static str, usize); N]) {
        self.keys.extend(counts.map(|(key, count)| (key, Field::U32(count as u32))));
    }

    fn add_common_keys(&mut self, json: &Value) {
        let config = self.files.config.clone();
        self.add_counts([
            ("block_count", config.layers),
            ("context_length", config.max_positions),
            ("embedding_length", config.hidden),
            ("feed_forward_length", json["intermediate_size"].as_u64().unwrap() as usize),
            ("attention.head_count", config.attention.heads),
            ("attention.head_count_kv", config.attention.kv_heads),
            ("attention.key_length", config.attention.head_dim),
            ("rope.dimension_count", 2 * config.rope.inv_freq.len()),
        ]);
        for (key, pointer) in [
            ("attention.layer_norm_rms_epsilon", "/rms_norm_eps"),
            ("rope.freq_base", "/rope_theta"),
            ("rope.freq_base", "/rope_parameters/rope_theta"),
            ("rope.scaling.yarn_attn_factor", "/rope_scaling/attention_factor"),
            ("expert_weights_scale", "/routed_scaling_factor"),
            ("embedding_scale", "/embedding_multiplier"),
            ("residual_scale", "/residual_multiplier"),
            ("attention.scale", "/attention_multiplier"),
            ("logit_scale", "/logits_scaling"),
        ] {
            self.keys.extend(json.pointer(pointer).map(|x| (key, Field::F32(x.as_f64().unwrap() as f32))));
        }
        for (key, field) in [
            ("attention.sliding_window", "sliding_window"),
            ("attention.q_lora_rank", "q_lora_rank"),
            ("expert_count", "num_local_experts"),
            ("expert_group_count", "n_group"),
            ("expert_group_used_count", "topk_group"),
            ("expert_shared_feed_forward_length", "shared_intermediate_size"),
            ("expert_shared_feed_forward_length", "shared_expert_intermediate_size"),
            ("leading_dense_block_count", "first_k_dense_replace"),
            ("ssm.time_step_rank", "mamba_n_heads"),
            ("expert_shared_feed_forward_length", "moe_shared_expert_intermediate_size"),
            ("moe_latent_size", "moe_latent_size"),
            ("attention.indexer.head_count", "index_n_heads"),
            ("attention.indexer.key_length", "index_head_dim"),
            ("attention.indexer.top_k", "index_topk"),
        ] {
            self.keys.extend(json[field].as_u64().map(|n| (key, Field::U32(n as u32))));
        }
        if let RopeScaling::Yarn { factor, original, .. } = self.files.scaling {
            self.add_counts([("rope.scaling.original_context_length", original as usize)]);
            self.keys.insert("rope.scaling.type", Field::Str("yarn"));
            self.keys.insert("rope.scaling.factor", Field::F32(factor as f32));
        }
        let Some(mixture) = config.mixture else { return };
        self.add_counts([
            ("expert_count", mixture.experts),
            ("expert_used_count", mixture.routing.chosen),
            ("expert_feed_forward_length", mixture.ffn),
        ]);
        if self.arch == "minimax-m2" {
            self.add_counts([("expert_gating_func", 2)]);
        } else if self.arch == "nemotron_h_moe" {
            self.add_counts([("expert_shared_count", 1)]);
            self.keys.insert("expert_weights_norm", Field::Bool(true));
        } else if !self.arch.starts_with("qwen") && !self.arch.starts_with("granite") {
            self.add_counts([("expert_shared_count", mixture.shared / mixture.ffn)]);
            self.keys.insert("expert_weights_norm", Field::Bool(mixture.routing.normalised));
            if self.layout != Layout::Legacy {
                self.add_counts([("expert_gating_func", 1 + usize::from(mixture.routing.scoring == Scoring::Sigmoid))]);
            }
        }
    }

    fn add_mixer_keys(&mut self, json: &Value) {
        let config = self.files.config.clone();
        let is_legacy = self.layout == Layout::Legacy;
        let mut list = None;
        if let Mixer::Latent(LatentKind { shape, .. }) = config.mixers[0] {
            let [key, value] = match is_legacy {
                true => ["attention.key_length", "attention.value_length"],
                false => ["attention.key_length_mla", "attention.value_length_mla"],
            };
            self.add_counts([("attention.kv_lora_rank", shape.rank), ("attention.value_length", shape.rank)]);
            self.add_counts([(key, shape.qk_dim()), (value, shape.value_dim)]);
            let all_dims = json["rope_parameters"]["mscale_all_dim"].as_f64();
            self.keys.extend(all_dims.map(|x| ("rope.scaling.yarn_log_multiplier", Field::F32(0.1 * x as f32))));
            let has_indexer = config.mixers[..config.model_layers()].iter().map(|mixer| mixer.indexer().is_some());
            list = (self.arch == "glm-dsa").then(|| ("attention.indexer.types", has_indexer.collect()));
        } else if let Some(shape) = config.delta_shape().filter(|shape| shape.rule == UpdateRule::Mamba2) {
            self.add_mamba_keys(shape);
        } else if let Some(shape) = config.delta_shape() {
            self.add_counts([
                ("ssm.conv_kernel", shape.taps),
                ("ssm.state_size", shape.key_dim),
                ("ssm.group_count", shape.key_heads),
                ("ssm.time_step_rank", shape.value_heads),
                ("ssm.inner_size", shape.value_width()),
                ("block_count", config.model_layers() + 1),
                ("nextn_predict_layers", 1),
            ]);
            if !config.has_head() {
                self.tensors.insert(format!("blk.{}.nextn.enorm.weight", config.layers), (1, vec![1.0]));
            }
            let is_recurrent =
                config.mixers[..config.model_layers()].iter().map(|mixer| matches!(mixer, Mixer::Recurrent(_)));
            list = Some(("attention.recurrent_layers", is_recurrent.chain([false]).collect()));
        } else if let Some(has_rope) = json["no_rope_layers"].as_array() {
            list = Some(("attention.rope_pattern", has_rope.iter().map(|entry| entry == 1).collect()));
        } else if !config.windows.is_empty() {
            list = Some(("attention.sliding_window_pattern", config.windows.iter().map(Option::is_some).collect()));
        }
        self.keys.extend(list.filter(|_| !is_legacy).map(|(key, flags)| (key, Field::Bools(flags))));
    }

    fn add_mamba_keys(&mut self, shape: DeltaShape) {
        let config = self.files.config.clone();
        let blocks = config.stored_block(config.model_layers()) + usize::from(config.has_head());
        self.add_counts([
            ("ssm.conv_kernel", shape.taps),
            ("ssm.state_size", shape.key_dim),
            ("ssm.group_count", shape.key_heads),
            ("ssm.time_step_rank", shape.value_heads),
            ("ssm.inner_size", shape.value_width()),
            ("block_count", blocks),
        ]);
        let mut kv_heads = vec![0; blocks];
        let mut widths = vec![0; blocks];
        for (layer, mixer) in config.mixers.iter().enumerate() {
            if let Mixer::Attention(_) = mixer {
                kv_heads[config.stored_block(layer)] = config.attention.kv_heads as i32;
            }
            if config.has_feed_forward(layer) {
                widths[self.block(layer, P::Up)] = config.mixture.as_ref().map_or(config.ffn, |it| it.ffn) as i32;
            }
        }
        self.keys.insert("attention.head_count_kv", Field::I32s(kv_heads));
        self.keys.insert("rope.scaling.finetuned", Field::Bool(false));
        if config.family == Family::NemotronH {
            self.keys.insert("feed_forward_length", Field::I32s(widths));
        }
    }

    /// A prediction head is one block in every family.
    fn block(&self, layer: usize, param: P) -> usize {
        let config = &self.files.config;
        if config.head_layer() == Some(layer) {
            config.stored_block(layer)
        } else {
            config.stored_block_of(layer, param)
        }
    }

    /// Appends rows to a tensor.
    fn append(&mut self, name: String, cols: usize, values: Vec<f32>) {
        self.tensors.entry(name).or_insert((cols, Vec::new())).1.extend(values);
    }

    fn add_param(&mut self, param: Param, mut cols: usize) {
        let config = self.files.config.clone();
        let mut values = dequantize(&self.files.weights.get(param).unwrap());
        let is_head_norm = matches!(param, Param::Layer(_, P::HeadEmbeddingNorm | P::HeadHiddenNorm | P::HeadNorm));
        let is_norm =
            matches!(param, Param::FinalNorm | Param::Layer(_, P::AttentionNorm | P::MlpNorm | P::QNorm | P::KNorm));
        if is_norm || is_head_norm {
            values.iter_mut().for_each(|value| *value += config.extras.norm_offset);
        }
        let (layer, param) = match param {
            Param::Layer(layer, param) => (layer, param),
            Param::Embedding => return self.append("token_embd.weight".into(), cols, values),
            Param::FinalNorm => return self.append("output_norm.weight".into(), cols, values),
            _ => return self.append("output.weight".into(), cols, values),
        };
        let block = self.block(layer, param);
        let at = |name: &str| format!("blk.{block}.{name}");
        let is_legacy = self.layout == Layout::Legacy;
        match (param, config.mixers[layer]) {
            (P::XieluPositive | P::XieluNegative | P::XieluBeta | P::XieluEps, _) => {
                return self.scalars.entry(param).or_default().extend(values);
            }
            (P::DeltaZ | P::MambaB | P::MambaC | P::DeltaA, Mixer::Recurrent(shape))
                if shape.rule == UpdateRule::Mamba2 =>
            {
                return;
            }
            (P::MambaX, _) => {
                let part = |part| dequantize(&self.files.weights.get(Param::Layer(layer, part)).unwrap());
                let fused = [P::DeltaZ, P::MambaX, P::MambaB, P::MambaC, P::DeltaA].map(part).concat();
                return self.append(at("ssm_in.weight"), cols, fused);
            }
            (P::MambaSkip | P::DeltaLogRate, Mixer::Recurrent(shape)) if shape.rule == UpdateRule::Mamba2 => cols = 1,
            (P::DeltaNorm, Mixer::Recurrent(shape)) if shape.rule == UpdateRule::Mamba2 => cols /= shape.key_heads,
            (P::Q | P::K, _) if self.arch == "smollm3" || self.arch.starts_with("granite") => {
                values = interleave_rows(&values, cols, config.attention.head_dim);
            }
            (P::KvUp, Mixer::Latent(LatentKind { shape, .. })) if !is_legacy => {
                for head in values.chunks(values.len() / shape.heads) {
                    let (keys, rest) = head.split_at(shape.nope_dim * cols);
                    let transposed = (0..keys.len()).map(|i| keys[i % shape.nope_dim * cols + i / shape.nope_dim]);
                    self.append(at("attn_k_b.weight"), shape.nope_dim, transposed.collect());
                    self.append(at("attn_v_b.weight"), cols, rest.to_vec());
                }
                return;
            }
            (P::DeltaQkvz, Mixer::Recurrent(shape)) if !is_legacy => {
                let k = shape.key_dim * cols;
                let v = shape.value_width() / shape.key_heads * cols;
                for (name, first, len) in [("qkv", 0, k), ("qkv", k, k), ("qkv", 2 * k, v), ("gate", 2 * k + v, v)] {
                    let part = values.chunks(2 * (k + v)).flat_map(|group| &group[first..][..len]);
                    self.append(at(&format!("attn_{name}.weight")), cols, part.copied().collect());
                }
                return;
            }
            (_, Mixer::Recurrent(shape)) if self.arch.starts_with("qwen35") => tile(param, shape, cols, &mut values),
            _ => {}
        }
        if param == P::DeltaLogRate {
            values.iter_mut().for_each(|value| *value = -value.exp());
        }
        self.append(at(&self.name(layer, param)), cols, values);
    }

    fn name(&self, layer: usize, param: P) -> String {
        let is_fused = self.layout == Layout::Fused;
        let is_moe = self.files.config.experts(layer).is_some();
        let stem = match param {
            P::QBias => return "attn_q.bias".into(),
            P::KBias => return "attn_k.bias".into(),
            P::VBias => return "attn_v.bias".into(),
            P::RouterCorrection => return "exp_probs_b.bias".into(),
            P::DeltaTimeBias => return "ssm_dt.bias".into(),
            P::DeltaLogRate => return "ssm_a".into(),
            P::MambaSkip => return "ssm_d".into(),
            P::MambaConvBias => return "ssm_conv1d.bias".into(),
            P::IndexNormBias => return "indexer.k_norm.bias".into(),
            P::IndexNorm => "indexer.k_norm",
            P::IndexQ => "indexer.attn_q_b",
            P::IndexK => "indexer.attn_k",
            P::IndexWeights => "indexer.proj",
            P::ExpertsIn => "ffn_latent_down",
            P::ExpertsOut => "ffn_latent_up",
            P::HeadEmbeddingNorm => "nextn.enorm",
            P::HeadHiddenNorm => "nextn.hnorm",
            P::HeadProjection => "nextn.eh_proj",
            P::HeadNorm => "nextn.shared_head_norm",
            P::MlpNorm if self.arch.starts_with("nemotron") && self.files.config.head_layer() == Some(layer) => {
                "post_attention_norm"
            }
            P::MlpNorm if self.arch.starts_with("nemotron") => "attn_norm",
            P::Q | P::K | P::V if is_fused && self.arch.starts_with("qwen") => "attn_qkv",
            P::ExpertGate(_) | P::ExpertUp(_) if is_fused => "ffn_gate_up_exps",
            P::DeltaQkv | P::DeltaZ if is_fused => "attn_qkv_gate",
            P::DeltaB | P::DeltaA if is_fused => "ssm_beta_alpha",
            P::MlpNorm if self.arch.starts_with("qwen") || self.arch == "glm4moe" => "post_attention_norm",
            P::Q if self.keys.contains_key("attention.q_lora_rank") => "attn_q_b",
            P::Gate if is_moe => "ffn_gate_shexp",
            P::Up if is_moe => "ffn_up_shexp",
            P::Down if is_moe => "ffn_down_shexp",
            P::AttentionNorm => "attn_norm",
            P::Q => "attn_q",
            P::K => "attn_k",
            P::V => "attn_v",
            P::O => "attn_output",
            P::QNorm => "attn_q_norm",
            P::KNorm => "attn_k_norm",
            P::AttentionPostNorm => "post_attention_norm",
            P::MlpNorm => "ffn_norm",
            P::MlpPostNorm => "post_ffw_norm",
            P::Gate => "ffn_gate",
            P::Up => "ffn_up",
            P::Down => "ffn_down",
            P::Router => "ffn_gate_inp",
            P::SharedGate => "ffn_gate_inp_shexp",
            P::ExpertGate(_) => "ffn_gate_exps",
            P::ExpertUp(_) => "ffn_up_exps",
            P::ExpertDown(_) => "ffn_down_exps",
            P::QDown => "attn_q_a",
            P::QDownNorm => "attn_q_a_norm",
            P::KvDown => "attn_kv_a_mqa",
            P::KvDownNorm => "attn_kv_a_norm",
            P::KvUp => "attn_kv_b",
            P::DeltaQkv => "attn_qkv",
            P::DeltaZ => "attn_gate",
            P::DeltaB => "ssm_beta",
            P::DeltaA => "ssm_alpha",
            P::DeltaQkvz => "ssm_in",
            P::DeltaBa => "ssm_ba",
            P::DeltaConv => "ssm_conv1d",
            P::DeltaNorm => "ssm_norm",
            P::DeltaOut => "ssm_out",
            other => panic!("no GGUF conversion for {other:?}"),
        };
        format!("{stem}.weight")
    }

    fn open(&self) -> distkv_error::model::Result<ModelFiles> {
        let keys: Vec<_> = self.keys.iter().map(|(key, value)| (format!("{}.{key}", self.arch), value)).collect();
        let mut fields = vec![("general.architecture", Field::Str(self.arch))];
        fields.extend(keys.iter().map(|(key, value)| (key.as_str(), (*value).clone())));
        let xielu = [P::XieluPositive, P::XieluNegative, P::XieluBeta, P::XieluEps];
        for (key, param) in ["xielu.alpha_p", "xielu.alpha_n", "xielu.beta", "xielu.eps"].into_iter().zip(xielu) {
            fields.extend(self.scalars.get(&param).map(|values| (key, Field::F32s(values.clone()))));
        }
        let tensors = self.tensors.iter().map(|(name, (cols, values))| {
            let dims = vec![*cols as u64, (values.len() / cols) as u64];
            (name.as_str(), dims, 0, values.iter().flat_map(|x| x.to_le_bytes()).collect())
        });
        let path = self.dir.path().join("model.gguf");
        std::fs::write(&path, write(&fields, &tensors.collect::<Vec<_>>())).unwrap();
        open(&path, self.layout == Layout::Head)
    }
}

/// Reorders the value heads in a parameter, so that consecutive ones belong to different key heads.
fn tile(param: P, shape: DeltaShape, cols: usize, values: &mut [f32]) {
    let (first, len) = match param {
        P::DeltaQkv | P::DeltaConv => (2 * shape.key_width() * cols, shape.value_width() * cols),
        P::DeltaZ | P::DeltaB | P::DeltaA | P::DeltaLogRate | P::DeltaTimeBias => (0, values.len()),
        P::DeltaOut => (0, cols),
        _ => return,
    };
    let size = len / shape.value_heads;
    let ratio = shape.value_heads / shape.key_heads;
    for heads in values[first..].chunks_mut(len) {
        let grouped = heads.to_vec();
        for (to, head) in heads.chunks_mut(size).enumerate() {
            head.copy_from_slice(&grouped[(to % shape.key_heads * ratio + to / shape.key_heads) * size..][..size]);
        }
    }
}

fn assert_same_logits(golden: &str, changes: &Value, layouts: &[Layout]) {
    assert_same_logits_with(None, golden, changes, layouts);
}

fn assert_same_logits_with(adapter: Option<&Path>, golden: &str, changes: &Value, layouts: &[Layout]) {
    for &layout in layouts {
        let conversion = Conversion::new(golden, changes, layout);
        let gguf = conversion.open().unwrap_or_else(|error| panic!("{golden} {layout:?}: {error}"));
        assert_eq!(gguf.config.family, conversion.files.config.family);
        let got = logits(&gguf, adapter);
        let want = logits(&conversion.files, adapter);
        let limit = 1e-4 * want.iter().fold(0.0, |largest, logit| logit.abs().max(largest));
        let wrong = got.iter().zip(&want).position(|(got, want)| !(0.0..limit).contains(&(got - want).abs()));
        assert_eq!(wrong, None, "{golden} {layout:?}");
    }
}

#[test]
fn dense_models_match_their_checkpoints() {
    for golden in ["olmo2", "olmo3", "smollm3", "granite4"] {
        assert_same_logits(golden, &json!({}), &[Layout::Usual]);
    }
    assert_same_logits("olmo3", &json!({}), &[Layout::Legacy]);
    assert_same_logits("smollm3", &json!({"num_hidden_layers": 4, "no_rope_layers": [1, 1, 1, 0]}), &[Layout::Legacy]);
}

#[test]
fn hybrid_models_match_their_checkpoints() {
    assert_same_logits("qwen3.5", &json!({}), &[Layout::Legacy, Layout::Fused]);
    assert_same_logits("qwen3.5-moe", &json!({}), &[Layout::Usual, Layout::Fused]);
    assert_same_logits("qwen3-next", &json!({}), &[Layout::Usual]);
    assert_same_logits("qwen3-next", &json!({"layer_types": null}), &[Layout::Legacy]);
}

#[test]
fn latent_attention_models_match_their_checkpoints() {
    for golden in ["deepseek-v2-lite", "deepseek-v2", "deepseek-v3"] {
        assert_same_logits(golden, &json!({}), &[Layout::Usual, Layout::Legacy]);
    }
    assert_same_logits("glm4-moe-lite", &json!({"routed_scaling_factor": 1.8}), &[Layout::Usual]);
    // GGUF has no key for either value.
    let published = json!({"rope_interleave": true, "rope_parameters/llama_4_scaling_beta": 0.1});
    assert_same_logits("mistral4", &published, &[Layout::Fused]);
}

#[test]
fn glm_with_expert_groups_matches_its_checkpoint() {
    assert_same_logits("glm4-moe", &json!({"n_group": 3, "topk_group": 2}), &[Layout::Usual]);
}

#[test]
fn granite_mixtures_match_their_checkpoints() {
    assert_same_logits("granite-moe", &json!({}), &[Layout::Usual]);
    let experts = json!({"num_local_experts": 4, "num_experts_per_tok": 2});
    assert_same_logits("granite4", &experts, &[Layout::Usual]);
}

#[test]
fn minimax_matches_its_checkpoint() {
    assert_same_logits("minimax-m2", &json!({}), &[Layout::Usual]);
}

#[test]
fn apertus_matches_its_checkpoint() {
    assert_same_logits("apertus", &json!({"rope_scaling": null}), &[Layout::Usual]);
}

#[test]
fn mamba_hybrids_match_their_checkpoints() {
    for golden in ["granite4-h", "nemotron-h", "nemotron3"] {
        assert_same_logits(golden, &json!({}), &[Layout::Usual]);
    }
}

#[test]
fn sparse_models_match_their_checkpoints() {
    assert_same_logits("deepseek-v3.2", &json!({}), &[Layout::Usual]);
    assert_same_logits("glm5", &json!({"routed_scaling_factor": 2.5}), &[Layout::Usual]);
}

#[test]
fn prediction_heads_match_their_checkpoints() {
    let announced = json!({"num_nextn_predict_layers": 1});
    for golden in ["qwen3.5", "qwen3.5-moe", "qwen3-next", "glm4-moe", "deepseek-v3.2", "nemotron3"] {
        assert_same_logits(golden, &announced, &[Layout::Head]);
    }
    for (golden, scale) in [("glm4-moe-lite", 1.8), ("glm5", 2.5)] {
        assert_same_logits(
            golden,
            &json!({"num_nextn_predict_layers": 1, "routed_scaling_factor": scale}),
            &[Layout::Head],
        );
    }
}

#[test]
fn adapters_of_either_format_suit_models_of_either_format() {
    for (adapter, golden, changes, layout) in [
        ("qwen3.5-moe/a", "qwen3.5-moe", json!({}), Layout::Usual),
        ("qwen3.5-moe/a.gguf", "qwen3.5-moe", json!({}), Layout::Fused),
        ("qwen3.5-moe/experts", "qwen3.5-moe", json!({}), Layout::Fused),
        ("deepseek-v3/a", "deepseek-v3", json!({}), Layout::Usual),
        ("granite4-h/a", "granite4-h", json!({}), Layout::Usual),
        ("llama-head-dim/a", "smollm3", json!({"head_dim": 24}), Layout::Usual),
    ] {
        let adapter = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/adapters").join(adapter);
        assert_same_logits_with(Some(&adapter), golden, &changes, &[layout]);
    }
}

#[test]
fn invalid_metadata_names_the_key() {
    for (golden, key, value, expected) in [
        ("deepseek-v3", "attention.kv_lora_rank", Field::U32(63), "63 is not an even number"),
        ("deepseek-v3", "attention.key_length_mla", Field::U32(16), "not above rope.dimension_count"),
        ("deepseek-v3", "expert_group_count", Field::U32(3), "2 of 3 equal groups of 16 experts"),
        ("deepseek-v3", "expert_group_used_count", Field::U32(5), "from 1 to 4"),
        ("deepseek-v3", "attention.sliding_window", Field::U32(8), "not supported"),
        ("qwen3.5", "ssm.group_count", Field::U32(3), "3 does not divide"),
        ("qwen3.5", "ssm.inner_size", Field::U32(4), "not a multiple"),
        ("qwen3.5", "attention.recurrent_layers", Field::Bools(vec![true; 5]), "without attention layers"),
        ("smollm3", "attention.rope_pattern", Field::Bools(vec![true]), "expected 3 booleans"),
        ("nemotron-h", "attention.head_count_kv", Field::I32s(vec![1, 2]), "0 or one other size per block"),
        ("glm5", "attention.indexer.types", Field::Bools(vec![false; 4]), "the first full"),
    ] {
        let mut conversion = Conversion::new(golden, &json!({}), Layout::Usual);
        conversion.keys.insert(key, value);
        let error = conversion.open().err().expect(key).to_string();
        assert!(error.contains(key) && error.contains(expected), "{key}: {error}");
    }
}

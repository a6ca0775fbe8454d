//! The families of vision towers. To add one, describe it here and give it a golden model in
//! `scripts/goldens_vision.py`.
//!
//! As for language models, a family is described once, in terms of the fields of Hugging Face's files.

use std::fmt::Write;

use distkv_compute::device::experts::Gating;
use distkv_compute::device::{PositionEncoding, Rope};

use super::config::{Merge, PositionTable, Projector, Stage, TowerConfig};
use super::load::Reader;
use super::processor::{Filter, Geometry, Processor, Size, Sizing};
use super::tensors::Layout;
use distkv_error::model::Result;

pub(crate) struct Description {
    /// Each `model_type` of `config.json`.
    pub model_types: &'static [&'static str],
    /// The `projector_type` of an `mmproj` file. It is part of the tower's fingerprint.
    pub projector_type: &'static str,
    /// What transformers assumes for absent fields.
    pub(super) defaults: &'static [(&'static str, usize)],
    pub(super) describe: fn(&Reader<'_>) -> Result<(TowerConfig, Processor)>,
    /// The names of modules in safetensors files, without `model.`, and how their weights are stored. `#` is an index.
    pub(super) names: &'static [(&'static str, &'static str, Layout)],
    /// The name of a layer, and the names of its modules.
    pub(super) layer_names: (&'static str, &'static [(&'static str, &'static str)]),
    /// The special tokens of an image. The first is the placeholder.
    pub tokens: [&'static str; 3],
    /// See [`ImageLayout::row_token`](super::ImageLayout::row_token).
    pub row_token: Option<u32>,
    /// What chat templates write for an image.
    pub marker: &'static str,
    /// The text that replaces the marker, with this placeholder.
    pub(super) expand: fn(&Geometry, &str) -> String,
}

pub(super) static ALL: [Description; 6] = [IDEFICS3, QWEN3_VL, GEMMA3, GEMMA4, PIXTRAL, MISTRAL_LARGE4];

const SIGLIP_LAYER: &[(&str, &str)] = &[
    ("ln1", "layer_norm1"),
    ("ln2", "layer_norm2"),
    ("attn_q", "self_attn.q_proj"),
    ("attn_k", "self_attn.k_proj"),
    ("attn_v", "self_attn.v_proj"),
    ("attn_out", "self_attn.out_proj"),
    ("ffn_up", "mlp.fc1"),
    ("ffn_down", "mlp.fc2"),
];

/// SmolVLM: SigLIP on square tiles of the image, and on a thumbnail.
const IDEFICS3: Description = Description {
    model_types: &["idefics3", "smolvlm"],
    projector_type: "idefics3",
    defaults: &[
        ("hidden_size", 1152),
        ("intermediate_size", 3072),
        ("num_hidden_layers", 12),
        ("num_attention_heads", 16),
        ("image_size", 224),
        ("patch_size", 32),
        ("scale_factor", 2),
    ],
    describe: |reader| {
        let (mut tower, tile) = siglip(reader, reader.count(&reader.root, "scale_factor")?)?;
        let projection = linear("mm.model.fc", tower.out, false);
        tower.projectors = last(&tower, [post_norm(&tower), Stage::Merge(Merge::Concatenate), projection]);
        reader.require_size("max_image_size", "longest_edge", tile)?;
        let longest = reader.size("longest_edge", "preproc_image_size")?.unwrap_or(4 * tile);
        let splits = reader.processor.bool("do_image_splitting")?.unwrap_or(true);
        reader.finish(tower, Sizing::Tiles { longest, tile, splits }, Filter::Lanczos)
    },
    names: &[
        ("v.patch_embd", "vision_model.embeddings.patch_embedding", Layout::Kernel),
        ("v.position_embd", "vision_model.embeddings.position_embedding", Layout::Plain),
        ("v.post_ln", "vision_model.post_layernorm", Layout::Plain),
        ("mm.model.fc", "connector.modality_projection.proj", Layout::Plain),
    ],
    layer_names: ("vision_model.encoder.layers", SIGLIP_LAYER),
    tokens: ["<image>", "<fake_token_around_image>", "<global-img>"],
    row_token: None,
    marker: "<image>",
    expand: |geometry, placeholder| {
        let [_, separator, global] = IDEFICS3.tokens;
        let Size { width, height } = geometry.tiles;
        let mut text = String::new();
        let frame = placeholder.repeat(geometry.grid.area());
        for row in 1..=height {
            (1..=width).for_each(|col| _ = write!(text, "{separator}<row_{row}_col_{col}>{frame}"));
            text += if row == height { "\n\n" } else { "\n" };
        }
        format!("{text}{separator}{global}{frame}{separator}")
    },
};

/// Qwen3-VL, and Qwen3.5 and its successors.
const QWEN3_VL: Description = Description {
    model_types: &["qwen3_vl", "qwen3_vl_moe", "qwen3_5", "qwen3_5_moe", "qwen4", "qwen4_exp", "qwen4_moe"],
    projector_type: "qwen3vl_merger",
    defaults: &[
        ("hidden_size", 1152),
        ("intermediate_size", 4304),
        ("depth", 27),
        ("num_heads", 16),
        ("patch_size", 16),
        ("spatial_merge_size", 2),
        ("num_position_embeddings", 2304),
    ],
    describe: qwen3_vl,
    names: &[
        ("v.patch_embd", "visual.patch_embed.proj", Layout::TwoKernels),
        ("v.position_embd", "visual.pos_embed", Layout::Plain),
        ("v.post_ln", "visual.merger.norm", Layout::Plain),
        ("mm.0", "visual.merger.linear_fc1", Layout::Plain),
        ("mm.2", "visual.merger.linear_fc2", Layout::Plain),
        ("v.deepstack.#.norm", "visual.deepstack_merger_list.#.norm", Layout::Plain),
        ("v.deepstack.#.fc1", "visual.deepstack_merger_list.#.linear_fc1", Layout::Plain),
        ("v.deepstack.#.fc2", "visual.deepstack_merger_list.#.linear_fc2", Layout::Plain),
    ],
    layer_names: (
        "visual.blocks",
        &[
            ("ln1", "norm1"),
            ("ln2", "norm2"),
            ("attn_qkv", "attn.qkv"),
            ("attn_out", "attn.proj"),
            ("ffn_up", "mlp.linear_fc1"),
            ("ffn_down", "mlp.linear_fc2"),
        ],
    ),
    tokens: ["<|image_pad|>", "<|vision_start|>", "<|vision_end|>"],
    row_token: None,
    marker: "<|vision_start|><|image_pad|><|vision_end|>",
    expand: |geometry, placeholder| format!("<|vision_start|>{}<|vision_end|>", placeholder.repeat(geometry.tokens())),
};

fn qwen3_vl(reader: &Reader<'_>) -> Result<(TowerConfig, Processor)> {
    let Reader { vision, processor, .. } = reader;
    let mut tower = reader.transformer(["depth", "num_heads"], reader.count(vision, "spatial_merge_size")?)?;
    reader.activation(vision, "hidden_act", &["gelu_pytorch_tanh"])?;
    tower.has_two_frames = true;
    tower.is_qkv_fused = true;
    tower.eps = 1e-6;
    tower.table = PositionTable::Square(match reader.is_gguf {
        true => reader.count(vision, "image_size")? / tower.patch,
        false => reader.count(vision, "num_position_embeddings")?.isqrt(),
    });
    let frequencies = frequencies(reader.theta(10_000.0)?, tower.heads.head_dim / 2);
    tower.rope = axial([(0, &frequencies), (1, &frequencies)], false);
    let concatenate = Stage::Merge(Merge::Concatenate);
    let width = tower.hidden * tower.group();
    let mlp = |first: &str, second: &str| [with_gelu(linear(first, width, true)), linear(second, tower.out, true)];
    let mut projectors = last(&tower, [post_norm(&tower), concatenate.clone()].into_iter().chain(mlp("mm.0", "mm.2")));
    for layer in reader.deepstack_layers(tower.layers)? {
        let [norm, first, second] = ["norm", "fc1", "fc2"].map(|module| format!("v.deepstack.{layer}.{module}"));
        let norm = Stage::Norm { name: Some(norm), has_bias: true, eps: tower.eps };
        projectors.push(Projector { layer, stages: [[concatenate.clone(), norm], mlp(&first, &second)].concat() });
    }
    tower.projectors = projectors;
    let pixels = |name: &str, edge: &str| Ok(processor.count(name, super::MAX_PIXELS)?.or(reader.size(edge, name)?));
    let min = pixels("min_pixels", "shortest_edge")?;
    let max = pixels("max_pixels", "longest_edge")?;
    reader.finish(tower, Sizing::Area { min: min.unwrap_or(1 << 16), max: max.unwrap_or(1 << 24) }, Filter::Bicubic)
}

/// SigLIP on the image, stretched to a square.
const GEMMA3: Description = Description {
    model_types: &["gemma3"],
    projector_type: "gemma3",
    defaults: &[
        ("hidden_size", 768),
        ("intermediate_size", 3072),
        ("num_hidden_layers", 12),
        ("num_attention_heads", 12),
        ("image_size", 224),
        ("patch_size", 16),
        ("mm_tokens_per_image", 256),
        ("scale_factor", 4),
    ],
    describe: |reader| {
        let Reader { root, vision, .. } = reader;
        let patches = reader.count(vision, "image_size")? / reader.count(vision, "patch_size")?;
        let merge = match reader.is_gguf {
            true => reader.count(root, "scale_factor")?,
            false => patches / reader.count(root, "mm_tokens_per_image")?.isqrt(),
        };
        let (mut tower, side) = siglip(reader, merge.max(1))?;
        let norm = Stage::Norm { name: Some("mm.soft_emb_norm".into()), has_bias: false, eps: tower.eps };
        let projection = linear("mm.input_projection", tower.out, false);
        tower.projectors = last(&tower, [post_norm(&tower), Stage::Merge(Merge::Mean), norm, projection]);
        reader.require_size("size", "width", side)?;
        reader.finish(tower, Sizing::Square(side), Filter::Bilinear)
    },
    names: &[
        ("v.patch_embd", "vision_tower.embeddings.patch_embedding", Layout::Kernel),
        ("v.position_embd", "vision_tower.embeddings.position_embedding", Layout::Plain),
        ("v.post_ln", "vision_tower.post_layernorm", Layout::Plain),
        ("mm.soft_emb_norm", "multi_modal_projector.mm_soft_emb_norm", Layout::MinusOne),
        ("mm.input_projection.weight", "multi_modal_projector.mm_input_projection_weight", Layout::Transposed),
    ],
    layer_names: ("vision_tower.encoder.layers", SIGLIP_LAYER),
    tokens: ["<image_soft_token>", "<start_of_image>", "<end_of_image>"],
    row_token: None,
    marker: "<start_of_image>",
    expand: |geometry, placeholder| {
        format!("\n\n<start_of_image>{}<end_of_image>\n\n", placeholder.repeat(geometry.tokens()))
    },
};

const GEMMA4: Description = Description {
    model_types: &["gemma4"],
    projector_type: "gemma4v",
    defaults: &[
        ("hidden_size", 768),
        ("intermediate_size", 3072),
        ("num_hidden_layers", 16),
        ("num_attention_heads", 12),
        ("patch_size", 16),
        ("pooling_kernel_size", 3),
        ("position_embedding_size", 10_240),
        ("max_soft_tokens", 280),
    ],
    describe: gemma4,
    names: &[
        ("v.patch_embd", "vision_tower.patch_embedder.input_proj", Layout::ChannelsLast),
        ("v.position_embd.weight", "vision_tower.patch_embedder.position_embedding_table", Layout::Halves),
        ("v.std_bias", "vision_tower.std_bias", Layout::Plain),
        ("v.std_scale", "vision_tower.std_scale", Layout::Plain),
        ("mm.input_projection", "embed_vision.embedding_projection", Layout::Plain),
    ],
    layer_names: (
        "vision_tower.encoder.layers",
        &[
            ("ln1", "input_layernorm"),
            ("ln2", "pre_feedforward_layernorm"),
            ("attn_q", "self_attn.q_proj.linear"),
            ("attn_k", "self_attn.k_proj.linear"),
            ("attn_v", "self_attn.v_proj.linear"),
            ("attn_out", "self_attn.o_proj.linear"),
            ("attn_q_norm", "self_attn.q_norm"),
            ("attn_k_norm", "self_attn.k_norm"),
            ("attn_post_norm", "post_attention_layernorm"),
            ("ffn_gate", "mlp.gate_proj.linear"),
            ("ffn_up", "mlp.up_proj.linear"),
            ("ffn_down", "mlp.down_proj.linear"),
            ("ffn_post_norm", "post_feedforward_layernorm"),
        ],
    ),
    tokens: ["<|image|>", "<|image>", "<image|>"],
    // Its padding token, with which it looks up the per-layer inputs of images.
    row_token: Some(0),
    marker: "<|image|>",
    expand: |geometry, placeholder| format!("<|image>{}<image|>", placeholder.repeat(geometry.tokens())),
};

fn gemma4(reader: &Reader<'_>) -> Result<(TowerConfig, Processor)> {
    let vision = &reader.vision;
    let mut tower = reader.transformer(LAYERS_AND_HEADS, reader.count(vision, "pooling_kernel_size")?)?;
    reader.activation(vision, "hidden_activation", &["gelu_pytorch_tanh"])?;
    tower.eps = vision.positive("rms_norm_eps")?.unwrap_or(1e-6) as f32;
    tower.heads.scale = 1.0;
    tower.gating = Some(Gating::Gelu);
    tower.has_biases = false;
    tower.has_extra_norms = true;
    tower.rotates_halves = true;
    tower.is_clipped = vision.bool("use_clipped_linears")? == Some(true);
    tower.table = PositionTable::Axes(reader.count(vision, "position_embedding_size")?);
    let frequencies = frequencies(reader.theta(100.0)?, tower.heads.head_dim / 2);
    tower.rope = axial([(1, &frequencies), (0, &frequencies)], false);
    // Without standardization, the norm cancels the factor of √hidden on the mean.
    let (merge, eps) = match vision.bool("standardize")? {
        Some(true) => (Merge::StandardizedMean, tower.eps),
        _ => (Merge::Mean, tower.eps / tower.hidden as f32),
    };
    let norm = Stage::Norm { name: None, has_bias: false, eps };
    tower.projectors = last(&tower, [Stage::Merge(merge), norm, linear("mm.input_projection", tower.out, false)]);
    let tokens = reader.count(&reader.processor, "max_soft_tokens")?;
    if tokens * tower.merge > reader.count(vision, "position_embedding_size")? {
        return Err(reader.processor.error("max_soft_tokens", "the tower has too few position embeddings for it"));
    }
    // The tower itself maps pixels to the range from -1 to 1.
    let (tower, processor) = reader.finish(tower, Sizing::Tokens(tokens), Filter::Bicubic)?;
    Ok((tower, Processor { mean: [0.5; 3], deviation: [0.5; 3], ..processor }))
}

/// Mistral Small and Ministral.
const PIXTRAL: Description = Description {
    model_types: &["mistral3"],
    projector_type: "pixtral",
    defaults: &[
        ("hidden_size", 1024),
        ("intermediate_size", 4096),
        ("num_hidden_layers", 24),
        ("num_attention_heads", 16),
        ("image_size", 1024),
        ("patch_size", 16),
        ("spatial_merge_size", 2),
    ],
    describe: |reader| pixtral(reader, reader.is_gguf),
    names: &[
        ("v.patch_embd", "vision_tower.patch_conv", Layout::Kernel),
        ("v.pre_ln", "vision_tower.ln_pre", Layout::Plain),
        ("mm.input_norm", "multi_modal_projector.norm", Layout::Plain),
        ("mm.patch_merger", "multi_modal_projector.patch_merger.merging_layer", Layout::Plain),
        ("mm.1", "multi_modal_projector.linear_1", Layout::Plain),
        ("mm.2", "multi_modal_projector.linear_2", Layout::Plain),
    ],
    layer_names: (
        "vision_tower.transformer.layers",
        &[
            ("ln1", "attention_norm"),
            ("ln2", "ffn_norm"),
            ("attn_q", "attention.q_proj"),
            ("attn_k", "attention.k_proj"),
            ("attn_v", "attention.v_proj"),
            ("attn_out", "attention.o_proj"),
            ("ffn_gate", "feed_forward.gate_proj"),
            ("ffn_up", "feed_forward.up_proj"),
            ("ffn_down", "feed_forward.down_proj"),
        ],
    ),
    tokens: ["[IMG]", "[IMG_BREAK]", "[IMG_END]"],
    row_token: None,
    marker: "[IMG]",
    expand: |geometry, placeholder| {
        vec![placeholder.repeat(geometry.grid.width); geometry.grid.height].join("[IMG_BREAK]") + "[IMG_END]"
    },
};

/// The same tower with Mistral's own names, and with the rows of Q and K in their original order.
const MISTRAL_LARGE4: Description = Description {
    model_types: &["mistral_large4"],
    describe: |reader| pixtral(reader, true),
    names: &[
        ("v.patch_embd", "vision_encoder.patch_conv", Layout::Kernel),
        ("v.pre_ln", "vision_encoder.ln_pre", Layout::Plain),
        ("mm.input_norm", "pre_mm_projector_norm", Layout::Plain),
        ("mm.patch_merger", "patch_merger.merging_layer", Layout::Plain),
        ("mm.1", "vision_language_adapter.w_in", Layout::Plain),
        ("mm.2", "vision_language_adapter.w_out", Layout::Plain),
    ],
    layer_names: (
        "vision_encoder.transformer.layers",
        &[
            ("ln1", "attention_norm"),
            ("ln2", "ffn_norm"),
            ("attn_q", "attention.wq"),
            ("attn_k", "attention.wk"),
            ("attn_v", "attention.wv"),
            ("attn_out", "attention.wo"),
            ("ffn_gate", "feed_forward.w1"),
            ("ffn_up", "feed_forward.w3"),
            ("ffn_down", "feed_forward.w2"),
        ],
    ),
    ..PIXTRAL
};

fn pixtral(reader: &Reader<'_>, interleaves_rope: bool) -> Result<(TowerConfig, Processor)> {
    let Reader { root, vision, .. } = reader;
    let mut tower = reader.transformer(LAYERS_AND_HEADS, reader.count(root, "spatial_merge_size")?)?;
    // The gate has GELU's approximation with tanh, which is within 0.0005.
    let is_silu = reader.activation(vision, "hidden_act", &["gelu", "silu"])? == "silu";
    tower.gating = Some(if is_silu { Gating::Silu } else { Gating::Gelu });
    tower.has_biases = false;
    tower.has_pre_norm = true;
    tower.eps = 1e-5;
    let all = frequencies(reader.theta(10_000.0)?, tower.heads.head_dim);
    let [even, odd] = [0, 1].map(|first| all.iter().copied().skip(first).step_by(2).collect::<Vec<_>>());
    tower.rope = axial([(0, &even), (1, &odd)], interleaves_rope);
    reader.activation(root, "projector_hidden_act", &["gelu"])?;
    if root.raw("vision_feature_layer").is_some_and(|layer| *layer != -1) {
        return Err(root.error("vision_feature_layer", "only the last layer, -1, is supported"));
    }
    let has_bias = root.bool("multimodal_projector_bias")? == Some(true);
    let stages = [
        Stage::Norm { name: Some("mm.input_norm".into()), has_bias: false, eps: reader.text.norm_eps },
        Stage::Merge(Merge::Interleave),
        linear("mm.patch_merger", tower.hidden, false),
        with_gelu(linear("mm.1", tower.out, has_bias)),
        linear("mm.2", tower.out, has_bias),
    ];
    tower.projectors = last(&tower, stages);
    let longest = reader.size("longest_edge", "image_size")?.unwrap_or(reader.count(vision, "image_size")?);
    let (tower, mut processor) = reader.finish(tower, Sizing::Within(longest), Filter::Bicubic)?;
    if !reader.processor.has("image_mean") {
        processor.mean = [0.481_454_66, 0.457_827_5, 0.408_210_73];
        processor.deviation = [0.268_629_54, 0.261_302_6, 0.275_777_1];
    }
    Ok((tower, processor))
}

const LAYERS_AND_HEADS: [&str; 2] = ["num_hidden_layers", "num_attention_heads"];

/// SigLIP without projectors, and the side of its input in pixels.
fn siglip(reader: &Reader<'_>, merge: usize) -> Result<(TowerConfig, usize)> {
    let mut tower = reader.transformer(LAYERS_AND_HEADS, merge)?;
    let side = reader.count(&reader.vision, "image_size")?;
    reader.activation(&reader.vision, "hidden_act", &["gelu_pytorch_tanh"])?;
    let patches = side / tower.patch;
    if patches == 0 || !patches.is_multiple_of(merge) {
        return Err(reader.vision.error("image_size", format!("its {patches} patches cannot be merged by {merge}")));
    }
    tower.table = PositionTable::Square(patches);
    Ok((tower, side))
}

/// The frequencies of RoPE on `dims` elements.
fn frequencies(theta: f64, dims: usize) -> Vec<f32> {
    (0..dims / 2).map(|pair| theta.powf(-2.0 * pair as f64 / dims as f64) as f32).collect()
}

/// RoPE whose pairs rotate by one axis and then by the other: 0 is a patch's row, and 1 its column.
fn axial(halves: [(u8, &Vec<f32>); 2], interleaved: bool) -> PositionEncoding {
    let (axes, inv_freq) = halves.into_iter().flat_map(|(axis, all)| all.iter().map(move |f| (axis, *f))).unzip();
    PositionEncoding { axes, ..Rope { inv_freq, magnitude: 1.0, interleaved }.into() }
}

/// The projector of the last layer's output.
fn last(tower: &TowerConfig, stages: impl IntoIterator<Item = Stage>) -> Vec<Projector> {
    vec![Projector { layer: tower.layers - 1, stages: stages.into_iter().collect() }]
}

fn post_norm(tower: &TowerConfig) -> Stage {
    Stage::Norm { name: Some("v.post_ln".into()), has_bias: true, eps: tower.eps }
}

fn linear(name: &str, out: usize, has_bias: bool) -> Stage {
    Stage::Linear { name: name.into(), out, has_bias, has_gelu: false }
}

fn with_gelu(mut stage: Stage) -> Stage {
    if let Stage::Linear { has_gelu, .. } = &mut stage {
        *has_gelu = true;
    }
    stage
}

//! The encoder families. Each names its tensors, and says where it differs from BERT. The
//! [forward pass](crate::encoder::Encoder) does not know the family.

use distkv_compute::device::{Activation, PoolingMode};

use super::gemma3::GEMMA3;
use super::*;
use crate::config::encoder::{Architecture, Block, Function, Linear, Names, NormKind, Positions, Stage};
use crate::fields::ConfigFields;

pub(crate) struct EncoderFamily {
    /// Reads the sizes, the windows and RoPE. Its class names are without `Model` or `For…`.
    pub common: Description,
    /// Gives fields the names and forms that `common` reads.
    pub prepare: fn(&mut Value),
    pub architecture: fn(&Reader<'_>) -> Result<Architecture>,
    /// The head of the family's `…ForSequenceClassification` class.
    pub classifier: fn(&Reader<'_>, Sizes) -> Result<Classifier>,
}

type Classifier = (PoolingMode, Vec<Stage>);

#[derive(Clone, Copy)]
pub(crate) struct Sizes {
    pub hidden: usize,
    pub labels: usize,
}

pub(crate) static ENCODERS: &[EncoderFamily] = &[BERT, ROBERTA, XLM_ROBERTA, MPNET, NOMIC_BERT, MODERN_BERT, GEMMA];

const ACTIVATIONS: &[&str] = &["gelu", "gelu_new", "gelu_pytorch_tanh", "gelu_fast", "silu", "swish", "relu"];

const BERT_NAMES: Names = Names {
    root: "bert.",
    words: "embeddings.word_embeddings",
    first_norm: Some("embeddings.LayerNorm"),
    layers: "encoder.layer",
    attention: Block {
        pre_norm: None,
        inputs: &["attention.self.query", "attention.self.key", "attention.self.value"],
        output: "attention.output.dense",
        output_norm: None,
        post_norm: Some("attention.output.LayerNorm"),
    },
    head_norms: None,
    mlp: Block {
        pre_norm: None,
        inputs: &["intermediate.dense"],
        output: "output.dense",
        output_norm: None,
        post_norm: Some("output.LayerNorm"),
    },
    last_norm: None,
};

/// Learned positions and token types, full attention, a LayerNorm after each residual sum, and biases everywhere.
const BERT: EncoderFamily = EncoderFamily {
    common: Description {
        family: Family::Bert,
        names: &[("bert", "Bert")],
        fields: &[&["position_embedding_type"]],
        defaults: &[("max_position_embeddings", 512.0), ("type_vocab_size", 2.0), ("pad_token_id", 1.0)],
        activation: ("hidden_act", ACTIVATIONS),
        describe: |reader| {
            reader.require("position_embedding_type", "absolute")?;
            reader.reject_windows()?;
            with_layer_norm(reader, "layer_norm_eps", 1e-12)
        },
        ..BASE
    },
    prepare: |_| {},
    architecture: bert,
    classifier: |_, sizes| Ok(tanh_head(["pooler.dense", "classifier"], sizes)),
};

const ROBERTA: EncoderFamily = EncoderFamily {
    common: Description { family: Family::Roberta, names: &[("roberta", "Roberta")], ..BERT.common },
    architecture: |reader| {
        let positions = Positions::AfterPadding(reader.count_or_zero("pad_token_id", MAX_DIM)? as u32);
        Ok(Architecture { names: Names { root: "roberta.", ..BERT_NAMES }, positions, ..bert(reader)? })
    },
    classifier: |_, sizes| Ok(tanh_head(["classifier.dense", "classifier.out_proj"], sizes)),
    ..BERT
};

const XLM_ROBERTA: EncoderFamily = EncoderFamily {
    common: Description { family: Family::XlmRoberta, names: &[("xlm-roberta", "XLMRoberta")], ..BERT.common },
    ..ROBERTA
};

/// RoBERTa without token types, and with a bias on the scores that depends on the distance.
const MPNET: EncoderFamily = EncoderFamily {
    common: Description {
        family: Family::Mpnet,
        names: &[("mpnet", "MPNet")],
        fields: &[&["relative_attention_num_buckets"]],
        ..BERT.common
    },
    architecture: |reader| {
        // transformers uses 32 buckets and the padding token 1, whatever the configuration says.
        reader.require("relative_attention_num_buckets", 32)?;
        let attention = Block {
            inputs: &["attention.attn.q", "attention.attn.k", "attention.attn.v"],
            output: "attention.attn.o",
            post_norm: Some("attention.LayerNorm"),
            ..BERT_NAMES.attention
        };
        Ok(Architecture {
            names: Names { root: "mpnet.", attention, ..BERT_NAMES },
            positions: Positions::AfterPadding(1),
            token_types: 0,
            has_relative_bias: true,
            ..bert(reader)?
        })
    },
    ..ROBERTA
};

/// What Nomic's own code can switch on.
const NOT_IN_NOMIC_BERT: &[&str] = &["prenorm", "use_rms_norm", "causal", "rotary_emb_interleaved", "parallel_block"];

/// BERT with RoPE and SwiGLU, and without the biases of linear layers.
const NOMIC_BERT: EncoderFamily = EncoderFamily {
    common: Description {
        family: Family::NomicBert,
        names: &[("nomic_bert", "NomicBert")],
        fields: &[
            &["n_embd", "n_head", "n_layer", "n_inner", "layer_norm_epsilon", "max_trained_positions"],
            &["rotary_emb_base", "rotary_emb_fraction", "rotary_emb_scale_base", "rotary_scaling_factor"],
            &["activation_function", "scale_attn_weights", "num_experts", "moe_every_n_layers"],
            NOT_IN_NOMIC_BERT,
        ],
        defaults: &[("max_position_embeddings", 2048.0), ("type_vocab_size", 2.0), ("rope_theta", 1000.0)],
        activation: ("hidden_act", &["silu", "swish"]),
        describe: |reader| {
            reader.require("activation_function", "swiglu")?;
            reader.require("rotary_emb_fraction", 1.0)?;
            reader.require("scale_attn_weights", true)?;
            reader.require("rotary_emb_scale_base", Value::Null)?;
            NOT_IN_NOMIC_BERT.iter().try_for_each(|name| reader.require(name, false))?;
            ["num_experts", "moe_every_n_layers"].iter().try_for_each(|name| reader.require(name, 0))?;
            reader.reject_windows()?;
            with_layer_norm(reader, "layer_norm_eps", 1e-12)
        },
        ..BASE
    },
    prepare: rename_nomic_fields,
    architecture: |reader| {
        let block = |inputs, output, norm| Block { inputs, output, post_norm: Some(norm), ..BERT_NAMES.mlp };
        let names = Names {
            root: "nomic_bert.",
            first_norm: Some("emb_ln"),
            layers: "encoder.layers",
            attention: block(&["attn.Wqkv"], "attn.out_proj", "norm1"),
            mlp: block(&["mlp.fc12", "mlp.fc11"], "mlp.fc2", "norm2"),
            ..BERT_NAMES
        };
        Ok(Architecture {
            names,
            positions: Positions::Rotary,
            activation: Activation::Silu,
            is_gated: true,
            attention_bias: false,
            mlp_bias: false,
            ..bert(reader)?
        })
    },
    ..BERT
};

/// Pre-norms, RoPE, GeGLU, and sliding windows in two of three layers.
const MODERN_BERT: EncoderFamily = EncoderFamily {
    common: Description {
        family: Family::ModernBert,
        names: &[("modernbert", "ModernBert")],
        fields: &[&[
            "classifier_activation",
            "classifier_pooling",
            "norm_eps",
            "global_rope_theta",
            "local_rope_theta",
            "norm_bias",
            "classifier_bias",
            "decoder_bias",
        ]],
        rope_by_layer_type: true,
        defaults: &[
            ("max_position_embeddings", 8192.0),
            ("rope_theta", 160_000.0),
            ("local_attention", 128.0),
            ("global_attn_every_n_layers", 3.0),
            ("mlp_bias", 0.0),
        ],
        activation: ("hidden_activation", ACTIVATIONS),
        describe: |reader| {
            if reader.fields.raw("rope_scaling").is_some() {
                return Err(reader.fields.error("rope_scaling", "this is not supported; use rope_parameters"));
            }
            let mut config = with_layer_norm(reader, "norm_eps", 1e-5)?;
            let period = reader.count("global_attn_every_n_layers", MAX_LAYERS)?;
            let model = &mut config.model;
            let by_period = (0..model.layers).map(|layer| layer % period != 0).collect();
            let is_sliding = reader.layer_types("sliding_attention")?.unwrap_or(by_period);
            let window = reader.count("local_attention", MAX_DIM)? as u32 / 2 + 1;
            model.windows = is_sliding.iter().map(|is_sliding| is_sliding.then_some(window)).collect();
            let theta = reader.positive("local_rope_theta", 10_000.0)?;
            model.extras.local_rope = Some(reader.sliding_rope(model.attention.head_dim, theta)?);
            Ok(config)
        },
        ..BASE
    },
    prepare: |config| fill_in(config, "rope_theta", "global_rope_theta"),
    architecture: |reader| {
        let block =
            |norm, inputs, output| Block { pre_norm: Some(norm), inputs, output, output_norm: None, post_norm: None };
        Ok(Architecture {
            names: Names {
                root: "model.",
                words: "embeddings.tok_embeddings",
                first_norm: Some("embeddings.norm"),
                layers: "layers",
                attention: block("attn_norm", &["attn.Wqkv"], "attn.Wo"),
                head_norms: None,
                mlp: block("mlp_norm", &["mlp.Wi"], "mlp.Wo"),
                last_norm: Some("final_norm"),
            },
            norm: NormKind::Layer { has_bias: reader.flag("norm_bias")? },
            positions: Positions::Rotary,
            token_types: 0,
            has_relative_bias: false,
            activation: activation(reader.fields, "hidden_activation")?,
            is_gated: true,
            attention_bias: reader.flag("attention_bias")?,
            mlp_bias: reader.flag("mlp_bias")?,
        })
    },
    classifier: |reader, Sizes { hidden, labels }| {
        let mode = match reader.fields.string("classifier_pooling")? {
            None | Some("cls") => PoolingMode::Cls,
            Some("mean") => PoolingMode::Mean,
            Some(_) => return Err(reader.fields.error("classifier_pooling", "expected \"cls\" or \"mean\"")),
        };
        let function = Function::Of(activation(reader.fields, "classifier_activation")?);
        let dense =
            Linear { has_bias: reader.flag("classifier_bias")?, function, ..Linear::new("head.dense", hidden, hidden) };
        let last = Linear::new("classifier", hidden, labels);
        Ok((mode, vec![Stage::Linear(dense), Stage::LayerNorm("head.norm"), Stage::Linear(last)]))
    },
};

/// Gemma 3 with `use_bidirectional_attention` (EmbeddingGemma).
const GEMMA: EncoderFamily = EncoderFamily {
    common: Description {
        family: Family::EmbeddingGemma,
        names: &[("gemma3_text", "Gemma3")],
        fields: &[GEMMA3.fields[0], &["use_bidirectional_attention"]],
        describe: |reader| {
            let mut config = (GEMMA3.describe)(reader)?;
            // Half of the window is on each side of a token.
            config.model.windows.iter_mut().flatten().for_each(|window| *window = *window / 2 + 1);
            Ok(config)
        },
        ..GEMMA3
    },
    prepare: |_| {},
    architecture: |reader| {
        let block = |[pre_norm, output_norm]: [&'static str; 2], inputs, output| Block {
            pre_norm: Some(pre_norm),
            inputs,
            output,
            output_norm: Some(output_norm),
            post_norm: None,
        };
        let qkv = &["self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj"];
        let mlp_norms = ["pre_feedforward_layernorm", "post_feedforward_layernorm"];
        Ok(Architecture {
            names: Names {
                root: "model.",
                words: "embed_tokens",
                first_norm: None,
                layers: "layers",
                attention: block(["input_layernorm", "post_attention_layernorm"], qkv, "self_attn.o_proj"),
                head_norms: Some(["self_attn.q_norm", "self_attn.k_norm"]),
                mlp: block(mlp_norms, &["mlp.gate_proj", "mlp.up_proj"], "mlp.down_proj"),
                last_norm: Some("norm"),
            },
            norm: NormKind::Rms,
            positions: Positions::Rotary,
            token_types: 0,
            has_relative_bias: false,
            activation: Activation::GeluTanh,
            is_gated: true,
            attention_bias: reader.flag("attention_bias")?,
            mlp_bias: false,
        })
    },
    classifier: |_, Sizes { hidden, labels }| {
        let score = Linear { has_bias: false, ..Linear::new("score", hidden, labels) };
        Ok((PoolingMode::LastToken, vec![Stage::Linear(score)]))
    },
};

fn with_layer_norm(reader: &Reader<'_>, eps_field: &str, eps: f64) -> Result<ParsedConfig> {
    let mut config = reader.llama()?;
    config.model.norm_eps = reader.positive(eps_field, eps)? as f32;
    Ok(config)
}

fn bert(reader: &Reader<'_>) -> Result<Architecture> {
    Ok(Architecture {
        names: BERT_NAMES,
        norm: NormKind::Layer { has_bias: true },
        positions: Positions::FromZero,
        token_types: reader.count_or_zero("type_vocab_size", MAX_DIM)?,
        has_relative_bias: false,
        activation: activation(reader.fields, "hidden_act")?,
        is_gated: false,
        attention_bias: true,
        mlp_bias: true,
    })
}

fn activation(fields: &ConfigFields<'_>, name: &str) -> Result<Activation> {
    match fields.string(name)? {
        None | Some("gelu") => Ok(Activation::Gelu),
        Some("gelu_new" | "gelu_pytorch_tanh" | "gelu_fast") => Ok(Activation::GeluTanh),
        Some("silu" | "swish") => Ok(Activation::Silu),
        Some("relu") => Ok(Activation::Relu),
        Some(other) => Err(fields.error(name, format!("\"{other}\" is not supported; expected \"gelu\""))),
    }
}

/// Two linear layers on the first token, with tanh between them.
fn tanh_head([dense, last]: [&str; 2], Sizes { hidden, labels }: Sizes) -> (PoolingMode, Vec<Stage>) {
    let dense = Linear { function: Function::Tanh, ..Linear::new(dense, hidden, hidden) };
    (PoolingMode::Cls, vec![Stage::Linear(dense), Stage::Linear(Linear::new(last, hidden, labels))])
}

/// Gives an absent `field` the value of `older`.
fn fill_in(config: &mut Value, field: &str, older: &str) {
    if config[field].is_null() && !config[older].is_null() {
        config[field] = config[older].clone();
    }
}

/// Nomic's own code has the field names of GPT-2.
fn rename_nomic_fields(config: &mut Value) {
    for (field, older) in [
        ("hidden_size", "n_embd"),
        ("num_attention_heads", "n_head"),
        ("num_hidden_layers", "n_layer"),
        ("intermediate_size", "n_inner"),
        ("layer_norm_eps", "layer_norm_epsilon"),
        ("rope_theta", "rotary_emb_base"),
    ] {
        fill_in(config, field, older);
    }
    // Dynamic scaling of RoPE begins beyond the trained length, so inputs are limited to that length.
    if !config["max_trained_positions"].is_null() && !config["rotary_scaling_factor"].is_null() {
        config["max_position_embeddings"] = config["max_trained_positions"].clone();
    }
    fill_in(config, "max_position_embeddings", "max_trained_positions");
    if config["rope_parameters"]["rope_type"] == "dynamic" {
        config["rope_parameters"] = json!({"rope_theta": config["rope_parameters"]["rope_theta"]});
    }
}

//! What becomes of each field of `config.json`. One that transformers reads is honored, has no effect on inference, or
//! must keep its default. All others are ignored, as transformers ignores them.
//!
//! `scripts/config_fields.py` lists the fields of transformers in `fields.txt`.

use std::collections::HashMap;
use std::sync::LazyLock;

use distkv_error::model::Result;
use distkv_support::json::show;
use serde_json::Value;

use crate::families::encoders::ENCODERS;
use crate::families::{ALL, Description};
use crate::fields::ConfigFields;

/// The fields that every family honors or refuses by itself.
pub(super) const COMMON: &str = "architectures model_type hidden_act hidden_size intermediate_size num_hidden_layers \
    num_attention_heads num_key_value_heads head_dim vocab_size rms_norm_eps layer_norm_eps type_vocab_size \
    max_position_embeddings rope_theta rope_scaling rope_parameters original_max_position_embeddings \
    partial_rotary_factor attention_bias mlp_bias sliding_window use_sliding_window max_window_layers layer_types \
    num_nextn_predict_layers mtp_num_hidden_layers is_decoder moe_intermediate_size";

/// The same, of those that a multimodal model has outside its `text_config` too. The last ones make it a classifier.
pub(super) const OF_ANY_LEVEL: &str = "architectures model_type tie_word_embeddings bos_token_id eos_token_id pad_token_id \
    quantization_config transformers_weights is_causal \
    id2label label2id num_labels problem_type classifier_from_token method \
    is_original_qwen3_reranker use_pad_token use_sep_token sentence_transformers sbert_ce_default_activation_function";

/// They matter only for training, for a head that is checked when it is loaded, or for how transformers computes.
const WITHOUT_EFFECT: &str = "dtype torch_dtype transformers_version _name_or_path use_cache return_dict pretraining_tp \
    output_attentions output_hidden_states output_router_logits chunk_size_feed_forward num_logits_to_keep \
    attention_dropout hidden_dropout attention_probs_dropout_prob hidden_dropout_prob classifier_dropout embd_pdrop \
    resid_pdrop embedding_dropout mlp_dropout initializer_range initializer_cutoff_factor rescale_prenorm_residual \
    router_aux_loss_coef router_jitter_noise cls_token_id sep_token_id sparse_pred_ignore_index sparse_prediction \
    deterministic_flash_attn num_mtp_layers mtp_layer_types mtp_layers_block_type mtp_hybrid_override_pattern \
    use_mamba_kernels chunk_size mamba_chunk_size expand residual_in_fp32 time_step_floor time_step_min time_step_max \
    embedding_size hop_length spatial_scale_factor model_patch_size mamba_expand \
    kv_sharing_modes mtp mamba_dt_init_floor mamba_dt_min mamba_dt_max is_matryoshka matryoshka_dimensions";

/// transformers takes the names in each list for one field.
const ALIASES: [&str; 2] = ["num_experts num_local_experts n_routed_experts", "layer_types layers_block_type"];

/// By `model_type`: each field with its default, which is null if it has none.
static OF_TRANSFORMERS: LazyLock<HashMap<&str, HashMap<&str, Value>>> = LazyLock::new(|| {
    let field = |word: &'static str| match word.split_once('=') {
        Some((name, default)) => (name, default.parse().unwrap_or_default()),
        None => (word, Value::Null),
    };
    let entry = |text: &'static str| {
        let (kind, fields) = text.trim_start_matches('[').split_once(']').expect("an entry begins with its model_type");
        (kind, fields.split_whitespace().map(field).collect())
    };
    include_str!("fields.txt").split("\n[").map(entry).collect()
});

fn has(list: &str, name: &str) -> bool {
    list.split_whitespace().any(|it| it == name)
}

fn is_handled(family: &Description, name: &str) -> bool {
    [COMMON, OF_ANY_LEVEL, WITHOUT_EFFECT].iter().any(|list| has(list, name))
        || family.fields.iter().any(|fields| fields.contains(&name))
        || family.defaults.iter().any(|(field, _)| *field == name)
        || family.activation.0 == name
}

/// The default of a field that transformers reads for this `kind` of model.
fn default_of(kind: &str, name: &str) -> Option<&'static Value> {
    [kind, "*"].into_iter().find_map(|kind| OF_TRANSFORMERS.get(kind)?.get(name))
}

fn default_in(family: &Description, name: &str) -> Option<&'static Value> {
    family.names.iter().find_map(|(kind, _)| default_of(kind, name))
}

/// Refuses a field that transformers would act on, and DistKV would not.
pub(crate) fn check(fields: &ConfigFields<'_>, family: &Description) -> Result<()> {
    let usual = ["model.safetensors", "model.safetensors.index.json", "consolidated.safetensors.index.json"];
    if let Some(other) = fields.string("transformers_weights")?.filter(|file| !usual.contains(file)) {
        return Err(
            fields.error("transformers_weights", format!("{other:?} is not supported; expected one of {usual:?}"))
        );
    }
    for (name, value) in fields.iter().filter(|(name, value)| !value.is_null() && !is_handled(family, name)) {
        let Some(default) = default_in(family, name) else { continue };
        let is_off =
            |it: &Value| it.is_null() || *it == false || it.as_f64() == Some(0.0) || *it == Value::Array(Vec::new());
        let is_default = value == default || value.is_number() && value.as_f64() == default.as_f64();
        let aliases = ALIASES.iter().filter(|list| has(list, name)).flat_map(|list| list.split(' '));
        let is_repeated =
            aliases.filter(|other| is_handled(family, other)).any(|other| fields.raw(other) == Some(value));
        if !(is_default || is_repeated || is_off(value) && is_off(default)) {
            return Err(
                fields.error(name, format!("{} is not supported for this model_type; expected {default}", show(value)))
            );
        }
    }
    Ok(())
}

/// Whether DistKV or transformers reads `name` in `config`, which is a whole `config.json` or a part such as `text_config`.
/// `None` for a model that is not supported.
pub(super) fn is_read(config: &Value, name: &str) -> Option<bool> {
    let kind = config["model_type"].as_str()?;
    let all = ALL.iter().chain(ENCODERS.iter().map(|encoder| &encoder.common));
    let mut families = all.filter(|family| family.names.iter().any(|(own, _)| *own == kind)).peekable();
    match families.peek() {
        Some(_) => Some(families.any(|family| is_handled(family, name) || default_in(family, name).is_some())),
        None if OF_TRANSFORMERS.contains_key(kind) => {
            Some(has(OF_ANY_LEVEL, name) || has(WITHOUT_EFFECT, name) || default_of(kind, name).is_some())
        }
        None => None,
    }
}

/// The fields of `config.json` and of its `text_config` that have a value and are ignored.
pub(crate) fn ignored(config: &Value) -> Vec<String> {
    let of_part = |(prefix, part): (&'static str, &Value)| {
        let fields = part.as_object().into_iter().flatten();
        let ignored = fields.filter(|(name, value)| !value.is_null() && is_read(part, name) == Some(false));
        Vec::from_iter(ignored.map(|(name, _)| format!("{prefix}{}", name.escape_debug())))
    };
    [("", config), ("text_config.", &config["text_config"])].into_iter().flat_map(of_part).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_model_type_has_its_fields_of_transformers() {
        let encoders = ENCODERS.iter().flat_map(|encoder| encoder.common.names);
        let missing = crate::hf::supported().chain(encoders).filter(|(kind, _)| !OF_TRANSFORMERS.contains_key(kind));
        assert_eq!(
            Vec::from_iter(missing.map(|(kind, _)| *kind)),
            [""; 0],
            "add them, and run scripts/config_fields.py"
        );
    }

    #[test]
    fn weights_in_another_file_are_refused_and_modelopt_has_several_names() {
        let parse = |name: &str, value: Value| {
            let config = serde_json::json!({"model_type": "llama", "hidden_size": 64, "intermediate_size": 64,
                "num_hidden_layers": 1, "num_attention_heads": 1, "vocab_size": 64, "max_position_embeddings": 64,
                name: value});
            crate::hf::parse(&config, None).map(drop).map_err(|error| error.to_string())
        };
        assert!(parse("transformers_weights", "other.safetensors".into()).unwrap_err().contains("other.safetensors"));
        let fp4 = serde_json::json!({"quant_method": "modelopt_fp4", "quant_algo": "NVFP4"});
        assert_eq!(parse("quantization_config", fp4), Ok(()));
    }

    #[test]
    fn families_list_the_fields_that_they_read() {
        let mut unlisted = std::collections::BTreeSet::new();
        let mut models = 0;
        for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden/models")).unwrap() {
            let config =
                serde_json::from_slice::<Value>(&std::fs::read(file.unwrap().path()).unwrap()).unwrap()["config"]
                    .take();
            let _ = crate::hf::parse(&config, None);
            // Nested fields and GGUF's keys have dots.
            let asked = crate::fields::ASKED.take().into_iter().filter(|name| !name.contains('.'));
            unlisted.extend(
                asked
                    .filter(|name| is_read(&config, name) == Some(false))
                    .map(|name| format!("{}.{name}", config["model_type"])),
            );
            models += 1;
        }
        assert!(models > 50 && unlisted.is_empty(), "{unlisted:?}");
    }

    /// A field that a new release of transformers adds shows here. Implement it, or say that it has no effect, if models use it.
    #[test]
    fn few_fields_must_keep_their_defaults() {
        let mut fixed = std::collections::BTreeSet::new();
        for family in ALL.iter().chain(ENCODERS.iter().map(|encoder| &encoder.common)) {
            let names = family.names.iter().flat_map(|(kind, _)| OF_TRANSFORMERS[kind].keys());
            fixed.extend(names.filter(|name| !is_handled(family, name)).copied());
        }
        assert_eq!(
            Vec::from_iter(fixed).join(" "),
            "add_cross_attention attn_logit_softcapping final_logit_softcapping layers_block_type \
            mamba_conv_bias mamba_d_conv mamba_dt_limit mamba_n_groups num_experts num_local_experts swiglu_alpha \
            use_bidirectional_attention"
        );
    }
}

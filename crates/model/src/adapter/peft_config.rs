//! `adapter_config.json`, which says whether an adapter is plain LoRA, and how its updates are scaled.

use distkv_error::Problem;
use fancy_regex::Regex;
use serde_json::Value;

use crate::fields::ConfigFields;
use distkv_error::model::{ModelError, Result};
use distkv_support::json::show;

/// The newest release of PEFT whose fields are all known here.
const KNOWN_RELEASE: (u32, u32) = (0, 22);
/// Before this release, PEFT swapped the inputs and outputs of fused experts.
const FUSED_EXPERTS_SINCE: (u32, u32) = (0, 19);
const DEFAULT_RANK_AND_ALPHA: f64 = 8.0;

const MERGE: &str = "merge the adapter into the model with PEFT's merge_and_unload(), and serve the result";
/// The fields with which PEFT computes something other than `W + B · A`, and what they select.
const VARIANTS: &[(&str, &str)] = &[
    ("use_dora", "DoRA"),
    ("use_qalora", "QA-LoRA"),
    ("use_bdlora", "block-diagonal LoRA"),
    ("alora_invocation_tokens", "activated LoRA"),
    ("arrow_config", "Arrow routing"),
    ("kasa_config", "KaSA"),
    ("layer_replication", "replicated layers"),
    ("lora_bias", "a bias of the update"),
    ("trainable_token_indices", "trained token embeddings"),
    ("modules_to_save", "fully trained modules"),
];
/// Fields that are named like a variant, but select none or affect only training.
const NOT_VARIANTS: &[&str] = &[
    "use_rslora",
    "astra_config",
    "corda_config",
    "eva_config",
    "loftq_config",
    "lora_ga_config",
    "megatron_config",
    "monteclora_config",
    "runtime_config",
    "velora_config",
];
/// The other methods of initialization change the base weights.
const PLAIN_INITIALIZATIONS: [&str; 5] = ["gaussian", "eva", "orthogonal", "mica", "nora"];

/// Patterns for module names with their values, and the default. The first pattern that matches applies.
pub(super) struct ByModule(Vec<(Regex, f64)>, f64);

impl ByModule {
    fn read(fields: &ConfigFields<'_>, name: &str, patterns: &str) -> Result<Self> {
        let mut all = Vec::new();
        for (key, value) in fields.object(patterns)?.iter().flat_map(ConfigFields::iter) {
            let invalid = |problem| fields.error(patterns, format!("`{key}`: {problem}"));
            let regex = Regex::new(&format!(r"^(.*\.)?({key})$")).map_err(|error| invalid(error.to_string()))?;
            all.push((regex, value.as_f64().ok_or_else(|| invalid("the value is not a number".into()))?));
        }
        Ok(Self(all, fields.number(name)?.unwrap_or(DEFAULT_RANK_AND_ALPHA)))
    }

    /// Fails if a pattern backtracks too much.
    pub fn get(&self, module: &str) -> std::result::Result<f64, Problem> {
        for (regex, value) in &self.0 {
            if regex.is_match(module).map_err(|error| format!("cannot match the pattern `{regex}`: {error}"))? {
                return Ok(*value);
            }
        }
        Ok(self.1)
    }
}

pub(super) struct Config {
    pub rank: ByModule,
    pub alpha: ByModule,
    pub is_rank_stabilized: bool,
    pub has_fused_experts: bool,
}

impl Config {
    pub fn read(file: &str, bytes: &[u8]) -> Result<Self> {
        let invalid = |error| ModelError::file(file, format!("the file is not valid JSON: {error}"));
        let text =
            distkv_support::text_file::decode(bytes).map_err(|error| ModelError::file(file, error.to_string()))?;
        let json: Value = serde_json::from_str(&text).map_err(invalid)?;
        let fields = ConfigFields::new(file, &json)?;
        let mut version = fields.string("peft_version")?.unwrap_or_default().split('.').map(str::parse);
        let mut number = || version.next().and_then(std::result::Result::ok).unwrap_or(0);
        let release = (number(), number());
        for (name, value) in fields.iter().filter(|(_, value)| is_set(value)) {
            if let Some(reason) = refusal(name, value, release) {
                return Err(fields.error(name, format!("unsupported: {}, because {reason}", show(value))));
            }
        }
        Ok(Self {
            rank: ByModule::read(&fields, "r", "rank_pattern")?,
            alpha: ByModule::read(&fields, "lora_alpha", "alpha_pattern")?,
            is_rank_stabilized: fields.bool("use_rslora")?.unwrap_or(false),
            has_fused_experts: release >= FUSED_EXPERTS_SINCE,
        })
    }
}

fn is_set(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => false,
        Value::Array(list) => !list.is_empty(),
        Value::Object(map) => !map.is_empty(),
        _ => true,
    }
}

/// Why a field that PEFT's `release` has saved cannot be applied. Like PEFT, this ignores the fields that other tools add.
fn refusal(name: &str, value: &Value, release: (u32, u32)) -> Option<String> {
    if let Some((_, variant)) = VARIANTS.iter().find(|(field, _)| *field == name) {
        return Some(format!("it selects {variant}, and only plain LoRA is applied; {MERGE}"));
    }
    let may_be_new_variant = release > KNOWN_RELEASE
        && (name.starts_with("use_") || name.ends_with("_config"))
        && !NOT_VARIANTS.contains(&name);
    match (name, value.as_str()) {
        ("peft_type", kind) if kind != Some("LORA") => Some(format!("only LoRA is applied; {MERGE}")),
        ("init_lora_weights", Some(method)) if !PLAIN_INITIALIZATIONS.contains(&method) => Some(
            "this initialization changes the base weights; convert the adapter by saving it with PEFT's \
             path_initial_model_for_weight_conversion, or merge it into the model"
                .into(),
        ),
        _ if may_be_new_variant => Some(
            "the field may select a variant of LoRA that a newer PEFT has added; remove it if it affects only training"
                .into(),
        ),
        _ => None,
    }
}

//! The modules that sentence-transformers applies to a transformer's hidden states: `Pooling`, then any number of `Dense`
//! and `Normalize`.

use std::path::Path;

use distkv_compute::device::Activation;
use serde_json::{Value, json};

use super::read_json;
use super::sentence_transformers::{reject_others, require};
use crate::config::encoder::{Function, Linear, Stage};
use crate::encoder::{Pooling, PoolingMode};
use crate::families::MAX_DIM;
use crate::fields::ConfigFields;
use distkv_error::model::{ModelError, Result};
use distkv_support::json::show;

pub(super) const MODULES: &str = "modules.json";
pub(super) const POOLING: &str = "1_Pooling/config.json";

/// Each mode's name, and its flag in older versions. Several flags concatenate their modes in this order.
const MODES: [(&str, &str, PoolingMode); 6] = [
    ("cls", "pooling_mode_cls_token", PoolingMode::Cls),
    ("max", "pooling_mode_max_tokens", PoolingMode::Max),
    ("mean", "pooling_mode_mean_tokens", PoolingMode::Mean),
    ("mean_sqrt_len_tokens", "pooling_mode_mean_sqrt_len_tokens", PoolingMode::MeanSqrtLen),
    ("weightedmean", "pooling_mode_weightedmean_tokens", PoolingMode::WeightedMean),
    ("lasttoken", "pooling_mode_lasttoken", PoolingMode::LastToken),
];

pub(super) struct Modules {
    pub pooling: Pooling,
    /// Without a final `Normalize`.
    pub stages: Vec<Stage>,
    /// The last module is `Normalize`.
    pub normalizes: bool,
}

impl Modules {
    /// True if the modules only take a decoder's logits, as those of Qwen3-Reranker do.
    pub fn score_logits(dir: &Path) -> Result<bool> {
        let modules = read_json(&dir.join(MODULES))?;
        Ok(modules.is_some_and(|modules| class(&modules[1]) == Some("LogitScore")))
    }

    /// Returns `None` if `dir` has no pooling module.
    pub fn read(dir: &Path) -> Result<Option<Self>> {
        let modules = read_json(&dir.join(MODULES))?;
        let list = modules.as_ref().and_then(Value::as_array).map(Vec::as_slice);
        let mut stages = Vec::new();
        for (index, module) in list.unwrap_or_default().iter().enumerate() {
            match (index, class(module), module["path"].as_str()) {
                (0, Some("Transformer"), Some("")) | (1, Some("Pooling"), Some("1_Pooling")) => {}
                (2.., Some("Normalize"), _) => stages.push(Stage::Normalize),
                (2.., Some("Dense"), Some(folder)) if is_dense_folder(folder) => stages.push(dense(dir, folder)?),
                _ => {
                    let problem = format!(
                        "the module {} in {} is not supported; expected Transformer in the model's directory, Pooling \
                         in 1_Pooling, and then Dense (in 2_Dense, for example) or Normalize",
                        show(&module["type"]),
                        show(&module["path"])
                    );
                    return Err(ModelError::file(MODULES, problem));
                }
            }
        }
        let pooling = match read_json(&dir.join(POOLING))? {
            Some(file) => pooling(&ConfigFields::new(POOLING, &file)?)?,
            None if list.is_some_and(|list| list.len() > 1) => {
                return Err(ModelError::file(POOLING, "the file is missing"));
            }
            None => return Ok(None),
        };
        let normalizes = stages.pop_if(|stage| *stage == Stage::Normalize).is_some();
        Ok(Some(Self { pooling, stages, normalizes }))
    }
}

/// True for the name that sentence-transformers gives to the folder of a `Dense` module, such as `2_Dense`.
pub fn is_dense_folder(name: &str) -> bool {
    name.strip_suffix("_Dense").is_some_and(|index| index.parse::<u8>().is_ok())
}

/// The class name of a module, if it is part of sentence-transformers. Its package differs between versions.
fn class(module: &Value) -> Option<&str> {
    module["type"].as_str()?.strip_prefix("sentence_transformers.")?.rsplit('.').next()
}

fn pooling(fields: &ConfigFields<'_>) -> Result<Pooling> {
    let by_name = |name: &Value| {
        let known = MODES.iter().find(|mode| name == mode.0).map(|mode| mode.2);
        let names = MODES.map(|mode| mode.0).join(", ");
        known.ok_or_else(|| fields.error("pooling_mode", format!("{} is not supported; expected {names}", show(name))))
    };
    let mut modes = match fields.raw("pooling_mode") {
        None => MODES.iter().filter(|mode| fields.raw(mode.1) == Some(&json!(true))).map(|mode| mode.2).collect(),
        Some(Value::Array(names)) if !names.is_empty() => names.iter().map(by_name).collect::<Result<_>>()?,
        Some(name) => vec![by_name(name)?],
    };
    if modes.is_empty() {
        modes.push(PoolingMode::Mean);
    }
    let others = ["pooling_mode", "include_prompt", "embedding_dimension", "word_embedding_dimension"];
    reject_others(fields, &[&MODES.map(|mode| mode.1)[..], &others].concat())?;
    Ok(Pooling { modes, include_prompt: fields.bool("include_prompt")?.unwrap_or(true) })
}

fn dense(dir: &Path, folder: &str) -> Result<Stage> {
    let file = format!("{folder}/config.json");
    let config = read_json(&dir.join(&file))?.ok_or_else(|| ModelError::file(&file, "the file is missing"))?;
    let fields = ConfigFields::new(&file, &config)?;
    let names = ["module_input_name", "module_output_name"];
    names.iter().try_for_each(|name| require(&fields, name, "sentence_embedding"))?;
    let others = ["in_features", "out_features", "bias", "activation_function", "use_residual"];
    reject_others(&fields, &[&names[..], &others].concat())?;
    let class = fields.string("activation_function")?.unwrap_or("torch.nn.Tanh");
    let function = match class.strip_prefix("torch.").and_then(|path| path.rsplit('.').next()) {
        Some("Identity") => Function::Identity,
        Some("Tanh") => Function::Tanh,
        Some("Sigmoid") => Function::Sigmoid,
        Some("GELU") => Function::Of(Activation::Gelu),
        Some("SiLU") => Function::Of(Activation::Silu),
        Some("ReLU") => Function::Of(Activation::Relu),
        _ => {
            let problem = format!("{class} is not supported; expected Identity, Tanh, Sigmoid, GELU, SiLU or ReLU");
            return Err(fields.error("activation_function", problem));
        }
    };
    let size = |name| fields.required(name, fields.count(name, MAX_DIM)?);
    Ok(Stage::Linear(Linear {
        has_bias: fields.bool("bias")?.unwrap_or(true),
        function,
        is_residual: fields.bool("use_residual")?.unwrap_or(false),
        ..Linear::new(&format!("{folder}/linear"), size("in_features")?, size("out_features")?)
    }))
}

//! The linear layer that makes a classifier of a decoder. It is either stored as `score.weight`, or consists of rows of
//! the LM head, as in rerankers that were trained to reply "yes" or "no".

use std::path::Path;

use distkv_compute::device::cpu::reference::dequantize;
use distkv_compute::device::tensor::{DType, RawTensor};
use safetensors::{Dtype, SafeTensors};
use serde_json::Value;

use super::{Classifier, ModelFiles, encoder};
use crate::fields::ConfigFields;
use crate::mapping::Mapping;
use crate::safetensors::weight_files;
use crate::weights::Param;
use distkv_error::model::{ModelError, Result};

const TOKENS: &str = "classifier_from_token";
const MAX_LABELS: usize = 1 << 12;

/// `[labels, hidden]`. It is applied to the last token's hidden state on the host, which is cheaper than a kernel launch.
#[derive(Debug)]
pub struct ScoreHead(Vec<f32>);

impl ScoreHead {
    pub fn logits(&self, hidden: &[f32]) -> Vec<f32> {
        let dot = |row: &[f32]| row.iter().zip(hidden).map(|(a, b)| f64::from(a * b)).sum::<f64>() as f32;
        self.0.chunks_exact(hidden.len()).map(dot).collect()
    }

    pub fn hash(&self) -> [u8; 32] {
        blake3::hash(bytemuck::cast_slice(&self.0)).into()
    }
}

/// Where a decoder's head comes from.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum HeadSource {
    Stored,
    /// The logit of the second token, less that of the first.
    Difference([String; 2]),
    /// The logit of each token.
    Tokens(Vec<String>),
}

impl HeadSource {
    /// Reads the fields that vLLM has for this.
    pub fn of(config: &Value) -> Result<Self> {
        let root = ConfigFields::new("config.json", config)?;
        let field =
            |name: &str| [config, &config["text_config"]].map(|it| &it[name]).into_iter().find(|it| !it.is_null());
        let is_qwen3 = root.bool("is_original_qwen3_reranker")? == Some(true);
        let method = if is_qwen3 { Some("from_2_way_softmax") } else { field("method").and_then(Value::as_str) };
        if method.is_none() && field(TOKENS).is_none() {
            return Ok(Self::Stored);
        }
        let tokens = field(TOKENS).and_then(|tokens| serde_json::from_value::<Vec<String>>(tokens.clone()).ok());
        let tokens = tokens.filter(|tokens| (1..=MAX_LABELS).contains(&tokens.len()));
        let tokens =
            tokens.ok_or_else(|| root.error(TOKENS, "expected a list of tokens, such as [\"no\", \"yes\"]"))?;
        match method {
            Some("no_post_processing") => Ok(Self::Tokens(tokens)),
            Some("from_2_way_softmax") => {
                tokens.try_into().map(Self::Difference).map_err(|_| root.error(TOKENS, "expected two tokens"))
            }
            _ => Err(root.error("method", format!("with {TOKENS}, expected from_2_way_softmax or no_post_processing"))),
        }
    }

    pub fn classifier(&self, config: &Value) -> Result<Classifier> {
        let mut classifier = encoder::classifier(&ConfigFields::new("config.json", config)?)?;
        match self {
            Self::Stored => {}
            Self::Difference([_, token]) => classifier.labels = vec![token.clone()],
            Self::Tokens(tokens) => classifier.labels = tokens.clone(),
        }
        Ok(classifier)
    }

    /// Returns `None` if `files` have no weights.
    pub fn read(&self, files: &ModelFiles, labels: usize) -> Result<Option<ScoreHead>> {
        let tokens = match self {
            Self::Stored if files.weights.total_bytes() == 0 => return Ok(None),
            Self::Stored => return stored(&files.path, [labels, files.config.hidden]).map(Some),
            Self::Difference(tokens) => &tokens[..],
            Self::Tokens(tokens) => tokens,
        };
        let error = |problem: String| ModelError::field("config.json", TOKENS, problem);
        let id = |token: &String| {
            let id = files.tokenizer.as_ref().and_then(|tokenizer| tokenizer.token_id(token)).map(|id| id as usize);
            id.filter(|id| *id < files.config.vocab).ok_or_else(|| error(format!("{token:?} is not in the vocabulary")))
        };
        let ids = tokens.iter().map(id).collect::<Result<Vec<_>>>()?;
        let param = if files.config.tied_embeddings { Param::Embedding } else { Param::LmHead };
        let Some(matrix) = files.weights.get(param) else { return Ok(None) };
        if matrix.scales.is_some() || !files.weights.repack_inputs(param).is_empty() {
            return Err(error("the LM head is quantized; use a checkpoint in which it is not".into()));
        }
        let rows = Vec::from_iter(ids.into_iter().map(|id| dequantize(&matrix.row_range(id..id + 1))));
        Ok(Some(ScoreHead(match self {
            Self::Difference(_) => rows[1].iter().zip(&rows[0]).map(|(yes, no)| yes - no).collect(),
            _ => rows.concat(),
        })))
    }
}

fn stored(dir: &Path, shape @ [rows, cols]: [usize; 2]) -> Result<ScoreHead> {
    const NAME: &str = "score.weight";
    for path in weight_files(dir)? {
        let file = Mapping::open(&path)?;
        let tensors =
            SafeTensors::deserialize(file.bytes()).map_err(|it| ModelError::file(file.name(), it.to_string()))?;
        let Ok(tensor) = tensors.tensor(NAME) else { continue };
        let error = |problem: String| Err(ModelError::tensor(file.name(), NAME, problem));
        let dtype = match tensor.dtype() {
            Dtype::F32 => DType::F32,
            Dtype::F16 => DType::F16,
            Dtype::BF16 => DType::Bf16,
            other => return error(format!("dtype {other:?} is not supported; expected F32, F16 or BF16")),
        };
        if tensor.shape() != shape {
            return error(format!("found shape {:?}, but the configuration requires {shape:?}", tensor.shape()));
        }
        let tensor = RawTensor { dtype, rows, cols, bytes: tensor.data(), stored: None, scales: None };
        return Ok(ScoreHead(dequantize(&tensor)));
    }
    let problem = format!("a classifier needs the tensor {NAME}, or {TOKENS} and method in --hf-overrides");
    Err(ModelError::path(dir, problem))
}

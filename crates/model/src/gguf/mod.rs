//! GGUF support: a parser for untrusted bytes, and the model configuration and weights built on it.

mod config;
#[cfg(test)]
mod family_tests;
mod metadata;
pub(crate) mod names;
mod nvfp4;
#[cfg(test)]
mod output_tests;
mod parse;
pub(crate) mod rope;
mod source;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

pub use config::{GgufConfig, read_config, read_sampling, supported};
pub(crate) use config::{id as token_id, token_type};
pub(crate) use metadata::to_json;
pub use parse::{Array, Gguf, Tensor, Value, parse};
pub use source::GgufWeights;

use crate::error::Result;
use crate::tokenizer::Tokenizer;

/// Validates a file's metadata, tensors and tokenizer, as opening it does. Never panics, whatever the input.
pub fn check_file(file: &str, bytes: &[u8]) -> Result<GgufConfig> {
    let parsed = parse(file, bytes)?;
    let config = read_config(&parsed)?;
    read_sampling(&parsed)?;
    source::check_all(&parsed, &config.model, config.params)?;
    Tokenizer::from_gguf(&parsed)?;
    Ok(config)
}

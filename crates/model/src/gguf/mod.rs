//! GGUF support: a parser for untrusted bytes, and the model configuration and weights built on it.

mod config;
#[cfg(test)]
mod family_tests;
mod metadata;
pub(crate) mod names;
mod nvfp4;
#[cfg(test)]
mod output_tests;
mod source;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod tokenizer;
#[cfg(test)]
mod tokenizer_tests;

pub use crate::gguf_file::{Array, Gguf, Tensor, Value, parse};
pub use config::{GgufConfig, read_config, read_sampling, supported};
pub(crate) use config::{id as token_id, token_type};
pub(crate) use metadata::to_json;
pub use source::GgufWeights;
pub use tokenizer::read_tokenizer;

use distkv_error::model::Result;

/// Validates a file's metadata, tensors and tokenizer, as opening it does. Never panics, whatever the input.
pub fn check_file(file: &str, bytes: &[u8]) -> Result<GgufConfig> {
    let parsed = parse(file, bytes)?;
    let config = read_config(&parsed)?;
    read_sampling(&parsed)?;
    source::check_all(&parsed, &config.model, config.params)?;
    read_tokenizer(&parsed)?;
    Ok(config)
}

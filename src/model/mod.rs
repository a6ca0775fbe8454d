//! Models: configuration, weights, tokenizer, chat template, transformer, sampler and structured output.

pub mod chat;
pub mod config;
pub mod error;
mod feed_forward;
mod fields;
pub mod gguf;
pub mod guide;
pub mod hf;
mod layer;
pub mod load;
pub mod mapping;
pub mod params;
pub mod rope;
pub mod safetensors;
pub mod sampler;
pub mod synth;
mod token_inputs;
pub mod tokenizer;
pub mod transformer;
pub mod weights;

//! Models: configuration, weights, tokenizer, chat template, transformer, sampler and structured output.

pub mod adapter;
mod buffers;
pub mod chat;
pub mod config;
pub mod error;
pub mod families;
mod feed_forward;
mod fields;
pub mod fingerprint;
mod forward;
pub mod gguf;
pub mod hf;
pub mod hook;
pub mod kv_scales;
mod layer;
mod linear;
pub mod load;
mod loader;
pub mod mapping;
mod mixer;
mod owned;
pub mod params;
mod per_layer_inputs;
pub mod rope;
pub mod safetensors;
pub mod sampler;
pub mod share;
pub mod stream;
pub mod structured_output;
pub mod synth;
pub mod tokenizer;
pub mod transformer;
pub mod vision;
pub mod weights;

use distkv_compute::{device, e4m3, kv};

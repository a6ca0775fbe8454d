//! The architectures, one file per lineage, as llama.cpp's converter writes them.

pub mod deepseek;
pub mod gemma3;
pub mod gemma4;
pub mod glm;
pub mod gpt_oss;
pub mod granite;
pub mod llama;
pub mod olmo;
pub mod phi3;
pub mod qwen;
pub mod qwen35;

use super::config::GgufConfig;
use super::family::Architecture;
use super::metadata::Metadata;
use super::moe;
use super::names::Naming;
use crate::config::{AttentionKind, Extras, Family, Mixer};
use crate::device::experts::Gating;
use crate::error::Result;
use crate::hf::{MAX_DIM, MAX_HEAD_DIM, MAX_LAYERS};
use crate::rope::RopeScaling;

/// A Llama whose Q and K are not permuted.
const LLAMA: Architecture = Architecture {
    family: Family::Llama,
    keys: &[],
    interleaved_rope: false,
    partial_rope: false,
    naming: Naming::LLAMA,
    describe: |metadata| metadata.llama(),
};

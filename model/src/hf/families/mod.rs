//! The model families, one file per lineage. To add one, describe it here and give it a golden model in
//! `scripts/goldens.py`.

mod deepseek;
mod gemma3;
mod gemma4;
mod glm;
mod gpt_oss;
mod granite;
mod mistral;
mod olmo;
mod phi3;
mod qwen;
mod qwen3_5;
mod smollm3;

use super::family::Description;
use super::reader::Reader;
use super::{HfConfig, MAX_DIM, MAX_HEAD_DIM, MAX_LAYERS, moe};
use crate::config::{AttentionKind, Family, Mixer};
use crate::error::Result;
use crate::safetensors::{ExpertTensors, Naming};
use crate::weights::LayerParam as P;

pub const LLAMA: Description = Description {
    family: Family::Llama,
    names: &[("llama", "LlamaForCausalLM")],
    fields: &[],
    rope_fields: &[],
    rope_by_layer_type: false,
    defaults: &[("mlp_bias", 0.0)],
    bos: Some(1),
    eos: &[2],
    activation: ("hidden_act", &["silu", "swish"]),
    naming: Naming::LLAMA,
    describe: |reader| {
        reader.reject_windows()?;
        reader.llama()
    },
};

pub static ALL: &[Description] = &[
    LLAMA,
    mistral::MISTRAL,
    mistral::MINISTRAL3,
    mistral::MIXTRAL,
    deepseek::MISTRAL4,
    qwen::QWEN2,
    qwen::QWEN3,
    qwen::QWEN3_MOE,
    qwen3_5::QWEN3_NEXT,
    qwen3_5::QWEN3_5,
    qwen3_5::QWEN3_5_MOE,
    deepseek::V2,
    deepseek::V3,
    phi3::PHI3,
    granite::GRANITE,
    granite::GRANITE4,
    gemma3::GEMMA3,
    gemma4::GEMMA4,
    glm::GLM4,
    glm::GLM4_MOE,
    gpt_oss::GPT_OSS,
    olmo::OLMO2,
    olmo::OLMO3,
    smollm3::SMOLLM3,
];

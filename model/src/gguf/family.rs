//! The supported values of `general.architecture`.

use super::config::GgufConfig;
use super::families::{deepseek, gemma3, gemma4, glm, gpt_oss, granite, llama, olmo, phi3, qwen, qwen35};
use super::metadata::Metadata;
use super::names::Naming;
use super::parse::Gguf;
use crate::config::Family;
use crate::error::{ModelError, Result};

/// How to read the files of one architecture.
pub struct Architecture {
    /// Where several families share the architecture, `describe` may choose another.
    pub family: Family,
    /// Metadata keys besides the ones that all architectures have.
    pub keys: &'static [&'static [&'static str]],
    /// RoPE rotates adjacent elements: natively, or because llama.cpp's converter permutes Q and K.
    pub interleaved_rope: bool,
    /// RoPE may cover only the first elements of a head.
    pub partial_rope: bool,
    pub naming: Naming,
    pub describe: fn(&Metadata<'_, '_>) -> Result<GgufConfig>,
}

const ARCHITECTURES: &[(&str, Architecture)] = &[
    ("llama", llama::LLAMA_OR_MIXTRAL),
    ("mistral3", llama::MISTRAL3),
    ("mistral4", deepseek::MISTRAL4),
    ("smollm3", llama::SMOLLM3),
    ("qwen2", qwen::QWEN2),
    ("qwen3", qwen::QWEN3),
    ("qwen3moe", qwen::QWEN3_MOE),
    ("qwen3next", qwen35::QWEN3_NEXT),
    ("qwen35", qwen35::QWEN35),
    ("qwen35moe", qwen35::QWEN35_MOE),
    ("deepseek2", deepseek::DEEPSEEK2),
    ("phi3", phi3::PHI3),
    ("gemma3", gemma3::GEMMA3),
    ("gemma4", gemma4::GEMMA4),
    ("granite", granite::GRANITE),
    ("gpt-oss", gpt_oss::GPT_OSS),
    ("glm4", glm::GLM4),
    ("glm4moe", glm::GLM4_MOE),
    ("olmo2", olmo::OLMO2),
];

pub fn detect(gguf: &Gguf<'_>, name: &str) -> Result<&'static Architecture> {
    let found = ARCHITECTURES.iter().find(|(known, _)| *known == name).map(|(_, architecture)| architecture);
    found.ok_or_else(|| {
        let all: Vec<_> = ARCHITECTURES.iter().map(|(name, _)| *name).collect();
        let problem = format!("\"{name}\" is not supported; supported: {}", all.join(", "));
        ModelError::field(gguf.file, "general.architecture", problem)
    })
}

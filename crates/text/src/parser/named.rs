//! Output formats that the operator selects by the names of vLLM's parsers, instead of by the chat template.

use std::str::FromStr;

use anyhow::bail;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::format::{GEMMA, INNER, MISTRAL, Markers, THINK};
use super::{ReasoningMode, ToolCallFormat};

/// `None` stands for gpt-oss channels.
const TOOL_PARSERS: &[(&str, Option<ToolCallFormat>)] = &[
    ("apertus", Some(ToolCallFormat::KeyedList)),
    ("deepseek_v3", Some(ToolCallFormat::DeepSeekFenced)),
    ("deepseek_v31", Some(ToolCallFormat::DeepSeek)),
    ("deepseek_v32", Some(ToolCallFormat::Dsml)),
    ("deepseek_v4", Some(ToolCallFormat::DsmlV4)),
    ("gemma4", Some(ToolCallFormat::Gemma)),
    ("glm45", Some(ToolCallFormat::KeyValue)),
    ("glm47", Some(ToolCallFormat::KeyValue)),
    ("granite", Some(ToolCallFormat::GraniteList)),
    ("granite4", Some(ToolCallFormat::Hermes)),
    ("hermes", Some(ToolCallFormat::Hermes)),
    ("kimi_k2", Some(ToolCallFormat::Kimi)),
    ("llama3_json", Some(ToolCallFormat::Llama)),
    ("llama4_json", Some(ToolCallFormat::Llama)),
    ("llama4_pythonic", Some(ToolCallFormat::Python)),
    ("minimax_m2", Some(ToolCallFormat::Invoke)),
    ("mistral", Some(ToolCallFormat::MistralList)),
    ("olmo3", Some(ToolCallFormat::PythonLines)),
    ("openai", None),
    ("pythonic", Some(ToolCallFormat::Python)),
    ("qwen3_coder", Some(ToolCallFormat::Tagged)),
    ("qwen3_xml", Some(ToolCallFormat::Tagged)),
];

const REASONING_PARSERS: &[(&str, Option<Markers>)] = &[
    ("apertus", Some(INNER)),
    ("deepseek_r1", Some(THINK)),
    ("deepseek_v3", Some(THINK)),
    ("deepseek_v4", Some(THINK)),
    ("gemma4", Some(GEMMA)),
    ("glm45", Some(THINK)),
    ("kimi_k2", Some(THINK)),
    ("minimax_m2", Some(THINK)),
    ("mistral", Some(MISTRAL)),
    ("nemotron_v3", Some(THINK)),
    ("olmo3", Some(THINK)),
    ("openai_gptoss", None),
    ("qwen3", Some(THINK)),
];

fn find<T: Copy>(parsers: &[(&'static str, T)], name: &str) -> Result<(T, &'static str), String> {
    parsers.iter().find(|(known, _)| *known == name).map(|(name, format)| (*format, *name)).ok_or_else(|| {
        let names: Vec<&str> = parsers.iter().map(|(name, _)| *name).collect();
        format!("this parser is not implemented; omit it to follow the chat template, or use {}", names.join(", "))
    })
}

#[derive(Clone, Copy, Debug)]
pub struct ToolParser(Option<ToolCallFormat>, &'static str);

impl FromStr for ToolParser {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        find(TOOL_PARSERS, name).map(|(format, name)| Self(format, name))
    }
}

#[derive(Clone, Copy, Debug)]
pub struct ReasoningParser(Option<Markers>, &'static str);

impl FromStr for ReasoningParser {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        find(REASONING_PARSERS, name).map(|(markers, name)| Self(markers, name))
    }
}

/// A format that is not named is detected from the chat template.
#[derive(Clone, Copy, Debug, Default)]
pub struct Parsers {
    pub tools: Option<ToolParser>,
    pub reasoning: Option<ReasoningParser>,
}

/// They are serialized as their names.
impl Serialize for Parsers {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.tools.map(|parser| parser.1), self.reasoning.map(|parser| parser.1)).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Parsers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (tools, reasoning) = <(Option<&str>, Option<&str>)>::deserialize(deserializer)?;
        let tools = tools.map(str::parse).transpose().map_err(de::Error::custom)?;
        Ok(Self { tools, reasoning: reasoning.map(str::parse).transpose().map_err(de::Error::custom)? })
    }
}

impl Parsers {
    /// Channels frame the whole output, so a parser must agree with the template on whether they are used.
    pub fn check(self, template: &str) -> anyhow::Result<()> {
        let named = [
            ("--tool-call-parser", "openai", self.tools.map(|parser| parser.0.is_none())),
            ("--reasoning-parser", "openai_gptoss", self.reasoning.map(|parser| parser.0.is_none())),
        ];
        for (option, name, wants_channels) in named {
            match (wants_channels, has_channels(template)) {
                (Some(true), false) => bail!("{option} {name}: the chat template is not gpt-oss's"),
                (Some(false), true) => bail!("{option}: the chat template of gpt-oss needs `{name}`"),
                _ => {}
            }
        }
        Ok(())
    }

    pub fn call_format(self, template: &str) -> ToolCallFormat {
        match (self.tools.and_then(|parser| parser.0), ToolCallFormat::detect(template)) {
            // One name covers both of Mistral's formats.
            (Some(ToolCallFormat::MistralList), detected @ ToolCallFormat::MistralNamed) => detected,
            (named, detected) => named.unwrap_or(detected),
        }
    }

    pub fn reasoning_mode(self, template: &str, prompt: &str, continued: &str) -> ReasoningMode {
        match self.reasoning.and_then(|parser| parser.0) {
            Some(markers) => ReasoningMode::with_markers(markers, prompt, continued),
            None => ReasoningMode::detect(template, prompt, continued),
        }
    }
}

/// Whether the template is gpt-oss's.
pub fn has_channels(template: &str) -> bool {
    template.contains("<|channel|>")
}

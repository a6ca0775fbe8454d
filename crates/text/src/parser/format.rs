//! Reasoning and tool call formats: their markers, and their detection from the chat template.

use super::arguments::{dsml, gemma};
use super::sections::{DEEPSEEK, KIMI};

/// The start and end markers of a reasoning block.
pub(super) type Markers = (&'static str, &'static str);

pub(super) const THINK: Markers = ("<think>", "</think>");
pub(super) const MISTRAL: Markers = ("[THINK]", "[/THINK]");
pub(super) const GEMMA: Markers = ("<|channel>", "<channel|>");
const MINIMAX: [&str; 2] = ["<minimax:tool_call>", "</minimax:tool_call>"];
pub(super) const INNER: Markers = ("<|inner_prefix|>", "<|inner_suffix|>");
const APERTUS: [&str; 2] = ["<|tools_prefix|>", "<|tools_suffix|>"];
const MARKERS: [Markers; 4] = [THINK, MISTRAL, GEMMA, INNER];

/// Whether the output starts with a reasoning block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReasoningMode {
    #[default]
    Never,
    Optional(Markers),
    /// The prompt has already opened the reasoning block.
    Open(Markers),
}

impl ReasoningMode {
    /// Detects the mode from the chat template and the rendered prompt, which may end with a `continued` message.
    pub fn detect(template: &str, prompt: &str, continued: &str) -> Self {
        let end = prompt.trim_end();
        // The template of OLMo 3 Think has only the start marker.
        let is_used =
            |(start, stop): &Markers| template.contains(stop) || template.contains(start) && end.ends_with(start);
        MARKERS.into_iter().find(is_used).map_or(Self::Never, |markers| Self::with_markers(markers, prompt, continued))
    }

    pub(super) fn with_markers(markers @ (start, stop): Markers, prompt: &str, continued: &str) -> Self {
        let opens = |text: &str| text.trim_end().trim_end_matches(Self::Open(markers).label()).ends_with(start);
        let before = prompt.trim_end().strip_suffix(continued.trim()).unwrap_or(prompt);
        if opens(before) && !continued.contains(stop) || continued.rfind(start) > continued.rfind(stop) {
            Self::Open(markers)
        } else if prompt.trim_end().ends_with(stop) {
            // The template emitted an empty reasoning block, which disables reasoning.
            Self::Never
        } else {
            Self::Optional(markers)
        }
    }

    /// The label that Gemma writes after the reasoning start marker; it is not part of the reasoning.
    pub(super) fn label(self) -> &'static str {
        if self.markers() == GEMMA { "thought" } else { "" }
    }

    /// A marker that ends the reasoning too, and belongs to what follows. Apertus calls tools from within its reasoning.
    pub(super) fn interruption(self) -> Option<&'static str> {
        (self.markers() == INNER).then_some(APERTUS[0])
    }

    pub(super) fn markers(self) -> Markers {
        match self {
            Self::Never => ("", ""),
            Self::Optional(markers) | Self::Open(markers) => markers,
        }
    }
}

/// The syntax of a model's tool calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ToolCallFormat {
    /// `<tool_call>{"name": "f", "arguments": {}}</tool_call>`: Hermes, Qwen.
    Hermes,
    /// `<tool_call><function=f><parameter=a>1</parameter></function></tool_call>`:
    /// Qwen3-Coder.
    Tagged,
    /// `{"name": "f", "parameters": {}}` and nothing else: Llama 3.
    Llama,
    /// `[f(a=1)]`: Llama 3.2 and 4.
    Python,
    /// `[TOOL_CALLS][{"name": "f", "arguments": {}}]`: Mistral.
    MistralList,
    /// `[TOOL_CALLS]f[ARGS]{}`: recent Mistral models.
    MistralNamed,
    /// `<|tool_call>call:f{a:1}<tool_call|>`: Gemma 4.
    Gemma,
    /// `<tool_call>f<arg_key>a</arg_key><arg_value>1</arg_value></tool_call>`: GLM-4.5.
    KeyValue,
    /// The name on a line of its own, and then `{}`: GLM-4-0414.
    NameLine,
    /// `<|tool_call|>[{"name": "f", "arguments": {}}]`: Granite 3.
    GraniteList,
    /// The same, closed by `<|/tool_call|>`: Phi-4-mini.
    PhiList,
    /// `<function_calls>f(a=1)</function_calls>`, with one call per line: OLMo 3.
    PythonLines,
    /// A [section](super::sections) of `<｜tool▁call▁begin｜>f<｜tool▁sep｜>{}<｜tool▁call▁end｜>`: DeepSeek-V3.1.
    DeepSeek,
    /// The same, with `function` before the separator and the arguments in a code fence: DeepSeek-V3 and R1.
    DeepSeekFenced,
    /// A section of `<|tool_call_begin|>functions.f:0<|tool_call_argument_begin|>{}<|tool_call_end|>`: Kimi K2.
    Kimi,
    /// `<minimax:tool_call>` around all calls, each `<invoke name="f"><parameter name="a">1</parameter></invoke>`:
    /// MiniMax M2.
    Invoke,
    /// Like `Invoke`, in [DSML](dsml): DeepSeek-V3.2.
    Dsml,
    /// The same, with another name for the outer element: DeepSeek V4.
    DsmlV4,
    /// `<|tools_prefix|>[{"f": {}}]<|tools_suffix|>`: Apertus.
    KeyedList,
}

impl ToolCallFormat {
    /// Detects the format from the chat template, defaulting to Hermes.
    pub fn detect(template: &str) -> Self {
        let has = |text: &str| template.contains(text);
        if has("<function=") && has("<parameter=") {
            Self::Tagged
        } else if has(MINIMAX[0]) {
            Self::Invoke
        } else if has(dsml::TOKEN) {
            // Templates may join the token and the rest of a tag at run time.
            if has("tool_calls>") { Self::DsmlV4 } else { Self::Dsml }
        } else if has(APERTUS[0]) {
            Self::KeyedList
        } else if has(DEEPSEEK[0]) {
            if has("```json") { Self::DeepSeekFenced } else { Self::DeepSeek }
        } else if has(KIMI[0]) || has("tool_declare<|im_middle|>") {
            Self::Kimi
        } else if has("<function_calls>") && has("<functions>") {
            Self::PythonLines
        } else if has("[TOOL_CALLS]") {
            if has("[ARGS]") { Self::MistralNamed } else { Self::MistralList }
        } else if has("<|tool_call>") {
            Self::Gemma
        } else if has("<arg_key>") {
            Self::KeyValue
        } else if has("<tool_call>") {
            Self::Hermes
        } else if has("<|/tool|>") {
            Self::PhiList
        } else if has("<|tool_call|>") {
            Self::GraniteList
        } else if has("[gMASK]") && has("metadata") {
            Self::NameLine
        } else if has("func_name1(") || has("func_name(") {
            Self::Python
        } else if has("<|python_tag|>") || has("\"parameters\": dictionary of argument") {
            Self::Llama
        } else {
            Self::Hermes
        }
    }

    /// The marker before each tool call, or before the list of calls, e.g. `<tool_call>`.
    pub fn opening(self) -> &'static str {
        match self {
            Self::Hermes | Self::Tagged | Self::KeyValue => "<tool_call>",
            Self::GraniteList | Self::PhiList => "<|tool_call|>",
            Self::NameLine => "<|assistant|>",
            Self::Llama => "<|python_tag|>",
            Self::Python => "<|python_start|>",
            Self::MistralList | Self::MistralNamed => "[TOOL_CALLS]",
            Self::Gemma => "<|tool_call>",
            Self::PythonLines => "<function_calls>",
            Self::DeepSeek | Self::DeepSeekFenced => DEEPSEEK[0],
            Self::Kimi => KIMI[0],
            Self::Invoke => MINIMAX[0],
            Self::Dsml => dsml::OPENING,
            Self::DsmlV4 => dsml::V4_OPENING,
            Self::KeyedList => APERTUS[0],
        }
    }

    /// The [opening](Self::opening) marker, and the ways in which models misspell it.
    pub(super) fn openings(self) -> impl Iterator<Item = &'static str> {
        let misspelled: &[_] = if self == Self::DsmlV4 { &["<｜DSML｜toolcalls>", "<｜DSML｜tool>"] } else { &[] };
        std::iter::once(self.opening()).chain(misspelled.iter().copied())
    }

    /// What begins each call after the opening marker, if that shows a call even without the marker.
    pub(super) fn call_start(self) -> Option<&'static str> {
        let of_tags = self.tags().map(|tags| tags.call[0]).filter(|start| !start.is_empty());
        of_tags.or(self.call_syntax().map(|syntax| syntax.before_name[0]))
    }

    /// The prefix that starts a call at the beginning of the output without the opening marker; empty if none.
    pub(super) fn bare_prefix(self) -> &'static str {
        match self {
            Self::Llama => "{",
            Self::Python => "[",
            Self::Tagged => "<function=",
            // Granite 3.1 spells its marker out, without the bars.
            Self::GraniteList => "<tool_call>[",
            _ => "",
        }
    }

    /// The marker after each tool call, or after the list of calls, e.g. `</tool_call>`; empty if none.
    pub fn closing(self) -> &'static str {
        match self {
            Self::Hermes | Self::Tagged | Self::KeyValue => "</tool_call>",
            Self::PhiList => "<|/tool_call|>",
            Self::Gemma => "<tool_call|>",
            Self::PythonLines => "</function_calls>",
            Self::DeepSeek | Self::DeepSeekFenced => DEEPSEEK[1],
            Self::Kimi => KIMI[1],
            Self::Invoke => MINIMAX[1],
            Self::Dsml => dsml::CLOSING,
            Self::DsmlV4 => dsml::V4_CLOSING,
            Self::KeyedList => APERTUS[1],
            _ => "",
        }
    }

    pub(super) fn is_dsml(self) -> bool {
        matches!(self, Self::Dsml | Self::DsmlV4)
    }

    /// Whether the calls are the elements of one JSON array.
    pub fn is_list(self) -> bool {
        matches!(self, Self::MistralList | Self::GraniteList | Self::PhiList | Self::KeyedList)
    }

    /// Whether a call is a JSON object that contains the arguments.
    pub(super) fn has_objects(self) -> bool {
        self.is_list() || matches!(self, Self::Hermes | Self::Llama)
    }

    /// The tool call markers of this format that are control tokens in some models.
    pub fn markers(self) -> &'static [&'static str] {
        match self {
            Self::Hermes | Self::Tagged => &["<tool_call>", "</tool_call>"],
            Self::KeyValue => {
                &["<tool_call>", "</tool_call>", "<arg_key>", "</arg_key>", "<arg_value>", "</arg_value>"]
            }
            Self::NameLine => &["<|assistant|>"],
            Self::GraniteList | Self::PhiList => &["<|tool_call|>", "<|/tool_call|>"],
            Self::Llama => &["<|python_tag|>"],
            Self::Python => &["<|python_start|>", "<|python_end|>"],
            Self::MistralList | Self::MistralNamed => &["[TOOL_CALLS]", "[ARGS]", "[CALL_ID]"],
            Self::Gemma => &["<|tool_call>", "<tool_call|>", gemma::QUOTE],
            Self::PythonLines => &["<function_calls>", "</function_calls>"],
            Self::DeepSeek | Self::DeepSeekFenced => &DEEPSEEK,
            Self::Kimi => &KIMI,
            Self::Invoke => &MINIMAX,
            Self::Dsml | Self::DsmlV4 => &[dsml::TOKEN],
            Self::KeyedList => &APERTUS,
        }
    }
}

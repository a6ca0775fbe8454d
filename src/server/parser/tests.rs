use std::sync::Arc;

use serde_json::{Value, json};

use crate::model::structured_output::GrammarCompiler;
use crate::model::synth::write_tokenizer;
use crate::model::tokenizer::Tokenizer;
use crate::server::ModelText;

use super::*;

/// Parses `pieces` and returns the joined content, reasoning and tool calls.
fn parse(config: &ParserConfig, pieces: &[&str]) -> (String, String, Vec<(String, Value)>) {
    let mut parser = OutputParser::new(config);
    let mut parts: Vec<Part> = pieces.iter().flat_map(|piece| parser.push(piece)).collect();
    parts.extend(parser.finish());
    let (mut text, mut reasoning, mut calls) = (String::new(), String::new(), Vec::<(String, String)>::new());
    for part in parts {
        match part {
            Part::Text(more) => text += &more,
            Part::Reasoning(more) => reasoning += &more,
            Part::ToolCall(name) => calls.push((name, String::new())),
            Part::Arguments(more) => calls.last_mut().unwrap().1 += &more,
        }
    }
    let calls = calls.into_iter().map(|(name, json)| (name, serde_json::from_str(&json).expect(&json)));
    (text, reasoning, calls.collect())
}

/// Asserts that `output` parses to the expected result however it is split.
fn check(config: &ParserConfig, output: &str, text: &str, reasoning: &str, calls: &[(&str, Value)]) {
    let calls: Vec<(String, Value)> = calls.iter().map(|(name, json)| ((*name).to_owned(), json.clone())).collect();
    let expected = (text.to_owned(), reasoning.to_owned(), calls);
    assert_eq!(parse(config, &[output]), expected, "{output}");
    let chars: Vec<String> = output.chars().map(String::from).collect();
    assert_eq!(
        parse(config, &chars.iter().map(String::as_str).collect::<Vec<_>>()),
        expected,
        "by characters: {output}"
    );
    for at in (1..output.len()).filter(|at| output.is_char_boundary(*at)) {
        assert_eq!(parse(config, &[&output[..at], &output[at..]]), expected, "cut at {at}: {output}");
    }
}

fn config_for(format: ToolCallFormat) -> ParserConfig {
    ParserConfig { call_format: Some(format), parallel: true, ..ParserConfig::default() }
}

#[test]
fn tool_calls_are_parsed_in_every_format() {
    let a = || json!({"x": "}\"", "y": [1, {"z": null}]});
    let arguments = a().to_string();
    let two = [("f", a()), ("g", json!({}))];
    for (format, output) in [
        (ToolCallFormat::Hermes, format!("<tool_call>\n{{\"name\": \"f\", \"arguments\": {arguments}}}\n</tool_call>\n<tool_call>{{\"arguments\": {{}}, \"name\": \"g\"}}</tool_call>")),
        (ToolCallFormat::Tagged, "<tool_call>\n<function=f>\n<parameter=x>\n}\"\n</parameter>\n<parameter=y>\n[1, {\"z\": null}]\n</parameter>\n</function>\n</tool_call>\n<tool_call><function=g></function></tool_call>".into()),
        (ToolCallFormat::Llama, format!("{{\"name\": \"f\", \"parameters\": {arguments}}}; {{\"name\": \"g\", \"parameters\": {{}}}}")),
        (ToolCallFormat::Llama, format!("<|python_tag|>{{\"type\": \"function\", \"name\": \"f\", \"parameters\": {arguments}}}\n{{\"name\": \"g\"}}")),
        (ToolCallFormat::Python, "[f(x='}\"', y=[1, {'z': None}]), g()]".into()),
        (ToolCallFormat::MistralList, format!("[TOOL_CALLS] [{{\"name\": \"f\", \"arguments\": {arguments}, \"id\": \"a]}}\"}}, {{\"name\": \"g\", \"arguments\": {{}}}}]")),
        (ToolCallFormat::MistralNamed, format!("[TOOL_CALLS]f[ARGS]{arguments}[TOOL_CALLS]g[CALL_ID]123456789[ARGS]{{}}")),
        (ToolCallFormat::Gemma, "<|tool_call>call:f{x:<|\"|>}\"<|\"|>,y:[1,{z:null}]}<tool_call|><|tool_call>call:g{}<tool_call|>".into()),
    ] {
        check(&config_for(format), &output, "", "", &two);
        let one = ParserConfig { parallel: false, ..config_for(format) };
        check(&one, &output, "", "", &two[..1]);
    }
}

#[test]
fn text_that_resembles_a_call_stays_content() {
    for (format, output) in [
        (ToolCallFormat::Hermes, "a < b, <tool and {\"name\": 1}"),
        (ToolCallFormat::Hermes, "<tool_call>never mind"),
        (ToolCallFormat::Llama, "{\"city\": \"Paris\"}"),
        (ToolCallFormat::Llama, "Hello {\"name\": \"f\", \"parameters\": {}}"),
        (ToolCallFormat::Python, "[1, 2]"),
        (ToolCallFormat::Python, "See [f(x=1)]."),
        (ToolCallFormat::MistralList, "[TOOL] x"),
        (ToolCallFormat::Gemma, "<|tool_call>never mind"),
    ] {
        check(&config_for(format), output, output, "", &[]);
    }
    let output = "I look. \n<tool_call>{\"name\": \"f\", \"arguments\": {}}</tool_call>\n";
    check(&config_for(ToolCallFormat::Hermes), output, "I look.", "", &[("f", json!({}))]);
}

#[test]
fn reasoning_is_separated_from_content() {
    let markers = ("<think>", "</think>");
    let mode = |mode| ParserConfig { reasoning_mode: mode, ..config_for(ToolCallFormat::Hermes) };
    let optional = mode(ReasoningMode::Optional(markers));
    check(&optional, "\n<think>\nHm, a < b?\n</think>\n\nYes.", "Yes.", "Hm, a < b?", &[]);
    check(&optional, "<thin ice", "<thin ice", "", &[]);
    check(&optional, "No thought </think> here", "No thought </think> here", "", &[]);
    check(&optional, "<think>\n\n</think>\n\nYes.", "Yes.", "", &[]);
    let open = mode(ReasoningMode::Open(markers));
    let output = "Call it.\n</think>\n<tool_call>{\"name\": \"f\", \"arguments\": {}}</tool_call>";
    check(&open, output, "", "Call it.", &[("f", json!({}))]);
    check(&open, "It never ends", "", "It never ends", &[]);
    check(&ParserConfig::default(), "<think>a</think>", "<think>a</think>", "", &[]);
    let gemma = ParserConfig {
        reasoning_mode: ReasoningMode::Optional(("<|channel>", "<channel|>")),
        ..config_for(ToolCallFormat::Gemma)
    };
    let call = "<|tool_call>call:f{}<tool_call|>";
    check(&gemma, &format!("<|channel>thought\nHm.\n<channel|>{call}"), "", "Hm.", &[("f", json!({}))]);
    check(&gemma, "<|channel>thought\n<channel|>Yes.", "Yes.", "", &[]);
}

#[test]
fn harmony_channels_are_parsed() {
    let config = |calls: bool, parallel| ParserConfig {
        call_format: calls.then_some(ToolCallFormat::Hermes),
        parallel,
        channels: true,
        ..ParserConfig::default()
    };
    let output =
        "<|channel|>analysis<|message|>Hm, a < b?<|end|><|start|>assistant<|channel|>final<|message|>Yes.<|return|>";
    check(&config(false, false), output, "Yes.", "Hm, a < b?", &[]);
    let call = "<|start|>assistant<|channel|>commentary to=functions.f <|constrain|>json<|message|>{\"x\": 1}<|call|>";
    let output = format!("<|channel|>analysis<|message|>Call it.<|end|>{call}");
    check(&config(true, true), &output, "", "Call it.", &[("f", json!({"x": 1}))]);
    // The recipient may also precede the channel. Without parallel calls, only the first call is kept.
    let other = " to=functions.g<|channel|>commentary json<|message|>{}<|call|>";
    check(&config(true, false), &format!("{other}{call}"), "", "", &[("g", json!({}))]);
    check(&config(true, true), &format!("{other}{call}"), "", "", &[("g", json!({})), ("f", json!({"x": 1}))]);
    check(&config(false, true), "Plain text, <b>.", "Plain text, <b>.", "", &[]);
    check(&config(false, true), "<|channel|>final<|mess", "", "", &[]);
}

#[test]
fn formats_are_detected_from_the_chat_template() {
    for (template, format) in [
        ("<tool_call></tool_call>", ToolCallFormat::Hermes),
        ("<tool_call><function=f><parameter=p>", ToolCallFormat::Tagged),
        ("[TOOL_CALLS][", ToolCallFormat::MistralList),
        ("[TOOL_CALLS]f[ARGS]", ToolCallFormat::MistralNamed),
        ("<|tool_call>call:f{", ToolCallFormat::Gemma),
        ("[func_name1(params_name1=params_value1)]", ToolCallFormat::Python),
        (
            "<|python_tag|> {\"name\": function name, \"parameters\": dictionary of argument name and its value}",
            ToolCallFormat::Llama,
        ),
    ] {
        assert_eq!(ToolCallFormat::detect(template), format);
    }
    let markers = ("<think>", "</think>");
    let template = "... '<think>' ... '</think>'";
    for (prompt, mode) in [
        ("<|assistant|>\n<think>\n", ReasoningMode::Open(markers)),
        ("<|assistant|>\n", ReasoningMode::Optional(markers)),
        ("<|assistant|>\n<think>\n\n</think>\n\n", ReasoningMode::Never),
    ] {
        assert_eq!(ReasoningMode::detect(template, prompt), mode);
        assert_eq!(ReasoningMode::detect("plain", prompt), ReasoningMode::Never);
    }
}

/// Checks outputs against compiled grammars, using the toy tokenizer.
struct Grammars {
    tokenizer: Tokenizer,
    compiler: Arc<GrammarCompiler>,
    text: ModelText,
}

impl Grammars {
    const EOS: u32 = 257;

    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        write_tokenizer(dir.path(), 320).unwrap();
        let tokenizer = Tokenizer::open(dir.path()).unwrap().unwrap();
        let compiler = Arc::new(GrammarCompiler::new(tokenizer.clone(), 320, vec![Self::EOS]));
        let text = ModelText::new(tokenizer.clone(), None, compiler.clone());
        Self { tokenizer, compiler, text }
    }

    /// For each output, whether the grammar accepts all of it followed by EOS.
    fn accepts<const N: usize>(
        &self,
        config: &ParserConfig,
        output_rules: Option<&str>,
        outputs: [&str; N],
    ) -> [bool; N] {
        let grammar = grammar(config, output_rules, &self.text);
        let constraint = self.compiler.compile(&grammar).unwrap_or_else(|e| panic!("{grammar}: {e}"));
        outputs.map(|output| {
            let mut matcher = constraint.matcher(&[]).unwrap();
            let ids = self.tokenizer.encode(output, false).unwrap();
            ids.iter().chain([&Self::EOS]).all(|id| {
                let allowed = matcher.next_token_mask().unwrap().bits()[*id as usize / 32] >> (id % 32) & 1 == 1;
                allowed && (*id == Self::EOS || matcher.accept(*id).is_ok())
            })
        })
    }
}

#[test]
fn optional_strict_calls_must_match_their_schema() {
    let grammars = Grammars::new();
    let parameters = json!({"type": "object", "properties": {"x": {"type": "integer"}}, "required": ["x"], "additionalProperties": false});
    for (format, call) in [
        (ToolCallFormat::Hermes, "<tool_call>\n{\"name\": \"f\", \"arguments\": {\"x\": #}}\n</tool_call>"),
        (
            ToolCallFormat::Tagged,
            "<tool_call>\n<function=f>\n<parameter=x>\n#\n</parameter>\n</function>\n</tool_call>",
        ),
        (ToolCallFormat::MistralList, "[TOOL_CALLS][{\"name\": \"f\", \"arguments\": {\"x\": #}}]"),
        (ToolCallFormat::MistralNamed, "[TOOL_CALLS]f[ARGS]{\"x\": #}"),
        (ToolCallFormat::Gemma, "<|tool_call>call:f{x:#}<tool_call|>"),
        (ToolCallFormat::Llama, "{\"name\": \"f\", \"parameters\": {\"x\": #}}"),
        (ToolCallFormat::Python, "[f(x=#)]"),
    ] {
        for mode in [ReasoningMode::Never, ReasoningMode::Optional(("<think>", "</think>"))] {
            let tools = vec![Tool { name: "f".into(), parameters: parameters.clone() }];
            let config = ParserConfig { reasoning_mode: mode, tools, strict_auto: true, ..config_for(format) };
            let (right, wrong) = (call.replace('#', "12"), call.replace('#', "\"a\""));
            let allowed = grammars.accepts(&config, None, ["Plain text, <b> and more.", &right, &wrong]);
            assert_eq!(allowed, [true, true, false], "{format:?} {mode:?}");
            if !matches!(format, ToolCallFormat::Llama | ToolCallFormat::Python) {
                let [right, wrong] = [right, wrong].map(|call| format!("I look. {call}"));
                assert_eq!(grammars.accepts(&config, None, [&right, &wrong]), [true, false], "{format:?}");
            }
        }
    }
}

#[test]
fn harmony_enforces_structured_output_with_strict_tools() {
    let tools = vec![Tool { name: "f".into(), parameters: json!({"type": "object"}) }];
    let config = ParserConfig { channels: true, tools, strict_auto: true, ..config_for(ToolCallFormat::Hermes) };
    let outputs = ["<|channel|>final<|message|>yes", "<|channel|>final<|message|>perhaps"];
    let grammars = Grammars::new();
    assert_eq!(grammars.accepts(&config, Some("form: \"yes\"\n"), outputs), [true, false]);
    assert_eq!(grammars.accepts(&config, None, outputs), [true, true]);
}

use crate::structured_output::{GrammarCompiler, GrammarSource, MAX_GRAMMAR};
use crate::tokenizer::Tokenizer;
use distkv_kv::name::Salt;
use serde_json::{Value, json};

use super::*;

/// Parses `pieces` and returns the joined content, reasoning and tool calls.
pub(super) fn parse(config: &ParserConfig, pieces: &[&str]) -> (String, String, Vec<(String, Value)>) {
    let mut parser = OutputParser::new(config);
    let mut parts: Vec<Part> = pieces.iter().flat_map(|piece| parser.push(piece)).collect();
    parts.extend(parser.finish(End::Complete));
    let mut text = String::new();
    let mut reasoning = String::new();
    let mut calls = Vec::<(String, String)>::new();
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
pub(super) fn check(config: &ParserConfig, output: &str, text: &str, reasoning: &str, calls: &[(&str, Value)]) {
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

pub(super) fn config_for(format: ToolCallFormat) -> ParserConfig {
    let tools = ["f", "g"].map(|name| Tool { name: name.into(), ..Tool::default() }).into();
    ParserConfig { call_format: Some(format), tools, parallel: true, ..ParserConfig::default() }
}

/// Replaces each `@` with the DSML token.
pub(super) fn dsml(text: &str) -> String {
    text.replace('@', arguments::dsml::TOKEN)
}

/// Like [`dsml`], with V4's name for the outer element.
pub(super) fn dsml_v4(text: &str) -> String {
    dsml(text).replace("function_calls", "tool_calls")
}

#[test]
fn a_dsml_string_stays_a_string_and_apertus_calls_from_its_reasoning() {
    let output =
        dsml("<@function_calls><@invoke name=\"f\"><@parameter name=\"x\" string=\"true\">5</@parameter></@invoke>");
    check(&config_for(ToolCallFormat::Dsml), &output, "", "", &[("f", json!({"x": "5"}))]);
    let reasoning_mode = ReasoningMode::detect("<|inner_prefix|><|inner_suffix|>", "", "");
    let config = ParserConfig { reasoning_mode, ..config_for(ToolCallFormat::KeyedList) };
    check(&config, "<|inner_prefix|>I look.<|tools_prefix|>[{\"f\": {}}]", "", "I look.", &[("f", json!({}))]);
    check(&config, "<|inner_prefix|>I know.<|inner_suffix|>Yes.", "Yes.", "I know.", &[]);
}

#[test]
fn tool_calls_are_parsed_in_every_format() {
    let a = || json!({"x": "}\"", "y": [1, {"z": null}]});
    let arguments = a().to_string();
    let list = json!([{"name": "f", "arguments": a()}, {"name": "g", "arguments": {}}]);
    let two = [("f", a()), ("g", json!({}))];
    for (format, output) in [
        (ToolCallFormat::Hermes, format!("<tool_call>\n{{\"name\": \"f\", \"arguments\": {arguments}}}\n</tool_call>\n<tool_call>{{\"arguments\": {{}}, \"name\": \"g\"}}</tool_call>")),
        (ToolCallFormat::Tagged, "<tool_call>\n<function=f>\n<parameter=x>\n}\"\n</parameter>\n<parameter=y>\n[1, {\"z\": null}]\n</parameter>\n</function>\n</tool_call>\n<tool_call><function=g></function></tool_call>".into()),
        (ToolCallFormat::Llama, format!("{{\"name\": \"f\", \"parameters\": {arguments}}}; {{\"name\": \"g\", \"parameters\": {{}}}}")),
        (ToolCallFormat::Llama, format!("<|python_tag|>{{\"type\": \"function\", \"name\": \"f\", \"parameters\": {arguments}}}\n{{\"name\": \"g\"}}")),
        (ToolCallFormat::Python, "[f(x='}\"', y=[1, {'z': None}]), g()]".into()),
        (ToolCallFormat::MistralList, format!("[TOOL_CALLS] [{{\"name\": \"f\", \"arguments\": {arguments}, \"id\": \"a]}}\"}}, {{\"name\": \"g\", \"arguments\": {{}}}}]")),
        (ToolCallFormat::MistralNamed, format!("[TOOL_CALLS]f[ARGS]{arguments}[TOOL_CALLS]g[CALL_ID]123456789[ARGS]{{}}")),
        (ToolCallFormat::KeyValue, "\n<tool_call>f\n<arg_key>x</arg_key>\n<arg_value>}\"</arg_value>\n<arg_key>y</arg_key><arg_value>[1, {\"z\": null}]</arg_value>\n</tool_call>\n<tool_call>g</tool_call>".into()),
        (ToolCallFormat::Invoke, "<minimax:tool_call>\n<invoke name=\"f\">\n<parameter name=\"x\">}\"</parameter>\n<parameter name='y'>[1, {\"z\": null}]</parameter>\n</invoke>\n<invoke name=g></invoke>\n</minimax:tool_call>".into()),
        (ToolCallFormat::Dsml, dsml("\n\n<@function_calls>\n<@invoke name=\"f\">\n<@parameter name=\"x\" string=\"true\">}\"</@parameter>\n<@parameter name=\"y\" string=\"false\">[1, {\"z\": null}]</@parameter>\n</@invoke>\n<@invoke name=\"g\">\n\n</@invoke>\n</@function_calls>")),
        (ToolCallFormat::KeyedList, format!("<|tools_prefix|>[{{\"f\": {arguments}}}, {{ \"g\" : {{}}}}]<|tools_suffix|>")),
        (ToolCallFormat::NameLine, format!("f\n{arguments}<|assistant|>g\n{{}}")),
        (ToolCallFormat::GraniteList, format!("<|tool_call|>{list}")),
        (ToolCallFormat::GraniteList, format!("<tool_call>{list}")),
        (ToolCallFormat::PhiList, format!("<|tool_call|>{list}<|/tool_call|>")),
        (ToolCallFormat::Gemma, "<|tool_call>call:f{x:<|\"|>}\"<|\"|>,y:[1,{z:null}]}<tool_call|><|tool_call>call:g{}<tool_call|>".into()),
        (ToolCallFormat::PythonLines, "<function_calls>f(x=\"}\\\"\", y=[1, {\"z\": null}])\ng()</function_calls>".into()),
        (ToolCallFormat::DeepSeek, format!("<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>f<｜tool▁sep｜>{arguments}<｜tool▁call▁end｜><｜tool▁call▁begin｜>g<｜tool▁sep｜>{{}}<｜tool▁call▁end｜><｜tool▁calls▁end｜>")),
        (ToolCallFormat::DeepSeekFenced, format!("<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>function<｜tool▁sep｜>f\n```json\n{arguments}\n```<｜tool▁call▁end｜>\n<｜tool▁call▁begin｜>function<｜tool▁sep｜>g\n```json\n{{}}\n```<｜tool▁call▁end｜><｜tool▁calls▁end｜>")),
        (ToolCallFormat::Kimi, format!("<|tool_calls_section_begin|>\n<|tool_call_begin|>functions.f:0<|tool_call_argument_begin|> {arguments} <|tool_call_end|>\n<|tool_call_begin|>functions.g:11<|tool_call_argument_begin|>{{}}<|tool_call_end|>\n<|tool_calls_section_end|>")),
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
        (ToolCallFormat::KeyValue, "<tool_call>never <b>mind"),
        (ToolCallFormat::NameLine, "\nf\nis a letter"),
        (ToolCallFormat::NameLine, "h\n{}"),
        (ToolCallFormat::Invoke, "<minimax:tool_call><invoke name=\"f\">never mind"),
        (ToolCallFormat::Dsml, "<｜DSML｜function_calls>never mind"),
        (ToolCallFormat::KeyedList, "<|tools_prefix|>[{never mind}]"),
        (ToolCallFormat::PythonLines, "f(x=1)"),
        (ToolCallFormat::PythonLines, "<function_calls>never mind"),
        (ToolCallFormat::DeepSeek, "<｜tool▁calls▁begin｜>never mind"),
        (ToolCallFormat::Kimi, "<|tool_calls_section_begin|><|tool_call_begin|>f<|tool_call_argument_begin|>no"),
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
        ("<tool_call>{name}<arg_key>", ToolCallFormat::KeyValue),
        ("[gMASK]<sop>{{ message.metadata }}", ToolCallFormat::NameLine),
        ("respond with <|tool_call|>", ToolCallFormat::GraniteList),
        ("<|tool|><|/tool|>", ToolCallFormat::PhiList),
        ("[TOOL_CALLS][", ToolCallFormat::MistralList),
        ("[TOOL_CALLS]f[ARGS]", ToolCallFormat::MistralNamed),
        ("<|tool_call>call:f{", ToolCallFormat::Gemma),
        ("<functions></functions><function_calls>", ToolCallFormat::PythonLines),
        ("<｜tool▁calls▁begin｜>", ToolCallFormat::DeepSeek),
        ("<｜tool▁calls▁begin｜> ```json", ToolCallFormat::DeepSeekFenced),
        ("<|tool_calls_section_begin|>", ToolCallFormat::Kimi),
        ("<minimax:tool_call><invoke name=", ToolCallFormat::Invoke),
        ("set dsml_token = '｜DSML｜'", ToolCallFormat::Dsml),
        ("'｜DSML｜' message.tool_calls '<' + dsml_token + 'function_calls>'", ToolCallFormat::Dsml),
        ("'｜DSML｜' message.tool_calls '<' + dsml_token + 'tool_calls>'", ToolCallFormat::DsmlV4),
        ("<|tools_prefix|>[", ToolCallFormat::KeyedList),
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
        assert_eq!(ReasoningMode::detect(template, prompt, ""), mode);
        assert_eq!(ReasoningMode::detect("plain", prompt, ""), ReasoningMode::Never);
    }
    assert_eq!(ReasoningMode::detect("assistant\n<think>", "assistant\n<think>", ""), ReasoningMode::Open(markers));
}

/// Checks outputs against compiled grammars, using the toy tokenizer.
pub(super) struct Grammars {
    tokenizer: Tokenizer,
    compiler: GrammarCompiler,
}

impl Grammars {
    const EOS: u32 = 257;

    fn new() -> Self {
        Self::with_control_token(None)
    }

    /// `token` replaces one of the tokenizer's own.
    pub(super) fn with_control_token(token: Option<&str>) -> Self {
        let (tokenizer, compiler) = crate::toy::open(token);
        Self { tokenizer, compiler }
    }

    fn grammar(&self, config: &ParserConfig, output_rules: Option<&str>) -> String {
        let control = |marker: &str| self.tokenizer.token_id(marker).filter(|id| self.tokenizer.is_special(*id));
        grammar(config, output_rules, &control)
    }

    /// For each output, whether the grammar accepts all of it followed by EOS.
    pub(super) fn accepts<const N: usize>(
        &self,
        config: &ParserConfig,
        output_rules: Option<&str>,
        outputs: [&str; N],
    ) -> [bool; N] {
        let grammar = self.grammar(config, output_rules);
        let constraint = self.compiler.compile(GrammarSource::Text(&grammar), Salt::NONE);
        let constraint = constraint.unwrap_or_else(|e| panic!("{grammar}: {e}"));
        outputs.map(|output| {
            let mut matcher = constraint.matcher().unwrap();
            let ids = self.tokenizer.encode(output, false).unwrap();
            ids.iter().chain([&Self::EOS]).all(|id| {
                let allowed =
                    matcher.next_token_mask().unwrap_or_else(|e| panic!("{grammar}: {e} in {output}")).allows(*id);
                allowed && (*id == Self::EOS || matcher.accept(*id).is_ok())
            })
        })
    }
}

const DSML_CALL: &str = "<@function_calls>\n<@invoke name=\"f\">\n<@parameter name=\"x\" string=\"false\">#</@parameter>\n\
                         </@invoke>\n</@function_calls>";

#[test]
fn dsml_tags_may_contain_a_control_token() {
    let grammars = Grammars::with_control_token(Some(arguments::dsml::TOKEN));
    assert!(grammars.tokenizer.token_id(arguments::dsml::TOKEN).is_some());
    for (kind, is_text_allowed) in [("integer", false), ("string", true)] {
        let tools = vec![strict(json!({"type": "object", "properties": {"x": {"type": kind}}}))];
        let config = ParserConfig { tools: tools.into(), strict_auto: true, ..config_for(ToolCallFormat::Dsml) };
        let [number, text] = ["12", "a </b>"].map(|value| dsml(&format!("I look. {}", DSML_CALL.replace('#', value))));
        assert_eq!(grammars.accepts(&config, None, ["a < b", &number, &text]), [true, true, is_text_allowed]);
    }
}

const DSML_V4_CALLS: &str = "\n\n<@tool_calls>\n<@invoke name=\"f\">\n\
                             <@parameter name=\"x\" string=\"true\">杭州</@parameter>\n</@invoke>\n\
                             <@invoke name=\"g\">\n\n</@invoke>\n</@tool_calls>";

#[test]
fn deepseek_v4_may_call_tools_without_closing_its_reasoning() {
    let config =
        ParserConfig { reasoning_mode: ReasoningMode::Open(format::THINK), ..config_for(ToolCallFormat::DsmlV4) };
    let output = dsml(DSML_V4_CALLS);
    let calls = [("f", json!({"x": "杭州"})), ("g", json!({}))];
    check(&config, &format!("Hm.</think>I look.{output}"), "I look.", "Hm.", &calls);
    check(&config, &format!("Hm.{output}"), "", "Hm.", &calls);
    let constrained = ParserConfig { tools: [strict(json!({}))].into(), ..config };
    check(&constrained, &format!("Hm.{output}"), "", &format!("Hm.{output}"), &[]);
}

#[test]
fn forced_calls_of_deepseek_v4_may_have_its_empty_lines() {
    let mut tools = vec![strict(json!({"type": "object", "properties": {"x": {"type": "string"}}}))];
    tools.push(Tool { name: "g".into(), ..strict(json!({"type": "object", "properties": {}})) });
    let calls = dsml(DSML_V4_CALLS);
    for grammars in [Grammars::new(), Grammars::with_control_token(Some(arguments::dsml::TOKEN))] {
        for (reasoning_mode, thought) in
            [(ReasoningMode::Never, ""), (ReasoningMode::Open(format::THINK), "Hm.</think>")]
        {
            let config =
                ParserConfig { reasoning_mode, tools: tools.as_slice().into(), ..config_for(ToolCallFormat::DsmlV4) };
            let outputs = [&calls, calls.trim_start(), &calls.replace("tool_calls", "function_calls"), "No."];
            let outputs = outputs.map(|output| format!("{thought}{output}"));
            let allowed = grammars.accepts(&config, None, outputs.each_ref().map(String::as_str));
            assert_eq!(allowed, [true, true, false, false], "{reasoning_mode:?}");
        }
    }
}

#[test]
fn the_parsers_of_deepseek_v4_are_detected_or_named() {
    let named = Parsers { tools: "deepseek_v4".parse().ok(), reasoning: "deepseek_v4".parse().ok() };
    let built_in = crate::chat::built_in_template("deepseek_v4").unwrap();
    for (parsers, template) in [(Parsers::default(), built_in), (named, "plain")] {
        assert_eq!(parsers.call_format(template), ToolCallFormat::DsmlV4);
        assert_eq!(parsers.reasoning_mode(template, "<｜Assistant｜><think>", ""), ReasoningMode::Open(format::THINK));
        assert_eq!(parsers.reasoning_mode(template, "<｜Assistant｜></think>", ""), ReasoningMode::Never);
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
        (ToolCallFormat::KeyValue, "<tool_call>f<arg_key>x</arg_key><arg_value>#</arg_value></tool_call>"),
        (ToolCallFormat::NameLine, "f\n{\"x\": #}"),
        (
            ToolCallFormat::Invoke,
            "<minimax:tool_call>\n<invoke name=\"f\">\n<parameter name=\"x\">#</parameter>\n</invoke>\n</minimax:tool_call>",
        ),
        (ToolCallFormat::KeyedList, "<|tools_prefix|>[{\"f\": {\"x\": #}}]"),
        (ToolCallFormat::Dsml, &dsml(DSML_CALL)),
        (ToolCallFormat::DsmlV4, &dsml_v4(DSML_CALL)),
        (ToolCallFormat::PhiList, "<|tool_call|>[{\"name\": \"f\", \"arguments\": {\"x\": #}}]<|/tool_call|>"),
        (ToolCallFormat::PythonLines, "<function_calls>f(x=1)\nf(x=#)</function_calls>"),
        (
            ToolCallFormat::DeepSeek,
            "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>f<｜tool▁sep｜>{\"x\": #}<｜tool▁call▁end｜><｜tool▁calls▁end｜>",
        ),
        (
            ToolCallFormat::Kimi,
            "<|tool_calls_section_begin|><|tool_call_begin|>functions.f:12<|tool_call_argument_begin|>{\"x\": #}<|tool_call_end|><|tool_calls_section_end|>",
        ),
    ] {
        for mode in [ReasoningMode::Never, ReasoningMode::Optional(("<think>", "</think>"))] {
            let tools = vec![Tool { name: "f".into(), parameters: parameters.clone(), strict: true, input: None }];
            let config =
                ParserConfig { reasoning_mode: mode, tools: tools.into(), strict_auto: true, ..config_for(format) };
            let right = call.replace('#', "12");
            let wrong = call.replace('#', "\"a\"");
            let allowed = grammars.accepts(&config, None, ["\nPlain text, <b> and more.", &right, &wrong]);
            assert_eq!(allowed, [true, true, false], "{format:?} {mode:?}");
            if !matches!(format, ToolCallFormat::Llama | ToolCallFormat::Python | ToolCallFormat::NameLine) {
                let [right, wrong] = [right, wrong].map(|call| format!("I look. {call}"));
                assert_eq!(grammars.accepts(&config, None, [&right, &wrong]), [true, false], "{format:?}");
            }
        }
    }
}

#[test]
fn harmony_enforces_structured_output_with_strict_tools() {
    let tools = vec![Tool { name: "f".into(), parameters: json!({"type": "object"}), strict: true, input: None }];
    let config =
        ParserConfig { channels: true, tools: tools.into(), strict_auto: true, ..config_for(ToolCallFormat::Hermes) };
    let outputs = ["<|channel|>final<|message|>yes", "<|channel|>final<|message|>perhaps"];
    let grammars = Grammars::new();
    assert_eq!(grammars.accepts(&config, Some("form: \"yes\"\n"), outputs), [true, false]);
    assert_eq!(grammars.accepts(&config, None, outputs), [true, true]);
}

/// A call of `name` in each format. Arguments are JSON values other than strings.
fn calls(name: &str, arguments: &Value) -> [(ToolCallFormat, String); 19] {
    fn gemma(value: &Value) -> String {
        let Value::Object(map) = value else { return value.to_string() };
        format!(
            "{{{}}}",
            map.iter().map(|(key, value)| format!("{key}:{}", gemma(value))).collect::<Vec<_>>().join(",")
        )
    }
    let pairs = || arguments.as_object().unwrap().iter();
    let tags: String = pairs().map(|(key, value)| format!("<parameter={key}>\n{value}\n</parameter>\n")).collect();
    let keys: String =
        pairs().map(|(key, value)| format!("\n<arg_key>{key}</arg_key>\n<arg_value>{value}</arg_value>")).collect();
    let parameters: String =
        pairs().map(|(key, value)| format!("<parameter name=\"{key}\">{value}</parameter>\n")).collect();
    let invocation = format!("<invoke name=\"{name}\">\n{parameters}</invoke>\n");
    let marked: String = pairs()
        .map(|(key, value)| format!("<@parameter name=\"{key}\" string=\"false\">{value}</@parameter>\n"))
        .collect();
    let marked = dsml(&format!("<@function_calls>\n<@invoke name=\"{name}\">\n{marked}</@invoke>\n</@function_calls>"));
    let python = pairs().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(", ");
    let object = json!({"name": name, "arguments": arguments});
    let section = |format: ToolCallFormat, name: &str| {
        let twice = [(name, arguments.to_string()), (name, arguments.to_string())].into_iter();
        (format, format!("{}{}{}", format.opening(), format.call_syntax().unwrap().write(twice), format.closing()))
    };
    [
        section(ToolCallFormat::DeepSeek, name),
        section(ToolCallFormat::DeepSeekFenced, name),
        section(ToolCallFormat::Kimi, &kimi_id(name, 3)),
        (ToolCallFormat::PythonLines, format!("<function_calls>{name}({python})</function_calls>")),
        (ToolCallFormat::Hermes, format!("<tool_call>\n{object}\n</tool_call>")),
        (ToolCallFormat::Tagged, format!("<tool_call>\n<function={name}>\n{tags}</function>\n</tool_call>")),
        (ToolCallFormat::MistralList, format!("[TOOL_CALLS][{object}]")),
        (ToolCallFormat::MistralNamed, format!("[TOOL_CALLS]{name}[ARGS]{arguments}")),
        (ToolCallFormat::Gemma, format!("<|tool_call>call:{name}{}<tool_call|>", gemma(arguments))),
        (ToolCallFormat::Llama, json!({"name": name, "parameters": arguments}).to_string()),
        (ToolCallFormat::Python, format!("[{name}({python})]")),
        (ToolCallFormat::KeyValue, format!("<tool_call>{name}{keys}\n</tool_call>")),
        (ToolCallFormat::NameLine, format!("{name}\n{arguments}")),
        (ToolCallFormat::Invoke, format!("<minimax:tool_call>\n{}</minimax:tool_call>", invocation.repeat(2))),
        (ToolCallFormat::DsmlV4, dsml_v4(&marked)),
        (ToolCallFormat::Dsml, marked),
        (ToolCallFormat::KeyedList, format!("<|tools_prefix|>{}", json!([{name: arguments}]))),
        (ToolCallFormat::GraniteList, format!("<|tool_call|>[{object}]")),
        (ToolCallFormat::PhiList, format!("<|tool_call|>[{object}]<|/tool_call|>")),
    ]
}

/// Asserts in every format whether each call, given as a tool's name and arguments, can be generated.
fn assert_callable(tools: &[Tool], cases: &[(&str, Value, bool)]) {
    let grammars = Grammars::new();
    for (name, arguments, expected) in cases {
        for (format, call) in calls(name, arguments) {
            let config = ParserConfig { tools: tools.to_vec().into(), ..config_for(format) };
            assert_eq!(grammars.accepts(&config, None, [&call]), [*expected], "{format:?}: {call}");
        }
    }
}

pub(super) fn strict(parameters: Value) -> Tool {
    Tool { name: "f".into(), parameters, strict: true, input: None }
}

#[test]
fn references_are_relative_to_the_tools_own_schema() {
    let lamp = json!({"type": "object", "properties": {"lit": {"type": "boolean"}}, "required": ["lit"]});
    let tool = strict(json!({
        "$id": "https://example.com/signal", "type": "object", "$defs": {"Lamp": lamp}, "required": ["a"],
        "properties": {
            "a": {"$ref": "#/$defs/Lamp"},
            "b": {"$ref": "https://example.com/signal#/properties/a"},
            "next": {"anyOf": [{"$ref": "#"}, {"type": "null"}]},
        },
    }));
    let tools = [tool];
    let cases = [
        ("f", json!({"a": {"lit": true}, "next": {"a": {"lit": false}, "next": null}}), true),
        ("f", json!({"a": {"lit": true}, "b": {"lit": true}}), true),
        ("f", json!({"a": {"lit": true}, "b": {"lit": 1}}), false),
        ("f", json!({"a": {"lit": 1}}), false),
        ("f", json!({"a": {"lit": true}, "next": {"name": 1}}), false),
    ];
    assert_callable(&tools, &cases);
}

#[test]
fn optional_arguments_can_be_written_or_left_out() {
    let number = json!({"type": "integer"});
    let properties = json!({"a": number, "b": number, "default": number});
    let cases = |b_is_optional| {
        [
            ("f", json!({"a": 1, "b": 2, "default": 3}), true),
            ("f", json!({"b": 2}), true),
            ("f", json!({"b": 2, "default": 3}), true),
            ("f", json!({"a": 1, "default": 3}), b_is_optional),
            ("f", json!({}), b_is_optional),
            ("f", json!({"b": 2, "other": 3}), false),
        ]
    };
    assert_callable(&[strict(json!({"type": "object", "properties": properties, "required": ["b"]}))], &cases(false));
    assert_callable(&[strict(json!({"type": "object", "properties": properties}))], &cases(true));
    assert_callable(&[strict(json!({"type": "object", "properties": {}}))], &[("f", json!({}), true)]);
}

#[test]
fn only_strict_tools_are_held_to_their_schema() {
    // The grammar compiler does not support `uniqueItems`.
    let parameters = json!({"type": "object", "properties": {"x": {"type": "array", "uniqueItems": true}}});
    let loose = Tool { name: "g".into(), parameters, ..Tool::default() };
    let tools = [strict(json!({"type": "object", "properties": {"x": {"type": "integer"}}})), loose];
    let cases = [
        ("f", json!({"x": 1}), true),
        ("f", json!({"x": [1]}), false),
        ("g", json!({"x": [1, 1], "y": {"z": null}}), true),
        ("g", json!({}), true),
        ("h", json!({}), false),
    ];
    assert_callable(&tools, &cases);
}

#[test]
fn descriptions_do_not_count_towards_the_grammar_limit() {
    let property = json!({"type": "integer", "description": "x".repeat(MAX_GRAMMAR)});
    let tools = [strict(json!({"type": "object", "properties": {"description": property}}))];
    assert_callable(&tools, &[("f", json!({"description": 1}), true)]);
}

#[test]
fn strings_between_tags_are_unquoted_whatever_their_schema_looks_like() {
    let grammars = Grammars::new();
    let unit = json!({"anyOf": [{"$ref": "#/$defs/Unit"}, {"type": "null"}]});
    for (schema, expected) in [(unit, [true, true, false]), (json!({"type": ["string", "null"]}), [true; 3])] {
        let parameters = json!({"type": "object", "properties": {"a": schema}, "$defs": {"Unit": {"enum": ["km"]}}});
        let config = ParserConfig { tools: [strict(parameters)].into(), ..config_for(ToolCallFormat::Tagged) };
        let call = |value| {
            format!("<tool_call>\n<function=f>\n<parameter=a>\n{value}\n</parameter>\n</function>\n</tool_call>")
        };
        assert_eq!(grammars.accepts(&config, None, [&call("km"), &call("null"), &call("\"km\"")]), expected);
    }
}

#[test]
fn every_escape_can_be_written_in_a_json_string() {
    let grammars = Grammars::new();
    let escaped = |c: char| c.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")).collect::<String>();
    let characters = (0..0x100).chain((0x100..=0x10ffff).step_by(4099)).filter_map(char::from_u32);
    let all = format!("\"{}\\u00F3\\n\\/\\\\/\\b\\f\\r\\t\\\"\"", characters.map(escaped).collect::<String>());
    let accepts = |schema: Value, outputs| {
        grammars.accepts(&ParserConfig::default(), Some(&format!("form: {}\n", json_rule(&schema))), outputs)
    };
    let object = format!("{{{all}: [{all}]}}");
    assert_eq!(accepts(json!({"type": "object"}), [&object, "{\"\\ud83d\": 1}"]), [true, false]);
    assert_eq!(
        accepts(json!({"type": "string", "maxLength": 1}), ["\"\\ud83d\\ude00\"", "\"\\u00f3w\""]),
        [true, false]
    );
}

#[test]
fn an_escaped_solidus_is_allowed_only_in_json() {
    let accepted = Grammars::new().accepts(&ParserConfig::default(), Some(r"form: /\\[a-z0-9]+/"), [r"\u002f", r"\/"]);
    assert_eq!(accepted, [true, false]);
}

#[test]
fn a_custom_tools_input_matches_its_grammar_in_every_format() {
    let patch = r#"
        ?start: "BEGIN"i LF line+ "\"end\"" // a "comment
        line: ("+" | "a".."c") /[^\n0-9]*/ LF -> change
            | DIGIT LF
        %import common (LF, DIGIT)
    "#;
    let patch = TextGrammar::lark(patch).unwrap();
    let nested = TextGrammar::lark("start: \"(\" start? \")\"\n%import common.WS\n%ignore WS").unwrap();
    let open_ended = TextGrammar::regex("^a/.+$").unwrap();
    let parameters = json!({"type": "object", "properties": {"input": {"type": "string"}}, "required": ["input"]});
    let grammars = Grammars::new();
    for (grammar, input, expected) in [
        (&patch, "Begin\n+say \"ó\\\t\"\nb/\n7\n\"end\"", true),
        (&patch, "begin\n+1\n\"end\"", false),
        (&patch, "begin\nd\n\"end\"", false),
        (&patch, "begin\n+\n", false),
        (&nested, "(\n( ))", true),
        (&nested, "(()", false),
        (&open_ended, "a/<b>", true),
        (&open_ended, "a/", false),
    ] {
        let tools = vec![Tool { input: Some(grammar.clone()), ..strict(parameters.clone()) }];
        let quoted = Value::from(input);
        let object = |key: &str| format!("{{\"name\": \"f\", \"{key}\": {{\"input\": {quoted}}}}}");
        for (format, call) in [
            (ToolCallFormat::Hermes, format!("<tool_call>\n{}\n</tool_call>", object("arguments"))),
            (ToolCallFormat::Llama, object("parameters")),
            (ToolCallFormat::MistralNamed, format!("[TOOL_CALLS]f[ARGS]{{\"input\": {quoted}}}")),
            (ToolCallFormat::Python, format!("[f(input={quoted})]")),
            (ToolCallFormat::Gemma, format!("<|tool_call>call:f{{input:<|\"|>{input}<|\"|>}}<tool_call|>")),
            (
                ToolCallFormat::KeyValue,
                format!("<tool_call>f<arg_key>input</arg_key><arg_value>{input}</arg_value></tool_call>"),
            ),
            (
                ToolCallFormat::Tagged,
                format!(
                    "<tool_call>\n<function=f>\n<parameter=input>\n{input}\n</parameter>\n</function>\n</tool_call>"
                ),
            ),
        ] {
            let config = ParserConfig { tools: tools.as_slice().into(), ..config_for(format) };
            assert_eq!(grammars.accepts(&config, None, [&call]), [expected], "{call}");
            assert_eq!(parse(&config, &[&call]).2, [("f".to_owned(), json!({"input": input}))]);
        }
    }
    for source in ["start: \"a", "start: /(/", "start: /a\\b/", "start: %json {}", "%import other.A", "start: \"a\".."]
    {
        assert!(TextGrammar::lark(source).is_err(), "{source}");
    }
}

#[test]
fn the_answer_is_split_from_the_reasoning_however_the_output_arrives() {
    let think =
        ParserConfig { reasoning_mode: ReasoningMode::Optional(("<think>", "</think>")), ..ParserConfig::default() };
    let channels = ParserConfig { channels: true, ..ParserConfig::default() };
    let analysis = "<|channel|>analysis<|message|>Hm.<|end|><|start|>assistant<|channel|>final<|message|>";
    for (config, preamble, answer) in [
        (&think, "\n<think>ó</think>\n\n", "Yes </think>"),
        (&think, "<think>a</think>\n", "<b>"),
        (&think, "", " <thin"),
        (&channels, analysis, "Yes."),
        (&channels, "", "Plain."),
    ] {
        let output = format!("{preamble}{answer}");
        for (at, _) in output.char_indices() {
            let mut splitter = ReasoningSplitter::new(Some(config));
            let first = splitter.push(&output[..at]);
            let second = splitter.push(&output[at..]);
            assert_eq!(
                (first.0 + &second.0, first.1 + &second.1 + &splitter.finish()),
                (preamble.into(), answer.into())
            );
        }
    }
}

use std::sync::Arc;

use serde_json::{Value, json};

use crate::model::guide::Guides;
use crate::model::synth::write_tokenizer;
use crate::model::tokenizer::Tokenizer;
use crate::server::ModelText;

use super::*;

/// Parses `pieces` and returns the joined content, reasoning and tool calls.
fn read(reading: &Reading, pieces: &[&str]) -> (String, String, Vec<(String, Value)>) {
    let mut reader = Reader::new(reading);
    let mut parts: Vec<Part> = pieces.iter().flat_map(|piece| reader.push(piece)).collect();
    parts.extend(reader.finish());
    let (mut text, mut thought, mut calls) = (String::new(), String::new(), Vec::<(String, String)>::new());
    for part in parts {
        match part {
            Part::Text(more) => text += &more,
            Part::Thought(more) => thought += &more,
            Part::Call(name) => calls.push((name, String::new())),
            Part::Arguments(more) => calls.last_mut().unwrap().1 += &more,
        }
    }
    let calls = calls.into_iter().map(|(name, json)| (name, serde_json::from_str(&json).expect(&json)));
    (text, thought, calls.collect())
}

/// Asserts that `output` parses to the expected result however it is split.
fn check(reading: &Reading, written: &str, text: &str, thought: &str, calls: &[(&str, Value)]) {
    let calls: Vec<(String, Value)> = calls.iter().map(|(name, json)| ((*name).to_owned(), json.clone())).collect();
    let expected = (text.to_owned(), thought.to_owned(), calls);
    assert_eq!(read(reading, &[written]), expected, "{written}");
    let chars: Vec<String> = written.chars().map(String::from).collect();
    assert_eq!(
        read(reading, &chars.iter().map(String::as_str).collect::<Vec<_>>()),
        expected,
        "by characters: {written}"
    );
    for at in (1..written.len()).filter(|at| written.is_char_boundary(*at)) {
        assert_eq!(read(reading, &[&written[..at], &written[at..]]), expected, "cut at {at}: {written}");
    }
}

fn calling(style: Style) -> Reading {
    Reading { calls: Some(style), several: true, ..Reading::default() }
}

#[test]
fn calls_are_found_in_every_style() {
    let a = || json!({"x": "}\"", "y": [1, {"z": null}]});
    let arguments = a().to_string();
    let two = [("f", a()), ("g", json!({}))];
    for (style, written) in [
        (Style::Hermes, format!("<tool_call>\n{{\"name\": \"f\", \"arguments\": {arguments}}}\n</tool_call>\n<tool_call>{{\"arguments\": {{}}, \"name\": \"g\"}}</tool_call>")),
        (Style::Tagged, "<tool_call>\n<function=f>\n<parameter=x>\n}\"\n</parameter>\n<parameter=y>\n[1, {\"z\": null}]\n</parameter>\n</function>\n</tool_call>\n<tool_call><function=g></function></tool_call>".into()),
        (Style::Llama, format!("{{\"name\": \"f\", \"parameters\": {arguments}}}; {{\"name\": \"g\", \"parameters\": {{}}}}")),
        (Style::Llama, format!("<|python_tag|>{{\"type\": \"function\", \"name\": \"f\", \"parameters\": {arguments}}}\n{{\"name\": \"g\"}}")),
        (Style::Python, "[f(x='}\"', y=[1, {'z': None}]), g()]".into()),
        (Style::List, format!("[TOOL_CALLS] [{{\"name\": \"f\", \"arguments\": {arguments}, \"id\": \"a]}}\"}}, {{\"name\": \"g\", \"arguments\": {{}}}}]")),
        (Style::Named, format!("[TOOL_CALLS]f[ARGS]{arguments}[TOOL_CALLS]g[CALL_ID]123456789[ARGS]{{}}")),
        (Style::Gemma, "<|tool_call>call:f{x:<|\"|>}\"<|\"|>,y:[1,{z:null}]}<tool_call|><|tool_call>call:g{}<tool_call|>".into()),
    ] {
        check(&calling(style), &written, "", "", &two);
        let one = Reading { several: false, ..calling(style) };
        check(&one, &written, "", "", &two[..1]);
    }
}

#[test]
fn what_is_no_call_is_text() {
    for (style, written) in [
        (Style::Hermes, "a < b, <tool and {\"name\": 1}"),
        (Style::Hermes, "<tool_call>never mind"),
        (Style::Llama, "{\"city\": \"Paris\"}"),
        (Style::Llama, "Hello {\"name\": \"f\", \"parameters\": {}}"),
        (Style::Python, "[1, 2]"),
        (Style::Python, "See [f(x=1)]."),
        (Style::List, "[TOOL] x"),
        (Style::Gemma, "<|tool_call>never mind"),
    ] {
        check(&calling(style), written, written, "", &[]);
    }
    let written = "I look. \n<tool_call>{\"name\": \"f\", \"arguments\": {}}</tool_call>\n";
    check(&calling(Style::Hermes), written, "I look.", "", &[("f", json!({}))]);
}

#[test]
fn thoughts_stand_apart() {
    let marks = ("<think>", "</think>");
    let thinking = |thinking| Reading { thinking, ..calling(Style::Hermes) };
    let perhaps = thinking(Thinking::Perhaps(marks));
    check(&perhaps, "\n<think>\nHm, a < b?\n</think>\n\nYes.", "Yes.", "Hm, a < b?", &[]);
    check(&perhaps, "<thin ice", "<thin ice", "", &[]);
    check(&perhaps, "No thought </think> here", "No thought </think> here", "", &[]);
    check(&perhaps, "<think>\n\n</think>\n\nYes.", "Yes.", "", &[]);
    let begun = thinking(Thinking::Begun(marks));
    let written = "Call it.\n</think>\n<tool_call>{\"name\": \"f\", \"arguments\": {}}</tool_call>";
    check(&begun, written, "", "Call it.", &[("f", json!({}))]);
    check(&begun, "It never ends", "", "It never ends", &[]);
    check(&Reading::default(), "<think>a</think>", "<think>a</think>", "", &[]);
    let gemma = Reading { thinking: Thinking::Perhaps(("<|channel>", "<channel|>")), ..calling(Style::Gemma) };
    let call = "<|tool_call>call:f{}<tool_call|>";
    check(&gemma, &format!("<|channel>thought\nHm.\n<channel|>{call}"), "", "Hm.", &[("f", json!({}))]);
    check(&gemma, "<|channel>thought\n<channel|>Yes.", "Yes.", "", &[]);
}

#[test]
fn channels_are_told_apart() {
    let reading = |calls: bool, several| Reading {
        calls: calls.then_some(Style::Hermes),
        several,
        channels: true,
        ..Reading::default()
    };
    let answer =
        "<|channel|>analysis<|message|>Hm, a < b?<|end|><|start|>assistant<|channel|>final<|message|>Yes.<|return|>";
    check(&reading(false, false), answer, "Yes.", "Hm, a < b?", &[]);
    let call = "<|start|>assistant<|channel|>commentary to=functions.f <|constrain|>json<|message|>{\"x\": 1}<|call|>";
    let written = format!("<|channel|>analysis<|message|>Call it.<|end|>{call}");
    check(&reading(true, true), &written, "", "Call it.", &[("f", json!({"x": 1}))]);
    // The recipient may also precede the channel. Without parallel calls, only the first call is kept.
    let other = " to=functions.g<|channel|>commentary json<|message|>{}<|call|>";
    check(&reading(true, false), &format!("{other}{call}"), "", "", &[("g", json!({}))]);
    check(&reading(true, true), &format!("{other}{call}"), "", "", &[("g", json!({})), ("f", json!({"x": 1}))]);
    check(&reading(false, true), "Plain text, <b>.", "Plain text, <b>.", "", &[]);
    check(&reading(false, true), "<|channel|>final<|mess", "", "", &[]);
}

#[test]
fn a_template_shows_how_its_model_writes() {
    for (template, style) in [
        ("<tool_call></tool_call>", Style::Hermes),
        ("<tool_call><function=f><parameter=p>", Style::Tagged),
        ("[TOOL_CALLS][", Style::List),
        ("[TOOL_CALLS]f[ARGS]", Style::Named),
        ("<|tool_call>call:f{", Style::Gemma),
        ("[func_name1(params_name1=params_value1)]", Style::Python),
        (
            "<|python_tag|> {\"name\": function name, \"parameters\": dictionary of argument name and its value}",
            Style::Llama,
        ),
    ] {
        assert_eq!(Style::of(template), style);
    }
    let marks = ("<think>", "</think>");
    let template = "... '<think>' ... '</think>'";
    for (prompt, thinking) in [
        ("<|assistant|>\n<think>\n", Thinking::Begun(marks)),
        ("<|assistant|>\n", Thinking::Perhaps(marks)),
        ("<|assistant|>\n<think>\n\n</think>\n\n", Thinking::Never),
    ] {
        assert_eq!(Thinking::of(template, prompt), thinking);
        assert_eq!(Thinking::of("plain", prompt), Thinking::Never);
    }
}

/// Checks outputs against compiled grammars, using the toy tokenizer.
struct Grammars {
    tokenizer: Tokenizer,
    guides: Arc<Guides>,
    text: ModelText,
}

impl Grammars {
    const END: u32 = 257;

    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        write_tokenizer(dir.path(), 320).unwrap();
        let tokenizer = Tokenizer::open(dir.path()).unwrap().unwrap();
        let guides = Arc::new(Guides::new(tokenizer.clone(), 320, vec![Self::END]));
        let text = ModelText::new(tokenizer.clone(), None, guides.clone());
        Self { tokenizer, guides, text }
    }

    /// For each output, whether the grammar accepts all of it followed by EOS.
    fn allow<const N: usize>(&self, reading: &Reading, form: Option<&str>, answers: [&str; N]) -> [bool; N] {
        let grammar = grammar(reading, form, &self.text);
        let constraint = self.guides.compile(&grammar).unwrap_or_else(|e| panic!("{grammar}: {e}"));
        answers.map(|answer| {
            let mut guide = constraint.guide(&[]).unwrap();
            let ids = self.tokenizer.encode(answer, false).unwrap();
            ids.iter().chain([&Self::END]).all(|id| {
                let allowed = guide.allowed().unwrap().bits()[*id as usize / 32] >> (id % 32) & 1 == 1;
                allowed && (*id == Self::END || guide.accept(*id).is_ok())
            })
        })
    }
}

#[test]
fn calls_that_need_not_be_made_keep_to_their_schema() {
    let grammars = Grammars::new();
    let parameters = json!({"type": "object", "properties": {"x": {"type": "integer"}}, "required": ["x"], "additionalProperties": false});
    for (style, call) in [
        (Style::Hermes, "<tool_call>\n{\"name\": \"f\", \"arguments\": {\"x\": #}}\n</tool_call>"),
        (Style::Tagged, "<tool_call>\n<function=f>\n<parameter=x>\n#\n</parameter>\n</function>\n</tool_call>"),
        (Style::List, "[TOOL_CALLS][{\"name\": \"f\", \"arguments\": {\"x\": #}}]"),
        (Style::Named, "[TOOL_CALLS]f[ARGS]{\"x\": #}"),
        (Style::Gemma, "<|tool_call>call:f{x:#}<tool_call|>"),
        (Style::Llama, "{\"name\": \"f\", \"parameters\": {\"x\": #}}"),
        (Style::Python, "[f(x=#)]"),
    ] {
        for thinking in [Thinking::Never, Thinking::Perhaps(("<think>", "</think>"))] {
            let tools = vec![Tool { name: "f".into(), parameters: parameters.clone() }];
            let reading = Reading { thinking, tools, may_call: true, ..calling(style) };
            let (right, wrong) = (call.replace('#', "12"), call.replace('#', "\"a\""));
            let allowed = grammars.allow(&reading, None, ["Plain text, <b> and more.", &right, &wrong]);
            assert_eq!(allowed, [true, true, false], "{style:?} {thinking:?}");
            if !matches!(style, Style::Llama | Style::Python) {
                let [right, wrong] = [right, wrong].map(|call| format!("I look. {call}"));
                assert_eq!(grammars.allow(&reading, None, [&right, &wrong]), [true, false], "{style:?}");
            }
        }
    }
}

#[test]
fn an_answer_in_channels_keeps_to_its_form_beside_strict_tools() {
    let tools = vec![Tool { name: "f".into(), parameters: json!({"type": "object"}) }];
    let reading = Reading { channels: true, tools, may_call: true, ..calling(Style::Hermes) };
    let answers = ["<|channel|>final<|message|>yes", "<|channel|>final<|message|>perhaps"];
    let grammars = Grammars::new();
    assert_eq!(grammars.allow(&reading, Some("form: \"yes\"\n"), answers), [true, false]);
    assert_eq!(grammars.allow(&reading, None, answers), [true, true]);
}

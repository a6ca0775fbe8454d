//! Output as models really write it: with missing markers, other quotes, and markers inside values.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::ToolCallFormat as F;
use super::tests::{check, config_for, dsml, dsml_v4};
use super::*;

const QUOTE: &str = "<|\"|>";

/// The tool `f` takes the strings `a` and `b`, the number `n` and the list `l`.
fn config(format: F) -> ParserConfig {
    let text = json!({"type": "string"});
    let list = json!({"type": "array"});
    let parameters = json!({"properties": {"a": text, "b": text, "n": {"type": "integer"}, "l": list}});
    ParserConfig { tools: [Tool { name: "f".into(), parameters, ..Tool::default() }].into(), ..config_for(format) }
}

/// A call of `f` with the string `a`, and `n` = 2.
fn call(format: F, a: &str) -> String {
    let opening = format.opening();
    let closing = format.closing();
    let quoted = Value::from(a);
    let arguments = format!("{{\"a\": {quoted}, \"n\": 2}}");
    let object = format!("{{\"name\": \"f\", \"arguments\": {arguments}}}");
    let inner = match format {
        F::Tagged => {
            format!("\n<function=f>\n<parameter=a>\n{a}\n</parameter>\n<parameter=n>\n2\n</parameter>\n</function>\n")
        }
        F::KeyValue => {
            format!("f<arg_key>a</arg_key><arg_value>{a}</arg_value><arg_key>n</arg_key><arg_value>2</arg_value>")
        }
        F::Invoke => format!(
            "<invoke name=\"f\"><parameter name=\"a\">{a}</parameter><parameter name=\"n\">2</parameter></invoke>"
        ),
        F::Dsml | F::DsmlV4 => {
            let [start, end] = [
                "<@invoke name=\"f\"><@parameter name=\"a\" string=\"true\">",
                "</@parameter><@parameter name=\"n\">2</@parameter></@invoke>",
            ]
            .map(dsml);
            start + a + &end
        }
        F::Gemma => format!("call:f{{a:{QUOTE}{a}{QUOTE},n:2}}"),
        F::Python => format!("[f(a={quoted}, n=2)]"),
        F::PythonLines => format!("f(a={quoted}, n=2)"),
        F::Hermes | F::Llama => object,
        F::MistralList | F::GraniteList | F::PhiList => format!("[{object}]"),
        F::KeyedList => format!("[{{\"f\": {arguments}}}]"),
        F::MistralNamed => format!("f[ARGS]{arguments}"),
        F::NameLine => format!("f\n{arguments}"),
        F::DeepSeek | F::DeepSeekFenced | F::Kimi => {
            format.call_syntax().unwrap().write([("f", arguments)].into_iter())
        }
    };
    format!("{opening}{inner}{closing}")
}

#[rustfmt::skip]
const FORMATS: [F; 19] = [
    F::Hermes, F::Tagged, F::Llama, F::Python, F::MistralList, F::MistralNamed, F::Gemma, F::KeyValue, F::NameLine,
    F::GraniteList, F::PhiList, F::PythonLines, F::DeepSeek, F::DeepSeekFenced, F::Kimi, F::Invoke, F::Dsml, F::DsmlV4,
    F::KeyedList,
];

fn of(a: &str) -> (&'static str, Value) {
    ("f", json!({"a": a, "n": 2}))
}

fn thinking(format: F) -> ParserConfig {
    ParserConfig { reasoning_mode: ReasoningMode::Open(format::THINK), ..config(format) }
}

#[test]
fn a_missing_closing_tag_is_supplied() {
    for (format, tags) in [
        (F::Tagged, &["</parameter>\n", "</function>\n", "</tool_call>", "</parameter>\n</function>\n"][..]),
        (F::KeyValue, &["</arg_value>", "<arg_value>", "</tool_call>"]),
        (F::Invoke, &["</parameter>", "</invoke>", "</minimax:tool_call>"]),
        (F::Dsml, &["</｜DSML｜parameter>", "</｜DSML｜invoke>"]),
        (F::Hermes, &["</tool_call>", "}"]),
        (F::Kimi, &["<|tool_call_end|>"]),
        (F::Gemma, &["}", "<tool_call|>", "call"]),
    ] {
        let whole = call(format, "x");
        for (at, tag) in tags.iter().flat_map(|tag| whole.match_indices(tag)).filter(|(at, _)| *at > 10) {
            let broken = format!("{}{}", &whole[..at], &whole[at + tag.len()..]);
            if broken.contains("<tool_|>") {
                continue;
            }
            check(&config(format), &broken, "", "", &[of("x")]);
            check(&config(format), &(broken + &call(format, "y")), "", "", &[of("x"), of("y")]);
        }
    }
}

#[test]
fn a_call_of_a_known_tool_needs_no_opening_marker() {
    for format in [F::Tagged, F::Invoke, F::Dsml, F::DsmlV4, F::Kimi, F::DeepSeek] {
        let output = format!("Look.\n\n{}", &call(format, "x")[format.opening().len()..]);
        check(&config(format), &output, "Look.", "", &[of("x")]);
        let other = ParserConfig { tools: [Tool::default()].into(), ..config(format) };
        check(&other, &output, &output, "", &[]);
        let example = format!("Like this:\n```\n{output}\n```\nShall I?");
        check(&config(format), &example, &example, "", &[]);
    }
    let wrapped = "<@toolcalls><@invoke name=\"f\"><@parameter name=\"arguments\">{\"n\": 2}</@parameter></@invoke>";
    check(&config(F::DsmlV4), &dsml_v4(wrapped), "", "", &[("f", json!({"n": 2}))]);
}

#[test]
fn a_call_in_the_reasoning_counts_unless_an_answer_follows() {
    for format in FORMATS {
        let config = thinking(format);
        let draft = format!("Hm.\n{}", call(format, "x"));
        check(&config, &draft, "", "Hm.", &[of("x")]);
        check(&config, &format!("{draft}</think>\n"), "", "Hm.", &[of("x")]);
        check(&config, &format!("{draft}</think>{}", call(format, "y")), "", &draft, &[of("y")]);
        let rejected = format!("{draft} But that is dangerous.");
        check(&config, &format!("{rejected}</think>"), "", &rejected, &[]);
        check(&config, &format!("{rejected} {}", call(format, "y")), "", &rejected, &[of("y")]);
        let mention = format!("I use {} tags, and so on.", format.opening());
        check(&config, &format!("<think>{mention}</think></think>Yes."), "Yes.", &mention, &[]);
        assert_eq!(ParsedOutput::parse(&config, &draft, End::Cut).calls, []);
    }
}

#[test]
fn a_prompt_may_end_inside_the_reasoning() {
    let think = format::THINK;
    let gemma = format::GEMMA;
    for (markers, prompt, continued, is_open) in [
        (gemma, "<|channel>thought\n", "", true),
        (gemma, "<|channel>thought\n<channel|>", "", false),
        (think, "assistant\n<think>\nFirst,", "<think>\nFirst,", true),
        (think, "assistant\n<think>\nFirst, ", "First, ", true),
        (think, "assistant\n<think>\nA</think>B", "A</think>B", false),
        (think, "user\nWhat is <think>?\nassistant\n", "", false),
    ] {
        let mode = ReasoningMode::with_markers(markers, prompt, continued);
        assert_eq!(mode == ReasoningMode::Open(markers), is_open, "{prompt}");
    }
}

#[test]
fn gemmas_strings_may_have_other_quotes_or_lack_the_first() {
    for (arguments, expected) in [
        ("{a:list files@}", json!({"a": "list files"})),
        ("{a:Bonn, Germany@,n:2}", json!({"a": "Bonn, Germany", "n": 2})),
        ("{a:if x { y },z:1@}", json!({"a": "if x { y },z:1"})),
        ("{l:['red','it's',\"q\",b],a:12,b:word}", json!({"l": ["red", "it's", "q", "b"], "a": "12", "b": "word"})),
        ("{a:007,b:+4917012345}", json!({"a": "007", "b": "+4917012345"})),
        ("(a=@x@, n=-2)", json!({"a": "x", "n": -2})),
        (
            "{l:[1.5,true,null,@@,{@k@:{}}],a:@it's {\"a\"}, <b>\\@}",
            json!({"l": [1.5, true, null, "", {"k": {}}], "a": "it's {\"a\"}, <b>\\"}),
        ),
    ] {
        let output = format!("<|tool_call>call:f{}<tool_call|>", arguments.replace('@', QUOTE));
        check(&config(F::Gemma), &output, "", "", &[("f", expected)]);
    }
}

#[test]
fn gemmas_delimiter_inside_a_string_is_text() {
    for value in [
        "the token @ ends it",
        "say @hi@",
        "@",
        "f(@x@, @y@)",
        "x = {k:@v@} and {@k@:@v@,@j@:1}",
        "[@x@]",
        "split on @, then: go on",
    ] {
        let value = value.replace('@', QUOTE);
        check(&config(F::Gemma), &call(F::Gemma, &value), "", "", &[of(&value)]);
    }
    let unlisted = "<|tool_call>call:f{a:@x@,other:@y@,more:1}<tool_call|>".replace('@', QUOTE);
    check(&config(F::Gemma), &unlisted, "", "", &[("f", json!({"a": "x", "other": "y", "more": 1}))]);
    let in_list = "<|tool_call>call:f{l:[@a @b@ c@,@d@]}<tool_call|>".replace('@', QUOTE);
    check(&config(F::Gemma), &in_list, "", "", &[("f", json!({"l": ["a @b@ c".replace('@', QUOTE), "d"]}))]);
}

#[test]
fn a_marker_inside_a_value_is_text() {
    for format in FORMATS {
        let tags = "</parameter> and </arg_value> or </function>, </invoke>.\n<parameter=c>\n<parameter name=\"a\">";
        let value = format!("a {} b {} c {tags} d", format.closing(), format.opening());
        check(&config(format), &call(format, &value), "", "", &[of(&value)]);
    }
    let raw = "<tool_call>{\"name\": \"f\", \"arguments\": {\"a\": \"x\n\ty\",\n\"n\": 2}}</tool_call>";
    check(&config(F::Hermes), raw, "", "", &[of("x\n\ty")]);
}

#[test]
fn a_value_may_quote_a_call_or_another_argument() {
    for format in FORMATS {
        let call_of_x = call(format, "x");
        for value in [
            &format!("Write\n{call_of_x}\nto call it."),
            "Use:\n<parameter=b>\n/etc\n</parameter>\nor <x><parameter name=\"b\">v</parameter></x>",
            "See <arg_key>b</arg_key> in the manual.",
        ] {
            if !value.contains(QUOTE) {
                check(&config(format), &call(format, value), "", "", &[of(value)]);
            }
        }
    }
}

#[test]
fn what_follows_a_call_or_a_closing_tag_is_not_part_of_it() {
    let repeated = call(F::Tagged, "x").replace("</parameter>", "</parameter>\n</parameter>");
    check(&config(F::Tagged), &repeated, "", "", &[of("x")]);
    for format in [F::Hermes, F::Tagged] {
        let output = call(format, "x").replace(format.closing(), "\nDone.");
        check(&config(format), &output, "Done.", "", &[of("x")]);
    }
}

#[test]
fn arguments_with_two_readings_are_not_valid() {
    for (format, call) in [
        (F::Tagged, "<function=f><parameter=a>\nls\n</parameter>\nok\n</function>"),
        (F::Tagged, "<function=f><parameter=a>\nls\n</parameter>\n<parameter=>\n5\n</parameter></function>"),
        (F::KeyValue, "f<arg_key>a</arg_key><arg_value>x</arg_value>,<arg_key>b</arg_key> y"),
        (F::Gemma, "call:f{a:\"d = {\"k\"} + more\"}"),
        (F::Gemma, "call:f{a:x.txt,unlisted:5}"),
        (F::Python, "[f(n=(5))]"),
    ] {
        let output = format!("{}{call}{}", format.opening(), format.closing());
        let calls = ParsedOutput::parse(&config(format), &output, End::Complete).calls;
        assert!(serde_json::from_str::<Value>(&calls[0].1).is_err(), "{calls:?}");
    }
    assert_eq!([None, Some("\n\n")].map(|stop| End::of("stop", stop)), [End::Complete, End::Cut]);
}

#[test]
fn a_call_that_is_cut_off_is_never_completed() {
    for format in FORMATS {
        let whole = call(format, "rm -rf /tmp/x");
        for (at, _) in whole.char_indices() {
            for (_, arguments) in ParsedOutput::parse(&config(format), &whole[..at], End::Cut).calls {
                let parsed = serde_json::from_str::<Value>(&arguments).ok();
                assert!(parsed.is_none_or(|it| it == of("rm -rf /tmp/x").1), "{format:?}: {}", &whole[..at]);
            }
        }
    }
}

/// A parser that read a value again for each token would take minutes.
#[test]
fn a_long_value_is_streamed_as_it_arrives() {
    let value = "fn f() { a < b }\n".repeat(20_000);
    for format in FORMATS {
        let output = call(format, &value);
        let mut parser = OutputParser::new(&config(format));
        let mut streamed = 0;
        for (at, c) in output.char_indices() {
            for part in parser.push(c.encode_utf8(&mut [0; 4])) {
                streamed += if let Part::Arguments(more) = part { more.len() } else { 0 };
            }
            assert!(streamed + 300 > at, "{format:?} has streamed {streamed} of {at} bytes");
        }
    }
}

/// Pieces of calls in `format`, and of what breaks them.
fn pieces(format: F) -> Vec<String> {
    let whole = call(format, "x y");
    let mut pieces = Vec::from_iter(whole.split_inclusive(['>', ',', '{', '(', ']']).map(String::from));
    let others = ["<think>", "</think>", " ", "\n", "<", "\"", "'", "\\", "}", ")", "ó", "1", "nul", QUOTE];
    pieces.extend(others.map(String::from));
    pieces.extend([
        " ".repeat(1100),
        "word ".repeat(220),
        whole[..whole.floor_char_boundary(whole.len() * 2 / 3)].into(),
        whole,
    ]);
    pieces
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn streamed_and_complete_replies_agree_wherever_the_output_is_cut(
        format in prop::sample::select(&FORMATS[..]),
        edits in prop::collection::vec(any::<(prop::sample::Index, prop::sample::Index, bool)>(), 0..5),
        (thinks, is_cut) in any::<(bool, bool)>(),
    ) {
        let (pieces, twice) = (pieces(format), call(format, "x y").repeat(2));
        let mut output = Vec::from_iter(twice.split_inclusive(['>', ',', '{', '(', ']', ' ', ':']));
        for (at, piece, replaces) in edits {
            let at = at.index(output.len());
            output.splice(at..at + usize::from(replaces), [piece.get(&pieces).as_str()]);
        }
        let (config, output) = (if thinks { thinking(format) } else { config(format) }, output.concat());
        let end = if is_cut { End::Cut } else { End::Complete };
        let (whole, mut parser) = (ParsedOutput::parse(&config, &output, end), OutputParser::new(&config));
        let mut parts = Vec::from_iter(output.chars().flat_map(|c| parser.push(c.encode_utf8(&mut [0; 4]))));
        parts.extend(parser.finish(end));
        prop_assert_eq!(&ParsedOutput::from_iter(parts), &whole, "{}", output);
        for (at, _) in output.char_indices().filter(|(at, _)| output.len() < 600 || at % 37 == 0) {
            let mut parser = OutputParser::new(&config);
            let parts = [parser.push(&output[..at]), parser.push(&output[at..]), parser.finish(end)];
            prop_assert_eq!(&ParsedOutput::from_iter(parts.concat()), &whole, "cut at {}: {}", at, output);
        }
    }
}

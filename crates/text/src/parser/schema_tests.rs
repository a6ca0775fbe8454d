//! A strict tool's schema holds in every syntax, or the request is refused.

use distkv_kv::name::Salt;
use serde_json::{Value, json};

use super::ToolCallFormat as F;
use super::arguments::{dsml, gemma};
use super::tests::{Grammars, check, config_for, dsml as with_token, strict};
use super::*;
use crate::constraint::{Culprit, Form, derive};
use crate::toy;

/// Each syntax that writes strings in its own way, also with a control token where its models have one.
const SYNTAXES: [(F, Option<&str>); 10] = [
    (F::Hermes, None),
    (F::Python, None),
    (F::Tagged, None),
    (F::Invoke, None),
    (F::KeyValue, None),
    (F::KeyValue, Some("</arg_value>")),
    (F::Dsml, None),
    (F::Dsml, Some(dsml::TOKEN)),
    (F::Gemma, None),
    (F::Gemma, Some(gemma::QUOTE)),
];

fn in_gemma(value: &Value) -> String {
    match value {
        Value::String(text) => format!("{0}{text}{0}", gemma::QUOTE),
        Value::Array(items) => format!("[{}]", Vec::from_iter(items.iter().map(in_gemma)).join(",")),
        Value::Object(members) => {
            let members = members.iter().map(|(name, value)| format!("{name}:{}", in_gemma(value)));
            format!("{{{}}}", Vec::from_iter(members).join(","))
        }
        other => other.to_string(),
    }
}

/// A call of `f` whose argument `a` is `value`.
fn call(format: F, value: &Value) -> String {
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let inner = match format {
        F::Hermes => format!("\n{}\n", json!({"name": "f", "arguments": {"a": value}})),
        F::Python => return format!("[f(a={value})]"),
        F::Tagged => format!("\n<function=f>\n<parameter=a>\n{text}\n</parameter>\n</function>\n"),
        F::Invoke => format!("\n<invoke name=\"f\">\n<parameter name=\"a\">{text}</parameter>\n</invoke>\n"),
        F::KeyValue => format!("f<arg_key>a</arg_key><arg_value>{text}</arg_value>"),
        F::Dsml => {
            let start = format!("\n<@invoke name=\"f\">\n<@parameter name=\"a\" string=\"{}\">", value.is_string());
            with_token(&start) + &text + &with_token("</@parameter>\n</@invoke>\n")
        }
        _ => format!("call:f{}", in_gemma(&json!({"a": value}))),
    };
    format!("{}{inner}{}", format.opening(), format.closing())
}

fn config(format: F, argument: &Value) -> ParserConfig {
    let animal =
        |kind: &str| json!({"type": "object", "properties": {"kind": {"const": kind}, kind: {"type": "integer"}}});
    let definitions = json!({"cat": animal("cat"), "dog": animal("dog"), "text": {"type": "string"}});
    let schema = json!({"type": "object", "properties": {"a": argument}, "required": ["a"], "$defs": definitions});
    ParserConfig { tools: [strict(schema)].into(), ..config_for(format) }
}

/// `cases` has schemas of an argument, each with the values that the model can write and those that it cannot.
fn assert_in_every_syntax(cases: &[(Value, Value, Value)]) {
    for (format, token) in SYNTAXES {
        let grammars = Grammars::with_control_token(token);
        for (schema, valid, invalid) in cases {
            let config = config(format, schema);
            assert_eq!(Culprit::find(None, &config, &"".into()), None, "{format:?}: {schema}");
            for value in valid.as_array().unwrap() {
                let call = call(format, value);
                assert_eq!(grammars.accepts(&config, None, [&call]), [true], "{schema} with {token:?}: {call}");
                check(&config, &call, "", "", &[("f", json!({"a": value}))]);
            }
            for call in invalid.as_array().unwrap().iter().map(|value| call(format, value)) {
                assert_eq!(grammars.accepts(&config, None, [&call]), [false], "{schema} with {token:?}: {call}");
            }
        }
    }
}

#[test]
fn patterns_and_lengths_hold() {
    let short = json!({"type": "string", "maxLength": 3});
    let long = json!({"type": "string", "minLength": 9, "maxLength": 100_000});
    let numbers = json!({"type": "array", "items": {"type": "integer"}});
    assert_in_every_syntax(&[
        (json!({"type": "string", "pattern": "^[0-9]{4}$"}), json!(["2027"]), json!(["202", "20277", "abcd", ""])),
        (json!({"type": "string", "pattern": "b/c"}), json!(["ab/cd", "b/c"]), json!(["bc"])),
        (json!({"type": "string", "pattern": "a", "maxLength": 100_000}), json!(["a\nb"]), json!(["b"])),
        (json!({"type": "string", "enum": ["a", "bbb", null], "maxLength": 1}), json!(["a"]), json!(["bbb", null])),
        (json!({"type": "integer", "enum": [1, 9], "minimum": 5}), json!([9]), json!([1])),
        (short.clone(), json!(["", "óóó", "a\nb"]), json!(["abcd"])),
        (json!({"anyOf": [long, {"type": "null"}]}), json!(["long enough", null]), json!(["short"])),
        (json!({"type": ["string", "null"], "pattern": "^a+$"}), json!(["aa", null]), json!(["b"])),
        (json!({"anyOf": [{"type": "string"}, numbers]}), json!(["text", [1, 2]]), json!([[true]])),
        (
            json!({"type": "array", "items": short, "minItems": 1, "maxItems": 2}),
            json!([["a"], ["a", "b"]]),
            json!([[], ["abcd"], ["a", "b", "c"]]),
        ),
    ]);
}

#[test]
fn a_constrained_string_may_have_tags_but_cannot_end_too_early() {
    let config = config(F::Tagged, &json!({"type": "string", "minLength": 20}));
    let [with_tags, early] = ["<p><</param></parameter <b>", "a</parameter> and enough text"].map(Value::from);
    let calls = [&with_tags, &early].map(|value| call(F::Tagged, value));
    assert_eq!(Grammars::with_control_token(None).accepts(&config, None, [&calls[0], &calls[1]]), [true, false]);
}

#[test]
fn a_name_with_a_colon_is_quoted_or_refused() {
    let tools: Arc<[Tool]> = [strict(json!({"type": "object", "properties": {"a:b": {"const": 1}}}))].into();
    let config = ParserConfig { tools: tools.clone(), ..config_for(F::Gemma) };
    let calls = ["{\"a:b\":1}", "{a:b:1}"].map(|arguments| format!("<|tool_call>call:f{arguments}<tool_call|>"));
    assert_eq!(Grammars::with_control_token(None).accepts(&config, None, [&calls[0], &calls[1]]), [true, false]);
    check(&config, &calls[0], "", "", &[("f", json!({"a:b": 1}))]);
    assert_eq!([F::Tagged, F::Python].map(|it| it.unenforced(&tools[0])), [None, Some(".properties.a:b".into())]);
}

#[test]
fn formats_hold() {
    let case = |format: &str, valid: &[&str], invalid: &[&str]| {
        (json!({"type": "string", "format": format}), json!(valid), json!(invalid))
    };
    assert_in_every_syntax(&[
        case("date", &["2028-02-29", "2027-12-31"], &["2027-02-30", "2027-04-31", "today"]),
        case("time", &["23:59:01.5+02:00"], &["24:00:00Z"]),
        case("date-time", &["2027-01-10T12:00:00Z"], &["2027-01-10"]),
        case("duration", &["P1Y2M3DT4H", "PT5M", "P2W"], &["P", "PT"]),
        case("email", &["a.b@c.org"], &["a..b@c.org", "a"]),
        case("hostname", &["a-b.org"], &["-a"]),
        case("ipv4", &["192.0.2.255"], &["192.0.2.256"]),
        case("ipv6", &["::1", "2001:db8::", "1:2:3:4:5:6:7:8"], &["1::2::3", "1:2"]),
        case("uuid", &["123e4567-e89b-12d3-a456-426614174000"], &["123e4567"]),
        case("uri", &["https://example.org:80/a%20b?c=d#e", "mailto:a@example.org"], &["example.org", "a:b c"]),
    ]);
}

#[test]
fn the_schemas_of_pydantic_and_zod_hold() {
    let decimal = |pattern| json!({"anyOf": [{"type": "number"}, {"type": "string", "pattern": pattern}]});
    let email = r"^(?!\.)(?!.*\.\.)([A-Za-z0-9_'+\-\.]*)[A-Za-z0-9_+-]@([A-Za-z0-9][A-Za-z0-9\-]*\.)+[A-Za-z]{2,}$";
    let pets = json!([{"$ref": "#/$defs/cat"}, {"$ref": "#/$defs/dog"}]);
    assert_in_every_syntax(&[
        (decimal(r"^(?!^[-+.]*$)[+-]?0*\d*\.?\d*$"), json!([1.5, "+1.50"]), json!(["-.", "one"])),
        (decimal(r"^(?!^[-+.]*$)[+-]?0*(?:\d{0,3}|(?=[\d.]{1,6}0*$)\d{0,3}\.\d{0,2}0*$)"), json!([1.5]), json!(["+1"])),
        (json!({"type": "string", "pattern": email}), json!(["a.b@c.org"]), json!([".a@c.org", "a..b@c.org"])),
        (json!({"type": "string", "format": "email", "pattern": email}), json!(["a.b@c.org"]), json!(["a@c"])),
        (json!({"type": "string", "pattern": r"^(?=.*[A-Z])(?=.*\d).{3,}$"}), json!(["a1B"]), json!(["abc1", "A1"])),
        (
            json!({"oneOf": pets, "discriminator": {"propertyName": "kind"}}),
            json!([{"kind": "cat", "cat": 1}, {"kind": "dog"}]),
            json!([{}, {"cat": 1}, {"kind": "cat", "dog": 1}]),
        ),
    ]);
}

#[test]
fn a_refusal_has_the_path_of_its_keyword() {
    let compiler = toy::open(None).1;
    let culprit = |form: Option<&Form>, config: &ParserConfig| {
        let problem = derive(form, config, &|_| None, |source| compiler.compile(source, Salt::NONE)).err()?;
        Some(Culprit::find(form, config, &problem).unwrap_or_else(|| panic!("no path for {problem}")))
    };
    let overlapping = json!({"oneOf": [{"type": "number"}, {"type": "integer"}]});
    for (argument, path) in [
        (json!({"type": "string", "pattern": "a(?!b)"}), ".pattern"),
        (json!({"type": "string", "pattern": r"^a\bb$"}), ".pattern"),
        (json!({"type": "array", "uniqueItems": true}), ".uniqueItems"),
        (json!({"anyOf": [{"type": "null"}, {"type": "integer", "not": {"const": 1}}]}), ".anyOf[1].not"),
        (json!({"type": "array", "items": overlapping}), ".items.oneOf"),
    ] {
        for (format, _) in SYNTAXES {
            let expected = Culprit { tool: Some(0), path: format!(".properties.a{path}") };
            assert_eq!(culprit(None, &config(format, &argument)), Some(expected), "{format:?}");
        }
        let found = culprit(Some(&Form::Json(argument)), &ParserConfig::default());
        assert_eq!(found, Some(Culprit { tool: None, path: path.into() }));
    }
    let either = json!({"type": "object", "anyOf": [{"required": ["a"]}, {"required": ["b"]}]});
    let narrowed = json!({"$ref": "#/$defs/text", "maxLength": 3});
    for (format, _) in SYNTAXES {
        let path = |config: &ParserConfig| culprit(None, config).map(|culprit| culprit.path);
        let of_arguments = ParserConfig { tools: [strict(either.clone())].into(), ..config_for(format) };
        let is_list = !matches!(format, F::Hermes | F::Gemma);
        assert_eq!(path(&of_arguments).as_deref(), is_list.then_some(".anyOf"), "{format:?}");
        assert_eq!(path(&config(format, &narrowed)).as_deref(), format.tags().map(|_| ".properties.a"), "{format:?}");
    }
}

#[test]
fn references_cannot_multiply_the_work_of_the_checks() {
    let to_list = (0..20_000).map(|index| (format!("p{index}"), json!({"$ref": "#/$defs/list"})));
    let list = json!({"enum": Vec::from_iter(0..100_000)});
    let tool = strict(json!({"properties": Value::from_iter(to_list), "$defs": {"list": list}}));
    assert_eq!(F::Tagged.unenforced(&tool).as_deref(), Some(".properties.p2"));

    let cycle = json!({"$ref": "#/$defs/cycle"});
    let unions = (0..300).map(|index| (format!("p{index}"), json!({"oneOf": vec![&cycle; 100]})));
    let branches = Vec::from_iter([cycle.clone()].into_iter().chain(vec![true.into(); 100_000]));
    let schema = json!({"properties": Value::from_iter(unions), "$defs": {"cycle": {"anyOf": branches}}});
    assert_eq!(crate::lark::schema::rewritten(&schema), schema);
}

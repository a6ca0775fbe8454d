use distkv_model::structured_output::GrammarCompiler;
use distkv_model::synth::write_tokenizer;
use distkv_model::tokenizer::Tokenizer;
use serde_json::{Value, json};

use super::*;
use crate::parser::ToolCallFormat;
use crate::text::ModelText;

pub(super) const EOS: u32 = 257;

pub(super) fn toy_text() -> ModelText {
    let dir = tempfile::tempdir().unwrap();
    write_tokenizer(dir.path(), 320).unwrap();
    let tokenizer = Tokenizer::open(dir.path()).unwrap().unwrap();
    ModelText::new(tokenizer.clone(), None, GrammarCompiler::new(tokenizer, 320, vec![EOS]).into())
}

fn parse(body: Value) -> Result<Option<StructuredOutput>, ApiError> {
    read(&Fields::from(body.as_object().unwrap().clone()))
}

#[test]
fn all_schema_fields_give_the_same_grammar() {
    let schema = json!({"type": "object", "properties": {"a": {"type": "integer"}}});
    let form = Form::Json(schema.clone());
    for body in [
        json!({"response_format": {"type": "json_schema", "json_schema": {"name": "n", "strict": true, "schema": schema}}}),
        json!({"response_format": {"type": "json_object", "schema": schema}}),
        json!({"structured_outputs": {"json": schema, "regex": null}}),
        json!({"guided_json": schema.to_string()}),
        json!({"json_schema": schema, "grammar": ""}),
    ] {
        assert_eq!(parse(body.clone()).unwrap().unwrap().form, form, "{body}");
    }
}

#[test]
fn only_unbounded_integers_get_default_bounds() {
    let rule = json_rule(&json!({"properties": {
        "a": {"type": "integer"}, "b": {"type": "integer", "minimum": 1}, "c": {"const": {"type": "integer"}},
    }}));
    let schema: Value = serde_json::from_str(rule.strip_prefix("%json ").unwrap()).unwrap();
    let max = 9_007_199_254_740_991i64;
    assert_eq!(schema["properties"]["a"], json!({"type": "integer", "minimum": -max, "maximum": max}));
    assert_eq!(schema["properties"]["b"], json!({"type": "integer", "minimum": 1}));
    assert_eq!(schema["properties"]["c"], json!({"const": {"type": "integer"}}));
}

#[test]
fn a_property_may_be_named_like_a_keyword() {
    let inner = json!({"type": "object", "properties": {}, "title": "inner"});
    let rule = json_rule(&json!({"properties": {"default": inner, "enum": inner, "format": inner, "title": inner}}));
    assert_eq!((rule.matches("\"additionalProperties\":false").count(), rule.contains("inner")), (4, false));
}

#[test]
fn objects_forbid_additional_properties_by_default() {
    let closed = |schema: Value| {
        let rule = json_rule(&schema);
        let schema: Value = serde_json::from_str(rule.strip_prefix("%json ").unwrap()).unwrap();
        schema.to_string().matches("\"additionalProperties\":false").count()
    };
    let object = json!({"type": "object", "properties": {"a": {"type": "null"}}});
    assert_eq!(closed(object.clone()), 1);
    assert_eq!(closed(json!({"type": "array", "items": {"anyOf": [object, {"type": "null"}]}})), 1);
    assert_eq!(closed(json!({"type": "object"})), 0);
    assert_eq!(closed(json!({"type": "object", "properties": {}, "additionalProperties": true})), 0);
    assert_eq!(closed(json!({"allOf": [object, object]})), 0, "allOf branches must stay open");
    assert_eq!(closed(json!({"type": "object", "properties": {}, "anyOf": [object]})), 0);
}

#[test]
fn choices_regexes_and_grammars_become_rules() {
    for (body, rules) in [
        (json!({"guided_choice": ["yes", "\"no\""]}), "form: CHOICE\nCHOICE: \"yes\"|\"\\\"no\\\"\"\n"),
        (json!({"structured_outputs": {"choice": ["a"]}}), "form: CHOICE\nCHOICE: \"a\"\n"),
        (json!({"guided_regex": "a/\\d\n"}), "form: /a\\/[0-9]\\n/\n"),
        (json!({"grammar": "root ::= \"a\""}), "form: G0\nG0: \"a\"\n"),
        (json!({"guided_grammar": "start: \"a\""}), "form: %lark {\nstart: \"a\"\n}\n"),
    ] {
        assert_eq!(parse(body.clone()).unwrap().unwrap().rules(&ParserConfig::default()).unwrap(), rules, "{body}");
    }
    for body in [json!({}), json!({"response_format": {"type": "text"}}), json!({"structured_outputs": {}})] {
        assert_eq!(parse(body).unwrap(), None);
    }
}

#[test]
fn invalid_constraints_name_their_field() {
    for (body, param) in [
        (json!({"response_format": {"type": "json_schema"}}), "response_format.json_schema"),
        (
            json!({"response_format": {"type": "json_schema", "json_schema": {"name": "n"}}}),
            "response_format.json_schema.schema",
        ),
        (json!({"response_format": {"type": "xml"}}), "response_format"),
        (json!({"response_format": {}}), "response_format.type"),
        (json!({"structured_outputs": {"structural_tag": "x"}}), "structured_outputs.structural_tag"),
        (json!({"structured_outputs": {"json_object": true, "regex": "a"}}), "structured_outputs"),
        (json!({"guided_choice": []}), "guided_choice"),
        (json!({"guided_choice": [1]}), "guided_choice"),
        (json!({"guided_json": "{"}), "guided_json"),
        (json!({"guided_json": 3}), "guided_json"),
        (json!({"guided_regex": "a", "response_format": {"type": "json_object"}}), "guided_regex"),
    ] {
        assert_eq!(parse(body.clone()).unwrap_err().param.as_deref(), Some(param), "{body}");
    }
}

#[test]
fn errors_of_a_grammar_name_its_field_and_quote_little() {
    let (text, long) = (toy_text(), "x".repeat(9000));
    for (field, value, expected) in [
        ("grammar", json!(format!("root ::= {long}")), "undefined rule"),
        ("regex", json!(format!("{long}(")), "unclosed group"),
        ("json_schema", json!({"$ref": format!("#/{long}")}), "does not exist"),
        ("json_schema", json!({"description": "x".repeat(MAX_SOURCE)}), "more than 4194304 bytes"),
        ("response_format", json!({"type": long}), "use text"),
    ] {
        let error = compile_structured_output(Map::from_iter([(field.into(), value)]), &text).unwrap_err();
        assert_eq!((error.status.as_u16(), error.param.as_deref()), (400, Some(field)));
        assert!(error.message.contains(expected) && error.message.len() < 500, "{}", error.message);
    }
}

#[test]
fn tools_that_differ_in_the_order_of_properties_have_their_own_cached_grammars() {
    let text = toy_text();
    let [first, second] = [json!({"a": {}, "b": {}}), json!({"b": {}, "a": {}})].map(|properties| {
        let tool = Tool { name: "f".into(), parameters: json!({"properties": properties}), strict: true, input: None };
        let config =
            ParserConfig { call_format: Some(ToolCallFormat::Hermes), tools: [tool].into(), ..ParserConfig::default() };
        compile("tools", None, &config, &text, Salt::NONE).unwrap()
    });
    assert_ne!(first, second);
}

use distkv_model::synth::write_tokenizer;
use distkv_node::text::ModelText;
use distkv_text::constraint::MAX_SOURCE;
use distkv_text::structured_output::GrammarCompiler;
use distkv_text::tokenizer::Tokenizer;
use serde_json::{Value, json};

use super::*;

const EOS: u32 = 257;

fn toy_text() -> ModelText {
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
fn choices_regexes_and_grammars_become_rules() {
    for (body, rules) in [
        (json!({"guided_choice": ["yes", "\"no\""]}), "form: CHOICE\nCHOICE: \"yes\"|\"\\\"no\\\"\"\n"),
        (json!({"structured_outputs": {"choice": ["a"]}}), "form: CHOICE\nCHOICE: \"a\"\n"),
        (json!({"guided_regex": "a/\\d\n"}), "form: /a\\/[0-9]\\n/\n"),
        (json!({"grammar": "root ::= \"a\""}), "form: G0\nG0: \"a\"\n"),
        (json!({"guided_grammar": "start: \"a\""}), "form: %lark {\nstart: \"a\"\n}\n"),
    ] {
        assert_eq!(
            parse(body.clone()).unwrap().unwrap().form.rules(&ParserConfig::default()).unwrap(),
            rules,
            "{body}"
        );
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
    let text = toy_text();
    let long = "x".repeat(9000);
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
fn the_values_of_a_schema_in_a_string_count_toward_the_limit() {
    let schema = format!(r#"{{"enum":[{}0]}}"#, "0,".repeat(500_000));
    for body in [json!({"guided_json": schema}), json!({"structured_outputs": {"json": schema}})] {
        assert!(parse(body).unwrap_err().message.contains("the limit is 500000"));
    }
}

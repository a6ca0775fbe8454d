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
        Recipe::Parts(None, config).compile(&text, Salt::NONE).unwrap()
    });
    assert_ne!(first, second);
}

/// Whether the structured output that `field` asks for allows `output`.
fn allows(text: &ModelText, field: &str, value: &Value, output: &str) -> bool {
    let constraint = compile_structured_output(Map::from_iter([(field.into(), value.clone())]), text);
    let mut matcher = constraint.unwrap().unwrap().matcher().unwrap();
    let mut follows = |token| matcher.next_token_mask().unwrap().allows(token) && matcher.accept(token).is_ok();
    output.bytes().all(|byte| follows(byte.into())) && matcher.next_token_mask().unwrap().allows(EOS)
}

#[test]
fn a_referenced_base_can_be_extended() {
    let (text, base) = (toy_text(), json!({"$ref": "#/$defs/alias"}));
    let named = json!({"type": "object", "properties": {"name": {"type": "null"}}, "required": ["name"]});
    let aged = json!({"properties": {"age": {"type": "integer"}}, "required": ["age"]});
    for (mut schema, is_open) in [
        (json!({"allOf": [base, aged]}), true),
        (json!({"$ref": "#/$defs/named", "properties": aged["properties"]}), true),
        (json!({"anyOf": [base], "properties": aged["properties"]}), true),
        (json!({"type": "object", "properties": named["properties"], "required": ["name", "age"]}), true),
        (json!({"allOf": [base]}), false),
        (base.clone(), false),
    ] {
        schema["$defs"] = json!({"named": named, "alias": {"anyOf": [{"$ref": "#/$defs/named"}]}});
        let orders = [r#"{"name":null,"age":7}"#, r#"{"age":7,"name":null}"#];
        assert_eq!(orders.iter().any(|it| allows(&text, "json_schema", &schema, it)), is_open, "{schema}");
        assert!(!allows(&text, "json_schema", &schema, r#"{"age":7}"#), "{schema}");
    }
}

#[test]
fn the_bounds_of_machine_types_and_keywords_that_are_off_compile() {
    let text = toy_text();
    for (schema, valid, invalid) in [
        (json!({"type": "integer", "minimum": i64::MIN, "maximum": i64::MAX}), "-9000000000000000001", "1.5"),
        (json!({"type": "number", "minimum": 0, "maximum": f32::MAX}), "1.5", "-1"),
        (json!({"type": "number", "exclusiveMinimum": f64::MIN, "exclusiveMaximum": 2}), "-1.5", "2"),
        (json!({"type": "array", "uniqueItems": false}), "[1,1]", "1"),
    ] {
        assert_eq!([valid, invalid].map(|it| allows(&text, "json_schema", &schema, it)), [true, false], "{schema}");
    }
}

#[test]
fn a_word_of_a_gbnf_grammar_may_begin_like_a_keyword() {
    let (text, grammar) = (toy_text(), json!(r#"root ::= "not " root | [a-z]+ "!"{0,0}"#));
    let allowed = ["note", "no", "not note", "not ", "note!"].map(|it| allows(&text, "grammar", &grammar, it));
    assert_eq!(allowed, [true, true, true, false, false]);
}

#[test]
fn the_values_of_a_schema_in_a_string_count_toward_the_limit() {
    let schema = format!(r#"{{"enum":[{}0]}}"#, "0,".repeat(500_000));
    for body in [json!({"guided_json": schema}), json!({"structured_outputs": {"json": schema}})] {
        assert!(parse(body).unwrap_err().message.contains("the limit is 500000"));
    }
}

#[tokio::test]
async fn only_a_grammar_that_is_not_cached_waits_for_a_turn() {
    let text: Arc<dyn TextModel> = Arc::new(toy_text());
    let get = |grammar| Recipe::Text(Constraint::from_text(grammar)).constraint(text.clone(), Salt::NONE);
    get("start: /a/").await.unwrap().unwrap();
    let turns = TURNS.acquire_many(TURNS.available_permits() as u32).await;
    let mut new = Box::pin(get("start: /b/"));
    tokio::select! {
        biased;
        _ = &mut new => panic!("compiled without a turn"),
        cached = get("start: /a/") => assert!(cached.unwrap().is_ok()),
    }
    assert!(text.cached_grammar(GrammarSource::Text("start: /b/"), Salt::NONE).is_none());
    drop(turns);
    new.await.unwrap().unwrap();
}

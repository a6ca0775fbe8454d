use serde_json::{Value, json};

use super::*;

fn parse(body: Value) -> Result<Option<StructuredOutput>, ApiError> {
    read(&Fields::from(body.as_object().unwrap().clone()))
}

#[test]
fn all_schema_fields_give_the_same_grammar() {
    let schema = json!({"type": "object", "properties": {"a": {"type": "integer"}}});
    let rules = StructuredOutput::json("x", &schema).rules;
    for body in [
        json!({"response_format": {"type": "json_schema", "json_schema": {"name": "n", "strict": true, "schema": schema}}}),
        json!({"response_format": {"type": "json_object", "schema": schema}}),
        json!({"structured_outputs": {"json": schema, "regex": null}}),
        json!({"guided_json": schema.to_string()}),
        json!({"json_schema": schema, "grammar": ""}),
    ] {
        assert_eq!(parse(body.clone()).unwrap().unwrap().rules, rules, "{body}");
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
        (json!({"guided_choice": ["yes", "\"no\""]}), "form: \"yes\" | \"\\\"no\\\"\"\n"),
        (json!({"structured_outputs": {"choice": ["a"]}}), "form: \"a\"\n"),
        (json!({"guided_regex": "a/\\d\n"}), "form: /a\\/[0-9]\\n/\n"),
        (json!({"grammar": "root ::= \"a\""}), "\nform : \"a\" \n"),
        (json!({"guided_grammar": "start: \"a\""}), "form: %lark {\nstart: \"a\"\n}\n"),
    ] {
        assert_eq!(parse(body.clone()).unwrap().unwrap().rules, rules, "{body}");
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
        (json!({"grammar": "root ::= b"}), "grammar"),
        (json!({"guided_regex": "a", "response_format": {"type": "json_object"}}), "guided_regex"),
    ] {
        assert_eq!(parse(body.clone()).unwrap_err().param.as_deref(), Some(param), "{body}");
    }
}

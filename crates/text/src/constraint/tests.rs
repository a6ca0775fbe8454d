use distkv_kv::name::Salt;
use serde_json::json;

use super::*;
use crate::parser::ToolCallFormat;
use crate::structured_output::{Constraint, GrammarCompiler};
use crate::toy;

fn compile(compiler: &GrammarCompiler, form: Option<&Form>, config: &ParserConfig) -> Constraint {
    derive(form, config, &|_| None, |source| compiler.compile(source, Salt::NONE)).unwrap()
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
fn tools_that_differ_in_the_order_of_properties_have_their_own_cached_grammars() {
    let compiler = toy::open(None).1;
    let [first, second] = [json!({"a": {}, "b": {}}), json!({"b": {}, "a": {}})].map(|properties| {
        let tool = Tool { name: "f".into(), parameters: json!({"properties": properties}), strict: true, input: None };
        let config =
            ParserConfig { call_format: Some(ToolCallFormat::Hermes), tools: [tool].into(), ..ParserConfig::default() };
        compile(&compiler, None, &config)
    });
    assert_ne!(first, second);
}

/// Whether `form` allows `output`.
fn allows(compiler: &GrammarCompiler, form: &Form, output: &str) -> bool {
    let mut matcher = compile(compiler, Some(form), &ParserConfig::default()).matcher().unwrap();
    let mut follows = |token| matcher.next_token_mask().unwrap().allows(token) && matcher.accept(token).is_ok();
    output.bytes().all(|byte| follows(byte.into())) && matcher.next_token_mask().unwrap().allows(toy::EOS)
}

#[test]
fn a_referenced_base_can_be_extended() {
    let compiler = toy::open(None).1;
    let base = json!({"$ref": "#/$defs/alias"});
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
        assert_eq!(orders.iter().any(|it| allows(&compiler, &Form::Json(schema.clone()), it)), is_open, "{schema}");
        assert!(!allows(&compiler, &Form::Json(schema.clone()), r#"{"age":7}"#), "{schema}");
    }
}

#[test]
fn the_bounds_of_machine_types_and_keywords_that_are_off_compile() {
    let compiler = toy::open(None).1;
    for (schema, valid, invalid) in [
        (json!({"type": "integer", "minimum": i64::MIN, "maximum": i64::MAX}), "-9000000000000000001", "1.5"),
        (json!({"type": "number", "minimum": 0, "maximum": f32::MAX}), "1.5", "-1"),
        (json!({"type": "number", "exclusiveMinimum": f64::MIN, "exclusiveMaximum": 2}), "-1.5", "2"),
        (json!({"type": "array", "uniqueItems": false}), "[1,1]", "1"),
    ] {
        assert_eq!(
            [valid, invalid].map(|it| allows(&compiler, &Form::Json(schema.clone()), it)),
            [true, false],
            "{schema}"
        );
    }
}

#[test]
fn a_word_of_a_gbnf_grammar_may_begin_like_a_keyword() {
    let compiler = toy::open(None).1;
    let grammar = Form::Grammar(r#"root ::= "not " root | [a-z]+ "!"{0,0}"#.into());
    let allowed = ["note", "no", "not note", "not ", "note!"].map(|it| allows(&compiler, &grammar, it));
    assert_eq!(allowed, [true, true, true, false, false]);
}

#[test]
fn fixed_whitespace_leaves_one_way_to_write_a_value() {
    let compiler = toy::open(None).1;
    let mut schema = json!({"type": "object"});
    let outputs = [r#"{"a": [1, 2]}"#, r#"{"a":[1,2]}"#, "{\n \"a\": 1}"];
    assert_eq!(outputs.map(|it| allows(&compiler, &Form::Json(schema.clone()), it)), [true; 3]);
    crate::lark::fix_whitespace(&mut schema);
    assert_eq!(outputs.map(|it| allows(&compiler, &Form::Json(schema.clone()), it)), [true, false, false]);
}

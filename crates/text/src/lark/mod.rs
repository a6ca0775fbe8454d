//! Writes rules in Lark, the syntax that the [compiler](crate::structured_output) takes.

pub(crate) mod gbnf;
mod patterns;
pub mod quoted;
pub(crate) mod schema;
pub(crate) mod strings;
mod unions;

use serde_json::{Value, json};

use crate::structured_output::ALL_JSON_ESCAPES;

/// The right-hand side of a rule for JSON that matches `schema`. Whitespace is limited to one space or an indented
/// newline, because a small model could emit spaces forever.
pub fn json_rule(schema: &Value) -> String {
    const SPACE: &str = r"\x20|\x0A[\x20\x09]{0,32}";
    let mut schema = schema::rewritten(schema);
    schema::prepare(&mut schema);
    if let Value::Object(schema) = &mut schema
        && let Value::Object(options) =
            schema.entry("x-guidance").or_insert_with(|| json!({"whitespace_pattern": SPACE}))
    {
        // Otherwise `\u00` could only continue as a control character, whichever letter the model meant.
        options.entry(ALL_JSON_ESCAPES).or_insert(true.into());
    }
    format!("%json {schema}")
}

/// Makes the JSON of `schema` a single line, with one space after each comma and colon and none elsewhere.
pub fn fix_whitespace(schema: &mut Value) {
    if let Value::Object(schema) = schema {
        let options = json!({"whitespace_flexible": false, "item_separator": ", ", "key_separator": ": "});
        schema.insert("x-guidance".into(), options);
    }
}

/// Quotes `text` as a Lark string literal.
pub fn literal(text: &str) -> String {
    Value::from(text).to_string()
}

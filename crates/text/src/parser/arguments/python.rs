//! Pythonic tool calls: `[f(a=1, b='x'), g()]`.

use serde_json::{Map, Number, Value};

use super::{Head, MAX_DEPTH};

/// Parses a list of calls and returns it with its length in bytes; `None` if it is incomplete or invalid.
pub(in super::super) fn parse_calls(text: &str) -> Option<(Vec<(String, Value)>, usize)> {
    let mut cursor = Cursor(text);
    cursor.take("[")?;
    let mut calls = Vec::new();
    while cursor.take("]").is_none() {
        calls.push(cursor.call()?);
        cursor.separator("]")?;
    }
    (!calls.is_empty()).then_some((calls, text.len() - cursor.0.len()))
}

/// True if no continuation of `text` can be a list of calls.
pub(in super::super) fn cannot_be_call(text: &str) -> bool {
    let mut cursor = Cursor(text);
    if cursor.take("[").is_none() || cursor.0.trim_start().is_empty() {
        return !text.trim_start().is_empty() && !text.trim_start().starts_with('[');
    }
    cursor.cannot_be_call()
}

/// Parses one call without brackets.
pub(in super::super) fn parse_call(text: &str) -> Head {
    let mut cursor = Cursor(text);
    match cursor.call() {
        Some(call) => Head::Complete { call, len: text.len() - cursor.0.len() },
        None if !text.trim_start().is_empty() && Cursor(text).cannot_be_call() => Head::Invalid,
        None => Head::Incomplete,
    }
}

struct Cursor<'a>(&'a str);

impl<'a> Cursor<'a> {
    fn take(&mut self, token: &str) -> Option<()> {
        self.0 = self.0.trim_start().strip_prefix(token)?;
        Some(())
    }

    fn call(&mut self) -> Option<(String, Value)> {
        let name = self.name()?.to_owned();
        self.take("(")?;
        let mut arguments = Map::new();
        while self.take(")").is_none() {
            let argument = self.name()?.to_owned();
            self.take("=")?;
            arguments.insert(argument, self.value(MAX_DEPTH)?);
            self.separator(")")?;
        }
        Some((name, arguments.into()))
    }

    /// True if the text, which is not blank, does not start with a name and a parenthesis or a prefix of them.
    fn cannot_be_call(&mut self) -> bool {
        self.name().is_none() || !self.0.trim_start().is_empty() && self.take("(").is_none()
    }

    /// Consumes a comma, or succeeds without one if `end` is next.
    fn separator(&mut self, end: &str) -> Option<()> {
        if self.take(",").is_some() || self.0.trim_start().starts_with(end) { Some(()) } else { None }
    }

    fn name(&mut self) -> Option<&'a str> {
        let text = self.0.trim_start();
        let end = text.find(|c: char| !(c.is_alphanumeric() || ['_', '.', '-'].contains(&c))).unwrap_or(text.len());
        self.0 = &text[end..];
        (end > 0).then_some(&text[..end])
    }

    /// Parses a value nested at most `depth` levels deep.
    fn value(&mut self, depth: usize) -> Option<Value> {
        let depth = depth.checked_sub(1)?;
        self.0 = self.0.trim_start();
        match self.0.chars().next()? {
            quote @ ('"' | '\'') => self.text(quote).map(Value::String),
            '[' | '(' => {
                let end = if self.0.starts_with('[') { "]" } else { ")" };
                self.0 = &self.0[1..];
                let mut items = Vec::new();
                while self.take(end).is_none() {
                    items.push(self.value(depth)?);
                    self.separator(end)?;
                }
                Some(items.into())
            }
            '{' => {
                self.take("{")?;
                let mut map = Map::new();
                while self.take("}").is_none() {
                    let key = match self.value(depth)? {
                        Value::String(key) => key,
                        other => other.to_string(),
                    };
                    self.take(":")?;
                    map.insert(key, self.value(depth)?);
                    self.separator("}")?;
                }
                Some(map.into())
            }
            _ => {
                let end = self.0.find(|c: char| !(c.is_alphanumeric() || ['_', '.', '-', '+'].contains(&c)))?;
                let (word, rest) = self.0.split_at(end);
                self.0 = rest;
                match word {
                    "True" | "true" => Some(Value::Bool(true)),
                    "False" | "false" => Some(Value::Bool(false)),
                    "None" | "null" => Some(Value::Null),
                    _ => word
                        .parse::<i64>()
                        .map(Value::from)
                        .ok()
                        .or_else(|| word.parse::<f64>().ok().and_then(Number::from_f64).map(Value::Number)),
                }
            }
        }
    }

    fn text(&mut self, quote: char) -> Option<String> {
        let mut out = String::new();
        let mut chars = self.0.char_indices().skip(1);
        while let Some((at, c)) = chars.next() {
            match c {
                c if c == quote => {
                    self.0 = &self.0[at + 1..];
                    return Some(out);
                }
                '\\' => match chars.next()?.1 {
                    'n' => out.push('\n'),
                    't' => out.push('\t'),
                    'r' => out.push('\r'),
                    'u' => {
                        let hex: String = chars.by_ref().take(4).map(|(_, c)| c).collect();
                        out.push(char::from_u32(u32::from_str_radix(&hex, 16).ok()?)?);
                    }
                    other => out.push(other),
                },
                c => out.push(c),
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unbounded_nesting_is_rejected() {
        assert_eq!(parse_calls(&format!("[f(a={}", "[".repeat(1_000_000))), None);
    }

    #[test]
    fn parses_python_literals() {
        let text = r#"[a.f(x=1, y='it\'s', z=[1.5, True, None], w={"k": (1,)}), g()] rest"#;
        let arguments = json!({"x": 1, "y": "it's", "z": [1.5, true, null], "w": {"k": [1]}});
        let (found, len) = parse_calls(text).unwrap();
        assert_eq!(found, [("a.f".to_owned(), arguments), ("g".to_owned(), json!({}))]);
        assert_eq!(&text[len..], " rest");
        for end in 0..len {
            assert_eq!(parse_calls(&text[..end]), None);
            assert!(!cannot_be_call(&text[..end]), "{}", &text[..end]);
        }
        for text in ["[1, 2]", "[\"a\"]", "[see below]", "x"] {
            assert!(cannot_be_call(text), "{text}");
        }
    }
}

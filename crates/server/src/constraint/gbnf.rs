//! Converts llama.cpp's GBNF grammars to Lark.

use std::collections::HashMap;
use std::fmt::Write as _;

use distkv_error::Problem;

use super::literal;

#[derive(Clone, Debug, PartialEq)]
enum Token {
    Name(String),
    Define,
    /// A literal, character class or operator, already in Lark syntax.
    Part(String),
}

/// Converts `grammar`, renaming its `root` rule to `form`.
pub(super) fn to_lark(grammar: &str) -> Result<String, Problem> {
    let tokens = tokenize(grammar)?;
    let mut names = HashMap::from([("root", "form".to_owned())]);
    let defined = tokens.windows(2).filter_map(|pair| match pair {
        [Token::Name(name), Token::Define] => Some(name.as_str()),
        _ => None,
    });
    for (i, name) in defined.enumerate() {
        // Rules are renamed because Lark, unlike GBNF, gives names meaning (upper case is a terminal).
        names.entry(name).or_insert_with(|| format!("rule-{i}"));
    }
    let mut out = String::new();
    for (i, token) in tokens.iter().enumerate() {
        match token {
            Token::Name(name) => {
                let known = names
                    .get(name.as_str())
                    .ok_or_else(|| format!("the grammar refers to the undefined rule {name:?}"))?;
                if tokens.get(i + 1) == Some(&Token::Define) {
                    out.push('\n');
                }
                out.push_str(known);
            }
            Token::Define => out.push(':'),
            Token::Part(part) => out.push_str(part),
        }
        out.push(' ');
    }
    if !out.contains("\nform :") {
        return Err("the grammar has no rule \"root\"".into());
    }
    out.push('\n');
    Ok(out)
}

fn tokenize(grammar: &str) -> Result<Vec<Token>, Problem> {
    let mut tokens = Vec::new();
    let mut rest = grammar;
    while let Some(c) = rest.chars().next() {
        let after = &rest[c.len_utf8()..];
        rest = match c {
            c if c.is_whitespace() => after,
            '#' => after.find('\n').map_or("", |end| &after[end..]),
            '"' => {
                let (text, after) = read_until(after, '"')?;
                let text: String = text.into_iter().map(|(c, _)| c).collect();
                tokens.push(Token::Part(literal(&text)));
                after
            }
            '[' => {
                let (class, after) = class(after)?;
                tokens.push(Token::Part(class));
                after
            }
            '.' => {
                tokens.push(Token::Part("/(?s:.)/".into()));
                after
            }
            '(' | ')' | '|' | '*' | '+' | '?' => {
                tokens.push(Token::Part(c.into()));
                after
            }
            '{' => {
                let end = after.find('}').ok_or("a repetition count is missing its closing }")?;
                tokens.push(Token::Part(format!("{{{}}}", &after[..end])));
                &after[end + 1..]
            }
            ':' => {
                tokens.push(Token::Define);
                rest.strip_prefix("::=").ok_or("expected ::=")?
            }
            c if c.is_ascii_alphanumeric() || c == '_' => {
                let end = rest.find(|c: char| !(c.is_ascii_alphanumeric() || c == '-' || c == '_'));
                let (name, after) = rest.split_at(end.unwrap_or(rest.len()));
                tokens.push(Token::Name(name.to_owned()));
                after
            }
            c => return Err(Problem(format!("the grammar has an unexpected character {c:?}"))),
        };
    }
    Ok(tokens)
}

/// Characters, each with whether it was escaped.
type Characters = Vec<(char, bool)>;

/// Unescapes characters up to the delimiter `end`; also returns the remaining input.
fn read_until(from: &str, end: char) -> Result<(Characters, &str), Problem> {
    let mut out = Vec::new();
    let mut chars = from.char_indices();
    while let Some((at, c)) = chars.next() {
        if c == end {
            return Ok((out, &from[at + c.len_utf8()..]));
        }
        if c != '\\' {
            out.push((c, false));
            continue;
        }
        let (_, kind) = chars.next().ok_or("the grammar ends in an incomplete escape")?;
        let digits = match kind {
            'x' => 2,
            'u' => 4,
            'U' => 8,
            _ => 0,
        };
        let c = match kind {
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            _ if digits > 0 => {
                let hex: String = chars.by_ref().take(digits).map(|(_, c)| c).collect();
                let code = u32::from_str_radix(&hex, 16).ok().filter(|_| hex.len() == digits);
                code.and_then(char::from_u32)
                    .ok_or_else(|| format!("the grammar has an invalid escape \\{kind}{hex}"))?
            }
            other => other,
        };
        out.push((c, true));
    }
    Err(Problem(format!("a literal or character class is missing its closing {end}")))
}

/// Converts a character class to a regular expression.
fn class(from: &str) -> Result<(String, &str), Problem> {
    let (mut chars, after) = read_until(from, ']')?;
    let mut out = String::from("/[");
    if chars.first() == Some(&('^', false)) {
        chars.remove(0);
        out.push('^');
    }
    if chars.is_empty() {
        return Err("the grammar has an empty character class".into());
    }
    let last = chars.len() - 1;
    for (i, (c, escaped)) in chars.into_iter().enumerate() {
        if c == '-' && !escaped && i > 0 && i < last {
            out.push('-');
        } else {
            // Writing to a String cannot fail.
            let _ = write!(out, "\\x{{{:x}}}", u32::from(c));
        }
    }
    out.push_str("]/");
    Ok((out, after))
}

#[cfg(test)]
mod tests {
    use super::to_lark;

    #[test]
    fn converts_rules_classes_and_repetitions() {
        let grammar = "root ::= Item (\", \" Item){0,2} # a list\nItem ::= [^\\\"a-z\\]]+ |\n  \"a\\nb\" .";
        let expected = "\nform : rule-1 ( \", \" rule-1 ) {0,2} \nrule-1 : /[^\\x{22}\\x{61}-\\x{7a}\\x{5d}]/ + | \"a\\nb\" /(?s:.)/ \n";
        assert_eq!(to_lark(grammar).unwrap(), expected);
    }

    #[test]
    fn invalid_grammars_report_the_cause() {
        for (grammar, error) in [
            ("a ::= \"x\"", "the grammar has no rule \"root\""),
            ("root ::= b", "the grammar refers to the undefined rule \"b\""),
            ("root ::= \"x", "a literal or character class is missing its closing \""),
            ("root ::= [", "a literal or character class is missing its closing ]"),
            ("root ::= []", "the grammar has an empty character class"),
            ("root ::= \"\\xzz\"", "the grammar has an invalid escape \\xzz"),
            ("root := \"x\"", "expected ::="),
            ("root ::= \"x\" ;", "the grammar has an unexpected character ';'"),
        ] {
            assert_eq!(to_lark(grammar).unwrap_err(), error.into(), "{grammar}");
        }
    }
}

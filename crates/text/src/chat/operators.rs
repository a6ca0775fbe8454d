//! Rewrites two operators to filters before parsing, because minijinja differs from Jinja2: `~` must stringify its
//! operands as Python does, and `%` after a string literal must format it.

use std::borrow::Cow;

/// Filter that concatenates a list's items, stringified as in Python.
pub(super) const JOIN: &str = "python_join";
/// Filter for printf-style formatting; its arguments are the values.
pub(super) const FORMAT: &str = "python_fill";

/// Returns `template` with the `~` and string `%` operators replaced by filters.
pub(super) fn as_filters(template: &str) -> Cow<'_, str> {
    if !template.contains(['~', '%']) {
        return template.into();
    }
    let mut out = String::with_capacity(template.len() + 64);
    let mut rest = template;
    while let Some(start) = rest.find('{') {
        let (text, tag) = rest.split_at(start);
        out.push_str(text);
        let end = match tag.as_bytes().get(1) {
            Some(b'#') => tag.find("#}").map(|end| end + 2),
            Some(b'{') => tag_end(tag, "}}"),
            Some(b'%') => tag_end(tag, "%}"),
            _ => Some(1),
        };
        let Some(end) = end else {
            // Unterminated tag; minijinja will report it.
            rest = tag;
            break;
        };
        let (tag, after) = tag.split_at(end);
        rest = after;
        let code = matches!(tag.as_bytes().get(1), Some(b'{' | b'%'));
        if !code {
            out.push_str(tag);
            continue;
        }
        // A `-` or `+` at either end of a Jinja tag is whitespace control.
        let inner = &tag[2..tag.len() - 2];
        let begin = usize::from(inner.starts_with(['-', '+']));
        let end = inner.len() - usize::from(inner.len() > begin && inner.ends_with(['-', '+']));
        out.push_str(&tag[..2 + begin]);
        out.push_str(&rewrite(&inner[begin..end]));
        out.push_str(&tag[2 + end..]);
        if inner.trim_matches(['-', '+']).trim() == "raw" {
            let end = rest.find("endraw").unwrap_or(rest.len());
            out.push_str(&rest[..end]);
            rest = &rest[end..];
        }
    }
    out.push_str(rest);
    out.into()
}

/// Returns the offset just past the first delimiter `end` in `tag` that is outside string literals.
fn tag_end(tag: &str, end: &str) -> Option<usize> {
    let mut at = 2;
    while at < tag.len() {
        let rest = &tag[at..];
        if rest.starts_with(end) {
            return Some(at + end.len());
        }
        at += token(rest).len();
    }
    None
}

/// Returns the first token of `code`: a string literal, word, run of whitespace or operator.
fn token(code: &str) -> &str {
    let first = code.chars().next().unwrap_or(' ');
    let len = match first {
        '"' | '\'' => {
            let mut escaped = true;
            let end = code.char_indices().find(|(_, c)| {
                let ends = *c == first && !escaped;
                escaped = *c == '\\' && !escaped;
                ends
            });
            end.map(|(at, c)| at + c.len_utf8())
        }
        c if c.is_alphanumeric() || c == '_' => code.find(|c: char| !(c.is_alphanumeric() || c == '_')),
        c if c.is_whitespace() => code.find(|c: char| !c.is_whitespace()),
        _ if ["**", "//", "==", "!=", "<=", ">="].iter().any(|sign| code.starts_with(sign)) => Some(2),
        c => Some(c.len_utf8()),
    };
    &code[..len.unwrap_or(code.len())]
}

/// Rewrites `~` and string `%` in a Jinja expression or statement, innermost brackets first.
fn rewrite(code: &str) -> String {
    if !code.contains(['~', '%']) {
        return code.to_owned();
    }
    let mut items: Vec<String> = Vec::new();
    let mut at = 0;
    while at < code.len() {
        let first = token(&code[at..]);
        at += first.len();
        if !["(", "[", "{"].contains(&first) {
            items.push(first.to_owned());
            continue;
        }
        let from = at;
        let mut depth = 1;
        while at < code.len() {
            let next = token(&code[at..]);
            depth += i32::from(["(", "[", "{"].contains(&next)) - i32::from([")", "]", "}"].contains(&next));
            if depth == 0 {
                break;
            }
            at += next.len();
        }
        let inner = rewrite(&code[from..at]);
        let last = code[at..].chars().next().map_or("", |c| &code[at..at + c.len_utf8()]);
        at += last.len();
        items.push(format!("{first}{inner}{last}"));
    }
    // Split at the tokens that have lower precedence than `~`.
    let mut out = String::new();
    let mut part: Vec<&str> = Vec::new();
    for (i, item) in items.iter().enumerate() {
        let before = items[..i].iter().rev().find(|item| !item.trim().is_empty()).map(String::as_str);
        if is_boundary(item, before) {
            out.push_str(&rewrite_concat(&part));
            out.push_str(item);
            part.clear();
        } else {
            part.push(item);
        }
    }
    out + &rewrite_concat(&part)
}

fn is_boundary(item: &str, before: Option<&str>) -> bool {
    match item {
        "and" | "or" | "if" | "else" | "elif" | "set" | "for" | "print" | "do" | "include" | "," | "=" | ":" | "+"
        | "==" | "!=" | "<" | ">" | "<=" | ">=" => true,
        // After `is`, these keywords name a Jinja test, not an operator: `x is not none`, `x is in y`.
        "not" | "in" => before != Some("is"),
        // After another operator, or at the start, `-` is unary.
        "-" => before.is_some_and(|before| !["~", "*", "/", "//", "%", "**"].contains(&before)),
        _ => false,
    }
}

/// Rewrites `a ~ b` in `part` to a filter.
fn rewrite_concat(part: &[&str]) -> String {
    let sides: Vec<String> = part.split(|item| *item == "~").map(rewrite_format).collect();
    match sides.as_slice() {
        [one] => one.clone(),
        sides => {
            let whole = sides.concat();
            let space = &whole[..whole.len() - whole.trim_start().len()];
            let after = &whole[whole.trim_end().len()..];
            let sides: Vec<&str> = sides.iter().map(|side| side.trim()).collect();
            format!("{space}([{}]|{JOIN}){after}", sides.join(", "))
        }
    }
}

/// Rewrites `'text' % value` to a filter. After anything but a string literal, `%` is the modulo operator.
fn rewrite_format(side: &[&str]) -> String {
    let at = side.iter().position(|item| *item == "%");
    let is_string_literal = |items: &[&str]| {
        let mut items = items.iter().filter(|item| !item.trim().is_empty());
        items.next().is_some_and(|item| item.starts_with(['"', '\''])) && items.next().is_none()
    };
    match at.map(|at| (&side[..at], &side[at + 1..])) {
        Some((text, values)) if is_string_literal(text) => {
            let text = text.concat();
            let values = values.concat();
            let bare = values.trim();
            let tuple = bare.strip_prefix('(').and_then(|bare| bare.strip_suffix(')'));
            let values = tuple.filter(|inner| inner.contains(',')).unwrap_or(bare);
            let space = &text[..text.len() - text.trim_start().len()];
            let whole = side.concat();
            let after = &whole[whole.trim_end().len()..];
            format!("{space}({}|{FORMAT}({values})){after}", text.trim())
        }
        _ => side.concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::as_filters;

    #[test]
    fn rewriting_respects_precedence() {
        for (template, expected) in [
            ("{{ a ~ b.c|upper ~ '~' }}", "{{ ([a, b.c|upper, '~']|python_join) }}"),
            ("{{- a + b ~ c == d -}}", "{{- a + ([b, c]|python_join) == d -}}"),
            ("{% set x = f(a ~ 1) ~ -1 %} ~ %", "{% set x = ([f(([a, 1]|python_join)), -1]|python_join) %} ~ %"),
            ("{{ '%s' % x }}{{ i % 2 }}", "{{ ('%s'|python_fill(x)) }}{{ i % 2 }}"),
            ("{{ \"%d%s\" % (x, y) ~ z }}", "{{ ([(\"%d%s\"|python_fill(x, y)), z]|python_join) }}"),
            ("{# a ~ b #}{% raw %}{{ a ~ b }}{% endraw %}", "{# a ~ b #}{% raw %}{{ a ~ b }}{% endraw %}"),
            (
                "{% if a is not none ~ b %}{{ '}}' ~ \"a\\\"}}\" }}",
                "{% if ([a is not none, b]|python_join) %}{{ (['}}', \"a\\\"}}\"]|python_join) }}",
            ),
            ("{ ~ {{ broken ~", "{ ~ {{ broken ~"),
        ] {
            assert_eq!(as_filters(template), expected);
        }
    }
}

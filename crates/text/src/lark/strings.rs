//! Terminals for the strings of a JSON schema, in the syntaxes that neither quote nor escape them.

use serde_json::Value;

use super::{patterns, schema};
use crate::structured_output::regex_rule;

pub const ANY: &str = "/(?s:.*)/";
/// The keywords that constrain only strings.
pub const KEYWORDS: [&str; 4] = ["pattern", "format", "minLength", "maxLength"];

/// A regular expression for valid strings of a `format`, without some of its rare forms. `None` for an unknown format.
pub(super) fn format_regex(format: &str) -> Option<String> {
    const DATE: &str = r"\d{4}-((0[1-9]|1[0-2])-(0[1-9]|[12]\d)|(0[13-9]|1[0-2])-30|(0[13578]|1[02])-31)";
    const CLOCK: &str = r"([01]\d|2[0-3]):[0-5]\d";
    const LABEL: &str = "[a-zA-Z0-9]([a-zA-Z0-9-]{0,61}[a-zA-Z0-9])?";
    const ATOM: &str = "[a-zA-Z0-9_%'+-]+";
    const OCTET: &str = r"(1\d\d|2[0-4]\d|25[0-5]|[1-9]?\d)";
    const HEX: &str = "[0-9a-fA-F]";
    let time = || format!(r"{CLOCK}:[0-5]\d(\.\d+)?(Z|[+-]{CLOCK})");
    let hostname = || format!(r"{LABEL}(\.{LABEL})*");
    Some(match format {
        "date" => DATE.to_owned(),
        "time" => time(),
        "date-time" => format!("{DATE}T{}", time()),
        "duration" => {
            let days = r"(\d+Y(\d+M(\d+D)?)?|\d+M(\d+D)?|\d+D)";
            let hours = r"T(\d+H(\d+M(\d+S)?)?|\d+M(\d+S)?|\d+S)";
            format!(r"P({days}({hours})?|{hours}|\d+W)")
        }
        "hostname" => hostname(),
        "email" => format!(r"{ATOM}(\.{ATOM})*@{}", hostname()),
        "ipv4" => format!(r"{OCTET}(\.{OCTET}){{3}}"),
        "ipv6" => {
            let group = format!("{HEX}{{1,4}}");
            let up_to = |count: usize| match count {
                0 => String::new(),
                _ => format!("({group}(:{group}){{0,{}}})?", count - 1),
            };
            let shortened = Vec::from_iter((0..8).map(|before| format!("{}::{}", up_to(before), up_to(7 - before))));
            format!("{group}(:{group}){{7}}|{}", shortened.join("|"))
        }
        "uuid" => format!("{HEX}{{8}}(-{HEX}{{4}}){{3}}-{HEX}{{12}}"),
        "uri" => {
            let plain = format!("([a-zA-Z0-9._~!$&'()*+,;=-]|%{HEX}{{2}})");
            let path = format!("({plain}|[:@/])*");
            let query = format!("({plain}|[:@/?])*");
            let authority = format!(r"//(({plain}|:)*@)?{plain}*(:\d+)?");
            format!(r"[a-zA-Z][a-zA-Z0-9+.-]*:({authority}(/{path})?|/?{plain}{path})(\?{query})?(#{query})?")
        }
        _ => return None,
    })
}

/// The first keyword of a string's schema that [`terminal`] does not enforce.
pub fn unenforced(schema: &Value) -> Option<&str> {
    let is_plain = |part: &Value| schema::assertions(part).all(|it| it == "type" || KEYWORDS.contains(&it));
    schema::assertions(schema).find(|keyword| match *keyword {
        "allOf" => !parts(schema).skip(1).all(is_plain),
        keyword => schema::APPLICATORS.contains(&keyword),
    })
}

fn parts(schema: &Value) -> impl Iterator<Item = &Value> {
    [schema].into_iter().chain(schema["allOf"].as_array().into_iter().flatten())
}

/// The right-hand side of a terminal for the strings that `schema` allows; `None` if it allows all.
pub fn terminal(schema: &Value) -> Option<String> {
    let conditions = parts(schema).flat_map(|part| {
        let format = part["format"].as_str().and_then(format_regex);
        [part["pattern"].as_str().map(search), format.as_deref().map(regex_rule), length(part)]
    });
    let conditions = Vec::from_iter(conditions.flatten());
    (!conditions.is_empty()).then(|| conditions.join(" & "))
}

/// A terminal for the texts that do not contain `tag`, whose only `<` is its first character.
///
/// A complement would say the same. But in an intersection with a long `maxLength`, the lexer would have to try every
/// length to learn that a text with the tag cannot go on.
pub fn without_tag(tag: &str) -> String {
    let after_bracket = tag.chars().skip(1).collect::<Vec<_>>();
    let mut deviates = String::new();
    for c in after_bracket.into_iter().rev() {
        let c = regex_syntax::escape(&c.to_string());
        let follows_tag = if deviates.is_empty() { String::new() } else { format!("|{c}{deviates}") };
        deviates = format!("([^<{c}][^<]*{follows_tag})?");
    }
    regex_rule(&format!("[^<]*(<{deviates})*"))
}

/// A schema's pattern may match anywhere in a string, unless it is anchored.
fn search(pattern: &str) -> String {
    let before = if patterns::has_start_anchor(pattern) { "" } else { ANY };
    let after = if patterns::has_end_anchor(pattern) { "" } else { ANY };
    format!("({before} {} {after})", regex_rule(&format!("(?:{pattern})")))
}

fn bound(schema: &Value, keyword: &str) -> Option<u32> {
    schema[keyword].as_f64().map(|bound| bound as u32)
}

fn length(schema: &Value) -> Option<String> {
    match (bound(schema, "minLength").unwrap_or(0), bound(schema, "maxLength")) {
        (0, None) => None,
        (least, None) => Some(format!("/(?s:.{{{least},}})/")),
        (least, Some(most)) => Some(format!("/(?s:.{{{least},{most}}})/")),
    }
}

//! Grammars for free text that the model writes as a tool's string argument.
//!
//! In most tool call formats that argument is a JSON string, so the grammar is rewritten to match the escaped text.
//!
//! llguidance's lexer is greedy and looks one byte ahead. After `/.*/` it would take the backslash of `\n` for the start
//! of `\"`, and a closing tag for more text. A grammar without recursion is therefore made a single terminal, which has
//! no boundaries inside.

use std::collections::BTreeMap;

use crate::structured_output::{Bound, MAX_GRAMMAR, RegexMeter, excerpt, regex_rule};
use distkv_error::Problem;
use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, Hir, HirKind, Repetition};
use serde::Serialize;
use serde_json::Value;

/// The terminals of Lark's `common` module that match a character which JSON escapes.
const COMMON: [(&str, &str); 10] = [
    ("CR", r"\r"),
    ("LF", r"\n"),
    ("NEWLINE", r"(\r?\n)+"),
    ("WS", r"[ \t\f\r\n]+"),
    ("WS_INLINE", r"[ \t]+"),
    ("ESCAPED_STRING", r#""([^"\\]|\\.)*""#),
    ("SH_COMMENT", r"#.*"),
    ("SQL_COMMENT", r"--.*"),
    ("CPP_COMMENT", r"//.*"),
    ("C_COMMENT", r"/\*([^*]|\*+[^*/])*\*+/"),
];

/// Deeper nesting of rules counts as recursion.
const MAX_DEPTH: usize = 64;

/// A client's grammar for a text.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct TextGrammar {
    /// The definitions for the text as it is, and for its escaped form.
    plain: String,
    escaped: String,
    /// The rules have become terminals, and `start` has become `R_START`.
    is_regular: bool,
}

impl TextGrammar {
    pub fn regex(regex: &str) -> Result<Self, Problem> {
        Self::lark(&format!("start: {}", regex_rule(regex)))
    }

    /// The error says what is wrong with `source`. Faults in its rules are found only when it is compiled.
    pub fn lark(source: &str) -> Result<Self, Problem> {
        if source.len() > MAX_GRAMMAR {
            return Err(Problem(format!("it has {} bytes; at most {MAX_GRAMMAR} are allowed", source.len())));
        }
        let tokens = tokenize(source)?;
        let is_regular = is_regular(&tokens);
        let mut meter = RegexMeter::default();
        for token in &tokens {
            if let Token::Regex(regex) = token {
                meter.measure(regex)?;
            }
        }
        let write = |escapes: bool| {
            let token = |token: &Token<'_>| match token {
                Token::Name(name) | Token::Definition(name) if is_regular && name.contains(char::is_lowercase) => {
                    Ok(format!("R_{}", name.to_uppercase()))
                }
                Token::Name(text) | Token::Definition(text) | Token::Other(text) => Ok((*text).to_owned()),
                Token::Regex(regex) => terminal_rule(regex, escapes),
            };
            // Classes are written out, so a text can grow a thousandfold.
            tokens.iter().map(token).try_fold(String::new(), |all, token| match all + &token? {
                all if all.len() > MAX_GRAMMAR => Err(Problem::from(Bound::Bytes)),
                all => Ok(all),
            })
        };
        Ok(Self { plain: write(false)?, escaped: write(true)?, is_regular })
    }

    pub fn bytes(&self) -> usize {
        self.plain.len()
    }

    /// A grammar fragment for the text as a JSON string, with its quotes.
    pub fn quoted(&self) -> String {
        let start = if self.is_regular { "start: R_START" } else { "" };
        format!("\"\\\"\" %lark {{\n{start}\n{}\n}} \"\\\"\"", self.escaped)
    }

    /// A grammar fragment for the text as it is and then `end`, which is a string literal or a token.
    pub fn followed_by(&self, end: &str) -> String {
        let (start, end) = match (self.is_regular, end.starts_with('"')) {
            (true, true) => (format!("start: text\ntext[lazy]: R_START {end}"), ""),
            (true, false) => ("start: R_START".to_owned(), end),
            (false, _) => (String::new(), end),
        };
        format!("%lark {{\n{start}\n{}\n}} {end}", self.plain)
    }
}

/// A piece of a Lark grammar. Comments, aliases and other marks that only shape a parse tree are left out.
enum Token<'a> {
    /// The name of the rule or terminal that a line defines.
    Definition(&'a str),
    Name(&'a str),
    /// A string, a range or a regex.
    Regex(String),
    Other(&'a str),
}

fn tokenize(source: &str) -> Result<Vec<Token<'_>>, Problem> {
    let mut tokens = Vec::new();
    let mut rest = source;
    let mut starts_line = true;
    while let Some(first) = rest.chars().next() {
        let line = &rest[..rest.find('\n').unwrap_or(rest.len())];
        let mut len = first.len_utf8();
        match first {
            '#' | '/' if first == '#' || rest.starts_with("//") => len = line.len(),
            '"' | '/' => {
                let (regex, after) = terminal(rest)?;
                tokens.push(Token::Regex(regex));
                len = rest.len() - after.len();
            }
            '%' => {
                let directive = &rest[..1 + name(&rest[1..]).len()];
                len = if directive == "%import" { line.len() } else { directive.len() };
                match directive {
                    "%import" => import(&line[directive.len()..], &mut tokens)?,
                    "%ignore" => tokens.push(Token::Other(directive)),
                    _ => return Err(Problem(format!("`{}` is not supported", excerpt(directive)))),
                }
            }
            '-' if rest.starts_with("->") => {
                let alias = rest[2..].trim_start_matches(' ');
                len = rest.len() - alias.len() + name(alias).len();
            }
            '?' | '!' | ' ' | '\t' if starts_line => {}
            'a'..='z' | 'A'..='Z' | '_' => {
                len = name(rest).len();
                tokens.push(if starts_line { Token::Definition(&rest[..len]) } else { Token::Name(&rest[..len]) });
            }
            _ => tokens.push(Token::Other(&rest[..len])),
        }
        starts_line = first == '\n' || starts_line && "?! \t".contains(first);
        rest = &rest[len..];
    }
    Ok(tokens)
}

/// The name that `text` starts with.
fn name(text: &str) -> &str {
    let len = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != '-').unwrap_or(text.len());
    text[..len].trim_end_matches('-')
}

/// Rewrites the operand of `%import`: `common.A`, `common.A -> B` or `common (A, B)`.
fn import<'a>(operand: &'a str, tokens: &mut Vec<Token<'a>>) -> Result<(), Problem> {
    let operand = operand.split(['#', '/']).next().unwrap_or_default().trim();
    let names = operand.strip_prefix("common").ok_or("only terminals of `common` can be imported")?;
    for item in names.trim_matches([' ', '.', '(', ')']).split(',') {
        let (name, alias) = item.split_once("->").unwrap_or((item, item));
        let name = name.trim();
        let alias = alias.trim();
        match COMMON.iter().find(|(common, _)| *common == name) {
            Some((_, regex)) => {
                tokens.extend([Token::Definition(alias), Token::Other(":"), Token::Regex((*regex).into())])
            }
            None => tokens.extend(["%import common.", name, " -> ", alias].map(Token::Other)),
        }
        tokens.push(Token::Other("\n"));
    }
    Ok(())
}

/// Whether the rules can be terminals: none is recursive or has attributes, and nothing is ignored between them.
fn is_regular(tokens: &[Token<'_>]) -> bool {
    let mut uses = BTreeMap::<&str, Vec<&str>>::new();
    let mut current = "";
    for (index, token) in tokens.iter().enumerate() {
        match token {
            Token::Definition(name) if matches!(tokens.get(index + 1), Some(Token::Other(":" | " "))) => current = name,
            Token::Definition(_) | Token::Other("%ignore") => return false,
            Token::Name(name) => uses.entry(current).or_default().push(name),
            _ => {}
        }
    }
    for _ in 0..MAX_DEPTH {
        let open = uses.clone();
        uses.retain(|_, names| names.iter().any(|name| open.contains_key(name)));
    }
    uses.is_empty()
}

/// Reads the string, range or regex that `text` starts with. Returns it as a regex, and the text after it.
fn terminal(text: &str) -> Result<(String, &str), Problem> {
    let (token, after) = delimited(text)?;
    if text.starts_with('/') {
        let rest = after.trim_start_matches(['i', 'm', 's', 'u', 'x']);
        return Ok((
            format!("(?u{}){}", after[..after.len() - rest.len()].replace('u', ""), &token[1..token.len() - 1]),
            rest,
        ));
    }
    let string = |token: &str| match serde_json::from_str::<String>(token) {
        Ok(string) => Ok(regex_syntax::escape(&string)),
        Err(_) => Err(format!("{} is not a valid string", excerpt(token))),
    };
    if let Some(end) = after.trim_start_matches(' ').strip_prefix("..") {
        let (end, rest) = delimited(end.trim_start())?;
        return Ok((format!("[{}-{}]", string(token)?, string(end)?), rest));
    }
    match after.strip_prefix('i') {
        Some(rest) => Ok((format!("(?i){}", string(token)?), rest)),
        None => Ok((string(token)?, after)),
    }
}

/// Splits `text` after the next unescaped occurrence of its first character.
fn delimited(text: &str) -> Result<(&str, &str), Problem> {
    let mut chars = text.char_indices();
    let delimiter = chars.next().map(|(_, c)| c).filter(|c| ['"', '/'].contains(c));
    while let Some((at, c)) = chars.next() {
        if Some(c) == delimiter {
            return Ok(text.split_at(at + 1));
        } else if c == '\\' {
            chars.next();
        }
    }
    Err("a string or a regex is not terminated".into())
}

fn terminal_rule(regex: &str, escapes: bool) -> Result<String, Problem> {
    let parsed = regex_syntax::parse(regex).map_err(|error| {
        let error = error.to_string();
        let reason = error.lines().last().unwrap_or_default().trim_start_matches("error: ");
        format!("/{}/ is invalid: {reason}", excerpt(regex))
    })?;
    Ok(regex_rule(&rewritten(&parsed, escapes)?.to_string()))
}

/// `regex` without its anchors. With `escapes`, it matches the JSON-escaped form of each text instead.
fn rewritten(regex: &Hir, escapes: bool) -> Result<Hir, Problem> {
    let all = |parts: &[Hir]| parts.iter().map(|part| rewritten(part, escapes)).collect::<Result<Vec<_>, _>>();
    Ok(match regex.kind() {
        HirKind::Empty => Hir::empty(),
        // A terminal is matched as a whole, so anchors add nothing.
        HirKind::Look(_) if regex.properties().look_set().contains_anchor() => Hir::empty(),
        HirKind::Look(_) => return Err("word boundaries are not supported".into()),
        HirKind::Literal(_) | HirKind::Class(_) if !escapes => regex.clone(),
        HirKind::Literal(literal) => escaped_literal(&String::from_utf8_lossy(&literal.0)),
        HirKind::Class(Class::Unicode(class)) => escaped_class(class),
        HirKind::Class(Class::Bytes(class)) => escaped_class(&class.to_unicode_class().ok_or("a class is not UTF-8")?),
        HirKind::Repetition(repetition) => {
            Hir::repetition(Repetition { sub: Box::new(rewritten(&repetition.sub, escapes)?), ..*repetition })
        }
        HirKind::Capture(capture) => rewritten(&capture.sub, escapes)?,
        HirKind::Concat(parts) => Hir::concat(all(parts)?),
        HirKind::Alternation(parts) => Hir::alternation(all(parts)?),
    })
}

fn escaped_literal(text: &str) -> Hir {
    let quoted = Value::from(text).to_string();
    Hir::literal(&quoted.as_bytes()[1..quoted.len() - 1])
}

fn escaped_class(class: &ClassUnicode) -> Hir {
    let ranges = [('\0', '\x1f'), ('"', '"'), ('\\', '\\')];
    let mut special = ClassUnicode::new(ranges.map(|(first, last)| ClassUnicodeRange::new(first, last)));
    special.intersect(class);
    let mut plain = class.clone();
    plain.difference(&special);
    let escapes = special.iter().flat_map(|range| range.start()..=range.end()).map(|c| escaped_literal(&c.to_string()));
    let plain = (!plain.ranges().is_empty()).then(|| Hir::class(Class::Unicode(plain)));
    Hir::alternation(plain.into_iter().chain(escapes).collect())
}

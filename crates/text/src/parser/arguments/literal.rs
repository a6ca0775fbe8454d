//! Turns arguments that are written as literals into JSON as they arrive: Python's `f(a=1, b='x')`, and Gemma 4's
//! `call:f{a:1,b:<|"|>x<|"|>}`. Gemma 4 may also use Python's quotes, or omit the delimiter that opens a string.

use serde_json::{Number, Value};

use super::gemma::QUOTE;
use super::values::Parameter;
use super::{End, Head, MAX_DEPTH, Progress, after, push_escaped, window};
use crate::parser::{Tool, ToolCallFormat, scan};

fn is_of_name(c: char) -> bool {
    c.is_alphanumeric() || ['_', '.', '-'].contains(&c)
}

/// A name, and what follows it after any whitespace.
fn name(text: &str) -> Result<(&str, &str), Head> {
    let text = text.trim_start();
    let (name, rest) = text.split_at(text.find(|c| !is_of_name(c)).ok_or(Head::Incomplete)?);
    match rest.trim_start() {
        _ if name.is_empty() => Err(Head::Invalid),
        "" => Err(Head::Incomplete),
        rest => Ok((name, rest)),
    }
}

/// Parses `f(`, which must be followed by `)` or by `name=`.
pub(in super::super) fn python_head(text: &str) -> Result<Head, Head> {
    let (called, arguments) = name(text)?;
    let first = after(arguments, "(")?;
    if !first.trim_start().starts_with(')') {
        after(name(first)?.1, "=")?;
    }
    Ok(Head::Streamable { name: called.to_owned(), at: text.len() - arguments.len() })
}

/// Parses `call:f{`. Some checkpoints omit `call`, or write a parenthesis.
pub(in super::super) fn gemma_head(text: &str) -> Result<Head, Head> {
    let rest = if text.trim_start().starts_with(':') { after(text, ":") } else { after(text, "call:") }?;
    let (name, arguments) = rest.split_at(rest.find(['{', '(', '<']).ok_or(Head::Incomplete)?);
    match name.split_whitespace().count() == 1 && !arguments.starts_with('<') {
        true => Ok(Head::Streamable { name: name.trim().to_owned(), at: text.len() - arguments.len() }),
        false => Err(Head::Invalid),
    }
}

/// A whole Python literal.
pub(super) fn parse(text: &str) -> Option<Value> {
    let call = format!("(a={text})");
    let mut json = String::new();
    let mut rest = call.as_str();
    LiteralReader::new(false).feed(&mut rest, End::Complete, None, &mut json);
    let mut arguments =
        serde_json::from_str::<serde_json::Map<_, _>>(&json).ok().filter(|it| rest.is_empty() && it.len() == 1)?;
    arguments.remove("a")
}

#[derive(Debug)]
enum State {
    /// Before the bracket that opens the arguments.
    Start,
    /// Before a key, an item of a list, or the closing bracket.
    Item,
    Colon,
    Value,
    AfterValue,
    Text(OpenString),
    /// One of Gemma's values that has no opening delimiter.
    Bare(String),
}

#[derive(Clone, Copy, Debug)]
struct OpenString {
    quote: &'static str,
    is_raw: bool,
    is_key: bool,
    /// Gemma's delimiter has been part of it.
    has_delimiter: bool,
}

struct Container {
    closing: char,
    is_object: bool,
    is_empty: bool,
    has_comma: bool,
}

pub(in super::super) struct LiteralReader {
    is_gemma: bool,
    open: Vec<Container>,
    state: State,
    /// The last unquoted key.
    key: String,
}

impl LiteralReader {
    pub fn new(is_gemma: bool) -> Self {
        Self { is_gemma, open: Vec::new(), state: State::Start, key: String::new() }
    }

    /// Consumes the start of `text`, and appends JSON to `out`.
    pub fn feed(&mut self, text: &mut &str, end: End, tool: Option<&Tool>, out: &mut String) -> Progress {
        loop {
            if !matches!(self.state, State::Text(_) | State::Bare(_)) {
                *text = text.trim_start();
            }
            let (ahead, ahead_end) = window(text, end);
            match self.step(ahead, ahead_end, tool, out) {
                Ok(rest) => *text = &text[ahead.len() - rest.len()..],
                Err(Head::Incomplete) if ahead_end == End::Open => return Progress::Open,
                Err(_) => return Progress::Broken,
            }
            if self.open.is_empty() {
                return Progress::Ended;
            }
        }
    }

    /// Reads one piece of `text`, and returns the rest. It changes nothing if it fails.
    fn step<'a>(&mut self, text: &'a str, end: End, tool: Option<&Tool>, out: &mut String) -> Result<&'a str, Head> {
        let next = text.chars().next().ok_or(Head::Incomplete)?;
        let rest = &text[next.len_utf8()..];
        let (closing, is_object) = self.open.last().map_or((' ', false), |it| (it.closing, it.is_object));
        match self.state {
            State::Start => self.begin(next, true, out).map(|()| rest),
            // These parentheses are no tuple, but a list has already been begun for them.
            State::AfterValue if next == ')' && !is_object && self.open.last().is_some_and(|it| !it.has_comma) => {
                Err(Head::Invalid)
            }
            State::Item | State::AfterValue if next == closing => {
                if self.is_gemma && self.open.len() == 1 {
                    ends_call(rest, end)?;
                }
                self.close(out);
                Ok(rest)
            }
            State::Item => {
                let mut written = String::new();
                let is_first = self.open.last().is_some_and(|it| it.is_empty);
                let depth = self.open.len();
                let rest =
                    if is_object { self.read_key(text, &mut written) } else { self.read_value(text, &mut written) }?;
                self.open[depth - 1].is_empty = false;
                out.extend([if is_first { "" } else { "," }, &written]);
                Ok(rest)
            }
            State::Colon if [':', '='].contains(&next) => {
                out.push(':');
                self.state = State::Value;
                Ok(rest)
            }
            State::Value => self.read_value(text, out),
            State::AfterValue if next == ',' => {
                self.open.last_mut().into_iter().for_each(|inner| inner.has_comma = true);
                self.state = State::Item;
                Ok(rest)
            }
            // Only the last bracket is missing.
            State::AfterValue if self.is_gemma && self.open.len() == 1 => {
                after(text, ToolCallFormat::Gemma.closing())?;
                self.close(out);
                Ok(text)
            }
            State::Colon | State::AfterValue => Err(Head::Invalid),
            State::Text(string) => self.read_text(text, end, string, tool, out),
            State::Bare(_) => self.read_bare(text, end, tool, out),
        }
    }

    fn begin(&mut self, bracket: char, is_object: bool, out: &mut String) -> Result<(), Head> {
        let closing = "{[(".find(bracket).and_then(|at| "}])".chars().nth(at));
        let closing = closing.filter(|_| self.open.len() < MAX_DEPTH).ok_or(Head::Invalid)?;
        out.push(if is_object { '{' } else { '[' });
        self.open.push(Container { closing, is_object, is_empty: true, has_comma: false });
        self.state = State::Item;
        Ok(())
    }

    fn close(&mut self, out: &mut String) {
        out.extend(self.open.pop().map(|closed| if closed.is_object { '}' } else { ']' }));
        self.state = State::AfterValue;
    }

    /// Begins a string, if `text` does.
    fn open_text<'a>(&mut self, text: &'a str, is_key: bool, out: &mut String) -> Result<Option<&'a str>, Head> {
        let quotes: &[_] = if self.is_gemma { &[QUOTE, "\"", "'"] } else { &["\"\"\"", "'''", "\"", "'"] };
        let raw = text.strip_prefix('r').filter(|_| !self.is_gemma);
        for &quote in quotes {
            match raw.unwrap_or(text).strip_prefix(quote) {
                Some(rest) => {
                    out.push('"');
                    let is_raw = raw.is_some() || quote == QUOTE;
                    self.state = State::Text(OpenString { quote, is_raw, is_key, has_delimiter: false });
                    return Ok(Some(rest));
                }
                None if quote.starts_with(raw.unwrap_or(text)) => return Err(Head::Incomplete),
                None => {}
            }
        }
        Ok(None)
    }

    fn read_key<'a>(&mut self, text: &'a str, out: &mut String) -> Result<&'a str, Head> {
        if let Some(rest) = self.open_text(text, true, out)? {
            self.key.clear();
            return Ok(rest);
        }
        let (key, rest) = text.split_at(text.find([':', '=', ',', '{', '}', '(', ')', '<']).ok_or(Head::Incomplete)?);
        if key.is_empty() || !rest.starts_with([':', '=']) {
            return Err(Head::Invalid);
        }
        self.key = key.trim().to_owned();
        self.state = State::Colon;
        *out += &Value::from(key.trim()).to_string();
        Ok(rest)
    }

    fn read_value<'a>(&mut self, text: &'a str, out: &mut String) -> Result<&'a str, Head> {
        if let Some(rest) = self.open_text(text, false, out)? {
            return Ok(rest);
        }
        if let Some(bracket) = text.chars().next().filter(|c| ['{', '['].contains(c) || *c == '(' && !self.is_gemma) {
            return self.begin(bracket, bracket == '{', out).map(|()| &text[1..]);
        }
        if self.is_gemma {
            self.state = State::Bare(String::new());
            return Ok(text);
        }
        let (word, rest) = text.split_at(text.find(|c| !is_of_name(c) && c != '+').ok_or(Head::Incomplete)?);
        *out += &constant(word).ok_or(Head::Invalid)?.to_string();
        self.state = State::AfterValue;
        Ok(rest)
    }

    fn read_text<'a>(
        &mut self,
        text: &'a str,
        end: End,
        string: OpenString,
        tool: Option<&Tool>,
        out: &mut String,
    ) -> Result<&'a str, Head> {
        let OpenString { quote, is_raw, is_key, has_delimiter } = string;
        let is_special = |c| quote.starts_with(c) || c == '\\' && quote != QUOTE || c == '<' && self.is_gemma;
        let mut plain = text.find(is_special).unwrap_or(text.len());
        if plain == 0 {
            if let Some(escape) = text.strip_prefix('\\') {
                let (unescaped, rest) = unescape(escape, is_raw)?;
                push_escaped(out, &unescaped);
                return Ok(rest);
            }
            let closing = if text.starts_with('<') { QUOTE } else { quote };
            let is_end = |rest| match closing {
                QUOTE if is_key => Ok(()),
                QUOTE => match follows_value(rest, &self.open, end, tool, has_delimiter) {
                    Err(Head::Incomplete) if end != End::Open => Ok(()),
                    verdict => verdict,
                },
                // One of Gemma's strings may have an apostrophe between single quotes.
                _ if self.is_gemma => continues(rest, end),
                _ => Ok(()),
            };
            match after(text, closing).and_then(|rest| is_end(rest).map(|()| rest)) {
                Ok(rest) => {
                    out.push('"');
                    self.state = if is_key { State::Colon } else { State::AfterValue };
                    return Ok(rest);
                }
                Err(Head::Incomplete) if end == End::Open => return Err(Head::Incomplete),
                Err(_) => plain = 1,
            }
            if text.starts_with(QUOTE) {
                self.state = State::Text(OpenString { has_delimiter: true, ..string });
            }
        }
        push_escaped(out, &text[..plain]);
        Ok(&text[plain..])
    }

    /// The value ends at a string delimiter, or where the arguments can go on.
    fn read_bare<'a>(
        &mut self,
        text: &'a str,
        end: End,
        tool: Option<&Tool>,
        out: &mut String,
    ) -> Result<&'a str, Head> {
        let (State::Bare(word), Some(inner)) = (&mut self.state, self.open.last()) else { return Err(Head::Invalid) };
        let tool = tool.filter(|_| self.open.len() == 1);
        let mut plain = text.find([',', '<', inner.closing]).unwrap_or(text.len());
        if plain == 0 {
            if let Some(rest) = text.strip_prefix(QUOTE) {
                *out += &Value::from(word.as_str()).to_string();
                self.state = State::AfterValue;
                return Ok(rest);
            }
            let is_constant = word.len() < 400 && constant(word.trim()).is_some();
            let ends = match text.split_at(1) {
                ("<", _) if scan::overlap(text, QUOTE) == text.len() => Err(Head::Incomplete),
                ("<", _) => after(text, ToolCallFormat::Gemma.closing()).map(drop),
                (",", rest) if inner.is_object && !is_constant => match name(rest) {
                    Ok((key, rest))
                        if tool.is_some_and(|tool| !tool.may_take(key)) || !rest.starts_with([':', '=']) =>
                    {
                        Err(Head::Invalid)
                    }
                    Err(Head::Invalid) => after(rest, QUOTE)
                        .or_else(|head| if head == Head::Invalid { after(rest, "}") } else { Err(head) })
                        .map(drop),
                    key => key.map(drop),
                },
                (",", _) => Ok(()),
                (_, _) if is_constant => Ok(()),
                (_, rest) if self.open.len() == 1 && rest.trim_start().starts_with([',', ':', '}', ']', ')']) => {
                    Err(Head::Invalid)
                }
                (_, rest) => continues(rest, end),
            };
            match ends {
                Ok(()) => {
                    *out += &bare(word.trim(), tool, &self.key)?.to_string();
                    self.state = State::AfterValue;
                    return Ok(text);
                }
                Err(Head::Incomplete) if end == End::Open => return Err(Head::Incomplete),
                Err(_) => plain = 1,
            }
        }
        word.push_str(&text[..plain]);
        Ok(&text[plain..])
    }
}

/// Succeeds if `text` continues Gemma's arguments after a value within the containers that are `open`. An argument
/// that the `tool` does not take counts only if it has a proper value, and the string before it has had no delimiter.
fn follows_value(
    text: &str,
    open: &[Container],
    end: End,
    tool: Option<&Tool>,
    has_delimiter: bool,
) -> Result<(), Head> {
    let Some((inner, outer)) = open.split_last() else { return ends_call(text, end) };
    let text = text.trim_start();
    let item = text.strip_prefix(',').map(str::trim_start);
    if let Some(rest) = item.unwrap_or(text).strip_prefix(inner.closing) {
        return follows_value(rest, outer, end, tool, has_delimiter);
    }
    match item {
        None => after(text, ToolCallFormat::Gemma.closing()).map(drop),
        Some("") => Err(Head::Incomplete),
        Some(_) if !inner.is_object => Ok(()),
        Some(item) => {
            let (key, rest) = item.split_at(item.find([':', '=', ',', '{', '}', '\n']).ok_or(Head::Incomplete)?);
            let key = key.trim().trim_start_matches(QUOTE).trim_end_matches(QUOTE).trim_matches(['"', '\'']);
            let is_known = !outer.is_empty() || tool.is_none_or(|tool| tool.may_take(key));
            match rest.strip_prefix([':', '=']).filter(|_| !key.contains(QUOTE)) {
                Some(_) if is_known => Ok(()),
                Some(value) if !has_delimiter => begins_literal(value.trim_start()),
                _ => Err(Head::Invalid),
            }
        }
    }
}

/// Succeeds if `text` begins with one of Gemma's values other than a string without delimiters.
fn begins_literal(text: &str) -> Result<(), Head> {
    if text.starts_with(['[', '{', '"', '\'']) || text.starts_with(QUOTE) {
        return Ok(());
    }
    let word = &text[..text.find([',', '}', ')']).ok_or(Head::Incomplete)?];
    constant(word.trim()).map(drop).ok_or(Head::Invalid)
}

/// Succeeds if `text` can follow one of Gemma's calls. Otherwise the bracket before it may have been part of a string.
fn ends_call(text: &str, end: End) -> Result<(), Head> {
    let text = text.trim_start_matches(|c: char| c.is_whitespace() || c == '}');
    let ends = [ToolCallFormat::Gemma.closing(), ToolCallFormat::Gemma.opening()].map(|marker| after(text, marker));
    match ends.contains(&Err(Head::Incomplete)) {
        true if end == End::Open => Err(Head::Incomplete),
        false if ends.iter().all(Result::is_err) => Err(Head::Invalid),
        _ => Ok(()),
    }
}

/// The value of a `word` that has no delimiters. `key` is its name if it is an argument of `tool`.
fn bare(word: &str, tool: Option<&Tool>, key: &str) -> Result<Value, Head> {
    // That may be an argument which the tool does not list.
    if word.split(',').skip(1).any(|part| name(part).is_ok_and(|(_, rest)| rest.starts_with([':', '=']))) {
        return Err(Head::Invalid);
    }
    Ok(match constant(word) {
        Some(_) if word != "null" => Parameter::of(tool, key, false).typed(word),
        other => other.unwrap_or(word.into()),
    })
}

/// Succeeds if `text` can follow one of Gemma's values.
fn continues(text: &str, end: End) -> Result<(), Head> {
    match text.trim_start() {
        "" if end == End::Complete => Ok(()),
        text if text.starts_with([',', ':', '}', ']', ')']) => Ok(()),
        text => after(text, ToolCallFormat::Gemma.closing()).map(drop),
    }
}

fn constant(word: &str) -> Option<Value> {
    Some(match word {
        "True" | "true" => true.into(),
        "False" | "false" => false.into(),
        "None" | "null" => Value::Null,
        _ if word.starts_with('_') => return None,
        _ => {
            let digits = word.strip_prefix('+').unwrap_or(word).replace('_', "");
            let fraction = || digits.parse().ok().filter(|_| digits.contains('.')).and_then(Number::from_f64);
            digits.parse::<Number>().ok().or_else(fraction)?.into()
        }
    })
}

/// What a backslash and the start of `text` stand for, and the rest. An unknown escape keeps its backslash, as in Python.
fn unescape(text: &str, is_raw: bool) -> Result<(String, &str), Head> {
    let first = text.chars().next().ok_or(Head::Incomplete)?;
    let rest = &text[first.len_utf8()..];
    let number = |text: &str, digits| {
        let hex = text.get(..digits).ok_or(if text.len() < digits { Head::Incomplete } else { Head::Invalid })?;
        u32::from_str_radix(hex, 16).map_err(|_| Head::Invalid)
    };
    let known = "ntrbfav\\'\"/".find(first).and_then(|at| "\n\t\r\x08\x0c\x07\x0b\\'\"/".chars().nth(at));
    let digits = [('x', 2), ('u', 4), ('U', 8)].into_iter().find(|(letter, _)| *letter == first);
    let (code, rest) = match (known, digits) {
        _ if is_raw => return Ok((format!("\\{first}"), rest)),
        (Some(c), _) => (c.into(), rest),
        (_, None) if first.is_digit(8) => {
            let octal = text.chars().take(3).take_while(|c| c.is_digit(8)).count();
            if octal == text.len() && octal < 3 {
                return Err(Head::Incomplete);
            }
            (u32::from_str_radix(&text[..octal], 8).map_err(|_| Head::Invalid)?, &text[octal..])
        }
        (_, None) if first == 'N' && rest.is_empty() => return Err(Head::Incomplete),
        // Unicode's names of characters are not known here.
        (_, None) if first == 'N' && rest.starts_with('{') => return Err(Head::Invalid),
        (_, None) if first == '\n' => return Ok((String::new(), rest)),
        (_, Some((_, digits))) if rest.chars().take(digits).all(|c| c.is_ascii_hexdigit()) => {
            (number(rest, digits)?, &rest[digits..])
        }
        _ => return Ok((format!("\\{first}"), rest)),
    };
    if (0xd800..0xdc00).contains(&code) {
        let low = rest.strip_prefix("\\u").ok_or(if rest.len() < 2 { Head::Incomplete } else { Head::Invalid })?;
        let pair = String::from_utf16(&[code as u16, number(low, 4)? as u16]);
        return pair.map(|c| (c, &low[4..])).map_err(|_| Head::Invalid);
    }
    char::from_u32(code).map(|c| (c.into(), rest)).ok_or(Head::Invalid)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn python_literals_are_parsed() {
        let text =
            r#"[1, 'it\'s', (1.5, True, None,), {"k": (1,), 2: ''}, """a"b""", r'\n\'', '\d\x41\ud83d\ude00\u00f3']"#;
        let expected = json!([1, "it's", [1.5, true, null], {"k": [1], "2": ""}, "a\"b", "\\n\\'", "\\dA😀ó"]);
        assert_eq!(parse(text), Some(expected));
        assert_eq!(parse(r"['\033[0m\101\0', 1_000, +5, .5]"), Some(json!(["\x1b[0mA\0", 1000, 5, 0.5])));
        for text in ["(5)", "010", r"'\N{BULLET}'", "[1", "x", "1 2", "1, b=2", &"[".repeat(1_000_000)] {
            assert_eq!(parse(text), None);
        }
    }
}

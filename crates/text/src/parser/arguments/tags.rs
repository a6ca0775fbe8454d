//! Turns arguments between XML-like tags into JSON as they arrive: the formats of Qwen3-Coder, GLM, MiniMax and DeepSeek.
//!
//! Values are not escaped, so a tag in a value is text unless what follows it continues the call. A value without any
//! closing tag ends where another of the tool's arguments begins, or where the call ends.

use serde_json::Value;

use super::values::Parameter;
use super::{End, Head, Progress, push_escaped, window};
use crate::parser::{Tool, ToolCallFormat};

/// The tags of a format.
#[derive(Debug)]
pub(in super::super) struct Tags {
    /// What precedes a call's name, and what ends the call. Both are empty if the format's own markers do that.
    pub call: [&'static str; 2],
    /// What precedes and what follows an argument's name.
    key: [&'static str; 2],
    /// The same for its value.
    value: [&'static str; 2],
    /// A line break on each side of a value belongs to the tags.
    has_lines: bool,
}

impl ToolCallFormat {
    pub(in super::super) fn tags(self) -> Option<&'static Tags> {
        Some(match self {
            Self::Tagged => &Tags {
                call: ["<function=", "</function>"],
                key: ["<parameter=", ">"],
                value: ["", "</parameter>"],
                has_lines: true,
            },
            Self::KeyValue => &Tags {
                call: ["", ""],
                key: ["<arg_key>", "</arg_key>"],
                value: ["<arg_value>", "</arg_value>"],
                has_lines: false,
            },
            Self::Invoke => &Tags {
                call: ["<invoke name=", "</invoke>"],
                key: ["<parameter name=", ">"],
                value: ["", "</parameter>"],
                has_lines: false,
            },
            Self::Dsml | Self::DsmlV4 => &Tags {
                call: ["<｜DSML｜invoke name=", "</｜DSML｜invoke>"],
                key: ["<｜DSML｜parameter name=", ">"],
                value: ["", "</｜DSML｜parameter>"],
                has_lines: false,
            },
            _ => return None,
        })
    }
}

/// What follows `tag`, with which `text` must begin. Whitespace is ignored.
fn after_tag<'a>(mut text: &'a str, tag: &str) -> Result<&'a str, Head> {
    for expected in tag.chars().filter(|c| *c != ' ') {
        text = text.trim_start();
        text = text.strip_prefix(expected).ok_or(if text.is_empty() { Head::Incomplete } else { Head::Invalid })?;
    }
    if tag.is_empty() { Err(Head::Invalid) } else { Ok(text) }
}

/// The first result that is not invalid.
fn first<T>(results: impl IntoIterator<Item = Result<T, Head>>) -> Result<T, Head> {
    results.into_iter().find(|result| !matches!(result, Err(Head::Invalid))).unwrap_or(Err(Head::Invalid))
}

/// A name that may be in quotes, the attributes after it, and what follows the `end` of its tag.
fn name<'a>(text: &'a str, end: &str) -> Result<(&'a str, &'a str, &'a str), Head> {
    let (inner, rest) = text.split_at(text.find(['<', '>']).ok_or(Head::Incomplete)?);
    let inner = inner.trim();
    let rest = after_tag(rest, end)?;
    let quoted = ['"', '\''].into_iter().find_map(|quote| inner.strip_prefix(quote)?.split_once(quote));
    let (name, attributes) = quoted.unwrap_or((inner, ""));
    if name.is_empty() || name.contains('\n') { Err(Head::Invalid) } else { Ok((name, attributes, rest)) }
}

/// What comes after a call's name or after a value.
enum Next<'a> {
    Key { name: &'a str, is_string: bool },
    End,
}

/// What a tag in a value means.
enum Meaning<'a> {
    /// The value ends, and this follows its closing tag.
    End(&'a str),
    /// The tag is text that changes how the value is read.
    Text(Quoted),
}

/// The tags that a value has as text.
#[derive(Clone, Copy, Default)]
struct Quoted {
    has_key: bool,
    has_closing: bool,
    /// A call has begun in the value, and has not ended.
    is_in_call: bool,
}

pub(in super::super) struct TagReader {
    format: ToolCallFormat,
    tags: &'static Tags,
    keys: Vec<String>,
    value: Option<OpenValue>,
}

struct OpenValue {
    parameter: Parameter,
    /// `None` once the value is known to be a string, which is then passed on.
    buffer: Option<String>,
    is_empty: bool,
    /// The model may have wrapped all arguments in this one.
    is_wrapper: bool,
    quoted: Quoted,
}

impl TagReader {
    pub fn new(format: ToolCallFormat, tags: &'static Tags) -> Self {
        Self { format, tags, keys: Vec::new(), value: None }
    }

    /// Parses a call up to its arguments. It counts as one only if an argument or its end follows.
    pub fn head(&self, text: &str, end: End) -> Result<Head, Head> {
        let (name, rest) = match self.tags.call[0] {
            "" => text.split_at(text.find('<').ok_or(Head::Incomplete)?),
            start => name(after_tag(text, start)?, ">").map(|(name, _, rest)| (name, rest))?,
        };
        if name.split_whitespace().count() != 1 {
            return Err(Head::Invalid);
        }
        self.next(rest, end)?;
        Ok(Head::Streamable { name: name.trim().to_owned(), at: text.len() - rest.len() })
    }

    fn key<'a>(&self, text: &'a str) -> Result<(Next<'a>, &'a str), Head> {
        let (name, attributes, rest) = name(after_tag(text, self.tags.key[0])?, self.tags.key[1])?;
        let rest = first([after_tag(rest, self.tags.value[0]), Ok(rest)])?;
        Ok((Next::Key { name, is_string: attributes.trim() == "string=\"true\"" }, rest))
    }

    /// Succeeds if what follows a call comes next.
    fn outside(&self, text: &str, end: End) -> Result<(), Head> {
        let markers = [self.format.closing(), self.format.opening(), self.tags.call[0]];
        match end == End::Complete && text.trim().is_empty() {
            true => Ok(()),
            false => first(markers.map(|marker| after_tag(text, marker))).map(drop),
        }
    }

    fn next<'a>(&self, text: &'a str, end: End) -> Result<(Next<'a>, &'a str), Head> {
        let ended = first([self.outside(text, end).map(|()| text), after_tag(text, self.tags.call[1])]);
        first([ended.map(|rest| (Next::End, rest)), self.key(text)])
    }

    /// Succeeds if an argument of the tool begins with `text`, and the call goes on after its value.
    fn begins_argument(&self, text: &str, tool: Option<&Tool>, end: End) -> Result<(), Head> {
        let (name, _, rest) = name(after_tag(text, self.tags.key[0])?, self.tags.key[1])?;
        if !tool.is_some_and(|tool| tool.may_take(name)) || self.keys.iter().any(|it| it == name) {
            return Err(Head::Invalid);
        }
        let value = if self.tags.value[0].is_empty() { rest } else { after_tag(rest, self.tags.value[0])? };
        match value.split_once(self.tags.value[1]) {
            Some((_, rest)) => self.next(rest, end).map(drop),
            None if end == End::Open => Err(Head::Incomplete),
            None => Ok(()),
        }
    }

    /// Of the tag with which `text` begins. The result is invalid for plain text.
    fn meaning<'a>(
        &self,
        text: &'a str,
        (starts_line, quoted): (bool, Quoted),
        tool: Option<&Tool>,
        end: End,
    ) -> Result<Meaning<'a>, Head> {
        let call_end = first([self.tags.call[1], self.format.closing()].map(|tag| after_tag(text, tag)));
        if quoted.is_in_call {
            return call_end.map(|_| Meaning::Text(Quoted { is_in_call: false, has_closing: true, ..quoted }));
        }
        let closed = after_tag(text, self.tags.value[1]).and_then(|rest| {
            let goes_on = |rest| first([self.next(rest, end).map(drop), after_tag(rest, self.tags.key[0]).map(drop)]);
            let repeated = after_tag(rest, if quoted.has_key { "" } else { self.tags.value[1] });
            let ends =
                [Ok(rest), repeated].map(|rest| rest.and_then(|rest| goes_on(rest).map(|()| Meaning::End(rest))));
            first(ends.into_iter().chain([Ok(Meaning::Text(Quoted { has_closing: true, ..quoted }))]))
        });
        let unclosed = match (quoted.has_closing, starts_line || !self.tags.has_lines) {
            (true, _) => Err(Head::Invalid),
            (_, may_be_key) => first([
                if may_be_key { self.begins_argument(text, tool, end) } else { Err(Head::Invalid) },
                call_end.and_then(|rest| self.outside(rest, end)),
            ]),
        };
        let call = if self.tags.call[0].is_empty() { after_tag(text, self.format.opening()) } else { Ok(text) };
        first([
            closed,
            unclosed.map(|()| Meaning::End(text)),
            call.and_then(|call| self.head(call, end)).map(|_| Meaning::Text(Quoted { is_in_call: true, ..quoted })),
            after_tag(text, self.tags.key[0]).map(|_| Meaning::Text(Quoted { has_key: true, ..quoted })),
        ])
    }

    /// Consumes the start of `text`, and appends JSON to `out`.
    pub fn feed(&mut self, text: &mut &str, end: End, tool: Option<&Tool>, out: &mut String) -> Progress {
        loop {
            if self.value.is_some() && !self.read_value(text, end, tool, out) {
                return Progress::Open;
            }
            let (ahead, ahead_end) = window(text, end);
            let (next, rest) = match self.next(ahead, ahead_end) {
                Ok(found) => found,
                Err(Head::Incomplete) if ahead_end == End::Open => return Progress::Open,
                Err(_) => return Progress::Broken,
            };
            *text = &text[ahead.len() - rest.len()..];
            let Next::Key { name, is_string } = next else {
                out.push_str(if self.keys.is_empty() { "{}" } else { "}" });
                return Progress::Ended;
            };
            let is_wrapper = self.keys.is_empty()
                && ["arguments", "input"].contains(&name)
                && tool.is_some_and(|it| !it.may_take(name));
            out.push(if self.keys.is_empty() { '{' } else { ',' });
            if !is_wrapper {
                *out += &format!("{}:", Value::from(name));
            }
            self.keys.push(name.to_owned());
            let parameter = Parameter::of(tool, name, is_string);
            let buffer = Some(String::new());
            let quoted = Quoted::default();
            self.value = Some(OpenValue { parameter, buffer, is_empty: true, is_wrapper, quoted });
        }
    }

    /// Returns true once the value has ended.
    fn read_value(&mut self, text: &mut &str, end: End, tool: Option<&Tool>, out: &mut String) -> bool {
        let mut found = (text.len(), None);
        let mut quoted = self.value.as_ref().expect("a value is open").quoted;
        for (at, _) in text.match_indices('<') {
            let (ahead, ahead_end) = window(&text[at..], end);
            found = match self.meaning(ahead, (text[..at].ends_with('\n'), quoted), tool, ahead_end) {
                Ok(Meaning::End(rest)) => (at, Some(at + ahead.len() - rest.len())),
                Ok(Meaning::Text(changed)) => {
                    quoted = changed;
                    continue;
                }
                Err(Head::Incomplete)
                    if ahead_end == End::Open
                        || ahead_end == End::Cut && end == End::Cut && ahead.len() == text.len() - at =>
                {
                    (at, None)
                }
                Err(_) => continue,
            };
            break;
        }
        let value = self.value.as_mut().expect("a value is open");
        let has_lines = self.tags.has_lines;
        value.quoted = quoted;
        // The last line break waits, because it is the tag's if the value ends.
        let part = &text[..found.0];
        let part = part.strip_suffix('\n').filter(|_| has_lines).unwrap_or(part);
        let is_first = !part.is_empty() && std::mem::take(&mut value.is_empty);
        value.push(part.strip_prefix('\n').filter(|_| has_lines && is_first).unwrap_or(part), out);
        *text = &text[found.1.unwrap_or(part.len())..];
        match self.value.take_if(|_| found.1.is_some()) {
            None => return false,
            Some(OpenValue { buffer: None, .. }) => out.push('"'),
            Some(OpenValue { buffer: Some(text), is_wrapper: true, .. }) => {
                *out += &unwrapped(&self.keys[0], &text, tool)
            }
            Some(OpenValue { buffer: Some(text), parameter, .. }) => *out += &parameter.typed(&text).to_string(),
        }
        true
    }
}

impl OpenValue {
    fn push(&mut self, part: &str, out: &mut String) {
        let Some(buffer) = &mut self.buffer else { return push_escaped(out, part) };
        buffer.push_str(part);
        if !self.is_wrapper && self.parameter.is_surely_string(buffer) {
            out.push('"');
            push_escaped(out, buffer);
            self.buffer = None;
        }
    }
}

/// The members of the object in `text` if they are arguments of the tool, or else `text` as the argument `key`.
fn unwrapped(key: &str, text: &str, tool: Option<&Tool>) -> String {
    let value = Parameter::of(None, key, false).typed(text);
    let is_known = |name: &String| tool.is_some_and(|tool| tool.may_take(name));
    let is_all = value.as_object().is_some_and(|members| !members.is_empty() && members.keys().all(is_known));
    let json = if is_all { value } else { serde_json::json!({key: value}) }.to_string();
    json[1..json.len() - 1].to_owned()
}

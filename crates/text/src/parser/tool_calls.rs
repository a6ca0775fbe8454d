//! Finds the tool calls of each [`ToolCallFormat`] in a stream of text.

use std::sync::Arc;

use super::arguments::literal::{self, LiteralReader};
use super::arguments::tags::TagReader;
use super::arguments::{self, Head, Progress, window};
use super::format::ToolCallFormat;
use super::scan::{self, JsonScanner};
use super::{End, Part, Tool};

/// Splits text into content and tool calls.
pub(super) struct ToolCallParser {
    format: ToolCallFormat,
    tools: Arc<[Tool]>,
    parallel: bool,
    call_count: usize,
    /// Whitespace that is content only if no call follows.
    space: String,
    held: String,
    /// The content has opened a code span or a code block of Markdown.
    is_in_code: bool,
    state: State,
}

enum State {
    /// Outside a tool call. The flag is true while the output has been only whitespace.
    Text(bool),
    /// In what may be a call, whose first `marker` bytes are held too. Without its marker, it must name a known tool.
    Head { marker: usize, is_unmarked: bool },
    /// In a JSON object that is parsed when it is complete. It is held from `start` on, and scanned up to `at`.
    Whole { scanner: JsonScanner, start: usize, at: usize },
    /// Streaming the arguments of a call, with the tool's index.
    Arguments(Reader, Option<usize>),
    /// Skipping the rest of the JSON object that contains the arguments.
    Rest(JsonScanner),
    /// After whole arguments, where prose shows that the closing marker is missing.
    AfterArguments,
    /// Skipping to the end of the tool call.
    Tail,
    /// After a call in a list or a section: another call or the closing marker follows.
    BetweenCalls,
    /// No further call is allowed; the remaining output is discarded.
    Done,
}

enum Reader {
    Json(JsonScanner),
    Tags(TagReader),
    Literal(LiteralReader),
}

impl ToolCallParser {
    pub(super) fn new(format: ToolCallFormat, tools: &Arc<[Tool]>, parallel: bool) -> Self {
        let tools = tools.clone();
        let state = State::Text(true);
        Self {
            format,
            tools,
            parallel,
            call_count: 0,
            space: Default::default(),
            held: Default::default(),
            is_in_code: false,
            state,
        }
    }

    pub(super) fn has_calls(&self) -> bool {
        self.call_count > 0
    }

    /// At the end of the output, a call whose name was never parsed is returned as content.
    pub(super) fn push(&mut self, text: &str, end: End, parts: &mut Vec<Part>) {
        let mut held = std::mem::take(&mut self.held);
        held.push_str(text);
        let mut rest = held.as_str();
        while self.step(&mut rest, end, parts) {}
        held.drain(..held.len() - rest.len());
        self.held = held;
        // Whitespace after the last call is not content.
        if end != End::Open && !self.has_calls() && !self.space.is_empty() {
            parts.push(Part::Text(std::mem::take(&mut self.space)));
        }
    }

    /// Whether `text`, which follows the opening marker, begins a call of a known tool; `None` if it is too short to tell.
    pub(super) fn begins_call(&self, text: &str, end: End) -> Option<bool> {
        match self.parse_head(text, end) {
            Head::Incomplete => None,
            Head::Streamable { name, .. } => Some(self.tool(&name).is_some()),
            head => Some(head == Head::Whole),
        }
    }

    /// Where the part of a complete `output` begins that has only calls.
    pub(super) fn end_of_prose(&self, output: &str) -> usize {
        let mut trial = Self::new(self.format, &self.tools, true);
        let mut parts = Vec::new();
        let mut read = 0;
        let mut prose = 0;
        for next in output.match_indices(self.format.opening()).map(|(at, _)| at).chain([output.len()]) {
            trial.push(&output[read..next], if next == output.len() { End::Complete } else { End::Open }, &mut parts);
            if parts.drain(..).any(|part| matches!(part, Part::Text(_))) {
                prose = next;
            }
            read = next;
        }
        prose
    }

    fn tool(&self, name: &str) -> Option<usize> {
        self.tools.iter().position(|tool| tool.name == name)
    }

    /// Consumes the start of `text`, or changes the state. Returns false if more text is needed.
    fn step(&mut self, text: &mut &str, end: End, parts: &mut Vec<Part>) -> bool {
        match &mut self.state {
            &mut State::Text(is_first) => return self.text(text, is_first, end, parts),
            &mut State::Head { marker, is_unmarked } => return self.head(text, (marker, is_unmarked), end, parts),
            State::Whole { scanner, start, at } => {
                let (len, has_ended) = scanner.feed(&text[*at..]);
                *at += len;
                if !has_ended && end == End::Open {
                    return false;
                }
                let start = *start;
                let at = *at;
                match arguments::parse_whole(&text[start..at]) {
                    Some((name, arguments)) => {
                        self.begin_call(name, parts);
                        parts.push(Part::Arguments(arguments.to_string()));
                        *text = &text[at..];
                        self.state = State::Tail;
                    }
                    None => self.emit_text(text, at, parts),
                }
            }
            State::Arguments(reader, tool) => {
                let tool = tool.map(|index| &self.tools[index]);
                let mut json = String::new();
                let progress = match reader {
                    Reader::Json(scanner) => scanner.copy(text, &mut json),
                    Reader::Tags(reader) => reader.feed(text, end, tool, &mut json),
                    Reader::Literal(reader) => reader.feed(text, end, tool, &mut json),
                };
                parts.extend((!json.is_empty()).then_some(Part::Arguments(json)));
                self.state = match progress {
                    Progress::Open => return false,
                    _ if self.format.has_objects() => State::Rest(JsonScanner::inside_object()),
                    Progress::Ended => State::AfterArguments,
                    Progress::Broken => State::Tail,
                };
            }
            State::Rest(object) => {
                let Some(next) = text.chars().next() else { return false };
                // A marker shows that the object's closing brace is missing.
                let is_marker = next == '<' && !object.is_in_string();
                let (len, has_ended) = if is_marker { (0, true) } else { object.feed(&text[..next.len_utf8()]) };
                *text = &text[len..];
                if has_ended {
                    self.state = State::AfterArguments;
                }
            }
            State::AfterArguments => {
                *text = text.trim_start();
                let Some(next) = text.chars().next() else { return false };
                let is_prose = next.is_alphabetic() && self.parallel && self.closes_each_call();
                self.state = if is_prose { State::Text(false) } else { State::Tail };
            }
            State::Tail => return self.tail(text),
            State::BetweenCalls => return self.between_calls(text, end),
            State::Done => {
                *text = "";
                return false;
            }
        }
        true
    }

    /// Passes on the first `len` bytes as content, except their trailing whitespace.
    fn emit_text(&mut self, text: &mut &str, len: usize, parts: &mut Vec<Part>) {
        let (content, space) = text[..len].split_at(text[..len].trim_end().len());
        if !content.is_empty() {
            parts.push(Part::Text(std::mem::take(&mut self.space) + content));
            self.is_in_code ^= content.matches('`').count() % 2 == 1;
            self.state = State::Text(false);
        }
        self.space.push_str(space);
        *text = &text[len..];
    }

    fn text(&mut self, text: &mut &str, is_first: bool, end: End, parts: &mut Vec<Part>) -> bool {
        if is_first {
            self.emit_text(text, text.len() - text.trim_start().len(), parts);
            // Some models omit the opening marker when the whole output is a call.
            let bare = self.format.bare_prefix();
            if end == End::Open
                && [bare, self.format.opening()].iter().any(|it| it.len() > text.len() && it.starts_with(*text))
            {
                return false;
            }
            if !text.is_empty()
                && (!bare.is_empty() && text.starts_with(bare) || self.format == ToolCallFormat::NameLine)
                && !text.starts_with(self.format.opening())
            {
                let marker = if text.starts_with("<tool_call>") { "<tool_call>".len() } else { 0 };
                self.state = State::Head { marker, is_unmarked: self.format == ToolCallFormat::Python };
                return true;
            }
        }
        // A grammar would not hold a call without its opening marker to a strict tool's schema.
        let unmarked = self.format.call_start().filter(|_| !self.tools.iter().any(|tool| tool.strict));
        let markers = Vec::from_iter(self.format.openings().chain(unmarked));
        let Some((at, marker)) = scan::find_first(text, &markers) else {
            let waiting = if end == End::Open { scan::longest_overlap(text, &markers) } else { 0 };
            self.emit_text(text, text.len() - waiting, parts);
            return false;
        };
        self.emit_text(text, at, parts);
        let is_unmarked = Some(marker) == unmarked;
        if is_unmarked && self.is_in_code {
            self.emit_text(text, marker.len(), parts);
        } else {
            self.state = State::Head { marker: if is_unmarked { 0 } else { marker.len() }, is_unmarked };
        }
        true
    }

    fn parse_head(&self, text: &str, end: End) -> Head {
        use ToolCallFormat as F;
        let (ahead, end) = window(text, end);
        let start = match self.format {
            F::Python => ahead.trim_start().trim_start_matches('['),
            _ if self.format.has_objects() => {
                ahead.trim_start_matches(|c: char| c.is_whitespace() || "[,;".contains(c))
            }
            _ => ahead,
        };
        let head = match (self.format, self.format.tags(), self.format.call_syntax()) {
            (_, Some(tags), _) => TagReader::new(self.format, tags).head(start, end),
            (_, _, Some(syntax)) => Ok(syntax.parse_head(start)),
            (F::Python | F::PythonLines, ..) => literal::python_head(start),
            (F::Gemma, ..) => literal::gemma_head(start),
            (F::NameLine, ..) => Ok(self.name_line(start)),
            (F::MistralNamed, ..) => Ok(arguments::parse_named_head(start)),
            (F::KeyedList, ..) => Ok(arguments::parse_keyed_head(start)),
            _ => Ok(arguments::parse_head(start)),
        };
        match head.unwrap_or_else(|head| head) {
            Head::Streamable { name, at } => Head::Streamable { name, at: at + ahead.len() - start.len() },
            Head::Incomplete if end != End::Open => Head::Invalid,
            head => head,
        }
    }

    /// Parses a tool's name on a line of its own, which an object follows.
    fn name_line(&self, text: &str) -> Head {
        let mut heads = self.tools.iter().map(|tool| (tool, format!("{}\n{{", tool.name)));
        let line = text.trim_start();
        match heads.clone().find(|(_, head)| line.starts_with(head)) {
            Some((tool, head)) => {
                Head::Streamable { name: tool.name.clone(), at: text.len() - line.len() + head.len() - 1 }
            }
            None if heads.any(|(_, head)| head.starts_with(line)) => Head::Incomplete,
            None => Head::Invalid,
        }
    }

    fn head(&mut self, text: &mut &str, (marker, is_unmarked): (usize, bool), end: End, parts: &mut Vec<Part>) -> bool {
        match self.parse_head(&text[marker..], end) {
            Head::Incomplete => return false,
            Head::Streamable { name, at } if !is_unmarked || self.tool(&name).is_some() => {
                let reader = match (self.format, self.format.tags()) {
                    (_, Some(tags)) => Reader::Tags(TagReader::new(self.format, tags)),
                    (ToolCallFormat::Python | ToolCallFormat::PythonLines, _) => {
                        Reader::Literal(LiteralReader::new(false))
                    }
                    (ToolCallFormat::Gemma, _) => Reader::Literal(LiteralReader::new(true)),
                    _ => Reader::Json(JsonScanner::default()),
                };
                *text = &text[marker + at..];
                self.state = State::Arguments(reader, self.tool(&name));
                self.begin_call(name, parts);
            }
            Head::Whole => {
                let start = marker + text[marker..].find('{').expect("the head begins with a brace");
                self.state = State::Whole { scanner: JsonScanner::default(), start, at: start };
            }
            // That format's marker also starts a message that is not a call.
            _ if self.format == ToolCallFormat::NameLine => (*text, self.state) = (&text[marker..], State::Text(false)),
            _ => {
                self.emit_text(text, marker.max(text.ceil_char_boundary(1)), parts);
                self.state = State::Text(false);
            }
        }
        true
    }

    /// Whitespace before or between calls is not content.
    fn begin_call(&mut self, name: String, parts: &mut Vec<Part>) {
        self.call_count += 1;
        self.space.clear();
        parts.push(Part::ToolCall(name));
    }

    /// False if the format's markers enclose all calls together.
    fn closes_each_call(&self) -> bool {
        use ToolCallFormat as F;
        matches!(self.format, F::Hermes | F::Tagged | F::KeyValue | F::Gemma)
    }

    /// Skips to the marker that ends the call. If that is missing, it stops at whichever marker comes next.
    fn tail(&mut self, text: &mut &str) -> bool {
        let own_end = match self.format.call_syntax() {
            _ if !self.parallel => {
                self.state = State::Done;
                return true;
            }
            Some(syntax) => syntax.end,
            None if self.closes_each_call() => self.format.closing(),
            _ => {
                self.state = State::BetweenCalls;
                return true;
            }
        };
        let markers = Vec::from_iter(
            [own_end, self.format.closing(), self.format.opening()].into_iter().chain(self.format.call_start()),
        );
        let Some((at, marker)) = scan::find_first(text, &markers) else {
            *text = &text[text.len() - scan::longest_overlap(text, &markers)..];
            return false;
        };
        let is_in_section = self.format.call_syntax().is_some();
        *text = &text[at + if marker == own_end { marker.len() } else { 0 }..];
        self.state = if marker == own_end && !is_in_section { State::Text(false) } else { State::BetweenCalls };
        true
    }

    fn between_calls(&mut self, text: &mut &str, end: End) -> bool {
        let is_list = self.format.has_objects() || self.format == ToolCallFormat::Python;
        *text = text.trim_start_matches(|c: char| c.is_whitespace() || is_list && [';', ','].contains(&c));
        if is_list && let Some(rest) = text.strip_prefix(']') {
            *text = rest;
            return true;
        }
        let closing = if self.format == ToolCallFormat::Python { "<|python_end|>" } else { self.format.closing() };
        let markers = Vec::from_iter([closing, self.format.opening()].into_iter().filter(|it| !it.is_empty()));
        if text.is_empty() || end == End::Open && scan::longest_overlap(text, &markers) == text.len() {
            return false;
        }
        self.state = match text.strip_prefix(closing).filter(|_| !closing.is_empty()) {
            Some(rest) => {
                *text = rest;
                State::Text(false)
            }
            None if text.starts_with(self.format.opening()) || self.format.has_objects() && !text.starts_with('{') => {
                State::Text(false)
            }
            None if matches!(self.format, ToolCallFormat::MistralNamed | ToolCallFormat::NameLine) => {
                State::Text(false)
            }
            None => State::Head { marker: 0, is_unmarked: false },
        };
        true
    }
}

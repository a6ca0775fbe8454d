//! Separates the reasoning from the answer, which the parser of tool calls then gets.

use std::mem::take;

use super::channels::ChannelParser;
use super::reasoning::Phase;
use super::tool_calls::ToolCallParser;
use super::{End, ParserConfig, Part, ReasoningMode, scan};

/// Parses the output of one choice.
pub struct OutputParser {
    reasoning_mode: ReasoningMode,
    /// The opening marker of a call that the model may begin without closing its reasoning.
    early_call: Option<&'static str>,
    calls: Option<ToolCallParser>,
    channels: Option<ChannelParser>,
    /// Whitespace that is dropped if the reasoning begins or ends next.
    space: String,
    /// Text held back because it may be the start of a marker such as `</think>`.
    held: String,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Only whitespace so far; a reasoning block may still open.
    Start,
    /// Inside a reasoning block that has only whitespace so far.
    ReasoningStart,
    Reasoning,
    /// A call has begun in the reasoning. It is held, because it is only a draft if prose or an answer follows. The first
    /// `checked` bytes have no answer, and an end marker only where `closed` says.
    EarlyCall {
        checked: usize,
        closed: Option<usize>,
    },
    /// Skipping whitespace between the reasoning block and the content.
    AfterReasoning,
    Content,
}

impl OutputParser {
    pub fn new(config: &ParserConfig) -> Self {
        let state = match config.reasoning_mode {
            ReasoningMode::Never => State::Content,
            ReasoningMode::Optional(_) => State::Start,
            ReasoningMode::Open(_) => State::ReasoningStart,
        };
        let calls = config.call_format.map(|style| ToolCallParser::new(style, &config.tools, config.parallel));
        let channels = config.channels.then(|| ChannelParser::new(calls.is_some(), config.parallel));
        // The grammar of strict tools does not constrain such a call, so with them it remains reasoning.
        let early_call =
            config.call_format.filter(|_| !config.tools.iter().any(|tool| tool.strict)).map(|it| it.opening());
        Self {
            reasoning_mode: config.reasoning_mode,
            early_call,
            calls,
            channels,
            space: Default::default(),
            held: Default::default(),
            state,
        }
    }

    /// Whether a tool call has been parsed.
    pub fn has_called(&self) -> bool {
        self.calls.as_ref().is_some_and(ToolCallParser::has_calls)
            || self.channels.as_ref().is_some_and(ChannelParser::has_calls)
    }

    /// Feeds more model output and returns the reasoning, content and tool call fragments that it completes.
    pub fn push(&mut self, text: &str) -> Vec<Part> {
        self.advance(text, End::Open)
    }

    /// Flushes the held-back text at the `end` of the output.
    pub fn finish(&mut self, end: End) -> Vec<Part> {
        self.advance("", end)
    }

    pub(super) fn phase(&self) -> Phase {
        match (&self.channels, self.state) {
            (Some(channels), _) => channels.phase(),
            (None, State::Start) => Phase::Undecided,
            (None, State::AfterReasoning) if !self.held.is_empty() => Phase::Undecided,
            (None, State::Content) => Phase::Answer,
            (None, _) => Phase::Preamble,
        }
    }

    fn advance(&mut self, text: &str, end: End) -> Vec<Part> {
        let mut parts = Vec::new();
        if let Some(channels) = &mut self.channels {
            if end == End::Open {
                channels.push(text, &mut parts)
            } else {
                channels.finish(&mut parts)
            }
            return parts;
        }
        let mut held = take(&mut self.held);
        held.push_str(text);
        let mut rest = held.as_str();
        while self.state != State::Content && self.step(&mut rest, end, &mut parts) {}
        if self.state == State::Content {
            let content = take(&mut self.space) + take(&mut rest);
            match &mut self.calls {
                Some(calls) => calls.push(&content, end, &mut parts),
                None => parts.extend((!content.is_empty()).then_some(Part::Text(content))),
            }
        }
        held.drain(..held.len() - rest.len());
        self.held = held;
        parts
    }

    /// Consumes the start of `text`, or changes the state. Returns false if more text is needed.
    fn step(&mut self, text: &mut &str, end: End, parts: &mut Vec<Part>) -> bool {
        let (start, stop) = self.reasoning_mode.markers();
        let label = self.reasoning_mode.label();
        // A model may repeat a marker, or write only the one that ends the reasoning.
        let (markers, otherwise) = match self.state {
            State::Reasoning => return self.reasoning(text, end, parts),
            State::EarlyCall { checked, closed } => return self.early_call(text, (checked, closed), end, parts),
            State::Start => ([(start, State::ReasoningStart), (stop, State::AfterReasoning)], State::Content),
            State::ReasoningStart => {
                ([(start, State::ReasoningStart), (label, State::ReasoningStart)], State::Reasoning)
            }
            State::AfterReasoning | State::Content => ([(stop, State::AfterReasoning); 2], State::Content),
        };
        let (space, rest) = text.split_at(text.len() - text.trim_start().len());
        *text = rest;
        if self.state == State::Start {
            self.space.push_str(space);
        }
        let mut markers = markers.into_iter().filter(|(marker, _)| !marker.is_empty());
        if let Some((rest, state)) =
            markers.clone().find_map(|(marker, state)| Some((text.strip_prefix(marker)?, state)))
        {
            *text = rest;
            self.state = state;
            self.space = String::new();
        } else if end == End::Open && markers.any(|(marker, _)| marker.starts_with(*text)) {
            return false;
        } else {
            self.state = otherwise;
        }
        true
    }

    /// Passes on the first `len` bytes as reasoning, except their trailing whitespace.
    fn emit(&mut self, text: &mut &str, len: usize, parts: &mut Vec<Part>) {
        let (reasoning, space) = text[..len].split_at(text[..len].trim_end().len());
        if !reasoning.is_empty() {
            parts.push(Part::Reasoning(take(&mut self.space) + reasoning));
        }
        self.space.push_str(space);
        *text = &text[len..];
    }

    fn reasoning(&mut self, text: &mut &str, end: End, parts: &mut Vec<Part>) -> bool {
        let stop = self.reasoning_mode.markers().1;
        let interruption = self.reasoning_mode.interruption();
        let markers = Vec::from_iter([stop].into_iter().chain(interruption.or(self.early_call)));
        let Some((at, marker)) = scan::find_first(text, &markers) else {
            let waiting = if end == End::Open { scan::longest_overlap(text, &markers) } else { 0 };
            self.emit(text, text.len() - waiting, parts);
            parts.extend((end != End::Open && !self.space.is_empty()).then(|| Part::Reasoning(take(&mut self.space))));
            return false;
        };
        self.emit(text, at, parts);
        if marker == stop || interruption.is_some() {
            *text = text.strip_prefix(stop).unwrap_or(text);
            self.state = State::AfterReasoning;
            self.space = String::new();
            return true;
        }
        match self.calls.as_ref().map_or(Some(false), |calls| calls.begins_call(&text[marker.len()..], end)) {
            None => return false,
            Some(true) => self.state = State::EarlyCall { checked: 0, closed: None },
            Some(false) => self.emit(text, marker.len(), parts),
        }
        true
    }

    fn early_call(
        &mut self,
        text: &mut &str,
        (checked, closed): (usize, Option<usize>),
        end: End,
        parts: &mut Vec<Part>,
    ) -> bool {
        let stop = self.reasoning_mode.markers().1;
        let closed = closed.or_else(|| text[checked..].find(stop).map(|at| checked + at));
        let has_answer = closed.is_some_and(|at| !text[checked.max(at + stop.len())..].trim_start().is_empty());
        if end == End::Open && !has_answer {
            let waiting = if closed.is_some() { 0 } else { scan::overlap(text, stop) };
            self.state = State::EarlyCall { checked: text.len() - waiting, closed };
            return false;
        }
        let held = &text[..closed.unwrap_or(text.len())];
        let calls = self.calls.as_mut().expect("a call has begun");
        match if end == End::Complete && !has_answer { calls.end_of_prose(held) } else { held.len() } {
            0 => {
                calls.push(held, end, parts);
                *text = "";
                self.state = State::Content;
                self.space = String::new();
            }
            drafts => {
                self.emit(text, drafts, parts);
                self.state = State::Reasoning;
            }
        }
        true
    }
}

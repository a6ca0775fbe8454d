//! Finds where reasoning ends in the raw output, before stop strings are searched for.

use super::{OutputParser, ParserConfig, Part};

/// What the output so far belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// It may still turn out to be a marker.
    Undecided,
    /// Reasoning, or the markers and whitespace around it.
    Preamble,
    Answer,
}

/// Splits the output of one choice into the preamble, which holds the reasoning, and the answer after it.
pub struct ReasoningSplitter {
    /// `None` once the answer has begun.
    parser: Option<OutputParser>,
    undecided: String,
    has_reasoned: bool,
}

impl ReasoningSplitter {
    pub fn new(config: Option<&ParserConfig>) -> Self {
        let may_reason = |config: &&ParserConfig| config.reasoning_end().is_some();
        Self { parser: config.filter(may_reason).map(OutputParser::new), undecided: String::new(), has_reasoned: false }
    }

    /// Whether the preamble has had more than markers and whitespace.
    pub fn has_reasoned(&self) -> bool {
        self.has_reasoned
    }

    pub fn is_reasoning(&self) -> bool {
        self.parser.as_ref().is_some_and(|parser| parser.phase() == Phase::Preamble)
    }

    /// Returns what `text` adds to the preamble and to the answer.
    pub fn push(&mut self, text: &str) -> (String, String) {
        let mut preamble = String::new();
        let mut rest = text.chars();
        while let Some(parser) = &mut self.parser
            && let Some(c) = rest.next()
        {
            self.undecided.push(c);
            let parts = parser.push(c.encode_utf8(&mut [0; 4]));
            self.has_reasoned |= parts.iter().any(|part| matches!(part, Part::Reasoning(_)));
            match parser.phase() {
                Phase::Undecided => {}
                Phase::Preamble => preamble += &std::mem::take(&mut self.undecided),
                Phase::Answer => {
                    // With channels, the answer begins after a header and not with its own first character.
                    if self.undecided.ends_with(super::channels::MESSAGE) {
                        preamble += &std::mem::take(&mut self.undecided);
                    }
                    self.parser = None;
                }
            }
        }
        let answer = if self.parser.is_none() { self.finish() + rest.as_str() } else { String::new() };
        (preamble, answer)
    }

    /// Flushes the undecided text, which at the end of the output is part of the answer.
    pub fn finish(&mut self) -> String {
        std::mem::take(&mut self.undecided)
    }
}

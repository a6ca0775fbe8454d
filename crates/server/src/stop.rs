//! Incremental stop string matching.

use std::ops::Range;
use std::sync::Arc;

use distkv_text::parser::overlap;

/// Finds the first stop string in streamed text, holding back any suffix that could still become one. The result does
/// not depend on how the text is split into pieces.
///
/// Hidden text is searched but never emitted. It is used for control tokens, which are omitted from the output but can
/// still be stop strings.
pub(super) struct StopMatcher {
    stops: Arc<[String]>,
    /// Include the matched stop string in the output.
    include_in_output: bool,
    held: String,
    /// Byte ranges of `held` that must not be emitted, in order.
    hidden: Vec<Range<usize>>,
    /// Index of the stop string that matched.
    found: Option<usize>,
}

#[derive(Debug, PartialEq)]
pub(super) struct StopResult {
    /// Text that can no longer be part of a stop string.
    pub text: String,
    /// A stop string matched, and `text` is the last output.
    pub stopped: bool,
}

impl StopMatcher {
    /// No stop string may be empty.
    pub(super) fn new(stops: Arc<[String]>, include_in_output: bool) -> Self {
        Self { stops, include_in_output, held: String::new(), hidden: Vec::new(), found: None }
    }

    /// The stop string that matched, if any.
    pub(super) fn found(&self) -> Option<&str> {
        self.found.map(|stop| self.stops[stop].as_str())
    }

    /// True if there are no stop strings.
    pub(super) fn is_empty(&self) -> bool {
        self.stops.is_empty()
    }

    /// Feeds the next piece of text. Must not be called after a match.
    pub(super) fn push(&mut self, piece: &str) -> StopResult {
        if self.stops.is_empty() {
            return StopResult { text: piece.to_owned(), stopped: false };
        }
        self.held.push_str(piece);
        self.search()
    }

    /// Feeds text that is searched but not emitted.
    pub(super) fn push_hidden(&mut self, piece: &str) -> StopResult {
        if self.stops.is_empty() {
            return StopResult { text: String::new(), stopped: false };
        }
        self.hidden.push(self.held.len()..self.held.len() + piece.len());
        self.held.push_str(piece);
        self.search()
    }

    fn search(&mut self) -> StopResult {
        // The match that ends first wins; ties go to the one that starts first.
        let text = &self.held;
        let ends = |(i, stop): (usize, &String)| text.find(stop.as_str()).map(|at| (at + stop.len(), at, i));
        if let Some((end, start, stop)) = self.stops.iter().enumerate().filter_map(ends).min() {
            self.found = Some(stop);
            let text = self.take(if self.include_in_output { end } else { start });
            return StopResult { text, stopped: true };
        }
        let safe_len = text.len() - self.stops.iter().map(|stop| overlap(text, stop)).max().unwrap_or(0);
        let text = self.take(safe_len);
        StopResult { text, stopped: false }
    }

    /// Flushes the held-back text at the end of the output.
    pub(super) fn finish(&mut self) -> String {
        self.take(self.held.len())
    }

    /// Removes the first `len` bytes of `held` and returns them without the `hidden` ranges (control tokens).
    fn take(&mut self, len: usize) -> String {
        let rest = self.held.split_off(len);
        let taken = std::mem::replace(&mut self.held, rest);
        let mut text = String::with_capacity(taken.len());
        let mut at = 0;
        for hidden in &self.hidden {
            text.push_str(&taken[at..hidden.start.clamp(at, len)]);
            at = hidden.end.clamp(at, len);
        }
        text.push_str(&taken[at..]);
        self.hidden.retain(|hidden| hidden.end > len);
        self.hidden.iter_mut().for_each(|h| *h = h.start.saturating_sub(len)..h.end - len);
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn run(stops: &[&str], pieces: &[&str]) -> (Vec<String>, bool) {
        let mut matcher = StopMatcher::new(stops.iter().map(|s| s.to_string()).collect(), false);
        let mut out = Vec::new();
        for piece in pieces {
            let result = matcher.push(piece);
            out.push(result.text);
            if result.stopped {
                return (out, true);
            }
        }
        out.push(matcher.finish());
        (out, false)
    }

    #[test]
    fn a_partial_match_is_held_back_until_resolved() {
        assert_eq!(run(&["END"], &["a E", "N", "x"]), (vec!["a ".into(), "".into(), "ENx".into(), "".into()], false));
        assert_eq!(run(&["END"], &["a E", "ND b"]), (vec!["a ".into(), "".into()], true));
        assert_eq!(run(&["END"], &["a EN"]), (vec!["a ".into(), "EN".into()], false));
        assert_eq!(run(&["é!"], &["caf", "é", "!"]), (vec!["caf".into(), "".into(), "".into()], true));
    }

    #[test]
    fn the_stop_that_ends_first_wins() {
        assert_eq!(run(&["bcd", "c"], &["abcd"]), (vec!["ab".into()], true));
        assert_eq!(run(&["c", "bc"], &["abcd"]), (vec!["a".into()], true));
    }

    #[test]
    fn hidden_text_is_searched_and_never_shown() {
        let matcher = |stop: &str, include_in_output| StopMatcher::new([stop.to_owned()].into(), include_in_output);
        let result = |text: &str, stopped| StopResult { text: text.into(), stopped };
        let mut m = matcher("<|end|>", false);
        assert_eq!(m.push("a"), result("a", false));
        assert_eq!(m.push_hidden("<|end|>"), result("", true));
        // A stop string that spans hidden and visible text; a possible prefix is held back.
        let mut m = matcher("<s>b", false);
        assert_eq!(m.push("x<"), result("x", false));
        assert_eq!(m.push_hidden("<s>"), result("<", false));
        assert_eq!(m.push("c"), result("c", false));
        assert_eq!(m.push_hidden("<s>"), result("", false));
        assert_eq!(m.push("b"), result("", true));
        let mut m = matcher("<s>b", true);
        m.push_hidden("<s>");
        assert_eq!(m.push("bc"), result("b", true));
        let mut m = matcher("<s>b", false);
        m.push_hidden("<s>");
        assert_eq!(m.finish(), "");
    }

    proptest! {
        #[test]
        fn matching_is_independent_of_chunking(
            text in "[abé]{0,24}",
            stops in prop::collection::vec("[abé]{1,4}", 0..4),
            cuts in prop::collection::vec(any::<bool>(), 24),
        ) {
            let stops: Vec<&str> = stops.iter().map(String::as_str).collect();
            let whole = run(&stops, &[&text]);
            let mut pieces = vec![String::new()];
            for (c, cut) in text.chars().zip(cuts) {
                if cut { pieces.push(String::new()); }
                pieces.last_mut().unwrap().push(c);
            }
            let cut = run(&stops, &pieces.iter().map(String::as_str).collect::<Vec<_>>());
            prop_assert_eq!(cut.0.concat(), whole.0.concat());
            prop_assert_eq!(cut.1, whole.1);
            prop_assert_eq!(whole.1, stops.iter().any(|s| text.contains(s)));
        }
    }
}

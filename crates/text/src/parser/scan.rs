//! Helpers that find delimiters in incomplete text.

use super::arguments::{Progress, push_escaped};

/// Length of the longest suffix of `text` that is a proper prefix of `marker`.
pub fn overlap(text: &str, marker: &str) -> usize {
    let longest = text.len().min(marker.len().saturating_sub(1));
    (1..=longest).rev().find(|&n| marker.is_char_boundary(n) && text.ends_with(&marker[..n])).unwrap_or(0)
}

/// The longest [`overlap`] with any of the `markers`.
pub(super) fn longest_overlap(text: &str, markers: &[&str]) -> usize {
    markers.iter().map(|marker| overlap(text, marker)).max().unwrap_or(0)
}

/// The first of the `markers` in `text`, with its position. It takes time only up to there.
pub(super) fn find_first<'a>(text: &str, markers: &[&'a str]) -> Option<(usize, &'a str)> {
    let mut starts = text.match_indices(|c| markers.iter().any(|marker| marker.starts_with(c)));
    starts.find_map(|(at, _)| Some((at, *markers.iter().find(|marker| text[at..].starts_with(**marker))?)))
}

/// Incrementally finds the end of one JSON value.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct JsonScanner {
    depth: usize,
    in_string: bool,
    escaped: bool,
    started: bool,
}

impl JsonScanner {
    /// A scanner that starts inside an open object.
    pub(super) fn inside_object() -> Self {
        Self { depth: 1, started: true, ..Self::default() }
    }

    pub(super) fn is_in_string(&self) -> bool {
        self.in_string
    }

    /// Moves the value's part of `text` to `out`. It escapes the line breaks and tabs that models leave in strings.
    pub(super) fn copy(&mut self, text: &mut &str, out: &mut String) -> Progress {
        while !text.is_empty() {
            let plain = text.find(|c| c < ' ').unwrap_or(text.len());
            let is_raw = plain == 0 && self.in_string && !self.escaped;
            let (len, has_ended) = self.feed(&text[..plain.max(1)]);
            if is_raw {
                push_escaped(out, &text[..len])
            } else {
                out.push_str(&text[..len])
            }
            *text = &text[len..];
            if has_ended {
                return Progress::Ended;
            }
        }
        Progress::Open
    }

    /// Returns how many bytes of `text` belong to the value, and whether the value is complete.
    pub(super) fn feed(&mut self, text: &str) -> (usize, bool) {
        for (at, c) in text.char_indices() {
            let after = at + c.len_utf8();
            if self.in_string {
                match c {
                    _ if self.escaped => self.escaped = false,
                    '\\' => self.escaped = true,
                    '"' => {
                        self.in_string = false;
                        if self.depth == 0 {
                            return (after, true);
                        }
                    }
                    _ => {}
                }
                continue;
            }
            match c {
                '"' => (self.in_string, self.started) = (true, true),
                '{' | '[' => {
                    self.depth += 1;
                    self.started = true;
                }
                // A number or keyword ends at its container's delimiter.
                '}' | ']' | ',' if self.depth == 0 => return (at, true),
                '}' | ']' => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        return (after, true);
                    }
                }
                c if c.is_whitespace() && self.depth == 0 && self.started => return (at, true),
                c => self.started |= !c.is_whitespace(),
            }
        }
        (text.len(), false)
    }
}

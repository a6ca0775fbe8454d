//! Helpers that find delimiters in incomplete text.

/// Length of the longest suffix of `text` that is a proper prefix of `marker`.
pub fn overlap(text: &str, marker: &str) -> usize {
    let longest = text.len().min(marker.len().saturating_sub(1));
    (1..=longest).rev().find(|&n| marker.is_char_boundary(n) && text.ends_with(&marker[..n])).unwrap_or(0)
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

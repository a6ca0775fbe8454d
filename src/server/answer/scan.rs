//! Helpers that find delimiters in incomplete text.

/// Length of the longest suffix of `text` that is a proper prefix of `marker`.
pub(super) fn overlap(text: &str, mark: &str) -> usize {
    let longest = text.len().min(mark.len().saturating_sub(1));
    (1..=longest).rev().find(|&n| mark.is_char_boundary(n) && text.ends_with(&mark[..n])).unwrap_or(0)
}

/// Incrementally finds the end of one JSON value.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Value {
    depth: usize,
    in_text: bool,
    escaped: bool,
    begun: bool,
}

impl Value {
    /// A scanner that starts inside an open object.
    pub(super) fn inside() -> Self {
        Self { depth: 1, begun: true, ..Self::default() }
    }

    /// Returns how many bytes of `text` belong to the value, and whether the value is complete.
    pub(super) fn walk(&mut self, text: &str) -> (usize, bool) {
        for (at, c) in text.char_indices() {
            let after = at + c.len_utf8();
            if self.in_text {
                match c {
                    _ if self.escaped => self.escaped = false,
                    '\\' => self.escaped = true,
                    '"' => {
                        self.in_text = false;
                        if self.depth == 0 {
                            return (after, true);
                        }
                    }
                    _ => {}
                }
                continue;
            }
            match c {
                '"' => (self.in_text, self.begun) = (true, true),
                '{' | '[' => {
                    self.depth += 1;
                    self.begun = true;
                }
                // A number or keyword ends at its container's delimiter.
                '}' | ']' | ',' if self.depth == 0 => return (at, true),
                '}' | ']' => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        return (after, true);
                    }
                }
                c if c.is_whitespace() && self.depth == 0 && self.begun => return (at, true),
                c => self.begun |= !c.is_whitespace(),
            }
        }
        (text.len(), false)
    }
}

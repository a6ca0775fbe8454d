//! Groups parsed output into consecutive reasoning, text and tool call blocks, as the Responses and Messages APIs
//! stream them.

use distkv_text::parser::Part;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Kind {
    Reasoning,
    Text,
    /// A call to the named tool. The block's content is the JSON arguments.
    ToolCall(String),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Block {
    pub kind: Kind,
    pub content: String,
}

/// A change to the last output block (reasoning, text or tool call).
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Change {
    Start,
    Delta(String),
    Stop,
}

/// The reasoning, text and tool call blocks of a response so far.
#[derive(Debug, Default)]
pub(super) struct Blocks {
    pub all: Vec<Block>,
    open: bool,
}

impl Blocks {
    /// Appends `parts`, calling `on_change` with each change, the block's index and the updated block.
    pub(super) fn push(&mut self, parts: Vec<Part>, mut on_change: impl FnMut(Change, usize, &Block)) {
        for part in parts {
            let (kind, content) = match part {
                Part::Text(text) => (Some(Kind::Text), text),
                Part::Reasoning(text) => (Some(Kind::Reasoning), text),
                Part::ToolCall(name) => (Some(Kind::ToolCall(name)), String::new()),
                Part::Arguments(more) => (None, more),
            };
            let continues = match (&kind, self.all.last()) {
                (None, _) => true,
                (Some(Kind::ToolCall(_)), _) | (_, None) => false,
                (Some(kind), Some(last)) => self.open && last.kind == *kind,
            };
            if let Some(kind) = kind.filter(|_| !continues) {
                self.end(&mut on_change);
                self.all.push(Block { kind, content: String::new() });
                self.open = true;
                self.notify(Change::Start, &mut on_change);
            }
            if let Some(last) = self.all.last_mut().filter(|_| !content.is_empty()) {
                last.content.push_str(&content);
                self.notify(Change::Delta(content), &mut on_change);
            }
        }
    }

    /// Closes the last output block if it is still open.
    pub(super) fn end(&mut self, on_change: &mut impl FnMut(Change, usize, &Block)) {
        if std::mem::take(&mut self.open) {
            self.notify(Change::Stop, on_change);
        }
    }

    fn notify(&self, change: Change, notify: &mut impl FnMut(Change, usize, &Block)) {
        if let Some(last) = self.all.last() {
            notify(change, self.all.len() - 1, last);
        }
    }

    /// Whether a tool was called.
    pub(super) fn has_call(&self) -> bool {
        self.all.iter().any(|block| matches!(block.kind, Kind::ToolCall(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_grouped_into_consecutive_blocks() {
        let mut blocks = Blocks::default();
        let mut changes = Vec::new();
        let mut on_change = |change: Change, index: usize, _: &Block| changes.push((index, change));
        let text = |text: &str| Part::Text(text.into());
        blocks.push(vec![Part::Reasoning("hm".into()), text("a"), text("b")], &mut on_change);
        blocks.push(
            vec![Part::ToolCall("f".into()), Part::Arguments("{}".into()), Part::ToolCall("f".into())],
            &mut on_change,
        );
        blocks.end(&mut on_change);
        blocks.end(&mut on_change);
        let delta = |text: &str| Change::Delta(text.into());
        let expected = [
            (0, Change::Start),
            (0, delta("hm")),
            (0, Change::Stop),
            (1, Change::Start),
            (1, delta("a")),
            (1, delta("b")),
            (1, Change::Stop),
            (2, Change::Start),
            (2, delta("{}")),
            (2, Change::Stop),
            (3, Change::Start),
            (3, Change::Stop),
        ];
        assert_eq!(changes, expected);
        assert_eq!(blocks.all[1], Block { kind: Kind::Text, content: "ab".into() });
    }
}

//! Groups parsed output into consecutive reasoning, text and tool call blocks, as the Responses and Messages APIs
//! stream them.

use distkv_text::parser::Part;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum BlockKind {
    Reasoning,
    Text,
    /// A call to the named tool. The block's content is the JSON arguments.
    ToolCall(String),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct ContentBlock {
    pub kind: BlockKind,
    pub content: String,
}

/// A change to the last output block (reasoning, text or tool call).
#[derive(Clone, Debug, PartialEq)]
pub(super) enum BlockChange {
    Start,
    Delta(String),
    Stop,
}

/// The reasoning, text and tool call blocks of a response so far.
#[derive(Debug, Default)]
pub(super) struct ContentBlocks {
    pub all: Vec<ContentBlock>,
    open: bool,
}

impl ContentBlocks {
    /// Appends `parts`, calling `on_change` with each change, the block's index and the updated block.
    pub(super) fn push(&mut self, parts: Vec<Part>, mut on_change: impl FnMut(BlockChange, usize, &ContentBlock)) {
        for part in parts {
            let (kind, content) = match part {
                Part::Text(text) => (Some(BlockKind::Text), text),
                Part::Reasoning(text) => (Some(BlockKind::Reasoning), text),
                Part::ToolCall(name) => (Some(BlockKind::ToolCall(name)), String::new()),
                Part::Arguments(more) => (None, more),
            };
            let continues = match (&kind, self.all.last()) {
                (None, _) => true,
                (Some(BlockKind::ToolCall(_)), _) | (_, None) => false,
                (Some(kind), Some(last)) => self.open && last.kind == *kind,
            };
            if let Some(kind) = kind.filter(|_| !continues) {
                self.end(&mut on_change);
                self.all.push(ContentBlock { kind, content: String::new() });
                self.open = true;
                self.notify(BlockChange::Start, &mut on_change);
            }
            if let Some(last) = self.all.last_mut().filter(|_| !content.is_empty()) {
                last.content.push_str(&content);
                self.notify(BlockChange::Delta(content), &mut on_change);
            }
        }
    }

    /// Closes the last output block if it is still open.
    pub(super) fn end(&mut self, on_change: &mut impl FnMut(BlockChange, usize, &ContentBlock)) {
        if std::mem::take(&mut self.open) {
            self.notify(BlockChange::Stop, on_change);
        }
    }

    fn notify(&self, change: BlockChange, notify: &mut impl FnMut(BlockChange, usize, &ContentBlock)) {
        if let Some(last) = self.all.last() {
            notify(change, self.all.len() - 1, last);
        }
    }

    /// Whether a tool was called.
    pub(super) fn has_call(&self) -> bool {
        self.all.iter().any(|block| matches!(block.kind, BlockKind::ToolCall(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_grouped_into_consecutive_blocks() {
        let mut blocks = ContentBlocks::default();
        let mut changes = Vec::new();
        let mut on_change = |change: BlockChange, index: usize, _: &ContentBlock| changes.push((index, change));
        let text = |text: &str| Part::Text(text.into());
        blocks.push(vec![Part::Reasoning("hm".into()), text("a"), text("b")], &mut on_change);
        blocks.push(
            vec![Part::ToolCall("f".into()), Part::Arguments("{}".into()), Part::ToolCall("f".into())],
            &mut on_change,
        );
        blocks.end(&mut on_change);
        blocks.end(&mut on_change);
        let delta = |text: &str| BlockChange::Delta(text.into());
        let expected = [
            (0, BlockChange::Start),
            (0, delta("hm")),
            (0, BlockChange::Stop),
            (1, BlockChange::Start),
            (1, delta("a")),
            (1, delta("b")),
            (1, BlockChange::Stop),
            (2, BlockChange::Start),
            (2, delta("{}")),
            (2, BlockChange::Stop),
            (3, BlockChange::Start),
            (3, BlockChange::Stop),
        ];
        assert_eq!(changes, expected);
        assert_eq!(blocks.all[1], ContentBlock { kind: BlockKind::Text, content: "ab".into() });
    }
}

//! Groups parsed output into consecutive reasoning, text and tool call blocks, as the Responses and Messages APIs
//! stream them.

use super::answer::Part;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Kind {
    Thought,
    Text,
    /// A call to the named tool. The block's content is the JSON arguments.
    Call(String),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Block {
    pub kind: Kind,
    pub content: String,
}

/// A change to the last block.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Change {
    Begins,
    Grows(String),
    Ends,
}

/// The blocks so far.
#[derive(Debug, Default)]
pub(super) struct Blocks {
    pub all: Vec<Block>,
    open: bool,
}

impl Blocks {
    /// Appends `parts`, calling `on_change` with each change, the block's index and the updated block.
    pub(super) fn push(&mut self, parts: Vec<Part>, mut tell: impl FnMut(Change, usize, &Block)) {
        for part in parts {
            let (kind, content) = match part {
                Part::Text(text) => (Some(Kind::Text), text),
                Part::Thought(text) => (Some(Kind::Thought), text),
                Part::Call(name) => (Some(Kind::Call(name)), String::new()),
                Part::Arguments(more) => (None, more),
            };
            let goes_on = match (&kind, self.all.last()) {
                (None, _) => true,
                (Some(Kind::Call(_)), _) | (_, None) => false,
                (Some(kind), Some(last)) => self.open && last.kind == *kind,
            };
            if let Some(kind) = kind.filter(|_| !goes_on) {
                self.end(&mut tell);
                self.all.push(Block { kind, content: String::new() });
                self.open = true;
                self.tell(Change::Begins, &mut tell);
            }
            if let Some(last) = self.all.last_mut().filter(|_| !content.is_empty()) {
                last.content.push_str(&content);
                self.tell(Change::Grows(content), &mut tell);
            }
        }
    }

    /// Closes the last block if it is still open.
    pub(super) fn end(&mut self, tell: &mut impl FnMut(Change, usize, &Block)) {
        if std::mem::take(&mut self.open) {
            self.tell(Change::Ends, tell);
        }
    }

    fn tell(&self, change: Change, tell: &mut impl FnMut(Change, usize, &Block)) {
        if let Some(last) = self.all.last() {
            tell(change, self.all.len() - 1, last);
        }
    }

    /// Whether a tool was called.
    pub(super) fn has_call(&self) -> bool {
        self.all.iter().any(|block| matches!(block.kind, Kind::Call(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_follow_each_other() {
        let mut blocks = Blocks::default();
        let mut told = Vec::new();
        let mut tell = |change: Change, index: usize, _: &Block| told.push((index, change));
        let text = |text: &str| Part::Text(text.into());
        blocks.push(vec![Part::Thought("hm".into()), text("a"), text("b")], &mut tell);
        blocks.push(vec![Part::Call("f".into()), Part::Arguments("{}".into()), Part::Call("f".into())], &mut tell);
        blocks.end(&mut tell);
        blocks.end(&mut tell);
        let grows = |text: &str| Change::Grows(text.into());
        let expected = [
            (0, Change::Begins),
            (0, grows("hm")),
            (0, Change::Ends),
            (1, Change::Begins),
            (1, grows("a")),
            (1, grows("b")),
            (1, Change::Ends),
            (2, Change::Begins),
            (2, grows("{}")),
            (2, Change::Ends),
            (3, Change::Begins),
            (3, Change::Ends),
        ];
        assert_eq!(told, expected);
        assert_eq!(blocks.all[1], Block { kind: Kind::Text, content: "ab".into() });
    }
}

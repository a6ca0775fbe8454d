//! Converts llama.cpp's GBNF grammars to Lark.

mod chars;
mod parse;
mod terminals;
#[cfg(test)]
mod tests;

use std::collections::HashMap;

use distkv_error::Problem;

use super::literal;

pub(crate) use self::chars::Chars;

/// An index into [`Grammar::nodes`].
type NodeId = usize;

/// Only a rule is the child of several nodes.
#[derive(Debug)]
enum Node {
    /// At most one character.
    Literal(String),
    /// A longer literal, with a node for each character.
    Word(String, Vec<NodeId>),
    Class {
        /// In Lark syntax.
        regex: String,
        chars: Chars,
    },
    /// With its body.
    Rule(NodeId),
    Sequence(Vec<NodeId>),
    Choice(Vec<NodeId>),
    Repeat {
        part: NodeId,
        min: usize,
        max: Option<usize>,
    },
}

impl Node {
    fn children(&self) -> &[NodeId] {
        match self {
            Self::Literal(_) | Self::Class { .. } => &[],
            Self::Rule(child) | Self::Repeat { part: child, .. } => std::slice::from_ref(child),
            Self::Word(_, children) | Self::Sequence(children) | Self::Choice(children) => children,
        }
    }
}

struct Grammar {
    nodes: Vec<Node>,
    root: NodeId,
}

impl Grammar {
    /// The nodes that the root uses. Each comes after its children, except for one child in each cycle.
    fn children_first(&self) -> Vec<NodeId> {
        self.reachable(|_| true).collect()
    }

    /// In post-order, without the children of nodes that it does not `enter`.
    fn reachable(&self, enter: impl Fn(NodeId) -> bool) -> impl Iterator<Item = NodeId> {
        let visit = move |id: NodeId| (id, if enter(id) { self.nodes[id].children() } else { &[] }.iter());
        let mut path = vec![visit(self.root)];
        let mut is_seen = vec![false; self.nodes.len()];
        is_seen[self.root] = true;
        std::iter::from_fn(move || {
            while let Some(&child) = path.last_mut()?.1.next() {
                path.extend((!std::mem::replace(&mut is_seen[child], true)).then(|| visit(child)));
            }
            path.pop().map(|(id, _)| id)
        })
    }
}

/// Converts `source` to rules in which `form` matches its `root`. `rivals` are the first characters of what the output
/// may begin with instead.
pub(crate) fn to_lark(source: &str, rivals: Chars) -> Result<String, Problem> {
    let mut grammar = parse::parse(source)?;
    let is_terminal = terminals::choose(&mut grammar, rivals);
    let mut writer = Writer { grammar: &grammar, is_terminal, numbers: HashMap::new(), unwritten: Vec::new() };
    let mut lark = format!("form: {}\n", writer.expression(grammar.root, Level::Rule, Place::Whole));
    while let Some((id, level)) = writer.unwritten.pop() {
        let body = if let Node::Rule(body) = grammar.nodes[id] { body } else { id };
        lark += &format!("{}: {}\n", writer.name(id, level), writer.expression(body, level, Place::Whole));
    }
    Ok(lark)
}

/// What a Lark definition defines.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Level {
    Rule,
    Terminal,
}

/// Where an expression stands, from the loosest binding to the tightest.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Place {
    Whole,
    InSequence,
    Repeated,
}

struct Writer<'a> {
    grammar: &'a Grammar,
    is_terminal: Vec<bool>,
    numbers: HashMap<(NodeId, Level), usize>,
    /// Names that are in use, and have no definition yet.
    unwritten: Vec<(NodeId, Level)>,
}

impl Writer<'_> {
    /// GBNF's names are not kept, because upper case means a terminal in Lark.
    fn name(&mut self, id: NodeId, level: Level) -> String {
        let next = self.numbers.len();
        let number = *self.numbers.entry((id, level)).or_insert(next);
        self.unwritten.extend((number == next).then_some((id, level)));
        format!("{}{number}", if level == Level::Rule { "g" } else { "G" })
    }

    /// The parser has limited the nesting within a rule.
    fn expression(&mut self, id: NodeId, level: Level, place: Place) -> String {
        let grammar = self.grammar;
        let begins_terminal = level == Level::Rule && self.is_terminal[id];
        let mut list = |parts: &[NodeId], place, separator| {
            parts.iter().map(|part| self.expression(*part, level, place)).collect::<Vec<_>>().join(separator)
        };
        let (text, binds) = match &grammar.nodes[id] {
            Node::Literal(text) => return literal(text),
            Node::Word(text, _) if begins_terminal || level == Level::Terminal => return literal(text),
            Node::Class { regex, .. } => return regex.clone(),
            _ if begins_terminal => return self.name(id, Level::Terminal),
            Node::Rule(_) => return self.name(id, level),
            Node::Choice(options) => (list(options, Place::Whole, "|"), Place::Whole),
            Node::Word(_, parts) | Node::Sequence(parts) => (list(parts, Place::InSequence, " "), Place::InSequence),
            Node::Repeat { part, min, max } => {
                let operator = match (min, max) {
                    (0, None) => "*".to_owned(),
                    (1, None) => "+".to_owned(),
                    (0, Some(1)) => "?".to_owned(),
                    (min, None) => format!("{{{min},}}"),
                    (min, Some(max)) => format!("{{{min},{max}}}"),
                };
                (list(&[*part], Place::Repeated, "") + &operator, Place::InSequence)
            }
        };
        if binds < place { format!("({text})") } else { text }
    }
}

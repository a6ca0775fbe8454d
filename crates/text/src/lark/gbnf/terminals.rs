//! Chooses the parts of a grammar that become terminals.
//!
//! The lexer handles a terminal as an automaton, whereas the parser works for each character of a rule. But the lexer is
//! greedy: it ends a terminal only if the next character continues none of the terminals that began at the same place,
//! and it never goes back. So `word ::= [a-z]+` cannot be a terminal if `"s"` may follow it.
//!
//! Each largest part without recursion is a candidate. A candidate that could take a character from what follows it, or
//! that competes with another terminal in this way, is split into its parts, which are the next candidates. The
//! parts of a literal are its characters.

use crate::structured_output::Extent;

use super::{Chars, Grammar, Node, NodeId};

/// Limits each iteration over the whole grammar. A grammar that needs more gets no larger terminals.
const MAX_ROUNDS: usize = 32;

/// Supersets of the characters in the texts that a node matches.
#[derive(Clone, Copy, Default, PartialEq)]
struct Shape {
    is_nullable: bool,
    first: Chars,
    /// In any later position.
    later: Chars,
    /// After a match that is not empty, on the way to a longer match.
    extends: Chars,
}

impl Shape {
    const EMPTY: Self = Self { is_nullable: true, first: Chars::NONE, later: Chars::NONE, extends: Chars::NONE };

    fn then(self, next: Self) -> Self {
        let if_nullable = |shape: Self, chars| if shape.is_nullable { chars } else { Chars::NONE };
        let later = self.later | next.later | if self.first == Chars::NONE { Chars::NONE } else { next.first };
        let is_ambiguous = next.first.meets(self.extends | if_nullable(self, self.first));
        Self {
            is_nullable: self.is_nullable && next.is_nullable,
            first: self.first | if_nullable(self, next.first),
            later,
            extends: if is_ambiguous { later } else { next.extends | if_nullable(next, self.extends | next.first) },
        }
    }

    fn or(self, other: Self) -> Self {
        let later = self.later | other.later;
        Self {
            is_nullable: self.is_nullable || other.is_nullable,
            first: self.first | other.first,
            later,
            extends: if self.first.meets(other.first) { later } else { self.extends | other.extends },
        }
    }

    fn repeated(self, min: usize, max: Option<usize>) -> Self {
        let is_nullable = self.is_nullable || min == 0;
        if max.is_some_and(|max| max <= 1) {
            return Self { is_nullable, ..self };
        }
        let later = self.later | self.first;
        let extends = match self.extends.meets(self.first) {
            true => later,
            false if max == Some(min) && !self.is_nullable => self.extends,
            false => self.extends | self.first,
        };
        Self { is_nullable, first: self.first, later, extends }
    }
}

/// For each node, whether it is a terminal wherever a rule uses it. `rivals` are the first characters of terminals outside
/// the grammar that may begin where it begins.
pub(super) fn choose(grammar: &mut Grammar, rivals: Chars) -> Vec<bool> {
    group_regular_parts(grammar);
    let order = grammar.children_first();
    let mut is_terminal: Vec<bool> = extents(grammar, &order).iter().map(Option::is_some).collect();
    if let Some(shapes) = shapes(grammar, &order)
        && let Some(follows) = follows(grammar, &order, &shapes)
    {
        for _ in 0..MAX_ROUNDS {
            let terminals = grammar.reachable(|id| !is_terminal[id]).filter(|id| is_terminal[*id]);
            let mut conflicts = conflicts(grammar, &terminals.collect::<Vec<_>>(), &shapes, &follows, rivals);
            conflicts.retain(|id| !grammar.nodes[*id].children().is_empty());
            if conflicts.is_empty() {
                return is_terminal;
            }
            for mut id in conflicts {
                while std::mem::take(&mut is_terminal[id])
                    && let Node::Rule(body) = grammar.nodes[id]
                    && !matches!(grammar.nodes[body], Node::Literal(_) | Node::Word(..) | Node::Class { .. })
                {
                    id = body;
                }
            }
        }
    }
    grammar.nodes.iter().map(|node| node.children().is_empty()).collect()
}

/// The extent of each node that has no recursion, and is within the bounds of a terminal.
fn extents(grammar: &Grammar, order: &[NodeId]) -> Vec<Option<Extent>> {
    let mut extents = vec![None; grammar.nodes.len()];
    for &id in order {
        let node = &grammar.nodes[id];
        // A child that comes later in the order is part of a cycle.
        let children: Option<Vec<Extent>> = node.children().iter().map(|child| extents[*child]).collect();
        extents[id] = children.and_then(|children| match node {
            Node::Literal(text) | Node::Word(text, _) => Some(Extent::literal(text.len())),
            Node::Class { .. } => Some(Extent::literal(1)),
            Node::Rule(_) | Node::Sequence(_) => Extent::sequence(children).check().ok(),
            Node::Choice(_) => Extent::choice(children).check().ok(),
            Node::Repeat { min, .. } => children[0].repeated(*min).check().ok(),
        });
    }
    extents
}

/// In a list that has recursive parts, gives each run of the other parts a node, which is then a candidate.
fn group_regular_parts(grammar: &mut Grammar) {
    let order = grammar.children_first();
    let extents = extents(grammar, &order);
    for id in order.into_iter().filter(|id| extents[*id].is_none()) {
        let mut parts = grammar.nodes[id].children().to_vec();
        let list = match grammar.nodes[id] {
            Node::Sequence(_) => Node::Sequence,
            Node::Choice(_) => {
                parts.sort_by_key(|part| extents[*part].is_some());
                Node::Choice
            }
            _ => continue,
        };
        let runs = parts.chunk_by(|a, b| extents[*a].is_some() && extents[*b].is_some());
        let grouped = runs.flat_map(|run| match run.len() == 1 || run.len() == parts.len() {
            true => run.to_vec(),
            false => {
                grammar.nodes.push(list(run.to_vec()));
                vec![grammar.nodes.len() - 1]
            }
        });
        let grouped = grouped.collect();
        grammar.nodes[id] = list(grouped);
    }
}

/// Repeats `update` until it changes nothing.
fn fixed_point<T: Clone + PartialEq>(mut values: Vec<T>, update: impl Fn(&mut [T])) -> Option<Vec<T>> {
    for _ in 0..MAX_ROUNDS {
        let before = values.clone();
        update(&mut values);
        if values == before {
            return Some(values);
        }
    }
    None
}

fn shapes(grammar: &Grammar, order: &[NodeId]) -> Option<Vec<Shape>> {
    fixed_point(vec![Shape::default(); grammar.nodes.len()], |shapes| {
        for &id in order {
            let children = grammar.nodes[id].children().iter().map(|child| shapes[*child]);
            shapes[id] = match &grammar.nodes[id] {
                Node::Literal(text) | Node::Word(text, _) => Shape {
                    is_nullable: text.is_empty(),
                    first: Chars::of(text.chars().take(1)),
                    later: Chars::of(text.chars().skip(1)),
                    extends: Chars::NONE,
                },
                Node::Class { chars, .. } => Shape { first: *chars, ..Shape::default() },
                Node::Rule(_) | Node::Sequence(_) => children.reduce(Shape::then).unwrap_or(Shape::EMPTY),
                Node::Choice(_) => children.fold(Shape::default(), Shape::or),
                Node::Repeat { part, min, max } => shapes[*part].repeated(*min, *max),
            };
        }
    })
}

/// The characters that may follow each node.
fn follows(grammar: &Grammar, order: &[NodeId], shapes: &[Shape]) -> Option<Vec<Chars>> {
    fixed_point(vec![Chars::NONE; grammar.nodes.len()], |follows| {
        for &id in order.iter().rev() {
            let node = &grammar.nodes[id];
            let mut after = follows[id];
            for &child in node.children().iter().rev() {
                let Shape { first, is_nullable, .. } = shapes[child];
                follows[child] |= after;
                match node {
                    Node::Word(..) | Node::Sequence(_) => after = if is_nullable { after | first } else { first },
                    Node::Repeat { max, .. } if max.is_none_or(|max| max > 1) => follows[child] |= first,
                    _ => {}
                }
            }
        }
    })
}

/// The union of some sets, from which any one of them can be left out.
#[derive(Clone, Copy, Default)]
struct Tally {
    once: Chars,
    twice: Chars,
}

impl Tally {
    fn add(&mut self, chars: Chars) {
        self.twice |= self.once & chars;
        self.once |= chars;
    }

    fn without(self, chars: Chars) -> Chars {
        self.twice | self.once.without(chars)
    }
}

/// The `terminals` whose end the lexer may miss, or that may make it miss the end of another.
fn conflicts(
    grammar: &Grammar,
    terminals: &[NodeId],
    shapes: &[Shape],
    follows: &[Chars],
    rivals: Chars,
) -> Vec<NodeId> {
    // By first character: what the terminals continue with, and what follows them.
    let mut tallies = [[Tally::default(); 2]; u128::BITS as usize];
    for &id in terminals {
        for bit in shapes[id].first.bits() {
            tallies[bit][0].add(shapes[id].later);
            tallies[bit][1].add(follows[id]);
        }
    }
    let has_conflict = |id: &NodeId| {
        let Shape { first, later, extends, .. } = shapes[*id];
        let follow = follows[*id];
        let competes =
            |bit: usize| tallies[bit][0].without(later).meets(follow) || tallies[bit][1].without(follow).meets(later);
        let has_rival = first.meets(rivals) && !matches!(grammar.nodes[*id], Node::Word(..));
        extends.meets(follow) || has_rival || first.bits().any(competes)
    };
    terminals.iter().copied().filter(has_conflict).collect()
}

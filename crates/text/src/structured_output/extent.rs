//! Measures regular expressions.
//!
//! llguidance's lexer takes the derivative of an expression for each byte, and checks its fuel only afterwards. One
//! derivative copies each sequence once for each level of nesting around it. A sequence of *n* optional parts becomes *n*
//! unions of up to *n* suffixes.

use regex_syntax::ast::{
    self, Ast, ClassPerlKind, ClassSet, ClassSetItem, Flag, Flags, RepetitionKind, RepetitionRange,
};

use super::bounds::{Bound, FOLDED_CLASS, MAX_OPTIONAL_PARTS, MAX_REGEX_SIZE, MAX_UNICODE_CLASSES};

/// The lexer stores at least this many bytes of a literal in one node.
const BYTES_PER_NODE: usize = 16;

/// Upper bounds for what a regular expression costs the lexer. All of them saturate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// The nodes that one derivative visits or builds.
    size: usize,
    /// The nodes of the longest sequence in a derivative.
    length: usize,
    /// The parts of its outermost sequence that match the empty text.
    optional: usize,
    is_nullable: bool,
}

impl Extent {
    pub const EMPTY: Self = Self { size: 0, length: 0, optional: 0, is_nullable: true };

    /// A literal of this many bytes. A character class counts as one byte.
    pub fn literal(bytes: usize) -> Self {
        let nodes = bytes.div_ceil(BYTES_PER_NODE);
        Self { size: nodes, length: nodes, optional: 0, is_nullable: bytes == 0 }
    }

    pub fn sequence(parts: impl IntoIterator<Item = Self>) -> Self {
        let (all, count) = parts.into_iter().fold((Self::EMPTY, 0), |(all, count), part| {
            let joined = Self {
                size: all.size.saturating_add(part.size).saturating_add(all.optional.saturating_mul(part.optional)),
                length: all.length.saturating_add(part.length),
                optional: all.optional.saturating_add(part.optional),
                is_nullable: all.is_nullable && part.is_nullable,
            };
            (joined, count + 1)
        });
        if count > 1 { Self { size: all.size.saturating_add(all.length), ..all } } else { all }
    }

    pub fn choice(options: impl IntoIterator<Item = Self>) -> Self {
        let either = |all: Self, option: Self| Self {
            size: all.size.saturating_add(option.size).saturating_add(1),
            length: all.length.max(option.length),
            optional: all.optional.max(option.optional).max(usize::from(all.is_nullable || option.is_nullable)),
            is_nullable: all.is_nullable || option.is_nullable,
        };
        options.into_iter().reduce(either).unwrap_or(Self::EMPTY)
    }

    /// At least `min` times. The counts cost nothing, because the lexer counts.
    pub fn repeated(self, min: usize) -> Self {
        let is_nullable = self.is_nullable || min == 0;
        Self {
            size: self.size.saturating_add(self.length),
            length: self.length.saturating_add(1),
            optional: self.optional.max(is_nullable.into()),
            is_nullable,
        }
    }

    pub fn check(self) -> Result<Self, Bound> {
        if self.optional > MAX_OPTIONAL_PARTS {
            Err(Bound::OptionalParts)
        } else if self.size > MAX_REGEX_SIZE {
            Err(Bound::RegexSize)
        } else {
            Ok(self)
        }
    }
}

/// Measures the regular expressions of one grammar, without expanding their classes.
#[derive(Default)]
pub struct RegexMeter {
    unicode_classes: usize,
    /// The current expression has mentioned the flag `i`.
    ignores_case: bool,
}

impl RegexMeter {
    /// An invalid expression counts as empty, so that the compiler reports it.
    pub fn measure(&mut self, regex: &str) -> Result<Extent, Bound> {
        self.ignores_case = false;
        let extent = ast::parse::Parser::new().parse(regex).map_or(Extent::EMPTY, |ast| self.extent(&ast));
        if self.unicode_classes > MAX_UNICODE_CLASSES { Err(Bound::UnicodeClasses) } else { extent.check() }
    }

    /// The parser has limited the nesting.
    fn extent(&mut self, ast: &Ast) -> Extent {
        match ast {
            Ast::Empty(_) | Ast::Assertion(_) => return Extent::EMPTY,
            Ast::Flags(set) => {
                self.note_flags(&set.flags);
                return Extent::EMPTY;
            }
            Ast::Group(group) => {
                group.flags().into_iter().for_each(|flags| self.note_flags(flags));
                return self.extent(&group.ast);
            }
            Ast::Repetition(repetition) => {
                use RepetitionRange::{AtLeast, Bounded, Exactly};
                let min = match repetition.op.kind {
                    RepetitionKind::ZeroOrOne | RepetitionKind::ZeroOrMore => 0,
                    RepetitionKind::OneOrMore => 1,
                    RepetitionKind::Range(Exactly(min) | AtLeast(min) | Bounded(min, _)) => min as usize,
                };
                return self.extent(&repetition.ast).repeated(min);
            }
            Ast::Alternation(all) => return Extent::choice(all.asts.iter().map(|ast| self.extent(ast))),
            Ast::Concat(all) => {
                let runs = all.asts.chunk_by(|a, b| matches!((a, b), (Ast::Literal(_), Ast::Literal(_))));
                return Extent::sequence(runs.map(|run| match run {
                    [one] => self.extent(one),
                    literals if self.ignores_case => Extent::sequence(literals.iter().map(|_| Extent::literal(1))),
                    literals => Extent::literal(literals.len()),
                }));
            }
            Ast::ClassPerl(class) if class.kind == ClassPerlKind::Space => {}
            Ast::ClassUnicode(_) | Ast::ClassPerl(_) => self.count_class(),
            Ast::ClassBracketed(class) => self.count_set(&class.kind),
            Ast::Literal(_) | Ast::Dot(_) => {}
        }
        Extent::literal(1)
    }

    fn note_flags(&mut self, flags: &Flags) {
        self.ignores_case |= flags.flag_state(Flag::CaseInsensitive) == Some(true);
    }

    fn count_class(&mut self) {
        self.unicode_classes += if self.ignores_case { FOLDED_CLASS } else { 1 };
    }

    fn count_set(&mut self, set: &ClassSet) {
        match set {
            ClassSet::Item(item) => self.count_item(item),
            ClassSet::BinaryOp(op) => [&op.lhs, &op.rhs].into_iter().for_each(|set| self.count_set(set)),
        }
    }

    fn count_item(&mut self, item: &ClassSetItem) {
        // Folding the case visits every character of the class.
        let is_wide = match item {
            ClassSetItem::Empty(_) | ClassSetItem::Literal(_) => false,
            ClassSetItem::Ascii(class) => class.negated,
            ClassSetItem::Range(range) => u32::from(range.end.c) - u32::from(range.start.c) > 1000,
            ClassSetItem::Perl(class) if class.kind == ClassPerlKind::Space => class.negated,
            ClassSetItem::Unicode(_) | ClassSetItem::Perl(_) => return self.count_class(),
            ClassSetItem::Union(union) => return union.items.iter().for_each(|item| self.count_item(item)),
            ClassSetItem::Bracketed(class) => {
                self.count_set(&class.kind);
                true
            }
        };
        if is_wide && self.ignores_case {
            self.count_class();
        }
    }
}

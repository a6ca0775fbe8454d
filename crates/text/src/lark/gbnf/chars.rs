//! Sets of characters, for deciding where the lexer can tell terminals apart.

use std::ops::{BitAnd, BitOr, BitOrAssign};

/// One bit for each ASCII character. NUL and all other characters share bit 0, so a set may be larger than asked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Chars(u128);

impl Chars {
    pub const NONE: Self = Self(0);
    pub const ALL: Self = Self(u128::MAX);

    pub fn of(chars: impl IntoIterator<Item = char>) -> Self {
        Self(chars.into_iter().fold(0, |bits, c| bits | 1 << if c.is_ascii() { c as u32 } else { 0 }))
    }

    pub fn range(first: char, last: char) -> Self {
        Self::of((first..=last.min('\x7f')).chain([last]))
    }

    /// The set of a negated class.
    pub fn others(self) -> Self {
        Self(!self.0 | 1)
    }

    pub fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    pub fn meets(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub fn bits(self) -> impl Iterator<Item = usize> {
        let sets = std::iter::successors(Some(self.0), |bits| Some(bits & bits.wrapping_sub(1)));
        sets.take_while(|bits| *bits != 0).map(|bits| bits.trailing_zeros() as usize)
    }
}

impl BitOr for Chars {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitOrAssign for Chars {
    fn bitor_assign(&mut self, other: Self) {
        self.0 |= other.0;
    }
}

impl BitAnd for Chars {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

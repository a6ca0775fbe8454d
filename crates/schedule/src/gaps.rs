//! The ranges of a sequence's tokens that lack something, such as their KV although later tokens have theirs.

use std::ops::Range;

/// Ascending, non-empty token ranges, of which no two are adjacent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gaps(Vec<Range<usize>>);

impl Gaps {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn first(&self) -> Option<Range<usize>> {
        self.0.first().cloned()
    }

    pub fn tokens(&self) -> usize {
        self.0.iter().map(Range::len).sum()
    }

    /// True if any of `tokens` is in a gap.
    pub fn touch(&self, tokens: Range<usize>) -> bool {
        self.0.iter().any(|gap| gap.start < tokens.end && tokens.start < gap.end)
    }

    pub(super) fn add(&mut self, lost: Range<usize>) {
        if lost.is_empty() {
            return;
        }
        let first = self.0.partition_point(|gap| gap.end < lost.start);
        let touching = self.0[first..].iter().take_while(|gap| gap.start <= lost.end).count();
        let mut joined = lost;
        for gap in self.0.drain(first..first + touching) {
            joined = joined.start.min(gap.start)..joined.end.max(gap.end);
        }
        self.0.insert(first, joined);
    }

    /// Removes `filled`, which must lie within one gap.
    pub(super) fn fill(&mut self, filled: Range<usize>) {
        let at = self.0.partition_point(|gap| gap.end < filled.end);
        let gap = self.0.get(at).cloned().filter(|gap| gap.start <= filled.start).expect("the tokens are in a gap");
        let rest = [gap.start..filled.start, filled.end..gap.end];
        self.0.splice(at..=at, rest.into_iter().filter(|part| !part.is_empty()));
    }

    /// Removes whatever part of `tokens` is in gaps.
    pub(super) fn remove(&mut self, tokens: Range<usize>) {
        if self.touch(tokens.clone()) && !tokens.is_empty() {
            self.add(tokens.clone());
            self.fill(tokens);
        }
    }

    /// Removes a gap that ends at `end`, and returns the position after the last token that has its KV.
    pub(super) fn trim(&mut self, end: usize) -> usize {
        self.0.pop_if(|gap| gap.end == end).map_or(end, |gap| gap.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_gaps_merge_and_filling_splits_them() {
        let mut gaps = Gaps::default();
        assert!(gaps.is_empty() && gaps.first().is_none());
        for lost in [64..80, 16..32, 96..112, 32..48, 40..40] {
            gaps.add(lost);
        }
        assert_eq!(gaps.0, [16..48, 64..80, 96..112]);
        assert_eq!(gaps.tokens(), 64);
        assert!(gaps.touch(47..50) && !gaps.touch(48..64) && gaps.touch(0..200));
        gaps.fill(16..21);
        assert_eq!(gaps.first(), Some(21..48));
        gaps.fill(21..48);
        assert_eq!(gaps.first(), Some(64..80));
        gaps.add(80..96);
        assert_eq!(gaps.0, std::slice::from_ref(&(64..112)));
        gaps.add(0..200);
        assert_eq!(gaps.first(), Some(0..200));
        gaps.fill(50..60);
        assert_eq!((gaps.trim(300), gaps.trim(200), gaps.tokens()), (300, 60, 50));
    }
}

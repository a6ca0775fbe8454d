//! The tokens of a sequence. The choices of a request share their prompt, and what is derived from it.

use std::borrow::Cow;
use std::fmt;
use std::ops::{Deref, Index, Range};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use distkv_kv::name::Chain;
use serde::{Serialize, Serializer};

use super::ngrams::NgramIndex;

/// Cheap to clone. What takes a pass over the tokens is computed once for all clones, by the first that needs it, so a
/// driver can have another thread do that in advance.
#[derive(Clone, Default)]
pub struct PromptTokens {
    shared: Arc<Shared>,
    /// See [`name`](Self::name).
    named: Option<Box<Chain>>,
}

#[derive(Default)]
struct Shared {
    tokens: Vec<u32>,
    largest: OnceLock<u32>,
    distinct: OnceLock<Vec<u32>>,
    ngrams: OnceLock<NgramIndex>,
    /// The names that a clone has computed last.
    named: Mutex<Option<Chain>>,
}

impl PromptTokens {
    /// The highest token id.
    pub fn largest(&self) -> u32 {
        *self.shared.largest.get_or_init(|| self.iter().fold(0, |largest, token| largest.max(*token)))
    }

    /// Each token once, in ascending order.
    pub fn distinct(&self) -> &[u32] {
        self.shared.distinct.get_or_init(|| {
            let mut tokens = self.to_vec();
            tokens.sort_unstable();
            tokens.dedup();
            tokens.shrink_to_fit();
            tokens
        })
    }

    pub fn ngrams(&self) -> &NgramIndex {
        self.shared.ngrams.get_or_init(|| NgramIndex::new(self))
    }

    /// Extends the empty `chain` by the prompt. This clone keeps the names, even if others use another chain.
    pub fn name(&mut self, mut chain: Chain) -> &Chain {
        let last = || self.shared.named.lock().unwrap_or_else(PoisonError::into_inner);
        let own = self.named.take().filter(|named| named.names_like(&chain));
        let known = own.or_else(|| last().as_ref().filter(|named| named.names_like(&chain)).cloned().map(Box::new));
        self.named.insert(known.unwrap_or_else(|| {
            chain.extend(&self.shared.tokens);
            *last() = Some(chain.clone());
            chain.into()
        }))
    }
}

impl Deref for PromptTokens {
    type Target = [u32];

    fn deref(&self) -> &[u32] {
        &self.shared.tokens
    }
}

impl From<Vec<u32>> for PromptTokens {
    fn from(tokens: Vec<u32>) -> Self {
        Self { shared: Arc::new(Shared { tokens, ..Shared::default() }), named: None }
    }
}

impl FromIterator<u32> for PromptTokens {
    fn from_iter<I: IntoIterator<Item = u32>>(tokens: I) -> Self {
        Vec::from_iter(tokens).into()
    }
}

impl<T: AsRef<[u32]>> PartialEq<T> for PromptTokens {
    fn eq(&self, other: &T) -> bool {
        std::ptr::eq(&**self, other.as_ref()) || **self == *other.as_ref()
    }
}

impl AsRef<[u32]> for PromptTokens {
    fn as_ref(&self) -> &[u32] {
        self
    }
}

impl fmt::Debug for PromptTokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

impl Serialize for PromptTokens {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (**self).serialize(serializer)
    }
}

/// A prompt, and the tokens that follow it.
#[derive(Clone, Debug)]
pub struct SequenceTokens {
    pub prompt: PromptTokens,
    pub generated: Vec<u32>,
}

impl SequenceTokens {
    #[expect(clippy::len_without_is_empty, reason = "a prompt has a token")]
    pub fn len(&self) -> usize {
        self.prompt.len() + self.generated.len()
    }

    pub fn get(&self, position: usize) -> Option<&u32> {
        self.prompt.get(position).or_else(|| self.generated.get(position - self.prompt.len()))
    }

    pub fn last(&self) -> Option<&u32> {
        self.generated.last().or_else(|| self.prompt.last())
    }

    /// Copies the tokens only if they are on both sides of the prompt's end.
    pub fn range(&self, Range { start, end }: Range<usize>) -> Cow<'_, [u32]> {
        let border = self.prompt.len();
        match (start.checked_sub(border), end.saturating_sub(border)) {
            (Some(from), to) => self.generated[from..to].into(),
            (None, 0) => self.prompt[start..end].into(),
            (None, to) => [&self.prompt[start..], &self.generated[..to]].concat().into(),
        }
    }

    pub fn to_vec(&self) -> Vec<u32> {
        self.range(0..self.len()).into_owned()
    }

    /// Extends `chain` by the tokens before the position `end`.
    pub fn name(&self, chain: &mut Chain, end: usize) {
        chain.append(&self.range(chain.end().min(end)..end));
    }
}

impl Index<usize> for SequenceTokens {
    type Output = u32;

    fn index(&self, position: usize) -> &u32 {
        self.get(position).expect("the position is in the sequence")
    }
}

#[cfg(test)]
mod tests {
    use distkv_kv::name::{BlockHash, Salt};

    use super::*;

    fn chain(secret: &[u8]) -> Chain {
        Chain::new(BlockHash::root(&[], Salt::NONE.with(secret)), 4)
    }

    #[test]
    fn clones_share_names_only_under_equal_chains() {
        let tokens = Vec::from_iter(0..16);
        let prompt = PromptTokens::from(tokens.clone());
        let mut first = prompt.clone();
        let names = |it: &mut PromptTokens| it.name(chain(b"a")).names().as_ptr();
        let shared = names(&mut first);
        assert_eq!(names(&mut prompt.clone()), shared);
        let image = distkv_kv::name::ImageSpan { tokens: 0..2, content: [0; 32], shift: 0 };
        for mut other in [chain(b"a").with_head(true), chain(b"a").with_images(vec![image]), chain(b"b")] {
            let named = first.clone().name(other.clone()).clone();
            other.extend(&tokens);
            assert_eq!(named.names(), other.names());
        }
        assert_eq!(names(&mut first), shared);
    }

    #[test]
    fn a_sequence_has_the_same_ranges_and_names_wherever_its_prompt_ends() {
        let all = Vec::from_iter(0..14);
        for (border, has_head) in (1..=all.len()).flat_map(|border| [(border, false), (border, true)]) {
            let mut tokens = SequenceTokens { prompt: all[..border].to_vec().into(), generated: all[border..].into() };
            for (start, end) in (0..=all.len()).flat_map(|end| (0..=end).map(move |start| (start, end))) {
                assert_eq!((&*tokens.range(start..end), tokens.get(end)), (&all[start..end], all.get(end)));
            }
            let mut whole = chain(b"a").with_head(has_head);
            let mut own = tokens.prompt.name(whole.clone()).clone();
            (0..=all.len()).for_each(|end| tokens.name(&mut own, end));
            whole.extend(&all);
            assert_eq!(own.names(), whole.names());
        }
    }
}

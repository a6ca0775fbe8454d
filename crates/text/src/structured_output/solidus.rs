//! JSON's `\/` escape, which llguidance's JSON grammars lack.
//!
//! `\/` means the same as `\u002f`. So each token that would write it gets an alias with the other spelling, in a
//! vocabulary that only the matcher sees, and is allowed wherever its alias is.

/// Pairs of a token and its alias in ascending order, indexed by whether the text before ends inside an escape.
#[derive(Debug, Default)]
pub(super) struct Aliases([Vec<(u32, u32)>; 2]);

impl Aliases {
    /// Appends the aliases to `vocabulary`, which holds the bytes of each token.
    pub(super) fn add_to(vocabulary: &mut Vec<Vec<u8>>) -> Self {
        let tokens = vocabulary.len();
        Self([false, true].map(|in_escape| {
            let mut pairs = Vec::new();
            for token in 0..tokens {
                if let Some(bytes) = respelled(&vocabulary[token], in_escape) {
                    pairs.push((token as u32, vocabulary.len() as u32));
                    vocabulary.push(bytes);
                }
            }
            pairs
        }))
    }

    pub(super) fn pairs(&self, in_escape: bool) -> &[(u32, u32)] {
        &self.0[usize::from(in_escape)]
    }

    pub(super) fn of(&self, token: u32, in_escape: bool) -> Option<u32> {
        let pairs = self.pairs(in_escape);
        pairs.binary_search_by_key(&token, |pair| pair.0).ok().map(|at| pairs[at].1)
    }
}

/// Whether the text ends with a backslash that starts an escape once `bytes` are appended to it.
pub(super) fn ends_in_escape(bytes: &[u8], in_escape: bool) -> bool {
    bytes.iter().fold(in_escape, |in_escape, byte| !in_escape && *byte == b'\\')
}

/// `None` if `bytes` have no escaped solidus.
fn respelled(bytes: &[u8], mut in_escape: bool) -> Option<Vec<u8>> {
    let mut alias = Vec::new();
    for &byte in bytes {
        match byte {
            b'/' if in_escape => alias.extend(b"u002f"),
            _ => alias.push(byte),
        }
        in_escape = ends_in_escape(&[byte], in_escape);
    }
    (alias.len() > bytes.len()).then_some(alias)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_escaped_solidus_is_respelled() {
        let mut vocabulary: Vec<Vec<u8>> = [r"a/", r":\/\/", r"\\/", r"/b"].map(Vec::from).into();
        let aliases = Aliases::add_to(&mut vocabulary);
        let alias = |token, in_escape| aliases.of(token, in_escape).map(|id| vocabulary[id as usize].as_slice());
        assert_eq!([0, 2, 3].map(|token| alias(token, false)), [None; 3]);
        assert_eq!(alias(1, false).unwrap(), br":\u002f\u002f");
        assert_eq!(alias(2, true).unwrap(), br"\\u002f");
        assert_eq!(alias(3, true).unwrap(), b"u002fb");
    }
}

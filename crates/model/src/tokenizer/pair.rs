//! The input of an encoder: one text or a pair, with the special tokens around and between them.

use tokenizers::normalizers::{Lowercase, NormalizerWrapper, Sequence};
use tokenizers::{Encoding, Token};

use super::Tokenizer;
use crate::error::{ModelError, Result};

/// The ids that stand for the two texts while the template is read.
const TEXTS: [u32; 2] = [u32::MAX, u32::MAX - 1];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    pub tokens: Vec<u32>,
    /// The index of the first token of type 1.
    pub second_segment: Option<usize>,
}

impl Tokenizer {
    /// Adds the special tokens to one or two texts that were encoded without them. With a `limit` on the result's length,
    /// the texts lose their last tokens, the longer text first.
    pub fn join(&self, first: &[u32], second: Option<&[u32]>, limit: Option<usize>) -> Result<Joined> {
        let template = self.template(second.is_some())?;
        let added = template.len() - 1 - usize::from(second.is_some());
        let budget = limit.unwrap_or(usize::MAX).checked_sub(added).ok_or_else(|| {
            ModelError::Tokenizer(format!("cannot truncate to fewer tokens than the {added} special ones"))
        })?;
        let second = second.unwrap_or_default();
        // If both are cut, the longer one gets the odd token; the second counts as longer in a tie.
        let shorter = first.len().min(second.len()).min(budget / 2);
        let longer = first.len().max(second.len()).min(budget - shorter);
        let texts = match first.len() > second.len() {
            true => [&first[..longer], &second[..shorter]],
            false => [&first[..shorter], &second[..longer]],
        };
        let mut joined = Joined { tokens: Vec::with_capacity(added + shorter + longer), second_segment: None };
        for (id, token_type) in template {
            if token_type > 0 {
                joined.second_segment.get_or_insert(joined.tokens.len());
            }
            match TEXTS.iter().position(|text| *text == id) {
                Some(index) => joined.tokens.extend(texts[index]),
                None => joined.tokens.push(id),
            }
        }
        Ok(joined)
    }

    /// The number of special tokens that [`join`](Self::join) adds.
    pub fn added_tokens(&self, is_pair: bool) -> usize {
        self.template(is_pair).map_or(0, |template| template.len() - 1 - usize::from(is_pair))
    }

    /// The leading tokens of an input that sentence-transformers attributes to its prompt.
    pub fn prompt_tokens(&self, prompt: &str) -> Result<usize> {
        let tokens = if prompt.is_empty() { Vec::new() } else { self.encode(prompt, true)? };
        Ok(tokens.len() - usize::from(tokens.last().is_some_and(|last| self.is_special(*last))))
    }

    /// The same tokenizer, but it first converts a text to lower case.
    pub(crate) fn lowercasing(&self) -> Result<Self> {
        let mut inner = self.shared.inner.clone();
        let steps = [NormalizerWrapper::from(Lowercase)].into_iter().chain(inner.get_normalizer().cloned());
        let normalizer = Sequence::new(steps.collect());
        inner.with_normalizer(Some(normalizer));
        Self::new("tokenizer.json", inner, None, None, self.bos(), self.eos())
    }

    /// The ids and token types of an input, with each text as one of [`TEXTS`].
    fn template(&self, is_pair: bool) -> Result<Vec<(u32, u32)>> {
        let [before, after] = &self.shared.affixes;
        if !is_pair {
            return Ok(before.iter().chain(&TEXTS[..1]).chain(after).map(|&id| (id, 0)).collect());
        }
        let text =
            |index: usize| Encoding::from_tokens(vec![Token::new(TEXTS[index], "a".into(), (0, 1))], index as u32);
        let pair = self.shared.inner.post_process(text(0), Some(text(1)), true);
        let pair = pair.map_err(|error| ModelError::Tokenizer(error.to_string()))?;
        let (ids, types) = (pair.get_ids(), pair.get_type_ids());
        let has_texts = TEXTS.iter().all(|text| ids.iter().filter(|id| *id == text).count() == 1);
        if !has_texts || !types.is_sorted() || types.last() > Some(&1) {
            let problem = "the template for pairs must have each text once, and the token types 0 and 1 in order";
            return Err(ModelError::Tokenizer(problem.into()));
        }
        Ok(ids.iter().copied().zip(types.iter().copied()).collect())
    }
}

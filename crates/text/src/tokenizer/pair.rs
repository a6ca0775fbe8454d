//! The input of an encoder: one text or a pair, with the special tokens around and between them.

use serde_json::json;
use tokenizers::Token;

use super::Tokenizer;
use super::definition::Definition;
use distkv_error::model::{ModelError, Result};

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
    pub fn lowercasing(&self) -> Result<Self> {
        let definition = Definition::parse(self.shared.json.as_bytes(), |fields| {
            let steps = [json!({"type": "Lowercase"}), fields["normalizer"].take()];
            let steps = Vec::from_iter(steps.into_iter().filter(|step| !step.is_null()));
            fields["normalizer"] = json!({"type": "Sequence", "normalizers": steps});
        });
        Ok(Self::new("tokenizer.json", definition)?.with(|shared| (shared.bos, shared.eos) = (self.bos(), self.eos())))
    }

    /// The ids and token types of an input, with each text as one of [`TEXTS`].
    fn template(&self, is_pair: bool) -> Result<Vec<(u32, u32)>> {
        let [before, after] = &self.shared.affixes;
        if !is_pair {
            return Ok(before.iter().chain(&TEXTS[..1]).chain(after).map(|&id| (id, 0)).collect());
        }
        let pair = self.shared.plain.inner.get_post_processor().pair();
        let texts = [(Token::from(TEXTS[0]), pair.a_type_id), (Token::from(TEXTS[1]), pair.b_type_id.unwrap_or(0))];
        let template = [&pair.prefix, &texts[..1], &pair.infix, &texts[1..], &pair.suffix].concat();
        if !template.is_sorted_by_key(|(_, kind)| kind) || template.iter().any(|(_, kind)| *kind > 1) {
            return Err(ModelError::Tokenizer(
                "the template for pairs must have the token types 0 and 1 in order".into(),
            ));
        }
        Ok(template.into_iter().map(|(token, kind)| (token.id(), kind.into())).collect())
    }
}

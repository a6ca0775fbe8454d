//! Finds the tokens of the output's text, whose logprobs a response has. Reasoning, calls and markers have none.

use std::sync::Arc;

use distkv_node::TextModel;
use distkv_text::parser::Part;

use crate::generation::OutputToken;

pub(super) struct TextTokens {
    model: Arc<dyn TextModel>,
    /// The characters of the output so far.
    characters: usize,
    /// The tokens for which the parser has returned nothing yet.
    pending: Vec<OutputToken>,
}

impl TextTokens {
    pub fn new(model: Arc<dyn TextModel>) -> Self {
        Self { model, characters: 0, pending: Vec::new() }
    }

    /// The part of `text` that precedes the `next` token, or all of it. `text` loses that part.
    pub fn take_piece<'a>(&mut self, text: &mut &'a str, next: Option<&OutputToken>) -> &'a str {
        let end = next.and_then(|next| text.char_indices().nth(next.offset.saturating_sub(self.characters)));
        let (piece, rest) = text.split_at(end.map_or(text.len(), |(at, _)| at));
        self.characters += piece.chars().count();
        *text = rest;
        piece
    }

    pub fn add(&mut self, token: &OutputToken) {
        self.pending.push(token.clone());
    }

    /// The tokens behind the text in `parts`. The parser passes text on in order, so they are the latest ones.
    pub fn take_for(&mut self, parts: &[Part]) -> Vec<OutputToken> {
        if parts.is_empty() {
            return Vec::new();
        }
        let length = |part: &Part| if let Part::Text(text) = part { text.len() } else { 0 };
        let mut missing: usize = parts.iter().map(length).sum();
        let mut tokens = Vec::new();
        while let Some(token) = self.pending.pop().filter(|_| missing > 0) {
            missing = missing.saturating_sub(self.model.token_bytes(token.id).len());
            tokens.push(token);
        }
        self.pending.clear();
        tokens.reverse();
        tokens
    }
}

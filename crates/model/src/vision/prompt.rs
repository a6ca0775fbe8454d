//! Renders a chat with images. In its messages, a [mark](image_mark) stands for each image.

use serde_json::{Value, json};

use super::{ImageFile, ImageLayout, PromptImage};
use distkv_error::model::{ModelError, Result};
use distkv_text::chat::{Chat, ChatTemplate, Prompt};
use distkv_text::tokenizer::{MARK, Purpose, Tokenizer};

/// Encloses the index of an image. A Unicode noncharacter, reserved for internal use.
const DELIMITER: char = '\u{fdd2}';

/// The text that stands for the image with this index among a chat's files.
pub fn image_mark(index: usize) -> String {
    format!("{DELIMITER}{index}{DELIMITER}")
}

enum Part<'a> {
    Text(&'a str),
    Image(usize),
}

/// Splits `text` at the marks of the first `images` images. Other delimiters stay in the text, because removing one could
/// join the halves of a special token, which has not been escaped.
fn parts(mut text: &str, images: usize) -> impl Iterator<Item = Part<'_>> {
    let mark = move |text: &str| {
        let (digits, _) = text.strip_prefix(DELIMITER)?.split_once(DELIMITER)?;
        let index = digits.parse().ok().filter(|index| *index < images)?;
        Some((index, digits.len() + 2 * DELIMITER.len_utf8()))
    };
    std::iter::from_fn(move || {
        if let Some((index, len)) = mark(text) {
            text = &text[len..];
            return Some(Part::Image(index));
        }
        let next = text.match_indices(DELIMITER).map(|(at, _)| at).find(|at| mark(&text[*at..]).is_some());
        let (piece, rest) = text.split_at(next.unwrap_or(text.len()));
        text = rest;
        (!piece.is_empty()).then_some(Part::Text(piece))
    })
}

impl ImageLayout {
    /// Like [`ChatTemplate::prompt`], for a chat whose marks refer to `files`. The prompt has the images of the messages
    /// that the template renders, and a note for each that is `None`.
    pub fn prompt(
        &self,
        (template, tokenizer): (&ChatTemplate, &Tokenizer),
        chat: &Chat,
        files: &[Option<ImageFile>],
        add_special: bool,
        purpose: Purpose,
    ) -> Result<(Prompt, Vec<PromptImage>)> {
        let escaped = chat.escaped(template, tokenizer);
        let chat = escaped.as_ref().unwrap_or(chat);
        let rendered = self.render_parts(template, chat, files.len()).map_or_else(|| template.text(chat), Ok)?;
        let mut text = String::new();
        let mut shown = Vec::new();
        let mut is_seen = vec![false; files.len()];
        for part in parts(&rendered, files.len()) {
            match part {
                Part::Text(piece) => text += piece,
                // Only text that imitates a mark repeats an image.
                Part::Image(index) if std::mem::replace(&mut is_seen[index], true) => {
                    return Err(ModelError::Image("the text contains the reserved character U+FDD2".into()));
                }
                Part::Image(index) => match &files[index] {
                    None => text += "[image omitted: the server could not read it]",
                    Some(file) => {
                        text += &(self.family.expand)(&self.geometry(file)?, self.placeholder.1);
                        shown.push(file.clone());
                    }
                },
            }
        }
        let prompt = Prompt::encode(tokenizer, text, escaped.is_some(), add_special, purpose)?;
        let images = self.locate(&prompt.tokens, &shown)?;
        Ok((prompt, images))
    }

    /// Renders `chat` with the images of user messages as content parts, so that the template decides their place and
    /// the white space around them, and then restores their marks. Returns `None` if the template does not write one
    /// marker for each. Few templates accept images in other messages.
    fn render_parts(&self, template: &ChatTemplate, chat: &Chat, images: usize) -> Option<String> {
        let mut chat = chat.clone();
        let mut indices = Vec::new();
        for message in chat.messages.iter_mut().filter(|message| message["role"] == "user") {
            let Some(text) = message["content"].as_str().filter(|text| text.contains(DELIMITER)) else { continue };
            let part = |part| match part {
                Part::Text(text) => json!({"type": "text", "text": text}),
                Part::Image(index) => {
                    indices.push(index);
                    json!({"type": "image"})
                }
            };
            message["content"] = parts(text, images).map(part).collect::<Value>();
        }
        let rendered = template.text(&chat).ok()?;
        let mut indices = indices.into_iter();
        let mut pieces = rendered.split(self.family.marker);
        let mut text = pieces.next()?.to_owned();
        for piece in pieces {
            text += &if text.ends_with(MARK) { self.family.marker.into() } else { image_mark(indices.next()?) };
            text += piece;
        }
        indices.next().is_none().then_some(text)
    }
}

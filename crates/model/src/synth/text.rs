//! The [toy tokenizer](distkv_text::toy) of a model with random weights.

use std::path::Path;

use distkv_error::model::Result;
use distkv_support::json::read_json;

use crate::{hf, vision};

/// If `dir` has a model with a vision tower, the tokenizer gets its image tokens too.
pub fn write_tokenizer(dir: &Path, vocab: usize) -> Result<()> {
    let model = read_json(&dir.join("config.json"))?;
    let tower = model.and_then(|model| vision::describe(&model, &hf::parse(&model, None).ok()?.model).ok()?);
    distkv_text::toy::write(dir, vocab, tower.map(|(family, _)| (family.marker, &family.tokens[..])))
}

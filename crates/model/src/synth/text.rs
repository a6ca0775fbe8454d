//! A toy tokenizer and chat template, so that models with random weights can serve text.

use std::path::Path;

use serde_json::{Map, Value, json};

use crate::error::{ModelError, Result};
use crate::load::read_json;
use crate::synth::write_json;
use crate::tokenizer::char_of;
use crate::{hf, vision};

/// Special tokens of the toy tokenizer, from id 256 on: BOS, EOS, message start and message end.
pub const TOY_SPECIALS: [&str; 4] = ["<|bos|>", "<|eos|>", "<|im_start|>", "<|im_end|>"];

const CHAT: &str = "{% for message in messages %}<|im_start|>{{ message['role'] }}\n{{ message['content'] }}<|im_end|>\n\
                    {% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}";
const CONTENT_PARTS: &str = "{% if message['content'] is string %}{{ message['content'] }}{% else %}\
                             {% for part in message['content'] %}{{ part['text'] if 'text' in part else 'MARKER' }}\
                             {% endfor %}{% endif %}";

pub const TOKENIZER_FILES: [&str; 3] = ["tokenizer.json", "tokenizer_config.json", "generation_config.json"];

/// Writes the [`TOKENIZER_FILES`] to `dir` for a vocabulary of `vocab` tokens, at least 260. Ids 0–255 are bytes,
/// followed by the special tokens and then by one made-up word per id, which the encoder never produces. If `dir` has a
/// model with a vision tower, the image tokens are added too.
pub fn write_tokenizer(dir: &Path, vocab: usize) -> Result<()> {
    let model = read_json(&dir.join("config.json"))?;
    let tower = model.and_then(|model| vision::describe(&model, &hf::parse(&model, None).ok()?.model).ok()?);
    let (specials, chat) = match tower {
        None => (TOY_SPECIALS.to_vec(), CHAT.into()),
        Some((family, _)) => {
            let content = CONTENT_PARTS.replace("MARKER", family.marker);
            ([&TOY_SPECIALS[..], &family.tokens].concat(), CHAT.replace("{{ message['content'] }}", &content))
        }
    };
    let min_vocab = 256 + specials.len();
    if vocab < min_vocab {
        let problem = format!("{vocab} is too small for the toy tokenizer, which needs {min_vocab}; give another one");
        return Err(ModelError::field("config.json", "vocab_size", problem));
    }
    let mut ids = Map::new();
    for byte in 0..=255u8 {
        ids.insert(char_of(byte).to_string(), json!(byte));
    }
    for (i, special) in specials.iter().enumerate() {
        ids.insert((*special).to_owned(), json!(256 + i));
    }
    for id in min_vocab..vocab {
        ids.insert(format!("Ġw{id}"), json!(id));
    }
    let added: Vec<Value> = specials
        .iter()
        .enumerate()
        .map(|(i, special)| {
            json!({
                "id": 256 + i, "content": special, "special": true,
                "single_word": false, "lstrip": false, "rstrip": false, "normalized": false
            })
        })
        .collect();
    let byte_level = json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false, "use_regex": false});
    let tokenizer = json!({
        "version": "1.0", "truncation": null, "padding": null, "added_tokens": added, "normalizer": null,
        "pre_tokenizer": byte_level, "post_processor": null, "decoder": byte_level,
        "model": {
            "type": "BPE", "dropout": null, "unk_token": null, "continuing_subword_prefix": null,
            "end_of_word_suffix": null, "fuse_unk": false, "byte_fallback": false, "ignore_merges": false,
            "vocab": ids, "merges": []
        }
    });
    let config = json!({
        "tokenizer_class": "PreTrainedTokenizerFast", "chat_template": chat,
        "bos_token": TOY_SPECIALS[0], "eos_token": TOY_SPECIALS[1]
    });
    let contents = [tokenizer, config, json!({"bos_token_id": 256, "eos_token_id": [257, 259]})];
    TOKENIZER_FILES.iter().zip(&contents).try_for_each(|(name, value)| write_json(&dir.join(name), value))
}

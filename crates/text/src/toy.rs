//! A toy tokenizer and chat template, so that models with random weights can serve text.

use std::path::Path;

use distkv_error::model::{ModelError, Result};
use serde_json::{Map, Value, json};

use crate::tokenizer::char_of;

/// Special tokens of the toy tokenizer, from id 256 on: BOS, EOS, message start and message end.
pub const TOY_SPECIALS: [&str; 4] = ["<|bos|>", "<|eos|>", "<|im_start|>", "<|im_end|>"];

const CHAT: &str = "{% for message in messages %}<|im_start|>{{ message['role'] }}\n{{ message['content'] }}<|im_end|>\n\
                    {% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}";
const CONTENT_PARTS: &str = "{% if message['content'] is string %}{{ message['content'] }}{% else %}\
                             {% for part in message['content'] %}{{ part['text'] if 'text' in part else 'MARKER' }}\
                             {% endfor %}{% endif %}";

pub const TOKENIZER_FILES: [&str; 3] = ["tokenizer.json", "tokenizer_config.json", "generation_config.json"];

/// Writes the [`TOKENIZER_FILES`] to `dir` for a vocabulary of `vocab` tokens, at least 260. Ids 0–255 are bytes,
/// followed by the special tokens and then by one made-up word per id, which the encoder never produces. For a model that
/// takes `images`, these are the text that stands for one, and its further special tokens.
pub fn write(dir: &Path, vocab: usize, images: Option<(&str, &[&str])>) -> Result<()> {
    let (specials, chat) = match images {
        None => (TOY_SPECIALS.to_vec(), CHAT.into()),
        Some((marker, tokens)) => {
            let content = CONTENT_PARTS.replace("MARKER", marker);
            ([&TOY_SPECIALS, tokens].concat(), CHAT.replace("{{ message['content'] }}", &content))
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
    TOKENIZER_FILES.iter().zip(&contents).try_for_each(|(name, value)| {
        let path = dir.join(name);
        std::fs::write(&path, format!("{value:#}\n")).map_err(|error| ModelError::io(&path, error))
    })
}

#[cfg(test)]
pub(crate) const EOS: u32 = 257;

/// The toy tokenizer with 320 tokens, and a compiler for it. `token` replaces one of its control tokens.
#[cfg(test)]
pub(crate) fn open(token: Option<&str>) -> (crate::tokenizer::Tokenizer, crate::structured_output::GrammarCompiler) {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), 320, None).unwrap();
    let json = std::fs::read_to_string(dir.path().join(TOKENIZER_FILES[0])).unwrap();
    std::fs::write(
        dir.path().join(TOKENIZER_FILES[0]),
        json.replace(TOY_SPECIALS[2], &token.unwrap_or(TOY_SPECIALS[2]).replace('"', "\\\"")),
    )
    .unwrap();
    let tokenizer = crate::tokenizer::Tokenizer::open(dir.path()).unwrap().unwrap();
    (tokenizer.clone(), crate::structured_output::GrammarCompiler::new(tokenizer, 320, vec![EOS]))
}

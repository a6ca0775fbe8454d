use serde_json::{Value, json};

use super::vocabulary::byte_of;
use super::*;

fn assert_survives_export(tokenizer: &Tokenizer, text: &str) {
    let copy = Tokenizer::import(tokenizer.export()).unwrap();
    let behavior = |it: &Tokenizer| {
        let ids = [true, false].map(|adds_special| it.encode(text, adds_special).unwrap());
        let decoded = [true, false].map(|skips_special| it.decode(&ids[0], skips_special).unwrap());
        let special = Vec::from_iter((0..it.vocab_size() as u32).filter(|id| it.is_special(*id)));
        let data = serde_json::to_string(&it.export()).unwrap();
        (ids, decoded, special, it.bos(), it.eos(), it.hash_vocabulary(it.vocab_size()), data)
    };
    assert_eq!(behavior(&copy), behavior(tokenizer));
}

#[test]
fn byte_level_alphabet_round_trips() {
    for byte in 0..=255u8 {
        assert_eq!(byte_of(char_of(byte)), Some(byte));
    }
    assert_eq!((char_of(b' '), char_of(b'\n'), char_of(b'!')), ('Ġ', 'Ċ', '!'));
    assert_eq!(byte_of('€'), None);
}

#[test]
fn unsupported_decoders_are_rejected() {
    let mapping = |decoder: Value| ByteMapping::from_decoder(&decoder);
    assert_eq!(mapping(json!({"type": "ByteLevel"})), Some(ByteMapping::ByteLevel));
    assert_eq!(mapping(json!({"type": "WordPiece"})), None);
    assert_eq!(mapping(Value::Null), None);
    let metaspace = json!({"type": "Metaspace", "replacement": "▁", "prepend_scheme": "always"});
    assert_eq!(mapping(metaspace), Some(ByteMapping::SentencePiece { strip: 1 }));
    let error = Tokenizer::from_json("tokenizer.json", b"{}", None).err().unwrap().to_string();
    assert!(error.starts_with("tokenizer.json: cannot parse the tokenizer"), "{error}");
}

/// `text` with a `|` wherever the pre-tokenizer splits it.
pub(super) fn words(tokenizer: &Tokenizer, text: &str) -> String {
    use tokenizers::pipeline::PreTokenize;
    let mut spans = Vec::new();
    tokenizer.shared.plain.inner.get_pre_tokenizer().pre_tokenize(text, &mut Default::default(), &mut spans).unwrap();
    Vec::from_iter(spans.iter().map(|span| &text[span.range()])).join("|")
}

#[test]
fn deepseek_and_kimi_split_text_their_own_way() {
    let text = "It's 12345 camelCase中文かな.py\n";
    for (name, expected) in [
        ("deepseek-llm", "It|'|s| |12345| camelCase|中文かな|.|py|\n"),
        ("deepseek-v3", "It|'s| |123|45| camelCase|中文かな|.py|\n"),
        ("kimi-k2", "It's| |123|45| camel|Case|中文|かな|.py|\n"),
    ] {
        let fields = bpe::define(bpe::byte_level(pre_tokenizer(name).unwrap().splits, false), &["a"], &Vec::new());
        let tokenizer = Tokenizer::from_fields(name, fields, Default::default(), [None; 2]).unwrap();
        assert_eq!(words(&tokenizer, text), expected, "{name}");
    }
}

#[test]
fn tiktoken_merges_by_rank() {
    use base64::Engine;
    let dir = tempfile::tempdir().unwrap();
    let open = |ranks: &str, class: &str| {
        let added = json!({"260": {"content": "[EOS]", "special": true}, "262": {"content": "<t>", "special": false}});
        let config =
            json!({"auto_map": {"AutoTokenizer": [class, null]}, "added_tokens_decoder": added, "eos_token": "[EOS]"});
        std::fs::write(dir.path().join("tokenizer_config.json"), config.to_string()).unwrap();
        std::fs::write(dir.path().join("tiktoken.model"), ranks).unwrap();
        Tokenizer::open(dir.path()).map_err(|error| error.to_string())
    };
    let tokens = (0..=255u8).map(|byte| vec![byte]).chain(["bc", "ab", "bcd", "xyz"].map(Vec::from));
    let line = |(rank, token)| format!("{} {rank}\n", base64::engine::general_purpose::STANDARD.encode(token));
    let ranks = tokens.enumerate().map(line).collect::<String>();
    let kimi = "tokenization_kimi.TikTokenTokenizer";
    let tokenizer = open(&ranks, kimi).unwrap().unwrap();
    // No merge leads to `xyz`, so it is found only as a whole word.
    let ids = tokenizer.encode("abcd<t>xyz[EOS]xyzz", true).unwrap();
    assert_eq!(ids, [97, 258, 262, 259, 260, 120, 121, 122, 122]);
    assert_eq!(tokenizer.decode(&ids, true).unwrap(), "abcd<t>xyzxyzz");
    assert_eq!((tokenizer.eos(), tokenizer.vocab_size(), tokenizer.is_special(261)), (Some(260), 516, true));
    assert_survives_export(&tokenizer, "abcd<t>xyz[EOS]xyzz");
    assert!(open(&ranks, "other.Tokenizer").err().unwrap().contains("\"other.Tokenizer\" is not supported"));
    assert!(open("YQ== 0\nYg== 5\n", kimi).err().unwrap().contains("rank 1"));
    assert!(open("YQ== 0\n", kimi).err().unwrap().contains("a byte has no token"));
}

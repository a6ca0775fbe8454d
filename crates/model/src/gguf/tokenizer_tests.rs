use distkv_text::tokenizer::{Purpose, Tokenizer, char_of};

use super::testing::{Field, write};
use super::{parse, read_tokenizer};

/// A small SentencePiece tokenizer. `prefix` sets `add_space_prefix`.
fn pieces(prefix: bool) -> Tokenizer {
    let mut tokens: Vec<(String, f32, i32)> =
        vec![("<unk>".into(), 0.0, 2), ("<s>".into(), 0.0, 3), ("</s>".into(), 0.0, 3)];
    tokens.extend((0..=255u8).map(|b| (format!("<0x{b:02X}>"), 0.0, 6)));
    for (i, text) in ["▁t", "he", "▁the", "in", "▁", "t", "h", "e", "i", "n", "▁in", "er", "r"].into_iter().enumerate()
    {
        tokens.push((text.into(), -(i as f32), 1));
    }
    let bytes = write(
        &[
            ("tokenizer.ggml.model", Field::Str("llama")),
            ("tokenizer.ggml.tokens", Field::Strs(tokens.iter().map(|t| t.0.as_str()).collect())),
            ("tokenizer.ggml.scores", Field::F32s(tokens.iter().map(|t| t.1).collect())),
            ("tokenizer.ggml.token_type", Field::I32s(tokens.iter().map(|t| t.2).collect())),
            ("tokenizer.ggml.bos_token_id", Field::U32(1)),
            ("tokenizer.ggml.eos_token_id", Field::U32(2)),
            ("tokenizer.ggml.add_space_prefix", Field::Bool(prefix)),
        ],
        &[],
    );
    let parsed = parse("test.gguf", &bytes).unwrap();
    read_tokenizer(&parsed).unwrap().unwrap()
}

fn texts(tokenizer: &Tokenizer, ids: &[u32]) -> Vec<String> {
    ids.iter().map(|id| tokenizer.token_text(*id)).collect()
}

fn assert_survives_export(tokenizer: &Tokenizer, text: &str) {
    let behavior = |it: &Tokenizer| (it.encode(text, true).unwrap(), serde_json::to_string(&it.export()).unwrap());
    assert_eq!(behavior(&Tokenizer::import(tokenizer.export()).unwrap()), behavior(tokenizer));
}

#[test]
fn a_gguf_tokenizer_survives_export() {
    [true, false].into_iter().for_each(|prefix| assert_survives_export(&pieces(prefix), "the ré</s> in  there"));
}

#[test]
fn sentencepiece_merges_by_score() {
    let tokenizer = pieces(true);
    let ids = tokenizer.encode("the inner", false).unwrap();
    // "▁t" outscores "he", which outscores "▁the".
    assert_eq!(texts(&tokenizer, &ids), [" the", " in", "n", "er"]);
    assert_eq!(tokenizer.decode(&ids, true).unwrap(), "the inner");
    assert_eq!(tokenizer.encode("", true).unwrap(), [1]);
    assert_eq!(tokenizer.encode("in", true).unwrap()[0], 1);
    assert_eq!((tokenizer.bos(), tokenizer.eos()), (Some(1), Some(2)));
}

#[test]
fn unknown_pieces_use_byte_fallback() {
    let tokenizer = pieces(false);
    let ids = tokenizer.encode("é", false).unwrap();
    assert_eq!(ids, [3 + 0xc3, 3 + 0xa9]);
    assert_eq!(tokenizer.token_bytes(ids[0]), [0xc3]);
    assert_eq!(tokenizer.decode(&ids, true).unwrap(), "é");
    assert_eq!(tokenizer.decode(&ids[..1], true).unwrap(), "\u{fffd}");
}

#[test]
fn special_tokens_are_parsed_and_can_be_skipped() {
    let tokenizer = pieces(false);
    let ids = tokenizer.encode("in</s>the<s>", false).unwrap();
    assert_eq!(ids.iter().filter(|id| **id < 3).count(), 2);
    assert_eq!(tokenizer.decode(&ids, true).unwrap(), "inthe");
    assert_eq!(tokenizer.decode(&ids, false).unwrap(), "in</s>the<s>");
}

#[test]
fn ids_outside_the_vocabulary_decode_to_nothing() {
    let tokenizer = pieces(false);
    assert_eq!(tokenizer.token_text(1 << 20), "");
    assert_eq!(tokenizer.decode(&[u32::MAX], false).unwrap(), "");
}

#[test]
fn streaming_never_splits_a_character() {
    let tokenizer = pieces(true);
    let text = " the é😀 in";
    let ids = tokenizer.encode(text, true).unwrap();
    let mut stream = tokenizer.stream();
    let mut parts = Vec::new();
    for id in &ids {
        parts.extend(stream.push(*id).unwrap());
    }
    assert!(parts.iter().all(|part| !part.contains('\u{fffd}')));
    // A stream decodes a continuation, so it keeps the space that the encoder prepends.
    assert_eq!(parts.concat() + &stream.finish(), format!(" {text}"));

    let mut stream = tokenizer.stream();
    assert_eq!(stream.push(3 + 0xf0).unwrap(), None);
    assert_eq!(stream.push(3 + 0x9f).unwrap(), None);
    assert_eq!(stream.finish(), "\u{fffd}");
}

fn build_error(fields: &[(&str, Field<'_>)]) -> String {
    let bytes = write(fields, &[]);
    let parsed = parse("test.gguf", &bytes).unwrap();
    read_tokenizer(&parsed).err().expect("building must fail").to_string()
}

#[test]
fn invalid_metadata_names_the_key() {
    let tokens = || ("tokenizer.ggml.tokens", Field::Strs(vec!["a", "b"]));
    let gpt2 = || ("tokenizer.ggml.model", Field::Str("gpt2"));
    let error = build_error(&[("tokenizer.ggml.model", Field::Str("wordpiece")), tokens()]);
    assert!(error.contains("tokenizer.ggml.model") && error.contains("wordpiece"), "{error}");
    let error = build_error(&[gpt2(), tokens(), ("tokenizer.ggml.pre", Field::Str("mystery"))]);
    assert!(error.contains("tokenizer.ggml.pre") && error.contains("mystery"), "{error}");
    assert!(build_error(&[gpt2(), tokens()]).contains("`tokenizer.ggml.pre`: it is missing"));
    let error = build_error(&[gpt2(), tokens(), ("tokenizer.ggml.pre", Field::Str("smollm"))]);
    assert!(error.contains("tokenizer.ggml.merges"), "{error}");
    let error = build_error(&[gpt2()]);
    assert!(error.contains("tokenizer.ggml.tokens"), "{error}");
    let merges = ("tokenizer.ggml.merges", Field::Strs(vec!["a c"]));
    let error = build_error(&[gpt2(), tokens(), ("tokenizer.ggml.pre", Field::Str("smollm")), merges]);
    assert!(error.contains("tokenizer.ggml.merges"), "{error}");
    let error = build_error(&[("tokenizer.ggml.model", Field::Str("llama")), tokens()]);
    assert!(error.contains("tokenizer.ggml.scores"), "{error}");
    let error = build_error(&[gpt2(), tokens(), ("tokenizer.ggml.token_type", Field::I32s(vec![1]))]);
    assert!(error.contains("tokenizer.ggml.token_type"), "{error}");
}

#[test]
fn added_tokens_keep_their_ids_in_a_vocabulary_with_duplicates() {
    let bytes = Vec::from_iter((0..=255).map(|byte| char_of(byte).to_string()));
    let tokens = bytes.iter().map(String::as_str).chain(["pad", "pad", "pad", "ĠĠ", "  ", "<｜s｜>", "ab"]);
    let fields = [
        ("tokenizer.ggml.model", Field::Str("gpt2")),
        ("tokenizer.ggml.pre", Field::Str("gpt2")),
        ("tokenizer.ggml.tokens", Field::Strs(tokens.collect())),
        ("tokenizer.ggml.token_type", Field::I32s([&[1; 260][..], &[4, 3, 1]].concat())),
        ("tokenizer.ggml.merges", Field::Strs(vec!["Ġ Ġ", "a b"])),
    ];
    let tokenizer = read_tokenizer(&parse("test.gguf", &write(&fields, &[])).unwrap()).unwrap().unwrap();
    let text = "ab  <｜s｜>";
    let ids = [262, 260, 261];
    assert_eq!(tokenizer.encode(text, false).unwrap(), ids);
    assert_eq!(tokenizer.encode_marked(Purpose::Local, text, false).unwrap(), ids);
    assert_eq!(texts(&tokenizer, &[259, 260, 261]), ["  ", "  ", "<｜s｜>"]);
    assert_survives_export(&tokenizer, text);
}

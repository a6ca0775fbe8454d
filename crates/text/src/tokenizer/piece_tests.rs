//! Encoding in pieces must give the tokens of the whole text, and must bound the work.

use std::sync::atomic::AtomicBool;

use distkv_kv::name::Salt;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::json;

use super::pieces::{Lengths, Piece};
use super::*;

/// What texts are made of: the characters that patterns, normalizers and added tokens treat specially.
const FRAGMENTS: [&str; 52] = [
    "a",
    "b",
    "s",
    "t",
    "K",
    "the",
    "Ab",
    "ll",
    " ",
    " ",
    " ",
    " ",
    "  ",
    "\n",
    "\n\n",
    "\r\n",
    "\t",
    "\u{a0}",
    "'",
    "'s",
    "0",
    "1",
    "234",
    "²",
    ".",
    ",",
    "/",
    "=",
    "<",
    ">",
    "_",
    "▁",
    "é",
    "e",
    "\u{301}",
    "\u{338}",
    "\u{212a}",
    "\u{958}",
    "я",
    "中",
    "。",
    "か",
    "\u{3099}",
    "😀",
    "<s>",
    "</s>",
    "<s>b",
    "<l>",
    "<r>",
    "[w]",
    "<K 1>",
    "<\u{212a} 1>",
];

/// Added tokens with every option, some of which overlap.
fn added_tokens(normalized: bool) -> Vec<Value> {
    let mut tokens = vec![
        ("<s>", "special"),
        ("</s>", "special"),
        ("<s>b", "none"),
        ("<l>", "lstrip"),
        ("<r>", "rstrip"),
        ("[w]", "single_word"),
        ("\n\n", "none"),
        ("a <", "none"),
    ];
    tokens.extend(normalized.then_some(("<K 1>", "normalized")));
    let token = |(content, option): (&str, &str)| {
        let options =
            ["special", "lstrip", "rstrip", "single_word", "normalized"].map(|name| (name, json!(name == option)));
        Value::from_iter(options.into_iter().chain([("id", json!(0)), ("content", json!(content))]))
    };
    tokens.into_iter().map(token).collect()
}

fn random_text(rng: &mut ChaCha8Rng, fragments: usize) -> String {
    (0..fragments).map(|_| *FRAGMENTS.choose(rng).unwrap()).collect()
}

/// A tokenizer whose merges join the pairs of symbols for which `joins` holds, and then some longer tokens.
fn build(normalizer: Value, pre_tokenizer: Value, normalized: bool, mut joins: impl FnMut() -> bool) -> Tokenizer {
    let byte_level = pre_tokenizer.to_string().contains("ByteLevel");
    let all = FRAGMENTS.concat() + "\u{2260}\u{226e}\u{304c}\u{915}\u{93c}";
    let mut symbols: Vec<char> = match byte_level {
        true => all.bytes().map(char_of).collect(),
        // The emoji falls back to bytes.
        false => all.chars().filter(|c| !matches!(c, ' ' | '😀')).collect(),
    };
    symbols.sort_unstable();
    symbols.dedup();
    let mut merges: Vec<[String; 2]> = Vec::new();
    for (left, right) in symbols.iter().flat_map(|left| symbols.iter().map(move |right| (left, right))) {
        merges.extend(joins().then(|| [left.to_string(), right.to_string()]));
    }
    let longer = |[left, middle]: &[String; 2]| {
        let right = &merges.iter().find(|[first, _]| first == middle)?[1];
        Some([format!("{left}{middle}"), right.clone()])
    };
    merges.extend(merges.iter().step_by(7).filter_map(longer).collect::<Vec<_>>());
    let mut vocab = serde_json::Map::new();
    let bytes = (0..=255u8).map(|byte| if byte_level { char_of(byte).to_string() } else { format!("<0x{byte:02X}>") });
    for token in bytes.chain(symbols.iter().map(char::to_string)).chain(merges.iter().map(|pair| pair.concat())) {
        let id = vocab.len();
        vocab.entry(token).or_insert(id.into());
    }
    let special = |id: &str| json!({"SpecialToken": {"id": id, "type_id": 0}});
    let text = |id: &str| json!({"Sequence": {"id": id, "type_id": 0}});
    let json = json!({
        "added_tokens": added_tokens(normalized), "normalizer": normalizer, "pre_tokenizer": pre_tokenizer,
        "post_processor": {
            "type": "TemplateProcessing", "pair": [text("A"), text("B")],
            "single": [special("first"), text("A"), special("last")],
            "special_tokens": {
                "first": {"id": "first", "ids": [7, 8], "tokens": ["a", "b"]},
                "last": {"id": "last", "ids": [9], "tokens": ["c"]}
            }
        },
        "decoder": byte_level_step(false, false),
        "model": {"type": "BPE", "byte_fallback": !byte_level, "vocab": vocab, "merges": merges}
    });
    Tokenizer::from_json("test", json.to_string().as_bytes(), None).unwrap()
}

fn byte_level_step(use_regex: bool, add_prefix_space: bool) -> Value {
    json!({"type": "ByteLevel", "add_prefix_space": add_prefix_space, "trim_offsets": false, "use_regex": use_regex})
}

fn sequence(steps: Vec<Value>) -> Value {
    json!({"type": "Sequence", "pretokenizers": steps})
}

fn split_by(patterns: &[&str]) -> Value {
    let split =
        |pattern| json!({"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": false});
    sequence(patterns.iter().map(split).chain([byte_level_step(false, false)]).collect())
}

fn whole(pipeline: &Pipeline, text: &str) -> Vec<u32> {
    pipeline.encode(Piece { text, context: 0, end: text.len() }).unwrap()
}

/// Checks that cutting random texts wherever possible leaves their tokens unchanged. Returns the numbers of
/// cuts before added tokens and within text.
fn compare(name: &str, tokenizer: &Tokenizer, texts: usize) -> (usize, usize) {
    let Shared { json, plain, specials, .. } = &*tokenizer.shared;
    let escaping = EscapingTokenizer::new(json, &plain.inner).unwrap();
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let mut cuts = (0, 0);
    for round in 0..texts {
        let mut text = random_text(&mut rng, 60);
        let pipeline = if round % 4 > 0 {
            plain
        } else {
            text = specials.replace_with_aliases(&(specials.escaper(&[]).mark(&text) + &text));
            &escaping.pipeline
        };
        let lengths = Lengths { before_token: rng.random_range(1..4), within_text: rng.random_range(0..3) };
        let pieces: Vec<_> = pipeline.splitter.pieces(&text, lengths).collect();
        let ids: Vec<u32> = pieces.iter().flat_map(|piece| pipeline.encode::<Vec<_>>(*piece).unwrap()).collect();
        assert_eq!(ids, whole(pipeline, &text), "{name}: {pieces:?}");
        let within = pieces.iter().filter(|piece| piece.context > 0).count();
        cuts = (cuts.0 + pieces.len() - 1 - within, cuts.1 + within);
    }
    cuts
}

fn assert_cut_exactly(normalizer: &Value, pre_tokenizer: &Value, join_rate: f64) {
    for normalized in [false, true] {
        let mut rng = ChaCha8Rng::seed_from_u64(normalized.into());
        let tokenizer = build(normalizer.clone(), pre_tokenizer.clone(), normalized, || rng.random_bool(join_rate));
        let name = format!("{normalizer} {pre_tokenizer}");
        let (before_tokens, within_text) = compare(&name, &tokenizer, 100);
        assert!(before_tokens > 100 && within_text > 100, "{name}: {before_tokens} and {within_text} cuts");
    }
}

#[test]
fn byte_level_pieces_give_the_tokens_of_the_whole_text() {
    use patterns::{DIGIT, DIGITS, FALCON_PUNCTUATION, GPT2, LLAMA3, PUNCTUATION, THREE_DIGITS};
    let mut pre_tokenizers: Vec<Value> = patterns::WORDS.iter().map(|pattern| split_by(&[pattern])).collect();
    let removing = json!({"type": "Split", "pattern": {"Regex": LLAMA3}, "behavior": "Removed", "invert": true});
    pre_tokenizers.extend([
        split_by(&[PUNCTUATION, GPT2, DIGITS, THREE_DIGITS]),
        split_by(&patterns::DEEPSEEK_V3),
        split_by(&[DIGIT, FALCON_PUNCTUATION, GPT2]),
        sequence(vec![removing, byte_level_step(false, false)]),
        sequence(vec![json!({"type": "Digits", "individual_digits": true}), byte_level_step(true, false)]),
        byte_level_step(true, true),
    ]);
    // Most pairs are merged, so a cut within a word changes the tokens.
    for pre_tokenizer in pre_tokenizers {
        assert_cut_exactly(&json!({"type": "NFC"}), &pre_tokenizer, 0.7);
    }
    assert_cut_exactly(&Value::Null, &byte_level_step(false, false), 0.5);
}

#[test]
fn sentencepiece_pieces_give_the_tokens_of_the_whole_text() {
    let replace = json!({"type": "Replace", "pattern": {"String": " "}, "content": "▁"});
    let prepend = json!({"type": "Sequence", "normalizers": [{"type": "Prepend", "prepend": "▁"}, replace]});
    let gemma = json!({"type": "Split", "pattern": {"String": " "}, "behavior": "MergedWithPrevious", "invert": false});
    assert_cut_exactly(&prepend, &Value::Null, 0.5);
    assert_cut_exactly(&replace, &gemma, 0.5);
    for (scheme, split) in [("first", false), ("always", true), ("never", false)] {
        let metaspace = json!({"type": "Metaspace", "replacement": "▁", "prepend_scheme": scheme, "split": split});
        assert_cut_exactly(&Value::Null, &metaspace, 0.5);
    }
}

#[test]
fn an_unknown_tokenizer_is_cut_only_before_added_tokens() {
    let unknown = [(Value::Null, split_by(&["..."])), (json!({"type": "NFKC"}), byte_level_step(true, false))];
    for (normalizer, pre_tokenizer) in unknown {
        let (before_tokens, within_text) = compare("unknown", &build(normalizer, pre_tokenizer, true, || true), 100);
        assert!(before_tokens > 100 && within_text == 0);
    }
}

fn plain() -> Tokenizer {
    build(Value::Null, split_by(&[patterns::LLAMA3]), false, || true)
}

/// Returns the result, and the total and the largest length of the pieces that were encoded.
fn measure(tokenizer: &Tokenizer, purpose: Purpose, text: &str) -> (Result<Vec<u32>>, usize, usize) {
    let take = || std::mem::take(&mut *tokenizer.shared.plain.encoded.lock().unwrap());
    take();
    let result = tokenizer.encode_for(purpose, text, false);
    let lengths = take();
    (result, lengths.iter().sum(), lengths.into_iter().max().unwrap_or(0))
}

#[test]
fn a_turn_encodes_only_what_is_new_and_only_with_the_same_salt() {
    let tokenizer = plain();
    let mut rng = ChaCha8Rng::seed_from_u64(2);
    let prompt = |salt| Purpose::Prompt { context: 1 << 20, salt };
    let mut text = random_text(&mut rng, 10_000) + &"the ".repeat(10_000);
    for turn in 0..4 {
        text += &format!("<s>{}</s>", random_text(&mut rng, 100));
        let (ids, encoded, _) = measure(&tokenizer, prompt(Salt::NONE), &text);
        assert_eq!(ids.unwrap(), whole(&tokenizer.shared.plain, &text));
        assert!(if turn == 0 { encoded > text.len() / 2 } else { encoded < 5000 }, "turn {turn}: {encoded} bytes");
    }
    let count = |salt| counting(10, salt);
    let other = Salt::NONE.with(b"other");
    let encoded = |purpose| measure(&tokenizer, purpose, &text).1;
    let all = measure(&plain(), prompt(Salt::NONE), &text).1;
    assert_eq!([prompt(Salt::NONE), count(Salt::NONE), count(other), prompt(other)].map(encoded), [0, 0, all, 0]);
    assert_eq!(encoded(prompt(other.with(b"third"))), all);
}

#[test]
fn threads_encode_the_missing_pieces_of_a_long_text_in_order() {
    let tokenizer = plain().with(|shared| shared.encoder = Encoder::new(4));
    let mut rng = ChaCha8Rng::seed_from_u64(3);
    let purpose = counting(10, Salt::NONE);
    let parts = Vec::from_iter((0..6).map(|_| "<s>".to_owned() + &random_text(&mut rng, 40_000)));
    for text in [[1, 3].map(|at| &*parts[at]).concat(), parts.concat()] {
        assert_eq!(tokenizer.encode_for(purpose, &text, false).unwrap(), whole(&tokenizer.shared.plain, &text));
    }
}

#[test]
fn a_pattern_keeps_its_limit_on_digits() {
    for (count, expected) in [("{1,2}", "23|42|34"), ("{1,3}", "234|234"), ("+", "234234")] {
        let pattern = patterns::LLAMA3.replace("{1,3}", count);
        assert_eq!(tests::words(&build(Value::Null, split_by(&[&pattern]), false, || false), "234234"), expected);
    }
}

#[test]
fn escaped_and_plain_texts_do_not_share_cached_pieces() {
    let tokenizer = plain();
    let purpose = Purpose::Prompt { context: 1 << 20, salt: Salt::NONE };
    // One piece, with the same bytes in both cases.
    let text = "</s>".to_owned() + &"the ".repeat(200);
    let special = tokenizer.token_id("</s>").unwrap();
    assert!(tokenizer.encode_for(purpose, &text, false).unwrap().contains(&special));
    assert!(!tokenizer.encode_marked(purpose, &tokenizer.escaper(&[]).mark(&text), false).unwrap().contains(&special));
}

#[test]
fn a_long_text_is_refused_early_or_counted_in_small_pieces() {
    let tokenizer = plain();
    for unit in ["the 中 ", "中文。", "{\"a\":1},", "QUJD0+/"] {
        let text = unit.repeat(100_000 / unit.len());
        let (ids, _, largest) = measure(&tokenizer, counting(100, Salt::NONE.with(b"count")), &text);
        let ids = ids.unwrap();
        assert!(largest < 4200, "{unit}: a piece of {largest} bytes");
        let prompt = Purpose::Prompt { context: 100, salt: Salt::NONE };
        let (refused, encoded, _) = measure(&tokenizer, prompt, &text);
        let Err(ModelError::TooManyTokens { estimate, .. }) = refused else { panic!("{unit} was not refused") };
        assert!(encoded < 4200 && estimate.abs_diff(ids.len()) < ids.len() / 100, "{unit}: {encoded}, {estimate}");
    }
}

fn counting(context: usize, salt: Salt) -> Purpose<'static> {
    static HAS_GONE: AtomicBool = AtomicBool::new(false);
    Purpose::Count { context, salt, has_gone: &HAS_GONE }
}

#[test]
fn nothing_is_counted_for_a_client_that_has_gone() {
    let tokenizer = plain();
    let has_gone = &AtomicBool::new(true);
    let purpose = Purpose::Count { context: 10, salt: Salt::NONE, has_gone };
    assert!(tokenizer.encode_for(purpose, &"some words ".repeat(1000), false).is_err());
    assert!(tokenizer.shared.plain.encoded.lock().unwrap().is_empty());
}

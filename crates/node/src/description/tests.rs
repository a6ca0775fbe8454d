use std::sync::atomic::{AtomicUsize, Ordering};

use distkv_model::synth::write_tokenizer;
use distkv_text::chat::{Chat, ChatTemplate};
use distkv_text::parser::Parsers;
use distkv_text::tokenizer::{Purpose, Tokenizer};
use serde_json::json;

use super::*;
use crate::description::{ModelSettings, PackedDescription};

fn parts(max_len: usize) -> DescriptionParts {
    let dir = tempfile::tempdir().unwrap();
    write_tokenizer(dir.path(), 320).unwrap();
    let tokenizer = Tokenizer::open(dir.path()).unwrap().unwrap();
    let special = [("eos_token".to_owned(), json!("."))].into_iter().collect();
    DescriptionParts {
        tokenizer,
        chat: Some(ChatTemplate::new("", "{{ greeting }}{{ messages[0].content }}{{ eos_token }}", special).unwrap()),
        variables: [("greeting".to_owned(), json!("Hi "))].into_iter().collect(),
        trusts_templates: true,
        parsers: Parsers { tools: Some("hermes".parse().unwrap()), reasoning: None },
        images: None,
        settings: ModelSettings {
            max_len,
            vocab: 320,
            input_vocab: 320,
            hidden: 8,
            eos: vec![1],
            defaults: Default::default(),
            embedding: None,
            pooler: Default::default(),
            policy: Default::default(),
        },
    }
}

#[tokio::test]
async fn an_unpacked_description_behaves_like_the_original_and_has_the_same_hash() {
    let PackedDescription { outline, bytes } = parts(64).pack().unwrap();
    assert_eq!(DescriptionParts::unpack(&bytes, outline.hash).unwrap().0.pack().unwrap().outline, outline);
    let library = Library::new(0);
    let original = parts(64).build();
    assert!(library.get([0; 32], async { Ok(bytes.clone()) }).await.is_err(), "the hash is another");
    let unpacked = library.get(outline.hash, async { Ok(bytes) }).await.unwrap();
    let chat = Chat { messages: vec![json!({"role": "user", "content": "there"})], ..Chat::default() };
    let prompts = [&original, &unpacked].map(|it| it.text.prompt(&chat, None, true, Purpose::Local).unwrap());
    assert_eq!((&*prompts[1].text, &prompts[1].tokens), ("Hi there.", &prompts[0].tokens));
    assert!(unpacked.text.trusts_templates() && unpacked.text.parsers().tools.is_some());
}

#[tokio::test]
async fn a_description_is_loaded_once_and_the_least_recently_used_one_makes_room() {
    let all = [64, 65, 66].map(|max_len| parts(max_len).pack().unwrap());
    let loads = AtomicUsize::new(0);
    let size = EXPANSION * DescriptionParts::unpack(&all[0].bytes, all[0].outline.hash).unwrap().1;
    let library = Library { budget: 2 * size, ..Library::new(0) };
    let get = async |index: usize| {
        let packed = async { Ok((loads.fetch_add(1, Ordering::SeqCst), all[index].bytes.clone()).1) };
        assert_eq!(library.get(all[index].outline.hash, packed).await.unwrap().settings.max_len, 64 + index);
        loads.load(Ordering::SeqCst)
    };
    assert_eq!(tokio::join!(get(0), get(0)), (1, 1));
    assert_eq!([get(1).await, get(0).await, get(2).await, get(0).await, get(1).await], [2, 2, 3, 3, 4]);
    assert_eq!(library.usage(), (2, 2 * size));
    let _in_use = library.get(all[0].outline.hash, std::future::pending()).await.unwrap();
    assert_eq!([get(1).await, get(2).await, get(0).await], [4, 5, 5], "one that is in use is not loaded twice");
}

#[test]
fn a_tokenizer_with_a_malformed_decoder_is_an_error() {
    let error = Tokenizer::from_json("tokenizer.json", br#"{"decoder": {"type" "Fuse"}}"#, None).err().unwrap();
    assert!(error.to_string().contains("cannot parse the tokenizer"), "{error}");
}

#[test]
fn a_template_whose_tag_opens_and_closes_with_one_percent_sign_is_an_error() {
    assert!(ChatTemplate::new("", "{%} x %}", Default::default()).is_err());
}

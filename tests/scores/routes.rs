//! The requests and responses of one node.

use std::path::Path;

use std::io::Read;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use half::{bf16, f16};
use serde_json::{Value, json};

use super::{HIDDEN, POSITIONS, assert_close, assert_refused, numbers, post, serve_bert};
use crate::ingress::cluster::{self, Node, name};

const DOCUMENTS: [&str; 4] = ["a mill", "the river by the hills", "Zażółć", "clouds"];

fn with(mut body: Value, fields: Value) -> Value {
    body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    body
}

fn embed(node: &Node, input: Value, fields: Value) -> Vec<f64> {
    numbers(&post(node, "/v1/embeddings", with(json!({"input": input}), fields))["data"], "embedding")
}

fn score(node: &Node, query: &str, document: &str, fields: Value) -> Vec<f64> {
    numbers(&post(node, "/v1/score", with(json!({"queries": query, "documents": document}), fields))["data"], "score")
}

fn sigmoid(logit: f64) -> f64 {
    1.0 / (1.0 + (-logit).exp())
}

#[test]
fn a_large_request_gets_the_vectors_of_its_inputs_in_order() {
    // The request has more groups of inputs than the queue has places.
    let (node, _folder) = serve_bert(&[], &["--max-waiting", "32", "--chunk-tokens", "300"]);
    let texts = Vec::from_iter((0..2048).map(|index| format!("{index:.<width$}", width = 20 + index % 40)));
    let response = post(&node, "/v1/embeddings", json!({"input": texts, "dimensions": 8}));
    assert_eq!(response["usage"]["prompt_tokens"], texts.iter().map(|text| text.len() + 2).sum::<usize>());
    assert_eq!(numbers(&response["data"], "index"), Vec::from_iter((0..2048).map(f64::from)));
    let vectors = numbers(&response["data"], "embedding");
    for index in (0..2048).step_by(89).chain([2047]) {
        assert_close(&vectors[8 * index..][..8], &embed(&node, json!(texts[index]), json!({"dimensions": 8})));
    }
    assert_refused(&node, "/v1/embeddings", json!({"input": vec!["a"; 2049]}), "the limit is 2048");
}

#[test]
fn an_embedding_model_truncates_on_request_and_scores_by_cosine() {
    let (node, _folder) = serve_bert(&[], &[]);
    let long = String::from_iter((0..20_000).map(|number| format!("{number} ")));
    assert_refused(&node, "/v1/embeddings", json!({"input": long[..POSITIONS - 1]}), "`truncate_prompt_tokens`");
    assert_refused(&node, "/v1/embeddings", json!({"input": long}), "too long");
    for (input, fields, expected) in [
        (json!(long), json!({"truncate_prompt_tokens": -1}), json!(long[..POSITIONS - 2])),
        (json!(long), json!({"truncate_prompt_tokens": POSITIONS + 1}), json!(long[..POSITIONS - 2])),
        (json!(long), json!({"truncate_prompt_tokens": 8, "truncation_side": "left"}), json!("19999 ")),
        (json!("abc"), json!({"truncate_prompt_tokens": 2, "add_special_tokens": false}), json!([97, 98])),
        (json!([256, 97, 98, 257]), json!({"truncate_prompt_tokens": 3}), json!([256, 97, 98])),
    ] {
        assert_close(&embed(&node, input, fields), &embed(&node, expected, json!({})));
    }
    let (truncating, _other) = serve_bert(&[], &["--pooler-config.truncate_prompt_tokens=-1"]);
    assert_close(&embed(&truncating, json!(long), json!({})), &embed(&node, json!(long[..POSITIONS - 2]), json!({})));
    for (field, value) in [
        ("truncate_prompt_tokens", json!(0)),
        ("truncation_side", json!("middle")),
        ("padding", json!("max_length")),
        ("prompt_name", json!("query")),
        ("embd_normalize", json!(1)),
        ("messages", json!([{"role": "user", "content": "b"}])),
    ] {
        assert_refused(&node, "/v1/embeddings", json!({"input": "a", field: value}), field);
    }
    let [query, document] = ["mills", "a mill"].map(|text| embed(&node, json!(text), json!({})));
    let cosine = query.iter().zip(&document).map(|(a, b)| a * b).sum();
    assert_close(&score(&node, "mills", "a mill", json!({})), &[cosine]);
    assert_close(&score(&node, "mills", "a mill stands", json!({"max_tokens_per_doc": 6})), &[cosine]);
    let raw = embed(&node, json!("mills"), json!({"use_activation": false}));
    let length = raw.iter().map(|x| x * x).sum::<f64>().sqrt();
    assert!(raw.len() == HIDDEN && length > 2.0);
    assert_close(&Vec::from_iter(raw.iter().map(|x| x / length)), &query);
    assert_close(&embed(&node, json!("mills"), json!({"normalize": false})), &raw);
    assert_refused(&node, "/classify", json!({"input": "a"}), "use /v1/embeddings");
}

#[test]
fn an_embedding_has_the_requested_encoding_and_may_be_of_a_conversation() {
    let (node, _folder) = serve_bert(&[], &["--chat-template", "{{ messages[0].content }}"]);
    let vector = embed(&node, json!("mills"), json!({}));
    let body = |dtype: &str, endianness: &str| json!({"input": "mills", "encoding_format": "base64", "embed_dtype": dtype, "endianness": endianness});
    let first = vector[0] as f32;
    for (dtype, endianness, expected) in [
        ("float32", "big", &first.to_be_bytes()[..]),
        ("float16", "little", &f16::from_f32(first).to_le_bytes()[..]),
        ("fp8_e4m3", "big", &[distkv_compute::e4m3::from_f32(first)][..]),
        ("bfloat16", "big", &bf16::from_f32(first).to_be_bytes()[..]),
    ] {
        let response = post(&node, "/v1/embeddings", body(dtype, endianness));
        let bytes = STANDARD.decode(response["data"][0]["embedding"].as_str().unwrap()).unwrap();
        assert!(bytes.len() == HIDDEN * expected.len() && bytes.starts_with(expected), "{dtype}");
    }
    let mut raw = Vec::new();
    let request = json!({"input": ["rivers", "mills"], "encoding_format": "bytes"});
    node.open("POST", "/v1/embeddings", &request.to_string()).read_to_end(&mut raw).unwrap();
    let (head, bytes) = raw.split_at(raw.len() - 2 * 4 * HIDDEN);
    let metadata = str::from_utf8(head).unwrap().lines().find_map(|line| line.strip_prefix("metadata: ")).unwrap();
    let start = metadata.parse::<Value>().unwrap()["data"][1]["start"].as_u64().unwrap() as usize;
    assert_close(
        &Vec::from_iter(bytes[start..].as_chunks().0.iter().map(|it| f32::from_le_bytes(*it).into())),
        &vector,
    );
    assert_refused(&node, "/v1/embeddings", body("int8", "native"), "embed_dtype");
    for field in ["input", "messages"] {
        let chat = json!({field: [{"role": "user", "content": "mills"}], "add_special_tokens": true});
        assert_close(&numbers(&post(&node, "/v1/embeddings", chat)["data"], "embedding"), &vector);
        let batch = ["mills", "rivers"].map(|text| json!([{"role": "user", "content": text}]));
        let data = post(&node, "/v1/embeddings", json!({field: batch, "add_special_tokens": true}))["data"].take();
        assert_close(&numbers(&data, "embedding"), &embed(&node, json!(["mills", "rivers"]), json!({})));
    }
}

#[test]
fn a_cross_encoder_scores_and_ranks_in_the_formats_of_vllm() {
    let (node, _folder) = serve_bert(&["relevant"], &["--served-model-name", "ranker"]);
    let alone = DOCUMENTS.map(|document| score(&node, "mills", document, json!({}))[0]);
    for [first, second] in [["queries", "documents"], ["queries", "items"], ["text_1", "text_2"], ["data_1", "data_2"]]
    {
        for (route, queries) in [("/score", json!("mills")), ("/v1/score", json!(vec!["mills"; 4]))] {
            let response = post(&node, route, json!({first: queries, second: DOCUMENTS, "request_id": "7"}));
            assert_close(&numbers(&response["data"], "score"), &alone);
            let envelope = ["id", "object", "model"].map(|field| response[field].as_str().unwrap());
            assert_eq!((envelope, &response["data"][3]["object"]), (["score-7", "list", "ranker"], &json!("score")));
            assert_eq!(response["usage"]["total_tokens"], DOCUMENTS.concat().len() + 4 * (5 + 3));
        }
    }
    let mut order = [0, 1, 2, 3];
    order.sort_by(|a, b| alone[*b].total_cmp(&alone[*a]));
    for route in ["/rerank", "/v1/rerank", "/v2/rerank"] {
        let results = post(&node, route, json!({"query": "mills", "documents": DOCUMENTS}))["results"].take();
        assert_close(&numbers(&results, "relevance_score"), &order.map(|index| alone[index]));
        assert_eq!(
            (&results[3]["index"], &results[3]["document"]),
            (&json!(order[3]), &json!({"text": DOCUMENTS[order[3]]}))
        );
    }
    let documents = DOCUMENTS.map(|text| json!({"text": text}));
    let body = json!({"query": "mills", "documents": documents, "top_n": 1, "return_documents": false});
    let results = post(&node, "/v1/rerank", body)["results"].take();
    assert!(numbers(&results, "index") == [order[0] as f64] && results[0].get("document").is_none());

    let logit = score(&node, "mills", "a mill", json!({"use_activation": false}))[0];
    assert_close(&[sigmoid(logit)], &alone[..1]);
    // The same tokens as one text have other token types.
    let single = post(&node, "/classify", json!({"input": "mills<|eos|>a mill", "use_activation": false}));
    assert!((numbers(&single["data"], "probs")[0] - logit).abs() > 1e-3);
}

#[test]
fn a_cross_encoder_truncates_on_request_and_refuses_invalid_pairs() {
    let (node, _folder) = serve_bert(&["relevant"], &[]);
    let query = "abcdefghij";
    let long = "0123456789".repeat(1000);
    for (fields, [kept_query, kept_document]) in [
        (json!({"truncate_prompt_tokens": -1}), [10, POSITIONS - 13]),
        (json!({"truncate_prompt_tokens": 14}), [5, 6]),
        (json!({"truncate_prompt_tokens": 15, "max_tokens_per_doc": 20}), [10, 2]),
        (json!({"max_tokens_per_query": 3, "max_tokens_per_doc": 7}), [3, 7]),
    ] {
        let expected = score(&node, &query[..kept_query], &long[..kept_document], json!({}));
        assert_close(&score(&node, query, &long, fields), &expected);
    }
    let pair = json!({"queries": query, "documents": ["a", "b"]});
    for (fields, expected) in [
        (json!({"documents": long[..POSITIONS - 12]}), "has 65 tokens"),
        (json!({"documents": []}), "`documents` is an empty array"),
        (json!({"documents": null}), "`documents` is required"),
        (json!({"documents": [1]}), "`documents` must be a string"),
        (json!({"documents": {"content": []}}), "only texts"),
        (json!({"queries": ["a", "b", "c"]}), "one text, or 2"),
        (json!({"chat_template": "{{ messages }}"}), "--trust-request-chat-template"),
    ] {
        assert_refused(&node, "/v1/score", with(pair.clone(), fields), expected);
    }
    assert_refused(&node, "/v1/rerank", json!({"query": ["a"], "documents": ["b"]}), "`query` must be a string");
    assert_refused(&node, "/v1/embeddings", json!({"input": "a"}), "use /v1/rerank");
}

#[test]
fn a_classifier_returns_probabilities_and_the_likeliest_label() {
    let labels = ["bad", "fair", "good"];
    let options = [
        "--pooler-config.logit_sigma",
        "0.5",
        "--chat-template",
        "{{ messages[0].content }}{{ '!' if add_generation_prompt else '' }}",
    ];
    let (node, _folder) = serve_bert(&labels, &options);
    let (plain, _other) = serve_bert(&labels, &[]);
    let logits = post(&plain, "/classify", json!({"input": DOCUMENTS, "use_activation": false}))["data"].take();
    let data = post(&node, "/classify", json!({"input": DOCUMENTS}))["data"].take();
    for (logits, entry) in numbers(&logits, "probs").chunks(3).zip(data.as_array().unwrap()) {
        let weights = Vec::from_iter(logits.iter().map(|logit| (2.0 * logit).exp()));
        let expected = Vec::from_iter(weights.iter().map(|weight| weight / weights.iter().sum::<f64>()));
        assert_close(&numbers(&json!([entry]), "probs"), &expected);
        let best = (0..3).max_by(|a, b| logits[*a].total_cmp(&logits[*b])).unwrap();
        assert_eq!((&entry["label"], &entry["num_classes"]), (&json!(labels[best]), &json!(3)));
    }
    let chat = json!({"messages": [{"role": "user", "content": DOCUMENTS[0]}], "add_special_tokens": true});
    assert_close(&numbers(&post(&node, "/classify", chat)["data"], "probs"), &numbers(&data, "probs")[..3]);
    assert_refused(&node, "/v1/rerank", json!({"query": "a", "documents": ["b"]}), "3 labels, so use /classify");
}

#[test]
fn a_language_model_scores_by_the_logits_of_two_tokens() {
    let folder = tempfile::tempdir().unwrap();
    cluster::model(folder.path());
    let template = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/qwen3-reranker.jinja");
    let overrides = r#"{"architectures": ["LlamaForSequenceClassification"], "classifier_from_token": ["n", "y"], "method": "from_2_way_softmax"}"#;
    let options = ["--task", "score", "--hf_overrides", overrides, "--chat-template", template.to_str().unwrap()];
    let [ranker, generator] = [&options[..], &[]].map(|more| Node::start(folder.path(), &name(), 1024, None, more));
    let prompt = "<|im_start|>system\nJudge whether the Document meets the requirements based on the Query and the Instruct \
                  provided. Note that the answer can only be \"yes\" or \"no\".<|im_end|>\n<|im_start|>user\n<Instruct>: \
                  Compare\n<Query>: mills\n<Document>: a mill<|im_end|>\n<|im_start|>assistant\n<think>\n\n</think>\n\n";
    let [no, yes] = ["n", "y"].map(|token| {
        let body = json!({"prompt": format!("{prompt}{token}"), "max_tokens": 0, "echo": true, "logprobs": 0});
        let logprobs = post(&generator, "/v1/completions", body)["choices"][0]["logprobs"]["token_logprobs"].take();
        logprobs.as_array().unwrap().last().unwrap().as_f64().unwrap()
    });
    let fields = json!({"instruction": "Compare", "max_tokens_per_doc": 6});
    assert_close(&score(&ranker, "mills", "a mill stands", fields), &[sigmoid(yes - no)]);
    // Truncation takes from the document, and not from the template's end.
    let tokens = post(&generator, "/tokenize", json!({"prompt": prompt}))["count"].take();
    let fields = json!({"instruction": "Compare", "truncate_prompt_tokens": tokens, "max_tokens_per_doc": 1 << 20});
    assert_close(&score(&ranker, "mills", &"a mill stands".repeat(999), fields), &[sigmoid(yes - no)]);
    let body = json!({"queries": "a", "documents": "b", "truncate_prompt_tokens": 9});
    assert_refused(&ranker, "/v1/score", body, "the template alone");
    assert_refused(&ranker, "/v1/completions", json!({"prompt": "a"}), "use /v1/rerank");
    assert_refused(&generator, "/v1/score", json!({"queries": "a", "documents": "b"}), "use /v1/chat/completions");
}

#[test]
fn a_decoder_embeds_an_input_that_fills_its_context() {
    let folder = tempfile::tempdir().unwrap();
    cluster::model(folder.path());
    let node = Node::start(folder.path(), &name(), 1024, None, &["--runner", "pooling", "--max-model-len", "64"]);
    let truncated = embed(&node, json!(vec![5; 70]), json!({"truncate_prompt_tokens": 64}));
    assert_close(&embed(&node, json!(vec![5; 64]), json!({})), &truncated);
    let chat = json!({"messages": [{"role": "user", "content": "some words ".repeat(9999)}]});
    for body in [json!({"input": vec![5; 65]}), json!({"input": "some words ".repeat(9999)}), chat] {
        assert_refused(&node, "/v1/embeddings", body, "`truncate_prompt_tokens`");
    }
}

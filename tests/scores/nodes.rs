//! Encoders in clusters and in lists of models, and their options.

use std::fs;
use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{HIDDEN, assert_close, assert_refused, numbers, post, serve_bert, write_bert};
use crate::ingress::cluster::{self, Node, name, until};
use crate::ingress::swaps::{Case, complete, listed, loads};
use crate::software_gpu::{libraries, static_shared_memory};

fn computed_tokens(node: &Node) -> u64 {
    let metrics = node.get("/metrics");
    let line = metrics.lines().find(|line| line.starts_with("prompt_tokens_total")).unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

#[test]
fn replicas_share_a_large_request_and_replace_one_that_hangs() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = name();
    write_bert(folder.path(), &[]);
    let model = ["--model", folder.path().to_str().unwrap(), "--math", "exact"];
    let first = Node::serve(&cluster, None, &model);
    let second = Node::serve(&cluster, Some(&first), &model);
    let front = Node::serve(&cluster, Some(&first), &["--no-model", "--kv-memory", "1MiB"]);
    front.wait_for_peers(2);
    let texts = Vec::from_iter((0..1000).map(|index| format!("{index:.<50}")));
    let embed =
        || numbers(&post(&front, "/v1/embeddings", json!({"input": texts, "dimensions": 4}))["data"], "embedding");
    let mut vectors = Vec::new();
    until("both replicas to take part", || {
        let before = [&first, &second].map(computed_tokens);
        vectors = embed();
        computed_tokens(&first) > before[0] && computed_tokens(&second) > before[1]
    });
    for instance in front.cluster()["instances"].as_array().unwrap().iter().filter(|it| it["role"] == "engine") {
        assert_eq!((&instance["blocks_total"], &instance["blocks_borrowed"]), (&json!(0), &json!(0)));
    }
    second.signal(Signal::STOP);
    assert_close(&embed(), &vectors);
    let mut first = first;
    first.signal(Signal::TERM);
    assert!(first.wait_for_exit().success());
}

#[test]
fn bench_loads_embeddings_and_reranking_and_prints_a_row_for_each_level() {
    for (route, labels) in [("embeddings", &[][..]), ("rerank", &["relevant"])] {
        let (node, _folder) = serve_bert(labels, &[]);
        let mut bench = Command::new(env!("CARGO_BIN_EXE_distkv"));
        bench.args(["bench", "serve", &node.http, "--route", route]);
        let output = bench.args("--texts 3 --prompt 10 --clients 1,2 --requests 6".split(' ')).output().unwrap();
        let table = String::from_utf8_lossy(&output.stdout);
        let log = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{route}: {log}");
        let rows = table.lines().skip_while(|line| !line.contains("LOAD")).take_while(|line| !line.is_empty());
        assert_eq!(rows.count(), 3, "{table}");
        assert!(table.contains("E2E P99") && !table.contains("TPOT") && !table.contains("FAILED"), "{table}");
        assert!(computed_tokens(&node) >= 2 * 6 * 3 * 5, "{table}");
    }
}

#[test]
fn a_list_has_a_chat_model_and_encoders_for_any_node_and_for_batch_files() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = name();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    fs::create_dir(path("chat")).unwrap();
    cluster::model(path("chat").as_ref());
    write_bert(path("bert").as_ref(), &["relevant"]);
    let list = format!(
        "max-model-len: 256\nkv-tokens: 1024\nenable-lora: true\ndtype: float32\nchat-template: '{{{{ messages[0].content }}}}'\nmodels:\n\
         - {{model: {chat}, served-model-name: chat}}\n\
         - {{model: {bert}, served-model-name: ranker, runner: pooling}}\n\
         - {{model: {bert}, served-model-name: embedder, convert: embed, pooler_config: {{pooling_type: MEAN, dimensions: 5}}}}\n",
        chat = path("chat"),
        bert = path("bert")
    );
    fs::write(path("list.yaml"), list).unwrap();
    let node = Node::serve(&cluster, None, &["--config", &path("list.yaml"), "--enable-sleep-mode"]);
    let front = Node::serve(&cluster, Some(&node), &["--no-model", "--kv-memory", "1MiB"]);
    until("the list", || front.get("/v1/models").contains("embedder"));
    let messages = json!([{"role": "user", "content": "a"}]);
    for (route, body) in [
        ("/v1/chat/completions", json!({"messages": messages})),
        ("/v1/completions", json!({"prompt": "a"})),
        ("/v1/responses", json!({"input": "a"})),
        ("/v1/messages", json!({"messages": messages, "max_tokens": 1})),
        ("/inference/v1/generate", json!({"token_ids": [1]})),
    ] {
        let mut body = body;
        body["model"] = "embedder".into();
        assert_refused(&front, route, body, "use /v1/embeddings");
    }
    assert_refused(&front, "/v1/embeddings", json!({"model": "chat", "input": "a"}), "use /v1/chat/completions");

    let requests = [
        ("/v1/embeddings", json!({"model": "embedder", "input": ["a", "b"]}), "data", "embedding", 10),
        ("/v1/score", json!({"model": "embedder", "queries": "a", "documents": "b"}), "data", "score", 1),
        (
            "/v2/rerank",
            json!({"model": "ranker", "query": "a", "documents": ["b", "c"]}),
            "results",
            "relevance_score",
            2,
        ),
        ("/score", json!({"model": "ranker", "queries": "a", "documents": "b"}), "data", "score", 1),
        ("/classify", json!({"model": "ranker", "input": "a"}), "data", "probs", 1),
        (
            "/v1/chat/completions",
            json!({"model": "chat", "messages": messages, "max_tokens": 1}),
            "choices",
            "index",
            1,
        ),
    ];
    let direct = requests.each_ref().map(|(route, body, ..)| post(&node, route, body.clone()));
    // The template that the models share would have left out the documents.
    assert_ne!(direct[2]["results"][0]["relevance_score"], direct[2]["results"][1]["relevance_score"]);
    post(&node, requests[0].0, requests[0].1.clone());
    ["/sleep", "/wake_up"].into_iter().for_each(|route| drop(post(&node, route, json!({}))));
    let line = |(index, (url, body, ..)): (usize, &(_, _, _, _, _))| {
        format!("{}\n", json!({"custom_id": index.to_string(), "url": url, "body": body}))
    };
    fs::write(path("in.jsonl"), String::from_iter(requests.iter().enumerate().map(line))).unwrap();
    let mut batch = Command::new(env!("CARGO_BIN_EXE_distkv"));
    batch.args(["batch", "--url", &format!("http://{}", front.http), "-i", &path("in.jsonl"), "-o", &path("out")]);
    assert!(batch.status().unwrap().success());
    let output = fs::read_to_string(path("out")).unwrap();
    assert_eq!(output.lines().count(), requests.len());
    for record in output.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()) {
        let index: usize = record["custom_id"].as_str().unwrap().parse().unwrap();
        let (.., list, field, count) = requests[index];
        let found = numbers(&record["response"]["body"][list], field);
        assert_eq!(found.len(), count);
        assert_close(&found, &numbers(&direct[index][list], field));
    }
}

#[test]
fn an_encoder_stays_on_a_gpu_while_other_models_swap() {
    let case = Case::new();
    let small = json!({"hidden_size": 64, "num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 32});
    ["a", "b"].into_iter().for_each(|model| case.write(model, small.clone()));
    write_bert(case.path("bert").as_ref(), &[]);
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    command.env("LD_LIBRARY_PATH", libraries(&[])).env("FAKE_CUDA_STATIC", static_shared_memory());
    command.env("DISTKV_GPU_SELF_TEST", "off").env("FAKE_CUDA_MIB", "1600");
    let options = "--device cuda:0 --kv-dtype f16 --host-kv-memory 0 --chunk-tokens 64 --max-sequences 2";
    let paths = ["a", "b", "bert"].map(|model| case.path(model));
    let args = Vec::from_iter(paths.iter().map(String::as_str).chain(options.split(' ')));
    let node = Node::serve_with(command, &name(), None, &args);
    let embed = |node: &Node, body| numbers(&post(node, "/v1/embeddings", body)["data"], "embedding");
    let expected = embed(&serve_bert(&[], &[]).0, json!({"input": ["a", "a longer text"]}));
    for model in ["a", "b"] {
        let found = std::thread::scope(|scope| {
            scope.spawn(|| complete(&node, model));
            embed(&node, json!({"model": "bert", "input": ["a", "a longer text"]}))
        });
        assert_eq!(found.len(), expected.len());
        assert!(found.iter().zip(&expected).all(|(a, b)| (a - b).abs() < 2e-3), "{found:?} instead of {expected:?}");
    }
    assert_eq!((listed(&node), loads(&node)), ("a b* bert*".into(), 3));
}

#[test]
fn a_request_of_many_steps_outlasts_a_drain_and_is_counted() {
    let (mut node, _folder) = serve_bert(&[], &["--chunk-tokens", "64", "--drain-seconds", "100"]);
    post(&node, "/v1/embeddings", json!({"input": "a"}));
    until("the count", || node.get("/metrics").contains("\ne2e_request_latency_seconds_count 1\n"));
    let body = json!({"input": vec!["a".repeat(60); 2048], "dimensions": 1});
    std::thread::scope(|scope| {
        scope.spawn(|| assert_eq!(numbers(&post(&node, "/v1/embeddings", body)["data"], "embedding").len(), 2048));
        until("its first steps", || computed_tokens(&node) > 8000);
        node.signal(Signal::TERM);
    });
    assert!(node.wait_for_exit().success());
}

#[test]
fn a_batch_job_loads_an_encoder_itself() {
    let folder = tempfile::tempdir().unwrap();
    write_bert(&folder.path().join("bert"), &[]);
    let line = json!({"custom_id": "a", "url": "/v1/embeddings", "body": {"input": "a"}});
    fs::write(folder.path().join("in"), line.to_string()).unwrap();
    let mut batch = Command::new(env!("CARGO_BIN_EXE_distkv"));
    batch.current_dir(folder.path()).args([
        "batch",
        "./bert",
        "-i",
        "in",
        "-o",
        "out",
        "--fabric-listen",
        "127.0.0.1:0",
    ]);
    assert!(batch.status().unwrap().success());
    let record: Value = serde_json::from_slice(&fs::read(folder.path().join("out")).unwrap()).unwrap();
    assert_eq!(numbers(&record["response"]["body"]["data"], "embedding").len(), HIDDEN);
}

#[test]
fn options_that_do_not_suit_the_model_are_refused_with_the_reason() {
    let folder = tempfile::tempdir().unwrap();
    write_bert(&folder.path().join("bert"), &[]);
    cluster::model(folder.path());
    let tokens = |list: &str| {
        format!(r#"serve . --hf-overrides {{"classifier_from_token":{list},"is_original_qwen3_reranker":true}}"#)
    };
    for (line, expected) in [
        ("serve ./bert --runner generate", "does not generate text"),
        ("serve ./bert --convert classify", "has no classifier"),
        ("serve ./bert --enable-lora", "--enable-lora with an encoder"),
        ("serve ./bert --enable-training-api", "--enable-training-api with an encoder"),
        ("serve ./bert --draft-model .", "--draft-model with an encoder"),
        ("serve ./bert -tp 2", "an encoder with tensor or pipeline parallelism"),
        ("serve ./bert --pooler-config.dimensions 65", "vectors have 64"),
        ("serve ./bert --pooler-config.pooling_type ALL", "expected one of `CLS`"),
        ("serve ./bert --override-pooler-config.enable_chunked_processing true", "not supported"),
        ("serve ./bert --task reward", "use generate, embed, classify or score"),
        ("generate ./bert --prompt a", "generates no text"),
        ("serve . --convert classify", "score.weight"),
        ("serve . --runner pooling --convert none", "needs --convert"),
        ("serve . --convert embed --pooler-config.pooling_type MEAN", "pools its last token"),
        (&tokens(r#"["n"]"#), "expected two tokens"),
        (&tokens(r#"["n","maybe"]"#), "\"maybe\" is not in the vocabulary"),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
        command.current_dir(folder.path()).args(line.split(' '));
        command.args(
            ["--listen", "127.0.0.1:0", "--fabric-listen", "127.0.0.1:0"].iter().filter(|_| line.starts_with("serve")),
        );
        let output = command.output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains(expected), "{line}: {said}");
    }
}

//! Speculative decoding in real processes: it changes the number of steps, and nothing that a client sees.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::ingress::cluster::{Node, model, name};
use crate::parallel::golden;

const PLAIN: &[&str] = &["--speculative-tokens", "0"];
const ALWAYS: &[&str] = &["--always-speculate"];

fn node(model: &Path, args: &[&str]) -> Node {
    Node::start(model, &name(), 4096, None, args)
}

/// Requests whose outputs repeat often but not always, because few tokens are likely.
pub fn requests(max_tokens: usize) -> Vec<Value> {
    let prompt: Vec<_> = (0..70u32).map(|i| 100 + i * i / 5 % 3).collect();
    let base = json!({"prompt": prompt, "max_tokens": max_tokens, "ignore_eos": true, "temperature": 0, "logprobs": 2,
        "return_tokens_as_token_ids": true, "logit_bias": {"100": 30, "101": 30, "102": 30}});
    let options = [
        json!({}),
        json!({"temperature": 0.7, "seed": 5, "top_k": 2}),
        json!({"temperature": 0.5, "seed": 6, "frequency_penalty": 0.3, "repetition_penalty": 1.02}),
        json!({"ignore_eos": false, "min_tokens": max_tokens / 2, "stop_token_ids": [102], "temperature": 1, "seed": 7}),
    ];
    let with = |options: Value| {
        let fields = [base.clone(), options].into_iter().flat_map(|it| it.as_object().cloned().unwrap());
        Value::Object(fields.collect())
    };
    options.map(with).into()
}

/// Sends the requests at once, and returns their choices.
fn choices(node: &Node, requests: &[Value]) -> Vec<Value> {
    std::thread::scope(|scope| {
        let clients: Vec<_> = requests.iter().map(|request| scope.spawn(|| node.post(request))).collect();
        let choices = |(status, mut response): (u16, Value)| {
            assert_eq!(status, 200, "{response}");
            response["choices"].take()
        };
        clients.into_iter().map(|client| choices(client.join().unwrap())).collect()
    })
}

fn tokens(choices: &[Value]) -> Vec<&Value> {
    choices.iter().map(|choices| &choices[0]["logprobs"]["tokens"]).collect()
}

/// The proposed and the accepted tokens in a page of metrics.
pub fn counts(metrics: &str) -> (u64, u64) {
    let sum = |name: &str| {
        let lines = metrics.lines().filter(|line| line.starts_with(&format!("vllm:spec_decode_num_{name}_total{{")));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap() as u64).sum()
    };
    assert_eq!(sum("accepted_tokens"), sum("accepted_tokens_per_pos"));
    (sum("draft_tokens"), sum("accepted_tokens"))
}

fn assert_some_accepted_and_rejected(node: &Node, what: &str) {
    let (proposed, accepted) = counts(&node.get("/metrics"));
    assert!(accepted > 10 && proposed > accepted + 10, "{what}: {accepted} of {proposed} accepted");
}

#[test]
fn batch_invariant_output_is_bitwise_the_same() {
    for model in ["qwen3", "gemma3", "mixtral", "qwen3-next", "deepseek-v3"] {
        let ((_, dir), requests) = (golden(model), requests(90));
        let [plain, speculating] =
            [PLAIN, ALWAYS].map(|args| node(dir.path(), &[args, &["--batch-invariant"]].concat()));
        let expected = choices(&plain, &requests);
        assert_eq!(choices(&speculating, &requests), expected, "{model}");
        assert_some_accepted_and_rejected(&speculating, model);
        assert_eq!(counts(&plain.get("/metrics")), (0, 0));

        // A follow-up reuses the KV and the state of accepted tokens.
        let mut follow_up = requests[1].clone();
        let id = |token: &Value| token.as_str().unwrap()["token_id:".len()..].parse::<u32>().unwrap().into();
        follow_up["prompt"].as_array_mut().unwrap().extend(tokens(&expected)[1].as_array().unwrap().iter().map(id));
        let [(_, expected), (_, found)] = [&plain, &speculating].map(|node| node.post(&follow_up));
        assert_eq!((&found["choices"], &found["usage"]), (&expected["choices"], &expected["usage"]), "{model}");
        assert!(found["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64() > Some(100), "{model}: {found}");
    }
}

#[test]
fn grammars_and_stop_strings_are_followed() {
    let dir = tempfile::tempdir().unwrap();
    model(dir.path());
    let base =
        |regex: &str| json!({"prompt": "a", "max_tokens": 200, "seed": 3, "structured_outputs": {"regex": regex}});
    let mut stopping = base("(q7z3k[xy]){6}q7z3k;(q7z3k[xy]){6}");
    stopping["stop"] = json!(["3k;q"]);
    let requests = [base("(q7z3k[xy]){12}"), stopping];
    let [plain, speculating] = [PLAIN, ALWAYS].map(|args| node(dir.path(), args));
    let found = choices(&speculating, &requests);
    assert_eq!(found, choices(&plain, &requests));
    assert_eq!(found.iter().map(|it| it[0]["text"].as_str().unwrap().len()).collect::<Vec<_>>(), [72, 39]);
    assert_some_accepted_and_rejected(&speculating, "a grammar");
}

#[test]
fn proposals_are_verified_with_remote_kv_and_across_ranks() {
    for model in ["qwen3", "qwen3-next"] {
        let ((_, dir), requests) = (golden(model), requests(90));
        let expected = choices(&node(dir.path(), PLAIN), &requests);
        for layout in [&[][..], &["-tp", "2", "-pp", "2"]] {
            let cluster = name();
            let lender = Node::serve(&cluster, None, &["--no-model", "--kv-memory", "64MiB"]);
            let debtor = Node::start(dir.path(), &cluster, 64, Some(&lender), &[ALWAYS, layout].concat());
            for (request, expected) in requests.iter().zip(tokens(&expected)) {
                assert_eq!(tokens(&choices(&debtor, std::slice::from_ref(request))), [expected], "{model} {layout:?}");
            }
            assert!(debtor.cluster()["exchange_us"].as_object().is_some_and(|stages| !stages.is_empty()));
            if model == "qwen3" {
                assert_some_accepted_and_rejected(&debtor, "with remote KV");
            }
        }
    }
}

#[test]
fn a_draft_model_proposes_what_the_context_does_not() {
    let ((golden_model, dir), (_, other)) = (golden("qwen3"), golden("gemma3"));
    let request = |skip: usize| {
        json!({"prompt": golden_model.prompt[skip..], "max_tokens": 60, "ignore_eos": true, "temperature": 0,
            "logprobs": 0, "return_tokens_as_token_ids": true})
    };
    let requests = [0, 5, 9].map(request);
    let plain = choices(&node(dir.path(), PLAIN), &requests);
    let acceptance = |draft: &Path| {
        let node = node(dir.path(), &[ALWAYS, &["--draft-model", draft.to_str().unwrap()]].concat());
        assert_eq!(tokens(&choices(&node, &requests)), tokens(&plain));
        let (proposed, accepted) = counts(&node.get("/metrics"));
        assert!(proposed > 100, "{proposed}");
        accepted as f64 / proposed as f64
    };
    let (own, foreign) = (acceptance(dir.path()), acceptance(other.path()));
    assert!(own > 0.8 && foreign < own / 2.0, "{own} and {foreign}");
}

#[test]
fn an_unsuitable_draft_model_is_refused() {
    let ((_, dir), (_, hybrid)) = (golden("qwen3"), golden("qwen3-next"));
    let foreign = crate::common::smollm2::path();
    for (draft, message) in [(hybrid.path(), "a draft model with recurrent state"), (&foreign, "another tokenizer")] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
        command.args(["generate", "--prompt", "a", "--model"]).arg(dir.path()).arg("--draft-model").arg(draft);
        let stderr = String::from_utf8(command.output().unwrap().stderr).unwrap();
        assert!(stderr.contains(message), "{stderr}");
    }
}

/// The numbers of times that the last three of four tokens were sampled, with `bias` on the token that is proposed most.
fn sample(node: &Node, first_seed: u64, bias: f64) -> BTreeMap<String, f64> {
    // Every three tokens have occurred, so there is always a proposal.
    let prompt: Vec<u32> = [0, 0, 0, 1, 0, 1, 1, 1, 0, 0, 0].map(|bit| 100 + bit).into();
    let mut counts = BTreeMap::new();
    for seed in (first_seed..).step_by(1000).take(40) {
        let request = json!({"prompt": prompt, "max_tokens": 4, "n": 100, "seed": seed, "temperature": 2, "logprobs": 0,
            "return_tokens_as_token_ids": true, "logit_bias": {"100": 90.0 + bias, "101": 90}});
        for choice in choices(node, &[request])[0].as_array().unwrap() {
            *counts.entry(format!("{:?}", &choice["logprobs"]["tokens"].as_array().unwrap()[1..])).or_default() += 1.0;
        }
    }
    counts
}

#[test]
fn the_sampled_distribution_is_unchanged_and_a_bias_would_show() {
    /// Chance exceeds this once in 10,000 times, with 7 degrees of freedom.
    const CRITICAL: f64 = 29.9;
    let (_, dir) = golden("qwen3");
    let (expected, speculating) = (sample(&node(dir.path(), PLAIN), 0, 0.0), node(dir.path(), ALWAYS));
    assert_eq!(expected.len(), 8);
    let chi_square = |found: BTreeMap<String, f64>| {
        let term = |(key, a): (&String, &f64)| found.get(key).map_or(*a, |b| (a - b).powi(2) / (a + b));
        expected.iter().map(term).sum::<f64>()
    };
    // Other seeds make the samples independent.
    let [fair, biased] = [0.0, 0.5].map(|bias| chi_square(sample(&speculating, 500, bias)));
    assert!(fair < CRITICAL && biased > CRITICAL, "{fair} and {biased}");
    assert_some_accepted_and_rejected(&speculating, "sampling");
}

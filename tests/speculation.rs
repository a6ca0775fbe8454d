//! Speculative decoding in real processes: it changes the number of steps, and nothing that a client sees.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use distkv_compute::device::tensor::DType;
use distkv_model::synth::{synth_int4_to, synth_to, write_tokenizer};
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
pub fn choices(node: &Node, requests: &[Value]) -> Vec<Value> {
    std::thread::scope(|scope| {
        let clients: Vec<_> = requests.iter().map(|request| scope.spawn(|| node.post(request))).collect();
        let choices = |(status, mut response): (u16, Value)| {
            assert_eq!(status, 200, "{response}");
            response["choices"].take()
        };
        clients.into_iter().map(|client| choices(client.join().unwrap())).collect()
    })
}

pub fn tokens(choices: &[Value]) -> Vec<&Value> {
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

pub fn assert_some_accepted_and_rejected(node: &Node, what: &str) {
    let (proposed, accepted) = counts(&node.get("/metrics"));
    assert!(accepted > 10 && proposed > accepted + 10, "{what}: {accepted} of {proposed} accepted");
}

/// Asserts that speculation changes no bit of the responses to `requests`, of which `clients` are sent at a time.
fn assert_same_bits([plain, speculating]: &[Node; 2], requests: &[Value], clients: usize, what: &str) {
    let run = |node| requests.chunks(clients).flat_map(|requests| choices(node, requests)).collect::<Vec<_>>();
    let expected = run(plain);
    assert!(run(speculating) == expected, "{what}: the tokens or their logprobs differ");
    assert_some_accepted_and_rejected(speculating, what);
    assert_eq!(counts(&plain.get("/metrics")), (0, 0));

    // A follow-up reuses the KV and the state of accepted tokens.
    let mut follow_up = requests[1].clone();
    let prompt = follow_up["prompt"].as_array_mut().unwrap();
    let first_generated = prompt.len() as u64;
    let id = |token: &Value| token.as_str().unwrap()["token_id:".len()..].parse::<u32>().unwrap().into();
    prompt.extend(tokens(&expected)[1].as_array().unwrap().iter().map(id));
    let [(_, expected), (_, found)] = [plain, speculating].map(|node| node.post(&follow_up));
    assert_eq!(found["usage"], expected["usage"], "{what}");
    assert!(found["choices"] == expected["choices"], "{what}: the follow-ups differ");
    let cached = found["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64();
    assert!(cached > Some(first_generated + 30), "{what}: {found}");
}

#[test]
fn batch_invariant_output_is_bitwise_the_same() {
    for model in ["qwen3", "gemma3", "mixtral", "qwen3-next", "deepseek-v3"] {
        let (_, dir) = golden(model);
        let nodes = [PLAIN, ALWAYS].map(|args| node(dir.path(), &[args, &["--batch-invariant"]].concat()));
        assert_same_bits(&nodes, &requests(90), 4, model);
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Weights {
    Bf16,
    /// With int8 activations.
    Int4,
    /// With f32 activations, for which GEMV and GEMM round differently, as they do for all weights with AMX.
    Int4Exact,
}

/// Compares a plain and a speculating node without `--batch-invariant`. `sizes` overrides fields of the golden model's
/// configuration, and `more` has further options of the speculating node.
fn compare_default_nodes(model: &str, sizes: Value, weights: Weights, clients: usize, more: &[&str]) {
    let mut golden = golden(model).0;
    let dir = tempfile::tempdir().unwrap();
    golden.config["max_position_embeddings"] = 1024.into();
    golden.config.as_object_mut().unwrap().extend(sizes.as_object().cloned().unwrap());
    match weights {
        Weights::Bf16 => synth_to(dir.path(), &golden.config, golden.seed, DType::Bf16).unwrap(),
        Weights::Int4 | Weights::Int4Exact => synth_int4_to(dir.path(), &golden.config, golden.seed).unwrap(),
    };
    write_tokenizer(dir.path(), golden.config["vocab_size"].as_u64().unwrap() as usize).unwrap();
    let math = if weights == Weights::Int4Exact { "exact" } else { "fast" };
    let common = ["--model", dir.path().to_str().unwrap(), "--kv-tokens", "8192", "--threads", "2", "--math", math];
    let speculating = [ALWAYS, &["--speculative-tokens", "15"], more].concat();
    let nodes = [PLAIN, &speculating].map(|args| Node::serve(&name(), None, &[&common, args].concat()));
    // The prompts are long enough for a shared prefix. At 512 tokens, the threads begin to split a row's keys. The
    // last row that is computed completes a block, which the follow-up must find.
    let mut requests = requests(60);
    for prompt in requests.iter_mut().map(|request| request["prompt"].as_array_mut().unwrap()) {
        *prompt = prompt.iter().cycle().take(485).cloned().collect();
    }
    assert_same_bits(&nodes, &requests, clients, &format!("{model} {weights:?}"));
}

#[test]
fn no_bit_changes_with_any_weights() {
    for weights in [Weights::Bf16, Weights::Int4, Weights::Int4Exact] {
        compare_default_nodes("qwen3", json!({}), weights, 4, &[]);
    }
}

#[test]
fn no_bit_changes_with_experts() {
    compare_default_nodes("mixtral", json!({}), Weights::Int4Exact, 4, &[]);
}

#[test]
fn no_bit_changes_with_sliding_windows() {
    compare_default_nodes("gpt-oss", json!({}), Weights::Bf16, 4, &[]);
    // The threads split this window, and it begins to move during the completions.
    compare_default_nodes("gemma3", json!({"sliding_window": 512}), Weights::Int4, 4, &[]);
}

#[test]
fn no_bit_changes_with_recurrent_state() {
    compare_default_nodes("qwen3-next", json!({}), Weights::Int4Exact, 4, &[]);
}

#[test]
fn no_bit_changes_with_latent_attention() {
    // With heads this narrow, a prefill chunk as long as a proposal would take the expanded form.
    let sizes = json!({"qk_nope_head_dim": 8, "qk_rope_head_dim": 8, "v_head_dim": 8});
    // The rounding of MLA's prefill depends on the chunks, and these on the other requests.
    compare_default_nodes("deepseek-v3", sizes, Weights::Int4Exact, 1, &[]);
}

#[test]
fn no_bit_changes_with_a_draft_model() {
    let (_, draft) = golden("gemma3");
    compare_default_nodes(
        "qwen3",
        json!({}),
        Weights::Int4Exact,
        4,
        &["--draft-model", draft.path().to_str().unwrap()],
    );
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
        let (_, dir) = golden(model);
        let requests = requests(90);
        let expected = choices(&node(dir.path(), PLAIN), &requests);
        for layout in [&[][..], &["-tp", "2", "-pp", "2"], crate::parallel::DIVIDED] {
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
    let (golden_model, dir) = golden("qwen3");
    let (_, other) = golden("gemma3");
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
    let own = acceptance(dir.path());
    let foreign = acceptance(other.path());
    assert!(own > 0.8 && foreign < own / 2.0, "{own} and {foreign}");
}

#[test]
fn an_unsuitable_draft_model_is_refused() {
    let (_, dir) = golden("qwen3");
    let (_, hybrid) = golden("qwen3-next");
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
    let expected = sample(&node(dir.path(), PLAIN), 0, 0.0);
    let speculating = node(dir.path(), ALWAYS);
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

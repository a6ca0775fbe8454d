//! What TRL's and prime-rl's clients send, and what they read in the replies.

use std::collections::BTreeSet;

use super::*;

const COMPLETIONS: &str = "/v1/completions";
const CHAT: &str = "/v1/chat/completions";

#[test]
fn nodes_with_one_seed_sample_differently_unless_they_are_alone() {
    let body =
        json!({"token_ids": [5, 6, 7], "sampling_params": {"max_tokens": 12, "temperature": 1, "ignore_eos": true}});
    let rollout = |node: &Node| call(node, GENERATE, body.clone())["choices"][0]["token_ids"].to_string();
    let alone = [(); 2].map(|()| rollout(&Case::new().node(None, &["--seed", "1"])));
    assert_eq!(alone[0], alone[1]);
    let case = Case::new();
    let first = case.node(None, &["--seed", "1"]);
    let second = case.node(Some(&first), &["--seed", "1"]);
    assert_eq!([&first, &second].repeat(4).into_iter().map(rollout).collect::<BTreeSet<_>>().len(), 8);
}

#[test]
fn every_prompt_token_has_its_rank_among_as_many_alternatives_as_the_node_allows() {
    let case = Case::new();
    let runner = Node::start(&case.checkpoint(0), &case.1, 4096, None, &["--lend", "0"]);
    // The prompt does not fit into the ingress, and its logprobs not into one frame.
    let node = Node::start(&case.checkpoint(0), &case.1, 64, Some(&runner), &["--max-logprobs", "320"]);
    node.wait_for_peers(2);
    let prompt = prompt().repeat(5);
    let body = |count: usize| json!({"prompt": prompt, "max_tokens": 1, "prompt_logprobs": count});
    let [few, all] =
        [2, 320].map(|count| call(&node, COMPLETIONS, body(count))["choices"][0]["prompt_logprobs"].take());
    for (position, token) in prompt.iter().map(u32::to_string).enumerate().skip(1) {
        let entries = all[position].as_object().unwrap();
        let ranks: BTreeSet<_> = entries.values().map(|entry| entry["rank"].as_u64().unwrap()).collect();
        assert_eq!(ranks, (1..=320).collect());
        assert_eq!(few[position][&token]["rank"], entries[&token]["rank"]);
    }
    assert_error(node.post_to(COMPLETIONS, &body(321)), 400, "--max-logprobs");
    assert_error(runner.post_to(COMPLETIONS, &json!({"prompt": [1], "logprobs": 21})), 400, "--max-logprobs");
}

#[test]
fn a_step_of_512_rollouts_fits_into_one_request() {
    let prompts: Vec<_> = (0..64).map(|index| [5, 6, 7 + index]).collect();
    let case = Case::new();
    let node = case.node(None, &[]);
    let body = |n: usize| json!({"prompt": prompts, "n": n, "max_tokens": 2});
    assert_eq!(call(&node, COMPLETIONS, body(8))["choices"].as_array().unwrap().len(), 512);
    assert_error(node.post_to(COMPLETIONS, &body(17)), 400, "--max-waiting");
}

#[test]
fn tool_choice_none_shows_the_tools_only_to_trainers() {
    let case = Case::new();
    let template = case.0.path().join("template.jinja");
    let source = "{% if tools %}{{ tools | tojson }} <tool_call></tool_call>{% endif %}{{ messages[-1].content }}";
    std::fs::write(&template, source).unwrap();
    let options = ["--chat-template", template.to_str().unwrap(), "--tool-call-parser", "hermes"];
    let lengths = |node: Node| {
        ["auto", "none"].map(|choice| {
            let tools = json!([{"type": "function", "function": {"name": "weather"}}]);
            let body = json!({"messages": [{"role": "user", "content": "Rain?"}], "tools": tools, "tool_choice": choice, "max_tokens": 1});
            call(&node, CHAT, body)["usage"]["prompt_tokens"].as_u64().unwrap()
        })
    };
    let [shown, hidden] = lengths(Node::start(&case.checkpoint(0), &name(), 1024, None, &options));
    assert!(hidden < shown);
    assert_eq!(lengths(case.node(None, &options)), [shown; 2]);
}

#[test]
fn a_checkpoint_needs_no_configuration_and_gets_the_overrides() {
    let case = Case::new();
    let overrides = ["--hf-overrides", r#"{"is_causal": null}"#];
    let with_new_field = |name, seed| {
        let config = case.write(name, seed, json!({})).join("config.json");
        let text = std::fs::read_to_string(&config).unwrap().replacen('{', r#"{"is_causal": false,"#, 1);
        std::fs::write(&config, text).unwrap();
        config.parent().unwrap().to_owned()
    };
    let refused = Command::new(env!("CARGO_BIN_EXE_distkv")).arg("serve").arg(with_new_field("0", 0)).output().unwrap();
    let message = String::from_utf8(refused.stderr).unwrap();
    assert!(message.contains("is_causal") && message.contains("--hf-overrides"), "{message}");
    let node = case.node(None, &overrides);
    assert_eq!(update(&node, &with_new_field("new", 1)).0, 200);
    assert_same(&node, &case.reference(1), "1");

    let bare = case.0.path().join("bare");
    std::fs::create_dir(&bare).unwrap();
    let copy = |from: PathBuf| std::fs::copy(from.join(WEIGHTS), bare.join(WEIGHTS)).unwrap();
    copy(case.write("wider", 2, json!({"intermediate_size": 160})));
    assert_error(update(&node, &bare), 400, "shape");
    copy(case.checkpoint(2));
    assert_eq!(update(&node, &bare).0, 200);
    assert_same(&node, &case.reference(2), "2");
}

#[test]
fn replies_have_the_fields_of_vllm_and_requests_are_refused_by_name() {
    let case = Case::new();
    let node = case.node(None, &[]);
    let has = |object: &Value, fields: &str| fields.split(' ').for_each(|it| assert!(object.get(it).is_some(), "{it}"));
    let forced = json!({"prompt": [1], "messages": [{"role": "user", "content": "a"}], "logit_bias": {"77": 100}, "stop_token_ids": [77]});
    let [completion, chat] = [COMPLETIONS, CHAT].map(|route| call(&node, route, forced.clone()));
    let generated = call(&node, GENERATE, json!({"token_ids": [1], "sampling_params": forced}));
    for reply in [&completion, &chat, &generated] {
        has(reply, "kv_transfer_params ec_transfer_params metrics");
        has(&reply["choices"][0], "logprobs token_ids routed_experts weight_versions");
        assert_eq!(reply["choices"][0]["stop_reason"], 77);
    }
    has(&completion["choices"][0], "prompt_logprobs prompt_token_ids");
    has(&chat, "service_tier system_fingerprint prompt_logprobs prompt_token_ids prompt_text");
    has(&generated, "request_id output_mode prompt_logprobs prompt_token_ids mm_placeholders");
    for (field, value) in [
        ("logprob_token_ids", json!([1])),
        ("prompt_logprob_token_ids", json!([1])),
        ("repetition_detection", json!({"max_pattern_size": 3})),
        ("trace_decode_token_ids", json!([1])),
        ("watermarking", json!(true)),
    ] {
        assert_error(node.post_to(GENERATE, &json!({"token_ids": [1], "sampling_params": {field: value}})), 400, field);
    }
}

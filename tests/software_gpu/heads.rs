//! Prediction heads on a GPU, which passes each draft to the next step without the host.

use std::path::Path;

use serde_json::{Value, json};

use super::complete;
use super::shares::node;
use super::speculation::counts_of;
use crate::common::tensors;
use crate::heads::{add_assistant, assistant_config, assistant_of, narrow, request, with_head};
use crate::ingress::cluster::name;

/// The text of a request, and the proposed and accepted tokens.
fn run(model: &Path, arguments: &str) -> (Value, (u64, u64)) {
    let server = node(model, &name(), None, arguments.trim());
    let mut response: Value = serde_json::from_reader(complete(&server, &request(1, 70, 30))).unwrap();
    (response["choices"][0]["text"].take(), counts_of(&server))
}

#[test]
fn drafts_do_not_change_the_tokens_and_are_the_same_in_every_layout() {
    let mut config = with_head("glm4-moe").config;
    let sizes = json!({"num_hidden_layers": 2, "first_k_dense_replace": 2, "hidden_size": 64, "head_dim": 64,
        "num_attention_heads": 2, "num_key_value_heads": 2, "intermediate_size": 64, "moe_intermediate_size": 64});
    config.as_object_mut().unwrap().extend(sizes.as_object().cloned().unwrap());
    let dir = narrow(config, 1);
    assert_same_in_every_layout(dir.path(), "--prediction-head");
}

fn assert_same_in_every_layout(model: &Path, head: &str) {
    let head = format!("{head} --always-speculate --speculative-tokens 2");
    let expected = run(model, &format!("--kv-tokens 256 {head}"));
    assert_eq!(run(model, "--kv-tokens 256 --speculative-tokens 0").0, expected.0);
    assert!(expected.1.1 > 2 && expected.1.0 > expected.1.1 + 10, "{expected:?}");
    for layout in ["-pp 2", "-tp 2"] {
        assert_eq!(run(model, &format!("--kv-tokens 256 {head} {layout}")), expected, "{layout}");
    }
    let (text, (_, accepted)) = run(model, &format!("--kv-tokens 64 --host-kv-memory 4MiB {head}"));
    assert!(text == expected.0 && accepted > 2, "with KV in host memory: {text}, {accepted}");
}

mod long {
    use super::*;

    #[test]
    fn an_assistant_does_not_change_the_tokens_and_drafts_the_same_in_every_layout() {
        let mut config = with_head("gemma4").config;
        let mut assistant = assistant_config("gemma4");
        for config in [&mut config, &mut assistant["text_config"]] {
            config["num_key_value_heads"] = 1.into();
            config["global_head_dim"] = 128.into();
        }
        assistant["text_config"]["num_attention_heads"] = 2.into();
        let dir = narrow(config, 1);
        add_assistant(dir.path(), &assistant, 2);
        // Gemma 4 does not scale its attention scores, and large ones would amplify the rounding of each layout.
        for dir in [dir.path(), &assistant_of(dir.path())] {
            tensors::edit(dir, |tensors| {
                let norms = tensors.iter_mut().filter(|(name, _)| name.contains("q_norm"));
                norms.flat_map(|(_, (_, values))| values).for_each(|value| *value /= 8.0);
            });
        }
        assert_same_in_every_layout(dir.path(), &format!("--assistant-model {}", assistant_of(dir.path()).display()));
    }
}

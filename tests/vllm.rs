//! vLLM's command lines start real nodes.

use std::path::Path;
use std::process::Command;

use distkv_model::synth::{synth_int4_to, write_tokenizer};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::server::Server;
use crate::ingress::cluster::{name, until};
use crate::parallel::golden;

const PLAIN: &str = "{% for m in messages %}{{ m.content }}{% endfor %}{{ tools }}";

/// `serve` through a link named `vllm` in the model's directory, without a GPU.
fn vllm(model: &Path, options: &str) -> Command {
    let link = model.join("vllm");
    if !link.exists() {
        std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_distkv"), &link).unwrap();
    }
    let mut command = Command::new(link);
    command.current_dir(model).env_remove("DISTKV_API_KEY").env("CUDA_VISIBLE_DEVICES", "").arg("serve").arg(model);
    command.args("--host 127.0.0.1 --port 0 --threads 1 --no-pin --kv-tokens 1024 --cluster".split(' ')).arg(name());
    command.args(options.split_whitespace());
    command
}

fn post(server: &Server, route: &str, key: &str, body: &Value) -> (u16, Value) {
    let agent: ureq::Agent = ureq::Agent::config_builder().http_status_as_error(false).proxy(None).build().into();
    let request = agent.post(format!("{}/v1/{route}", server.url)).header("Authorization", format!("Bearer {key}"));
    let mut response = request.send_json(body).unwrap();
    (response.status().as_u16(), response.body_mut().read_json().unwrap())
}

fn complete(server: &Server, body: &Value) -> Value {
    let (status, response) = post(server, "completions", "none", body);
    assert_eq!(status, 200, "{response}");
    response
}

fn refusal(mut command: Command) -> (Option<i32>, String) {
    let output = command.output().unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

/// Serves a chat with a recipe's `options` and `recipe.yaml`.
fn starts(family: &str, template: &str, config: &str, options: &str) {
    let (_, dir) = golden(family);
    std::fs::write(dir.path().join("chat_template.jinja"), template).unwrap();
    std::fs::write(dir.path().join("recipe.yaml"), config).unwrap();
    let server = Server::start(vllm(dir.path(), options));
    let body = json!({"model": dir.path(), "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 2});
    let (status, response) = post(&server, "chat/completions", "none", &body);
    assert_eq!((status, &response["model"]), (200, &json!(dir.path())), "{response}");
    let said = server.kill();
    assert_eq!(said.matches("have no effect here").count(), 1, "{said}");
}

#[test]
fn the_llama_3_recipe_starts() {
    let config = "kv-cache-dtype: fp8\ncompilation-config: '{\"pass_config\":{\"eliminate_noops\":true}}'\n\
                  async-scheduling: true\nno-enable-prefix-caching: true\nmax-num-batched-tokens: 8192\n";
    let options =
        "--config recipe.yaml --tensor-parallel-size 1 --enable-auto-tool-choice --tool-call-parser llama3_json";
    starts("llama3-scaled-tied", PLAIN, config, options);
}

#[test]
fn the_qwen3_recipe_starts() {
    let options = "--trust-remote-code -tp 2 --disable-log-requests --swap-space 32 --distributed-executor-backend mp \
                   --max-num-batched-tokens 32768 --max-model-len 0.1k --no-enable-prefix-caching \
                   --gpu-memory-utilization 0.8 --enable-auto-tool-choice --tool-call-parser hermes \
                   --reasoning-parser qwen3";
    starts("qwen3", PLAIN, "", options);
}

#[test]
fn the_gpt_oss_recipe_starts() {
    let config = "kv-cache-dtype: fp8\nno-enable-prefix-caching: true\nmax-cudagraph-capture-size: 2048\n\
                  max-num-batched-tokens: 8192\nstream-interval: 20\n\
                  speculative-config: '{\"model\":\"org/head\",\"num_speculative_tokens\":7,\"method\":\"eagle3\"}'\n";
    let options = "--config recipe.yaml --tensor_parallel_size=1 --attention-backend ROCM_AITER_UNIFIED_ATTN \
                   -cc.pass_config.fuse_rope_kvcache=True -cc.use_inductor_graph_partition=True --block-size=64 \
                   --gpu-memory-utilization 0.95 --max-num-seqs 128 --tool-call-parser openai --enable-auto-tool-choice";
    starts("gpt-oss", &format!("{PLAIN}<|channel|>"), config, options);
}

#[test]
fn vllm_api_key_protects_the_server() {
    let (_, dir) = golden("qwen3");
    let mut command = vllm(dir.path(), "--served-model-name other");
    command.env("VLLM_API_KEY", "secret");
    let server = Server::start(command);
    let status = |key, model: &Path| post(&server, "completions", key, &json!({"prompt": "a", "model": model})).0;
    assert_eq!(status("wrong", dir.path()), 401);
    assert_eq!(status("secret", dir.path()), 200);
    assert_eq!(status("secret", dir.path().parent().unwrap()), 404);
}

#[test]
fn a_named_parser_overrides_the_template() {
    let (_, dir) = golden("qwen3");
    std::fs::write(dir.path().join("chat_template.jinja"), format!("{PLAIN}[THINK]")).unwrap();
    let message = |options: &str| {
        let server = Server::start(vllm(dir.path(), options));
        let body = json!({
            "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 3, "logit_bias": {"97": 100}
        });
        post(&server, "chat/completions", "none", &body).1["choices"][0]["message"].take()
    };
    assert_eq!(message("")["reasoning_content"], "aaa");
    assert_eq!(message("--reasoning-parser qwen3")["content"], "aaa");
    let (code, said) = refusal(vllm(dir.path(), "--tool-call-parser openai"));
    assert!(code == Some(1) && said.contains("the chat template is not gpt-oss's"), "{said}");

    // A required call follows the grammar of its format.
    std::fs::write(dir.path().join("chat_template.jinja"), PLAIN).unwrap();
    let opening = |options: &str| {
        let server = Server::start(vllm(dir.path(), options));
        let body = json!({
            "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 12, "return_token_ids": true,
            "tools": [{"type": "function", "function": {"name": "f"}}], "tool_choice": "required",
            "logit_bias": {"32": -100, "10": -100, "9": -100, "13": -100}
        });
        let (_, response) = post(&server, "chat/completions", "none", &body);
        let ids = response["choices"][0]["token_ids"].as_array().unwrap_or_else(|| panic!("{response}"));
        ids.iter().map(|id| id.as_u64().unwrap() as u8 as char).collect::<String>()
    };
    assert!(opening("").starts_with("<tool_call>"));
    assert!(opening("--tool-call-parser mistral").starts_with("[TOOL_CALLS]"));
}

#[test]
fn options_that_change_results_take_effect() {
    let (model, dir) = golden("qwen3");
    let body = json!({"prompt": model.prompt, "max_tokens": 12, "ignore_eos": true});
    let twice = |options: &str| {
        let server = Server::start(vllm(dir.path(), options));
        let [first, second] = [(); 2].map(|()| complete(&server, &body));
        let cached = second["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap();
        ([first, second].map(|response| response["choices"][0]["text"].clone()), cached)
    };
    std::fs::write(dir.path().join("generation_config.json"), r#"{"do_sample": false}"#).unwrap();
    let (greedy, cached) = twice("");
    assert!(greedy[0] == greedy[1] && cached > 0);
    let options = "--generation-config vllm --no-enable-prefix-caching --seed 1";
    let (sampled, cached) = twice(options);
    assert!(sampled[0] != sampled[1] && cached == 0);
    assert_eq!(twice(options).0, sampled);
    assert_eq!(twice("--generation-config vllm --override-generation-config.top_k 1").0, greedy);
}

#[test]
fn quantization_must_match_the_weights() {
    let (model, plain) = golden("qwen3");
    let (code, said) = refusal(vllm(plain.path(), "--quantization fp8"));
    assert!(code == Some(1) && said.contains("not converted"), "{said}");

    let int4 = tempfile::tempdir().unwrap();
    let mut config = model.config;
    config["hidden_size"] = 128.into();
    config["intermediate_size"] = 128.into();
    config["head_dim"] = 128.into();
    synth_int4_to(int4.path(), &config, 1).unwrap();
    write_tokenizer(int4.path(), config["vocab_size"].as_u64().unwrap() as usize).unwrap();
    Server::start(vllm(int4.path(), "-q awq"));
    assert_eq!(refusal(vllm(int4.path(), "-q fp8")).0, Some(1));
}

#[test]
fn a_refused_option_is_a_usage_error() {
    let dir = tempfile::tempdir().unwrap();
    let (code, said) = refusal(vllm(dir.path(), "--tool-server demo"));
    assert!(code == Some(2) && said.starts_with("distkv: --tool-server: "), "{said}");
    let mut launched = vllm(dir.path(), "-dp 2 -tp 2");
    launched.env("DISTKV_RANK", "0").env("DISTKV_SIZE", "2");
    assert!(refusal(launched).1.contains("needs 4 ranks, but the job has 2"));
}

#[test]
fn data_parallel_instances_form_one_pool() {
    let (_, dir) = golden("qwen3");
    let log = dir.path().join("log");
    let mut command = vllm(dir.path(), "--data-parallel-size 2 --enforce-eager");
    // If the test fails, the ranks end with this process's child.
    struct Job(std::process::Child);
    impl Drop for Job {
        fn drop(&mut self) {
            let _ = self.0.kill();
        }
    }
    let mut job = Job(command.stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap());
    let said = || std::fs::read_to_string(&log).unwrap();
    until("both instances to be ready", || {
        assert!(job.0.try_wait().unwrap().is_none(), "{}", said());
        said().matches("distkv: ready").count() == 2
    });
    assert_eq!(said().matches("--enforce-eager").count(), 1);
    let agent: ureq::Agent = ureq::Agent::config_builder().proxy(None).build().into();
    for rest in said().split("; http://").skip(1) {
        let get = |route: &str| -> Value {
            let url = format!("http://{}/{route}", rest.split(' ').next().unwrap());
            agent.get(url).call().unwrap().body_mut().read_json().unwrap()
        };
        until("both instances to be listed", || get("cluster")["instances"].as_array().unwrap().len() == 2);
        assert_eq!(get("v1/models")["data"][0]["id"], json!(dir.path()));
    }
    rustix::process::kill_process(rustix::process::Pid::from_child(&job.0), Signal::TERM).unwrap();
    assert!(job.0.wait().unwrap().success(), "{}", said());
}

#[test]
fn prompt_logprobs_are_those_of_echo() {
    let (model, dir) = golden("qwen3");
    let server = Server::start(vllm(dir.path(), ""));
    let prompt = [&model.prompt[..], &model.greedy[..4]].concat();
    let echo = json!({"prompt": prompt, "max_tokens": 0, "echo": true, "logprobs": 0});
    let expected = complete(&server, &echo)["choices"][0]["logprobs"]["token_logprobs"].take();
    for count in [0, 3] {
        let body =
            json!({"prompt": prompt, "max_tokens": 1, "ignore_eos": true, "prompt_logprobs": count, "logprobs": 0});
        let choice = complete(&server, &body)["choices"][0].take();
        assert_eq!(choice["logprobs"]["top_logprobs"][0].as_object().unwrap().len(), 1);
        let positions = choice["prompt_logprobs"].as_array().unwrap();
        assert!(positions.len() == prompt.len() && positions[0].is_null());
        for (at, position) in positions.iter().enumerate().skip(1) {
            let own = &position[prompt[at].to_string()];
            assert_eq!(own["logprob"], expected[at]);
            let is_in_top = own["rank"].as_u64().is_some_and(|rank| rank <= count);
            assert_eq!(position.as_object().unwrap().len() as u64, count + u64::from(!is_in_top));
            assert!(at < model.prompt.len() || own["rank"] == 1, "a greedy token has {own}");
        }
    }
}

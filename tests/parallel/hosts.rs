//! One instance that is started with one command per host, as vLLM's are.

use std::process::{Command, Stdio};

use serde_json::{Value, json};

use super::{DIVIDED, assert_close, complete, golden};
use crate::common::server::Server;
use crate::ingress::cluster::{Node, name};

/// A port that is free for TCP and UDP, and that the kernel does not hand out by itself.
pub fn free_port() -> u16 {
    let is_free = |port: &u16| {
        std::net::TcpListener::bind(("127.0.0.1", *port)).is_ok()
            && std::net::UdpSocket::bind(("127.0.0.1", *port)).is_ok()
    };
    std::iter::repeat_with(|| 20_000 + rand::random::<u16>() % 9000).find(is_free).unwrap()
}

#[test]
fn two_commands_form_one_instance_and_end_together() {
    let (model, dir) = golden("qwen3");
    let cluster = name();
    let port = free_port();
    let expected = complete(&Node::start(dir.path(), &name(), 1024, None, &[]), &model.prompt, 8).1;
    let host = |index: usize| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
        command.arg("serve").arg(dir.path()).args(DIVIDED).args(["--cluster", &cluster]);
        command.args("--port 0 --threads 1 --no-pin --kv-tokens 1024 --math exact --kv-dtype f32".split(' '));
        command.args(format!("--nnodes 2 --node-rank {index} --master-addr 127.0.0.1 --master-port {port}").split(' '));
        // As under `srun --ntasks-per-node 1`.
        command.envs([("SLURM_STEP_ID", "0"), ("SLURM_NTASKS", "2"), ("SLURM_PROCID", &index.to_string())]);
        command
    };
    // If the test fails, these ranks end with their leader.
    let mut second = host(1).arg("--headless").stderr(Stdio::null()).spawn().unwrap();
    let mut first = Server::start(host(0));
    let body = json!({"prompt": model.prompt, "max_tokens": 8, "temperature": 0, "ignore_eos": true, "logprobs": 0});
    let mut response = ureq::post(format!("{}/v1/completions", first.url)).send_json(body).unwrap();
    let mut response: Value = response.body_mut().read_json().unwrap();
    let found: Vec<f64> = serde_json::from_value(response["choices"][0]["logprobs"]["token_logprobs"].take()).unwrap();
    assert_close(&found, &expected, "two hosts");
    assert_eq!(first.terminate(), Some(0), "{}", first.said);
    assert!(second.wait().unwrap().success());
}

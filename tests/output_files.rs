//! No command overwrites a file that it has not written, and each may run again with the same output.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::json;

fn run(folder: &Path, line: &str) -> Output {
    Command::new(env!("CARGO_BIN_EXE_distkv")).args(line.split(' ')).current_dir(folder).output().unwrap()
}

#[track_caller]
fn succeeds(folder: &Path, line: &str) {
    let output = run(folder, line);
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Asserts that the command fails because of the file `name`, and leaves it alone.
#[track_caller]
fn keeps(folder: &Path, line: &str, name: &str) {
    let before = fs::read(folder.join(name)).unwrap();
    let output = run(folder, line);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains(name.rsplit('/').next().unwrap()), "{line}: {error}");
    assert_eq!(fs::read(folder.join(name)).unwrap(), before, "{line}");
}

#[test]
fn synth_replaces_only_its_own_unchanged_files() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let config = json!({
        "model_type": "qwen2", "hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1, "head_dim": 8,
        "num_attention_heads": 2, "num_key_value_heads": 1, "vocab_size": 260, "max_position_embeddings": 512
    });
    fs::write(folder.join("config.json"), config.to_string()).unwrap();
    keeps(folder, "model synth --config config.json --out .", "config.json");
    let synth = "model synth --config config.json --out m";
    succeeds(folder, synth);
    fs::write(folder.join("m/notes"), "mine").unwrap();
    let tokenizer = fs::read(folder.join("m/tokenizer.json")).unwrap();
    succeeds(folder, &format!("{synth} --seed 1 --dtype f32 --tokenizer m"));
    assert_eq!(fs::read(folder.join("m/tokenizer.json")).unwrap(), tokenizer);
    for name in ["m/model.safetensors", "m/tokenizer.json", "m/model-00001-of-00002.safetensors"] {
        fs::write(folder.join(name), "trained").unwrap();
        keeps(folder, synth, name);
        fs::remove_file(folder.join(name)).unwrap();
        succeeds(folder, synth);
    }
    assert_eq!(fs::read(folder.join("m/notes")).unwrap(), b"mine");
}

#[test]
fn a_report_replaces_only_a_report() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    fs::write(folder.join("notes"), "{ my notes").unwrap();
    fs::write(folder.join("empty"), "").unwrap();
    let bench = "bench gossip --instances 4 --seconds 1";
    for (command, option) in [(bench, "json"), (bench, "hgrm"), (bench, "plot"), ("sim --small", "world-log")] {
        keeps(folder, &format!("{command} --{option} notes"), "notes");
        (0..2).for_each(|_| succeeds(folder, &format!("{command} --{option} {option}")));
    }
    keeps(folder, "batch --url 127.0.0.1:1 --wait-seconds 0 -i empty -o notes", "notes");
}

#[test]
fn a_rendezvous_replaces_only_an_address() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("hosts"), "node1\n").unwrap();
    let mut rank = Command::new(env!("CARGO_BIN_EXE_distkv"));
    rank.args("doctor --cluster --timeout 2 --fabric-listen 127.0.0.1:0 --rendezvous file:hosts".split(' '));
    rank.envs([("DISTKV_RANK", "0"), ("DISTKV_SIZE", "2"), ("DISTKV_LOCAL_RANK", "0"), ("DISTKV_LOCAL_SIZE", "1")]);
    let error = String::from_utf8(rank.current_dir(&folder).output().unwrap().stderr).unwrap();
    assert!(error.contains("hosts exists"), "{error}");
    assert_eq!(fs::read(folder.path().join("hosts")).unwrap(), b"node1\n");
}

#[test]
fn launch_keeps_the_earlier_files_of_its_output() {
    let folder = tempfile::tempdir().unwrap();
    let read = |name: &str| fs::read_to_string(folder.path().join(name)).unwrap();
    fs::write(folder.path().join("rank.0"), "mine").unwrap();
    (0..2).for_each(|_| succeeds(folder.path(), "launch --output . -- --version"));
    assert_eq!((read("rank.0.~1~"), read("rank.0.~2~")), ("mine".into(), read("rank.0")));
}

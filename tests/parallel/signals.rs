//! Signals while the ranks of an instance start.

use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};

use rustix::fs::{CWD, Mode, mkfifoat};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::hosts::free_port;
use super::llama;
use crate::ingress::cluster::{name, until};

/// A start with this model never ends, because its tokenizer is a pipe that stays open.
fn endless() -> (TempDir, File) {
    let dir = llama();
    let path = dir.path().join("tokenizer.json");
    std::fs::remove_file(&path).unwrap();
    mkfifoat(CWD, &path, Mode::RWXU).unwrap();
    (dir, File::options().read(true).write(true).open(path).unwrap())
}

fn serve(model: &TempDir, cluster: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    command.arg("serve").arg(model.path()).args(["-pp", "2", "--port", "0", "--cluster", cluster]);
    command.stdin(Stdio::null()).stderr(Stdio::piped());
    command
}

fn is_loading(pid: Pid) -> bool {
    let files = std::fs::read_dir(format!("/proc/{}/fd", pid.as_raw_pid())).into_iter().flatten().flatten();
    files.filter_map(|file| file.path().read_link().ok()).any(|path| path.ends_with("tokenizer.json"))
}

/// The exit code as a shell has it, and what the process and its children have printed.
fn ending(process: Child) -> (Option<i32>, String) {
    let output = process.wait_with_output().unwrap();
    (output.status.code().or(output.status.signal().map(|it| 128 + it)), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn a_signal_to_any_rank_ends_the_start_at_once_and_without_an_error() {
    let (model, _open) = endless();
    for (rank, waits_for_load) in [(0, false), (1, false), (0, true), (1, true)] {
        let leader = serve(&model, &name()).spawn().unwrap();
        let children = || std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", leader.id())).unwrap();
        until("the follower", || !children().is_empty());
        let pids = [Pid::from_child(&leader), Pid::from_raw(children().trim().parse().unwrap()).unwrap()];
        until("the load", || !waits_for_load || pids.into_iter().all(is_loading));
        kill_process(pids[rank], Signal::TERM).unwrap();
        assert_eq!(ending(leader), (Some(143), String::new()), "rank {rank}, {waits_for_load}");
    }
}

#[test]
fn the_ranks_of_a_job_report_no_fault_if_all_get_a_signal() {
    let (model, _open) = endless();
    let cluster = name();
    let port = free_port();
    let rank = |rank: &str| {
        let mut command = serve(&model, &cluster);
        command.args(["--fabric-listen", &format!("127.0.0.1:{port}")]);
        command.envs([
            ("DISTKV_RANK", rank),
            ("DISTKV_LOCAL_RANK", rank),
            ("DISTKV_SIZE", "2"),
            ("DISTKV_LOCAL_SIZE", "2"),
        ]);
        command.spawn().unwrap()
    };
    let ranks = ["0", "1"].map(rank);
    until("the load", || ranks.iter().map(Pid::from_child).all(is_loading));
    ranks.iter().for_each(|rank| kill_process(Pid::from_child(rank), Signal::TERM).unwrap());
    assert_eq!(ranks.map(ending), [(Some(143), String::new()), (Some(0), String::new())]);
}

#[test]
fn a_follower_reports_no_network_error_if_its_leader_has_ended() {
    let model = llama();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("tcp://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || listener.incoming().for_each(drop));
    for is_leader_alive in [false, true] {
        let mut command = serve(&model, &name());
        command.envs([("DISTKV_COORDINATOR", &*address), ("DISTKV_RANK", "1"), ("DISTKV_SIZE", "2")]);
        let mut follower = command.stdin(Stdio::piped()).spawn().unwrap();
        let _held = follower.stdin.take().filter(|_| is_leader_alive);
        assert_eq!(ending(follower).1.contains("cannot reach rank 0"), is_leader_alive);
    }
}

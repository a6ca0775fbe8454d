//! Nodes under job launchers: rendezvous of ranks, launcher death, and log output. No node runs a model; all lend
//! memory.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde_json::Value;

/// Long enough that only a hang reaches it.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Removed from the environment, because the tests themselves may run under a launcher.
const LAUNCHER_VARS: [&str; 8] = [
    "RANK",
    "OMPI_COMM_WORLD_RANK",
    "JSM_NAMESPACE_RANK",
    "FLUX_TASK_RANK",
    "SLURM_PROCID",
    "PMI_RANK",
    "DISTKV_RANK",
    "DISTKV_LOG",
];

fn serve(log: impl Into<Stdio>, more: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    let any = "127.0.0.1:0";
    command.args(["serve", "--no-model", "--kv-memory", "1MiB", "--listen", any, "--fabric-listen", any]).args(more);
    for name in LAUNCHER_VARS {
        command.env_remove(name);
    }
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    command
}

/// A child process that is killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Running {
    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }

    fn code(&mut self) -> Option<i32> {
        until("the process to exit", || self.0.try_wait().unwrap().is_some());
        self.0.wait().unwrap().code()
    }
}

fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn log_contains(log: &Path, what: &str) -> bool {
    fs::read_to_string(log).is_ok_and(|text| text.contains(what))
}

/// Sends a GET request and returns the status line of the response.
fn get(http: &str, path: &str) -> String {
    let mut socket = TcpStream::connect(http).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(socket, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    let mut text = String::new();
    socket.read_to_string(&mut text).unwrap();
    text.lines().next().unwrap_or_default().to_string()
}

/// Extracts the address after `http://` from a node's startup line.
fn http(line: &str) -> String {
    line.split("http://").nth(1).unwrap().split([' ', '"']).next().unwrap().to_string()
}

#[test]
fn ranks_on_several_hosts_rendezvous_through_a_file() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("ranks");
    let rendezvous = format!("file:{}", file.display());
    let log = |rank: u32| folder.path().join(format!("log.{rank}"));
    // OpenMPI's environment for one rank per host. Rank 0 starts last.
    let ranks = [2, 1, 0].into_iter().map(|rank| {
        let mut command = serve(File::create(log(rank)).unwrap(), &["--rendezvous", &rendezvous]);
        command.env("OMPI_COMM_WORLD_RANK", rank.to_string()).env("OMPI_COMM_WORLD_SIZE", "3");
        command.env("OMPI_COMM_WORLD_LOCAL_RANK", "0").env("OMPI_COMM_WORLD_LOCAL_SIZE", "1");
        Running(command.spawn().unwrap())
    });
    let mut ranks: Vec<_> = ranks.collect();
    for rank in 0..3 {
        until("all ranks to be ready", || log_contains(&log(rank), "distkv: ready"));
    }
    until("the rendezvous file to be removed", || !file.exists());
    ranks.iter().for_each(|rank| rank.signal(Signal::TERM));
    assert!(ranks.iter_mut().all(|rank| rank.code() == Some(0)));
    for rank in 0..3 {
        let text = fs::read_to_string(log(rank)).unwrap();
        assert!(!text.contains("WARN") && !text.contains('\u{1b}'), "warnings or escape codes in the log:\n{text}");
    }
}

#[test]
fn a_rank_exits_when_its_launcher_dies() {
    let folder = tempfile::tempdir().unwrap();
    let launcher = folder.path().join("mpirun");
    let log = folder.path().join("log");
    // A minimal launcher: starts the rank, prints its PID and waits for it.
    fs::write(&launcher, "#!/bin/sh\n\"$@\" &\necho $! >&3\nwait\n").unwrap();
    fs::set_permissions(&launcher, fs::Permissions::from_mode(0o755)).unwrap();
    let pid = folder.path().join("pid");
    let rank = serve(Stdio::null(), &[]);
    let mut command = Command::new("sh");
    let line = format!("exec '{}' \"$@\" 3>'{}' 2>'{}'", launcher.display(), pid.display(), log.display());
    command.args(["-c", &line, "sh"]).arg(rank.get_program()).args(rank.get_args());
    for name in LAUNCHER_VARS {
        command.env_remove(name);
    }
    command.env("OMPI_COMM_WORLD_RANK", "0").env("OMPI_COMM_WORLD_SIZE", "1");
    let started = Running(command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap());
    until("the rank to be ready", || log_contains(&log, "distkv: ready"));
    let pid = fs::read_to_string(&pid).unwrap().trim().parse().ok().and_then(Pid::from_raw).unwrap();
    assert!(test_kill_process(pid).is_ok());
    drop(started);
    until("the rank to exit", || test_kill_process(pid).is_err());
    assert!(log_contains(&log, "has died"));
}

#[test]
fn a_node_survives_an_unwritable_log() {
    // The reader closes the pipe.
    let mut node = Running(serve(Stdio::piped(), &["--log", "info"]).spawn().unwrap());
    let mut lines = BufReader::new(node.0.stderr.take().unwrap()).lines().map_while(Result::ok);
    let address = http(&lines.find(|line| line.contains("http://")).unwrap());
    drop(lines);
    until("a healthy node", || get(&address, "/health").contains("200"));
    for _ in 0..3 {
        assert!(get(&address, "/health").contains("200"), "the node must serve although its log is closed");
    }
    node.signal(Signal::TERM);
    assert_eq!(node.code(), Some(0));
    // A full disk.
    let mut node = Running(serve(File::create("/dev/full").unwrap(), &["--log", "info"]).spawn().unwrap());
    std::thread::yield_now();
    until("the SIGTERM handler to be installed", || {
        let status = fs::read_to_string(format!("/proc/{}/status", node.0.id())).unwrap_or_default();
        let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
        caught.is_some_and(|mask| u64::from_str_radix(mask.trim(), 16).is_ok_and(|mask| mask >> 14 & 1 == 1))
    });
    node.signal(Signal::TERM);
    assert_eq!(node.code(), Some(0));
}

#[test]
fn the_json_log_is_valid_and_has_a_line_per_request() {
    let mut node = Running(serve(Stdio::piped(), &["--log", "info", "--log-format", "json"]).spawn().unwrap());
    let lines = BufReader::new(node.0.stderr.take().unwrap()).lines().map_while(Result::ok);
    let mut lines = lines.map(|line| serde_json::from_str::<Value>(&line).expect("each log line is JSON"));
    let first = lines.find(|line| line["message"].as_str().unwrap().contains("http://")).unwrap();
    assert!(first["timestamp"].as_str().unwrap().ends_with('Z'));
    assert!(get(&http(first["message"].as_str().unwrap()), "/nothing?key=secret").contains("404"));
    let request = lines.find(|line| line["message"] == "request").unwrap();
    assert_eq!(
        (&request["path"], &request["status"], &request["level"]),
        (&"/nothing".into(), &404.into(), &"INFO".into())
    );
    node.signal(Signal::TERM);
    assert!(lines.any(|line| line["message"] == "draining"));
    assert_eq!(node.code(), Some(0));
}

#[test]
fn http_is_served_on_a_unix_socket() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("http");
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    command.args(["serve", "--no-model", "--kv-memory", "1MiB", "--fabric-listen", "127.0.0.1:0", "--listen"]);
    command.arg(format!("unix:{}", path.display())).stdout(Stdio::null()).stderr(Stdio::null());
    let mut node = Running(command.spawn().unwrap());
    until("the node to respond", || {
        let Ok(mut socket) = UnixStream::connect(&path) else { return false };
        let mut response = String::new();
        write!(socket, "GET /ready HTTP/1.0\r\n\r\n").is_ok()
            && socket.read_to_string(&mut response).is_ok()
            && response.contains("200 OK")
    });
    node.signal(Signal::TERM);
    assert_eq!(node.code(), Some(0));
}

/// A `distkv launch` command for three ranks on two hosts, with an agent that runs them all locally.
fn launch(folder: &Path, more: &[&str]) -> Command {
    let hosts = folder.join("hosts");
    let agent = folder.join("agent");
    fs::write(&hosts, "one slots=2\ntwo:1\n").unwrap();
    // Takes arguments like ssh: the host, then a shell command line.
    fs::write(&agent, "#!/bin/sh\nexport HOST=$1\nshift\nexec sh -c \"$*\"\n").unwrap();
    fs::set_permissions(&agent, fs::Permissions::from_mode(0o755)).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    command.arg("launch").arg("--hostfile").arg(hosts).arg("--agent").arg(agent).args(more);
    for name in LAUNCHER_VARS {
        command.env_remove(name);
    }
    command.stdin(Stdio::null());
    command
}

#[test]
fn launch_prefixes_output_with_the_rank_and_propagates_the_exit_code() {
    let folder = tempfile::tempdir().unwrap();
    let output = launch(folder.path(), &["--", "--version"]).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let mut lines: Vec<_> = text.lines().collect();
    lines.sort_unstable();
    let version = format!("distkv {}", env!("DISTKV_VERSION"));
    assert_eq!(lines, [0, 1, 2].map(|rank| format!("[{rank}] {version}")));
    assert_eq!(output.status.code(), Some(0));
    let files = folder.path().join("out");
    let status = launch(folder.path(), &["--output", files.to_str().unwrap(), "--", "--version"]).status().unwrap();
    assert!(status.success() && fs::read_to_string(files.join("rank.2")).unwrap().trim() == version);
    let output = launch(folder.path(), &["--", "no-such-command"]).output().unwrap();
    assert_eq!(output.status.code(), Some(2), "clap's exit code for usage errors");
}

#[test]
fn launched_ranks_get_signals_and_end_with_their_launcher() {
    let folder = tempfile::tempdir().unwrap();
    let any = "127.0.0.1:0";
    let serve = ["serve", "--no-model", "--kv-memory", "1MiB", "--listen", any, "--fabric-listen", any];
    for signal in [Signal::TERM, Signal::KILL] {
        let mut command = launch(folder.path(), &["-n", "1", "-x", "DISTKV_LOG=info", "--"]);
        let mut launcher = Running(command.args(serve).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap());
        let lines = BufReader::new(launcher.0.stderr.take().unwrap()).lines().map_while(Result::ok);
        let mut lines = lines.inspect(|line| assert!(line.starts_with("[0] "), "{line}"));
        let address = http(&lines.find(|line| line.contains("http://")).unwrap());
        assert!(lines.any(|line| line.ends_with("ready")));
        launcher.signal(signal);
        if signal == Signal::TERM {
            assert!(lines.any(|line| line.ends_with("draining")));
            assert_eq!(launcher.code(), Some(0));
        }
        until("the rank to exit", || TcpStream::connect(&address).is_err());
    }
}

/// The process `pid` and its descendants, as directories of `/proc`.
fn family(pid: &str) -> Vec<std::path::PathBuf> {
    let own = Path::new("/proc").join(pid);
    let tasks = fs::read_dir(own.join("task")).unwrap().map(Result::unwrap);
    let lists = Vec::from_iter(tasks.filter_map(|task| fs::read_to_string(task.path().join("children")).ok()));
    lists.iter().flat_map(|list| list.split_whitespace()).flat_map(family).chain([own]).collect()
}

/// An agent that stays alive and passes on no variables.
const LIKE_SSH: &str = "#!/bin/sh\nshift\nenv -i HOME=\"$HOME\" sh -c \"$*\"\nexit $?\n";

#[test]
fn a_remote_rank_requires_the_key_of_the_launchers_environment() {
    let folder = tempfile::tempdir().unwrap();
    let overridden = ["-x", "DISTKV_API_KEY=the-key"];
    for (name, value, more) in [
        ("DISTKV_API_KEY", "the-key", &[][..]),
        ("VLLM_API_KEY", "the-key", &[]),
        ("DISTKV_API_KEY", "old", &overridden),
    ] {
        let mut command = launch(folder.path(), &[&["-n", "1"], more, &["--"]].concat());
        fs::write(folder.path().join("agent"), LIKE_SSH).unwrap();
        command.args(serve(Stdio::null(), &[]).get_args()).env(name, value).stdout(Stdio::null());
        let mut launcher = Running(command.stderr(Stdio::piped()).spawn().unwrap());
        let mut lines = BufReader::new(launcher.0.stderr.take().unwrap()).lines().map_while(Result::ok);
        let address = http(&lines.find(|line| line.contains("http://")).unwrap());
        assert!(lines.any(|line| line.ends_with("ready")));
        assert!(get(&address, "/cluster").contains("401"), "{name}");
        let mut status = Command::new(env!("CARGO_BIN_EXE_distkv"));
        assert!(status.args(["status", "--url", &address, "--api-key=the-key"]).output().unwrap().status.success());
        launcher.signal(Signal::TERM);
        assert_eq!(launcher.code(), Some(0));
    }
}

#[test]
fn no_key_or_exported_variable_is_on_a_command_line() {
    let folder = tempfile::tempdir().unwrap();
    let rank = serve(Stdio::null(), &["--api-key", "SECRET-key"]);
    let mut command = launch(folder.path(), &["-n", "1", "-x", "INHERITED", "-x", "GIVEN=SECRET 'a'\nb", "--"]);
    fs::write(folder.path().join("agent"), LIKE_SSH).unwrap();
    command.args(rank.get_args()).env("INHERITED", "SECRET-inherited").stdout(Stdio::null()).stderr(Stdio::piped());
    let mut launcher = Running(command.spawn().unwrap());
    let mut lines = BufReader::new(launcher.0.stderr.take().unwrap()).lines().map_while(Result::ok);
    let address = http(&lines.find(|line| line.contains("http://")).unwrap());
    assert!(lines.any(|line| line.ends_with("ready")));

    let processes = family(&launcher.0.id().to_string());
    let read = |process: &Path, name| String::from_utf8_lossy(&fs::read(process.join(name)).unwrap()).into_owned();
    let shown = Vec::from_iter(processes.iter().map(|process| read(process, "cmdline")));
    assert!(shown.len() == 4 && !shown.concat().contains("SECRET"), "{shown:?}");
    let variables = read(&processes[0], "environ");
    assert!(variables.contains("INHERITED=SECRET-inherited\0") && variables.contains("GIVEN=SECRET 'a'\nb\0"));
    assert!(get(&address, "/cluster").contains("401"));
    let mut status = Command::new(env!("CARGO_BIN_EXE_distkv"));
    assert!(status.args(["status", "--url", &address, "--api-key=SECRET-key"]).output().unwrap().status.success());
    launcher.signal(Signal::TERM);
    assert_eq!(launcher.code(), Some(0));
}

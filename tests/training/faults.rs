//! Updates while nodes freeze, restart or cannot read their files.

use std::fs::File;
use std::io::Write;

use rustix::fs::{CWD, FileType, Mode};
use rustix::process::Signal;

use super::*;

/// A test may stop a node for as long as it needs.
const PATIENT: &[&str] = &["--lost-after-ms", "60000", "--suspicion-ms", "60000"];

fn named(node: &Node, dir: &Path, version: &str) -> (u16, Value) {
    node.post_to("/update_weights", &json!({"weight_dir": dir, "weight_version": version}))
}

fn version(node: &Node) -> Value {
    get(node, "/weight_info")["weight_version"].take()
}

fn await_members(node: &Node, count: u64) {
    until("the members", || get(node, "/get_world_size")["world_size"] == count);
}

/// A checkpoint whose `config.json` is a pipe, so that a node that opens the checkpoint waits for the test.
struct Gated {
    dir: PathBuf,
    config: Vec<u8>,
}

impl Gated {
    fn new(dir: PathBuf) -> Self {
        let gated = Self { config: std::fs::read(dir.join("config.json")).unwrap(), dir };
        gated.close();
        gated
    }

    /// Nodes that have opened the previous pipe keep it.
    fn close(&self) {
        rustix::fs::mknodat(CWD, self.dir.join("pipe"), FileType::Fifo, Mode::RWXU, 0).unwrap();
        std::fs::rename(self.dir.join("pipe"), self.dir.join("config.json")).unwrap();
    }

    fn open(&self) {
        std::fs::write(self.dir.join("file"), &self.config).unwrap();
        std::fs::rename(self.dir.join("file"), self.dir.join("config.json")).unwrap();
    }

    /// Waits until these nodes read the pipe.
    fn await_readers(&self, nodes: &[&Node]) -> File {
        let pipe = File::options().write(true).open(self.dir.join("config.json")).unwrap();
        let reads = |node: &&Node| {
            let mut files = std::fs::read_dir(format!("/proc/{}/fd", node.pid().as_raw_pid())).unwrap().flatten();
            files.any(|file| file.path().read_link().is_ok_and(|it| it == self.dir.join("config.json")))
        };
        until("the readers", || nodes.iter().all(reads));
        pipe
    }

    /// Lets one reader of `pipe` have the configuration. Any other finds it empty.
    fn pass(&self, mut pipe: File) {
        pipe.write_all(&self.config).unwrap();
    }
}

#[test]
fn the_same_update_succeeds_at_every_node() {
    let case = Case::new();
    let first = case.node(None, &[]);
    let nodes = [&case.node(Some(&first), &[]), &case.node(Some(&first), &[]), &first];
    for round in 0..10 {
        let body = json!({"weight_dir": case.checkpoint(round % 2), "weight_version": format!("step-{round}")});
        for route in ["/pause?mode=keep", "/update_weights", "/resume"] {
            std::thread::scope(|scope| _ = nodes.map(|node| scope.spawn(|| call(node, route, body.clone()))));
        }
        assert!(nodes.iter().all(|node| version(node) == body["weight_version"]));
    }
    assert_same(nodes[0], &case.reference(1), "step-9");
}

#[test]
fn a_load_that_fails_on_one_instance_is_undone_on_all() {
    let case = Case::new();
    let first = case.node(None, PATIENT);
    let gated = Gated::new(case.checkpoint(1));
    let old = case.reference(0);
    let second = case.node(Some(&first), PATIENT);
    second.signal(Signal::STOP);
    std::thread::scope(|scope| {
        let updating = scope.spawn(|| update(&first, &gated.dir));
        for node in [&first, &second] {
            node.signal(Signal::CONT);
            let check = gated.await_readers(&[node]);
            gated.close();
            gated.pass(check);
        }
        let loads = gated.await_readers(&[&first, &second]);
        assert_error(update(&first, &case.checkpoint(2)), 409, "being updated");
        gated.pass(loads);
        assert_error(updating.join().unwrap(), 500, "config.json");
    });
    assert_same(&first, &old, "default");
    assert_same(&second, &old, "default");
    gated.open();
    assert_eq!(update(&first, &gated.dir).0, 200);
    assert_same(&second, &case.reference(1), "1");
}

#[test]
fn a_proposer_that_thaws_does_not_bring_back_its_weights() {
    let case = Case::new();
    let frozen = case.node(None, &[]);
    let gated = Gated::new(case.checkpoint(1));
    let healthy = case.node(Some(&frozen), &[]);
    std::thread::scope(|scope| {
        let late = scope.spawn(|| named(&frozen, &gated.dir, "old"));
        let checks = gated.await_readers(&[&frozen, &healthy]);
        frozen.signal(Signal::STOP);
        await_members(&healthy, 1);
        assert_eq!(named(&healthy, &case.checkpoint(2), "new").0, 200);
        frozen.signal(Signal::CONT);
        assert_error(late.join().unwrap(), 409, "overtaken");
        drop(checks);
    });
    until("the update", || version(&frozen) == "new");
    assert_same(&frozen, &case.reference(2), "new");
    assert_eq!(version(&healthy), "new");
}

#[test]
fn a_node_that_cannot_catch_up_is_unready_until_the_next_update() {
    let case = Case::new();
    let first = case.node(None, &[]);
    let second = case.node(Some(&first), &[]);
    call(&first, "/pause?mode=keep", json!({}));
    second.signal(Signal::STOP);
    await_members(&first, 1);
    assert_eq!(named(&first, &case.checkpoint(1), "deleted").0, 200);
    call(&first, "/resume", json!({}));
    std::fs::remove_dir_all(case.checkpoint(1)).unwrap();
    second.signal(Signal::CONT);
    until("the failure", || second.cluster()["updates"]["failure"].is_string());
    assert_error(second.post_to(GENERATE, &request(1)), 503, "cannot load version `deleted`");
    assert_eq!(get(&second, "/is_paused")["is_paused"], false);
    assert_same(&first, &case.reference(1), "deleted");
    await_members(&second, 2);
    assert_eq!(named(&second, &case.checkpoint(2), "next").0, 200);
    assert_same(&second, &case.reference(2), "next");
}

#[test]
fn a_node_that_restarts_on_a_later_checkpoint_gets_further_updates() {
    let case = Case::new();
    let first = case.node(None, &[]);
    assert_eq!(update(&first, &case.checkpoint(1)).0, 200);
    let args = ["--enable-training-api", "--enable-lora", "--place", "local"];
    let second = Node::start(&case.checkpoint(1), &case.1, 65536, Some(&first), &args);
    assert_eq!((version(&second), update(&first, &case.checkpoint(2)).0), ("1".into(), 200));
    assert_same(&second, &case.reference(2), "2");
}

/// Whether a process outranks its predecessor, and which member it meets first, is random.
#[test]
fn a_node_that_restarts_at_its_address_is_not_ready_before_it_has_the_newest_weights() {
    let case = Case::new();
    let first = case.node(None, &[]);
    let lender = Node::serve(&case.1, Some(&first), &["--no-model", "--kv-memory", "1MiB"]);
    assert_eq!(named(&first, &case.checkpoint(1), "new").0, 200);
    // No other test uses this address, so none can take the port between two processes.
    let mut address = "127.0.77.1:0".to_owned();
    for restart in 0..40 {
        let node = case.node(Some(&lender), &["--fabric-listen", &address]);
        assert_eq!(version(&node), "new", "restart {restart}: {}", node.log());
        address.clone_from(&node.fabric);
    }
}

#[test]
fn a_checkpoint_that_hangs_blocks_neither_requests_nor_a_signal() {
    let case = Case::new();
    let mut node = case.node(None, &["--drain-seconds", "1"]);
    let gated = Gated::new(case.checkpoint(1));
    let url = format!("http://{}/update_weights", node.http);
    std::thread::scope(|scope| {
        scope.spawn(|| ureq::post(url).send_json(json!({"weight_dir": gated.dir})).is_ok());
        let check = gated.await_readers(&[&node]);
        assert_same(&node, &case.reference(0), "default");
        gated.close();
        gated.pass(check);
        // Now the engine itself waits.
        let _load = gated.await_readers(&[&node]);
        node.signal(Signal::TERM);
        assert_eq!(node.wait_for_exit().code(), Some(1));
    });
    until("the reason", || node.log().contains("the shutdown has not ended"));
}

#[test]
fn a_response_names_no_version_that_has_computed_none_of_its_tokens() {
    let case = Case::new();
    let node = case.node(None, &[]);
    let mut events = stream(&node, None);
    events.next().unwrap();
    call(&node, "/pause?mode=keep", json!({}));
    assert_eq!(update(&node, &case.checkpoint(1)).0, 200);
    call(&node, "/pause?mode=abort", json!({}));
    assert!(events.all(|event| event["weight_version"] == "default"));
}

#[test]
fn a_step_that_hangs_fails_the_health_check_and_a_signal_ends_the_node() {
    let options = ["-pp", "2", "--lost-after-ms", "600000", "--drain-seconds", "1"];
    let mut node = Case::new().node(None, &options);
    let follower = crate::parallel::pids(&node)[1];
    rustix::process::kill_process(follower, Signal::STOP).unwrap();
    let _waiting = node.stream(json!({"prompt": prompt(), "max_tokens": 4}));
    until("the health check to fail", || get(&node, "/health")["error"]["code"] == "stuck");
    assert!(node.get("/health").contains("a step has made no progress for 6"));
    node.signal(Signal::TERM);
    let status = node.wait_for_exit();
    rustix::process::kill_process(follower, Signal::KILL).ok();
    assert_eq!(status.code(), Some(1));
    until("the reason", || node.log().contains("exiting because a step has made no progress"));
}

mod long {
    use super::*;

    #[test]
    fn an_update_succeeds_while_another_node_falls_asleep() {
        let case = Case::new();
        let first = case.node(None, &[]);
        let sleeper = case.node(Some(&first), &["--enable-sleep-mode"]);
        std::thread::scope(|scope| {
            // An update has to meet the moment between the end of the engine and that of its instance.
            let routes = ["/sleep", "/wake_up"].into_iter().cycle().take(120);
            let sleeping = scope.spawn(|| routes.for_each(|route| drop(call(&sleeper, route, json!({})))));
            for round in (0..).take_while(|_| !sleeping.is_finished()) {
                let (status, reply) = named(&first, &case.checkpoint(0), &format!("step-{round}"));
                assert_eq!(status, 200, "{reply}");
            }
        });
    }
}

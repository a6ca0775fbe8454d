//! A creditor fails without notice while it holds KV of running requests. Clients must still get the tokens of an
//! undisturbed run.

use std::process::{Child, Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::Duration;

use distkv_engine::engine::{EngineOutput, EngineStats, EngineStream, FinishReason, Rejected};
use distkv_engine::node::Instance;
use distkv_engine::node::transports::FabricChoice;
use distkv_kv::entry::State;
use distkv_kv::rblock::KvDtype;
use distkv_model::load::ModelFiles;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::common::cluster::{Cluster, Setup, greedy, model, outcome, prompt, tokens, until};

const FOUR_NODES: [usize; 4] = [1024; 4];
const PROMPT: usize = 2_700;

/// Returns the next token, or `None` when the stream finishes successfully.
pub fn next(stream: &mut EngineStream) -> Option<u32> {
    loop {
        match stream.blocking_next().expect("a stream ends with `Finished` or `Failed`") {
            EngineOutput::Token { id, .. } => return Some(id),
            EngineOutput::Finished { reason } => {
                assert_eq!(reason, FinishReason::Length);
                return None;
            }
            EngineOutput::Failed(error) => panic!("{error}"),
            EngineOutput::Started { .. }
            | EngineOutput::PromptLogprobs(_)
            | EngineOutput::Embedding(_)
            | EngineOutput::Version(_)
            | EngineOutput::Routing { .. } => {}
        }
    }
}

/// Number of tokens in the lender's published rBlocks.
pub fn held(lender: &Instance) -> usize {
    let Some(pool) = lender.lent_pool() else { return 0 };
    let live = |&block: &u32| pool.table().entry(block).is_some_and(|e| matches!(e.state, State::Held { .. }));
    (0..pool.blocks()).filter(live).count() * 16
}

/// Kills the lender that holds the most rBlocks and returns the number of tokens it held.
fn kill(cluster: &mut Cluster) -> usize {
    let victim = (0..cluster.lenders.len()).max_by_key(|&i| held(&cluster.lenders[i])).unwrap();
    let victim = cluster.lenders.remove(victim);
    let lost = held(&victim);
    victim.vanish();
    lost
}

pub fn alone(files: &ModelFiles, kv_tokens: usize, requests: &[(u64, usize)], count: usize) -> Vec<Vec<u32>> {
    let big = Setup::new(FabricChoice::Shm, KvDtype::F32, &[kv_tokens]).start(files);
    let found = requests.iter().map(|&(seed, len)| tokens(big.submit(prompt(seed, len), count, false))).collect();
    big.stop();
    found
}

/// Runs one long request on four nodes and kills a creditor once `wait` returns the tokens it has read.
fn kill_during_request(fabric: FabricChoice, wait: impl Fn(&Cluster, &mut EngineStream) -> Vec<u32>) {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let expected = alone(&files, 4096, &[(1, PROMPT)], 64).remove(0);
    // Planned moves are off: an rBlock just moved back to the debtor is briefly still counted on the lender, although
    // it is not lost with the lender.
    let setup = Setup { move_blocks: 0, ..Setup::new(fabric, KvDtype::F32, &FOUR_NODES) };
    let mut cluster = setup.start(&files);
    let mut stream = cluster.submit(prompt(1, PROMPT), 64, false);
    let mut found = wait(&cluster, &mut stream);
    let lost = kill(&mut cluster);
    while let Some(token) = next(&mut stream) {
        found.push(token);
    }
    assert_eq!(found, expected);
    let stats = cluster.node.stats();
    println!("{fabric:?}: {lost} tokens lost, {} recomputed, {stats:?}", stats.counters.recomputed_tokens);
    assert!(lost > 0 && stats.counters.recoveries >= 1);
    assert!(stats.counters.recomputed_tokens >= lost as u64 && stats.counters.recomputed_tokens < PROMPT as u64);
    assert_eq!((stats.counters.preemptions, stats.partials_rejected), (0, 0));
    cluster.assert_all_returned();
    cluster.stop();
}

fn while_decoding(_: &Cluster, stream: &mut EngineStream) -> Vec<u32> {
    (0..20).map(|_| next(stream).unwrap()).collect()
}

fn while_prefilling(cluster: &Cluster, _: &mut EngineStream) -> Vec<u32> {
    until("half of the prompt to be prefilled", || cluster.node.stats().prompt_tokens as usize > PROMPT / 2);
    Vec::new()
}

#[test]
fn a_creditor_is_killed_while_its_debtor_decodes_over_shm() {
    kill_during_request(FabricChoice::Shm, while_decoding);
}

#[test]
fn a_creditor_is_killed_while_its_debtor_decodes_over_tcp() {
    kill_during_request(FabricChoice::Tcp, while_decoding);
}

#[test]
fn a_creditor_is_killed_while_its_debtor_decodes_over_ofi() {
    kill_during_request(FabricChoice::Ofi, while_decoding);
}

#[test]
fn a_creditor_is_killed_during_prefill_over_shm() {
    kill_during_request(FabricChoice::Shm, while_prefilling);
}

#[test]
fn a_creditor_is_killed_during_prefill_over_tcp() {
    kill_during_request(FabricChoice::Tcp, while_prefilling);
}

#[test]
fn twelve_requests_at_once_outlive_a_creditor() {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let lengths = [900, 17, 300, 1500, 64, 640, 5, 1100, 33, 450, 128, 720];
    let requests: Vec<(u64, usize)> = (0..).zip(lengths).collect();
    let expected = alone(&files, 8192, &requests, 64);
    let recoveries = |fabric| {
        let mut cluster = Setup::new(fabric, KvDtype::F32, &FOUR_NODES).start(&files);
        let streams: Vec<_> = requests.iter().map(|&(i, len)| cluster.submit(prompt(i, len), 64, false)).collect();
        // Holding KV is not enough: a lender also takes in cached blocks that no request needs.
        let attends = |lender: &Instance| lender.creditor_stats().answered.load(Ordering::Relaxed) > 0;
        until("a creditor to attend", || cluster.lenders.iter().any(attends));
        let victim = cluster.lenders.remove(cluster.lenders.iter().position(attends).unwrap());
        let lost = held(&victim);
        victim.vanish();
        let found: Vec<_> = streams.into_iter().map(tokens).collect();
        assert_eq!(found, expected, "{fabric:?}");
        let stats = cluster.node.stats();
        println!("{fabric:?}: {lost} tokens lost, {stats:?}");
        cluster.assert_all_returned();
        cluster.stop();
        stats.counters.recoveries
    };
    for fabric in [FabricChoice::Shm, FabricChoice::Tcp] {
        // The victim's request may finish before the kill. Every run must give the right tokens, and one must have had
        // to recover.
        assert!((0..5).any(|_| recoveries(fabric) >= 1), "{fabric:?}: no kill affected a running request");
    }
}

#[test]
fn creditors_are_killed_one_after_the_other() {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    // Long enough to still be running when the second creditor is killed.
    let expected = alone(&files, 4096, &[(1, 1_500)], 1_200).remove(0);
    let setup = Setup { move_blocks: 0, ..Setup::new(FabricChoice::Shm, KvDtype::F32, &[1024, 2048, 2048, 2048]) };
    let mut cluster = setup.start(&files);
    let mut stream = cluster.submit(prompt(1, 1_500), 1_200, false);
    let mut found = while_decoding(&cluster, &mut stream);
    assert!(kill(&mut cluster) > 0);
    // Tokens from before the kill may still be unread, so further tokens would not show that it has recovered.
    until("the lost KV to reach another creditor", || {
        cluster.node.stats().counters.recoveries == 1 && cluster.lenders.iter().any(|lender| held(lender) > 0)
    });
    assert!(kill(&mut cluster) > 0);
    found.extend(std::iter::from_fn(|| next(&mut stream)));
    assert_eq!(found, expected);
    assert_eq!(cluster.node.stats().counters.recoveries, 2);
    cluster.assert_all_returned();
    cluster.stop();
}

#[test]
fn with_two_replicas_a_killed_creditor_costs_no_recompute() {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let expected = alone(&files, 4096, &[(1, 2_000)], 64).remove(0);
    for fabric in [FabricChoice::Shm, FabricChoice::Tcp] {
        let setup =
            Setup { replicas: 2, move_blocks: 0, ..Setup::new(fabric, KvDtype::F32, &[1024, 2048, 2048, 2048]) };
        let mut cluster = setup.start(&files);
        let mut stream = cluster.submit(prompt(1, 2_000), 64, false);
        let mut found: Vec<_> = (0..20).map(|_| next(&mut stream).unwrap()).collect();
        assert_eq!(cluster.node.stats().blocks.unreplicated, 0);
        // Kill the creditor that serves the queries, not the one that holds the replica.
        let queries_served = |l: &Instance| l.creditor_stats().answered.load(Ordering::Relaxed);
        let victim = (0..3).max_by_key(|&i| queries_served(&cluster.lenders[i])).unwrap();
        cluster.lenders.remove(victim).vanish();
        while let Some(token) = next(&mut stream) {
            found.push(token);
        }
        assert_eq!(found, expected, "{fabric:?}");
        let stats = cluster.node.stats();
        assert_eq!(stats.counters.recomputed_tokens, 0);
        cluster.assert_all_returned();
        cluster.stop();
    }
}

#[test]
fn a_prefix_that_is_pinned_at_a_creditor_gets_a_replica() {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let setup =
        Setup { replicas: 2, move_blocks: 0, ..Setup::new(FabricChoice::Shm, KvDtype::F32, &[1024, 8192, 8192, 8192]) };
    let mut cluster = setup.start(&files);
    cluster.await_all_ledgers();
    tokens(cluster.submit(prompt(1, 2_000), 1, false));
    cluster.assert_all_returned();
    let mut stream = cluster.submit(prompt(1, 2_000), 6_000, false);
    let mut found = Vec::new();
    let is_replicated = |stats: EngineStats| stats.counters.cache.pinned.tokens > 0 && stats.blocks.unreplicated == 0;
    while !is_replicated(cluster.node.stats()) {
        found.push(next(&mut stream).expect("the pins get replicas before the request ends"));
    }
    let served = |node: &Instance| node.creditor_stats().answered.load(Ordering::Relaxed);
    let before: Vec<_> = cluster.lenders.iter().map(served).collect();
    let attending = || cluster.lenders.iter().zip(&before).position(|(node, before)| served(node) > *before);
    until("a creditor to attend", || attending().is_some());
    let victim = attending().unwrap();
    cluster.lenders.remove(victim).vanish();
    let length = cluster.node.stats().generated_tokens as usize + 20;
    found.extend((found.len()..length).map(|_| next(&mut stream).unwrap()));
    drop(stream);
    assert_eq!(found, alone(&files, 8192, &[(1, 2_000)], found.len()).remove(0));
    let counters = cluster.node.stats().counters;
    assert_eq!((counters.recoveries > 0, counters.recomputed_tokens), (true, 0));
    cluster.assert_all_returned();
    cluster.stop();
}

#[test]
fn a_request_that_no_longer_fits_fails_without_affecting_others() {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    for fabric in [FabricChoice::Shm, FabricChoice::Tcp] {
        let mut cluster = Setup::new(fabric, KvDtype::Bf16, &[256, 4096]).start(&files);
        let mut long = cluster.submit(prompt(1, 700), 3000, false);
        assert!(next(&mut long).is_some());
        let short = cluster.submit(prompt(2, 30), 60, false);
        cluster.lenders.pop().unwrap().vanish();
        assert!(outcome(long).unwrap_err().contains("has failed or left"));
        assert_eq!(tokens(short).len(), 60);
        cluster.assert_all_returned();
        cluster.stop();
    }
}

/// A lender in its own process, so that SIGSTOP can simulate a network partition.
struct Process(Child);

impl Process {
    fn lender(cluster: &Cluster, fabric: &str, bytes: usize) -> Self {
        let any = "127.0.0.1:0";
        let child = Command::new(env!("CARGO_BIN_EXE_distkv"))
            .args(["serve", "--no-model", "--listen", any, "--fabric-listen", any, "--fabric", fabric])
            .args(["--cluster", &cluster.name, "--kv-memory", &bytes.to_string()])
            .args(["--join", cluster.node.control_address()])
            .envs([distkv_command::cluster_key::for_child(crate::common::cluster::KEY)])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        Self(child)
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Errors are ignored: the process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn an_unresponsive_creditor_is_replaced_and_frees_its_loans_on_return() {
    // Long enough for the loan to appear in the ledger while it is active.
    const TOKENS: usize = 700;
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let expected = alone(&files, 4096, &[(1, 1_500)], TOKENS).remove(0);
    for (fabric, name) in [(FabricChoice::Shm, "shm"), (FabricChoice::Tcp, "tcp")] {
        let mut setup = Setup::new(fabric, KvDtype::F32, &[512]);
        // Without migration, the KV stays at the lender that is stopped.
        setup.tuning.deadline = Duration::from_millis(300);
        setup.move_blocks = 0;
        let cluster = setup.start(&files);
        let block = files.config.kv_shape(16, KvDtype::F32).block_bytes();
        let others = || -> Vec<(String, u32)> {
            let ledger = cluster.node.view().ledger();
            let known = ledger.instances.iter().filter(|i| !i.me);
            known.filter_map(|i| Some((i.id.clone(), i.row.as_ref()?.blocks.lent))).collect()
        };
        // Either lender can hold all the KV. The selected one is stopped, and the other replaces it.
        let mut lenders: Vec<(String, Process)> = Vec::new();
        for count in 1..=2 {
            let process = Process::lender(&cluster, name, 128 * block);
            until("the process to join", || others().len() == count);
            let new = others().into_iter().find(|(id, _)| lenders.iter().all(|(known, _)| known != id)).unwrap();
            lenders.push((new.0, process));
        }
        until("the engine to see the lenders' memory", || cluster.node.stats().reach_tokens >= 4_096);
        let mut stream = cluster.submit(prompt(1, 1_500), TOKENS, false);
        let mut found: Vec<_> = (0..20).map(|_| next(&mut stream).unwrap()).collect();
        until("a lender to report its loan", || others().iter().any(|(_, lent)| *lent > 0));
        let chosen = others().into_iter().max_by_key(|(_, lent)| *lent).unwrap().0;
        let lent = || others().into_iter().find(|(id, _)| *id == chosen).map(|(_, lent)| lent);
        let silent = &lenders.iter().find(|(id, _)| *id == chosen).unwrap().1;
        silent.signal(Signal::STOP);
        while let Some(token) = next(&mut stream) {
            found.push(token);
        }
        assert_eq!(found, expected, "{fabric:?}");
        assert!(cluster.node.stats().counters.recomputed_tokens > 0);
        cluster.assert_all_returned();
        silent.signal(Signal::CONT);
        until("the process to free what it lent", || lent() == Some(0));
        let again = tokens(cluster.submit(prompt(1, 1_500), TOKENS, false));
        assert_eq!(again, expected, "{fabric:?}");
        cluster.stop();
    }
}

#[test]
fn a_draining_engine_finishes_a_request_that_has_lost_its_runner() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Setup::new(FabricChoice::Shm, KvDtype::F32, &[128]).start(&model(dir.path(), json!({})));
    let engine = cluster.node.handle().unwrap();
    cluster.node.drain();
    assert_eq!(engine.submit(greedy(prompt(1, 20), 3)).err(), Some(Rejected::Draining));
    let mut stream = engine.resume(greedy(prompt(1, 20), 3)).unwrap();
    let last = std::iter::from_fn(|| stream.blocking_next()).last();
    assert_eq!(last, Some(EngineOutput::Finished { reason: FinishReason::Length }));
    // The ingress ends such a request with the tokens that it has.
    let too_long = engine.resume(greedy(prompt(1, 200), 3)).err();
    assert!(matches!(too_long, Some(Rejected::TooLong { .. })), "{too_long:?}");
    cluster.stop();
}

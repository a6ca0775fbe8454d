//! Instances with several ranks lend and borrow KV memory.

use std::path::Path;

use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};

use super::{LAYOUTS, TWO_BY_TWO, assert_close, complete, golden, llama, long_request, pids};
use crate::ingress::cluster::{Node, name, until};

/// The debtor's memory, which no request of these tests fits.
pub const OWN_TOKENS: usize = 64;

pub fn engine(model: &Path, cluster: &str, tokens: usize, join: Option<&Node>, args: &[&str]) -> Node {
    Node::start(model, cluster, tokens, join, &[args, &["--place", "local", "--chunk-tokens", "48"]].concat())
}

pub fn lent(node: &Node) -> u64 {
    let cluster = node.cluster();
    let own = cluster["instances"].as_array().unwrap().iter().find(|it| it["id"] == cluster["self"]).unwrap();
    own["blocks_lent"].as_u64().unwrap()
}

pub fn recoveries(node: &Node) -> u64 {
    node.cluster()["recovery"]["recoveries"].as_u64().unwrap()
}

/// Each debtor, with the layout of its creditor or none for a memory-only node, gives the logprobs of one device.
pub fn matches_one_device(model_name: &str, pairs: &[(&[&str], Option<&[&str]>)]) {
    let (model, dir) = golden(model_name);
    let prompts = [3, 5].map(|step| model.prompt.iter().cycle().step_by(step).take(210).copied().collect::<Vec<_>>());
    let run = |node: &Node| {
        std::thread::scope(|scope| {
            prompts.each_ref().map(|prompt| scope.spawn(|| complete(node, prompt, 40))).map(|it| it.join().unwrap())
        })
    };
    let expected = run(&engine(dir.path(), &name(), 8192, None, &[]));
    for (layout, creditor_layout) in pairs {
        let cluster = name();
        let what = format!("{model_name} {layout:?} from {creditor_layout:?}");
        let creditor = match creditor_layout {
            Some(layout) => engine(dir.path(), &cluster, 4096, None, layout),
            None => Node::serve(&cluster, None, &["--no-model", "--kv-memory", "32MiB"]),
        };
        let debtor = engine(dir.path(), &cluster, OWN_TOKENS, Some(&creditor), layout);
        for (found, expected) in run(&debtor).iter().zip(&expected) {
            assert_eq!(found.0, expected.0, "{what}");
            assert_close(&found.1, &expected.1, &what);
        }
        assert!(debtor.cluster()["exchange_us"].as_object().is_some_and(|stages| !stages.is_empty()), "{what}");
        assert_eq!(recoveries(&debtor), 0, "{what}");
        until("the loans to be repaid", || lent(&creditor) == 0);
    }
}

#[test]
fn a_creditor_that_only_a_follower_cannot_reach_is_given_up() {
    let dir = llama();
    let cluster = name();
    let options = ["-tp", "2", "--fabric", "shm"];
    let creditor = engine(dir.path(), &cluster, 4096, None, &options);
    // Remove the names of the sockets on which its second rank listens.
    let files = std::fs::read_dir(format!("/proc/{}/fd", pids(&creditor)[1].as_raw_pid())).unwrap().flatten();
    let own: Vec<_> = files.filter_map(|file| std::fs::read_link(file.path()).ok()).collect();
    for line in std::fs::read_to_string("/proc/net/unix").unwrap().lines() {
        if let [.., inode, path] = line.split_whitespace().collect::<Vec<_>>()[..]
            && own.contains(&format!("socket:[{inode}]").into())
            && path.starts_with('/')
        {
            // An accepted connection has its listener's name.
            let _ = std::fs::remove_file(Path::new(path).with_extension("sock"));
        }
    }
    let debtor = engine(dir.path(), &cluster, OWN_TOKENS, Some(&creditor), &options);
    let (status, response) = debtor.post(&json!({"prompt": vec![5; 200], "max_tokens": 2}));
    assert!(status != 200 && response.to_string().contains("no lane opens"), "{status} {response}");
}

fn matches_with_kv_at_an_equal_instance(model_name: &str) {
    matches_one_device(model_name, &LAYOUTS.each_ref().map(|layout| (&layout[..], Some(&layout[..]))));
}

#[test]
fn instances_of_two_tensor_ranks_compute_a_prompt_together() {
    compute_a_prompt_together(&["qwen3", "qwen3.5", "gemma3", "deepseek-v3.2"], &["-tp", "2"]);
}

/// Their instances are not the first of their nodes.
#[test]
fn nodes_that_can_sleep_compute_a_prompt_together() {
    compute_a_prompt_together(&["qwen3"], &["--enable-sleep-mode"]);
}

fn compute_a_prompt_together(model_names: &[&str], args: &[&str]) {
    for &model_name in model_names {
        let (model, dir) = golden(model_name);
        let prompt: Vec<_> = model.prompt.iter().cycle().step_by(3).take(236).copied().collect();
        let expected = complete(&engine(dir.path(), &name(), 8192, None, &[]), &prompt, 16);
        let cluster = name();
        let args = [args, &["--share-prompts", "64"]].concat();
        let helper = engine(dir.path(), &cluster, 8192, None, &args);
        let runner = engine(dir.path(), &cluster, 8192, Some(&helper), &args);
        let is_serving = |instance: &&Value| instance["state"] == "serving";
        let knows_both =
            |node: &&Node| node.cluster()["instances"].as_array().unwrap().iter().filter(is_serving).count() == 2;
        until("the instances to know each other", || [&helper, &runner].iter().all(knows_both));
        let found = complete(&runner, &prompt, 16);
        assert_eq!(found.0, expected.0, "{model_name}");
        assert_close(&found.1, &expected.1, model_name);
        let metrics = helper.get("/metrics");
        let helped = metrics.lines().find(|line| line.starts_with("helped_tokens_total")).unwrap();
        assert!(helped.rsplit(' ').next().unwrap().parse::<f64>().unwrap() >= 48.0, "{model_name}: {helped}");
    }
}

#[test]
fn a_dense_model_matches_with_kv_at_another_instance() {
    matches_with_kv_at_an_equal_instance("qwen3");
}

#[test]
fn a_model_with_experts_matches_with_kv_at_another_instance() {
    matches_with_kv_at_an_equal_instance("mixtral");
}

#[test]
fn a_hybrid_model_matches_with_kv_at_another_instance() {
    matches_with_kv_at_an_equal_instance("qwen3-next");
}

#[test]
fn a_model_with_latent_attention_matches_with_kv_at_another_instance() {
    matches_with_kv_at_an_equal_instance("deepseek-v3");
}

#[test]
fn memory_only_nodes_and_instances_with_fewer_stages_lend_too() {
    let [tensor, stages, both] = LAYOUTS.each_ref().map(|layout| &layout[..]);
    let tcp = &[both, &["--fabric", "tcp"]].concat()[..];
    matches_one_device("qwen3", &[(both, None), (stages, Some(&[])), (both, Some(tensor)), (tcp, Some(tcp))]);
    // Layers of two widths share the pool.
    matches_one_device("gemma4-moe", &[(tensor, None)]);
}

/// The lender divides its memory anew for each request, which outdates the lanes of the previous ones.
#[test]
fn instances_of_different_tensor_sizes_take_turns_at_one_lender() {
    let dir = llama();
    let request = long_request(0, 8);
    for fabric in ["shm", "tcp"] {
        let cluster = name();
        let lender = Node::serve(&cluster, None, &["--no-model", "--kv-memory", "32MiB"]);
        let debtors = ["1", "2"]
            .map(|size| engine(dir.path(), &cluster, OWN_TOKENS, Some(&lender), &["-tp", size, "--fabric", fabric]));
        for debtor in debtors.iter().cycle().take(4) {
            until("the debtor to see the lender's memory unused", || {
                let instances = debtor.cluster()["instances"].take();
                instances.as_array().unwrap().iter().any(|it| it["lendable_bytes"].as_u64() > Some(0))
            });
            let (status, response) = debtor.post(&request);
            assert_eq!(status, 200, "{response}\n{}", debtor.log());
            assert!(recoveries(debtor) == 0 && !debtor.log().contains("lost a creditor"), "{}", debtor.log());
            until("the loans to be repaid", || lent(&lender) == 0);
        }
    }
}

#[test]
fn instances_whose_kv_does_not_match_say_so() {
    let dir = llama();
    for (layout, message) in [(&LAYOUTS[0], "its rBlocks have another shape"), (&LAYOUTS[1], "span several of the")] {
        let cluster = name();
        let creditor = engine(dir.path(), &cluster, 4096, None, layout);
        let debtor = engine(dir.path(), &cluster, OWN_TOKENS, Some(&creditor), &[]);
        assert_ne!(debtor.post(&long_request(0, 1)).0, 200);
        until(message, || debtor.log().contains(message) && creditor.log().contains(message));
        assert_eq!(debtor.post(&json!({"prompt": [1, 2, 3], "max_tokens": 1})).0, 200);
    }
}

#[test]
fn blocks_migrate_away_from_a_draining_creditor() {
    let dir = llama();
    let request = long_request(0, 700);
    let single = engine(dir.path(), &name(), 4096, None, &[]);
    let expected = single.stream(request.clone()).finish().text;
    for is_instance in crate::common::variants(&[true], &[false]) {
        let cluster = name();
        let creditor = |join| match is_instance {
            true => engine(dir.path(), &cluster, 4096, join, TWO_BY_TWO),
            false => Node::serve(&cluster, join, &["--no-model", "--kv-memory", "64MiB"]),
        };
        let first = creditor(None);
        let second = creditor(Some(&first));
        let debtor = engine(dir.path(), &cluster, 128, Some(&first), &[TWO_BY_TWO, &["--min-members", "2"]].concat());
        let stream = debtor.stream(request.clone());
        stream.wait_for_events(100);
        // Up to 8 blocks of a creditor may be an empty reservation, which is returned without a move.
        until("a creditor to hold KV", || lent(&first).max(lent(&second)) > 8);
        [&first, &second].into_iter().max_by_key(|creditor| lent(creditor)).unwrap().signal(Signal::TERM);
        assert_eq!(stream.finish().text, expected);
        // A memory-only node has no pool to pull blocks into before its first loan, so they may go by way of home.
        let moves = &debtor.cluster()["moves"];
        assert!(
            moves["sent_blocks"].as_u64() > Some(0) || moves["fetched_blocks"].as_u64() > Some(0),
            "{}",
            debtor.log()
        );
        assert_eq!(recoveries(&debtor), 0, "{}", debtor.log());
    }
}

/// `disturb` strikes the one of two creditors that holds most of a running request's KV.
fn survives(layout: &[&str], disturb: impl Fn(&Node)) {
    let dir = llama();
    let cluster = name();
    let request = long_request(0, 300);
    let single = engine(dir.path(), &name(), 4096, None, &[]);
    let expected = single.stream(request.clone()).finish().text;
    let first = engine(dir.path(), &cluster, 4096, None, layout);
    let second = engine(dir.path(), &cluster, 4096, Some(&first), layout);
    // A migration could empty the chosen creditor before it is struck, or be about to fill it.
    let options = [layout, &["--min-members", "2", "--move-tokens", "0"]].concat();
    let debtor = engine(dir.path(), &cluster, OWN_TOKENS, Some(&first), &options);
    let stream = debtor.stream(request);
    stream.wait_for_events(1);
    // Up to 8 blocks of a creditor may be an empty reservation, whose loss needs no recovery.
    until("a creditor to hold KV", || lent(&first).max(lent(&second)) > 8);
    disturb([&first, &second].into_iter().max_by_key(|creditor| lent(creditor)).unwrap());
    assert_eq!(stream.finish().text, expected, "{layout:?}");
    until("the recovery to be counted", || recoveries(&debtor) > 0);
}

#[test]
fn requests_survive_the_death_of_a_rank_of_their_creditor() {
    for layout in [&LAYOUTS[0], TWO_BY_TWO] {
        survives(layout, |creditor| kill_process(*pids(creditor).last().unwrap(), Signal::KILL).unwrap());
    }
}

mod long {
    use super::*;

    #[test]
    fn requests_survive_a_rank_of_their_creditor_that_hangs() {
        survives(TWO_BY_TWO, |creditor| kill_process(pids(creditor)[2], Signal::STOP).unwrap());
    }
}

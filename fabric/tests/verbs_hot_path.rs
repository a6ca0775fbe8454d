//! Measures the cost of a post and a poll on a connected pair of verbs transports. The tests check that there are no
//! allocations and no system calls.

mod counters;
mod rig;

use counters::allocations;
use rig::{CASES, Rig};

/// Warm-up rounds before measuring, so that queues and vectors have reached their final capacity.
const WARMUP: usize = 2000;
/// Environment variable that selects the case for the child process.
#[cfg(target_arch = "x86_64")]
const CASE_VAR: &str = "DISTKV_TEST_HOT_PATH";

#[test]
fn posts_and_polls_allocate_nothing() {
    const ROUNDS: usize = 20_000;
    let mut rig = Rig::new();
    println!("{:<24}{:>12}{:>12}   allocations in {ROUNDS} rounds", "", "posts", "polls");
    for case in CASES {
        rig.run(case, WARMUP);
        let mut posts = 0;
        let mut polls = 0;
        for _ in 0..ROUNDS {
            let before = allocations();
            rig.post(case);
            let between = allocations();
            rig.deliver(case);
            rig.reap();
            posts += between - before;
            polls += allocations() - between;
        }
        println!("{:<24}{posts:>12}{polls:>12}", case.name());
        assert_eq!((posts, polls), (0, 0), "{}", case.name());
    }
    // Check that the allocation counter works.
    let before = allocations();
    drop(std::hint::black_box(vec![0u8; 100]));
    assert_eq!(allocations(), before + 1);
}

/// Runs the loop in a child process under a seccomp filter that counts and blocks system calls. The only calls allowed
/// are each transport's `epoll` check of its sockets, once per millisecond.
#[test]
#[cfg(target_arch = "x86_64")]
fn posts_and_polls_make_no_system_call() {
    for case in CASES {
        let child = std::process::Command::new(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "verbs_hot_path::child_process_without_system_calls",
                "--ignored",
                "--test-threads=1",
                "--nocapture",
            ])
            .env(CASE_VAR, case.name())
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&child.stdout).into_owned();
        let line = stdout.lines().find(|line| line.contains("epoll calls")).unwrap_or_else(|| panic!("{child:?}"));
        println!("{:<24}{line}", case.name());
        assert!(child.status.success(), "{child:?}");
        let numbers: Vec<u64> = line.split(' ').filter_map(|word| word.parse().ok()).collect();
        let [rounds, epolls, others, milliseconds] = numbers[..] else { panic!("{line}") };
        assert_eq!((rounds, others), (20_000, 0), "{line}");
        // Each of the two transports may call `epoll` once per millisecond.
        assert!(epolls <= 2 * (milliseconds + 1), "{line}");
    }
}

#[test]
#[ignore = "child process of posts_and_polls_make_no_system_call"]
#[cfg(target_arch = "x86_64")]
fn child_process_without_system_calls() {
    let name = std::env::var(CASE_VAR).expect("another test starts this one");
    let case = CASES.into_iter().find(|case| case.name() == name).expect("a known case");
    let mut rig = Rig::new();
    rig.run(case, WARMUP);
    let start = std::time::Instant::now();
    let counts = counters::forbid_system_calls();
    rig.run(case, 20_000);
    counts.report_and_exit(20_000, start.elapsed());
}

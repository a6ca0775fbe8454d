//! `distkv doctor --cluster` with ranks on this host. `tests/scenarios/doctor-cluster` has the faults of a network.

use std::process::{Command, Stdio};

use serde_json::{Value, json};

/// Starts the first `started` ranks of a job of `size`, and returns rank 0's exit code and JSON report.
pub fn job(size: u32, started: u32, configure: impl Fn(u32, &mut Command)) -> (i32, Value) {
    let folder = tempfile::tempdir().unwrap();
    let start = |rank: u32| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
        command.args(["doctor", "--cluster", "--json", "--outlier-factor", "inf", "--fabric-listen", "127.0.0.1:0"]);
        command.envs(
            [("DISTKV_RANK", rank), ("DISTKV_SIZE", size), ("DISTKV_LOCAL_SIZE", 1)].map(|(k, v)| (k, v.to_string())),
        );
        configure(rank, command.current_dir(folder.path()).stdout(Stdio::piped()));
        command.spawn().unwrap()
    };
    let ranks: Vec<_> = (0..started).map(start).collect();
    let outputs: Vec<_> = ranks.into_iter().map(|rank| rank.wait_with_output().unwrap()).collect();
    assert!(outputs[1..].iter().all(|output| output.status.success() && output.stdout.is_empty()), "{outputs:?}");
    assert_eq!(std::fs::read(folder.path().join("distkv-doctor.json")).unwrap(), outputs[0].stdout);
    (outputs[0].status.code().unwrap(), serde_json::from_slice(&outputs[0].stdout).unwrap())
}

#[test]
fn a_rank_that_never_joins_is_named() {
    let (code, report) = job(2, 1, |_, command| _ = command.args(["--timeout", "2"]));
    let missing = report["findings"].as_array().unwrap().iter().find(|found| found["ranks"] == json!([[1]])).unwrap();
    assert!(code == 1 && missing["cause"].as_str().unwrap().starts_with("did not join"), "{code}: {missing}");
}

#[test]
fn without_a_launcher_the_error_shows_how_to_start_one() {
    let output = Command::new(env!("CARGO_BIN_EXE_distkv")).args(["doctor", "--cluster"]).output().unwrap();
    assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains("mpirun -np"), "{output:?}");
}

mod long {
    use super::*;

    #[test]
    fn every_path_is_checked_and_a_rank_without_rdma_is_a_fallback() {
        let (code, report) = job(3, 3, |rank, command| {
            command.args(["--ofi-provider", if rank == 2 { "none" } else { "tcp" }]);
        });
        let paths = report["paths"].as_array().unwrap();
        let checked: Vec<_> =
            paths.iter().map(|path| format!("{}{}", path["ranks"], path["transport"].as_str().unwrap())).collect();
        assert_eq!(checked, ["[0,1]shm", "[0,1]ofi", "[0,1]tcp", "[1,2]shm", "[1,2]tcp", "[2,0]shm", "[2,0]tcp"]);
        assert!(paths.iter().all(|path| path["error"].is_null() && path["attention"].is_object()), "{paths:?}");
        let findings = report["findings"].as_array().unwrap();
        assert!(
            findings.iter().all(|found| found["kind"] == "fallback" && found["ranks"] == json!([[2]])),
            "{findings:?}"
        );
        assert!(
            findings.iter().any(|found| found["cause"].as_str().unwrap().contains("no provider `none`")),
            "{findings:?}"
        );
        assert_eq!(code, 3);
    }
}

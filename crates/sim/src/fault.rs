//! Fault schedules for the simulator, generated from a seed or read from a JSON file.

use std::time::Duration;

use distkv_error::Problem;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};

use super::network::Slot;

/// How long a stage may be silent before its instance ends; an assumption.
pub const STAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// `--drain-seconds`. It is short, so that some drains and unloads reach it.
pub const DRAIN_LIMIT: Duration = Duration::from_secs(8);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Fault {
    /// The process is killed, and a new one later starts at the same address.
    Crash {
        node: Slot,
        /// Milliseconds until the restart.
        back_ms: u64,
    },
    /// One pipeline stage is killed. Its instance ends when the connection closes, and restarts `back_ms` later.
    KillStage { node: Slot, stage: usize, back_ms: u64 },
    /// One pipeline stage stops. Its instance ends after [`STAGE_TIMEOUT`], and restarts `back_ms` later.
    HangStage { node: Slot, stage: usize, back_ms: u64 },
    /// The process is paused; incoming traffic waits until it resumes.
    Pause { node: Slot, ms: u64 },
    /// A network partition between two instances.
    Cut { a: Slot, b: Slot, ms: u64 },
    /// One instance is partitioned from all others.
    Isolate { node: Slot, ms: u64 },
    /// Each step of the node's debtors waits `reply_ms` longer for its partials.
    Slow { node: Slot, ms: u64, reply_ms: u64 },
    /// The node gossips, but nothing arrives on the connections that others have opened to it.
    Silent { node: Slot, ms: u64 },
    /// Large packets to the node are lost, as with mismatched MTUs. A connection stalls at its first write of KV or its
    /// first request.
    Lossy { node: Slot, ms: u64 },
    /// Nothing reaches the node, but all that it sends arrives.
    Deaf { node: Slot, ms: u64 },
    /// The opposite.
    Mute { node: Slot, ms: u64 },
    /// The node's loads of models and of new weights fail.
    FailLoads { node: Slot, ms: u64 },
    /// They do not end.
    HangLoads { node: Slot, ms: u64 },
    /// The files of the model with this [name](crate::config::Paths::names) do not respond.
    HangFiles { node: Slot, name: usize, ms: u64 },
    /// An operator puts a node that swaps to sleep, and wakes it.
    Sleep { node: Slot, ms: u64 },
    /// The process gets SIGTERM. A new one starts `back_ms` after it has left.
    Drain { node: Slot, back_ms: u64 },
    /// A trainer calls this node, or all at once.
    Update { node: Option<Slot>, change: Update },
    /// An operator clears the cluster's prefix cache through this instance.
    Clear { node: Slot },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Update {
    Weights,
    /// Replaces the one adapter.
    Adapter,
    Pause,
    Resume,
}

/// A fault with its start time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Timed {
    /// Milliseconds since the start of the workload.
    pub at_ms: u64,
    pub fault: Fault,
}

impl Timed {
    /// Time at which the fault ends.
    pub fn end(&self) -> Duration {
        let ms = match self.fault {
            Fault::Crash { back_ms: ms, .. }
            | Fault::KillStage { back_ms: ms, .. }
            | Fault::Pause { ms, .. }
            | Fault::Slow { ms, .. }
            | Fault::Silent { ms, .. }
            | Fault::Lossy { ms, .. }
            | Fault::FailLoads { ms, .. }
            | Fault::HangLoads { ms, .. }
            | Fault::HangFiles { ms, .. }
            | Fault::Sleep { ms, .. }
            | Fault::Deaf { ms, .. }
            | Fault::Mute { ms, .. }
            | Fault::Cut { ms, .. }
            | Fault::Isolate { ms, .. } => ms,
            Fault::HangStage { back_ms, .. } => back_ms.saturating_add(STAGE_TIMEOUT.as_millis() as u64),
            Fault::Drain { back_ms, .. } => back_ms.saturating_add(DRAIN_LIMIT.as_millis() as u64),
            Fault::Clear { .. } | Fault::Update { .. } => 0,
        };
        Duration::from_millis(self.at_ms.saturating_add(ms))
    }

    /// The instances that the fault refers to.
    pub fn nodes(&self) -> Vec<Slot> {
        match self.fault {
            Fault::Crash { node, .. }
            | Fault::KillStage { node, .. }
            | Fault::HangStage { node, .. }
            | Fault::Pause { node, .. }
            | Fault::Slow { node, .. }
            | Fault::Silent { node, .. }
            | Fault::Lossy { node, .. }
            | Fault::FailLoads { node, .. }
            | Fault::HangLoads { node, .. }
            | Fault::HangFiles { node, .. }
            | Fault::Sleep { node, .. }
            | Fault::Drain { node, .. }
            | Fault::Deaf { node, .. }
            | Fault::Mute { node, .. }
            | Fault::Isolate { node, .. }
            | Fault::Clear { node } => vec![node],
            Fault::Cut { a, b, .. } => vec![a, b],
            Fault::Update { node, .. } => node.into_iter().collect(),
        }
    }
}

/// Parses a fault file: `[{"at_ms": 5000, "fault": {"crash": {"node": 1, "back_ms": 3000}}}, …]`.
pub fn read(text: &str, instances: usize, stages: usize) -> Result<Vec<Timed>, Problem> {
    let faults: Vec<Timed> = serde_json::from_str(text).map_err(|error| Problem(error.to_string()))?;
    for timed in &faults {
        if let Some(node) = timed.nodes().into_iter().find(|node| *node >= instances) {
            return Err(Problem(format!(
                "fault refers to node {node}, outside the range of {instances} instances (numbered from 0)"
            )));
        }
        if let Fault::KillStage { stage, .. } | Fault::HangStage { stage, .. } = timed.fault
            && stage >= stages
        {
            return Err(Problem(format!(
                "fault refers to stage {stage}, outside the range of {stages} stages (numbered from 0)"
            )));
        }
    }
    Ok(faults)
}

/// Generates random faults within `span`: two, plus one per four seconds. Their durations fall on both sides of the
/// cluster's timeouts.
pub fn random_faults(rng: &mut ChaCha8Rng, instances: usize, stages: usize, span: Duration) -> Vec<Timed> {
    let count = 2 + span.as_secs() / 4;
    let mut faults: Vec<_> = (0..count).map(|_| random_fault(rng, instances, stages, span)).collect();
    faults.sort_by_key(|timed| timed.at_ms);
    faults
}

/// Generates two faults within `span` that leave a creditor alive, but slow, silent or lossy.
pub fn random_impairments(rng: &mut ChaCha8Rng, instances: usize, span: Duration) -> [Timed; 2] {
    [(); 2].map(|()| {
        let node = rng.random_range(0..instances);
        let ms = rng.random_range(500..20_000);
        let fault = match rng.random_range(0..3) {
            0 => Fault::Slow { node, ms, reply_ms: rng.random_range(20..900) },
            1 => Fault::Silent { node, ms },
            _ => Fault::Lossy { node, ms },
        };
        Timed { at_ms: rng.random_range(0..=span.as_millis() as u64), fault }
    })
}

fn random_fault(rng: &mut ChaCha8Rng, instances: usize, stages: usize, span: Duration) -> Timed {
    let at_ms = rng.random_range(0..=span.as_millis() as u64);
    let node = rng.random_range(0..instances);
    let ms = match rng.random_range(0..3) {
        0 => rng.random_range(5..300),
        1 => rng.random_range(300..3000),
        _ => rng.random_range(3000..15_000),
    };
    let fault = match rng.random_range(0..10) {
        0 if stages > 1 => Fault::KillStage { node, stage: rng.random_range(0..stages), back_ms: ms },
        1 | 3 if stages > 1 => Fault::HangStage { node, stage: rng.random_range(0..stages), back_ms: ms },
        0..3 => Fault::Crash { node, back_ms: ms },
        3..6 => Fault::Pause { node, ms },
        6..9 if instances > 1 => Fault::Cut { a: node, b: (node + rng.random_range(1..instances)) % instances, ms },
        _ => Fault::Isolate { node, ms },
    };
    Timed { at_ms, fault }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn fault_file_round_trips_and_reports_errors() {
        let faults = random_faults(&mut ChaCha8Rng::seed_from_u64(3), 4, 2, Duration::from_secs(60));
        let text = serde_json::to_string(&faults).unwrap();
        assert_eq!(read(&text, 4, 2).unwrap(), faults);
        assert!(read(&text, 1, 2).unwrap_err().to_string().contains("of 1 instances"));
        assert!(read(r#"[{"at_ms": 1, "fault": {"flood": {}}}]"#, 4, 1).unwrap_err().to_string().contains("flood"));
        let hang = r#"[{"at_ms": 1, "fault": {"hang_stage": {"node": 0, "stage": 2, "back_ms": 1}}}]"#;
        assert!(read(hang, 4, 3).is_ok() && read(hang, 4, 2).unwrap_err().to_string().contains("of 2 stages"));
    }
}

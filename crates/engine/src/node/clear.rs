//! Clears the prefix cache of the whole cluster.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant, SystemTime};

use distkv_cluster::control::directory::Directory;
use distkv_kv::rblock::InstanceId;

use super::control_loop::{NodeCommand, NodeLink};
use crate::transfer::disk::DiskConfig;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Clears the disk tier and records the time of the request, given in ms since the Unix epoch. It may block, and returns
/// false if the earlier KV could still be used.
pub(super) type ClearDisk = Arc<dyn Fn(u64) -> bool + Send + Sync>;

/// The outcome of a request to clear the cache.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClearReport {
    /// Number of instances, including this one, that have cleared all their tiers.
    pub cleared: usize,
    /// Live instances that had not confirmed in time. They still clear their cache when the request reaches them.
    pub pending: Vec<InstanceId>,
}

pub(super) fn clear(link: &NodeLink, directory: &Directory, timeout: Duration) -> ClearReport {
    let start = Instant::now();
    let now_ms = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64);
    let (reply, chosen) = mpsc::channel();
    link.send(NodeCommand::ClearCache { now_ms, reply });
    let Ok(at_ms) = chosen.recv_timeout(timeout) else { return report(directory, None) };
    loop {
        let report = report(directory, Some(at_ms));
        if report.pending.is_empty() || start.elapsed() >= timeout {
            return report;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// `at_ms` is `None` if the control loop has not accepted the request.
fn report(directory: &Directory, at_ms: Option<u64>) -> ClearReport {
    let contents = directory.read();
    let mut report = ClearReport::default();
    report.pending.extend(contents.ledger.get(contents.own).is_none().then_some(contents.own));
    for row in contents.ledger.rows() {
        match at_ms {
            Some(at_ms) if row.cleared_at >= at_ms => report.cleared += 1,
            _ => report.pending.push(row.instance),
        }
    }
    report
}

/// Starts the thread that runs `clear` for each time sent to it, and reports back to the control loop. The thread ends
/// when the sender is dropped.
pub(super) fn start_disk_clearer(clear: ClearDisk, link: NodeLink) -> std::io::Result<mpsc::Sender<u64>> {
    let (requests, inbox) = mpsc::channel();
    std::thread::Builder::new().name("clear-disk".into()).spawn(move || {
        for at_ms in inbox {
            if clear(at_ms) {
                link.send(NodeCommand::DiskCleared { at_ms });
            }
        }
    })?;
    Ok(requests)
}

/// Clears a disk tier that no instance of the node has open.
pub(super) fn unused_disk(disk: DiskConfig) -> ClearDisk {
    let failed = |error: &_| tracing::error!(%error, "cannot clear the disk cache");
    Arc::new(move |at_ms| disk.clear(at_ms).inspect_err(failed).is_ok())
}

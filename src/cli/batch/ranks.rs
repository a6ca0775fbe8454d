//! How the ranks of a job end together. The others run the requests that rank 0 forwards until the ledger shows it
//! draining; rank 0 stays in the cluster until they are draining too, so that none misses it.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use distkv_cluster::control::message::Service;
use distkv_engine::node::ClusterView;
use distkv_node::lifecycle::{Duty, ProcessRole};
use distkv_server::ServingNode;
use distkv_support::log::status_line;

use super::Args;

/// How long rank 0 may be missing from the ledger, or wait for the others. A node that was wrongly declared dead rejoins
/// well within this time.
const RANK_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs a rank other than 0. It fails only if it loses rank 0 or its device, so rank 0 determines the job's exit code.
pub fn follow(args: &Args, role: &mut ProcessRole, rank: u32) -> anyhow::Result<ExitCode> {
    let runtime = distkv_node::lifecycle::runtime(2).build().context("cannot start the server's threads")?;
    let mut serving = ServingNode::start(std::slice::from_ref(&args.node), &runtime, role, Duty::BatchRunner)?;
    let view = serving.running.control.view().clone();
    let advice = serving.running.control.key_advice().to_owned();
    let outcome = runtime.block_on(serving.running.run(wait_for_end(&view, args.wait_limit(), &advice)))?;
    status_line(format_args!("rank {rank} generated {} tokens", serving.state.stats().generated_tokens));
    serving.stop(&runtime, async {})?;
    outcome.unwrap_or(Ok(())).map(|()| ExitCode::SUCCESS)
}

/// Resolves when rank 0 drains. Fails if it does not join within `wait_limit`, or disappears.
async fn wait_for_end(view: &ClusterView, wait_limit: Duration, key_advice: &str) -> anyhow::Result<()> {
    let mut leader = None;
    let mut seen = Instant::now();
    loop {
        let service = view.read(|_, ledger| {
            // Nodes from outside the job have rank 0 too, but they join later.
            leader = leader.or_else(|| Some(ledger.rows().find(|row| row.profile.rank == 0)?.instance));
            Some(ledger.get(leader?)?.service)
        });
        match (service, leader) {
            (Some(Service::Draining), _) => return Ok(()),
            (Some(Service::Serving), _) => seen = Instant::now(),
            (None, Some(_)) => ensure!(seen.elapsed() < RANK_TIMEOUT.min(wait_limit), "rank 0 has died"),
            (None, None) => {
                ensure!(
                    seen.elapsed() < wait_limit,
                    "rank 0 has not joined within --wait-seconds {}; {key_advice}",
                    wait_limit.as_secs()
                )
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Resolves on rank 0 once no other rank is serving.
pub async fn wait_until_followed(view: &ClusterView) {
    let deadline = Instant::now() + RANK_TIMEOUT;
    let serving =
        || view.read(|_, ledger| ledger.rows().any(|row| row.profile.rank > 0 && row.service == Service::Serving));
    while serving() && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

//! Lets the ranks of a job on several hosts find each other before they load, so that they can
//! [divide the reading](distkv_engine::node::weights). Ranks with tensor or pipeline parallelism do that while their
//! instances form.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use distkv_command::join::Bootstrap;
use distkv_command::rendezvous;
use distkv_command::serve::ServeOptions;
use distkv_engine::node::parallel;
use distkv_engine::node::rank::Rank;
use distkv_engine::node::weights::{self, Loaders};
use distkv_engine::parallel::formation::{Coordinator, Member, introduce};
use distkv_model::share::Layout;

use super::formation::{JOIN_TIMEOUT, meeting_config};

/// How long the ranks wait for each other. One that comes later, or is restarted alone, reads the weights itself.
const MEETING_TIMEOUT: Duration = Duration::from_secs(10);

/// Afterwards `bootstrap` serves to join the cluster, whether the ranks have met or not.
pub fn meet(options: &ServeOptions, rank: &Rank, bootstrap: &mut Bootstrap) -> Option<Loaders> {
    if rank.size == 1 || rank.is_single_host() || !options.join.join.is_empty() {
        return None;
    }
    bootstrap.patience = Some((rank.size as usize - 1, JOIN_TIMEOUT));
    try_to_meet(options, rank, bootstrap).unwrap_or_else(|error| {
        tracing::warn!(reason = format!("{error:#}"), "this rank has not met the others, and reads the weights itself");
        None
    })
}

fn try_to_meet(options: &ServeOptions, rank: &Rank, bootstrap: &mut Bootstrap) -> Result<Option<Loaders>> {
    let config = meeting_config(options, rank, bootstrap.listen)?;
    let listeners = if options.no_model || options.is_one_of_several { Vec::new() } else { weights::listen(&config)? };
    let loader = listeners.iter().map(|transport| transport.address().0).collect();
    let member = Member { loader, ..parallel::member(rank, Layout::SINGLE) };
    let transport = rendezvous::bind(&config)?;
    let assignment = if rank.rank > 0 {
        let address = rendezvous::find_coordinator(&config, bootstrap, MEETING_TIMEOUT / 2)?;
        let assignment =
            introduce(transport, &address, &member, 2 * MEETING_TIMEOUT).map_err(|error| anyhow!(error))?;
        if let Some(seed) = assignment.seed {
            bootstrap.follow_seed(rank, seed);
        }
        assignment
    } else {
        let (mut coordinator, deadline) =
            (Coordinator::new(transport, member, rank.size as usize), Instant::now() + MEETING_TIMEOUT);
        let address = coordinator.address();
        let is_over = || Ok(coordinator.admit() || Instant::now() > deadline);
        let seed: SocketAddr =
            rendezvous::announce(&config, bootstrap, &address, 2 * MEETING_TIMEOUT, is_over)?.context("timed out")?;
        bootstrap.follow_seed(rank, seed);
        coordinator.assign(Some(seed)).map_err(|error| anyhow!(error))?
    };
    if assignment.instances == rank.size as usize {
        // All have the cluster key, so one that is late only takes long to load.
        bootstrap.patience = None;
    } else if rank.rank == 0 {
        tracing::warn!(ranks = assignment.instances, "only some ranks have started in time to divide the weights");
    }
    Ok(Loaders::new(listeners, assignment.loaders, rank.rank))
}

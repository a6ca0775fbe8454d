//! Runs a rank other than the leader of its instance.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use distkv_command::join::Bootstrap;
use distkv_command::serve::{ServeOptions, rank_parts};
use distkv_command::signals::Signals;
use distkv_engine::node::host::Launcher;
use distkv_engine::node::parallel;
use distkv_engine::node::weights::Loaders;
use distkv_engine::parallel::Ending;
use tokio::runtime::Runtime;

use super::formation::Formation;
use super::regroup::{self, AgreedLoad, NodeRanks};
use super::{list, load};
use crate::setup::{self, parts};

/// How long the process waits for a computation that is in progress when the instance ends.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A follower's handlers of signals.
pub struct Listening {
    runtime: Runtime,
    signals: Signals,
}

impl Listening {
    pub fn start() -> anyhow::Result<Self> {
        let runtime = super::runtime(1).build().context("cannot start a thread")?;
        let signals = runtime.block_on(async { Signals::watch(Launcher::find()) })?;
        Ok(Self { runtime, signals })
    }
}

/// Returns when the instance has ended. A signal asks the leader to drain the instance.
pub fn run(
    models: Arc<[ServeOptions]>,
    formation: Formation,
    bootstrap: Bootstrap,
    mut loaders: Option<Loaders>,
    listening: Option<Listening>,
) -> anyhow::Result<ExitCode> {
    let Listening { runtime, mut signals } = listening.map_or_else(Listening::start, Ok)?;
    let Formation { rank, group, config, is_self_launched } = formation;
    let watch = group.watch().clone();
    let (sender, finished) = std::sync::mpsc::channel::<()>();
    // The leader reads the list of models again, and sends it with each load.
    let _ignored = runtime.block_on(async { list::watch(&models[0]) })?;
    let compute = move || {
        let _dropped_last = sender;
        let mut prepare = |order: AgreedLoad| {
            let options = order.options(&models)?;
            let mut config = parts::node_config(&options, Some(&rank), &bootstrap, (None, ""))?;
            let files = setup::open(&options)?;
            let mut parts = parts::model_parts(&options, Some(&rank), (&files, order.host_tiers), &mut config)?;
            load::share_reading(&mut parts, loaders.take(), &files)?;
            parts.progress = Box::new(drop);
            anyhow::Ok((options, config, parts))
        };
        // Every error ends the ranks' watch.
        let ranks = NodeRanks::new(group, config, rank.clone(), &models[0]);
        while let Ok((order, group)) = ranks.follow() {
            match group.map(|group| (prepare(order), group)) {
                Ok((Ok((options, config, parts)), group)) => {
                    drop(parallel::follower(&config, parts, rank_parts(&options, group)))
                }
                Ok((Err(error), group)) => drop((group.watch().fail(distkv_support::error_line(&error)), group)),
                // The leader's load fails too, and it reports why.
                Err(_) => {}
            }
            if models[0].can_unload() {
                drop(regroup::release(Some(&ranks)));
            }
        }
    };
    std::thread::Builder::new().name("engine".into()).spawn(compute).context("cannot start a thread")?;
    let ending = runtime.block_on(async {
        tokio::select! {
            _ = signals.first() => watch.request_drain(),
            _ = watch.ended() => {}
        }
        watch.ended().await
    });
    let _ = finished.recv_timeout(EXIT_TIMEOUT);
    match ending {
        Ending::Stopped => Ok(ExitCode::SUCCESS),
        // The leader prints the reason.
        Ending::Failed(_) if is_self_launched => Ok(ExitCode::FAILURE),
        Ending::Failed(reason) => anyhow::bail!("exiting because {reason}"),
    }
}

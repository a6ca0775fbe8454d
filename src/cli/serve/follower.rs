//! Runs a rank other than the leader of its instance.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use distkv_command::signals::Signals;
use distkv_engine::node::host::Launcher;
use distkv_engine::node::parallel;
use distkv_engine::parallel::{Ending, Group};

use super::instance::{Instance, rank_parts};
use super::regroup::{self, Ranks};
use super::{Args, assemble, relist};

/// How long the process waits for a computation that is in progress when the instance ends.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns when the instance has ended. A signal asks the leader to drain the instance.
pub fn run(models: Arc<[Args]>, instance: Instance) -> anyhow::Result<ExitCode> {
    let runtime = super::runtime(1).build().context("cannot start a thread")?;
    let config = Ranks::config(&models[0], &instance);
    let Instance { rank, group, mut loaders, bootstrap, is_self_launched, .. } = instance;
    let (watch, (sender, finished)) = (group.watch().clone(), std::sync::mpsc::channel::<()>());
    let mut signals = runtime.block_on(async { Signals::watch(Launcher::find()) })?;
    // The leader reads the list of models again, and sends it with each load.
    let _ignored = runtime.block_on(async { relist::watch(&models[0]) })?;
    let compute = move || {
        let _dropped_last = sender;
        let mut follow = |args: &Args, host_tiers, group: Group| {
            let mut parts = || {
                let mut config = assemble::node_config(args, Some(&rank), &bootstrap, (None, ""))?;
                config.host_tier = assemble::host_tier_config(args, 1);
                let files = (&args.tower.open(&args.model)?, host_tiers);
                anyhow::Ok((config, assemble::model_parts(args, Some(&rank), files, loaders.take())?))
            };
            match parts() {
                Ok((config, mut model)) => {
                    model.progress = Box::new(drop);
                    drop(parallel::follower(&config, model, rank_parts(args, group)));
                }
                Err(error) => drop((group.watch().fail(distkv_support::error_line(&error)), group)),
            }
        };
        if !models[0].can_unload() {
            return follow(&models[0], 1, group);
        }
        // Every error ends the ranks' watch.
        let ranks = Ranks::new(group, config);
        while let Ok((load, group)) = ranks.follow() {
            match load.args(&models) {
                Ok(args) => follow(&args, load.host_tiers, group),
                Err(error) => drop((group.watch().fail(distkv_support::error_line(&error)), group)),
            }
            drop(regroup::release(Some(&ranks)));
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

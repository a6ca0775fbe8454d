//! Runs a started node: readiness, serving HTTP, and graceful shutdown on a signal.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::{Args, assemble::Assembled, state::state};
use crate::{args::options::Bytes, log::status_line, node::host::Launcher, server::Listener};

/// Signals this soon after the first count as the same signal: a launcher and the terminal may both send one.
const SIGNAL_DEBOUNCE: Duration = Duration::from_millis(300);

pub fn serve(args: &Args, runtime: &Runtime, listener: Listener, http: &str, parts: Assembled) -> anyhow::Result<()> {
    let Assembled { node, files, bootstrap, launcher, min_members } = parts;
    let ready = Arc::new(AtomicBool::new(false));
    // Install the handlers before announcing the node.
    let signals = runtime.block_on(async { Signals::watch() }).context("cannot install signal handlers")?;
    let state = state(args, files, &node, ready.clone())?;
    status_line(format_args!(
        "instance {} on {}; {http} fabric {}",
        node.instance(),
        node.describe(),
        node.control_address()
    ));
    if let Some(pages) = node.pages() {
        status_line(format_args!("KV memory of {} on {pages}", node.instance()));
    }
    if let Some(memory) = node.host_pool().and_then(|pool| pool.on_host()) {
        let (id, size) = (node.instance().host_tier(), Bytes(memory.len()));
        status_line(format_args!("KV memory of {id} (host tier, {size}) on {}", memory.pages()));
    }
    let (drain, lost) = (node.drainer(), node.lost());
    let (own, join) = (node.control_address().to_string(), node.joiner());
    let (view, draining) = (node.view().clone(), Arc::new(OnceLock::new()));
    runtime.block_on(async {
        let announce = async {
            bootstrap.wait_for_members(&view, &own, min_members, join).await?;
            node.wait_for_lendable_memory().await;
            ready.store(true, Ordering::Release);
            status_line(format_args!("ready"));
            std::future::pending::<anyhow::Result<()>>().await
        };
        // Once draining starts, debtors migrate their blocks away while this node's requests finish.
        let (ending, began) = (lost.clone(), draining.clone());
        let terminated = async move {
            // On device loss, the engine has already logged the cause and failed its requests.
            tokio::select! {
                () = signals.first() => {}
                () = orphaned(launcher) => {}
                _ = ending.wait() => {}
            }
            status_line(format_args!("draining"));
            began.get_or_init(Instant::now);
            drain();
        };
        tokio::select! {
            result = crate::server::serve(listener, state, terminated) => result.context("the HTTP server failed"),
            failed = announce => failed,
        }
    })?;
    let began = draining.get().copied().unwrap_or_else(Instant::now);
    node.shut_down(began + Duration::from_secs(args.drain_seconds.into()));
    // Exit with an error so that a supervisor restarts the node.
    lost.reason().map_or(Ok(()), |reason| bail!("exiting because {reason}"))
}

/// Handlers for SIGTERM and SIGINT. Once they are installed, neither signal kills the process by itself.
struct Signals(Signal, Signal);

impl Signals {
    fn watch() -> std::io::Result<Self> {
        Ok(Self(signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?))
    }

    async fn next(&mut self) -> SignalKind {
        tokio::select! {
            _ = self.0.recv() => SignalKind::terminate(),
            _ = self.1.recv() => SignalKind::interrupt(),
        }
    }

    /// Resolves on the first signal. A second signal exits the process immediately.
    async fn first(mut self) {
        self.next().await;
        let first = Instant::now();
        tokio::spawn(async move {
            loop {
                let signal = self.next().await;
                if first.elapsed() > SIGNAL_DEBOUNCE {
                    status_line(format_args!("second signal received; exiting immediately"));
                    std::process::exit(128 + signal.as_raw_value());
                }
            }
        });
    }
}

/// Resolves when this rank's launcher has died, after which nothing else would stop the rank.
async fn orphaned(launcher: Option<Launcher>) {
    let Some(launcher) = launcher else { return std::future::pending().await };
    while launcher.is_alive() {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    tracing::warn!(launcher = launcher.name, pid = launcher.pid, "this rank's launcher has died; shutting down");
}

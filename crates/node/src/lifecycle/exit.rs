//! Ends a process whose work cannot be interrupted.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use distkv_command::signals::{self, exit_code};
use distkv_engine::parallel::{Ending, Watch};
use distkv_engine::watchdog;
use distkv_support::log::status_line;
use rustix::process::{Signal, getpid, kill_process};
use tokio::signal::unix::SignalKind;
use tokio::task::JoinHandle;

/// How long a leader that is loading has to notice by itself that its instance has ended.
const LOAD_ABORT_DELAY: Duration = Duration::from_secs(1);
/// How long a leader has to exit after its instance has failed. Its engine never ends if its own device hangs.
pub const EXIT_DELAY: Duration = Duration::from_secs(5);
/// The time for a last message to the other ranks.
const FAREWELL: Duration = Duration::from_millis(200);
/// How long after the drain limit a node that was told to stop may still take. It then exits, whatever it is stuck in.
const STOP_DELAY: Duration = Duration::from_secs(5);

/// While a leader has it, the process ends if its instance fails, or if any rank gets a signal.
pub struct StartGuard {
    task: JoinHandle<()>,
    /// Locked from a signal on, so that the start does not report the failure which that causes.
    ending: Arc<Mutex<()>>,
}

impl StartGuard {
    /// Call it in a runtime.
    pub fn new(ranks: Watch) -> anyhow::Result<Self> {
        let mut handlers = signals::install()?;
        let ending = Arc::new(Mutex::new(()));
        let shared = ending.clone();
        let task = tokio::spawn(async move {
            let signal = tokio::select! {
                biased;
                signal = signals::next(&mut handlers) => signal,
                () = ranks.drain_requested() => SignalKind::terminate(),
                () = exit_if_failed(ranks.clone(), LOAD_ABORT_DELAY) => return,
            };
            let _ending = shared.lock();
            // The other ranks would take the loss of their leader for a fault.
            ranks.stop();
            std::thread::sleep(FAREWELL);
            std::process::exit(exit_code(signal).into())
        });
        Ok(Self { task, ending })
    }
}

impl Drop for StartGuard {
    fn drop(&mut self) {
        let _not_ending = self.ending.lock();
        self.task.abort();
    }
}

/// Ends the process if it outlives a failure of its instance by `delay`. Neither loading nor a step can be interrupted.
pub async fn exit_if_failed(ranks: Watch, delay: Duration) {
    if let Ending::Failed(reason) = ranks.ended().await {
        tokio::time::sleep(delay).await;
        status_line(format_args!("exiting because {reason}"));
        std::process::exit(1);
    }
}

/// Ends the process with an error if it outlives the drain, from a thread that waits for nothing else.
pub fn limit_shutdown(drain_limit: Duration) {
    let delay = drain_limit + STOP_DELAY;
    let start = |name: &str, delay, end: fn()| {
        let thread = std::thread::Builder::new().name(name.into()).spawn(move || (std::thread::sleep(delay), end()));
        if let Err(error) = thread {
            tracing::warn!(%error, "cannot limit the time of the shutdown");
        }
    };
    start("exit", delay, || {
        let cause = watchdog::stalled().unwrap_or_else(|| "the shutdown has not ended within --drain-seconds".into());
        status_line(format_args!("exiting because {cause}"));
        std::process::exit(1)
    });
    // The log, or a driver's exit handler, may hang too.
    start("kill", delay + Duration::from_secs(2), || _ = kill_process(getpid(), Signal::KILL));
}

//! Ends a process whose work cannot be interrupted.

use std::time::Duration;

use distkv_command::signals::exit_code;
use distkv_engine::parallel::{Ending, Watch};
use distkv_engine::watchdog;
use distkv_support::log::status_line;
use rustix::process::{Signal, getpid, kill_process};
use tokio::signal::unix::SignalKind;

/// How long a leader that is loading has to notice by itself that its instance has ended.
const LOAD_ABORT_DELAY: Duration = Duration::from_secs(1);
/// How long a leader has to exit after its instance has failed. Its engine never ends if its own device hangs.
pub const EXIT_DELAY: Duration = Duration::from_secs(5);
/// How long after the drain limit a node that was told to stop may still take. It then exits, whatever it is stuck in.
const STOP_DELAY: Duration = Duration::from_secs(5);

/// For a leader that is loading. Ends the process if its instance fails, or if another rank gets a signal.
pub async fn guard_start(ranks: Watch) {
    tokio::select! {
        biased;
        () = ranks.drain_requested() => end_start(),
        () = exit_if_failed(ranks.clone(), LOAD_ABORT_DELAY) => {}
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

/// Ends a leader that is starting, because another rank has got a signal. It ends as its own SIGTERM would end it.
pub fn end_start() -> ! {
    _ = kill_process(getpid(), Signal::TERM);
    // The first process of a container ignores that.
    std::process::exit(exit_code(SignalKind::terminate()).into())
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

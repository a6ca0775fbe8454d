//! The threads of the server, and those for work that may block for long.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::{Result, anyhow};
use tokio::sync::oneshot;

/// The stack of a thread that loads a model is as large as the main thread's.
const STACK_BYTES: usize = 8 << 20;

pub fn runtime(threads: usize) -> tokio::runtime::Builder {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(threads).thread_name("server").enable_all();
    builder
}

/// A thread of its own keeps the core affinity and the buffers of one load from the next.
pub fn on_thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> oneshot::Receiver<Result<T>> {
    let (sender, receiver) = oneshot::channel();
    let thread = std::thread::Builder::new().name(name.into()).stack_size(STACK_BYTES);
    if let Err(error) = thread.spawn(move || drop(sender.send(work()))) {
        tracing::error!(%error, "cannot start a thread");
    }
    receiver
}

pub async fn outcome<T>(result: oneshot::Receiver<Result<T>>) -> Result<T> {
    result.await.map_err(|_| anyhow!("a thread has panicked or could not start"))?
}

/// Returns `None` if `work` takes longer than `limit`. Its thread is then left behind.
pub fn within<T: Send + 'static>(
    limit: Duration,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<Option<T>> {
    let (running, ended) = channel::<()>();
    let result = on_thread("files", move || {
        let _running = running;
        work()
    });
    match ended.recv_timeout(limit) {
        Err(RecvTimeoutError::Timeout) => Ok(None),
        _ => result.blocking_recv().map_err(|_| anyhow!("a thread has panicked or could not start"))?.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_that_hangs_is_given_up() {
        let (_open, never) = channel::<()>();
        assert_eq!(within(Duration::from_millis(10), move || Ok(never.recv()?)).unwrap(), None);
        assert_eq!(within(Duration::from_secs(60), || Ok(1)).unwrap(), Some(1));
        assert!(within::<()>(Duration::from_secs(60), || Err(anyhow!("no such file"))).is_err());
    }
}

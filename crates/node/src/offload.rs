//! Keeps work that grows with a request's size off the threads that carry tokens.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::runtime::{Handle, RuntimeFlavor};

use crate::error::NodeError;

/// Work on fewer bytes than this takes less time than handing it over.
pub const MAX_INLINE_BYTES: usize = 64 << 10;

/// Runs `work` on the blocking pool. It runs to its end even if the future is dropped.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, NodeError> + Send + 'static,
) -> Result<T, NodeError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => Err(NodeError::Internal(format!("request preprocessing failed: {error}"))),
    }
}

/// Tells work whether anybody still waits for its result.
#[derive(Clone, Default)]
pub struct ClientWatch {
    pub has_gone: Arc<AtomicBool>,
}

impl ClientWatch {
    pub fn pass(&self) -> Result<(), NodeError> {
        if self.has_gone.load(Ordering::Relaxed) { Err(NodeError::Abandoned) } else { Ok(()) }
    }

    /// The client counts as gone once the guard is dropped.
    pub fn guard(&self) -> impl Drop + use<> {
        struct Guard(Arc<AtomicBool>);
        impl Drop for Guard {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        Guard(self.has_gone.clone())
    }
}

/// Like [`blocking`], for work that only serves the client. Once the future is dropped, the work does not begin, or ends
/// at its next checkpoint.
pub async fn for_client<T: Send + 'static>(
    work: impl FnOnce(&ClientWatch) -> Result<T, NodeError> + Send + 'static,
) -> Result<T, NodeError> {
    let checkpoint = ClientWatch::default();
    let _waiting = checkpoint.guard();
    blocking(move || checkpoint.pass().and_then(|()| work(&checkpoint))).await
}

/// Runs `work` on this thread. If it handles many `bytes`, another thread takes over this one's tasks meanwhile.
pub fn aside<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    let has_workers = || Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::MultiThread);
    if bytes > MAX_INLINE_BYTES && has_workers() { tokio::task::block_in_place(work) } else { work() }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn work_ends_at_a_checkpoint_once_its_client_has_gone() {
        let (report, reports) = channel();
        let (resume, resumed) = channel::<()>();
        let mut work = Box::pin(for_client(move |checkpoint| {
            report.send(checkpoint.pass().is_ok()).unwrap();
            _ = resumed.recv();
            report.send(checkpoint.pass().is_ok()).unwrap();
            Ok(())
        }));
        assert!((&mut work).now_or_never().is_none() && reports.recv().unwrap());
        drop((work, resume));
        assert!(!reports.recv().unwrap());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_beside_large_work() {
        let (sender, receiver) = channel();
        let large = tokio::spawn(async move {
            tokio::spawn(async move { sender.send(()) });
            aside(MAX_INLINE_BYTES + 1, move || receiver.recv())
        });
        large.await.unwrap().unwrap();
    }
}

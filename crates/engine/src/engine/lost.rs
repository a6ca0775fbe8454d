//! The signal that an engine has ended by itself, because its device was lost or its thread has panicked.

use std::sync::Arc;

use tokio::sync::watch;

/// Clones share the signal.
#[derive(Clone, Debug, Default)]
pub struct Lost {
    sender: watch::Sender<Option<Arc<str>>>,
}

impl Lost {
    /// Raises the signal. Only the first reason is kept.
    pub(super) fn set(&self, reason: &str) {
        self.sender.send_if_modified(|known| {
            let is_first = known.is_none();
            known.get_or_insert_with(|| reason.into());
            is_first
        });
    }

    /// Returns a guard that raises the signal if a panic drops it. A node must not outlive its engine's thread.
    pub(super) fn on_panic(&self) -> impl Drop + use<> {
        struct Guard(Lost);
        impl Drop for Guard {
            fn drop(&mut self) {
                if std::thread::panicking() {
                    self.0.set("the engine's thread has panicked");
                }
            }
        }
        Guard(self.clone())
    }

    pub fn reason(&self) -> Option<Arc<str>> {
        self.sender.borrow().clone()
    }

    /// Resolves to the reason once the signal is raised.
    pub async fn wait(&self) -> Arc<str> {
        let mut receiver = self.sender.subscribe();
        // The sender lives as long as `self`, so this cannot fail.
        match receiver.wait_for(Option::is_some).await.map(|reason| reason.clone()) {
            Ok(Some(reason)) => reason,
            _ => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_panic_raises_the_signal() {
        let lost = Lost::default();
        drop(lost.on_panic());
        assert_eq!(lost.reason(), None);
        let guard = lost.on_panic();
        let thread = std::thread::spawn(move || {
            let _guard = guard;
            panic!("on purpose");
        });
        assert!(thread.join().is_err() && lost.reason().is_some());
    }
}

//! Notices a thread that hangs. The watchdog has a thread of its own, which waits for nothing else.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError, Weak};
use std::time::Duration;

use distkv_compute::progress::{self, Progress};

/// Why [`read_files`] has no result.
#[derive(Debug, thiserror::Error)]
pub enum StalledRead {
    #[error("{0} earlier reads still wait for the file system")]
    Backlog(usize),
    #[error("the file system has not responded for {} s", READ_TIMEOUT.as_secs())]
    Timeout,
    #[error("reading the files has panicked")]
    Panicked,
    #[error(transparent)]
    NoThread(#[from] std::io::Error),
}

/// Work that makes no [progress] for this long hangs.
pub const STALL_AFTER: Duration = Duration::from_secs(60);
/// The time that [`read_files`] waits.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The most threads that [`read_files`] leaves behind in a file system that hangs.
const MAX_BLOCKED_READS: usize = 64;
const INTERVAL: Duration = Duration::from_millis(500);

static THREADS: Mutex<Vec<Weak<Watched>>> = Mutex::new(Vec::new());

thread_local! {
    static OWN: Arc<Watched> = Watched::register();
}

struct Watched {
    progress: Progress,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    work: Option<&'static str>,
    /// The latest count of the progress, and for how long it has stayed the same.
    count: u64,
    still: Duration,
}

impl Watched {
    fn register() -> Arc<Self> {
        static START: Once = Once::new();
        START.call_once(|| {
            if let Err(error) = std::thread::Builder::new().name("watchdog".into()).spawn(watch) {
                tracing::error!(%error, "cannot start the watchdog, so /health will not show a hang");
            }
        });
        let own = Arc::new(Self { progress: Progress::of_this_thread(), state: Mutex::default() });
        lock(&THREADS).push(Arc::downgrade(&own));
        own
    }

    /// Counts one more interval, however long it really was: a process that was stopped has not been working.
    fn tick(&self) {
        let mut state = lock(&self.state);
        let count = self.progress.count();
        let before = state.still;
        let is_still = std::mem::replace(&mut state.count, count) == count && state.work.is_some();
        state.still = if is_still { before + INTERVAL } else { Duration::ZERO };
        // The log may be what blocks, so it is written without the lock.
        let work = state.work;
        let is_stalled = state.still >= STALL_AFTER;
        drop(state);
        match (before >= STALL_AFTER, is_stalled) {
            (false, true) => tracing::error!(work, "this node hangs, and /health fails; restart it"),
            (true, false) => tracing::warn!("this node no longer hangs"),
            _ => {}
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn threads() -> Vec<Arc<Watched>> {
    let mut all = lock(&THREADS);
    all.retain(|thread| thread.strong_count() > 0);
    all.iter().filter_map(Weak::upgrade).collect()
}

fn watch() {
    loop {
        std::thread::sleep(INTERVAL);
        threads().iter().for_each(|thread| thread.tick());
    }
}

/// Watches the calling thread until the guard is dropped. `work` completes "… has made no progress".
pub fn watching(work: &'static str) -> impl Drop {
    struct Guard(Option<&'static str>);
    impl Drop for Guard {
        fn drop(&mut self) {
            switch(self.0);
        }
    }
    Guard(switch(Some(work)))
}

fn switch(work: Option<&'static str>) -> Option<&'static str> {
    progress::note();
    OWN.with(|own| std::mem::replace(&mut lock(&own.state).work, work))
}

/// Describes the work of this process that hangs, if any does.
pub fn stalled() -> Option<String> {
    threads().iter().find_map(|thread| match *lock(&thread.state) {
        State { work: Some(work), still, .. } if still >= STALL_AFTER => {
            Some(format!("{work} has made no progress for {} s", still.as_secs()))
        }
        _ => None,
    })
}

/// Changes whenever a watched thread makes progress.
pub fn total_progress() -> u64 {
    threads().iter().map(|thread| thread.progress.count()).fold(0, u64::wrapping_add)
}

/// Calls `read` on another thread, and gives up if the file system hangs. The error says so.
pub fn read_files<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> Result<T, StalledRead> {
    static READS: AtomicUsize = AtomicUsize::new(0);
    struct Counted;
    impl Drop for Counted {
        fn drop(&mut self) {
            READS.fetch_sub(1, Ordering::Relaxed);
        }
    }
    let (sender, result) = sync_channel(1);
    let others = READS.fetch_add(1, Ordering::Relaxed);
    let counted = Counted;
    if others >= MAX_BLOCKED_READS {
        return Err(StalledRead::Backlog(others));
    }
    // The caller may have given up.
    let work = move || drop((sender.send(read()), counted));
    std::thread::Builder::new().name("files".into()).spawn(work)?;
    result.recv_timeout(READ_TIMEOUT).map_err(|error| match error {
        RecvTimeoutError::Timeout => StalledRead::Timeout,
        RecvTimeoutError::Disconnected => StalledRead::Panicked,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_work_without_progress_is_stalled() {
        let own = OWN.with(Arc::clone);
        let ticks = 1 + STALL_AFTER.as_millis() / INTERVAL.as_millis();
        let wait = |each: fn()| (0..ticks).for_each(|_| (each(), own.tick()).1);
        wait(|| ());
        assert_eq!(stalled(), None, "an idle thread");
        let _step = watching("a step");
        wait(progress::note);
        assert_eq!(stalled(), None, "slow work");
        let load = watching("a load");
        wait(|| ());
        assert!(stalled().unwrap().starts_with("a load has made no progress for 6"));
        drop(load);
        own.tick();
        assert_eq!(stalled(), None);
    }
}

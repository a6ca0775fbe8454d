//! Which tokens answers under a grammar may go on with. It is found out by
//! threads of its own while the device computes the step that needs it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, Sender, channel, sync_channel};
use std::thread;

use crate::model::structured_output::{Constraint, GrammarMatcher, TokenMask};

/// Threads are started with the first answer that needs them: one for every few cores.
const CORES_EACH: usize = 4;
const MOST_THREADS: usize = 8;

type Work = Box<dyn FnOnce() + Send>;

/// The threads.
#[derive(Default)]
pub(super) struct Masks {
    threads: Vec<Sender<Work>>,
    next: usize,
}

/// What a guide says before a token is chosen.
pub(super) struct Step {
    pub guide: GrammarMatcher,
    pub allowed: TokenMask,
    /// Only an end may follow.
    pub over: bool,
}

/// A step that is being found out.
pub(super) struct Pending(Receiver<Result<Step, String>>);

impl Pending {
    /// Waits for it. The error is for the client.
    pub(super) fn wait(self) -> Result<Step, String> {
        self.0.recv().unwrap_or_else(|_| Err("the answer's grammar cannot be followed".into()))
    }
}

impl Masks {
    /// Begins an answer that has `generated` these tokens already.
    pub(super) fn begin(&mut self, constraint: Constraint, generated: Vec<u32>) -> Pending {
        self.find(move || constraint.matcher(&generated).ok_or_else(|| "the answer's grammar is not compiled".into()))
    }

    /// The answer that `guide` follows goes on with `token`.
    pub(super) fn go_on(&mut self, mut guide: GrammarMatcher, token: u32) -> Pending {
        self.find(move || guide.accept(token).map(|()| guide))
    }

    fn find(&mut self, guide: impl FnOnce() -> Result<GrammarMatcher, String> + Send + 'static) -> Pending {
        if self.threads.is_empty() {
            let cores = thread::available_parallelism().map_or(1, usize::from);
            self.threads.extend((0..(cores / CORES_EACH).clamp(1, MOST_THREADS)).filter_map(start));
        }
        let (found, pending) = sync_channel(1);
        let work = move || {
            let step = guide().and_then(|mut guide| {
                let (over, allowed) = (guide.is_terminated(), guide.next_token_mask()?);
                Ok(Step { guide, allowed, over })
            });
            // The request may have ended meanwhile.
            let _ = found.send(step);
        };
        self.next = (self.next + 1) % self.threads.len().max(1);
        // Without a thread the sender is dropped, and whoever waits is told.
        if let Some(thread) = self.threads.get(self.next) {
            let _ = thread.send(Box::new(work));
        }
        Pending(pending)
    }
}

fn start(number: usize) -> Option<Sender<Work>> {
    let (sender, work) = channel::<Work>();
    // Grammars are clients' own: one that breaks the library ends its answer, not the thread.
    let run = move || work.into_iter().for_each(|work| drop(catch_unwind(AssertUnwindSafe(work))));
    match thread::Builder::new().name(format!("mask-{number}")).spawn(run) {
        Ok(_) => Some(sender),
        Err(error) => {
            tracing::error!(%error, "no thread for the masks of constrained answers");
            None
        }
    }
}

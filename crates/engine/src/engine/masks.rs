//! Token masks for structured output. A thread pool computes each mask while the device runs the step that needs it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, Sender, channel, sync_channel};
use std::thread;

use distkv_error::Problem;
use distkv_model::structured_output::{Constraint, GrammarMatcher, TokenMask};

/// The threads start with the first request that has a grammar.
const CORES_PER_THREAD: usize = 4;
const MAX_THREADS: usize = 8;

type Work = Box<dyn FnOnce() + Send>;

/// The thread pool.
#[derive(Default)]
pub(super) struct Masks {
    threads: Vec<Sender<Work>>,
    next: usize,
}

/// The state of a grammar before the next token is sampled.
pub(super) struct GrammarState {
    pub matcher: GrammarMatcher,
    pub allowed: TokenMask,
    /// The grammar is complete, so the output must end.
    pub is_terminated: bool,
}

/// A mask that is being computed.
pub(super) struct Pending(Receiver<Result<GrammarState, Problem>>);

impl Pending {
    /// The error is the message for the client.
    pub(super) fn wait(self) -> Result<GrammarState, Problem> {
        self.0.recv().unwrap_or_else(|_| Err("the answer's grammar cannot be followed".into()))
    }
}

impl Masks {
    /// Computes the first mask of a request, after the tokens that it has `generated` before it was resumed.
    pub(super) fn begin(&mut self, constraint: Constraint, generated: Vec<u32>) -> Pending {
        self.compute(move || {
            constraint.matcher(&generated).ok_or_else(|| "the answer's grammar is not compiled".into())
        })
    }

    /// Computes the mask after `token`.
    pub(super) fn advance(&mut self, mut matcher: GrammarMatcher, token: u32) -> Pending {
        self.compute(move || matcher.accept(token).map(|()| matcher))
    }

    fn compute(&mut self, matcher: impl FnOnce() -> Result<GrammarMatcher, Problem> + Send + 'static) -> Pending {
        if self.threads.is_empty() {
            let cores = thread::available_parallelism().map_or(1, usize::from);
            self.threads.extend((0..(cores / CORES_PER_THREAD).clamp(1, MAX_THREADS)).filter_map(start));
        }
        let (sender, pending) = sync_channel(1);
        let work = move || {
            let state = matcher().and_then(|mut matcher| {
                let (is_terminated, allowed) = (matcher.is_terminated(), matcher.next_token_mask()?);
                Ok(GrammarState { matcher, allowed, is_terminated })
            });
            // The request may have ended meanwhile.
            let _ = sender.send(state);
        };
        self.next = (self.next + 1) % self.threads.len().max(1);
        // Without a thread the sender is dropped, so `Pending::wait` fails.
        if let Some(thread) = self.threads.get(self.next) {
            let _ = thread.send(Box::new(work));
        }
        Pending(pending)
    }
}

fn start(number: usize) -> Option<Sender<Work>> {
    let (sender, work) = channel::<Work>();
    // Grammars come from clients. One that makes the library panic fails its request, and the thread continues.
    let run = move || work.into_iter().for_each(|work| drop(catch_unwind(AssertUnwindSafe(work))));
    match thread::Builder::new().name(format!("mask-{number}")).spawn(run) {
        Ok(_) => Some(sender),
        Err(error) => {
            tracing::error!(%error, "no thread for the masks of constrained answers");
            None
        }
    }
}

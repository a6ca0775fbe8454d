//! The threads that compute masks. Slow sequences have their own, so that no fast mask is queued behind theirs.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use distkv_error::Problem;
use distkv_text::structured_output::{Bound, Constraint, GrammarMatcher, MAX_MASK_TIME, MaskInterrupt};
use rustix::time::{ClockId, clock_gettime};

use super::GrammarState;
use crate::engine::command::Command;

const CORES_PER_THREAD: usize = 4;
/// In each of the two queues. With two, a mask that turns out to be slow leaves a thread for the others.
const MIN_THREADS: usize = 2;
const MAX_THREADS: usize = 8;
/// The lexer recurses into nested terminals. Only the pages that are used take memory.
const STACK: usize = 32 << 20;

pub(super) type Work = Box<dyn FnOnce() + Send>;

/// The thread pool.
pub(in crate::engine) struct Masks {
    /// For fast and for slow sequences. The threads of a queue start with its first job.
    pub(super) queues: [Option<Sender<Work>>; 2],
    engine: SyncSender<Command>,
}

pub(super) enum Task {
    /// The state after all of `generated`.
    Begin { constraint: Constraint, generated: Vec<u32> },
    /// The state after each of `tokens`, up to one that is not allowed. The first one is.
    Follow { matcher: Box<GrammarMatcher>, tokens: Vec<u32> },
}

pub(super) struct Outcome {
    pub states: Vec<Result<GrammarState, Problem>>,
    /// CPU time, which does not depend on the host's load.
    pub cost: Duration,
}

/// A task that is queued or running. Dropping it stops the work.
pub(super) struct MaskJob {
    outcome: Receiver<Outcome>,
    progress: Arc<Progress>,
}

#[derive(Default)]
struct Progress(Mutex<Status>);

#[derive(Default)]
struct Status {
    /// While the task runs: when the work on its current token began.
    running: Option<(Instant, MaskInterrupt)>,
    is_abandoned: bool,
    wakes_engine: bool,
}

impl Progress {
    fn lock(&self) -> MutexGuard<'_, Status> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the clock for the next token.
    fn begin_token(&self, matcher: &GrammarMatcher) -> Result<(), Problem> {
        let mut status = self.lock();
        status.running = Some((Instant::now(), matcher.interrupt()));
        if status.is_abandoned { Err("the request has ended".into()) } else { Ok(()) }
    }
}

impl MaskJob {
    /// `None` if the task is unfinished at `deadline`, and within its own time limit.
    pub fn wait(&self, deadline: Instant) -> Option<Outcome> {
        let problem = match self.outcome.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(outcome) => return Some(outcome),
            Err(RecvTimeoutError::Disconnected) => "its matcher has failed".into(),
            Err(RecvTimeoutError::Timeout) => {
                self.progress.lock().running.as_ref().filter(|(began, _)| deadline > *began + MAX_MASK_TIME)?;
                Bound::MaskTime.into()
            }
        };
        Some(Outcome { states: vec![Err(problem)], cost: Duration::ZERO })
    }

    /// Call this before [`wait`](Self::wait), if the engine may become idle afterwards.
    pub fn wake_when_done(&self) {
        self.progress.lock().wakes_engine = true;
    }
}

impl Drop for MaskJob {
    fn drop(&mut self) {
        let mut status = self.progress.lock();
        status.is_abandoned = true;
        status.running.iter().for_each(|(_, interrupt)| interrupt.raise());
    }
}

impl Masks {
    pub(in crate::engine) fn new(engine: SyncSender<Command>) -> Self {
        Self { queues: [None, None], engine }
    }

    pub(super) fn start(&mut self, task: Task, is_slow: bool) -> MaskJob {
        let (sender, outcome) = sync_channel(1);
        let progress = Arc::<Progress>::default();
        let job = MaskJob { outcome, progress: progress.clone() };
        let engine = self.engine.clone();
        let work = move || {
            if progress.lock().is_abandoned {
                return;
            }
            let before = cpu_time();
            let mut states = Vec::new();
            let failure = task.run(&progress, &mut states).err();
            states.extend(failure.map(Err));
            let mut status = progress.lock();
            // The matcher is in use again once it has been sent, and must not be interrupted.
            status.running = None;
            let _ = sender.send(Outcome { states, cost: cpu_time() - before });
            if std::mem::take(&mut status.wakes_engine) {
                drop(status);
                // If the inbox is full, the engine is awake.
                let _ = engine.try_send(Command::Wake);
            }
        };
        // Without a thread the sender is dropped, so the job fails.
        let _ = self.queues[usize::from(is_slow)].get_or_insert_with(|| start_threads(is_slow)).send(Box::new(work));
        job
    }
}

impl Task {
    fn run(self, progress: &Progress, states: &mut Vec<Result<GrammarState, Problem>>) -> Result<(), Problem> {
        let state_of = |mut matcher: GrammarMatcher| {
            let is_terminated = matcher.is_terminated();
            let allowed = matcher.next_token_mask()?;
            Ok::<_, Problem>(GrammarState { matcher, allowed, is_terminated })
        };
        match self {
            Self::Begin { constraint, generated } => {
                let mut matcher = constraint.matcher().ok_or("it is not compiled")?;
                for token in generated {
                    progress.begin_token(&matcher)?;
                    matcher.accept(token)?;
                }
                progress.begin_token(&matcher)?;
                states.push(Ok(state_of(matcher)?));
            }
            Self::Follow { matcher, tokens } => {
                let mut next = Some(*matcher);
                for (index, &token) in tokens.iter().enumerate() {
                    let Some(mut matcher) = next.take() else { break };
                    progress.begin_token(&matcher)?;
                    matcher.accept(token)?;
                    let state = state_of(matcher)?;
                    let continues = tokens.get(index + 1).is_some_and(|token| state.allowed.allows(*token));
                    next = (continues && !state.is_terminated).then(|| state.matcher.clone());
                    states.push(Ok(state));
                }
            }
        }
        Ok(())
    }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

fn start_threads(is_slow: bool) -> Sender<Work> {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let count = (cores / CORES_PER_THREAD).clamp(MIN_THREADS, MAX_THREADS);
    let (sender, queue) = channel::<Work>();
    let queue = Arc::new(Mutex::new(queue));
    for number in (usize::from(is_slow) * count..).take(count) {
        let queue = queue.clone();
        let next = move || queue.lock().unwrap_or_else(PoisonError::into_inner).recv().ok();
        // Grammars come from clients. One that makes the library panic fails its request, and the thread continues.
        let run = move || std::iter::from_fn(next).for_each(|work| drop(catch_unwind(AssertUnwindSafe(work))));
        if let Err(error) = thread::Builder::new().name(format!("mask-{number}")).stack_size(STACK).spawn(run) {
            tracing::error!(%error, "cannot start a thread for token masks");
        }
    }
    sender
}

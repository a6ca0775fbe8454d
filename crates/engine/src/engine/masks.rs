//! Token masks for structured output, and what the engine does when one is late.
//!
//! A thread computes each mask while the device runs the step that needs it. The engine waits only briefly for a mask. If
//! that is not enough, the sequence's rows of the step are discarded. The sequence then counts as *slow*: until its masks
//! are fast again, it joins a step only once its mask is ready.

mod pool;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use distkv_error::Problem;
use distkv_schedule::batch::BatchItem;
use distkv_schedule::interface::Event;
use distkv_schedule::scheduler::Scheduler;
use distkv_schedule::sequence::{SeqId, Sequence};
use distkv_text::structured_output::{Constraint, GrammarMatcher, TokenMask};

use self::pool::{MaskJob, Task};

pub(super) use self::pool::Masks;

/// How much time the engine has for masks.
#[derive(Clone, Copy)]
struct Patience {
    /// The longest wait for all the masks of a step.
    wait: Duration,
    /// A sequence is slow if its [`RecentCost`] is higher. Less than `wait`, so that a late mask makes it slow.
    slow: Duration,
}

impl Patience {
    /// A lone request delays only one that arrives during the wait. Its steps should not depend on the host's load,
    /// because a GPU's rounding depends on them.
    const fn new(is_alone: bool) -> Self {
        let (wait, slow) = if is_alone { (250, 100) } else { (50, 10) };
        Self { wait: Duration::from_millis(wait), slow: Duration::from_millis(slow) }
    }
}

/// The time of a sequence's slowest recent mask. It decays by a quarter with each mask.
#[derive(Clone, Copy, Default)]
struct RecentCost(Duration);

impl RecentCost {
    fn observe(&mut self, time: Duration) {
        self.0 = time.max(self.0 * 3 / 4);
    }

    fn is_slow(self, is_alone: bool) -> bool {
        self.0 > Patience::new(is_alone).slow
    }
}

/// The state of a grammar before a token is sampled.
pub(super) struct GrammarState {
    matcher: GrammarMatcher,
    pub allowed: TokenMask,
    /// The grammar is complete, so the output must end.
    pub is_terminated: bool,
}

/// The masks of one sequence.
pub(super) struct SequenceMasks {
    /// For the next token, and then after each token of `proposal` as far as the grammar allows. An error is the reason
    /// for the client.
    states: VecDeque<Result<GrammarState, Problem>>,
    proposal: VecDeque<u32>,
    /// Computes further `states`.
    job: Option<MaskJob>,
    cost: RecentCost,
}

impl SequenceMasks {
    /// Starts on the mask that follows the tokens that a request has `generated` before it was resumed.
    pub fn begin(constraint: Constraint, generated: Vec<u32>, pool: &mut Masks) -> Self {
        // Following those tokens may take long.
        let cost = RecentCost(if generated.is_empty() { Duration::ZERO } else { Patience::new(true).wait });
        let job = pool.start(Task::Begin { constraint, generated }, cost.is_slow(false));
        Self { states: VecDeque::new(), proposal: VecDeque::new(), job: Some(job), cost }
    }

    /// `None` if the masks for the step were late.
    pub fn next(&self) -> Option<&Result<GrammarState, Problem>> {
        self.states.front().filter(|_| self.job.is_none())
    }

    /// The mask after this many tokens of the proposal, if a token may follow them.
    pub fn allowed(&self, proposed: usize) -> Option<&TokenMask> {
        let state = self.next().and(self.states.get(proposed))?.as_ref().ok()?;
        (!state.is_terminated).then_some(&state.allowed)
    }

    /// Moves past `token`, which has been sampled with the [`next`](Self::next) mask.
    pub fn accept(&mut self, token: u32, pool: &mut Masks) {
        let Some(Ok(GrammarState { matcher, .. })) = self.states.pop_front() else {
            unreachable!("a token is sampled only with its mask")
        };
        if self.proposal.pop_front() != Some(token) || self.states.is_empty() {
            self.states.clear();
            self.proposal.clear();
            self.job = Some(
                pool.start(Task::Follow { matcher: matcher.into(), tokens: vec![token] }, self.cost.is_slow(false)),
            );
        }
    }

    /// Starts on the masks after each token of `proposal`, unless they are known.
    fn look_ahead(&mut self, proposal: &[u32], pool: &mut Masks) {
        let Some(first) = proposal.first().filter(|_| self.job.is_none() && self.proposal != proposal) else { return };
        self.states.truncate(1);
        self.proposal = proposal.iter().copied().collect();
        if let (Some(true), Some(Ok(state))) = (self.allowed(0).map(|mask| mask.allows(*first)), self.states.front()) {
            let task = Task::Follow { matcher: state.matcher.clone().into(), tokens: proposal.to_vec() };
            self.job = Some(pool.start(task, self.cost.is_slow(false)));
        }
    }

    /// Waits for the job until `deadline`. Returns true if none is left.
    fn receive(&mut self, deadline: Instant) -> bool {
        if let Some(outcome) = self.job.as_ref().and_then(|job| job.wait(deadline)) {
            self.job = None;
            self.states.extend(outcome.states);
            self.cost.observe(outcome.cost);
        }
        self.job.is_none()
    }
}

/// Tells the scheduler which sequences sit out the next step.
pub(super) fn before_step<'a>(
    sequences: impl Iterator<Item = (SeqId, &'a mut SequenceMasks)>,
    is_alone: bool,
    scheduler: &mut Scheduler,
) {
    let mut awaited = Vec::new();
    for (seq, masks) in sequences.filter(|(_, masks)| masks.cost.is_slow(is_alone)) {
        masks.job.iter().for_each(MaskJob::wake_when_done);
        // While a device samples a token, the work on the mask that follows it has not even begun.
        if !masks.receive(Instant::now()) || scheduler.get(seq).is_some_and(Sequence::awaits_token) {
            awaited.push(seq);
        }
        if !is_alone {
            // The step would wait for the masks after the proposed tokens.
            scheduler.handle(Event::Proposal(seq, Vec::new()));
        }
    }
    scheduler.handle(Event::AwaitedMasks(awaited));
}

/// Waits for the masks of the items that the step in progress samples for, and takes out those whose masks are late.
/// Returns true if there are any.
pub(super) fn before_sampling(
    mut items: Vec<(&BatchItem, &mut SequenceMasks)>,
    is_alone: bool,
    pool: &mut Masks,
    scheduler: &mut Scheduler,
) -> bool {
    let wait = Patience::new(is_alone).wait;
    let deadline = Instant::now() + wait;
    // One late mask must not keep the other sequences from starting on their proposals.
    for until in [Instant::now(), deadline] {
        for (item, masks) in &mut items {
            masks.receive(until);
            masks.look_ahead(&item.proposal, pool);
        }
    }
    items.retain_mut(|(_, masks)| !masks.receive(deadline));
    for (item, masks) in &mut items {
        masks.cost.observe(wait);
        scheduler.handle(Event::LateMask(item.seq));
        scheduler.handle(Event::Proposal(item.seq, item.proposal.clone()));
    }
    !items.is_empty()
}

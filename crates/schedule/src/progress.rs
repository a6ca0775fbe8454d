//! How far a sequence's tokens are computed, and which steps are computing them.

use std::ops::Range;

use super::flight::Flight;
use super::gaps::Gaps;

#[derive(Debug, Default)]
pub struct Progress {
    /// See [`scheduled`](Self::scheduled).
    scheduled: usize,
    /// Tokens below `scheduled` whose KV was lost or not found in any cache. They are computed first, in order.
    pub gaps: Gaps,
    /// The positions in the prompt whose logprobs the client wants, and has not been given. They outlast a preemption.
    pub(super) unscored: Gaps,
    /// The first position that the driver has yet to [record](super::sequence::NewSequence::recorded_from). It outlasts a
    /// preemption too.
    pub(super) unrecorded: Option<usize>,
    /// Tokens of the step in progress; empty between steps, or if a loss has invalidated the step.
    step: Range<usize>,
    /// The device may still be writing the blocks of these steps, so they must not be released.
    pub(super) flight: Flight,
    /// In a [cooperative prefill](super::cooperative): the tokens of this instance's next turn. The KV from `scheduled`
    /// up to them arrives during that step.
    pub(super) turn: Option<Range<usize>>,
    /// Tokens that may follow the newest, for the next step to [verify](super::speculation).
    pub(super) proposal: Vec<u32>,
    /// With a [prediction head](super::head): the first of the sequence's saved rows.
    pub(super) first_saved: Option<u32>,
    /// Set while the last scheduled position is open: which of the sequence's saved rows has its hidden state.
    pub(super) open: Option<u32>,
    /// While a recurrent state lags behind accepted draft tokens: the length up to which the next step replays them.
    replay_end: usize,
    /// Before a replay, with a prediction head: which of the saved rows has the hidden state that gave the newest token.
    pub(super) replay_saved: Option<u32>,
    /// Tokens in `gaps` that had been computed and were lost.
    lost_tokens: usize,
    /// Tokens below this position had been computed before a loss restarted the sequence.
    restarted_at: usize,
}

impl Progress {
    /// Leading tokens whose KV exists or is on its way, except for the gaps. Includes steps that the device may still be
    /// computing.
    pub fn scheduled(&self) -> usize {
        self.scheduled
    }

    pub(super) fn step(&self) -> Range<usize> {
        self.step.clone()
    }

    /// True if the step in progress has valid rows of the sequence.
    pub(super) fn is_in_step(&self) -> bool {
        !self.step.is_empty()
    }

    /// True if a step that has not been committed has rows of the sequence.
    pub fn is_on_device(&self) -> bool {
        self.is_in_step() || !self.flight.is_empty()
    }

    /// The sequence is computing tokens for the first time, rather than repeating those whose KV was lost.
    pub fn is_past_its_losses(&self) -> bool {
        self.scheduled > self.restarted_at && self.gaps.is_empty()
    }

    /// The leading tokens that need no logits.
    pub(super) fn scored(&self) -> usize {
        self.unscored.first().map_or(usize::MAX, |unscored| unscored.start)
    }

    /// The leading tokens of which the client needs only the KV.
    pub(super) fn reusable(&self) -> usize {
        self.scored().min(self.unrecorded.unwrap_or(usize::MAX))
    }

    /// A committed step has computed `tokens`.
    pub(super) fn record(&mut self, tokens: Range<usize>) {
        if let Some(next) = &mut self.unrecorded {
            assert!(tokens.start <= *next, "token {next} must be computed before {tokens:?}");
            *next = tokens.end.max(*next);
        }
    }

    /// True if tokens have their KV from a ring's helper, whose logprobs have not arrived.
    pub(super) fn lacks_scores(&self) -> bool {
        self.flight.is_empty() && self.scored() < self.scheduled
    }

    pub(super) fn has_lost_tokens(&self) -> bool {
        self.lost_tokens > 0
    }

    /// True if the hidden state from which a prediction head drafts is saved.
    pub(super) fn may_draft(&self) -> bool {
        self.open.or(self.replay_saved).is_some()
    }

    pub(super) fn replays_to(&self, length: usize) -> bool {
        self.replay_end == length
    }

    /// The first `tokens` tokens come from a cache, except for the gaps.
    pub(super) fn start_after(&mut self, tokens: usize) {
        assert_eq!(self.scheduled, 0, "the sequence has started already");
        self.scheduled = tokens;
    }

    /// Nothing will supply the gap at the end, so its tokens count as new.
    pub(super) fn trim_gap(&mut self) {
        self.scheduled = self.gaps.trim(self.scheduled);
    }

    pub(super) fn begin_step(&mut self, tokens: Range<usize>) {
        let start = self.turn.clone().or(self.gaps.first()).map_or(self.scheduled, |next| next.start);
        assert!(tokens.start == start && !tokens.is_empty(), "a step of {tokens:?} must start at token {start}");
        self.step = tokens;
    }

    /// Puts the step in progress in flight. Returns how many of its tokens had been computed before.
    pub(super) fn complete_step(&mut self, serial: u64, fills_gap: bool, leaves_open: bool) -> usize {
        let tokens = std::mem::take(&mut self.step);
        assert!(!tokens.is_empty(), "no step is in progress");
        self.flight.push(serial, tokens.clone(), fills_gap);
        self.turn = None;
        if self.flight.is_invalid() {
            return 0;
        }
        if !fills_gap {
            self.scheduled = tokens.end;
            self.open = leaves_open.then_some(0);
            return self.restarted_at.min(tokens.end).saturating_sub(tokens.start);
        }
        let repeated = self.lost_tokens.min(tokens.len());
        self.lost_tokens -= repeated;
        self.gaps.fill(tokens);
        repeated
    }

    /// A verification has left KV up to `scheduled`. A recurrent state may have to be replayed from there. If it
    /// has sampled a token, it has `accepted` some number of proposed ones.
    pub(super) fn verified(&mut self, scheduled: usize, replay_end: Option<usize>, accepted: Option<usize>) {
        // The step has saved the rows of the newest token and of the proposal, of which only the first was scheduled.
        self.replay_saved = self.open.and(replay_end).and(accepted).map(|accepted| accepted as u32);
        self.open = self.open.and(scheduled.checked_sub(self.scheduled)).map(|accepted| accepted as u32);
        self.scheduled = scheduled;
        self.replay_end = replay_end.unwrap_or(self.replay_end);
    }

    pub(super) fn undo_step(&mut self) {
        self.step = 0..0;
    }

    /// Rolls back the steps that any stage may still be computing. Returns false if none of them was valid.
    pub(super) fn undo_flight(&mut self) -> bool {
        if self.flight.is_invalid() || !self.is_on_device() {
            return false;
        }
        for step in self.flight.invalidate() {
            match step.fills_gap {
                true => self.gaps.add(step.tokens.clone()),
                false => (self.scheduled, self.open) = (step.tokens.start, None),
            }
        }
        true
    }

    /// This many tokens in the gaps had been computed.
    pub(super) fn count_lost(&mut self, tokens: usize) {
        self.lost_tokens += tokens;
    }

    /// All that has been computed is about to be given up.
    pub(super) fn count_restart(&mut self) {
        self.restarted_at = self.restarted_at.max(self.scheduled);
    }

    pub(super) fn reset(&mut self) {
        assert!(self.flight.is_empty(), "a step is in flight");
        let flight = std::mem::take(&mut self.flight);
        let restarted_at = self.restarted_at;
        let unscored = std::mem::take(&mut self.unscored);
        let unrecorded = self.unrecorded;
        *self = Self { flight, restarted_at, unscored, unrecorded, ..Self::default() };
    }
}

//! Speculative decoding: proposes tokens for the scheduler to verify, as many as the acceptance and the load justify.
//!
//! Verification samples each row as a plain step would, with the same random number, and stops at the first token that
//! was not proposed. Proposals therefore change how many tokens a step yields, and never which.

mod acceptance;
mod draft;
mod lookup;

use std::collections::BTreeMap;
use std::time::Instant;

use self::acceptance::{Outlook, Rate};
pub use self::draft::{DRAFT_CONTEXT, DRAFT_SEQUENCES, DraftModel, Drafter};
use self::lookup::{LONG_MATCH, Lookup};
use crate::control::perf::PerfModel;
use crate::device;
use crate::kv::step::CHOSEN;
use crate::schedule::scheduler::Scheduler;
use crate::schedule::sequence::{SeqId, Sequence};

/// The most tokens that can be proposed for a sequence and step.
pub const MAX_PROPOSED: usize = 15;
/// The first estimates of the chance that a match goes on, by the logarithm of its length.
const MATCH_PRIORS: [f32; LONG_MATCH.ilog2() as usize] = [0.3, 0.5, 0.7, 0.85, 0.95];
const DRAFT_PRIOR: f32 = 0.7;
/// Stands in until the engine has timed enough steps.
const ASSUMED: PerfModel = PerfModel { fixed_ns: 1e7, row_ns: 2e6, key_ns: 0.0 };
/// While drafting does not pay, one token is drafted now and then, so that a change is noticed: after at least this many
/// steps, and so rarely that it takes this share of the time. The draft model must first catch up, which is slow.
const PROBE_INTERVAL: u32 = 64;
const PROBE_SHARE: f64 = 0.005;

#[derive(Clone, Copy, Debug, Default)]
pub struct SpeculationConfig {
    /// The most tokens per proposal, up to [`MAX_PROPOSED`]; 0 turns speculation off.
    pub tokens: usize,
    /// Propose that many whatever the acceptance and the load.
    pub always: bool,
}

/// Counters since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpeculationStats {
    /// Proposals that were verified.
    pub proposals: u64,
    pub proposed_tokens: u64,
    /// Accepted tokens, by their place in the proposal.
    pub accepted: [u64; MAX_PROPOSED],
}

/// What is known of a sequence that decodes.
struct Context {
    lookup: Lookup,
    /// Parallel to [`MATCH_PRIORS`].
    matches: [Rate; MATCH_PRIORS.len()],
    drafts: Rate,
    /// Its last proposal came from the drafter.
    is_drafted: bool,
    /// Its length plus its number of known tokens when a proposal was last considered.
    considered: usize,
}

pub struct Speculation {
    config: SpeculationConfig,
    vocab: usize,
    /// The most rows of logits per step.
    max_logits: usize,
    contexts: BTreeMap<SeqId, Context>,
    match_rates: [f32; MATCH_PRIORS.len()],
    draft_rate: f32,
    drafter: Option<Box<dyn Drafter>>,
    /// The time to draft one token, once it has been measured.
    draft_ns: Option<f64>,
    steps_until_probe: u32,
    /// The time that the draft model has taken for the current probe.
    probe_ns: f64,
    pub stats: SpeculationStats,
}

fn bucket(match_length: usize) -> usize {
    match_length.clamp(2, LONG_MATCH).ilog2() as usize - 1
}

impl Speculation {
    pub fn new(config: SpeculationConfig, drafter: Option<Box<dyn Drafter>>, vocab: usize, max_logits: usize) -> Self {
        Self {
            config,
            vocab,
            max_logits,
            contexts: BTreeMap::new(),
            match_rates: MATCH_PRIORS,
            draft_rate: DRAFT_PRIOR,
            drafter,
            draft_ns: None,
            steps_until_probe: PROBE_INTERVAL,
            probe_ns: 0.0,
            stats: SpeculationStats::default(),
        }
    }

    /// True if the next proposals need the tokens that the device is still sampling.
    pub fn needs_tokens(&self, scheduler: &Scheduler) -> bool {
        self.drafter.is_some() && scheduler.admitted().len() <= DRAFT_SEQUENCES
    }

    /// Makes the proposals for the next step. `model` predicts the time of a decode step.
    pub fn propose(&mut self, scheduler: &mut Scheduler, model: Option<PerfModel>) -> device::Result<()> {
        if self.config.tokens == 0 {
            return Ok(());
        }
        let (admitted, model) = (scheduler.admitted(), model.unwrap_or(ASSUMED));
        if self.contexts.len() > admitted.len() {
            self.contexts.retain(|seq, _| admitted.iter().any(|s| s.id == *seq));
        }
        let decoding: Vec<_> = admitted.iter().filter(|s| s.is_runnable() && s.is_decoding()).collect();
        let (rows, keys) = (decoding.len() as f64, decoding.iter().map(|s| s.tokens.len() as f64).sum());
        let mut outlook = Outlook { tokens: rows, ns: model.step_ns(rows, keys), row_ns: model.row_ns.into() };
        let looked_up: Vec<_> = decoding.into_iter().filter_map(|s| Some((s, self.look_up(s)?))).collect();
        let mut chances: Vec<_> = looked_up.iter().flat_map(|(_, rows)| rows).map(|(_, chance)| *chance).collect();
        let room = self.max_logits.saturating_sub(admitted.len());
        let lowest =
            if self.config.always { 0.0 } else { outlook.add_rows(&mut chances, room).unwrap_or(f64::INFINITY) };
        let (mut proposals, mut to_draft, may_draft) = (Vec::new(), Vec::new(), self.needs_tokens(scheduler));
        for (s, rows) in looked_up {
            let worthwhile = rows.iter().take_while(|(_, chance)| *chance >= lowest);
            let proposal: Vec<_> = worthwhile.map(|(token, _)| *token).collect();
            let draft_rate = self.contexts[&s.id].drafts.estimate(self.draft_rate);
            if may_draft && (proposal.is_empty() || rows[0].1 < draft_rate) {
                to_draft.push((s.id, &s.tokens[..]));
            }
            proposals.extend((!proposal.is_empty()).then_some((s.id, proposal)));
        }
        proposals.extend(self.draft(&to_draft, &outlook)?);
        proposals.into_iter().for_each(|(seq, tokens)| scheduler.propose(seq, tokens));
        Ok(())
    }

    /// Records that `accepted` of the `proposed` tokens of a sequence were right.
    pub fn observe(&mut self, seq: SeqId, proposed: usize, accepted: usize) {
        self.stats.proposals += 1;
        self.stats.proposed_tokens += proposed as u64;
        self.stats.accepted[..accepted].iter_mut().for_each(|count| *count += 1);
        if let Some(context) = self.contexts.get_mut(&seq).filter(|context| context.is_drafted) {
            (0..proposed.min(accepted + 1)).for_each(|at| context.drafts.observe(at < accepted, &mut self.draft_rate));
        }
    }

    /// The predicted continuation of `s`. Each token has the probability that it and all earlier ones are accepted.
    /// `None` if the sequence has not changed. Predictions are judged whether they were proposed or not.
    fn look_up(&mut self, s: &Sequence) -> Option<Vec<(u32, f64)>> {
        let unknown = usize::from(s.tokens.last().is_some_and(|token| token & CHOSEN != 0));
        let known = &s.tokens[..s.tokens.len() - unknown];
        let context = self.contexts.entry(s.id).or_insert_with(|| {
            let (matches, drafts) = Default::default();
            Context { lookup: Lookup::new(known), matches, drafts, is_drafted: false, considered: 0 }
        });
        if std::mem::replace(&mut context.considered, s.tokens.len() + known.len()) == context.considered {
            return None;
        }
        let (Context { lookup, matches, is_drafted, .. }, shared) = (context, &mut self.match_rates);
        *is_drafted = false;
        lookup.extend(known, |length, is_right| matches[bucket(length)].observe(is_right, &mut shared[bucket(length)]));
        let chances = lookup.predict(known).scan(1.0, |chance, (token, length)| {
            *chance *= matches[bucket(length)].estimate(shared[bucket(length)]);
            Some((token, *chance))
        });
        Some(chances.skip(unknown).take(self.config.tokens).collect())
    }

    fn draft(&mut self, sequences: &[(SeqId, &[u32])], outlook: &Outlook) -> device::Result<Vec<(SeqId, Vec<u32>)>> {
        let Some(drafter) = self.drafter.as_mut().filter(|_| !sequences.is_empty()) else { return Ok(Vec::new()) };
        let rates: Vec<_> =
            sequences.iter().map(|(seq, _)| self.contexts[seq].drafts.estimate(self.draft_rate)).collect();
        let SpeculationConfig { tokens: most, always } = self.config;
        let best = if always { most } else { self.draft_ns.map_or(1, |ns| outlook.draft_length(&rates, ns, most)) };
        self.steps_until_probe = self.steps_until_probe.saturating_sub(1);
        let count = best.max((self.steps_until_probe == 0).into());
        if count == 0 {
            return Ok(Vec::new());
        }
        let (started, is_ready) = (Instant::now(), drafter.catch_up(sequences)?);
        self.probe_ns += started.elapsed().as_nanos() as f64;
        let ready: Vec<_> =
            sequences.iter().zip(is_ready).filter_map(|(it, is_ready)| is_ready.then_some(*it)).collect();
        if ready.is_empty() {
            return Ok(Vec::new());
        }
        let (started, mut drafts) = (Instant::now(), drafter.draft(&ready, count)?);
        let ns = started.elapsed().as_nanos() as f64 / count as f64;
        // A time that is too high would stop drafting, and with it the measurements.
        self.draft_ns = Some(self.draft_ns.map_or(ns, |old| ns.min(0.9 * old + 0.1 * ns)));
        let steps = (std::mem::take(&mut self.probe_ns) + ns) / PROBE_SHARE / outlook.ns;
        self.steps_until_probe = if best == 0 { PROBE_INTERVAL.max(steps as u32) } else { PROBE_INTERVAL };
        for ((seq, _), draft) in ready.iter().zip(&mut drafts) {
            draft.truncate(draft.iter().take_while(|token| (**token as usize) < self.vocab).count());
            self.contexts.entry(*seq).and_modify(|context| context.is_drafted = true);
        }
        Ok(ready.iter().map(|(seq, _)| *seq).zip(drafts).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Takes at least this long to catch up.
    struct SlowDrafter(Duration);

    impl Drafter for SlowDrafter {
        fn catch_up(&mut self, sequences: &[(SeqId, &[u32])]) -> device::Result<Vec<bool>> {
            std::thread::sleep(self.0);
            Ok(vec![true; sequences.len()])
        }

        fn draft(&mut self, sequences: &[(SeqId, &[u32])], count: usize) -> device::Result<Vec<Vec<u32>>> {
            Ok(vec![vec![1; count]; sequences.len()])
        }
    }

    /// The drafts in 1,000 steps of `step_ns` whose rows are too expensive for any to pay.
    fn probes(step_ns: f64) -> usize {
        let drafter = Box::new(SlowDrafter(Duration::from_millis(2)));
        let mut speculation = Speculation::new(SpeculationConfig { tokens: 3, always: false }, Some(drafter), 8, 8);
        let (matches, drafts) = Default::default();
        let context = Context { lookup: Lookup::new(&[0]), matches, drafts, is_drafted: false, considered: 0 };
        speculation.contexts.insert(1, context);
        speculation.draft_ns = Some(0.0);
        let outlook = Outlook { tokens: 1.0, ns: step_ns, row_ns: step_ns };
        (0..1000).map(|_| speculation.draft(&[(1, &[0])], &outlook).unwrap().len()).sum()
    }

    #[test]
    fn a_draft_model_that_does_not_pay_is_tried_less_often_the_longer_that_takes() {
        assert_eq!(probes(1e15), 1000 / PROBE_INTERVAL as usize);
        assert!((1..=3).contains(&probes(1e6)));
    }
}

//! Speculative decoding: proposes tokens for the scheduler to verify, as many as the acceptance and the load justify.
//!
//! Verification samples each row as a plain step would, with the same random number, and stops at the first token that
//! was not proposed. Proposals therefore change how many tokens a step yields, and never which.
//!
//! On a GPU they also change the rounding. A sequence that runs alone there gets proposals that are a function of its
//! tokens: [`FixedCosts`] stand in for measured times, and nothing that other sequences have taught the engine is used.
//!
//! Other samples of the same prompt are not a source of proposals, because they saved few steps in replays of real
//! samples.

mod acceptance;
mod costs;
mod draft;
mod lookup;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use distkv_cluster::control::perf::PerfModel;
use distkv_compute::device;
use distkv_kv::step::CHOSEN;
use distkv_schedule::interface::Event;
use distkv_schedule::scheduler::Scheduler;
use distkv_schedule::sequence::SeqId;
use distkv_schedule::tokens::SequenceTokens;

use self::acceptance::{Outlook, Rate, SharedRate};
use self::lookup::{LONG_MATCH, Lookup};

pub use self::costs::FixedCosts;
pub use self::draft::{DRAFT_CONTEXT, DRAFT_SEQUENCES, DraftModel, Drafter};

/// The most tokens that can be proposed for a sequence and step.
pub const MAX_PROPOSED: usize = 15;
const _: () = assert!(MAX_PROPOSED <= device::MAX_DRAFTS && MAX_PROPOSED < distkv_schedule::head::SAVED_PER_SEQUENCE);
/// The first estimates of the chance that a match goes on, by the logarithm of its length.
const MATCH_PRIORS: [f32; LONG_MATCH.ilog2() as usize] = [0.3, 0.5, 0.7, 0.85, 0.95];
const DRAFT_PRIOR: f32 = 0.7;
/// Stands in until the engine has timed enough steps.
const ASSUMED: PerfModel = PerfModel { fixed_ns: 1e7, row_ns: 2e6, key_ns: 0.0 };
/// Goes with [`ASSUMED`]. A measured time would have another scale.
const ASSUMED_HEAD_NS: f64 = 2e6;
/// While drafting does not pay, one token is drafted now and then, so that a change is noticed: after at least this many
/// steps, and so rarely that it takes this share of the time. The draft model must first catch up, which is slow.
const PROBE_INTERVAL: u32 = 64;
const PROBE_SHARE: f64 = 0.005;

#[derive(Clone, Copy, Debug, Default)]
pub struct SpeculationConfig {
    /// The most tokens per proposal, up to [`MAX_PROPOSED`]; 0 turns speculation off.
    pub tokens: usize,
    /// A lower limit for the proposals of a [`Source`].
    pub drafts: Option<usize>,
    /// Propose that many whatever the acceptance and the load.
    pub always: bool,
    /// Set for a device on which proposals change the rounding; applies while a sequence runs alone.
    pub fixed_costs: Option<FixedCosts>,
}

/// What proposes tokens where the context suggests none.
pub enum Source {
    Model(Box<dyn Drafter>),
    /// The model's [prediction head](distkv_schedule::head). It drafts only after the scheduler has filled the batch.
    Head,
}

#[derive(Debug, PartialEq)]
enum Proposal {
    Tokens(Vec<u32>),
    /// This many tokens from the head.
    Drafts(usize),
}

/// The proposals of a [`Source`], and the time that they take if they are a probe.
type Drafted = (Vec<(SeqId, Proposal)>, f64);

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
    /// Its last proposal came from the [`Source`].
    is_drafted: bool,
    /// Its length plus its number of known tokens when a proposal was last considered.
    considered: usize,
    /// Its length when a proposal was last considered, and after its last verification.
    length: usize,
    verified_length: usize,
    /// Replaces the engine's counter under [`FixedCosts`].
    steps_until_probe: u32,
}

impl Context {
    fn new(lookup: Lookup) -> Self {
        Self {
            lookup,
            matches: Default::default(),
            drafts: Rate::default(),
            is_drafted: false,
            considered: 0,
            length: 0,
            verified_length: 0,
            steps_until_probe: PROBE_INTERVAL,
        }
    }
}

pub struct Speculation {
    config: SpeculationConfig,
    vocab: usize,
    /// The most rows of logits per step.
    max_logits: usize,
    contexts: BTreeMap<SeqId, Context>,
    match_rates: [SharedRate; MATCH_PRIORS.len()],
    draft_rate: SharedRate,
    source: Option<Source>,
    /// The head was last found to pay, or is due for a probe.
    wants_head: bool,
    /// The device is still sampling the newest token of a sequence.
    is_sampling: bool,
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
    pub fn new(config: SpeculationConfig, source: Option<Source>, vocab: usize, max_logits: usize) -> Self {
        Self {
            config,
            vocab,
            max_logits,
            contexts: BTreeMap::new(),
            match_rates: MATCH_PRIORS.map(SharedRate::known),
            draft_rate: SharedRate::guessed(DRAFT_PRIOR),
            source,
            wants_head: true,
            is_sampling: false,
            draft_ns: None,
            steps_until_probe: PROBE_INTERVAL,
            probe_ns: 0.0,
            stats: SpeculationStats::default(),
        }
    }

    /// True if the next proposals need the tokens that the device is still sampling.
    pub fn needs_tokens(&self, scheduler: &Scheduler) -> bool {
        let admitted = scheduler.admitted().len();
        match self.source {
            Some(Source::Head) => self.wants_head || admitted == 1 && self.config.fixed_costs.is_some(),
            _ => self.may_draft(admitted),
        }
    }

    /// Makes the proposals for the next step. `model` predicts the time of a decode step.
    pub fn propose(&mut self, scheduler: &mut Scheduler, model: Option<PerfModel>) -> device::Result<()> {
        if self.config.tokens == 0 {
            return Ok(());
        }
        let admitted = scheduler.admitted();
        if self.contexts.len() > admitted.len() {
            self.contexts.retain(|seq, _| admitted.iter().any(|s| s.id == *seq));
        }
        self.is_sampling = admitted.iter().any(|s| s.tokens.last().is_some_and(|token| token & CHOSEN != 0));
        let decoding = admitted.iter().filter(|s| s.is_runnable() && s.is_decoding());
        let decoding: Vec<_> = decoding.map(|s| (s.id, &s.tokens)).collect();
        let proposals = self.proposals(&decoding, admitted.len(), model)?;
        for (seq, proposal) in proposals {
            scheduler.handle(match proposal {
                Proposal::Tokens(tokens) => Event::Proposal(seq, tokens),
                Proposal::Drafts(count) => Event::Draft(seq, count),
            });
        }
        Ok(())
    }

    /// Records that `accepted` of the `proposed` tokens of a sequence were right.
    pub fn observe(&mut self, seq: SeqId, proposed: usize, accepted: usize) {
        self.stats.proposals += 1;
        self.stats.proposed_tokens += proposed as u64;
        self.stats.accepted[..accepted].iter_mut().for_each(|count| *count += 1);
        let Some(context) = self.contexts.get_mut(&seq) else { return };
        context.verified_length = context.length + accepted + 1;
        if context.is_drafted {
            (0..proposed.min(accepted + 1)).for_each(|at| context.drafts.observe(at < accepted, &mut self.draft_rate));
        }
    }

    /// Records the time that one token has taken to draft, for all sequences of a step.
    pub fn observe_draft_time(&mut self, time: Duration) {
        let ns = time.as_nanos() as f64;
        // A time that is too high would stop drafting, and with it the measurements.
        self.draft_ns = Some(self.draft_ns.map_or(ns, |old| ns.min(0.9 * old + 0.1 * ns)));
    }

    fn may_draft(&self, admitted: usize) -> bool {
        self.source.as_ref().is_some_and(|source| matches!(source, Source::Head) || admitted <= DRAFT_SEQUENCES)
    }

    /// The proposals for the `decoding` ones of `admitted` sequences. A later one replaces an earlier one of its sequence.
    fn proposals(
        &mut self,
        decoding: &[(SeqId, &SequenceTokens)],
        admitted: usize,
        model: Option<PerfModel>,
    ) -> device::Result<Vec<(SeqId, Proposal)>> {
        let is_assumed = model.is_none() && matches!(self.source, Some(Source::Head));
        let draft_ns = if is_assumed { Some(ASSUMED_HEAD_NS) } else { self.draft_ns };
        let model = model.unwrap_or(ASSUMED);
        let fixed = self.config.fixed_costs.filter(|_| admitted == 1);
        let rows = decoding.len() as f64;
        let keys: f64 = decoding.iter().map(|(_, tokens)| tokens.len() as f64).sum();
        let row_attention = self.config.fixed_costs.map_or(0.0, |costs| costs.row_attention);
        let attention_ns = f64::from(model.key_ns) * keys / rows.max(1.0);
        let row_ns = f64::from(model.row_ns) + row_attention * attention_ns;
        let measured = Outlook { tokens: rows, ns: model.step_ns(rows, keys), row_ns };
        let mut outlook = fixed.map_or(measured, |fixed| fixed.outlook(keys));
        let look_up = |&(seq, tokens)| Some(((seq, tokens), self.look_up(seq, tokens, fixed.is_some())?));
        let looked_up: Vec<_> = decoding.iter().filter_map(look_up).collect();
        let mut chances: Vec<_> = looked_up.iter().flat_map(|(_, rows)| rows).map(|(_, chance)| *chance).collect();
        let spare_rows = self.max_logits.saturating_sub(admitted);
        let lowest =
            if self.config.always { 0.0 } else { outlook.add_rows(&mut chances, spare_rows).unwrap_or(f64::INFINITY) };
        let mut proposals = Vec::new();
        let mut to_draft = Vec::new();
        let mut rates = Vec::new();
        for ((seq, tokens), rows) in looked_up {
            let worthwhile = rows.iter().take_while(|(_, chance)| *chance >= lowest);
            let proposal: Vec<_> = worthwhile.map(|(token, _)| *token).collect();
            let rate =
                self.contexts[&seq].drafts.estimate(if fixed.is_some() { DRAFT_PRIOR } else { self.draft_rate.rate });
            if self.may_draft(admitted) && (proposal.is_empty() || rows[0].1 < rate) {
                to_draft.push((seq, tokens));
                rates.push(rate);
            }
            proposals.extend((!proposal.is_empty()).then_some((seq, Proposal::Tokens(proposal))));
        }
        if !to_draft.is_empty() {
            proposals.extend(self.draft(&to_draft, &rates, &outlook, draft_ns, fixed)?);
        }
        Ok(proposals)
    }

    /// The predicted continuation of `tokens`. Each token has the probability that it and all earlier ones are accepted.
    /// `None` if the sequence has not changed. Predictions are judged whether they were proposed or not.
    fn look_up(&mut self, seq: SeqId, tokens: &SequenceTokens, is_fixed: bool) -> Option<Vec<(u32, f64)>> {
        let is_sampling = tokens.last().is_some_and(|token| token & CHOSEN != 0);
        // After a step without a proposal, the engine may or may not have waited for the newest token. It always has
        // after a verification, and if it drafts.
        let follows_verification = self.contexts.get(&seq).is_some_and(|it| it.verified_length == tokens.len());
        let unknown = usize::from(is_sampling || is_fixed && !follows_verification && self.source.is_none());
        let known = tokens.len() - unknown;
        let context = self.contexts.entry(seq).or_insert_with(|| Context::new(Lookup::new(tokens, known)));
        // The arrival of a sampled token clears the scheduler's proposal, so it counts as a change.
        let version = 2 * tokens.len() - usize::from(is_sampling);
        if std::mem::replace(&mut context.considered, version) == version {
            return None;
        }
        context.is_drafted = false;
        context.length = tokens.len();
        let Context { lookup, matches, .. } = context;
        let shared = &mut self.match_rates;
        lookup.extend(tokens, known, |length, is_right| {
            matches[bucket(length)].observe(is_right, &mut shared[bucket(length)])
        });
        let priors = if is_fixed { MATCH_PRIORS } else { shared.map(|shared| shared.rate) };
        let chances = lookup.predict(tokens).scan(1.0, |chance, (token, length)| {
            *chance *= matches[bucket(length)].estimate(priors[bucket(length)]);
            Some((token, *chance))
        });
        Some(chances.skip(unknown).take(self.config.tokens).collect())
    }

    /// `rates` has the acceptance of drafts for each of the `sequences`, of which there is at least one.
    fn draft(
        &mut self,
        sequences: &[(SeqId, &SequenceTokens)],
        rates: &[f64],
        outlook: &Outlook,
        draft_ns: Option<f64>,
        fixed: Option<FixedCosts>,
    ) -> device::Result<Vec<(SeqId, Proposal)>> {
        let draft_ns = fixed.map_or(draft_ns, |fixed| Some(fixed.draft));
        let SpeculationConfig { tokens, drafts, always, .. } = self.config;
        let most = drafts.map_or(tokens, |drafts| drafts.min(tokens));
        let best = if always { most } else { draft_ns.map_or(1, |ns| outlook.draft_length(rates, ns, most)) };
        let steps_until_probe = self.steps_until_probe(sequences[0].0, fixed.is_some());
        *steps_until_probe = steps_until_probe.saturating_sub(1);
        let count = best.max((*steps_until_probe == 0).into());
        self.wants_head = count > 0;
        let drafted = match self.source {
            _ if count == 0 => None,
            Some(Source::Head) => self.ask_head(sequences, count, draft_ns.unwrap_or(0.0), outlook),
            _ => self.ask_model(sequences, count, fixed)?,
        };
        let Some((proposals, probe_ns)) = drafted else { return Ok(Vec::new()) };
        let steps = if best == 0 { probe_ns / PROBE_SHARE / outlook.ns } else { 0.0 };
        *self.steps_until_probe(sequences[0].0, fixed.is_some()) = PROBE_INTERVAL.max(steps as u32);
        for (seq, _) in &proposals {
            self.contexts.entry(*seq).and_modify(|context| context.is_drafted = true);
        }
        Ok(proposals)
    }

    fn steps_until_probe(&mut self, seq: SeqId, is_fixed: bool) -> &mut u32 {
        let own = self.contexts.get_mut(&seq).filter(|_| is_fixed);
        own.map_or(&mut self.steps_until_probe, |context| &mut context.steps_until_probe)
    }

    /// The head must wait until the device has no sampled tokens, which its own would overwrite.
    fn ask_head(
        &self,
        sequences: &[(SeqId, &SequenceTokens)],
        count: usize,
        ns: f64,
        outlook: &Outlook,
    ) -> Option<Drafted> {
        let proposals = sequences.iter().map(|(seq, _)| (*seq, Proposal::Drafts(count)));
        (!self.is_sampling).then(|| (proposals.collect(), ns + sequences.len() as f64 * outlook.row_ns))
    }

    /// `None` while the draft model catches up.
    fn ask_model(
        &mut self,
        sequences: &[(SeqId, &SequenceTokens)],
        count: usize,
        fixed: Option<FixedCosts>,
    ) -> device::Result<Option<Drafted>> {
        let Some(Source::Model(drafter)) = &mut self.source else { return Ok(None) };
        let started = Instant::now();
        let is_ready = drafter.catch_up(sequences)?;
        self.probe_ns += started.elapsed().as_nanos() as f64;
        let ready: Vec<_> =
            sequences.iter().zip(is_ready).filter_map(|(it, is_ready)| is_ready.then_some(*it)).collect();
        if ready.is_empty() {
            return Ok(None);
        }
        let started = Instant::now();
        let drafts = drafter.draft(&ready, count)?;
        let time = started.elapsed() / count as u32;
        self.observe_draft_time(time);
        let measured = std::mem::take(&mut self.probe_ns) + time.as_nanos() as f64;
        let known = |draft: Vec<u32>| draft.into_iter().take_while(|token| (*token as usize) < self.vocab).collect();
        let proposals = ready.iter().zip(drafts).map(|((seq, _), draft)| (*seq, Proposal::Tokens(known(draft))));
        // A probe takes one step of the draft model to catch up, and one to draft.
        Ok(Some((proposals.collect(), fixed.map_or(measured, |fixed| 2.0 * fixed.draft))))
    }
}

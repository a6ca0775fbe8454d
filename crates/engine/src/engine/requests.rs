//! Per-request state of an engine: the client's parameters, and what it has been sent.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use distkv_cluster::step_loop::Verdict;
use distkv_compute::device::{SampleRequest, SampledToken};
use distkv_model::sampler::Sampler;
use distkv_schedule::batch::BatchItem;
use distkv_schedule::cooperative::helper::HELPED;
use distkv_schedule::cooperative::wire::Score;
use distkv_schedule::failure::{FinishReason, RequestError};
use distkv_schedule::scheduler::Scheduler;
use distkv_schedule::sequence::{SeqId, Sequence};
use distkv_schedule::tokens::SequenceTokens;
use tokio::sync::mpsc;

use super::handle::{EngineOutput, EngineRequest};
use super::masks::{self, Masks, SequenceMasks};
use super::routing::{Recording, RoutingCache};
use super::scores::{self, Collected};

/// Observes every row of logits as `(sequence, position, logits)`, to compare runs.
pub type LogitTap = Box<dyn FnMut(SeqId, usize, &[f32]) + Send>;

pub(super) struct Client {
    outputs: mpsc::UnboundedSender<EngineOutput>,
    cancelled: Arc<AtomicBool>,
    label: Arc<str>,
    sampler: Sampler,
    /// The allowed next tokens, if the output is constrained by a grammar.
    masks: Option<SequenceMasks>,
    /// While a device samples from the rows of a proposal: the sampler after each of its tokens.
    ahead: Vec<Sampler>,
    stop_tokens: Vec<u32>,
    max_tokens: usize,
    generated: usize,
    started: bool,
    /// The prompt's logprobs, until they are reported.
    prompt_logprobs: Option<Collected>,
    keeps_stop_token: bool,
    routing: Option<Recording>,
    /// If the engine may suspend the request: what resumes it after the tokens that have been sent.
    request: Option<Box<EngineRequest>>,
}

/// A step's result for one sequence.
pub(super) struct Computed<'a> {
    /// Its last rows of logits, which the host scores or samples from.
    pub logits: &'a mut [f32],
    /// Set if the device has [scored its prompt](scores::requests).
    pub scores: Option<Vec<SampledToken>>,
    /// Set if the device has sampled its [next tokens](Clients::sample_requests).
    pub tokens: Option<std::vec::IntoIter<SampledToken>>,
}

pub(super) struct Clients {
    by_seq: BTreeMap<SeqId, Client>,
    masks: Masks,
    /// Set if the model records its routing.
    routing: Option<RoutingCache>,
}

impl Clients {
    pub(super) fn new(routing: Option<RoutingCache>, masks: Masks) -> Self {
        Self { by_seq: BTreeMap::new(), masks, routing }
    }

    /// Call this before a step is scheduled, and after its proposals are made.
    pub(super) fn poll_masks(&mut self, scheduler: &mut Scheduler) {
        let is_alone = self.by_seq.len() == 1;
        let constrained = self.by_seq.iter_mut().filter_map(|(seq, client)| Some((*seq, client.masks.as_mut()?)));
        masks::before_step(constrained, is_alone, scheduler);
    }

    /// Call this before the step of `items` is completed. Returns true if a mask is late.
    pub(super) fn await_masks(&mut self, items: &[BatchItem], scheduler: &mut Scheduler) -> bool {
        let is_alone = self.by_seq.len() == 1;
        let sampled: BTreeMap<_, _> = items.iter().filter(|item| item.ends).map(|item| (item.seq, item)).collect();
        let constrained = self.by_seq.iter_mut().filter_map(|(seq, client)| Some((seq, client.masks.as_mut()?)));
        let needed = constrained.filter_map(|(seq, masks)| Some((*sampled.get(seq)?, masks)));
        masks::before_sampling(needed.collect(), is_alone, &mut self.masks, scheduler)
    }

    /// Prepares for a request that is about to be scheduled. If it wants its routing, returns the first position that must
    /// be computed for that.
    pub(super) fn begin_routing(
        &mut self,
        seq: SeqId,
        request: &EngineRequest,
        weights: Option<[u8; 32]>,
    ) -> Result<Option<usize>, RequestError> {
        let Some((from, client)) = request.sampling.routing_from.zip(self.by_seq.get_mut(&seq)) else {
            return Ok(None);
        };
        let invalid = |problem: &str| Err(RequestError::Internal(problem.into()));
        match &self.routing {
            None => invalid("this instance was started without --enable-return-routed-experts"),
            Some(_) if from as usize >= request.prompt.len() => invalid("the routed experts begin after the prompt"),
            Some(cache) => Ok(Some(client.routing.insert(cache.begin(request, from as usize, weights)).end(cache))),
        }
    }

    pub(super) fn wants_routing(&self, item: &BatchItem) -> bool {
        self.by_seq.get(&item.seq).is_some_and(|client| client.routing.is_some())
    }

    /// Takes the experts of the first `count` rows of `item`, from the `rows` of all. `tokens` are given if a token follows.
    fn add_routing(&mut self, item: &BatchItem, rows: &[u16], count: usize, tokens: Option<&SequenceTokens>) {
        let Some((client, cache)) = self.by_seq.get_mut(&item.seq).zip(self.routing.as_mut()) else { return };
        let Some(recording) = &mut client.routing else { return };
        recording.add(item.position as usize, &rows[..rows.len() / item.rows.len() * count], cache);
        if let Some(output) = tokens.map(|tokens| recording.report(tokens, cache)) {
            client.send(output);
        }
    }

    pub(super) fn add(
        &mut self,
        seq: SeqId,
        request: &EngineRequest,
        outputs: mpsc::UnboundedSender<EngineOutput>,
        cancelled: Arc<AtomicBool>,
    ) {
        let EngineRequest { sampling, resume, stop_tokens, .. } = request;
        let prompt = request.penalized();
        let constraint = sampling.constraint.clone();
        let client = Client {
            outputs,
            cancelled,
            label: request.label.clone(),
            sampler: Sampler::resumed(sampling, prompt, resume, rand::random()).suppress_eos(stop_tokens),
            masks: constraint.map(|constraint| SequenceMasks::begin(constraint, resume.clone(), &mut self.masks)),
            ahead: Vec::new(),
            stop_tokens: request.stop_tokens.clone(),
            max_tokens: request.max_tokens,
            generated: request.resume.len(),
            started: false,
            prompt_logprobs: request.prompt_logprobs.then(Collected::default),
            keeps_stop_token: sampling.keeps_stop_token,
            routing: None,
            request: None,
        };
        self.by_seq.insert(seq, client);
    }

    pub(super) fn retain_request(&mut self, seq: SeqId, request: EngineRequest) {
        self.by_seq.entry(seq).and_modify(|client| client.request = Some(Box::new(request)));
    }

    /// `None` once the request has ended.
    pub(super) fn retained(&self, seq: SeqId) -> Option<&EngineRequest> {
        self.by_seq.get(&seq)?.request.as_deref()
    }

    /// Returns a retained request for the scheduler, and tells its client the `version` of the weights.
    pub(super) fn release(&mut self, seq: SeqId, version: Option<&str>) -> EngineRequest {
        self.announce_version([seq].into_iter(), version);
        let Client { request, prompt_logprobs, .. } = &self.by_seq[&seq];
        let request = request.as_deref().expect("the request is retained").clone();
        EngineRequest { prompt_logprobs: prompt_logprobs.is_some(), ..request }
    }

    pub(super) fn announce_version(&self, sequences: impl Iterator<Item = SeqId>, version: Option<&str>) {
        let Some(version) = version else { return };
        sequences
            .filter_map(|seq| self.by_seq.get(&seq))
            .for_each(|client| client.send(EngineOutput::Version(version.into())));
    }

    pub(super) fn rename(&mut self, old: SeqId, new: SeqId) {
        let client = self.by_seq.remove(&old);
        self.by_seq.extend(client.map(|client| (new, client)));
    }

    /// Finishes a request that may not have started.
    pub(super) fn end_early(&mut self, seq: SeqId, reason: FinishReason) {
        if let Some(client) = self.by_seq.get(&seq).filter(|client| !client.started) {
            client.send(EngineOutput::Started { cached_tokens: 0 });
        }
        self.finish(seq, reason);
    }

    /// Tells the client of a sequence in the step that is about to be computed, if it is its first. From then on, the
    /// request stays on this instance.
    pub(super) fn start<'a>(&mut self, seq: SeqId, sequence: impl FnOnce() -> Option<&'a Sequence>) {
        if let Some(client) = self.by_seq.get_mut(&seq).filter(|client| !client.started)
            && let Some(sequence) = sequence()
        {
            client.started = true;
            client.send(EngineOutput::Started { cached_tokens: sequence.lookup.cached_tokens() });
        }
    }

    /// Removes and returns the sequences whose clients have disconnected.
    pub(super) fn take_cancelled(&mut self) -> Vec<SeqId> {
        let gone = |c: &Client| c.cancelled.load(Ordering::Acquire) || c.outputs.is_closed();
        let cancelled: Vec<_> = self.by_seq.iter().filter(|(_, c)| gone(c)).map(|(&seq, _)| seq).collect();
        cancelled.iter().for_each(|seq| drop(self.by_seq.remove(seq)));
        cancelled
    }

    /// Ends a request that has no memory for its next token. That is an error if it has generated nothing, if the memory
    /// exists but cannot be used at present, or if the instance `has_lost_memory`.
    pub(super) fn out_of_memory(&mut self, seq: SeqId, error: RequestError, has_lost_memory: bool) {
        if self.by_seq.get(&seq).is_none_or(|client| client.generated == 0) || error.is_temporary_lack_of_memory() {
            self.fail(seq, error);
        } else if has_lost_memory {
            self.fail(seq, RequestError::memory_lost());
        } else {
            tracing::info!(request_id = &*self.by_seq[&seq].label, %error, "a completion ends because the KV memory is exhausted");
            self.finish(seq, FinishReason::Length);
        }
    }

    /// Ends a request with an error.
    pub(super) fn fail(&mut self, seq: SeqId, error: RequestError) {
        if let Some(client) = self.by_seq.remove(&seq) {
            // The client may have disconnected.
            let _ = client.outputs.send(EngineOutput::Failed(error));
        }
    }

    /// All unfinished requests.
    pub(super) fn all(&self) -> Vec<SeqId> {
        self.by_seq.keys().copied().collect()
    }

    pub(super) fn has(&self, seq: SeqId) -> bool {
        self.by_seq.contains_key(&seq)
    }

    pub(super) fn len(&self) -> usize {
        self.by_seq.len()
    }

    /// Takes the logprobs that a helper has computed.
    pub(super) fn add_scores(&mut self, seq: SeqId, first: u32, rows: Vec<Score>) {
        if let Some(collected) = self.by_seq.get_mut(&seq).and_then(|client| client.prompt_logprobs.as_mut()) {
            collected.insert(first as usize, rows.into_iter().map(scores::decode));
        }
    }

    /// True if the sequence's tokens need logprobs that a device lacks.
    pub(super) fn needs_host(&self, seq: SeqId) -> bool {
        self.by_seq.get(&seq).is_some_and(|client| client.sampler.needs_host())
    }

    /// True if the item's rows of logits are for its prompt's logprobs.
    pub(super) fn scores(&self, item: &BatchItem) -> bool {
        // A helper has no client, and computes logits only for those.
        let scores = self.by_seq.get(&item.seq).map_or(item.seq == HELPED, |it| it.prompt_logprobs.is_some());
        scores && !item.logits.is_empty()
    }

    /// The sampling requests of items that reach the end of their sequence: one, and one more for each proposed token. A
    /// request that allows no token fails here.
    pub(super) fn sample_requests<'a>(
        &mut self,
        items: impl Iterator<Item = &'a BatchItem>,
        vocab: usize,
    ) -> Vec<SampleRequest<'_>> {
        let mut index = BTreeMap::new();
        for item in items {
            match self.by_seq.get(&item.seq).map(|client| client.sampler.check(vocab)) {
                Some(Ok(())) => drop(index.insert(item.seq, item)),
                Some(Err(error)) => self.fail(item.seq, RequestError::Internal(error.to_string())),
                None => {}
            }
        }
        let mut requests = Vec::with_capacity(index.len());
        for (item, client) in self.by_seq.iter_mut().filter_map(|(seq, client)| Some((index.get(seq)?, client))) {
            client.look_ahead(&item.proposal);
            requests.extend(client.sample_requests(item.logits.end - 1 - item.proposal.len() as u32, vocab));
        }
        requests
    }

    /// True if a sequence of this length and `limit` continues after the token being sampled, unless that is a stop
    /// token.
    pub(super) fn continues(&self, seq: SeqId, tokens: usize, limit: usize) -> bool {
        let client = self.by_seq.get(&seq);
        client.is_some_and(|client| client.generated + 1 < client.max_tokens && tokens + 1 < limit)
    }

    /// Processes a step's result for a sequence: reports prompt logprobs, samples if the rows reach the sequence's end and
    /// for as long as that confirms the proposal, and notifies the client. Appends to `tokens` those that the sequence
    /// continues with. `routing` has the experts of its rows, if it wants them.
    pub(super) fn advance(
        &mut self,
        item: &BatchItem,
        sequence: &Sequence,
        mut computed: Computed<'_>,
        vocab: usize,
        routing: &[u16],
        tokens: &mut Vec<u32>,
    ) -> Verdict {
        let certain = item.rows.len() - item.proposal.len();
        self.add_routing(item, routing, certain, None);
        let Some(client) = self.by_seq.get_mut(&item.seq) else { return Verdict::Over };
        if item.logits.is_empty() {
            return Verdict::Continues;
        }
        let end = item.end();
        if let Some(collected) = &mut client.prompt_logprobs {
            match scores::of_step(item, sequence, &mut computed, vocab) {
                Ok((first, rows)) => collected.insert(first, rows.into_iter()),
                Err(error) => {
                    self.fail(item.seq, RequestError::Internal(error.to_string()));
                    return Verdict::Over;
                }
            }
            if end >= sequence.params.prompt_len
                && let Some(collected) = client.prompt_logprobs.take()
            {
                client.send(EngineOutput::PromptLogprobs(collected.finish(sequence.params.prompt_len)));
            }
        }
        for row in (0..=item.proposal.len()).filter(|_| item.ends) {
            let first = (computed.logits.len() / vocab).saturating_sub(1 + item.proposal.len());
            self.add_routing(item, routing, certain + row, Some(&sequence.tokens));
            let is_last = end + row + 1 >= sequence.params.limit;
            match self.emit(item.seq, &mut computed, (first + row) * vocab..(first + row + 1) * vocab, is_last) {
                ControlFlow::Break(verdict) => return verdict,
                ControlFlow::Continue(token) => tokens.push(token),
            }
            if tokens.last() != item.proposal.get(row) {
                break;
            }
        }
        Verdict::Continues
    }

    /// Takes the next token from `computed`, whose `row` has its logits, and sends it. Breaks unless the sequence
    /// continues with that token.
    fn emit(
        &mut self,
        seq: SeqId,
        computed: &mut Computed<'_>,
        row: Range<usize>,
        is_last: bool,
    ) -> ControlFlow<Verdict, u32> {
        let Some(client) = self.by_seq.get_mut(&seq) else { return ControlFlow::Break(Verdict::Over) };
        let allowed = match client.masks.as_ref().map(SequenceMasks::next) {
            None => None,
            Some(None) => return ControlFlow::Break(Verdict::Continues),
            Some(Some(Ok(state))) if state.is_terminated => {
                return ControlFlow::Break(self.finish(seq, FinishReason::Stop));
            }
            Some(Some(Ok(state))) => Some(state.allowed.bits()),
            Some(Some(Err(problem))) => {
                let error = RequestError::Grammar(format!("cannot follow the request's grammar: {problem}"));
                self.fail(seq, error);
                return ControlFlow::Break(Verdict::Over);
            }
        };
        let sampled = match computed.tokens.as_mut().map(Iterator::next) {
            None => client.sampler.sample_allowed(&mut computed.logits[row], allowed),
            Some(Some(sampled)) => client.sampler.accept(sampled),
            Some(None) => return ControlFlow::Break(Verdict::Continues),
        };
        let (id, logprobs) = match sampled {
            Ok(sampled) => sampled,
            Err(error) => {
                self.fail(seq, RequestError::Internal(error.to_string()));
                return ControlFlow::Break(Verdict::Over);
            }
        };
        if client.stop_tokens.contains(&id) {
            if client.keeps_stop_token {
                client.send(EngineOutput::Token { id, logprobs });
            }
            return ControlFlow::Break(self.finish(seq, FinishReason::Stop));
        }
        if let Some(masks) = &mut client.masks {
            masks.accept(id, &mut self.masks);
        }
        client.send(EngineOutput::Token { id, logprobs });
        client.generated += 1;
        if let Some(request) = &mut client.request {
            request.resume.push(id);
        }
        if client.generated >= client.max_tokens || is_last {
            return ControlFlow::Break(self.finish(seq, FinishReason::Length));
        }
        ControlFlow::Continue(id)
    }

    /// True for an embedding request.
    pub(super) fn embeds(&self, seq: SeqId) -> bool {
        self.by_seq.get(&seq).is_some_and(|client| client.max_tokens == 0)
    }

    /// Ends a request with the `vector` of its prompt's last row.
    pub(super) fn embedded(&mut self, seq: SeqId, vector: Vec<f32>) -> Verdict {
        if let Some(client) = self.by_seq.get(&seq) {
            client.send(EngineOutput::Embedding(vector));
        }
        self.finish(seq, FinishReason::Stop)
    }

    fn finish(&mut self, seq: SeqId, reason: FinishReason) -> Verdict {
        if let Some(client) = self.by_seq.remove(&seq) {
            client.send(EngineOutput::Finished { reason });
        }
        Verdict::Over
    }
}

impl Client {
    /// Prepares the sampling after each token of `proposal`.
    fn look_ahead(&mut self, proposal: &[u32]) {
        self.ahead.clear();
        for &token in proposal {
            let mut sampler = self.ahead.last().unwrap_or(&self.sampler).clone();
            if sampler.accept(SampledToken { token: Some(token), logprobs: None }).is_err() {
                return;
            }
            self.ahead.push(sampler);
        }
    }

    /// The sampling requests for the rows of logits from `first` on, as far as the grammar allows tokens.
    fn sample_requests(&self, first: u32, vocab: usize) -> impl Iterator<Item = SampleRequest<'_>> {
        [&self.sampler].into_iter().chain(&self.ahead).zip(0..).map_while(move |(sampler, index)| {
            let mut request = sampler.device_params(first + index, vocab);
            if let Some(masks) = &self.masks {
                request.allowed = Some(masks.allowed(index as usize)?.bits());
            }
            Some(request)
        })
    }

    fn send(&self, output: EngineOutput) {
        // The step loop detects a disconnected client by its flag.
        let _ = self.outputs.send(output);
    }
}

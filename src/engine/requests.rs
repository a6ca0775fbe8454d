//! Per-request state of an engine: the client's parameters, and what it has been sent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::mpsc;

use super::handle::{FinishReason, Output, Request};
use super::masks::{Masks, Pending, Step};
use crate::device::{SampleRequest, SampledToken};
use crate::model::sampler::{Sampler, TokenLogprobs};
use crate::schedule::batch::BatchItem;
use crate::schedule::sequence::{SeqId, Sequence};

/// Observes every row of logits as `(sequence, position, logits)`, to compare runs.
pub type LogitTap = Box<dyn FnMut(SeqId, usize, &[f32]) + Send>;

pub(super) struct Client {
    outputs: mpsc::UnboundedSender<Output>,
    cancelled: Arc<AtomicBool>,
    sampler: Sampler,
    /// The allowed next tokens, if the output is constrained by a grammar.
    mask: Option<Mask>,
    stop_tokens: Vec<u32>,
    max_tokens: usize,
    generated: usize,
    started: bool,
    has_borrowed: bool,
    /// The prompt's logprobs, until they are reported.
    prompt_logprobs: Option<Vec<TokenLogprobs>>,
}

/// The allowed next tokens.
enum Mask {
    Pending(Pending),
    /// The mask has been received, or computing it failed.
    Known(Box<Result<Step, String>>),
}

impl Mask {
    fn wait(self) -> Result<Step, String> {
        match self {
            Self::Pending(pending) => pending.wait(),
            Self::Known(step) => *step,
        }
    }
}

/// A step's result for one sequence.
pub(super) enum Computed<'a> {
    /// Its rows of logits, `[item.logits, vocab]`.
    Logits(&'a mut [f32]),
    /// The token that the device sampled, if the rows reach the sequence's end.
    Chosen(Option<SampledToken>),
}

/// A sequence's state after a step.
pub(super) enum Verdict {
    /// It continues, with this token if one was sampled.
    Continues(Option<u32>),
    /// It finished or failed, and the client has been notified.
    Over,
}

#[derive(Default)]
pub(super) struct Clients {
    by_seq: BTreeMap<SeqId, Client>,
    masks: Masks,
}

impl Clients {
    pub(super) fn add(
        &mut self,
        seq: SeqId,
        request: &Request,
        outputs: mpsc::UnboundedSender<Output>,
        cancelled: Arc<AtomicBool>,
    ) {
        let Request { sampling, prompt, resume, stop_tokens, .. } = request;
        let constraint = sampling.constraint.clone();
        let client = Client {
            outputs,
            cancelled,
            sampler: Sampler::resumed(sampling, prompt, resume, rand::random()).suppress_eos(stop_tokens, resume.len()),
            mask: constraint.map(|constraint| Mask::Pending(self.masks.begin(constraint, resume.clone()))),
            stop_tokens: request.stop_tokens.clone(),
            max_tokens: request.max_tokens,
            generated: request.resume.len(),
            started: false,
            has_borrowed: false,
            prompt_logprobs: request.prompt_logprobs.then(Vec::new),
        };
        self.by_seq.insert(seq, client);
    }

    /// Records that a request borrowed memory. True the first time.
    pub(super) fn note_loan(&mut self, seq: SeqId) -> bool {
        self.by_seq.get_mut(&seq).is_some_and(|client| !std::mem::replace(&mut client.has_borrowed, true))
    }

    /// Removes and returns the sequences whose clients have disconnected.
    pub(super) fn take_cancelled(&mut self) -> Vec<SeqId> {
        let gone = |c: &Client| c.cancelled.load(Ordering::Acquire) || c.outputs.is_closed();
        let cancelled: Vec<_> = self.by_seq.iter().filter(|(_, c)| gone(c)).map(|(&seq, _)| seq).collect();
        cancelled.iter().for_each(|seq| drop(self.by_seq.remove(seq)));
        cancelled
    }

    /// Ends a request that has no memory for its next token. That is an error only if it has generated nothing.
    pub(super) fn out_of_memory(&mut self, seq: SeqId, message: String) {
        if self.by_seq.get(&seq).is_some_and(|client| client.generated > 0) {
            tracing::info!(seq, message, "an answer ends for want of KV memory");
            self.finish(seq, FinishReason::Length);
        } else {
            self.fail(seq, message);
        }
    }

    /// Ends a request with an error.
    pub(super) fn fail(&mut self, seq: SeqId, message: String) {
        if let Some(client) = self.by_seq.remove(&seq) {
            // The client may have disconnected.
            let _ = client.outputs.send(Output::Failed { message });
        }
    }

    pub(super) fn fail_all(&mut self, message: &str) {
        for seq in self.all() {
            self.fail(seq, message.to_string());
        }
    }

    /// All unfinished requests.
    pub(super) fn all(&self) -> Vec<SeqId> {
        self.by_seq.keys().copied().collect()
    }

    pub(super) fn len(&self) -> usize {
        self.by_seq.len()
    }

    /// True if the host needs a sequence's rows of logits, for prompt logprobs or an embedding.
    pub(super) fn wants_logits(&self, item: &BatchItem) -> bool {
        let wants = |c: &Client| c.prompt_logprobs.is_some() || c.max_tokens == 0;
        self.by_seq.get(&item.seq).is_some_and(wants)
    }

    /// The sampling request of each item that reaches the end of its sequence, with the item's index. A request that
    /// allows no token fails here.
    pub(super) fn choices(&mut self, items: &[BatchItem], vocab: usize) -> (Vec<usize>, Vec<SampleRequest<'_>>) {
        let mut index = BTreeMap::new();
        for (i, item) in items.iter().enumerate().filter(|(_, item)| item.ends) {
            match self.by_seq.get(&item.seq).map(|client| client.sampler.check(vocab)) {
                Some(Ok(())) => drop(index.insert(item.seq, i)),
                Some(Err(error)) => self.fail(item.seq, error.to_string()),
                None => {}
            }
        }
        let clients = self.by_seq.iter_mut().filter_map(|(seq, client)| Some((*index.get(seq)?, client)));
        clients.filter_map(|(i, client)| Some((i, client.choice(items[i].logits.end - 1, vocab)?))).unzip()
    }

    /// True if a sequence of this length and `limit` continues after the token being sampled, unless that is a stop
    /// token.
    pub(super) fn goes_on(&self, seq: SeqId, tokens: usize, limit: usize) -> bool {
        let client = self.by_seq.get(&seq);
        client.is_some_and(|client| client.generated + 1 < client.max_tokens && tokens + 1 < limit)
    }

    /// Processes a sequence's logits (`[item.logits, vocab]`) or its sampled token: reports prompt logprobs, samples
    /// if the rows reach the sequence's end, and notifies the client.
    pub(super) fn advance(
        &mut self,
        item: &BatchItem,
        sequence: &Sequence,
        computed: Computed<'_>,
        vocab: usize,
    ) -> Verdict {
        let Some(client) = self.by_seq.get_mut(&item.seq) else { return Verdict::Over };
        if !client.started {
            client.started = true;
            client.send(Output::Started { cached_tokens: sequence.cached_tokens });
        }
        if item.logits.is_empty() {
            return Verdict::Continues(None);
        }
        let end = item.position as usize + item.rows.len();
        if let (Some(collected), Computed::Logits(logits)) = (&mut client.prompt_logprobs, &computed) {
            let first = end - item.logits.len();
            if first == 0 {
                // Prefill starts, possibly again after a preemption.
                collected.clear();
            }
            for (row, position) in logits.chunks_exact(vocab).zip(first..sequence.prompt_len - 1) {
                match client.sampler.prompt_logprobs(row, sequence.tokens[position + 1]) {
                    Ok(logprobs) => collected.push(logprobs),
                    Err(error) => {
                        self.fail(item.seq, error.to_string());
                        return Verdict::Over;
                    }
                }
            }
            if end >= sequence.prompt_len
                && let Some(collected) = client.prompt_logprobs.take()
            {
                client.send(Output::PromptLogprobs(collected));
            }
        }
        if !item.ends {
            return Verdict::Continues(None);
        }
        let step = match client.mask.take().map(Mask::wait).transpose() {
            Ok(Some(step)) if step.over => return self.finish(item.seq, FinishReason::Stop),
            Ok(step) => step,
            Err(message) => {
                self.fail(item.seq, message);
                return Verdict::Over;
            }
        };
        let chosen = match computed {
            Computed::Logits(logits) => {
                let last = logits.len() - vocab;
                client.sampler.sample_allowed(&mut logits[last..], step.as_ref().map(|step| step.allowed.bits()))
            }
            Computed::Chosen(Some(chosen)) => client.sampler.accept(chosen),
            Computed::Chosen(None) => return Verdict::Continues(None),
        };
        let (id, logprobs) = match chosen {
            Ok(chosen) => chosen,
            Err(error) => {
                self.fail(item.seq, error.to_string());
                return Verdict::Over;
            }
        };
        if client.stop_tokens.contains(&id) {
            return self.finish(item.seq, FinishReason::Stop);
        }
        client.mask = step.map(|step| Mask::Pending(self.masks.go_on(step.guide, id)));
        client.send(Output::Token { id, logprobs });
        client.generated += 1;
        if client.generated >= client.max_tokens || end + 1 >= sequence.limit {
            return self.finish(item.seq, FinishReason::Length);
        }
        Verdict::Continues(Some(id))
    }

    /// True for an embedding request.
    pub(super) fn embeds(&self, seq: SeqId) -> bool {
        self.by_seq.get(&seq).is_some_and(|client| client.max_tokens == 0)
    }

    /// Handles the prompt's last row.
    pub(super) fn embedded(&mut self, seq: SeqId, row: &[f32]) -> Verdict {
        if let Some(client) = self.by_seq.get(&seq) {
            client.send(Output::Embedding(row.to_vec()));
        }
        self.finish(seq, FinishReason::Stop)
    }

    fn finish(&mut self, seq: SeqId, reason: FinishReason) -> Verdict {
        if let Some(client) = self.by_seq.remove(&seq) {
            client.send(Output::Finished { reason });
        }
        Verdict::Over
    }
}

impl Client {
    /// The sampling request for the next token; `None` if the grammar allows no token or has failed.
    fn choice(&mut self, row: u32, vocab: usize) -> Option<SampleRequest<'_>> {
        self.mask = self.mask.take().map(|mask| Mask::Known(Box::new(mask.wait())));
        let allowed = match &self.mask {
            Some(Mask::Known(step)) => match &**step {
                Ok(step) if !step.over => Some(step.allowed.bits()),
                _ => return None,
            },
            _ => None,
        };
        Some(SampleRequest { allowed, ..self.sampler.device_params(row, vocab) })
    }

    fn send(&self, output: Output) {
        // The step loop detects a disconnected client by its flag.
        let _ = self.outputs.send(output);
    }
}

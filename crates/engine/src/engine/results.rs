//! Decides which results of a step the device computes and which rows the host reads, and gives each item its own.

use std::ops::Range;

use distkv_compute::device::{SampleRequest, SampledToken};
use distkv_schedule::batch::{Batch, BatchItem};
use distkv_schedule::scheduler::Scheduler;

use super::requests::{Clients, Computed};
use super::scores;
use crate::outputs::StepOutputs;

/// Where the results of a step are. All lists hold ascending indices of its logit rows.
#[derive(Default)]
pub(super) struct ResultPlan {
    /// The host reads their logits.
    pub logits: Vec<u32>,
    /// The host reads their final hidden states.
    pub hidden: Vec<u32>,
    /// The device scores them, or samples from them.
    sampled: Vec<u32>,
    /// An item has prompt logprobs.
    pub has_scores: bool,
}

/// True if the step has logit rows, and they are all for embeddings.
pub(super) fn only_embeds(batch: &Batch, clients: &Clients) -> bool {
    let mut items = batch.items.iter().filter(|item| !item.logits.is_empty());
    !batch.logit_rows.is_empty() && items.all(|item| clients.embeds(item.seq) && !clients.scores(item))
}

/// The logit rows that an item's next tokens are sampled from.
fn token_rows(item: &BatchItem) -> Range<u32> {
    item.logits.end - if item.ends { 1 + item.proposal.len() as u32 } else { 0 }..item.logits.end
}

/// The indices of the elements of `list` that are in `rows`.
fn find(list: &[u32], rows: &Range<u32>) -> Range<usize> {
    list.partition_point(|row| *row < rows.start)..list.partition_point(|row| *row < rows.end)
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SampledBy {
    Device,
    Host,
    /// The host, which also shows all rows to a tap.
    Tapped,
}

impl ResultPlan {
    /// Also returns the requests for the device, by row.
    pub fn new<'a>(
        (batch, scheduler): (&Batch, &Scheduler),
        clients: &'a mut Clients,
        sampler: SampledBy,
        vocab: usize,
    ) -> (Self, Vec<SampleRequest<'a>>) {
        let mut plan = Self::default();
        let mut requests = Vec::new();
        let mut on_device = Vec::new();
        for item in batch.items.iter().filter(|item| !item.logits.is_empty()) {
            let mut on_host = if sampler == SampledBy::Tapped { item.logits.clone() } else { 0..0 };
            if let Some(sequence) = scheduler.get(item.seq).filter(|_| clients.scores(item)) {
                plan.has_scores = true;
                match scores::requests(item, sequence).filter(|_| sampler == SampledBy::Device) {
                    Some(scored) => requests.extend(scored),
                    None => on_host = item.logits.clone(),
                }
            }
            if item.ends && clients.embeds(item.seq) {
                plan.hidden.push(item.logits.end - 1);
            } else if item.ends && on_host.is_empty() {
                match sampler == SampledBy::Device && !clients.needs_host(item.seq) {
                    true => on_device.push(item),
                    false => on_host = token_rows(item),
                }
            }
            plan.logits.extend(on_host);
        }
        requests.extend(clients.sample_requests(on_device.into_iter(), vocab));
        requests.sort_by_key(|request| request.row);
        plan.sampled.extend(requests.iter().map(|request| request.row));
        (plan, requests)
    }

    /// The part of a step's results that belongs to `item`.
    pub fn computed<'a>(&self, item: &BatchItem, outputs: &'a mut StepOutputs, vocab: usize) -> Computed<'a> {
        let on_host = find(&self.logits, &item.logits);
        let token_rows = token_rows(item);
        let mut take = |rows: Range<u32>| {
            let tokens = outputs.tokens[find(&self.sampled, &rows)].iter_mut();
            Vec::from_iter(tokens.map(|it| SampledToken { token: it.token, logprobs: it.logprobs.take() }))
        };
        let scores = (on_host.len() < item.logits.len()).then(|| take(item.logits.start..token_rows.start));
        let tokens = on_host.is_empty().then(|| take(token_rows).into_iter());
        Computed { logits: &mut outputs.logits[on_host.start * vocab..on_host.end * vocab], scores, tokens }
    }

    /// The final hidden state of an item that ends an embedding's prompt.
    pub fn hidden<'a>(&self, item: &BatchItem, outputs: &'a StepOutputs, width: usize) -> &'a [f32] {
        &outputs.hidden[find(&self.hidden, &item.logits).start * width..][..width]
    }
}

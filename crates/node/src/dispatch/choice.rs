//! A handler's end of the dispatcher: submits the choices of a request, and buffers their output.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use distkv_cluster::dispatch::message::{OfferRefusal, RunnerOutput, WeightsSource};
use distkv_cluster::dispatch::{Cluster, DispatchEvent, DispatchFailure, DispatchJob, RequestId};
use distkv_engine::engine::{self, FinishReason, Rejected};
use distkv_model::sampler::TokenLogprobs;
use tokio::sync::mpsc;

use super::task::{DispatchedWork, PromptBlocks};
use super::work::{Detail, TokenizedRequest};
use crate::accounts::RequestRecord;
use crate::budget::Reservation;
use crate::error::NodeError;
use crate::model::{Model, unknown_model};
use crate::node::Node;
use crate::offload::blocking;

/// The output that a stream's client may leave unread before its request leaves its runner. That is about 25,000 tokens
/// without logprobs. The choices of a request share it, but each has at least the minimum.
const BUFFER_BYTES: usize = 2 << 20;
/// A choice's request has reserved this much. The rest is reserved when it is needed, if there is room.
pub const MIN_BUFFER_BYTES: usize = 64 << 10;
/// The blocks of a longer prompt are named off the server's threads.
const MAX_INLINE_TOKENS: usize = 32 << 10;

impl Choice {
    /// Submits the `choices` of one request, each with its `max_tokens`. `n` consecutive ones have the same prompt, and `pin` is
    /// set if earlier ones have been given a source. Returns when engines have accepted all, with the source that they share.
    pub async fn submit_all(
        state: &Arc<Node>,
        model: &Arc<Model>,
        (choices, n): (Vec<(TokenizedRequest, usize)>, usize),
        is_stream: bool,
        pin: Option<WeightsSource>,
    ) -> Result<(Vec<Self>, Option<WeightsSource>), NodeError> {
        let count = choices.len();
        let is_continued = pin.is_some();
        let mut pin = pin.or(model.pin);
        let limit = if is_stream { (BUFFER_BYTES / count.max(1)).max(MIN_BUFFER_BYTES) } else { usize::MAX };
        let mut submitted = Vec::<Choice>::with_capacity(count);
        let mut blocks = Arc::<PromptBlocks>::default();
        for (index, (work, max_tokens)) in choices.into_iter().enumerate() {
            blocks = if index.is_multiple_of(n) { Arc::default() } else { blocks };
            let task = DispatchedWork { work: work.into(), max_tokens, model: model.clone(), blocks: blocks.clone() };
            if index.is_multiple_of(n) {
                name_long_prompt(state, &task).await?;
            }
            let tenant = task.work.flow.tenant;
            let bytes = task.work.bytes();
            // The embeddings of one request are submitted in several parts.
            let pins_early = pin.is_none() && (count > 1 || max_tokens == 0);
            // If a choice is refused, the earlier ones are dropped, which cancels them.
            let is_further_choice = index > 0 || is_continued;
            let job = DispatchJob { request: task, tenant, max_tokens, bytes, pin, pins_early, is_further_choice };
            let mut choice = Choice::new(state, job, limit);
            // Only the first choice has to fit the queue, so the others wait for its verdict.
            if pins_early || !is_further_choice && count > 1 {
                let source = choice.accepted().await?;
                pin.get_or_insert(source);
            }
            submitted.push(choice);
        }
        for choice in &mut submitted {
            choice.accepted().await?;
        }
        Ok((submitted, pin))
    }

    /// Ends this choice, and continues with the output of `work`, which the same weights compute. A full queue admits it.
    pub async fn replace(&mut self, mut work: TokenizedRequest, max_tokens: usize) -> Result<(), NodeError> {
        work.sampling.seed.get_or_insert_with(|| self.state.next_seed());
        let task = DispatchedWork { work: work.into(), max_tokens, model: self.model.clone(), blocks: Arc::default() };
        name_long_prompt(&self.state, &task).await?;
        let job = DispatchJob {
            tenant: task.work.flow.tenant,
            bytes: task.work.bytes(),
            request: task,
            max_tokens,
            pin: self.source,
            pins_early: false,
            is_further_choice: true,
        };
        self.set_ending(FinishReason::Stop);
        *self = Self::new(&self.state, job, self.buffer.limit);
        Ok(())
    }
}

async fn name_long_prompt(state: &Node, task: &DispatchedWork) -> Result<(), NodeError> {
    if task.work.prompt.len() > MAX_INLINE_TOKENS && state.holders(task).len() > 1 {
        let task = task.clone();
        blocking(move || Ok(task.prompt().tokens)).await?;
    }
    Ok(())
}

pub enum Delivery {
    Accepted(Box<WeightsSource>),
    Output(RunnerOutput<Detail>),
    Failed(DispatchFailure),
}

impl Delivery {
    pub fn is_last(&self) -> bool {
        matches!(self, Self::Output(RunnerOutput::Finished(_)) | Self::Failed(_))
    }

    /// What it takes of the buffer. What a prompt yields does not count, because resuming would only repeat that.
    fn bytes(&self) -> usize {
        let logprobs = |it: &Detail| if let Detail::Logprobs(it) = it { size_of_val(&*it.top) } else { 0 };
        match self {
            Self::Output(RunnerOutput::Token { detail, .. }) => size_of::<Self>() + detail.as_ref().map_or(0, logprobs),
            _ => 0,
        }
    }
}

/// What has been delivered and not read.
struct Buffer {
    bytes: AtomicUsize,
    limit: usize,
    is_full: AtomicBool,
    /// For what exceeds [`MIN_BUFFER_BYTES`]. `None` if the handler reads everything at once.
    reservation: Option<Reservation>,
}

impl Buffer {
    fn capacity(&self) -> usize {
        self.reservation
            .as_ref()
            .map_or(self.limit, |reservation| self.limit.min(MIN_BUFFER_BYTES + reservation.bytes()))
    }

    fn has_room_for(&self, bytes: usize) -> bool {
        let grows = |reservation: &Reservation| reservation.try_grow(2 * bytes - MIN_BUFFER_BYTES);
        bytes <= self.capacity() || bytes <= self.limit && self.reservation.as_ref().is_some_and(grows)
    }
}

/// The dispatcher's end of a [`Choice`].
pub struct ChoiceClient {
    deliveries: mpsc::UnboundedSender<Delivery>,
    buffer: Arc<Buffer>,
    pub record: Arc<RequestRecord>,
    /// The record has its present runner.
    pub knows_runner: bool,
}

impl ChoiceClient {
    /// Delivers, and returns true if that has filled the buffer.
    pub(crate) fn fills_with(&self, delivery: Delivery) -> bool {
        let buffer @ Buffer { bytes, is_full, .. } = &*self.buffer;
        let more = delivery.bytes();
        // The flag is set before the delivery, so the reader sees it when it has read everything.
        let fills = !buffer.has_room_for(bytes.fetch_add(more, Ordering::SeqCst) + more)
            && !is_full.swap(true, Ordering::SeqCst);
        // A choice that has been dropped is about to be canceled.
        _ = self.deliveries.send(delivery);
        fills
    }
}

/// The output of one choice, from whichever runners. Dropping it cancels the choice.
pub struct Choice {
    state: Arc<Node>,
    id: RequestId,
    model: Arc<Model>,
    deliveries: mpsc::UnboundedReceiver<Delivery>,
    buffer: Arc<Buffer>,
    source: Option<WeightsSource>,
    /// It was submitted with a source, so its model's name has been found before.
    is_pinned: bool,
    /// The prompt's logprobs until they are complete, and their number then.
    prompt_logprobs: Option<(Vec<TokenLogprobs>, usize)>,
    /// What a runner records if the choice is dropped before its end. `None` after the end.
    ending: Option<FinishReason>,
}

impl Choice {
    fn new(state: &Arc<Node>, job: DispatchJob<DispatchedWork>, limit: usize) -> Self {
        let DispatchedWork { work, model, .. } = &job.request;
        let (sender, deliveries) = mpsc::unbounded_channel();
        let model = model.clone();
        let prompt_logprobs = work.prompt_logprobs.then(|| (Vec::new(), work.prompt.len() - 1));
        let budget = state.budget_for(model.record.is_background());
        let reservation = (limit < usize::MAX).then(|| budget.open_for_output());
        let buffer =
            Arc::new(Buffer { bytes: AtomicUsize::new(0), limit, is_full: AtomicBool::new(false), reservation });
        let is_pinned = job.pin.is_some();
        let client = ChoiceClient {
            deliveries: sender,
            buffer: buffer.clone(),
            record: model.record.clone(),
            knows_runner: false,
        };
        let id = super::submit(state, job, client);
        let ending = Some(FinishReason::Abort);
        Self { state: state.clone(), id, model, deliveries, buffer, source: None, is_pinned, prompt_logprobs, ending }
    }

    pub fn request_id(&self) -> &str {
        &self.model.record.id
    }

    /// For a choice that its handler ends, as at a stop string.
    pub fn set_ending(&mut self, reason: FinishReason) {
        self.ending = self.ending.and(Some(reason));
    }

    async fn receive(&mut self) -> Result<Option<RunnerOutput<Detail>>, NodeError> {
        let delivery =
            self.deliveries.recv().await.ok_or_else(|| NodeError::Internal("the request has ended".into()))?;
        let buffer @ Buffer { bytes, is_full, .. } = &*self.buffer;
        let less = delivery.bytes();
        if bytes.fetch_sub(less, Ordering::SeqCst) - less <= buffer.capacity() / 2
            && is_full.swap(false, Ordering::SeqCst)
        {
            super::feed(&self.state, DispatchEvent::Drained(self.id));
        }
        self.ending.take_if(|_| delivery.is_last());
        match delivery {
            Delivery::Accepted(source) => self.source = Some(*source),
            Delivery::Output(output) => return Ok(Some(output)),
            Delivery::Failed(failure) => return Err(self.error(failure)),
        }
        Ok(None)
    }

    async fn accepted(&mut self) -> Result<WeightsSource, NodeError> {
        loop {
            match self.source {
                Some(source) => return Ok(source),
                // No output precedes the acceptance.
                None => drop(self.receive().await?),
            }
        }
    }

    /// The prompt's logprobs come as one part, and a failure as an error. Cancel-safe. Must not be called after `Finished`
    /// or an error.
    pub async fn next(&mut self) -> Result<RunnerOutput<Detail>, NodeError> {
        let incomplete = || NodeError::Internal("the logprobs of the prompt are incomplete".into());
        loop {
            match self.receive().await? {
                None => {}
                Some(RunnerOutput::Token { .. }) if self.prompt_logprobs.is_some() => return Err(incomplete()),
                Some(RunnerOutput::Detail(Detail::PromptLogprobs { offset, logprobs })) => {
                    let Some((gathered, total)) = &mut self.prompt_logprobs else { continue };
                    if offset > gathered.len() {
                        return Err(incomplete());
                    }
                    gathered.splice(offset.., logprobs);
                    if let Some((logprobs, _)) =
                        (gathered.len() == *total).then(|| self.prompt_logprobs.take()).flatten()
                    {
                        return Ok(RunnerOutput::Detail(Detail::PromptLogprobs { offset: 0, logprobs }));
                    }
                }
                Some(RunnerOutput::Detail(Detail::Provenance(provenance))) => self.model.provenances.add(*provenance),
                Some(RunnerOutput::Failed(error)) => return Err(error.into()),
                Some(output) => return Ok(output),
            }
        }
    }

    fn error(&self, failure: DispatchFailure) -> NodeError {
        let name = &self.model.name;
        let refusal = match failure {
            DispatchFailure::Refused(refusal) | DispatchFailure::Leaving(refusal) => refusal,
            DispatchFailure::Failed(error) => return error.into(),
            DispatchFailure::Exhausted => return engine::RequestError::TooLong(NO_MEMORY.into()).into(),
            DispatchFailure::Starved => return NodeError::Overloaded(STARVED.into()),
            DispatchFailure::Lost(loss) => return NodeError::ModelLost(loss),
            DispatchFailure::NoHolder if self.model.is_batch_invariant && self.source.is_none() => {
                return NodeError::ModelUnavailable(NO_INVARIANT_RUNNER);
            }
            DispatchFailure::NoHolder => OfferRefusal::OtherModel,
        };
        match refusal {
            OfferRefusal::NoAdapter if self.source.is_none() && !self.is_pinned => {
                unknown_model(&self.state.catalog.table(), name, self.model.record.holder())
            }
            OfferRefusal::BrokenAdapter(problem) => NodeError::BrokenAdapter { name: name.into(), problem },
            OfferRefusal::Engine(Rejected::Draining) if !self.state.is_draining() => {
                NodeError::ModelUnavailable("the nodes that have the model are shutting down")
            }
            refusal => refusal.into(),
        }
    }
}

const STARVED: &str = "overloaded: other requests have left no time for this background request; send it again";
const NO_MEMORY: &str = "prompt is too long for the cluster's KV memory";
const NO_INVARIANT_RUNNER: &str = "this node has --batch-invariant, and no node with that option can run the request";

impl Drop for Choice {
    fn drop(&mut self) {
        if let Some(reason) = self.ending {
            super::feed(&self.state, DispatchEvent::Cancel(self.id, reason));
        }
    }
}

//! The engine of an encoder. It has the interface of a decoder's engine, but no KV: an [`EncoderQueue`] fills each step
//! with whole inputs, and a request gets the vectors of all its inputs in one [`EngineOutput::Embedding`].

mod front;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use distkv_cluster::control::perf::{Fit, PerfModel};
use distkv_cluster::control::row::Backlog;
use distkv_compute::device::DeviceError;
use distkv_model::encoder::{EncoderModel, Input};
use distkv_schedule::encoding::{EncoderLimits, EncoderQueue, EncoderStep};
use distkv_schedule::sequence::SeqId;
use tokio::sync::mpsc;

use super::thread::INBOX;
use super::{Command, EngineHandle, EngineOutput, EngineRequest, FinishReason, RequestError, Running, Submission};
use front::Front;

/// An idle engine wakes this often, to show the watchdog that it works.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);

/// Computes one step in this many [slices](EncoderStep::slices).
pub type Encode = Box<dyn FnMut(&[Input], usize) -> Result<Encoded, DeviceError> + Send>;

#[derive(Default)]
pub struct Encoded {
    /// One for each input.
    pub vectors: Vec<Vec<f32>>,
    /// The time that the steps of other models have taken meanwhile.
    pub waited: Duration,
    pub has_busy_neighbor: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct EncoderConfig {
    pub limits: EncoderLimits,
    /// The most tokens of an input.
    pub max_len: usize,
    /// Maximum number of queued requests.
    pub max_waiting: usize,
}

struct Client {
    outputs: mpsc::UnboundedSender<EngineOutput>,
    cancelled: Arc<AtomicBool>,
    /// Those that no step has taken.
    inputs: std::vec::IntoIter<Input>,
    vectors: Vec<f32>,
}

impl Client {
    fn send(&self, output: EngineOutput) {
        // A client that has gone is removed before the next step.
        _ = self.outputs.send(output);
    }
}

pub struct EncoderEngine {
    model: EncoderModel,
    encode: Encode,
    queue: EncoderQueue,
    clients: BTreeMap<SeqId, Client>,
    front: Arc<Front>,
    /// Origin of the queue's clock.
    start: Instant,
    fit: Fit,
    last_id: SeqId,
    /// Requests received since the statistics were last published.
    received: usize,
}

impl EncoderEngine {
    /// Starts the engine's thread. `encode` must take any step within the limits, and any single input.
    pub fn start(config: EncoderConfig, model: EncoderModel, encode: Encode) -> std::io::Result<Running> {
        let (commands, inbox) = sync_channel(INBOX);
        let front = Arc::new(Front::new(config, commands.clone()));
        let engine = Self {
            model,
            encode,
            queue: EncoderQueue::new(config.limits),
            clients: BTreeMap::new(),
            front: front.clone(),
            start: Instant::now(),
            fit: Fit::default(),
            last_id: 0,
            received: 0,
        };
        let thread = std::thread::Builder::new().name("encoder".into()).spawn(move || engine.run(inbox))?;
        let draining = front.draining.clone();
        let lost = front.lost.clone();
        Ok(Running { handle: EngineHandle::new(front), commands, draining, lost, thread })
    }

    fn run(mut self, inbox: Receiver<Command>) {
        let _guard = self.front.lost.on_panic();
        let lost = self.step_until_stopped(&inbox).err();
        if let Some(reason) = &lost {
            tracing::error!(reason, requests = self.clients.len(), "the engine ends");
            self.front.draining.store(true, Ordering::Release);
            self.front.lost.set(reason);
        }
        let failure = EngineOutput::Failed(RequestError::node_ends(lost.as_deref().unwrap_or("the node was stopped")));
        self.clients.into_values().for_each(|client| client.send(failure.clone()));
        drop(self.encode);
        // Requests may have been accepted just before the device was lost.
        for command in inbox.iter().take(if lost.is_some() { usize::MAX } else { 0 }) {
            match command {
                Command::Stop => return,
                Command::Submit(submission) => _ = submission.outputs.send(failure.clone()),
                _ => {}
            }
        }
    }

    /// Fails if the device is lost.
    fn step_until_stopped(&mut self, inbox: &Receiver<Command>) -> Result<(), String> {
        let _watched = crate::watchdog::watching("a step");
        loop {
            distkv_compute::progress::note();
            let first = match self.queue.is_empty().then(|| inbox.recv_timeout(IDLE_INTERVAL)) {
                Some(Err(RecvTimeoutError::Disconnected)) => return Ok(()),
                waited => waited.and_then(Result::ok),
            };
            for command in first.into_iter().chain(inbox.try_iter()) {
                match command {
                    Command::Submit(submission) => self.receive(submission),
                    Command::Stop => return Ok(()),
                    // The others concern KV and updates.
                    _ => {}
                }
            }
            self.forget_cancelled();
            if let Some(step) = self.queue.next_step(self.start.elapsed()) {
                self.publish(step.rows, step.pairs);
                self.compute(&step)?;
            }
            self.publish(0, 0);
        }
    }

    fn receive(&mut self, Submission { request, outputs, cancelled }: Submission) {
        self.received += 1;
        self.last_id += 1;
        match self.inputs(&request) {
            Ok(inputs) => {
                let lengths = inputs.iter().map(|input| input.tokens.len() as u32).collect();
                self.queue.add(self.start.elapsed(), self.last_id, request.flow, lengths);
                let client = Client { outputs, cancelled, inputs: inputs.into_iter(), vectors: Vec::new() };
                self.clients.insert(self.last_id, client);
            }
            Err(problem) => _ = outputs.send(EngineOutput::Failed(RequestError::Internal(problem))),
        }
    }

    /// Validates a request, so that it cannot fail the step of others.
    fn inputs(&self, request: &EngineRequest) -> Result<Vec<Input>, String> {
        if request.max_tokens > 0 || request.adapter.is_some() || !request.images.is_empty() {
            return Err(
                "this model is an encoder, which generates no text and takes neither adapters nor images".into()
            );
        }
        let inputs = request.encoder_inputs().ok_or("the lengths of the inputs do not add up to the prompt's")?;
        inputs.iter().try_for_each(|input| self.model.check(input))?;
        Ok(inputs)
    }

    fn forget_cancelled(&mut self) {
        self.clients.retain(|id, client| {
            let is_gone = client.cancelled.load(Ordering::Acquire) || client.outputs.is_closed();
            if is_gone {
                self.queue.remove(*id);
            }
            !is_gone
        });
    }

    /// Fails if the device is lost. Any other error ends only the requests of the step.
    fn compute(&mut self, step: &EncoderStep) -> Result<(), String> {
        let mut inputs = Vec::new();
        for item in &step.items {
            let client = self.clients.get_mut(&item.job).expect("a job has a client");
            if item.inputs.start == 0 {
                client.send(EngineOutput::Started { cached_tokens: 0 });
            }
            inputs.extend(client.inputs.by_ref().take(item.inputs.len()));
        }
        let began = Instant::now();
        let Encoded { vectors, waited, has_busy_neighbor } = match (self.encode)(&inputs, step.slices) {
            Ok(encoded) => encoded,
            Err(error @ DeviceError::Lost(_)) => return Err(error.to_string()),
            Err(error) => {
                tracing::error!(%error, requests = step.items.len(), "a step has failed");
                for item in &step.items {
                    self.queue.remove(item.job);
                    let failure = EngineOutput::Failed(RequestError::Internal(format!("a step has failed: {error}")));
                    if let Some(client) = self.clients.remove(&item.job) {
                        client.send(failure.clone());
                    }
                }
                return Ok(());
            }
        };
        self.record(step, began.elapsed().saturating_sub(waited));
        self.queue.has_busy_neighbor = has_busy_neighbor;
        let mut vectors = vectors.into_iter();
        for item in &step.items {
            let client = self.clients.get_mut(&item.job).expect("a job has a client");
            vectors.by_ref().take(item.inputs.len()).for_each(|vector| client.vectors.extend(vector));
            if item.is_last {
                let vectors = std::mem::take(&mut client.vectors);
                client.send(EngineOutput::Embedding(vectors));
                client.send(EngineOutput::Finished { reason: FinishReason::Stop });
                self.clients.remove(&item.job);
            }
        }
        Ok(())
    }

    fn record(&mut self, step: &EncoderStep, took: Duration) {
        let ns = took.as_nanos() as u64;
        tracing::trace!(rows = step.rows, pairs = step.pairs, ns, "step");
        self.queue.observe(step, took);
        self.fit.step(step.rows as u32, step.pairs, ns);
        let mut stats = self.front.lock_stats();
        stats.steps += 1;
        stats.prompt_tokens += step.rows as u64;
    }

    /// The step that is about to be computed has these `rows` and `pairs`.
    fn publish(&mut self, rows: usize, pairs: u64) {
        let mut stats = self.front.lock_stats();
        let backlog = self.queue.backlog();
        // Under the lock, so that every request is counted in one of the two.
        let waiting = self.queue.waiting_tenants().map(|tenant| (tenant, 1));
        self.front.lock_queue().publish(std::mem::take(&mut self.received), waiting);
        stats.waiting = self.queue.waiting_tenants().count();
        stats.running = self.clients.len() - stats.waiting;
        stats.waiters = self.queue.waiters(self.start.elapsed()).into();
        // The router prices one decode step even for a request that generates nothing.
        stats.perf = self.fit.model();
        stats.backlog = Backlog {
            prefill_rows: backlog.0 + rows as u64,
            prefill_pairs: backlog.1 + pairs,
            prefill: self.fit.model().map(PerfModel::rounded),
            ..Backlog::default()
        };
    }
}

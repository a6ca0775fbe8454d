//! Takes one offer through the node's guards and into its engine, and reports what becomes of it.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use distkv_cluster::dispatch::RunProgress;
use distkv_cluster::dispatch::message::{self, OfferId, OfferRefusal, RequestOffer};
use distkv_cluster::residency;
use distkv_engine::engine::{EngineOutput, EngineRequest, EngineStream, FinishReason, Rejected, RequestError};
use distkv_model::adapter::Adapter;
use distkv_text::structured_output::Bound;
use tokio::sync::mpsc;

use super::work::{Detail, TokenizedRequest, split};
use crate::NodeError;
use crate::budget::Reservation;
use crate::grammar::Recipe;
use crate::instance::{Active, LoadedModel};
use crate::node::{InflightGuard, Node};
use crate::provenance::Provenance;
use crate::timings::Timings;

/// The interval at which a prompt is tried again while the instance discovers its lenders.
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(50);
const REDESCRIBED: &str = "the model's tokenizer, template or end tokens have changed since the request was prepared; \
                           send it again";

pub struct Run<'a> {
    pub state: &'a Arc<Node>,
    /// The request comes from this node's own dispatcher, which has checked and counted it.
    pub is_local: bool,
    pub offer: Box<RequestOffer<Arc<TokenizedRequest>>>,
    pub progress: mpsc::UnboundedSender<(OfferId, RunProgress<Detail>)>,
    /// Set before the run is dropped at its ingress's wish. It has a reason unless the request goes on elsewhere.
    pub ending: Arc<OnceLock<Option<FinishReason>>>,
}

/// A request in an engine.
struct Accepted {
    stream: EngineStream,
    instance: Arc<LoadedModel>,
    adapter: Option<Arc<Adapter>>,
    /// It is dropped after `instance`.
    _active: Active,
}

/// Records the end of a request that the runner has not seen end.
struct Timed(Timings, Arc<OnceLock<Option<FinishReason>>>);

impl Drop for Timed {
    fn drop(&mut self) {
        match self.1.get() {
            Some(Some(FinishReason::Abort)) | None => {}
            Some(Some(reason)) => self.0.finished(*reason),
            Some(None) => self.0.discard(),
        }
    }
}

/// Keeps the adapter of a request that is withdrawn, because its client is slow or because it moves. Even before its
/// start, a request may be pinned to that adapter, and comes back if no other runner has it.
struct KeptIfHeld<'a>(&'a Run<'a>, Arc<Adapter>);

impl Drop for KeptIfHeld<'_> {
    fn drop(&mut self) {
        if self.0.ending.get() == Some(&None) {
            self.0.state.held_adapters.keep(self.1.clone());
        }
    }
}

impl Run<'_> {
    pub async fn run(self) {
        let received = Instant::now();
        let accept = async {
            let admitted = self.guard().await?;
            let accepted = self.accept(admitted.as_ref().map(|(_, reservation)| &**reservation)).await?;
            Ok::<_, OfferRefusal>((admitted, accepted))
        };
        match accept.await {
            Ok((_admitted, accepted)) => self.follow(accepted, received).await,
            Err(refusal) => self.report(RunProgress::Refused(refusal)),
        }
    }

    fn report(&self, progress: RunProgress<Detail>) {
        // The receiver outlives the runs.
        _ = self.progress.send((self.offer.id, progress));
    }

    /// Treats another node's request as it would a client's.
    async fn guard(&self) -> Result<Option<(InflightGuard, Arc<Reservation>)>, OfferRefusal> {
        if self.is_local {
            return Ok(None);
        }
        let state = self.state;
        let work = &self.offer.request;
        state.authorize(work.key).await.or(Err(OfferRefusal::Unauthorized))?;
        let admitted = state.admit().map_err(|error| match error {
            NodeError::NotReady(cause) if !state.is_draining() => OfferRefusal::NotReady(cause),
            _ => OfferRefusal::Engine(Rejected::Draining),
        })?;
        // The offer is in memory already, so it must not wait for any.
        let reservation = state.budget_for(work.flow.is_background()).open();
        let has_room = reservation.try_grow(work.bytes());
        has_room.then_some(Some((admitted, reservation))).ok_or_else(|| self.overloaded())
    }

    fn overloaded(&self) -> OfferRefusal {
        OfferRefusal::Engine(Rejected::Overloaded { waiting: self.state.stats().waiting })
    }

    /// Another node's request has a `reservation`.
    async fn accept(&self, reservation: Option<&Reservation>) -> Result<Accepted, OfferRefusal> {
        let state = self.state;
        let RequestOffer { model, pin, has_place, request: work, .. } = &*self.offer;
        let has_vocabulary = |model: &usize| state.host.outline(*model).vocabulary == work.vocabulary;
        let model = state.host.index_of(*model).filter(has_vocabulary).ok_or(OfferRefusal::OtherModel)?;
        let request = residency::ModelRequest { model, tenant: work.flow.tenant, has_place: *has_place };
        let form = state.host.outline(model).form;
        let mut has_place = *has_place;
        let waits = || {
            has_place = true;
            self.report(RunProgress::Waiting);
        };
        // It keeps the model resident until the instance counts the request.
        let _place = state.residence.admit(request, waits).await?;
        let instance = state.host.resident(model).ok_or(OfferRefusal::OtherModel)?;
        if instance.packed.outline.form != form {
            return Err(OfferRefusal::NotReady(REDESCRIBED.into()));
        }
        let _active = instance.activity.enter();
        instance.unready().map_or(Ok(()), |cause| Err(OfferRefusal::NotReady(cause)))?;
        let adapter = self.adapter(&instance).await?;
        let source = instance.source(adapter.as_ref().map(|adapter| adapter.id()));
        pin.iter().try_for_each(|pin| source.continues(pin))?;
        source.knows(work.updates)?;
        let request = self.request(&instance, adapter.clone(), reservation).await?;
        let stream = Self::submit(&instance, request, has_place).await.map_err(OfferRefusal::Engine)?;
        self.report(RunProgress::Accepted(source));
        tracing::debug!(request_id = work.request_id, instance = %instance.id, "accepted a request");
        state.requests.taken_in.inc_by((!self.is_local).into());
        Ok(Accepted { stream, instance, adapter, _active })
    }

    async fn adapter(&self, instance: &LoadedModel) -> Result<Option<Arc<Adapter>>, OfferRefusal> {
        let Some(name) = &self.offer.request.adapter else { return Ok(None) };
        let updates = &instance.updates.as_ref().ok_or(OfferRefusal::NoAdapter)?.updates;
        let find = |id| updates.store.get(id).or_else(|| self.state.held_adapters.get(id));
        let pinned = self.offer.pin.and_then(|pin| pin.adapter).and_then(find);
        match pinned {
            Some(adapter) => Ok(Some(adapter)),
            None => updates
                .adapter(name)
                .await
                .ok_or(OfferRefusal::NoAdapter)?
                .map(Some)
                .map_err(|it| OfferRefusal::BrokenAdapter(it.to_string())),
        }
    }

    async fn request(
        &self,
        instance: &LoadedModel,
        adapter: Option<Arc<Adapter>>,
        reservation: Option<&Reservation>,
    ) -> Result<EngineRequest, OfferRefusal> {
        let state = self.state;
        let RequestOffer { resume, max_tokens, request: work, .. } = &*self.offer;
        let tokens = work.context() + (resume.len() + 1).min(*max_tokens);
        let limit = instance.description.settings.max_len;
        if tokens > limit {
            return Err(OfferRefusal::Engine(Rejected::TooLong { tokens, limit }));
        }
        // A tower that gives an image other tokens is of no more use than none.
        let locate = || instance.vision.as_ref()?.locate(&work.prompt, &work.images).ok();
        let images = if work.images.is_empty() { Vec::new() } else { locate().ok_or(OfferRefusal::NoVisionTower)? };
        let salt = work.salts.of(state.api_keys.separation);
        let mut sampling = work.sampling.clone();
        if let Some((constraint, reservation)) = sampling.constraint.as_mut().zip(reservation) {
            let recipe = Arc::new(Recipe::Text(constraint.clone()));
            let compiled = recipe.constraint(instance.description.text.clone(), salt).await;
            *constraint = match compiled.map_err(|_| self.overloaded())? {
                Err(problem) if problem == Bound::CompileTime.into() => return Err(self.overloaded()),
                compiled => compiled.or(Err(OfferRefusal::OtherModel))?,
            };
            if !reservation.try_grow(work.bytes() + constraint.bytes(1)) {
                return Err(self.overloaded());
            }
        }
        let reuses_prefixes = state.host.own(instance.model).reuses_prefixes;
        Ok(EngineRequest {
            prompt: work.prompt.clone(),
            inputs: work.inputs.clone(),
            images,
            sampling,
            max_tokens: (limit - work.context()).min(*max_tokens),
            stop_tokens: work.stop_tokens.clone(),
            prompt_logprobs: work.prompt_logprobs && resume.is_empty(),
            resume: resume.clone(),
            salt: if reuses_prefixes { salt } else { salt.with(&rand::random::<[u8; 16]>()) },
            flow: work.flow,
            label: work.request_id.as_str().into(),
            adapter,
        })
    }

    async fn submit(
        LoadedModel { engine, discovers_until, .. }: &LoadedModel,
        request: EngineRequest,
        has_place: bool,
    ) -> Result<EngineStream, Rejected> {
        let submit = |request| if has_place { engine.resume(request) } else { engine.submit(request) };
        while Instant::now() < *discovers_until {
            match submit(request.clone()) {
                Err(Rejected::TooLong { limit, .. }) if limit >= engine.stats().reach_tokens => {
                    tokio::time::sleep(DISCOVERY_INTERVAL).await;
                }
                submitted => return submitted,
            }
        }
        submit(request)
    }

    fn report_provenance(&self, instance: &LoadedModel, adapter: Option<&Adapter>) {
        let has_images = !self.offer.request.images.is_empty();
        let provenance = Provenance::new(&instance.facts(), adapter.map(Adapter::id), has_images);
        self.report(RunProgress::Output(message::RunnerOutput::Detail(Detail::Provenance(provenance.into()))));
    }

    /// The offer has been `received` at that time.
    async fn follow(&self, mut accepted: Accepted, received: Instant) {
        let Accepted { stream, instance, adapter, .. } = &mut accepted;
        let offer = &self.offer;
        let is_timed = offer.request.is_timed_by_runner && offer.max_tokens > 0 || !offer.request.inputs.is_empty();
        let metrics = if is_timed { Arc::downgrade(&instance.monitor.metrics) } else { Default::default() };
        let timings =
            Timings::new(metrics, received.checked_sub(offer.age).unwrap_or(received), offer.request.prompt.len());
        let mut timed = Timed(timings.resuming(offer.resume.len()), self.ending.clone());
        let mut has_started = false;
        let _kept = adapter.clone().map(|adapter| KeptIfHeld(self, adapter));
        let pass_on = async {
            loop {
                let stopped =
                    || RequestError::Internal("the engine dropped the request before it finished; try again".into());
                let output = stream.next().await.unwrap_or_else(|| EngineOutput::Failed(stopped()));
                let is_last = matches!(output, EngineOutput::Finished { .. } | EngineOutput::Failed(_));
                match &output {
                    EngineOutput::Started { .. } => {
                        has_started = true;
                        timed.0.started();
                    }
                    EngineOutput::Token { .. } => timed.0.token(),
                    // No instance that lacks this version may continue the request.
                    EngineOutput::Version(_) => {
                        self.report(RunProgress::Accepted(instance.source(adapter.as_ref().map(|it| it.id()))))
                    }
                    EngineOutput::Finished { reason: FinishReason::Length } if timed.0.tokens() < offer.max_tokens => {
                        timed.0.discard()
                    }
                    EngineOutput::Finished { reason } => timed.0.finished(*reason),
                    EngineOutput::Failed(error) => {
                        // The request may come back when the memory does.
                        if let (RequestError::MemoryAway(_), Some(adapter)) = (error, &adapter) {
                            self.state.held_adapters.keep(adapter.clone());
                        }
                        timed.0.failed()
                    }
                    EngineOutput::PromptLogprobs(_) | EngineOutput::Routing { .. } | EngineOutput::Embedding(_) => {}
                }
                // A pause ends the requests that have not started too.
                let start = (matches!(output, EngineOutput::Finished { .. }) && !has_started)
                    .then_some(EngineOutput::Started { cached_tokens: 0 });
                let has_new_weights =
                    has_started && matches!(output, EngineOutput::Started { .. } | EngineOutput::Version(_));
                start
                    .into_iter()
                    .chain([output])
                    .for_each(|it| split(it, |part| self.report(RunProgress::Output(part))));
                if has_new_weights {
                    self.report_provenance(instance, adapter.as_deref());
                }
                if is_last {
                    return;
                }
            }
        };
        let run = async { instance.activity.unless_stopped(pass_on).await.ok_or(OfferRefusal::Asleep) };
        // At the end of a drain, this node's own requests are cut off by their handlers.
        let ended = match self.is_local {
            true => run.await,
            false => {
                let run = async { self.state.unless_revoked(offer.request.key, run).await };
                let ended =
                    self.state.activity.unless_stopped(run).await.ok_or(OfferRefusal::Engine(Rejected::Draining));
                ended.and_then(|ended| ended.unwrap_or(Err(OfferRefusal::Unauthorized)))
            }
        };
        if let Err(cause) = ended {
            timed.0.discard();
            self.report(RunProgress::Evicted(cause));
        }
    }
}

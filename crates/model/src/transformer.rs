//! A model on a device, and the order in which a step runs through its layers.

mod outputs;

use distkv_compute::device::adapters::AdapterLimits;
use distkv_compute::device::nvtx::range;
use distkv_compute::device::{self, Device, HeadRows, Pass, StepInput, StepKind};
use distkv_kv::groups::{LayerGroups, LocalGroups};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvShape;
use distkv_kv::step::{CHOSEN, GroupInput, TokenPart};

use super::adapter::Adapter;
use super::buffers::{BufferPlan, LayerBuffers};
use super::config::ModelConfig;
use super::forward::{Forward, HeadBuffers, RowState, Scratch, Weights, expect_collectives};
use super::loader::Loader;
use super::routing::RoutingShape;
use super::share::{Alone, Collectives, Lockstep, Share, Traffic};
use super::sites::Sites;
use super::stream::WeightStream;
use super::weights::{LayerParam, WeightSource};
use crate::allocator::{BufferBytes, Tally};
use crate::blocks::activations;
use crate::hook::{LayerHook, SplitHook};

use self::outputs::LatestStep;

pub use super::loader::LoadError;

/// What a [`Transformer`] on a GPU is going to be asked for.
#[derive(Clone, Copy, Debug)]
pub struct StepLimits {
    pub rows: usize,
    pub logits: usize,
    /// See [`Transformer::reserve_head`].
    pub saved_rows: usize,
    /// See [`Transformer::reserve_halves`].
    pub has_halves: bool,
}

impl StepLimits {
    /// The bytes of the activations of `share`.
    pub fn activation_bytes(self, share: &Share, source: &dyn WeightSource, buffer_bytes: BufferBytes) -> usize {
        let LayerBuffers { scratch, kept, .. } = declared_buffers(share, source, true);
        let config = &share.config;
        Tally::count(buffer_bytes, |tally| {
            Scratch::new(tally, share, &scratch, [self.rows, self.logits], true)?;
            RowState::new(tally, &kept, config.stream_width(), self.rows)?;
            if self.has_halves {
                RowState::new(tally, &kept, config.stream_width(), self.rows.div_ceil(2))?;
            }
            config.has_head().then(|| HeadBuffers::new(tally, config, self.rows, self.saved_rows)).transpose()
        })
    }
}

fn declared_buffers<'a>(
    share: &'a Share,
    source: &'a dyn WeightSource,
    reduces_in_compute_dtype: bool,
) -> LayerBuffers<'a> {
    let mut buffers = LayerBuffers::new(share, source, reduces_in_compute_dtype);
    activations::declare(&mut buffers);
    buffers
}

/// A model, or one rank's share of it, loaded on a device.
pub struct Transformer<D: Device> {
    share: Share,
    groups: LayerGroups,
    /// For a share: the local groups of the instance.
    local_groups: Option<LocalGroups>,
    /// See [`run_alone`](Self::run_alone).
    is_alone: bool,
    /// See [`traffic`](Self::traffic).
    traffic: Traffic,
    /// See [`run_in_lockstep`](Self::run_in_lockstep).
    lockstep: Option<Lockstep<D>>,
    token_part: TokenPart,
    /// Scratch space for the slots, sequences and runs of a step that belong to `token_part`: those of group 0, and of
    /// each window group.
    own_tokens: Vec<GroupInput>,
    weights: Weights<D>,
    sites: Sites,
    scratch: Scratch<D>,
    /// The activations of a whole step, or of the first half of a split one.
    state: RowState<D>,
    second_half: Option<RowState<D>>,
    /// The buffers of a [`RowState`].
    kept: BufferPlan,
    max_rows: usize,
    max_logits: usize,
    latest: LatestStep,
}

impl<D: Device> Transformer<D> {
    /// Loads all weights, then allocates activations for steps of up to `max_rows` rows and `max_logits` rows of
    /// logits. `progress` is called with the bytes loaded so far.
    pub fn load(
        device: &mut D,
        config: &ModelConfig,
        source: &dyn WeightSource,
        max_rows: usize,
        max_logits: usize,
        progress: impl FnMut(u64),
    ) -> Result<Self, LoadError> {
        let share = Share::whole(config);
        let mut stream = WeightStream::new(source, &share, None).map_err(LoadError::Stream)?;
        Self::load_from(device, &share, (source, &mut stream), None, max_rows, max_logits, progress)
    }

    /// Like [`load`](Self::load), for one rank's `share` of the model in `source`. `local_groups` are the
    /// [instance's](super::share::Partition::local_groups). `progress` counts up to [`Share::weight_bytes`].
    pub fn load_share(
        device: &mut D,
        share: &Share,
        source: &dyn WeightSource,
        local_groups: LocalGroups,
        max_rows: usize,
        max_logits: usize,
        progress: impl FnMut(u64),
    ) -> Result<Self, LoadError> {
        let mut stream = WeightStream::new(source, share, None).map_err(LoadError::Stream)?;
        Self::load_from(device, share, (source, &mut stream), Some(local_groups), max_rows, max_logits, progress)
    }

    /// Like [`load`](Self::load) or [`load_share`](Self::load_share), from a stream of `share` that the caller finishes.
    pub fn load_from(
        device: &mut D,
        share: &Share,
        (source, stream): (&dyn WeightSource, &mut WeightStream),
        local_groups: Option<LocalGroups>,
        max_rows: usize,
        max_logits: usize,
        mut progress: impl FnMut(u64),
    ) -> Result<Self, LoadError> {
        if let matrices @ 1.. = share.dequantized_matrices(source) {
            tracing::warn!(matrices, "dequantizing matrices to f16: the tensor-parallel size splits their blocks");
        }
        let mut loader = Loader::new(device, (source, stream), share, local_groups, max_rows, &mut progress);
        let _load = range(c"load");
        let weights = Weights::load(&mut loader)?;
        let Loader { device, share, config, groups, local_groups, rows: max_rows, buffers, sites, .. } = loader;
        let LayerBuffers { scratch, kept, .. } = buffers;
        debug_assert!({
            let declared = declared_buffers(share, source, device.reduces_in_compute_dtype());
            scratch.equals(&declared.scratch) && kept.equals(&declared.kept)
        });
        let scratch = Scratch::new(device, share, &scratch, [max_rows, max_logits], D::SAMPLES_ON_DEVICE)?;
        let state = RowState::new(device, &kept, config.stream_width(), max_rows)?;
        Ok(Self {
            share: share.clone(),
            groups,
            local_groups,
            is_alone: false,
            traffic: Traffic::default(),
            lockstep: None,
            token_part: share.token_part(),
            own_tokens: Vec::new(),
            weights,
            sites,
            scratch,
            state,
            second_half: None,
            kept,
            max_rows,
            max_logits,
            latest: LatestStep::default(),
        })
    }

    /// Allocates the activations that [`forward_in_halves`](Self::forward_in_halves) needs.
    pub fn reserve_halves(&mut self, device: &mut D) -> Result<(), LoadError> {
        let config = &self.share.config;
        let rows = self.max_rows.div_ceil(2);
        let mut half = RowState::new(device, &self.kept, config.stream_width(), rows)?;
        if self.records_routing() {
            half.reserve_picks(device, config, rows)?;
        }
        self.second_half = Some(half);
        Ok(())
    }

    /// For a model with a prediction head: allocates its activations, and this many [saved rows](device::HeadRows::saved).
    /// Call it before the first step.
    pub fn reserve_head(&mut self, device: &mut D, saved_rows: usize) -> device::Result<()> {
        if self.weights.head.is_some() {
            device.reserve_head(saved_rows)?;
            self.scratch.head = Some(HeadBuffers::new(device, &self.share.config, self.max_rows, saved_rows)?);
        }
        Ok(())
    }

    /// Makes steps keep what [`routing`](Self::routing) returns. All ranks of a stage must call it alike, before
    /// [`reserve_halves`](Self::reserve_halves) and the first step.
    pub fn record_routing(&mut self, device: &mut D) -> device::Result<()> {
        device.find_mixture()?.keep_picks()?;
        self.state.reserve_picks(device, &self.share.config, self.max_rows)
    }

    pub fn records_routing(&self) -> bool {
        !self.state.picks.is_empty()
    }

    /// The experts that the last step has selected, as one [row](RoutingShape) for each of its rows. `halves` has the
    /// number of rows of each half, or of the whole step.
    pub fn routing(&mut self, device: &mut D, halves: impl Iterator<Item = usize>) -> device::Result<Vec<u16>> {
        let config = &self.share.config;
        let mut routing = Vec::new();
        let shape @ RoutingShape { chosen, .. } = RoutingShape::of(config).expect("the model has experts");
        for (state, rows) in std::iter::once(&self.state).chain(&self.second_half).zip(halves) {
            let first = routing.len();
            let mut bits = vec![0.0; rows * chosen];
            routing.resize(first + rows * shape.width(), 0);
            for (layer, picks) in state.picks.iter().enumerate().filter_map(|(layer, it)| Some((layer, it.as_ref()?))) {
                device.download(picks, rows, &mut bits)?;
                let column = config.stored_block_of(layer, LayerParam::Router) * chosen;
                for (row, picks) in routing[first..].chunks_exact_mut(shape.width()).zip(bits.chunks_exact(chosen)) {
                    let experts = &mut row[column..][..chosen];
                    experts.iter_mut().zip(picks).for_each(|(expert, pick)| *expert = pick.to_bits() as u16);
                    experts.sort_unstable();
                }
            }
        }
        Ok(routing)
    }

    /// Creates the slots for adapters. Call it before the KV pool takes the rest of the device's memory.
    pub fn reserve_adapters(&mut self, device: &mut D, limits: AdapterLimits) -> device::Result<()> {
        device.reserve_adapters(self.sites.shapes(), limits)
    }

    /// Puts this rank's part of `adapter` into `slot`, for the steps that begin afterwards.
    pub fn load_adapter(&mut self, device: &mut D, slot: usize, adapter: &Adapter) -> device::Result<()> {
        device.load_adapter(slot, self.sites.updates(|param| adapter.update(param)))
    }

    /// Loads new weights of the same shapes from `source`, in place of the old ones. The caller finishes `stream`.
    /// After an error, no step may run until a later call has succeeded.
    pub fn reload(
        &mut self,
        device: &mut D,
        (source, stream): (&dyn WeightSource, &mut WeightStream),
    ) -> Result<(), LoadError> {
        let Self { share, weights, local_groups, max_rows, .. } = self;
        device.unload(|| weights.clear())?;
        // The layers ask for the same buffers and sites as before.
        let loaded =
            Weights::load(&mut Loader::new(device, (source, stream), share, *local_groups, *max_rows, &mut drop));
        let finished = device.finish_loading();
        *weights = loaded?;
        Ok(finished?)
    }

    pub fn share(&self) -> &Share {
        &self.share
    }

    pub fn config(&self) -> &ModelConfig {
        &self.share.config
    }

    pub fn groups(&self) -> &LayerGroups {
        &self.groups
    }

    /// The local groups that steps must have on a pool of `shape`: for a share, the instance's.
    pub fn local_groups(&self, shape: &KvShape) -> LocalGroups {
        self.local_groups.unwrap_or_else(|| self.groups.local(shape))
    }

    /// Maximum rows (tokens) per step.
    pub fn max_rows(&self) -> usize {
        self.max_rows
    }

    /// The number of this rank's [logits](Self::logits) per row.
    pub fn logit_columns(&self) -> usize {
        self.share.vocab.len()
    }

    /// Maximum rows of logits per step.
    pub fn max_logits(&self) -> usize {
        self.max_logits
    }

    /// Runs one step: appends the KV of every row to `pool`, and leaves the logits of `step.logit_rows` on the device
    /// for [`logits`](Self::logits) or [`sample`](Self::sample). May return before the device has finished.
    pub fn forward(
        &mut self,
        device: &mut D,
        pool: &KvPool,
        step: &StepInput<'_>,
        hook: &mut impl LayerHook<D>,
    ) -> device::Result<()> {
        let result = match self.is_alone {
            true => self.enqueue_alone(device, pool, step, hook),
            false if self.lockstep.is_some() => self.enqueue_in_lockstep(device, pool, step, hook),
            false => self.enqueue(device, pool, step, hook, None),
        };
        hook.launched(result.is_ok());
        result
    }

    /// Calls `run`, during which [`forward`](Self::forward) runs a share without the other ranks, on steps with the
    /// share's own local groups. This is for benchmarks and checks: the results are meaningless. CUDA graphs are
    /// discarded before and after, so either all ranks of a stage call this between the same two steps, or none.
    pub fn run_alone<T>(&mut self, device: &mut D, run: impl FnOnce(&mut D, &mut Self) -> T) -> device::Result<T> {
        self.run_alone_with(device, None, run)
    }

    /// Like [`run_alone`](Self::run_alone), with other local `groups` if they are given.
    pub fn run_alone_with<T>(
        &mut self,
        device: &mut D,
        groups: Option<LocalGroups>,
        run: impl FnOnce(&mut D, &mut Self) -> T,
    ) -> device::Result<T> {
        device.forget_graphs()?;
        let local_groups = std::mem::replace(&mut self.local_groups, groups);
        self.is_alone = true;
        let result = run(device, self);
        self.local_groups = local_groups;
        self.is_alone = false;
        device.forget_graphs().map(|()| result)
    }

    /// What the rank would have sent to the others in the last step that [ran alone](Self::run_alone).
    pub fn traffic(&self) -> Traffic {
        self.traffic
    }

    /// Calls `run`, during which [`forward`](Self::forward) runs a share together with the other ranks, on steps whose
    /// blocks are the rank's own. This is for warm-up: the results are meaningless, but the CUDA graphs serve real steps.
    /// All ranks must run the same steps, so any decision that depends on time or memory goes through
    /// [`min_over_ranks`](Self::min_over_ranks). Also returns `lockstep`.
    pub fn run_in_lockstep<T>(&mut self, lockstep: Lockstep<D>, run: impl FnOnce(&mut Self) -> T) -> (T, Lockstep<D>) {
        self.lockstep = Some(lockstep);
        (run(self), self.lockstep.take().expect("steps put it back"))
    }

    /// The minimum of `value` over all ranks, which must all call this. Outside
    /// [`run_in_lockstep`](Self::run_in_lockstep), returns `value`.
    pub fn min_over_ranks(&mut self, value: usize) -> device::Result<usize> {
        self.lockstep.as_mut().map_or(Ok(value), |lockstep| lockstep.peers.min_over_ranks(value))
    }

    /// Like [`forward`](Self::forward), for a [share](Self::load_share). All ranks of the instance must run the same
    /// `step`. Only the last stage has logits afterwards, each rank its columns of them. The step's blocks have the
    /// tokens of all ranks; see [`Share::token_part`].
    pub fn forward_share(
        &mut self,
        device: &mut D,
        pool: &KvPool,
        step: &StepInput<'_>,
        hook: &mut impl LayerHook<D>,
        collectives: &mut dyn Collectives<D>,
    ) -> device::Result<()> {
        // No rank would embed such a token.
        let is_known = |token: &u32| (*token as usize) < self.share.config.input_vocab() || token & CHOSEN != 0;
        assert!(step.tokens.iter().chain(&step.head.next_tokens).all(is_known), "a token is outside the vocabulary");
        let mut step = *step;
        let mut own = std::mem::take(&mut self.own_tokens);
        if self.token_part != TokenPart::ALL {
            // Recurrent states have no tokens, and the kernels of index keys find their own.
            let has_windows = matches!(self.local_groups(pool.shape()), LocalGroups::Windows(_));
            own.resize_with(1 + if has_windows { step.local_groups.len() } else { 0 }, GroupInput::default);
            for (group, own) in step.groups().zip(&mut own) {
                self.token_part.select(&group, pool.shape().block_tokens, own);
            }
            let GroupInput { slots, seqs, runs } = &own[0];
            let local_groups = if has_windows { &own[1..] } else { step.local_groups };
            step = StepInput { slots, seqs, runs, local_groups, ..step };
        }
        let result = self.enqueue(device, pool, &step, hook, Some(collectives));
        self.own_tokens = own;
        hook.launched(result.is_ok());
        result
    }

    /// Like [`forward`](Self::forward) for a step that is split into `halves`. The halves alternate in each
    /// layer: one runs until it has sent its queries, then the other.
    ///
    /// # Panics
    ///
    /// Without [`reserve_halves`](Self::reserve_halves), if the second half is the larger one, or for a share.
    pub fn forward_in_halves(
        &mut self,
        device: &mut D,
        pool: &KvPool,
        step: &StepInput<'_>,
        halves: &[StepInput<'_>; 2],
        hook: &mut impl SplitHook<D>,
    ) -> device::Result<()> {
        let result = self.enqueue_halves(device, pool, step, halves, hook);
        hook.launched(result.is_ok());
        result
    }

    fn check(&self, step: &StepInput<'_>, pool: &KvPool) {
        let fits = step.tokens.len() <= self.max_rows && step.logit_rows.len() <= self.max_logits;
        assert!(fits, "step exceeds the row limits");
        let needed = self.groups.local(pool.shape());
        let local = self.local_groups(pool.shape());
        assert!(needed.count() <= local.count(), "the instance's local groups cover those of each stage");
        assert_eq!(step.local_groups.len(), local.inputs(), "a step has an input for each layer group");
    }

    fn enqueue_alone(
        &mut self,
        device: &mut D,
        pool: &KvPool,
        step: &StepInput<'_>,
        hook: &mut impl LayerHook<D>,
    ) -> device::Result<()> {
        // Other ranks' tokens would be embedded as zeros.
        let own = |&token: &u32| (self.share.embedded.start + token as usize % self.share.embedded.len()) as u32;
        let tokens = step.tokens.iter().map(own).collect::<Vec<_>>();
        let mut alone = Alone::new(self.share.tensor_ranks());
        self.enqueue(device, pool, &StepInput { tokens: &tokens, ..*step }, hook, Some(&mut alone))?;
        // A replayed CUDA graph makes no calls, and has the collectives of the step that captured it.
        if alone.traffic.total() > 0 {
            self.traffic = alone.traffic;
        }
        alone.failure.map_or(Ok(()), Err)
    }

    fn enqueue_in_lockstep(
        &mut self,
        device: &mut D,
        pool: &KvPool,
        step: &StepInput<'_>,
        hook: &mut impl LayerHook<D>,
    ) -> device::Result<()> {
        let mut lockstep = self.lockstep.take().expect("the ranks run in lockstep");
        let collectives = lockstep.collectives.as_deref_mut().map(|collectives| collectives as _);
        let result = lockstep.peers.begin_step().and_then(|()| self.enqueue(device, pool, step, hook, collectives));
        self.lockstep = Some(lockstep);
        result
    }

    /// Enqueues the operations of a step on the device. Hidden states arrive and leave outside its CUDA graph.
    fn enqueue(
        &mut self,
        device: &mut D,
        pool: &KvPool,
        step: &StepInput<'_>,
        hook: &mut impl LayerHook<D>,
        mut collectives: Option<&mut dyn Collectives<D>>,
    ) -> device::Result<()> {
        self.check(step, pool);
        match (step.head.kind, &self.weights.head) {
            (StepKind::Model, _) => {}
            (_, Some(_)) => return self.enqueue_layers(device, pool, step, hook, collectives),
            // Another stage has the head.
            (_, None) => return Ok(()),
        }
        let step = &StepInput { head: if self.weights.head.is_some() { step.head } else { HeadRows::NONE }, ..*step };
        if !self.weights.is_first_stage() {
            expect_collectives(&mut collectives).receive_hidden(device, &mut self.state.residual, step.tokens.len());
        }
        self.enqueue_layers(device, pool, step, hook, collectives.as_mut().map(|c| &mut **c as _))?;
        if !self.weights.is_last_stage() {
            expect_collectives(&mut collectives).send_hidden(device, &self.state.residual, step.tokens.len());
        }
        Ok(())
    }

    fn enqueue_layers(
        &mut self,
        device: &mut D,
        pool: &KvPool,
        step: &StepInput<'_>,
        hook: &mut impl LayerHook<D>,
        mut collectives: Option<&mut dyn Collectives<D>>,
    ) -> device::Result<()> {
        let local_groups = self.local_groups(pool.shape());
        let Self { weights, scratch, state, latest, .. } = self;
        latest.begin(step);
        let lanes = hook.begin(device)?;
        let is_local = lanes.is_empty();
        collectives.iter_mut().for_each(|collectives| collectives.announce_step(device));
        let Pass::Run { rows, logits } = device.begin_step(&weights.positions, step, pool, &lanes)? else {
            return Ok(());
        };
        let images = step.images;
        let collectives = collectives.map(|c| c as _);
        let gathers_early = state.picks.is_empty() && weights.gathers_early(rows, logits, step);
        latest.gathers_early = gathers_early;
        let mut pass =
            Forward { weights, device, pool, local_groups, images, scratch, collectives, is_local, gathers_early };
        if step.head.kind != StepKind::Model {
            pass.run_head(rows, step.head.kind, state, hook);
            return device.end_step();
        }
        pass.embed(rows, state);
        for index in 0..weights.layers.len() {
            let _layer = range(c"layer");
            pass.start_layer(index, rows, state, hook);
            pass.finish_layer(index, rows, state, hook);
        }
        pass.feed_head(rows, !step.head.next_tokens.is_empty(), state, hook);
        pass.finish(step.logit_rows, logits, state);
        device.end_step()
    }

    fn enqueue_halves(
        &mut self,
        device: &mut D,
        pool: &KvPool,
        step: &StepInput<'_>,
        halves: &[StepInput<'_>; 2],
        hook: &mut impl SplitHook<D>,
    ) -> device::Result<()> {
        self.check(step, pool);
        assert!(self.weights.is_first_stage() && self.weights.is_last_stage(), "a stage's steps are not split");
        assert!(self.weights.head.is_none(), "steps with a prediction head are not split");
        assert!(halves[1].tokens.len() <= halves[0].tokens.len(), "the second half is the smaller one");
        let local_groups = self.local_groups(pool.shape());
        let Self { weights, scratch, state, second_half, latest, .. } = self;
        latest.begin(step);
        let mut states = [state, second_half.as_mut().expect("the halves' activations are reserved")];
        let layers = weights.layers.len();
        let logits = step.logit_rows.len();
        hook.select_half(0);
        let lanes = hook.begin(device)?;
        device.begin_step(&weights.positions, &halves[0], pool, &lanes)?;
        let images = step.images;
        let gathers_early = states[0].picks.is_empty() && weights.gathers_early(step.tokens.len(), logits, step);
        latest.gathers_early = gathers_early;
        let mut pass = Forward {
            weights,
            device,
            pool,
            local_groups,
            images,
            scratch,
            collectives: None,
            is_local: false,
            gathers_early,
        };
        for index in 0..=layers {
            for ((half, state), number) in halves.iter().zip(&mut states).zip(0..) {
                let _layer = range(c"layer");
                let rows = half.tokens.len();
                pass.images = half.images;
                pass.device.switch_half(number, half, pool, &hook.select_half(number))?;
                match index.checked_sub(1) {
                    None => pass.embed(rows, state),
                    Some(previous) => pass.finish_layer(previous, rows, state, hook),
                }
                if index < layers {
                    pass.start_layer(index, rows, state, hook);
                }
            }
        }
        let [first, second] = states;
        pass.images = images;
        pass.device.join_halves(step, pool, &second.residual, &mut first.residual)?;
        pass.finish(step.logit_rows, logits, first);
        device.end_step()
    }
}

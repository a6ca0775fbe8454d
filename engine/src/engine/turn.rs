//! A step that is a turn in a [cooperative prefill](distkv_schedule::cooperative): each layer waits for the
//! predecessor's KV, and provides its own to the successor.

use std::time::{Duration, Instant};

use distkv_compute::device::{self, Device, LaneRows, LayerAttention};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvShape;
use distkv_model::hook::LayerHook;
use distkv_schedule::batch::Batch;
use distkv_schedule::cooperative::RingAction;

use crate::attention::debtor::Debtor;
use crate::transfer::{TransferError, TransferService};

/// For each layer of the model, the pool layers that it needs and that are complete after it has appended its KV. They
/// differ from its index if layers are packed or share their KV.
pub(super) struct LayerMap(Vec<(usize, usize)>);

impl LayerMap {
    pub fn new(layers: impl Iterator<Item = LayerAttention>, shape: &KvShape) -> Self {
        let locate = |layer: LayerAttention| shape.locate(&layer.heads, layer.kv).expect("the pool holds each layer");
        let places: Vec<(usize, usize)> = layers.map(locate).collect();
        let entry = |index: usize| {
            let later_writes = places[index + 1..].iter().filter(|place| !places[..=index].contains(place));
            (places[index].0 + 1, later_writes.map(|place| place.0).min().unwrap_or(shape.layers as usize))
        };
        Self((0..places.len()).map(entry).collect())
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum TurnError {
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error(transparent)]
    Device(#[from] distkv_fabric::Error),
    #[error("the step failed")]
    Step,
}

/// Adds a turn to the debtor's part in a step.
pub(super) struct TurnHook<'a> {
    debtor: &'a mut Debtor,
    transfers: &'a TransferService,
    pool: &'a KvPool,
    layers: &'a LayerMap,
    is_cancelled: &'a dyn Fn() -> bool,
    /// False for a step of single rows, which a GPU may launch as one graph or with fused kernels.
    by_layer: bool,
    /// Pool layers that have arrived.
    received: usize,
    waited: Duration,
    failure: Option<TurnError>,
}

impl<'a> TurnHook<'a> {
    /// Starts the turn of `batch`, and returns when the step may begin.
    pub fn start(
        batch: &Batch,
        (debtor, transfers): (&'a mut Debtor, &'a TransferService),
        (pool, layers): (&'a KvPool, &'a LayerMap),
        is_cancelled: &'a dyn Fn() -> bool,
    ) -> Self {
        batch.turn.iter().for_each(|turn| transfers.begin_turn(turn));
        let (by_layer, waited) = (!batch.is_decode(), Duration::ZERO);
        let mut hook =
            Self { debtor, transfers, pool, layers, is_cancelled, by_layer, received: 0, waited, failure: None };
        // The step starts after the predecessor's, because engines that share a GPU enqueue one step at a time.
        hook.receive(if by_layer { 1 } else { pool.shape().layers as usize });
        hook
    }

    fn receive(&mut self, layers: usize) {
        if self.failure.is_none() && layers > self.received {
            let started = Instant::now();
            let received = self.transfers.await_layers(layers, self.is_cancelled);
            (self.received, self.waited) = (layers, self.waited + started.elapsed());
            self.check(received.map_err(TurnError::from));
        }
    }

    fn provide(&mut self, layers: usize) {
        self.receive(layers);
        if self.failure.is_none() {
            self.check(self.pool.settle().map_err(TurnError::from));
        }
        if self.failure.is_none() {
            self.transfers.provide(layers);
        }
    }

    fn check(&mut self, result: Result<(), TurnError>) {
        if let Err(reason) = result {
            // At once, so that the successor need not wait for the rest of this step.
            self.transfers.execute(RingAction::Close);
            self.failure = Some(reason);
        }
    }

    /// Ends the turn, after the step was given to the device or has `failed`. Returns the time spent waiting.
    pub fn finish<D: Device>(mut self, device: &mut D, failed: bool) -> Result<Duration, TurnError> {
        // The device cannot finish before the creditors of other sequences have replied.
        self.debtor.finish(device);
        if failed {
            self.check(Err(TurnError::Step));
        }
        self.provide(self.pool.shape().layers as usize);
        match self.failure {
            None => Ok(self.waited),
            // The turn's blocks may be released next.
            Some(reason) => Err(self.pool.settle().map_or_else(TurnError::from, |()| reason)),
        }
    }
}

impl<D: Device> LayerHook<D> for TurnHook<'_> {
    fn begin(&mut self, device: &mut D) -> device::Result<Vec<LaneRows<'_>>> {
        self.debtor.begin(device)
    }

    fn keys_selected(&mut self, device: &mut D, selection: &D::Buffer, rows: usize) {
        self.debtor.keys_selected(device, selection, rows);
    }

    fn queries_ready(&mut self, layer: usize, device: &mut D, qkv: &D::Buffer) {
        self.debtor.queries_ready(layer, device, qkv);
        if self.by_layer {
            let (needed, complete) = self.layers.0[layer];
            self.receive(needed);
            self.provide(complete.min(self.received));
        }
    }

    fn local_done(&mut self, layer: usize, device: &mut D, o: &mut D::Buffer, lse: &mut D::Buffer) {
        self.debtor.local_done(layer, device, o, lse);
    }

    fn launched(&mut self, whole: bool) {
        LayerHook::<D>::launched(self.debtor, whole);
    }
}

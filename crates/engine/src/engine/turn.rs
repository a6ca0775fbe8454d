//! A step that is a turn in a [cooperative prefill](distkv_schedule::cooperative): each layer waits for the
//! predecessor's KV or state, and provides its own to the successor.

use std::sync::Arc;
use std::time::{Duration, Instant};

use distkv_compute::device::{self, Device, LaneRows};
use distkv_kv::groups::slices::{Point, Slice};
use distkv_kv::pool::KvPool;
use distkv_model::hook::LayerHook;
use distkv_schedule::batch::Batch;
use distkv_schedule::cooperative::RingAction;

use crate::attention::debtor::Debtor;
use crate::transfer::{TransferError, TransferService};

#[derive(Debug, thiserror::Error)]
pub enum TurnError {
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
    slices: Arc<[Slice]>,
    is_cancelled: &'a dyn Fn() -> bool,
    /// False for a step of single rows, which a GPU may launch as one graph or with fused kernels.
    by_layer: bool,
    /// The model's layer that is being enqueued.
    layer: usize,
    /// The number of leading slices that have arrived, and the number of slices that have been provided.
    received: usize,
    provided: usize,
    waited: Duration,
    failure: Option<TurnError>,
}

impl<'a> TurnHook<'a> {
    /// Starts the turn of `batch`, and returns when the step may begin.
    pub fn start(
        batch: &Batch,
        debtor: &'a mut Debtor,
        transfers: &'a TransferService,
        pool: &'a KvPool,
        slices: Arc<[Slice]>,
        is_cancelled: &'a dyn Fn() -> bool,
    ) -> Self {
        if let Some(turn) = &batch.turn {
            transfers.begin_turn(turn, &slices);
        }
        let by_layer = !batch.is_decode();
        let waited = Duration::ZERO;
        let first = slices.first().filter(|_| by_layer).map_or(Point::END, |slice| slice.needed_at);
        let mut hook = Self {
            debtor,
            transfers,
            pool,
            slices,
            is_cancelled,
            by_layer,
            layer: Default::default(),
            received: Default::default(),
            provided: Default::default(),
            waited,
            failure: Default::default(),
        };
        // The step starts after the predecessor's, because engines that share a GPU enqueue one step at a time.
        hook.receive(first);
        hook
    }

    fn receive(&mut self, point: Point) {
        let needed = self.slices.partition_point(|slice| slice.needed_at <= point);
        if self.failure.is_none() && needed > self.received {
            let started = Instant::now();
            let received = self.transfers.await_slices(point, self.is_cancelled);
            self.received = needed;
            self.waited += started.elapsed();
            self.check(received.map_err(TurnError::from));
        }
    }

    fn provide(&mut self, point: Point) {
        let is_complete = |slice: &&Slice| slice.complete_at <= point;
        let complete = self.slices.iter().filter(is_complete).count();
        if self.failure.is_some() || std::mem::replace(&mut self.provided, complete) == complete {
            return;
        }
        assert!(
            !self.slices[self.received..].iter().any(|slice| is_complete(&slice)),
            "a slice is received before it is provided"
        );
        self.check(self.pool.settle().map_err(TurnError::from));
        if self.failure.is_none() {
            self.transfers.provide(point);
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
        self.receive(Point::END);
        self.provide(Point::END);
        match self.failure {
            None => Ok(self.waited),
            // The turn's blocks may be released next.
            Some(reason) => Err(self.pool.settle().map_or_else(TurnError::from, |()| reason)),
        }
    }
}

impl AsMut<Debtor> for TurnHook<'_> {
    fn as_mut(&mut self) -> &mut Debtor {
        self.debtor
    }
}

impl<D: Device> LayerHook<D> for TurnHook<'_> {
    fn begin(&mut self, device: &mut D) -> device::Result<Vec<LaneRows<'_>>> {
        self.debtor.begin(device)
    }

    fn layer_begins(&mut self, index: usize) {
        self.layer = index;
        if self.by_layer {
            self.provide(Point::before(index));
            self.receive(Point::before(index));
        }
    }

    fn keys_selected(&mut self, device: &mut D, selection: &D::Buffer, rows: usize) {
        self.debtor.keys_selected(device, selection, rows);
    }

    fn queries_ready(&mut self, layer: usize, device: &mut D, qkv: &D::Buffer) {
        self.debtor.queries_ready(layer, device, qkv);
        if self.by_layer {
            self.receive(Point::appended(self.layer));
            self.provide(Point::appended(self.layer));
        }
    }

    fn local_done(&mut self, layer: usize, device: &mut D, o: &mut D::Buffer, lse: &mut D::Buffer) {
        self.debtor.local_done(layer, device, o, lse);
    }

    fn launched(&mut self, whole: bool) {
        LayerHook::<D>::launched(self.debtor, whole);
    }
}

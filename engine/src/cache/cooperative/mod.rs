//! The data path of a [cooperative prefill](crate::schedule::cooperative), on the cache service's connections.
//!
//! During a turn, a worker [`pull`]s the predecessor's KV into the pool, layer by layer, while another may [`serve`] the
//! successor's pulls. The engine only waits for each layer, and reports each that it has computed.

pub(super) mod pull;
pub(super) mod serve;

use std::sync::{Arc, Mutex};

use super::worker::Work;
use super::{CacheService, Shared, lock};
use crate::kv::pool::KvPool;
use crate::kv::table::BlockRef;
use crate::schedule::cooperative::wire::Message;
use crate::schedule::cooperative::{Order, RingId, RingLink, Turn};
use pull::{Inflow, Pull};

/// Receives the messages for the node's engine. It must not block.
pub type Listener = Box<dyn Fn(Message) + Send>;

/// The state that the engine shares with the workers.
#[derive(Default)]
pub(super) struct Member {
    pub listener: Mutex<Option<Listener>>,
    outflow: Mutex<Option<Outflow>>,
}

/// What the successor may pull.
struct Outflow {
    ring: RingId,
    pool: Arc<KvPool>,
    blocks: Vec<BlockRef>,
    /// This many leading blocks have all layers.
    complete: usize,
    /// The other blocks have this many.
    layers: usize,
}

/// The engine's end.
struct Link {
    shared: Arc<Shared>,
    pool: Arc<KvPool>,
    inflow: Option<Arc<Inflow>>,
}

impl CacheService {
    /// Connects the node's engine, whose main pool is `pool`.
    pub fn ring_link(&self, pool: Arc<KvPool>, listener: Listener) -> Box<dyn RingLink> {
        *lock(&self.0.shared.member.listener) = Some(listener);
        Box::new(Link { shared: self.0.shared.clone(), pool, inflow: None })
    }
}

impl Link {
    fn update(&self, change: impl FnOnce(&mut Option<Outflow>)) {
        change(&mut lock(&self.shared.member.outflow));
        self.shared.workers.iter().for_each(|worker| worker.waker.wake());
    }
}

impl RingLink for Link {
    fn execute(&mut self, order: Order) {
        match order {
            Order::Send { to, message } => self.shared.submit(to, Work::Tell(message)),
            Order::Open(ring) => {
                let new = Outflow { ring, pool: self.pool.clone(), blocks: Vec::new(), complete: 0, layers: 0 };
                self.update(|outflow| *outflow = Some(new));
            }
            Order::Close => {
                self.inflow.take().iter().for_each(|inflow| inflow.fail("the ring was closed"));
                self.update(|outflow| *outflow = None);
            }
        }
    }

    fn begin(&mut self, turn: &Turn) {
        if let Some(outflow) = &mut *lock(&self.shared.member.outflow) {
            (outflow.complete, outflow.layers) = (outflow.blocks.len(), 0);
            outflow.blocks.clone_from(&turn.blocks);
        }
        self.inflow = (!turn.receive.is_empty()).then(|| Arc::new(Inflow::new(self.pool.clone(), turn)));
        if let Some(inflow) = &self.inflow {
            self.shared.submit(turn.predecessor, Work::Pull(Pull(inflow.clone())));
        }
    }

    fn receive(&mut self, layers: usize, is_cancelled: &dyn Fn() -> bool) -> Result<(), String> {
        self.inflow.as_ref().map_or(Ok(()), |inflow| inflow.wait(layers, is_cancelled))
    }

    fn provide(&mut self, layers: usize) {
        self.update(|outflow| outflow.iter_mut().for_each(|outflow| outflow.layers = layers));
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.execute(Order::Close);
        *lock(&self.shared.member.listener) = None;
    }
}

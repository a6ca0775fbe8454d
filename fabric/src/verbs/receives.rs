//! A rail's receive buffers: a pool of fixed-size buffers posted to one shared receive queue (SRQ).
//!
//! Each connection adds [`CREDITS`] buffers plus a few for credit messages, so a peer that stays within its credits
//! never causes an RNR NAK. The buffers of a closed connection are reused by the next.

use std::sync::Arc;

use super::device::{Mr, MrAccess, Pd};
use super::objects::{CHAIN, Receive, Srq};
use crate::{Error, Memory, Result};

/// Size of a receive buffer in bytes, and so the maximum size of a message fragment.
pub const BUFFER: usize = 8 << 10;

/// Receive credits granted to each peer: the number of receive buffers that it may consume before any is returned.
pub const CREDITS: u16 = 32;

/// Extra receive buffers per connection for flow control messages; `credit.rs` checks that they suffice.
pub const SPARE: u16 = 8;

/// Maximum free receive buffers, over all connections, whose reposting is deferred until an idle poll. Deferring lets
/// the caller send its reply first.
pub const MAX_DEFERRED: usize = 2;

/// Receive buffers posted per connection.
pub const PER_CONNECTION: usize = (CREDITS + SPARE) as usize;

struct Slab {
    memory: Arc<Memory>,
    mr: Mr,
}

/// The buffer pool, with one slab per connection.
pub struct Receives {
    srq: Arc<Srq>,
    slabs: Vec<Slab>,
    /// Maximum number of connections, and so of slabs.
    limit: usize,
    /// Current number of connections.
    users: usize,
    /// Free buffers that are not posted yet.
    idle: Vec<Receive>,
}

impl Receives {
    /// Creates an empty pool for at most `connections` connections.
    pub fn new(srq: &Arc<Srq>, connections: usize) -> Self {
        Self { srq: Arc::clone(srq), slabs: Vec::new(), limit: connections, users: 0, idle: Vec::new() }
    }

    /// Adds a connection, allocating a slab if necessary, and posts the free buffers.
    pub fn add_connection(&mut self, pd: &Arc<Pd>) -> Result<()> {
        if self.users == self.limit {
            let what = format!("this RDMA port already has its maximum of {} connections", self.limit);
            return Err(Error::os("adding a connection", what));
        }
        if self.users == self.slabs.len() {
            let memory = Memory::new(PER_CONNECTION * BUFFER)?;
            let mr = Mr::register(pd, &memory, MrAccess::Local)?;
            let base = self.slabs.len() * PER_CONNECTION;
            let receive = |i: usize| Receive {
                id: (base + i) as u64,
                address: mr.address() + (i * BUFFER) as u64,
                len: BUFFER as u32,
                lkey: mr.lkey(),
            };
            self.idle.extend((0..PER_CONNECTION).map(receive));
            self.slabs.push(Slab { memory, mr });
        }
        self.users += 1;
        self.post()
    }

    /// Removes a connection. Its buffers stay posted.
    pub fn remove_connection(&mut self) -> Result<()> {
        self.users -= 1;
        self.post()
    }

    /// Copies `len` received bytes to the start of `into`. Returns `None` if `id` or `len` is out of range.
    pub fn read<'a>(&self, id: u64, len: u32, into: &'a mut [u8; BUFFER]) -> Option<&'a [u8]> {
        let slab = id as usize / PER_CONNECTION;
        let at = id as usize % PER_CONNECTION;
        let bytes = into.get_mut(..len as usize)?;
        self.slabs.get(slab)?.memory.read(at * BUFFER, bytes).ok()?;
        Some(bytes)
    }

    /// Frees a buffer, to be reposted by the next [`post`](Self::post).
    #[inline]
    pub fn recycle(&mut self, id: u64) {
        let slab = id as usize / PER_CONNECTION;
        let at = id as usize % PER_CONNECTION;
        if let Some(slab) = self.slabs.get(slab) {
            let address = slab.mr.address() + (at * BUFFER) as u64;
            self.idle.push(Receive { id, address, len: BUFFER as u32, lkey: slab.mr.lkey() });
        }
    }

    /// Reposts the free buffers, unless something just `arrived` and at most [`MAX_DEFERRED`] are free.
    #[inline]
    pub fn replenish(&mut self, arrived: bool) -> Result<()> {
        let free = self.idle.len();
        if free > MAX_DEFERRED || (free > 0 && !arrived) { self.post() } else { Ok(()) }
    }

    /// Posts all free buffers.
    pub fn post(&mut self) -> Result<()> {
        while !self.idle.is_empty() {
            let from = self.idle.len().saturating_sub(CHAIN);
            self.srq.post(&self.idle[from..])?;
            self.idle.truncate(from);
        }
        Ok(())
    }
}

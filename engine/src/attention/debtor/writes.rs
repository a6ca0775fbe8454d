//! How a debtor's KV comes to its creditors: copied by our device to theirs where it reaches
//! that, else written over the lane's transport, from the device's memory where its adapters
//! reach that.

use std::time::Instant;

use distkv_fabric::{RegionId, Write};

use super::{Debtor, Link};
use crate::attention::source::copy_out;
use crate::kv::rblock::InstanceId;
use crate::lane::debtor::BlockMove;
use crate::lane::exchange::Lane;
use crate::lane::iteration::Lanes;

impl Debtor {
    /// Writes one layer of blocks to where they are to lie. While a layer is `marked`, this is that layer, and the
    /// device has finished it. Otherwise the copies wait for all that the device was given.
    pub(super) fn write_layer(&mut self, moves: &[BlockMove], layer: usize) {
        let near = |lane: &Lane<Link>| lane.link.ring.is_some() || self.near_pools[lane.link.transport].is_some();
        if !self.lanes.lanes().any(|(_, lane)| near(lane)) {
            return self.write_staged(moves, layer);
        }
        // Our device's own copies come behind what it computes; an adapter knows nothing of that.
        if self.near_pools.iter().any(Option::is_some)
            && self.marked.is_none()
            && let Err(error) = self.pool.settle()
        {
            return moves.iter().for_each(|of| self.lanes.lose(of.creditor, &error.to_string()));
        }
        let far: Vec<_> = moves.iter().filter(|of| !self.copy_block(of, layer)).copied().collect();
        self.write_staged(&far, layer);
    }

    /// Has one layer of a block leave our device's memory without the host's: copied by our device
    /// to its creditor's, or read by the network's adapter. False where neither can be.
    fn copy_block(&mut self, of: &BlockMove, layer: usize) -> bool {
        let Some(lane) = self.lanes.lane(of.creditor) else { return false };
        if lane.link.ring.is_none() {
            let Some(pool) = self.near_pools[lane.link.transport] else { return false };
            self.write_block(of, layer, (pool, self.pool.offset(layer, of.local) as u64));
            return true;
        }
        if self.await_room(of.creditor)
            && let Some(to) = self.lanes.target(self.start.elapsed(), of, layer)
            && let Some(ring) = to.link.ring
        {
            self.copies.push((self.pool.offset(layer, of.local), ring + to.offset));
        }
        true
    }

    fn write_staged(&mut self, moves: &[BlockMove], layer: usize) {
        let mut rest = moves;
        while !rest.is_empty() {
            let mut places = std::mem::take(&mut self.places);
            places.clear();
            let copier = self.marked.and(self.config.layer_copier.as_deref_mut());
            let staged = self.source.stage(layer, rest.iter().map(|of| of.local), &mut places, copier);
            if let Err(error) = staged {
                rest.iter().for_each(|of| self.lanes.lose(of.creditor, &error.to_string()));
                break;
            }
            if places.is_empty() {
                // All that is under way are writes of these moves.
                self.flush(moves);
            }
            let (now, later) = rest.split_at(places.len());
            for (of, at) in now.iter().zip(&places) {
                let transport = self.lanes.lane(of.creditor).map(|lane| lane.link.transport);
                if let Some((_, source)) = transport.map(|transport| &self.transports[transport]) {
                    self.write_block(of, layer, (*source, *at));
                }
            }
            (rest, self.places) = (later, places);
        }
        self.hand_over();
    }

    /// Writes one layer of a block, which lies ready in a region at `at`.
    fn write_block(&mut self, of: &BlockMove, layer: usize, (local, at): (RegionId, u64)) {
        if !self.await_room(of.creditor) {
            return;
        }
        let Some(to) = self.lanes.target(self.start.elapsed(), of, layer) else { return };
        assert!(to.link.ring.is_none(), "a creditor whose GPU is mapped reads only the ring there");
        let transport = &mut self.transports[to.link.transport].0;
        let write = Write {
            local,
            local_offset: at,
            len: self.pool.shape().layer_bytes() as u64,
            remote: to.key,
            remote_offset: to.offset,
            notify: None,
        };
        if let Err(error) = transport.write(to.link.peer, write) {
            self.lanes.lose(of.creditor, &error.to_string());
        }
    }

    /// Waits until there is room for a layer of a block; false where its creditor is lost.
    fn await_room(&mut self, creditor: InstanceId) -> bool {
        let deadline = Instant::now() + self.config.deadline;
        let mut spin = Instant::now() + self.config.spin;
        while !self.lanes.has_room(creditor) {
            self.hand_over();
            let Some(lane) = self.lanes.lane(creditor) else { return false };
            let transport = lane.link.transport;
            if Instant::now() > deadline {
                self.lanes.lose(creditor, "it did not take KV in in time");
                return false;
            }
            self.relax(transport, &mut spin);
        }
        self.hear_renewal(creditor);
        true
    }

    /// Tells creditors with a ring of what lies in it.
    fn hand_over(&mut self) {
        // Before anything else: no lane is closed while copies to it are due.
        let copied = match self.marked.and(self.config.layer_copier.as_deref_mut()) {
            Some(copier) if !self.copies.is_empty() => copy_out(&self.pool, copier, self.copies.iter().copied()),
            _ => self.pool.copy_out(&self.copies, self.pool.shape().layer_bytes()),
        };
        self.copies.clear();
        if let Err(error) = copied {
            let near = self.lanes.lanes().filter(|(_, lane)| lane.link.ring.is_some());
            let near: Vec<_> = near.map(|(creditor, _)| creditor).collect();
            near.into_iter().for_each(|creditor| self.lanes.lose(creditor, &error.to_string()));
        }
        let transports = &mut self.transports;
        self.lanes.hand_over(|link, told| {
            transports[link.transport].0.send(link.peer, told).map_err(|error| error.to_string())
        });
        self.execute_orders();
    }

    /// Waits until the source bytes of the writes of `moves` may be overwritten.
    pub(super) fn flush(&mut self, moves: &[BlockMove]) {
        let deadline = Instant::now() + self.config.deadline;
        let mut involved: Vec<InstanceId> = moves.iter().map(|of| of.creditor).collect();
        involved.sort_unstable();
        involved.dedup();
        for creditor in involved {
            let mut spin = Instant::now() + self.config.spin;
            while let Some(lane) = self.lanes.lane(creditor) {
                let Link { transport, peer, .. } = lane.link;
                if self.transports[transport].0.pending(peer) == 0 {
                    break;
                }
                if Instant::now() > deadline {
                    self.lanes.lose(creditor, "KV could not be written in time");
                    self.execute_orders();
                    break;
                }
                self.relax(transport, &mut spin);
            }
        }
        self.source.release();
    }
}

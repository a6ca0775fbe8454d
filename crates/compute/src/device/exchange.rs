//! The debtor's side of DistAttention on a device: queries out, partials in.

use std::ops::Range;
use std::sync::Arc;

use distkv_kv::exchange::QueryDtype;
use distkv_kv::rblock::InstanceId;

use super::inbox::{InboxAllocator, PeerInbox};
use super::mailbox::LanePort;
use super::{AttentionShape, DeviceError, Result, Storage};

/// The rows of a step that have KV on one creditor.
#[derive(Clone, Copy, Debug)]
pub struct LaneRows<'a> {
    pub creditor: InstanceId,
    /// Ascending, disjoint.
    pub rows: &'a [Range<u32>],
    /// The queries go directly to the creditor's inbox; see [`Exchange::join_lane`].
    pub peer_mapped: bool,
    /// The host must carry the exchanges layer by layer, so the step cannot be a CUDA graph.
    pub is_eager: bool,
}

pub trait Exchange: Storage {
    /// Element type of the queries sent to creditors and of the partials that they return.
    fn query_dtype(&self) -> QueryDtype {
        QueryDtype::F32
    }

    /// Registers the memory of a newly opened lane to `creditor`.
    fn open_lane(&mut self, creditor: InstanceId, port: LanePort) -> Result<()>;

    /// The allocator of device-resident inboxes; `None` if peers cannot access this device's memory.
    fn inbox_allocator(&self) -> Option<Arc<dyn InboxAllocator>> {
        None
    }

    /// Joins a lane, i.e. connects the two devices directly: peer-mapped steps then write queries into `peer_inbox` and
    /// signal the creditor's device there. Partials arrive in [this device's inbox](super::mailbox::LaneWords::device_inbox)
    /// if the creditor has accepted it.
    fn join_lane(&mut self, creditor: InstanceId, peer_inbox: PeerInbox) -> Result<()> {
        let _ = peer_inbox;
        Err(DeviceError::Unsupported(format!("this device cannot exchange directly with the device of {creditor}")))
    }

    /// Forgets the closed lane to `creditor`: the device no longer waits for or merges that creditor's partials.
    fn close_lane(&mut self, creditor: InstanceId);

    /// Writes the queries (after RoPE) of the rows that have KV on `creditor` to outbox slot `layer % SLOTS`, or
    /// to the current [half's](super::Steps::switch_half).
    fn send_queries(&mut self, shape: &AttentionShape, creditor: InstanceId, layer: usize, qkv: &Self::Buffer);

    /// Merges a creditor's partials from the same slot of the inbox into the local attention output and log-sum-exp.
    fn merge_partials(
        &mut self,
        shape: &AttentionShape,
        creditor: InstanceId,
        layer: usize,
        o: &mut Self::Buffer,
        lse: &mut Self::Buffer,
    );
}

/// Copies finished layers of a step's KV out of a device's pool while the device computes later ones.
pub trait LayerCopier: Send {
    /// Marks the kernels enqueued so far. Not while [capturing](super::Steps::is_capturing).
    fn mark(&mut self) -> Result<()>;

    /// Waits until the marked kernels have finished, and their KV is visible to [`copy`](Self::copy) and to NICs.
    fn wait_for_mark(&mut self) -> Result<()>;

    /// Copies `len` bytes for each (destination, source), and waits for the copies but for no kernel. Both are device
    /// addresses, or addresses of host memory that the pool can reach.
    fn copy(&mut self, parts: &mut dyn Iterator<Item = (u64, u64)>, len: usize) -> Result<()>;
}

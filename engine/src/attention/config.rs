//! What a debtor is set up with.

use std::sync::Arc;
use std::time::Duration;

use crate::device::inbox::InboxAllocator;
use crate::device::{LayerAttention, LayerCopier};
use crate::kv::exchange::QueryDtype;
use crate::kv::leases::Leases;
use crate::kv::rblock::InstanceId;
use crate::lane::wire::BlockPart;

/// See the module's page.
pub struct DebtorConfig {
    /// This instance.
    pub instance: InstanceId,
    /// Set if this is one of the instance's ranks.
    pub part: Option<BlockPart>,
    /// The layers whose KV may be at creditors.
    pub layers: Vec<LayerAttention>,
    /// Most rows of a step.
    pub max_rows: usize,
    /// Type of the device's queries.
    pub queries: QueryDtype,
    /// The device is given steps ahead, and reaches what is shared with peers.
    pub ahead: bool,
    /// What makes inboxes in its memory that peers' devices reach.
    pub inboxes: Option<Arc<dyn InboxAllocator>>,
    /// With it, such a device's KV leaves layer by layer during a step; without it, after the step.
    pub layer_copier: Option<Box<dyn LayerCopier>>,
    /// Longest wait for a creditor before it counts as lost.
    pub deadline: Duration,
    /// How long to spin before sleeping while an answer is awaited.
    pub spin: Duration,
    /// Renewals, heard of while a step runs.
    pub leases: Leases,
    /// Every transport must take the KV memory; else what does not is left out.
    pub strict: bool,
}

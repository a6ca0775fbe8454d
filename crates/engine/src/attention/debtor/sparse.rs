//! The debtor's part in sparse attention: it tells each creditor which of its keys were selected.
//!
//! A creditor whose pool is in host memory can also return those keys instead of attending to them. The debtor then
//! computes that creditor's partial itself, with the kernel of a creditor, and puts it where the reply would have been.

use std::sync::Arc;

use distkv_cluster::lane::error::LaneError;
use distkv_cluster::lane::selection::HeldSelection;
use distkv_compute::device::mailbox::{HEADER, LanePort, Mailbox};
use distkv_compute::device::{self, Device, HeldStep, HolderKernel, LayerAttention, SlotBody, selected_positions};
use distkv_kv::gathering::MAX_GATHERED_ROWS;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvShape;
use distkv_kv::step::TokenLists;

use super::{DebtorConfig, DebtorEnd};
use crate::attention::stats::{ExchangeStats, monotonic_ns};

type Lanes = distkv_cluster::lane::debtor::Debtor<DebtorEnd>;

/// The settings of a model with sparse attention.
pub struct SparseConfig {
    pub top_k: usize,
    /// Layers that share a pool layer each write their own [entries](distkv_kv::entries) to it.
    pub has_entries: bool,
    /// Attends to gathered keys. Without it, creditors always attend in place.
    pub gather_kernel: Option<Box<dyn HolderKernel>>,
}

#[derive(Default)]
pub(super) struct Sparse {
    /// The last selection, as the device has it.
    selection: Vec<f32>,
    /// Allocated when a lane first gathers.
    buffers: Option<GatherBuffers>,
}

/// The memory in which gathered keys are attended to.
struct GatherBuffers {
    /// One layer, with a block for each token.
    pool: Arc<KvPool>,
    /// Only the first slot of each is used.
    queries: Mailbox,
    partials: Mailbox,
    tokens: TokenLists,
    steps: u64,
}

impl Sparse {
    /// See [`LayerHook::keys_selected`](distkv_model::hook::LayerHook::keys_selected).
    pub(super) fn distribute_selection<D: Device>(
        &mut self,
        lanes: &mut Lanes,
        config: &DebtorConfig,
        device: &mut D,
        selection: &D::Buffer,
        rows: usize,
    ) -> device::Result<()> {
        let Some(SparseConfig { top_k, .. }) = config.sparse.as_ref().filter(|_| !lanes.is_local()) else {
            return Ok(());
        };
        let width = 2 * top_k;
        let values = &mut self.selection;
        values.resize(rows * width, 0.0);
        device.download(selection, rows, values)?;
        for (_, lane) in lanes.lanes_mut() {
            lane.select(|row| selected_positions(&values[row as usize * width..][..width]));
        }
        Ok(())
    }

    /// Decides for each queried lane whether its next query asks for keys or for a partial.
    pub(super) fn choose_gathers(lanes: &mut Lanes, config: &DebtorConfig, shape: &KvShape) {
        if config.sparse.as_ref().is_none_or(|sparse| sparse.gather_kernel.is_none()) {
            return;
        }
        let token_bytes = shape.layer_bytes() / shape.block_tokens as usize;
        for (_, lane) in lanes.queried() {
            let selection = lane.selection();
            let link = &lane.link;
            let fits = HEADER + selection.keys() * token_bytes <= link.port.inbox.geometry().stride();
            let is_on_host = lane.exports.ring_slots() == 0 && link.writer.row_buffer().is_none();
            let may_gather = is_on_host && fits && selection.rows().count() <= MAX_GATHERED_ROWS;
            lane.set_gathers(may_gather.then(|| link.gather_choice.gathers()));
        }
    }

    /// Turns the keys that creditors have returned into their partials, and records how long each lane's way took.
    pub(super) fn attend_gathered(
        &mut self,
        lanes: &mut Lanes,
        config: &mut DebtorConfig,
        layer: usize,
        shape: &KvShape,
        stats: &ExchangeStats,
    ) {
        let Some(kernel) = config.sparse.as_mut().and_then(|sparse| sparse.gather_kernel.as_deref_mut()) else {
            return;
        };
        let layer = LayerAttention { kv: 0, ..config.layers[layer] };
        let mut failed = Vec::new();
        for (creditor, lane) in lanes.queried() {
            let (Some(gathers), started_ns) = (lane.gathers(), monotonic_ns()) else { continue };
            if gathers {
                let buffers = &mut self.buffers;
                let port = &lane.link.port;
                let attended = GatherBuffers::get(buffers, kernel, shape, port)
                    .and_then(|buffers| buffers.attend(kernel, &layer, port, lane.slot(), lane.selection()));
                failed.extend(attended.err().map(|error| (creditor, LaneError::io(error))));
                stats.record_gather();
            }
            let keys = lane.selection().keys();
            let ns = lane.link.round_trip_ns + monotonic_ns() - started_ns;
            lane.link.gather_choice.record(gathers, keys, ns);
        }
        for (creditor, error) in failed {
            lanes.lose(creditor, error);
        }
    }
}

impl GatherBuffers {
    /// All lanes have mailboxes of the size of `port`'s.
    fn get<'a>(
        known: &'a mut Option<Self>,
        kernel: &mut dyn HolderKernel,
        shape: &KvShape,
        port: &LanePort,
    ) -> anyhow::Result<&'a mut Self> {
        if let Some(buffers) = known {
            return Ok(buffers);
        }
        let shape = KvShape { layers: 1, block_tokens: 1, ..*shape };
        let mut geometry = *port.inbox.geometry();
        let pool = Arc::new(KvPool::new(shape, (geometry.stride() / shape.layer_bytes()).max(1) as u32)?);
        geometry.max_rows = geometry.max_rows.min(MAX_GATHERED_ROWS);
        let queries = Mailbox::new(geometry)?;
        let partials = Mailbox::new(geometry)?;
        kernel.register_memory(queries.memory())?;
        kernel.register_memory(partials.memory())?;
        Ok(known.insert(Self { pool, queries, partials, tokens: TokenLists::default(), steps: 0 }))
    }

    /// Replaces the keys in a slot of the inbox with the partial of the queries in the same slot of the outbox.
    fn attend(
        &mut self,
        kernel: &mut dyn HolderKernel,
        layer: &LayerAttention,
        port: &LanePort,
        slot: u8,
        selection: &HeldSelection,
    ) -> anyhow::Result<()> {
        self.pool.write(0, port.inbox.body(slot, selection.keys() * self.pool.shape().layer_bytes()))?;
        self.tokens.clear();
        for (keys, row) in selection.rows().zip(0..) {
            self.tokens.add_tokens(row, keys.start as u32..keys.end as u32);
        }
        let rows = self.tokens.seqs.len();
        let layout = port.inbox.geometry().row_layout(layer.heads.head_dim);
        let query_bytes = layout.bytes(rows);
        let partial_bytes = layout.partial_bytes(rows) - HEADER;
        self.queries.write_row(0, 0, port.outbox.body(slot, query_bytes));
        self.steps += 1;
        let step = HeldStep { id: self.steps, seqs: &self.tokens.seqs, runs: &self.tokens.runs };
        let queries = self.queries.body(0, query_bytes);
        let partials = self.partials.body_mut(0, partial_bytes);
        kernel.micro_attention(layer, &self.pool, &step, SlotBody { dtype: layout.dtype, queries, partials })?;
        port.inbox.write_row(slot, 0, self.partials.body(0, partial_bytes));
        Ok(())
    }
}

//! Runs steps through a [`Probe`], with part of their KV on creditors that share the engine's GPU and pool.

use std::ops::Range;
use std::sync::Arc;

use distkv_compute::device::Exchange as _;
use distkv_compute::device::mailbox::{Geometry, HEADER, LanePort, LaneWords, Mailbox};
use distkv_compute::device::{
    AttnSeq, HeldStep, HolderKernel, LaneRows, LayerAttention, Result, SlotBody, selected_positions,
};
use distkv_cuda::CudaDevice;
use distkv_kv::exchange::SLOTS;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, KvRun};
use distkv_kv::step::TokenLists;
use distkv_model::config::ModelConfig;
use distkv_model::hook::LayerHook;
use distkv_model::transformer::Transformer;

use super::probe::{Probe, Probed, Shared};
use super::step::{BLOCK_TOKENS, Step};
use super::system;

const CREDITORS: usize = 2;

/// The creditor that holds an rBlock, if any: two of every three rBlocks that were full before the step.
fn creditor_of(seq: &AttnSeq, run: &KvRun) -> Option<usize> {
    let index = run.position as usize / BLOCK_TOKENS % (CREDITORS + 1);
    (run.position + BLOCK_TOKENS as u32 <= seq.position && index < CREDITORS).then_some(index)
}

/// A creditor on the same GPU, whose queries and partials are copied between the mailboxes without a transport.
pub struct Creditor {
    /// A layer whose partials are not merged. Tests plant this fault.
    pub dropped_layer: Option<usize>,
    id: InstanceId,
    kernel: Box<dyn HolderKernel>,
    port: LanePort,
    queries: Mailbox,
    partials: Mailbox,
}

impl Creditor {
    /// The creditors that [`run_steps`] needs, each with an open lane from `device`.
    pub fn all(device: &mut CudaDevice, config: &ModelConfig, max_rows: usize) -> Result<Vec<Self>> {
        (0..CREDITORS).map(|index| Self::new(device, index, config, max_rows)).collect()
    }

    fn new(device: &mut CudaDevice, index: usize, config: &ModelConfig, max_rows: usize) -> Result<Self> {
        let head_dim = config.layer_groups().pooled().map(|layer| layer.heads.head_dim).max();
        let heads = config.attention.heads;
        let head_dim = head_dim.expect("a model has layers");
        let geometry = Geometry { heads, head_dim, max_rows, dtype: device.query_dtype() };
        let mailbox = || Mailbox::new(geometry).map_err(system);
        let words = Arc::new(LaneWords::new(config.layers).map_err(system)?);
        let port = LanePort { outbox: Arc::new(mailbox()?), inbox: Arc::new(mailbox()?), words, gpudirect: None };
        let id = InstanceId(1 + index as u64);
        device.open_lane(id, port.clone())?;
        let mut kernel = device.holder()?;
        let queries = mailbox()?;
        let partials = mailbox()?;
        kernel.register_memory(queries.memory())?;
        kernel.register_memory(partials.memory())?;
        Ok(Self { dropped_layer: None, id, kernel: Box::new(kernel), port, queries, partials })
    }

    /// Attends to the keys of `held` with the queries in the lane's outbox, and puts the partials into its inbox.
    fn attend(
        &mut self,
        layers: &[LayerAttention],
        layer: usize,
        pool: &Arc<KvPool>,
        held: HeldStep<'_>,
    ) -> Result<()> {
        let attention = layers[layer];
        let geometry = *self.queries.geometry();
        let rows: usize = held.seqs.iter().map(|seq| seq.rows as usize).sum();
        let query_bytes = rows * attention.heads.q_width() * geometry.dtype.size();
        let partial_bytes = query_bytes + rows * geometry.heads * size_of::<f32>();
        let slot = (layer % SLOTS) as u8;
        self.queries.body_mut(slot, query_bytes).copy_from_slice(self.port.outbox.body(slot, query_bytes));
        let queries = self.queries.body(slot, query_bytes);
        let partials = self.partials.body_mut(slot, partial_bytes);
        let body = SlotBody { dtype: geometry.dtype, queries, partials };
        self.kernel.micro_attention(&attention, pool, &held, body)?;
        let inbox = self.port.inbox.memory();
        let partials = self.partials.body(slot, partial_bytes);
        inbox.write(geometry.offset(slot) + HEADER, partials).expect("the mailboxes have the same geometry");
        self.port.words.open(layer);
        Ok(())
    }
}

/// Exchanges one step's queries and partials with the creditors, then ends the attention stage.
struct Exchange<'a> {
    layers: &'a [LayerAttention],
    pool: &'a Arc<KvPool>,
    /// Identifies the step, or its current selection.
    plan_id: u64,
    rows: Range<u32>,
    /// Each with its part of the step's KV. Empty in a local step.
    creditors: Vec<(&'a mut Creditor, Step)>,
    /// With sparse attention: the selected keys of each creditor, and the pool by tokens.
    selected: Option<(Vec<TokenLists>, Arc<KvPool>)>,
}

impl<D: Probed> LayerHook<Probe<D>> for Exchange<'_> {
    fn begin(&mut self, _: &mut Probe<D>) -> Result<Vec<LaneRows<'_>>> {
        let rows = std::slice::from_ref(&self.rows);
        Ok(self
            .creditors
            .iter()
            .map(|(creditor, _)| LaneRows { creditor: creditor.id, rows, peer_mapped: false, is_eager: false })
            .collect())
    }

    fn keys_selected(&mut self, probe: &mut Probe<D>, selection: &Shared<D::Buffer>, rows: usize) {
        probe.attempt(|probe| {
            let values = probe.read(selection)?;
            let of_rows: Vec<_> = values.chunks_exact(values.len() / rows).collect();
            let held = |(_, step): &(_, Step)| {
                let mut tokens = TokenLists::default();
                for seq in &step.seqs {
                    let runs = &step.runs[seq.run as usize..][..seq.runs as usize];
                    for row in seq.row..seq.row + seq.rows {
                        tokens.add_row(row, runs, BLOCK_TOKENS as u32, selected_positions(of_rows[row as usize]));
                    }
                }
                tokens
            };
            let pool = Arc::new(self.pool.by_token().expect("the pool is small"));
            self.selected = Some((self.creditors.iter().map(held).collect(), pool));
            self.plan_id += 1;
            Ok(())
        });
    }

    fn queries_ready(&mut self, layer: usize, probe: &mut Probe<D>, qkv: &Shared<D::Buffer>) {
        for (creditor, _) in &self.creditors {
            probe.send_queries(&self.layers[layer].heads, creditor.id, layer, qkv);
        }
    }

    fn local_done(
        &mut self,
        layer: usize,
        probe: &mut Probe<D>,
        o: &mut Shared<D::Buffer>,
        lse: &mut Shared<D::Buffer>,
    ) {
        probe.attempt(|probe| {
            // Waits until the queries are in the outboxes.
            probe.read(lse)?;
            for (index, (creditor, step)) in self.creditors.iter_mut().enumerate() {
                let (pool, seqs, runs) = match &self.selected {
                    Some((tokens, pool)) => (pool, &tokens[index].seqs, &tokens[index].runs),
                    None => (self.pool, &step.seqs, &step.runs),
                };
                creditor.attend(self.layers, layer, pool, HeldStep { id: self.plan_id, seqs, runs })?;
                if creditor.dropped_layer != Some(layer) {
                    probe.merge_partials(&self.layers[layer].heads, creditor.id, layer, o, lse);
                }
            }
            Ok(())
        });
        probe.check_attention(o);
    }

    fn launched(&mut self, _: bool) {}
}

/// Runs `steps`, each with whether `creditors` hold part of its KV. The reference runs them without creditors.
pub fn run_steps<D: Probed>(
    probe: &mut Probe<D>,
    model: &mut Transformer<Probe<D>>,
    steps: Vec<(Step, bool)>,
    pool: &Arc<KvPool>,
    creditors: &mut [Creditor],
) -> Result<()> {
    let config = &model.config().clone();
    let layers = &config.layer_groups().pooled().collect::<Vec<_>>();
    let mut plan_id = 0;
    for (step, borrows) in steps {
        let step = step.with_groups(model.local_groups(pool.shape()), pool);
        let borrows = borrows && !creditors.is_empty();
        let held_by = |holder| step.with_runs(|seq, run| creditor_of(seq, run).filter(|_| borrows) == holder);
        let creditors = creditors.iter_mut().enumerate().filter(|_| borrows);
        let creditors = creditors.map(|(index, creditor)| (creditor, held_by(Some(index)))).collect();
        let mut exchange = Exchange {
            layers,
            pool,
            plan_id: plan_id + 1,
            rows: 0..step.slots.len() as u32,
            creditors,
            selected: None,
        };
        model.forward(probe, pool, &held_by(None).input(), &mut exchange)?;
        plan_id = exchange.plan_id;
        let rows = step.logit_rows.len();
        model.logits(probe, rows, &mut vec![0.0; rows * model.logit_columns()])?;
    }
    Ok(())
}

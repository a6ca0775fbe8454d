//! Attention of decode rows to the [prefixes that they share](distkv_kv::shared_prefixes), with the prefill kernel.

use distkv_kv::shared_prefixes::{SharedPrefixes, SharingRule};

use super::attention::{Attend, Attention};
use super::attention_prefill::LANES;
use super::step::{SMALL_BATCH, decode_sequences};
use super::threads::ThreadPool;
use crate::device::AttnSeq;

const MIN_TOKENS: usize = 256;
/// A sequence with more rows fills the prefill kernel's tiles by itself.
const MAX_SEQ_ROWS: u32 = 16;

/// The plan, and the gathered queries with their partials.
#[derive(Default)]
pub(super) struct Sharing {
    plan: SharedPrefixes,
    q: Vec<f32>,
    o: Vec<f32>,
    lse: Vec<f32>,
}

impl Sharing {
    /// Returns false if `job` is better computed sequence by sequence.
    pub fn plan(&mut self, job: &Attend<'_>) -> bool {
        // The kernel takes as long for a tile that is partly empty.
        let min_rows = LANES.div_ceil(job.shape.heads / job.shape.kv_heads);
        let rule = SharingRule { min_tokens: MIN_TOKENS, min_rows, min_saved_tokens: 0, max_rows: usize::MAX };
        let may_share =
            |seq: &AttnSeq| job.decoding.is_none_or(|rows| (seq.row as usize) < rows) && seq.rows <= MAX_SEQ_ROWS;
        // Sharing changes the order of the sums. A creditor's partials change it anyway.
        let may_reorder = job.decoding.is_none_or(|rows| decode_sequences(job.seqs, rows) > SMALL_BATCH);
        job.window.is_none() && min_rows > 1 && may_reorder && self.plan.plan(job.seqs, job.runs, rule, may_share)
    }

    pub fn run(&mut self, attention: &mut Attention, threads: &mut ThreadPool, job: Attend<'_>) {
        let Self { plan, q, o, lse } = self;
        let shape = job.shape;
        let width = shape.q_width();
        let heads = shape.heads;
        attention.run_sequences(threads, Attend { seqs: &plan.own, o: &mut *job.o, lse: &mut *job.lse, ..job });
        q.clear();
        plan.rows.iter().for_each(|&row| q.extend_from_slice(&job.q[row as usize * job.q_stride..][..width]));
        o.resize(q.len(), 0.0);
        lse.resize(plan.rows.len() * heads, 0.0);
        let q_stride = width;
        let o_stride = width;
        let lse_stride = heads;
        let shared = Attend { q, q_stride, seqs: &plan.shared, decoding: Some(0), o, o_stride, lse, lse_stride, ..job };
        attention.run_sequences(threads, shared);
        for (index, (partial, &partial_lse)) in o.chunks_exact(shape.head_dim).zip(&*lse).enumerate() {
            let row = plan.rows[index / heads] as usize;
            let head = index % heads;
            // A shared prefix is never empty, so its log-sum-exp is finite.
            let own_lse = &mut job.lse[row * job.lse_stride + head];
            let top = own_lse.max(partial_lse);
            let old = (*own_lse - top).exp();
            let new = (partial_lse - top).exp();
            *own_lse = top + (old + new).ln();
            let (old, new) = (old / (old + new), new / (old + new));
            let own = &mut job.o[row * job.o_stride + head * shape.head_dim..];
            own.iter_mut().zip(partial).for_each(|(own, partial)| *own = *own * old + partial * new);
        }
    }
}

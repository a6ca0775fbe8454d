//! Decode rows that share prefixes get the partials that each would get alone, from CPUs as a creditor runs them.

use std::sync::Arc;

use distkv_compute::device::cpu::{CpuHolder, CpuOptions};
use distkv_compute::device::{AttentionShape, AttnSeq, HeldStep, HolderKernel, LayerAttention, SlotBody, Window};
use distkv_kv::exchange::QueryDtype;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvRun, KvShape};

const HEADS: AttentionShape = AttentionShape { heads: 8, kv_heads: 2, head_dim: 32, scale: 0.5, latent: None };

fn noise(len: usize, seed: usize) -> Vec<f32> {
    (0..len).map(|i| ((i + seed) * 7919 % 1009) as f32 / 500.0 - 1.0).collect()
}

#[test]
fn nested_prefixes_give_the_partials_of_separate_sequences() {
    let shape = KvShape { layers: 1, kv_heads: 2, head_dim: 32, block_tokens: 16, dtype: KvDtype::F32 };
    let pool = Arc::new(KvPool::new(shape, 100).unwrap());
    pool.write(0, bytemuck::cast_slice(&noise(100 * shape.block_bytes() / 4, 0))).unwrap();
    // All share 20 blocks, and the even ones 20 more. Some have nothing else, and some verify a proposal.
    let mut seqs = Vec::new();
    let mut runs = Vec::new();
    let mut row = 0;
    for seq in 0..24 {
        let blocks = (0..if seq % 2 == 0 { 40 } else { 20 }).chain((seq % 3 > 0).then_some(50 + seq));
        let run = runs.len() as u32;
        let rows = 1 + seq % 4 / 3;
        runs.extend(blocks.zip(0..).map(|(block, index)| KvRun { block, position: 16 * index, tokens: 16 }));
        seqs.push(AttnSeq { row, rows, position: 700 + seq, run, runs: runs.len() as u32 - run });
        row += rows;
    }
    let queries = noise(row as usize * HEADS.q_width(), 5);
    let width = HEADS.q_width();
    let mut holder = CpuHolder::new(CpuOptions { threads: 2, pin: false, ..CpuOptions::default() }).unwrap();
    let mut attend = |window, seqs: &[AttnSeq], queries: &[f32]| {
        let mut o = vec![0.0f32; queries.len() / width * (width + HEADS.heads)];
        let dtype = QueryDtype::F32;
        let partials = bytemuck::cast_slice_mut(&mut o);
        let layer = LayerAttention { heads: HEADS, window, kv: 0 };
        let body = SlotBody { dtype, queries: bytemuck::cast_slice(queries), partials };
        holder.micro_attention(&layer, &pool, &HeldStep { id: 1, seqs, runs: &runs }, body).unwrap();
        let lse = o.split_off(queries.len());
        [o, lse]
    };
    for window in [None, Some(Window::Sliding(500))] {
        let together = attend(window, &seqs, &queries).concat();
        let own = |seq: &AttnSeq| &queries[seq.row as usize * width..][..seq.rows as usize * width];
        let alone: Vec<_> = seqs.iter().map(|seq| attend(window, &[AttnSeq { row: 0, ..*seq }], own(seq))).collect();
        let alone: Vec<f32> = (0..2).flat_map(|part| alone.iter().flat_map(move |it| it[part].clone())).collect();
        assert!(together.iter().zip(&alone).all(|(a, b)| (a - b).abs() < 1e-4), "{window:?}");
        // Sharing changes the order of the sums, and a window prevents it.
        assert_eq!(together == alone, window.is_some());
    }
}

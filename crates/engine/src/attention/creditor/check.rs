//! Checks a GPU's attention for another model's KV shape, before the first lane of that model opens.
//!
//! The checks at startup cover only the node's own model, and the debtor's heads are not known before its hello. This
//! check runs the same kernels on a small guest pool with random KV, and compares the partials with the CPU's.

use std::sync::Arc;

use distkv_cluster::lane::error::Refusal;
use distkv_cluster::lane::hello::LaneHello;
use distkv_compute::device::cpu::{CpuHolder, CpuOptions};
use distkv_compute::device::{
    AttentionShape, AttnSeq, DeviceError, HeldStep, HolderKernel, LayerAttention, Result, SlotBody,
};
use distkv_kv::exchange::QueryDtype;
use distkv_kv::rblock::{KvDtype, KvRun, KvShape};
use distkv_kv::slabs::Slabs;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::Creditor;

/// The blocks that the queries attend to.
const BLOCKS: u32 = 2;
/// The rows of the steps, for the decode kernel and for the prefill kernel.
const ROWS: [u32; 2] = [1, 20];
/// The largest relative error of the outputs, and the largest absolute one of a log-sum-exp. Unrelated outputs differ by 1.4.
const LIMIT: f32 = 0.05;
/// The most subjects that are remembered. Debtors choose them.
const MAX_CHECKED: usize = 64;

/// What selects the kernels of a layer.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Subject {
    shape: KvShape,
    heads: AttentionShape,
    is_sparse: bool,
}

impl Creditor {
    /// A shape that fails is not lent again, unless the GPU merely lacked memory for the check.
    pub(super) fn check_shape(&mut self, hello: &LaneHello) -> std::result::Result<(), Refusal> {
        for LayerAttention { heads, .. } in hello.attention() {
            let subject = Subject { shape: hello.shape, heads, is_sparse: hello.top_k.is_some() };
            if self.checked.contains(&subject) {
                continue;
            }
            match compare(&mut *self.kernel, subject, &mut self.plans) {
                Ok(()) => tracing::info!(shape = ?hello.shape, "the GPU has passed its check for another KV shape"),
                Err(error @ DeviceError::OutOfMemory(_)) => return Err(Refusal::io(error)),
                Err(error) => {
                    self.lanes.loans().reject(&hello.instance_shape());
                    return Err(Refusal::Unchecked(error.to_string()));
                }
            }
            self.checked.truncate(MAX_CHECKED - 1);
            self.checked.insert(0, subject);
        }
        Ok(())
    }
}

/// `plans` counts the steps that `kernel` has been given.
fn compare(kernel: &mut dyn HolderKernel, subject: Subject, plans: &mut u64) -> Result<()> {
    let Subject { shape, heads, is_sparse } = subject;
    let rng = &mut StdRng::seed_from_u64(0);
    let owner_shape = KvShape { layers: 1, ..shape };
    let mut cpu = CpuHolder::new(CpuOptions { threads: 1, pin: false, ..CpuOptions::default() })?;
    let kv = random_kv(rng, shape.dtype, 2 * BLOCKS as usize * shape.layer_bytes());
    let guest_pool = |kernel: &mut dyn HolderKernel| {
        let owner = kernel.scratch_pool(owner_shape, 2 * BLOCKS)?;
        owner.write(0, &kv).map_err(|error| DeviceError::System(error.to_string()))?;
        let slabs = Slabs::plan(&owner, KvShape { layers: 2, ..shape }, owner.blocks()).expect("two layers fit");
        let pool = slabs.pool(&owner);
        let blocks = (0..slabs.count()).flat_map(move |slab| slabs.blocks(slab));
        Ok::<_, DeviceError>((Arc::new(if is_sparse { pool.by_token().expect("it is small") } else { pool }), blocks))
    };
    let (pool, blocks) = guest_pool(kernel)?;
    let (reference, _) = guest_pool(&mut cpu)?;
    // With sparse attention, each token is a block of its own, and each row a sequence.
    let (tokens, per_block) = if is_sparse { (1, shape.block_tokens) } else { (shape.block_tokens, 1) };
    let blocks = blocks.flat_map(|block| block * per_block..(block + 1) * per_block);
    let runs: Vec<_> = blocks.zip(0..).map(|(block, at)| KvRun { block, position: at * tokens, tokens }).collect();
    // The last of the model's layers that the pool's second layer holds.
    let (_, packed) = shape.with_heads(heads.kv_heads, heads.stored_head_dim()).expect("the hello was checked");
    let layer = LayerAttention { heads, window: None, kv: 2 * packed as usize - 1 };
    for rows in ROWS {
        let (count, rows_each) = if is_sparse { (rows, 1) } else { (1, rows) };
        let position = runs.len() as u32 * tokens;
        let len = runs.len() as u32;
        let seq = |row| AttnSeq { row, rows: rows_each, position, run: row * len, runs: len };
        let seqs = Vec::from_iter((0..count).map(seq));
        let runs = runs.repeat(count as usize);
        // These numbers are exact in 16 bits.
        let elements = rows as usize * heads.q_width();
        let queries = Vec::from_iter((0..elements).map(|_| f32::from(rng.random_range(-16i8..=16)) / 16.0));
        *plans += 1;
        let attend = |kernel: &mut dyn HolderKernel, pool| {
            let mut partials = vec![0f32; elements + rows as usize * heads.heads];
            let queries = bytemuck::cast_slice(&queries);
            let bytes = bytemuck::cast_slice_mut(&mut partials);
            let body = SlotBody { dtype: QueryDtype::F32, queries, partials: bytes };
            kernel.micro_attention(&layer, pool, &HeldStep { id: *plans, seqs: &seqs, runs: &runs }, body)?;
            Ok::<_, DeviceError>(partials)
        };
        let error = difference(&attend(kernel, &pool)?, &attend(&mut cpu, &reference)?, elements);
        if error.is_nan() || error > LIMIT {
            return Err(DeviceError::System(format!("{rows} rows have an error of {error:.3}; the limit is {LIMIT}")));
        }
    }
    Ok(())
}

/// Numbers of either sign between 1/8 and 1.
fn random_kv(rng: &mut StdRng, dtype: KvDtype, bytes: usize) -> Vec<u8> {
    let (magnitudes, size) = match dtype {
        KvDtype::Fp8 => (0x20..0x38, 1),
        KvDtype::F16 => (0x3000..0x3c00, 2),
        KvDtype::Bf16 => (0x3e00..0x3f80, 2),
        KvDtype::F32 => (0x3e00_0000..0x3f80_0000u32, 4),
    };
    let mut number = || rng.random_range(magnitudes.clone()) | rng.random_range(0..2) << (8 * size - 1);
    (0..bytes / size).flat_map(|_| number().to_le_bytes().into_iter().take(size)).collect()
}

/// Compares partials whose first `elements` are outputs; see [`LIMIT`]. The result is NaN if a value is.
fn difference(found: &[f32], expected: &[f32], elements: usize) -> f32 {
    let errors = Vec::from_iter(found.iter().zip(expected).map(|(found, expected)| (found - expected).abs()));
    let norm = |values: &[f32]| values.iter().map(|value| value * value).sum::<f32>().sqrt();
    let relative = norm(&errors[..elements]) / norm(&expected[..elements]);
    errors[elements..].iter().copied().chain([relative]).max_by(|a, b| a.abs().total_cmp(&b.abs())).unwrap_or(relative)
}

//! After warm-up, a decode step on the CPU does not allocate.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering};

use distkv_compute::device::cpu::{CpuDevice, CpuOptions, Math};
use distkv_compute::device::experts::Gating;
use distkv_compute::device::prelude::*;
use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_compute::device::{
    AttentionShape, AttnSeq, HeadRows, KvLayer, Norm, PositionEncoding, Rope, RowSlot, StepImages, StepInput,
};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvRun, KvShape};

struct Counting;

static ALLOCATIONS: AtomicUsize = AtomicUsize::new(0);

// SAFETY: all calls are forwarded to the system allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.fetch_add(1, Ordering::SeqCst);
        // SAFETY: guaranteed by the caller.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        // SAFETY: guaranteed by the caller.
        unsafe { System.dealloc(at, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

#[test]
fn a_decode_step_allocates_nothing() {
    for math in [Math::Exact, Math::Fast] {
        allocates_nothing(math);
    }
}

fn allocates_nothing(math: Math) {
    let shape = AttentionShape { heads: 4, kv_heads: 2, head_dim: 64, scale: 0.125, latent: None };
    let hidden = shape.q_width();
    let kv = KvShape { layers: 1, kv_heads: 2, head_dim: 64, block_tokens: 16, dtype: KvDtype::Bf16 };
    let pool = KvPool::new(kv, 64).unwrap();
    let options = CpuOptions { threads: 2, pin: false, math, max_rows: 4, ..CpuOptions::default() };
    let mut device = CpuDevice::new(options).unwrap();
    let bytes = vec![0x3cu8; 4 * hidden * 256 * 34 / 32];
    let dtype = DType::Q8_0;
    let mut matrix = |rows, cols: usize| {
        let bytes = &bytes[..dtype.bytes(rows * cols).unwrap()];
        device.load_matrix(&[RawTensor { dtype, rows, cols, bytes, stored: None, scales: None }]).unwrap()
    };
    let qkv_weight = matrix(shape.qkv_width(), hidden);
    let o_weight = matrix(hidden, hidden);
    let up_weight = matrix(2 * hidden, hidden);
    let down_weight = matrix(hidden, hidden);
    let ones: Vec<u8> = (0..hidden).flat_map(|_| 1f32.to_le_bytes()).collect();
    let norm = RawTensor { dtype: DType::F32, rows: 1, cols: hidden, bytes: &ones, stored: None, scales: None };
    let norm = device.load_vector(&[norm]).unwrap();
    let mut buffer = |cols| device.buffer(4, cols).unwrap();
    let mut x = buffer(hidden);
    let mut h = buffer(hidden);
    let mut qkv = buffer(shape.qkv_width());
    let mut o = buffer(hidden);
    let mut lse = buffer(4);
    let mut up = buffer(2 * hidden);
    let mut act = buffer(hidden);
    let positions = PositionEncoding::from(Rope { inv_freq: vec![0.01; 32], magnitude: 1.0, interleaved: false });
    let runs: Vec<KvRun> = (0..64).map(|b| KvRun { block: b, position: b * 16, tokens: 16 }).collect();
    let seqs = [AttnSeq { row: 0, rows: 1, position: 1023, run: 0, runs: 64 }];
    let slots = [RowSlot { position: 1023, block: 63, offset: 15 }];
    let step = StepInput {
        tokens: &[3],
        slots: &slots,
        seqs: &seqs,
        runs: &runs,
        decoding: 1,
        eager: false,
        logit_rows: &[],
        local_groups: &[],
        images: StepImages::NONE,
        adapters: &[],
        head: HeadRows::NONE,
    };
    let mut host = vec![0.0; hidden];
    let mut counts = Vec::new();
    // A worker may allocate the first time it gets work, and on a busy machine that can be after the first step.
    while counts.len() < 3 || counts.len() < 100 && !counts.ends_with(&[0, 0]) {
        let before = ALLOCATIONS.load(Ordering::SeqCst);
        device.begin_step(&positions, &step, &pool, &[]).unwrap();
        device.embed(&o_weight, &mut x);
        device.rms_norm(&x, 1, Norm { weight: &norm, eps: 1e-5 }, &mut h);
        device.linear(&h, 1, &qkv_weight, None, &mut qkv);
        device.rope_append(&shape, 0, None, KvLayer::full(0), &pool, &mut qkv);
        device.attention(&shape, None, KvLayer::full(0), &pool, &qkv, &mut o, &mut lse);
        device.linear_add(&o, 1, &o_weight, None, &mut x);
        device.rms_norm(&x, 1, Norm { weight: &norm, eps: 1e-5 }, &mut h);
        device.linear(&h, 1, &up_weight, None, &mut up);
        device.glu(&up, 1, Gating::Silu, &mut act);
        device.linear_add(&act, 1, &down_weight, None, &mut x);
        device.download(&x, 1, &mut host).unwrap();
        counts.push(ALLOCATIONS.load(Ordering::SeqCst) - before);
    }
    assert!(host.iter().all(|x| x.is_finite()));
    assert!(counts.ends_with(&[0, 0]), "{math:?}: allocations of each step: {counts:?}");
    let after_the_first: usize = counts[1..].iter().sum();
    assert!(after_the_first <= 2, "{math:?}: allocations of each step: {counts:?}");
}

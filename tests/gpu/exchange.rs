//! The latency of one layer's exchange of queries and partials between two GPUs that signal each other directly.
//! Both sides run on one GPU here.

use std::sync::Arc;

use distkv_compute::device::inbox::InboxSize;
use distkv_compute::device::mailbox::{Geometry, LanePort, LaneWords, Mailbox};
use distkv_compute::device::prelude::*;
use distkv_compute::device::{
    AttentionShape, AttnSeq, DirectEndpoints, HeadRows, HeldStep, HolderKernel, KvLayer, LaneRows, LayerAttention,
    Pass, RowSlot, StepImages, StepInput,
};
use distkv_cuda::driver::Event;
use distkv_cuda::{CudaDevice, Element};
use distkv_engine::self_test::busy::Side;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, KvDtype, KvShape};

use crate::Settings;
use crate::kernels::{ROPE, gpu};

/// The layers and heads of Llama-3-8B.
const LAYERS: usize = 32;
const SHAPE: AttentionShape = AttentionShape { heads: 32, kv_heads: 8, head_dim: 128, scale: 0.088, latent: None };
const ROUNDS: u64 = 9;

/// Microseconds per layer in the fastest of several steps: send queries, attend to no keys, return and merge partials.
fn measure(device: &mut CudaDevice, pool: &Arc<KvPool>, rows: usize, on_gpu: bool) -> Result<f32, String> {
    let failed = |e: distkv_compute::device::DeviceError| e.to_string();
    let text = |e: distkv_fabric::Error| e.to_string();
    let geometry =
        Geometry { heads: SHAPE.heads, head_dim: SHAPE.head_dim, max_rows: rows, dtype: device.query_dtype() };
    let size = InboxSize { layers: LAYERS, geometry, ring: 0 };
    let inboxes = device.inbox_allocator().filter(|_| on_gpu);
    let side = || Side::new(size, inboxes.as_deref()).map_err(crate::text);
    let [debtor, creditor] = [side()?, side()?];
    let mut holder = device.holder().map_err(failed)?;
    // The stream waits at this gate until the step is launched, so that launch overhead is not measured.
    let start_gate = LaneWords::new(1).map_err(text)?;
    holder.register_memory(start_gate.memory()).map_err(failed)?;
    let begin = start_gate.memory().as_ptr() as u64 + LaneWords::gate_at(0) as u64;

    let id = InstanceId(1);
    let outbox = Arc::new(Mailbox::new(geometry).map_err(text)?);
    let port = LanePort { outbox, inbox: debtor.inbox, words: debtor.words.clone(), gpudirect: None };
    device.open_lane(id, port).map_err(failed)?;
    device.join_lane(id, creditor.peer_view).map_err(failed)?;
    holder.register_memory(creditor.inbox.memory()).map_err(failed)?;
    let layers = [LayerAttention { heads: SHAPE, window: None, kv: 0 }; LAYERS].into();
    let inbox = creditor.inbox.memory().clone();
    let words = creditor.words.clone();
    holder.join(1, DirectEndpoints { layers, geometry, inbox, words, peer_inbox: debtor.peer_view }).map_err(failed)?;

    let mut qkv = device.buffer(rows, SHAPE.qkv_width()).map_err(failed)?;
    let mut o = device.buffer(rows, SHAPE.q_width()).map_err(failed)?;
    let mut lse = device.buffer_f32(rows, SHAPE.heads).map_err(failed)?;
    let tokens = vec![0; rows];
    let slots = vec![RowSlot { position: 0, block: 0, offset: 0 }; rows];
    let seqs: Vec<_> = (0..rows as u32).map(|row| AttnSeq { row, rows: 1, position: 0, run: 0, runs: 0 }).collect();
    let logit_rows: Vec<_> = (0..rows as u32).collect();
    let step = StepInput {
        tokens: &tokens,
        slots: &slots,
        seqs: &seqs,
        runs: &[],
        decoding: rows as u32,
        eager: false,
        logit_rows: &logit_rows,
        local_groups: &[],
        images: StepImages::NONE,
        adapters: &[],
        head: HeadRows::NONE,
    };
    let all = 0..rows as u32;
    let stream = device.stream().clone();
    let lanes = [LaneRows { creditor: id, rows: std::slice::from_ref(&all), peer_mapped: true, is_eager: false }];
    let [first, last] = [(); 2].map(|()| Event::new(stream.context(), true));
    let first = first.map_err(failed)?;
    let last = last.map_err(failed)?;
    let mut steps = || -> Result<f32, String> {
        let mut fastest = f32::INFINITY;
        let mut is_replayed = false;
        for round in 0..ROUNDS {
            let held = HeldStep { id: round, seqs: &seqs, runs: &[] };
            if is_replayed {
                holder.enqueue_step(1, pool, &held).map_err(failed)?;
                // SAFETY: `reach` has pinned the word, and the gate is opened below.
                unsafe {
                    stream.wait_for_word(begin, 1).map_err(failed)?;
                    stream.write_word(begin, 0).map_err(failed)?;
                }
                first.record(&stream).map_err(failed)?;
            }
            let pass = device.begin_step(&ROPE(64).into(), &step, pool, &lanes).map_err(failed)?;
            if is_replayed != (pass == Pass::Replayed) {
                return Err(format!("step {round} was {}replayed", if is_replayed { "not " } else { "" }));
            }
            if !is_replayed {
                device.rope_append(&SHAPE, 0, None, KvLayer::full(0), pool, &mut qkv);
                for layer in 0..LAYERS {
                    device.send_queries(&SHAPE, id, layer, &qkv);
                    device.merge_partials(&SHAPE, id, layer, &mut o, &mut lse);
                }
                let captured = device.is_capturing();
                device.end_step().map_err(failed)?;
                is_replayed = captured;
                if captured {
                    holder.enqueue_step(1, pool, &held).map_err(failed)?;
                }
                stream.synchronize().map_err(failed)?;
                continue;
            }
            last.record(&stream).map_err(failed)?;
            start_gate.open(0);
            last.synchronize().map_err(failed)?;
            fastest = fastest.min(last.since(&first).map_err(failed)? * 1e3 / LAYERS as f32);
        }
        Ok(fastest)
    };
    let fastest = steps();
    // Release every waiting stream, also after an error.
    start_gate.open(0);
    debtor.words.open_all_gates();
    device.close_lane(id);
    creditor.words.open_all_gates();
    holder.leave(1);
    fastest
}

/// Measures with mailboxes in GPU memory and in host memory.
pub fn exchange(settings: &Settings) -> Result<String, String> {
    let mut device = gpu(settings, Element::Bf16)?;
    let kv = KvShape { layers: 1, kv_heads: 8, head_dim: 128, block_tokens: 16, dtype: KvDtype::Bf16 };
    let pool = Arc::new(device.pool(kv, 4).map_err(|e| e.to_string())?);
    let mut summary = Vec::new();
    for rows in [1, 32] {
        let [gpu, host] = [true, false].map(|on_gpu| measure(&mut device, &pool, rows, on_gpu));
        summary.push(format!("{rows} rows {:.1} µs through GPU memory, {:.1} through host memory", gpu?, host?));
    }
    Ok(format!("exchange per layer: {}", summary.join("; ")))
}

//! Sending queries and merging partials, and a creditor's attention, on the GPU against the CPU.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use distkv_compute::device::cpu::{CpuHolder, CpuOptions, reference};
use distkv_compute::device::mailbox::{Geometry, HEADER, LanePort, LaneWords, Mailbox};
use distkv_compute::device::prelude::*;
use distkv_compute::device::{
    AttentionShape, AttnSeq, HeadRows, HeldStep, HolderKernel, LaneRows, LayerAttention, RowSlot, SlotBody, StepImages,
    StepInput,
};
use distkv_cuda::Element;
use distkv_kv::exchange::QueryDtype;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, KvDtype, KvShape};
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::Settings;
use crate::kernels::{Case, ROPE, gpu, noise, relative_error};

/// Random ranges of rows, with gaps.
fn random_rows(random: &mut ChaCha8Rng, rows: usize) -> Vec<Range<u32>> {
    let mut ranges = Vec::new();
    let mut at = 0;
    while at < rows {
        let begin = at + random.random_range(0..3);
        let end = (begin + random.random_range(1..=1 + rows / 3)).min(rows);
        if begin < end {
            ranges.push(begin as u32..end as u32);
        }
        at = end + usize::from(random.random_bool(0.3));
    }
    ranges
}

/// Random lse values of very different sizes; −∞ marks a partial without keys.
fn random_lse(random: &mut ChaCha8Rng, len: usize) -> Vec<f32> {
    let mut one = || match random.random_range(0..4) {
        0 => f32::NEG_INFINITY,
        _ => random.random_range(-1.0..1.0) * *[1.0, 30.0, 2000.0].choose(random).expect("not empty"),
    };
    (0..len).map(|_| one()).collect()
}

/// A lane whose creditor is played by the test.
struct Lane {
    creditor: InstanceId,
    port: LanePort,
    rows: Vec<Range<u32>>,
    lost: bool,
}

/// Queries reach the outbox unchanged. Partials of several creditors are merged in sequence, with empty partials,
/// extreme lse values and lost creditors among them. Heads without a partial stay bit-identical, and the NaN in an
/// empty partial is never read.
pub fn partials(settings: &Settings) -> Result<String, String> {
    const LAYERS: usize = 3;
    let mut random = ChaCha8Rng::seed_from_u64(7);
    let mut worst = 0f64;
    let mut merges = 0;
    for element in [Element::Bf16, Element::F16] {
        let mut device = gpu(settings, element)?;
        let failed = |e: distkv_compute::device::DeviceError| e.to_string();
        let dtype = device.query_dtype();
        for case in 0..60 {
            let kv_heads = random.random_range(1..9);
            let group = random.random_range(1..5);
            let head_dim = *[64, 80, 96, 128, 192, 256].choose(&mut random).expect("not empty");
            let shape = AttentionShape { heads: kv_heads * group, kv_heads, head_dim, scale: 1.0, latent: None };
            let rows = *[1, 2, 7, 32, 33, 200, 700].choose(&mut random).expect("not empty");
            let width = shape.q_width();
            let heads = shape.heads;
            let describe = |what: &str| format!("{what}; {}, case {case}: {rows} rows, {shape:?}", element.suffix());

            let mut qkv = device.buffer(rows, shape.qkv_width()).map_err(failed)?;
            let mut o = device.buffer(rows, width).map_err(failed)?;
            let mut lse = device.buffer_f32(rows, heads).map_err(failed)?;
            device.upload(&mut qkv, &noise(&mut random, rows * shape.qkv_width(), 1.0)).map_err(failed)?;
            let mut fused = vec![0.0; rows * shape.qkv_width()];
            device.download(&qkv, rows, &mut fused).map_err(failed)?;
            let mut want_lse = random_lse(&mut random, rows * heads);
            let mut local = noise(&mut random, rows * width, 1.0);
            for (head, _) in local.chunks_exact_mut(head_dim).zip(&want_lse).filter(|(_, l)| **l == f32::NEG_INFINITY) {
                head.fill(f32::NAN);
            }
            device.upload(&mut o, &local).map_err(failed)?;
            device.upload(&mut lse, &want_lse).map_err(failed)?;
            let mut want = vec![0.0; rows * width];
            device.download(&o, rows, &mut want).map_err(failed)?;
            let before = want.clone();

            let geometry = Geometry { heads, head_dim, max_rows: rows, dtype };
            let mailbox = || Mailbox::new(geometry).map(Arc::new).map_err(|e| e.to_string());
            let mut lanes = Vec::new();
            for creditor in (1..=random.random_range(1..5)).map(InstanceId) {
                let words = Arc::new(LaneWords::new(LAYERS).map_err(|e| e.to_string())?);
                let port = LanePort { outbox: mailbox()?, inbox: mailbox()?, words, gpudirect: None };
                device.open_lane(creditor, port.clone()).map_err(failed)?;
                let lost = random.random_bool(0.1);
                lanes.push(Lane { creditor, port, rows: random_rows(&mut random, rows), lost });
            }
            let pool = KvShape { layers: 1, kv_heads: 1, head_dim: 16, block_tokens: 16, dtype: KvDtype::Bf16 };
            let pool = device.pool(pool, 4).map_err(failed)?;
            let tokens = vec![0; rows];
            let slots = vec![RowSlot { position: 0, block: 0, offset: 0 }; rows];
            let seqs = [AttnSeq { row: 0, rows: rows as u32, position: 0, run: 0, runs: 0 }];
            let step = StepInput {
                tokens: &tokens,
                slots: &slots,
                seqs: &seqs,
                runs: &[],
                decoding: 0,
                eager: false,
                logit_rows: &[],
                local_groups: &[],
                images: StepImages::NONE,
                adapters: &[],
                head: HeadRows::NONE,
            };
            let lane_rows: Vec<_> = lanes
                .iter()
                .map(|l| LaneRows { creditor: l.creditor, rows: &l.rows, peer_mapped: false, is_eager: false })
                .collect();
            device.begin_step(&ROPE(8).into(), &step, &pool, &lane_rows).map_err(failed)?;
            let mut merged = vec![false; rows * heads];
            for layer in 0..LAYERS {
                lanes.iter().for_each(|lane| device.send_queries(&shape, lane.creditor, layer, &qkv));
                for Lane { port, rows, lost, .. } in &lanes {
                    let index: Vec<usize> = rows.iter().flat_map(|r| r.start as usize..r.end as usize).collect();
                    let waited = Instant::now();
                    while port.words.sent() as usize != layer + 1 {
                        if waited.elapsed() > Duration::from_secs(10) {
                            return Err(describe("timed out waiting for a layer's queries"));
                        }
                        std::hint::spin_loop();
                    }
                    let slot = (layer % 2) as u8;
                    let mut queries = vec![0.0; index.len() * width];
                    dtype.each(port.outbox.body(slot, geometry.rows_bytes(index.len())), |i, x| queries[i] = x);
                    for (row, got) in index.iter().zip(queries.chunks_exact(width)) {
                        if got != &fused[row * shape.qkv_width()..][..width] {
                            return Err(describe(&format!("the queries of row {row} are wrong")));
                        }
                    }
                    if *lost {
                        port.words.open_all_gates();
                        continue;
                    }
                    let mut remote = noise(&mut random, index.len() * width, 1.0);
                    let remote_lse = random_lse(&mut random, index.len() * heads);
                    for (i, remote_head_lse) in remote_lse.iter().enumerate() {
                        let part = &mut remote[i * head_dim..][..head_dim];
                        let at = index[i / heads] * heads + i % heads;
                        match *remote_head_lse == f32::NEG_INFINITY {
                            true => part.fill(f32::NAN),
                            false => {
                                merged[at] = true;
                                let want = &mut want[at * head_dim..][..head_dim];
                                reference::merge(want, &mut want_lse[at], part, *remote_head_lse);
                            }
                        }
                    }
                    for (row, o) in remote.chunks_exact(width).enumerate() {
                        let mut bytes = vec![0; geometry.rows_bytes(1)];
                        dtype.put(&mut bytes, o.iter().copied());
                        port.inbox.write_row(slot, row, &bytes);
                    }
                    let at = geometry.offset(slot) + HEADER + geometry.rows_bytes(index.len());
                    let lse: Vec<u8> = remote_lse.iter().flat_map(|lse| lse.to_le_bytes()).collect();
                    port.inbox.memory().write(at, &lse).map_err(|e| e.to_string())?;
                    port.words.open(layer);
                    merges += 1;
                }
                for lane in lanes.iter().filter(|lane| !lane.lost) {
                    device.merge_partials(&shape, lane.creditor, layer, &mut o, &mut lse);
                }
            }
            device.end_step().map_err(failed)?;

            let mut got = vec![0.0; want.len()];
            let mut got_lse = vec![0.0; want_lse.len()];
            device.download(&o, rows, &mut got).map_err(failed)?;
            device.download(&lse, rows, &mut got_lse).map_err(failed)?;
            lanes.iter().for_each(|lane| device.close_lane(lane.creditor));
            let close = |got: f32, want: f32| got == want || (got - want).abs() <= 1e-5 * (1.0 + want.abs());
            if let Some(i) = (0..want_lse.len()).find(|&i| !close(got_lse[i], want_lse[i])) {
                return Err(describe(&format!("lse {i} is {}, not {}", got_lse[i], want_lse[i])));
            }
            for (i, merged) in merged.into_iter().enumerate() {
                let head = |all: &[f32]| -> Vec<f32> { all[i * head_dim..][..head_dim].to_vec() };
                if !merged {
                    let bits = |all: &[f32]| -> Vec<u32> { head(all).iter().map(|x| x.to_bits()).collect() };
                    if bits(&got) != bits(&before) {
                        return Err(describe(&format!("head {i} changed although no partial was merged into it")));
                    }
                    continue;
                }
                let error = relative_error(&head(&got), &head(&want));
                let close = error < 2e-2;
                if !close {
                    return Err(describe(&format!("head {i} differs by {error}")));
                }
                worst = worst.max(error);
            }
        }
    }
    Ok(format!("120 random cases, {merges} merges, each head within {worst:.1e}"))
}

/// MicroAttention over lent rBlocks, for every query type, through mailboxes as a lane has them. The rBlocks enter and
/// leave the pool by the creditor's own copy routines.
pub fn creditor_attention(settings: &Settings) -> Result<String, String> {
    const LAYER: usize = 1;
    let mut random = ChaCha8Rng::seed_from_u64(11);
    let text = |e: distkv_fabric::Error| e.to_string();
    let mut worst = 0f64;
    let mut worst_lse = 0f32;
    let mut count = 0;
    let mut cpu = CpuHolder::new(CpuOptions { pin: false, ..CpuOptions::default() }).map_err(|e| e.to_string())?;
    for (element, kv) in [(Element::Bf16, KvDtype::Bf16), (Element::F16, KvDtype::F16), (Element::Bf16, KvDtype::Fp8)] {
        let device = gpu(settings, element)?;
        let failed = |e: distkv_compute::device::DeviceError| e.to_string();
        let mut holder = device.holder().map_err(failed)?;
        for id in 1..=60 {
            let case = Case::new(&mut random, kv);
            let shape = case.shape;
            let rows = case.rows();
            let host = Arc::new(case.host_pool(&mut random, LAYER)?);
            let pool = Arc::new(device.pool(case.kv, case.blocks as usize).map_err(failed)?);
            // Fill the pool through a debtor's ring buffer.
            let ring = distkv_fabric::Memory::new(case.kv.block_bytes() * case.blocks as usize).map_err(text)?;
            holder.register_memory(&ring).map_err(failed)?;
            let blocks: Vec<u32> = (0..case.blocks).collect();
            for layer in 0..case.kv.layers as usize {
                let len = case.kv.layer_bytes() * case.blocks as usize;
                host.memory().copy_to(host.offset(layer, 0), &ring, 0, len).map_err(text)?;
                holder.import_layer(&pool, layer, &blocks, &ring, 0).map_err(failed)?;
            }
            let last = case.blocks - 1;
            holder.wait_for_imports().map_err(failed)?;
            let mut returned = vec![0; case.kv.layer_bytes()];
            let mut original = vec![0; case.kv.layer_bytes()];
            for layer in 0..case.kv.layers as usize {
                pool.copy_layer_to(layer, last, &ring, 0).and_then(|()| ring.read(0, &mut returned)).map_err(text)?;
                host.memory().read(host.offset(layer, last), &mut original).map_err(text)?;
                if returned != original {
                    return Err(format!("{:?}: an rBlock changed on its way through the pool", case.kv));
                }
            }
            holder.unregister_memory(&ring);

            let dtype =
                *[QueryDtype::F32, device.query_dtype(), device.query_dtype()].choose(&mut random).expect("not empty");
            let geometry = Geometry { heads: shape.heads, head_dim: shape.head_dim, max_rows: rows, dtype };
            let mut inbox = Mailbox::new(geometry).map_err(text)?;
            let queries = noise(&mut random, rows * shape.q_width(), 1.0);
            dtype.put(inbox.body_mut(1, geometry.rows_bytes(rows)), queries.iter().copied());
            let q_bytes = geometry.rows_bytes(rows);
            let partial_bytes = geometry.partial_bytes(rows) - HEADER;
            // A creditor lists rBlocks by loan, so they need not be in order of position.
            let mut runs = case.runs.clone();
            for seq in case.seqs.iter().filter(|_| id % 3 == 0) {
                runs[seq.run as usize..(seq.run + seq.runs) as usize].shuffle(&mut random);
            }
            let step = HeldStep { id, seqs: &case.seqs, runs: &runs };
            let attend = |kernel: &mut dyn HolderKernel, pool: &Arc<KvPool>| -> Result<_, String> {
                let mut outbox = Mailbox::new(geometry).map_err(text)?;
                kernel.register_memory(inbox.memory()).map_err(failed)?;
                kernel.register_memory(outbox.memory()).map_err(failed)?;
                let body =
                    SlotBody { dtype, queries: inbox.body(1, q_bytes), partials: outbox.body_mut(1, partial_bytes) };
                let layer = LayerAttention { heads: shape, window: case.window, kv: LAYER };
                kernel.micro_attention(&layer, pool, &step, body).map_err(failed)?;
                let mut o = vec![0.0; queries.len()];
                let mut lse = vec![0.0; rows * shape.heads];
                let (o_bytes, lse_bytes) = outbox.body(1, partial_bytes).split_at(q_bytes);
                dtype.each(o_bytes, |i, x| o[i] = x);
                QueryDtype::F32.each(lse_bytes, |i, x| lse[i] = x);
                kernel.unregister_memory(inbox.memory());
                kernel.unregister_memory(outbox.memory());
                Ok((o, lse))
            };
            let (want, want_lse) = attend(&mut cpu, &host)?;
            let (got, got_lse) = attend(&mut holder, &pool)?;
            let error = relative_error(&got, &want);
            let lse_distance = |(a, b): (&f32, &f32)| if a == b { 0.0 } else { (a - b).abs() / (1.0 + b.abs()) };
            let lse_error = got_lse.iter().zip(&want_lse).map(lse_distance).fold(0.0, f32::max);
            let close = error < 1e-2 && lse_error < 1e-3;
            if !close {
                return Err(format!(
                    "{element:?}, {dtype:?}, {shape:?}, {:?}, {:?}: o differs by {error}, lse by {lse_error}",
                    case.kv, case.seqs
                ));
            }
            worst = worst.max(error);
            worst_lse = worst_lse.max(lse_error);
            count += 1;
        }
    }
    Ok(format!("{count} random cases, o within {worst:.1e} of the CPU, lse within {worst_lse:.1e}"))
}

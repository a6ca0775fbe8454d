//! Latent attention and the gated delta net at published head sizes, against plain f64 formulas. The golden models check
//! the formulas themselves, at small sizes.

use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvRun, KvShape};
use distkv_kv::step::GroupInput;

use super::{Buffer, CpuDevice, CpuOptions, Vector};
use crate::device::prelude::*;
use crate::device::tensor::{DType, RawTensor};
use crate::device::{
    AttnSeq, DeltaBuffers, DeltaNet, DeltaShape, HeadRows, KvLayer, Latent, LatentBuffers, LatentShape,
    PositionEncoding, Rope, RowSlot, StateLayer, StepImages, StepInput, UpdateRule,
};

fn device() -> CpuDevice {
    CpuDevice::new(CpuOptions { threads: 2, pin: false, ..CpuOptions::default() }).unwrap()
}

fn noise(seed: u64, len: usize, size: f32) -> Vec<f32> {
    let next = |x: &u64| Some(x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407));
    std::iter::successors(Some(seed), next)
        .skip(2)
        .take(len)
        .map(|x| ((x >> 40) as f32 / 8_388_608.0 - 1.0) * size)
        .collect()
}

fn tensor(values: &[f32], cols: usize) -> RawTensor<'_> {
    let bytes = bytemuck::cast_slice(values);
    RawTensor { dtype: DType::F32, rows: values.len() / cols, cols, bytes, stored: None, scales: None }
}

fn buffer(values: &[f32], cols: usize) -> Buffer {
    let mut buffer = Buffer::new(values.len() / cols, cols).unwrap();
    buffer.as_mut_slice().copy_from_slice(values);
    buffer
}

fn dot(a: &[f64], b: &[f64]) -> f64 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

fn wide(values: &[f32]) -> Vec<f64> {
    values.iter().copied().map(f64::from).collect()
}

fn assert_close(got: &[f32], want: &[f64]) {
    let size = want.iter().fold(0f64, |size, x| size.max(x.abs()));
    assert!(got.len() == want.len() && size > 0.01);
    for (at, (got, want)) in got.iter().zip(want).enumerate() {
        assert!((f64::from(*got) - want).abs() <= 1e-4 * size, "element {at}: {got} instead of {want}");
    }
}

/// Begins a step of one sequence whose blocks are consecutive. Nothing is rotated.
fn begin(
    device: &mut CpuDevice,
    pool: &KvPool,
    position: u32,
    rows: u32,
    local_groups: impl Fn(AttnSeq) -> Vec<GroupInput>,
) {
    let size = pool.shape().block_tokens;
    let end = position + rows;
    let slots: Vec<_> =
        (position..end).map(|position| RowSlot { position, block: position / size, offset: position % size }).collect();
    let run = |block| KvRun { block, position: block * size, tokens: size.min(end - block * size) };
    let runs: Vec<_> = (0..end.div_ceil(size)).map(run).collect();
    let seq = AttnSeq { row: 0, rows, position, run: 0, runs: runs.len() as u32 };
    let tokens = &vec![0; rows as usize];
    let local_groups = &local_groups(seq);
    let step = StepInput {
        tokens,
        slots: &slots,
        seqs: &[seq],
        runs: &runs,
        decoding: 0,
        eager: false,
        logit_rows: &[],
        local_groups,
        images: StepImages::NONE,
        adapters: &[],
        head: HeadRows::NONE,
    };
    let encoding = PositionEncoding::from(Rope { inv_freq: Vec::new(), magnitude: 1.0, interleaved: true });
    device.begin_step(&encoding, &step, pool, &[]).unwrap();
}

#[test]
fn both_forms_of_latent_attention_match_expanded_keys_and_values() {
    const TOKENS: usize = 341;
    let shape =
        LatentShape { heads: 2, rank: 512, nope_dim: 128, rope_dim: 64, padding: 0, value_dim: 128, scale: 0.2 };
    let mut device = device();
    let expand = noise(1, 2 * 256 * 512, 0.08);
    let rows = |first: usize| expand.chunks(256 * 512).flat_map(move |head| &head[first * 512..][..128 * 512]).copied();
    let keys: Vec<f32> = rows(0).collect();
    let absorb: Vec<f32> =
        (0..2 * 512 * 128).map(|i| keys[(i / 128 / 512 * 128 + i % 128) * 512 + i / 128 % 512]).collect();
    let latent = Latent {
        shape,
        norm: Vector::new(vec![1.0; 512]),
        eps: 0.0,
        expand: device.load_matrix(&[tensor(&expand, 512)]).unwrap(),
        absorb: device.load_heads(2, tensor(&absorb, 128)).unwrap(),
        project: device.load_heads(2, tensor(&rows(128).collect::<Vec<_>>(), 512)).unwrap(),
    };
    device.reserve_latent(300, &latent).unwrap();
    let q = noise(2, TOKENS * 384, 1.0);
    let kv = noise(3, TOKENS * 576, 1.0);

    // For each token: each head's key and value, and the shared key.
    let expand = wide(&expand);
    let wide_kv = wide(&kv);
    let expanded = wide_kv.chunks(576).map(|row| {
        let rms = (dot(&row[..512], &row[..512]) / 512.0).sqrt();
        (expand.chunks(512).map(|weights| dot(weights, row) / rms).collect::<Vec<_>>(), &row[512..])
    });
    let expanded: Vec<_> = expanded.collect();
    let attend = |(index, q): (usize, &[f64])| {
        let seen = &expanded[..=index / 2];
        let head = index % 2 * 256;
        let weights: Vec<_> = seen
            .iter()
            .map(|(own, shared)| (0.2 * (dot(&q[..128], &own[head..]) + dot(&q[128..], shared))).exp())
            .collect();
        let sum: f64 = weights.iter().sum();
        (128..256)
            .map(move |i| seen.iter().zip(&weights).map(|((own, _), weight)| own[head + i] * weight / sum).sum::<f64>())
    };
    let want: Vec<f64> = wide(&q).chunks(192).enumerate().flat_map(attend).collect();

    // Blocks are longer than the pieces of an expansion, and the second chunk needs two rounds of them.
    let pool =
        KvPool::new(KvShape { layers: 2, kv_heads: 1, head_dim: 288, block_tokens: 24, dtype: KvDtype::F32 }, 15)
            .unwrap();
    for (chunk, is_expanded) in [(0..20, true), (20..320, true), (320..340, false), (340..TOKENS, false)] {
        assert_eq!(shape.prefers_expanded(chunk.start as u32, chunk.len() as u32), is_expanded);
        begin(&mut device, &pool, chunk.start as u32, chunk.len() as u32, |_| Vec::new());
        let [mut q, mut kv] =
            [(&q, 384), (&kv, 576)].map(|(all, cols)| buffer(&all[chunk.start * cols..chunk.end * cols], cols));
        let [absorbed, o, lse, values] =
            &mut [1152, 1152, 2, 256].map(|cols| buffer(&vec![f32::NAN; chunk.len() * cols], cols));
        device.latent_append(&latent, 0, KvLayer::full(1), &pool, &mut q, &mut kv);
        device.latent_attention(
            &latent,
            KvLayer::full(1),
            &pool,
            &q,
            chunk.len(),
            LatentBuffers { absorbed, o, lse, values },
        );
        assert_close(values.as_slice(), &want[chunk.start * 256..chunk.end * 256]);
    }
}

/// The output of a gated delta net for all rows of one sequence.
fn delta_reference(net: &DeltaNet<Vector>, qkvz: &[f64], gates: &[f64]) -> Vec<f64> {
    let shape @ DeltaShape { key_dim, value_dim, value_heads, taps, .. } = net.shape;
    let [conv, rate, time_bias, norm] = [&net.conv, &net.rate, &net.time_bias, &net.norm].map(|v| wide(v.as_slice()));
    let channels = shape.channels();
    let silu = |x: f64| x / (1.0 + (-x).exp());
    let rows: Vec<_> = qkvz.chunks(channels + shape.value_width()).collect();
    // By head and column.
    let mut state = vec![vec![0.0; key_dim]; shape.value_width()];
    let mut out = Vec::new();
    for (t, gates) in gates.chunks(2 * value_heads).enumerate() {
        let tap = |c: usize, back: usize| conv[(taps - 1 - back) * channels + c] * rows[t - back][c];
        let x: Vec<_> = (0..channels).map(|c| silu((0..taps.min(t + 1)).map(|back| tap(c, back)).sum())).collect();
        for head in 0..value_heads {
            let [q, k] = [0, shape.key_width()].map(|first| {
                let head = &x[first + shape.key_head(head) * key_dim..][..key_dim];
                head.iter().map(|x| x / (dot(head, head) + 1e-6).sqrt()).collect::<Vec<_>>()
            });
            let alpha = (rate[head] * (gates[value_heads + head] + time_bias[head]).exp().ln_1p()).exp();
            let columns = (head * value_dim..(head + 1) * value_dim).map(|c| {
                let delta = (x[2 * shape.key_width() + c] - alpha * dot(&state[c], &k)) / (1.0 + (-gates[head]).exp());
                state[c].iter_mut().zip(&k).for_each(|(s, k)| *s = alpha * *s + k * delta);
                dot(&state[c], &q) / (key_dim as f64).sqrt()
            });
            let o: Vec<_> = columns.collect();
            let rms = (dot(&o, &o) / value_dim as f64 + f64::from(net.eps)).sqrt();
            out.extend((0..value_dim).map(|c| o[c] / rms * norm[c] * silu(rows[t][channels + head * value_dim + c])));
        }
    }
    out
}

#[test]
fn the_delta_net_continues_in_place_and_from_checkpoints() {
    for (key_dim, value_dim, tiled_heads) in [(128, 128, false), (24, 80, true)] {
        let shape = DeltaShape {
            key_heads: 2,
            value_heads: 4,
            key_dim,
            value_dim,
            taps: 4,
            tiled_heads,
            rule: UpdateRule::Delta,
        };
        let net = DeltaNet {
            least_log_decay: 0.0,
            sigmoid_gate: false,
            shape,
            conv: Vector::new(noise(1, 4 * shape.channels(), 1.0)),
            rate: Vector::new(vec![-0.01, -0.1, -0.5, -4.0]),
            time_bias: Vector::new(noise(2, 4, 1.0)),
            norm: Vector::new(noise(3, value_dim, 2.0)),
            conv_bias: None,
            skip: None,
            eps: 1e-6,
        };
        let width = shape.channels() + shape.value_width();
        let out_width = shape.value_width();
        let qkvz = noise(4, 30 * width, 1.0);
        let gates = noise(5, 30 * 8, 3.0);
        let want = delta_reference(&net, &wide(&qkvz), &wide(&gates));

        // The rows of the state do not fill a layer of a block.
        let kv = KvShape { layers: 3, kv_heads: 1, head_dim: 79, block_tokens: 16, dtype: KvDtype::Bf16 };
        let layer = StateLayer { first_row: shape.state_rows(), blocks: shape.state_blocks(&kv, 2) };
        let mut device = device();
        let pool = KvPool::new(kv, 2 * layer.blocks as u32).unwrap();
        pool.write(0, &vec![0xff; 2 * layer.blocks * kv.block_bytes()]).unwrap();
        // Two states, with interleaved blocks in descending order.
        let blocks = |state: u32| (0..layer.blocks as u32).rev().map(move |index| 2 * index + state);
        // The last chunks start twice from the same checkpoint.
        for (chunk, state, checkpoint) in
            [(0..2, 0, None), (2..19, 0, None), (19..20, 1, Some(0)), (20..25, 1, None), (19..30, 1, Some(0))]
        {
            begin(&mut device, &pool, chunk.start as u32, chunk.len() as u32, |seq| {
                let mut input = GroupInput::default();
                input.add_state(seq, blocks(state), checkpoint.into_iter().flat_map(blocks));
                vec![input]
            });
            let [qkvz, gates] = &mut [(&qkvz, width), (&gates, 8)]
                .map(|(all, cols)| buffer(&all[chunk.start * cols..chunk.end * cols], cols));
            let [convolved, out] =
                &mut [shape.channels(), out_width].map(|cols| Buffer::new(chunk.len(), cols).unwrap());
            device.gated_delta(&net, layer, &pool, DeltaBuffers { qkvz, gates, by_channel: None, convolved, out });
            assert_close(out.as_slice(), &want[chunk.start * out_width..chunk.end * out_width]);
        }
    }
}

//! The gated delta net and Mamba-2 on the CPU; see [`DeltaNet`].
//!
//! Tokens are processed one after another, in prefill too: that takes about 1% of the operations of the layer's
//! projections, and makes the result independent of how a prompt is cut into chunks.
#![allow(unsafe_code)]

use distkv_kv::pool::KvPool;
use distkv_kv::step::GroupInput;

use super::CpuDevice;
use super::buffer::{Buffer, Shared, Vector};
use super::rows::{norm_in_place, sigmoid};
use super::simd::{Isa, Kernel, Simd, dispatch};
use super::state::State;
use super::threads::ThreadPool;
use crate::device::{DeltaBuffers, DeltaKernels, DeltaNet, DeltaShape, Norm, StateLayer, UpdateRule};

/// The columns of a head's matrix are independent. This many of them stay in L1 over all tokens.
const COLUMNS: usize = 64;
/// Rows of a head's matrix whose addresses are kept on the stack.
const MAX_KEY_DIM: usize = DeltaShape::MAX_DIM;

/// `round` is applied to the activations that a GPU stores between its kernels.
pub(super) fn run(
    threads: &mut ThreadPool,
    isa: Isa,
    round: Option<fn(f32) -> f32>,
    input: &GroupInput,
    net: &DeltaNet<Vector>,
    layer: StateLayer,
    pool: &KvPool,
    DeltaBuffers { qkvz, gates, by_channel, convolved, out }: DeltaBuffers<'_, Buffer>,
) {
    let shape = &net.shape;
    let rows = input.slots.len();
    let channels = shape.channels();
    let width = shape.value_width();
    assert!(shape.fits(pool.shape()) && shape.key_dim <= MAX_KEY_DIM && shape.taps <= DeltaShape::MAX_TAPS);
    assert!(input.runs.iter().all(|run| run.block < pool.blocks()), "a state's block is outside the pool");
    assert!(qkvz.cols() == shape.inputs() && convolved.cols() == channels && out.cols() == width);
    let widths = (shape.rule == UpdateRule::DeltaByChannel).then_some([shape.decays(), width]);
    assert!(by_channel.map(|buffers| buffers.map(Buffer::cols)) == widths);
    let qkvz = &*qkvz;
    let gates = &*gates;
    let round_all =
        |values: &mut [f32]| round.into_iter().for_each(|round| values.iter_mut().for_each(|x| *x = round(*x)));
    let state = |seq: usize| State::new(pool, input, &input.seqs[seq], shape.value_dim, layer);

    let pieces = channels.div_ceil(shape.value_dim);
    let target = Shared::new(convolved.as_mut_slice());
    threads.run(input.seqs.len() * pieces, (64 / rows.max(1)).max(1), &|_, range| {
        for item in range {
            // SAFETY: each work item has its own channels of its own sequence.
            unsafe { convolve(net, &state(item / pieces), item % pieces, qkvz, &target) };
        }
    });
    round_all(&mut convolved.as_mut_slice()[..rows * channels]);
    let is_delta = shape.rule != UpdateRule::Mamba2;
    let target = Shared::new(convolved.as_mut_slice());
    threads.run(if is_delta { rows } else { 0 }, 8, &|_, range| {
        for row in range {
            // SAFETY: only this chunk of the parallel loop accesses row `row`.
            let heads = unsafe { target.range(row * channels..row * channels + 2 * shape.key_width()) };
            for (index, head) in heads.chunks_exact_mut(shape.key_dim).enumerate() {
                let length = (head.iter().map(|x| x * x).sum::<f32>() + DeltaNet::<Vector>::LENGTH_EPS).sqrt();
                let factor = if index < shape.key_heads { (shape.key_dim as f32).sqrt().recip() } else { 1.0 } / length;
                head.iter_mut().for_each(|x| *x *= factor);
            }
        }
    });

    let convolved = &*convolved;
    let out = &Shared::new(out.as_mut_slice());
    let a = by_channel.map(|[a, _]| a);
    let z = |row| by_channel.map_or(&qkvz.row(row)[channels..], |[_, z]| z.row(row));
    threads.run(input.seqs.len() * shape.value_heads, 1, &|_, range| {
        for item in range {
            let state = &state(item / shape.value_heads);
            let head = item % shape.value_heads;
            // SAFETY: each work item has its own head of its own sequence, in the state and in the output.
            unsafe { dispatch(isa, Recurrence { net, state, head, convolved, gates, a, out }) };
            if !is_delta {
                continue;
            }
            for row in state.seq.row as usize..(state.seq.row + state.seq.rows) as usize {
                let at = head * shape.value_dim;
                // SAFETY: as above.
                let out = unsafe { out.range(row * width + at..row * width + at + shape.value_dim) };
                round_all(out);
                norm_in_place(isa, out, Norm { weight: &net.norm, eps: net.eps });
                let gate = |z: f32| if net.sigmoid_gate { sigmoid(z) } else { z * sigmoid(z) };
                out.iter_mut().zip(&z(row)[at..]).for_each(|(out, &z)| *out *= gate(z));
                round_all(out);
            }
        }
    });
    let Some(skip) = &net.skip else { return };
    threads.run(rows, 4, &|_, range| {
        for row in range {
            let v = &convolved.row(row)[channels - width..];
            let z = &qkvz.row(row)[channels..];
            // SAFETY: only this chunk of the parallel loop accesses row `row`.
            let out = unsafe { out.range(row * width..(row + 1) * width) };
            round_all(out);
            mamba_norm(net, skip.as_slice(), v, z, out);
            round_all(out);
        }
    });
}

/// Turns one row of `Sᵀ q` into Mamba-2's output.
fn mamba_norm(net: &DeltaNet<Vector>, skip: &[f32], v: &[f32], z: &[f32], out: &mut [f32]) {
    for (i, out) in out.iter_mut().enumerate() {
        *out = (*out + skip[i / net.shape.value_dim] * v[i]) * z[i] * sigmoid(z[i]);
    }
    let group = out.len() / net.shape.key_heads;
    for (out, weights) in out.chunks_exact_mut(group).zip(net.norm.as_slice().chunks_exact(group)) {
        let factor = (out.iter().map(|x| x * x).sum::<f32>() / group as f32 + net.eps).sqrt().recip();
        out.iter_mut().zip(weights).for_each(|(out, weight)| *out *= factor * weight);
    }
}

/// The causal convolution and SiLU of one sequence's rows, in piece `piece` of `value_dim` channels.
///
/// # Safety
/// No other thread may access these channels of the sequence, in the state or in `out`.
unsafe fn convolve(net: &DeltaNet<Vector>, state: &State<'_>, piece: usize, x: &Buffer, out: &Shared<'_, f32>) {
    let shape = &net.shape;
    let first_row = state.seq.row as usize;
    let rows = state.seq.rows as usize;
    let channels = shape.channels();
    let kept = shape.taps - 1;
    let first = piece * shape.value_dim;
    let len = shape.value_dim.min(channels - first);
    let mut history = [std::ptr::null_mut(); DeltaShape::MAX_TAPS];
    for (age, history) in history[..kept].iter_mut().enumerate() {
        let row = shape.value_heads * shape.key_dim + age * shape.padded_channels() / shape.value_dim + piece;
        // SAFETY: guaranteed by the caller.
        *history = unsafe { state.begin_row(row) };
    }
    // The history, followed by the step's rows.
    let input = |index: usize| match index.checked_sub(kept) {
        // SAFETY: the row has at least `len` elements, and is written only after its last use.
        None => unsafe { std::slice::from_raw_parts(history[index].cast_const(), len) },
        Some(row) => &x.row(first_row + row)[first..first + len],
    };
    for row in 0..rows {
        let at = (first_row + row) * channels + first;
        // SAFETY: guaranteed by the caller.
        let out = unsafe { out.range(at..at + len) };
        match &net.conv_bias {
            Some(bias) => out.copy_from_slice(&bias.as_slice()[first..first + len]),
            None => out.fill(0.0),
        }
        for (tap, weights) in net.conv.as_slice().chunks_exact(channels).enumerate() {
            out.iter_mut()
                .zip(input(row + tap))
                .zip(&weights[first..])
                .for_each(|((out, x), weight)| *out += x * weight);
        }
        out.iter_mut().for_each(|x| *x *= sigmoid(*x));
    }
    for (age, to) in history[..kept].iter().enumerate() {
        // SAFETY: the source is a later row of the history or a row of `x`; the caller has exclusive access.
        unsafe { to.copy_from(input(rows + age).as_ptr(), len) };
    }
}

/// The recurrence of one value head over one sequence's rows.
struct Recurrence<'a> {
    net: &'a DeltaNet<Vector>,
    state: &'a State<'a>,
    head: usize,
    convolved: &'a Buffer,
    gates: &'a Buffer,
    /// Set if the decay is by channel.
    a: Option<&'a Buffer>,
    out: &'a Shared<'a, f32>,
}

impl Kernel for Recurrence<'_> {
    type Out = ();

    /// The compiler vectorizes the loops over columns for the instruction set.
    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        let Self { net, state, head, convolved, gates, a, out } = self;
        let shape @ DeltaShape { key_dim, value_dim, value_heads, .. } = net.shape;
        let mut matrix = [std::ptr::null_mut(); MAX_KEY_DIM];
        for i in 0..key_dim {
            // SAFETY: the caller guarantees exclusive access to this head's rows.
            matrix[i] = unsafe { state.begin_row(head * key_dim + i) };
        }
        for first in (0..value_dim).step_by(COLUMNS) {
            let len = COLUMNS.min(value_dim - first);
            for row in state.seq.row as usize..(state.seq.row + state.seq.rows) as usize {
                let x = convolved.row(row);
                let gates = gates.row(row);
                let rate = net.rate.as_slice()[head];
                let bias = net.time_bias.as_slice();
                let (alpha, beta) = if let Some(a) = a {
                    for (line, i) in matrix[..key_dim].iter().zip(head * key_dim..) {
                        let alpha = (net.least_log_decay * sigmoid(-rate * (a.row(row)[i] + bias[i]))).exp();
                        // SAFETY: as above; the columns are inside the row.
                        let line = unsafe { std::slice::from_raw_parts_mut(line.add(first), len) };
                        line.iter_mut().for_each(|x| *x *= alpha);
                    }
                    (1.0, sigmoid(gates[head]))
                } else {
                    let time = gates[shape.gates() - value_heads + head] + bias[head];
                    let softplus = time.max(0.0) + (-time.abs()).exp().ln_1p();
                    (
                        (rate * softplus).exp(),
                        if shape.rule == UpdateRule::Delta { sigmoid(gates[head]) } else { softplus },
                    )
                };
                let token = Token {
                    q: &x[shape.key_head(head) * key_dim..][..key_dim],
                    k: &x[shape.key_width() + shape.key_head(head) * key_dim..][..key_dim],
                    v: &x[2 * shape.key_width() + head * value_dim + first..][..len],
                    alpha,
                    beta,
                    rule: shape.rule,
                };
                let at = row * shape.value_width() + head * value_dim + first;
                // SAFETY: as above; the columns are inside the rows. A constant length keeps the sums in registers.
                unsafe {
                    match len {
                        COLUMNS => token.apply(&matrix[..key_dim], first, COLUMNS, out.range(at..at + len)),
                        _ => token.apply(&matrix[..key_dim], first, len, out.range(at..at + len)),
                    }
                }
            }
        }
    }
}

struct Token<'a> {
    q: &'a [f32],
    k: &'a [f32],
    v: &'a [f32],
    alpha: f32,
    beta: f32,
    rule: UpdateRule,
}

impl Token<'_> {
    /// Updates `len` columns of a head's matrix from column `first`, and writes their output.
    ///
    /// # Safety
    /// The caller must have exclusive access to these columns of the rows in `matrix`.
    #[inline(always)]
    unsafe fn apply(&self, matrix: &[*mut f32], first: usize, len: usize, out: &mut [f32]) {
        let mut delta = [0f32; COLUMNS];
        let mut sum = [0f32; COLUMNS];
        let recalled = if self.rule == UpdateRule::Mamba2 { &[] } else { matrix };
        for (row, k) in recalled.iter().zip(self.k) {
            // SAFETY: guaranteed by the caller.
            let row = unsafe { std::slice::from_raw_parts(row.add(first), len) };
            for c in 0..len {
                delta[c] += row[c] * k;
            }
        }
        for c in 0..len {
            delta[c] = self.beta * (self.v[c] - self.alpha * delta[c]);
        }
        for ((row, k), q) in matrix.iter().zip(self.k).zip(self.q) {
            // SAFETY: guaranteed by the caller.
            let row = unsafe { std::slice::from_raw_parts_mut(row.add(first), len) };
            for c in 0..len {
                row[c] = self.alpha * row[c] + k * delta[c];
                sum[c] += row[c] * q;
            }
        }
        out.copy_from_slice(&sum[..len]);
    }
}

impl DeltaKernels for CpuDevice {
    fn gated_delta(
        &mut self,
        net: &DeltaNet<Vector>,
        layer: StateLayer,
        pool: &KvPool,
        buffers: DeltaBuffers<'_, Buffer>,
    ) {
        run(
            &mut self.threads,
            self.isa,
            self.recurrent_rounding,
            &self.step.groups[StateLayer::GROUP],
            net,
            layer,
            pool,
            buffers,
        );
    }
}

//! The gated delta net and Mamba-2: see `cuda/delta/`.

#![allow(unsafe_code)]

use std::sync::Arc;

use distkv_compute::device::{
    DeltaBuffers, DeltaKernels, DeltaNet, DeltaShape, DeviceError, Result, StateLayer, UpdateRule,
};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvShape;

use super::driver::kernels::{Grid, Kernel, Kernels};
use super::driver::memory::GpuMemory;
use super::driver::{Context, Stream};
use super::step::{Addresses, StepInfo};
use super::{Buffer, CudaDevice, CudaOptions, Feature, Vector, api, pool_address};

const THREADS: u32 = 128;
/// Elements that a thread loads at once.
const VECTOR: usize = 4;
/// The fewest rows of a sequence that takes the chunked form. For fewer, its two launches cost as much as they save.
const CHUNKED_FROM: usize = api::DELTA_CHUNK as usize;
const _: () = assert!(CHUNKED_FROM >= api::DELTA_SLOT_ROWS as usize);

/// The chunked form of the recurrence: see `cuda/delta/chunked.cu`.
struct Chunked {
    prepare: Kernel,
    scan: Kernel,
    scratch: Option<GpuMemory>,
}

/// The scratch space of a recurrent layer in steps of up to `rows` rows.
pub fn delta_bytes(rows: usize, shape: &DeltaShape) -> usize {
    if Chunked::supports(shape) { Chunked::scratch_bytes(rows, shape) } else { 0 }
}

impl Chunked {
    /// The kernels copy 16 bytes of a head at a time, and have one decay per head.
    fn supports(shape: &DeltaShape) -> bool {
        (shape.key_dim | shape.value_dim).is_multiple_of(8) && shape.rule != UpdateRule::DeltaByChannel
    }

    fn slots(rows: usize) -> usize {
        rows / api::DELTA_SLOT_ROWS as usize
    }

    fn scratch_bytes(rows: usize, shape: &DeltaShape) -> usize {
        Self::slots(rows) * shape.value_heads * api::DELTA_CHUNK_BYTES as usize
    }

    /// The address of the scratch, which must hold the chunks of `rows` rows.
    fn scratch(&self, rows: usize, shape: &DeltaShape) -> Result<u64> {
        let scratch = self.scratch.as_ref().filter(|scratch| scratch.len() >= Self::scratch_bytes(rows, shape));
        let missing = || DeviceError::System("the gated delta net was not prepared with reserve_delta".into());
        scratch.map(GpuMemory::address).ok_or_else(missing)
    }

    /// An upper bound on the step's sequences in the chunked form.
    fn sequences(info: &StepInfo) -> usize {
        match info.chunks() {
            Some(all) => all.iter().filter(|rows| **rows >= CHUNKED_FROM).count(),
            None => (info.seqs - info.single_row).min((info.rows - info.seqs) / (CHUNKED_FROM - 1)),
        }
    }
}

fn grid(x: usize, y: usize, z: usize) -> Grid {
    Grid { blocks: (x.max(1) as u32, y as u32, z.max(1) as u32), threads: THREADS, cluster: 1 }
}

pub struct DeltaLauncher {
    convolve: Kernel,
    recur: Kernel,
    recur_by_channel: Kernel,
    chunked: Option<Chunked>,
    norm: Kernel,
    sigmoid_norm: Kernel,
    mamba_norm: Kernel,
}

/// Rejects sizes that the kernels do not support.
fn check(&DeltaShape { key_dim, value_dim, taps, .. }: &DeltaShape) -> Result<()> {
    let max_dim = api::DELTA_MAX_KEY_DIM as usize;
    let max_taps = api::DELTA_MAX_TAPS as usize;
    if key_dim > max_dim || !(key_dim | value_dim).is_multiple_of(VECTOR) || taps > max_taps {
        return Err(DeviceError::Unsupported(format!(
            "CUDA: a recurrent layer has key and value heads of {key_dim} and {value_dim} elements and {taps} taps; \
             supported: multiples of {VECTOR}, keys of up to {max_dim}, and up to {max_taps} taps"
        )));
    }
    Ok(())
}

/// Fails unless each sequence of the step has a state, in which `layer` can have `rows` rows of `row_len` elements.
pub fn check_state(info: &StepInfo, layer: StateLayer, kv: &KvShape, (rows, row_len): (usize, usize)) -> Result<()> {
    assert!(layer.fits(kv, rows, row_len), "the state does not fit its blocks");
    if info.seqs > 0 && !info.seq_pages.iter().all(|pages| [layer.blocks, 2 * layer.blocks].contains(pages)) {
        let problem = format!("a recurrent state takes {} blocks, not {:?}", layer.blocks, info.seq_pages);
        return Err(DeviceError::Unsupported(format!("invalid step: {problem}")));
    }
    Ok(())
}

impl DeltaLauncher {
    pub fn new(kernels: &Kernels, options: &CudaOptions) -> Result<Self> {
        let chunked = Chunked {
            prepare: kernels.typed("delta_chunk_prepare", api::DELTA_PREPARE_SHARED)?,
            scan: kernels.typed("delta_chunk_scan", api::DELTA_SCAN_SHARED)?,
            scratch: None,
        };
        Ok(Self {
            convolve: kernels.typed("delta_convolve", 0)?,
            recur: kernels.typed("delta_recur", 0)?,
            recur_by_channel: kernels.typed("delta_recur_by_channel", 0)?,
            // Its rounding depends on where a prompt is cut into steps.
            chunked: (options.features.has(Feature::ChunkedDelta) && !options.batch_invariant).then_some(chunked),
            norm: kernels.typed("delta_norm", 0)?,
            sigmoid_norm: kernels.typed("delta_norm_sigmoid", 0)?,
            mamba_norm: kernels.typed("mamba_norm", 0)?,
        })
    }

    /// See [`DeltaKernels::reserve_delta`].
    pub fn reserve(&mut self, context: &Arc<Context>, rows: usize, shape: &DeltaShape) -> Result<()> {
        check(shape)?;
        if let Some(chunked) = self.chunked.as_mut().filter(|_| rows >= CHUNKED_FROM && Chunked::supports(shape))
            && chunked.scratch(rows, shape).is_err()
        {
            context.bind()?;
            context.synchronize()?;
            chunked.scratch = None;
            chunked.scratch = Some(GpuMemory::new(context, Chunked::scratch_bytes(rows, shape), "activations")?);
        }
        Ok(())
    }

    /// See [`DeltaKernels::gated_delta`]. `at` and `info` describe the
    /// state's layer group, and `rows` may include padding.
    pub fn run(
        &self,
        stream: &Stream,
        (at, info): (&Addresses, &StepInfo),
        rows: usize,
        net: &DeltaNet<Vector>,
        layer: StateLayer,
        (address, pool): (u64, &KvPool),
        DeltaBuffers { qkvz, gates, by_channel, convolved, out }: DeltaBuffers<'_, Buffer>,
    ) -> Result<()> {
        let shape @ DeltaShape { value_heads, value_dim, .. } = net.shape;
        check(&shape)?;
        let channels = shape.channels();
        let width = shape.value_width();
        let kv = pool.shape();
        let fits = |x: &Buffer, cols| x.cols() == cols && !x.is_f32() && rows <= x.rows();
        assert!(
            fits(qkvz, shape.inputs()) && fits(convolved, channels) && fits(out, width),
            "gated delta net: shape or dtype mismatch"
        );
        assert!(gates.is_f32() && gates.cols() >= shape.gates() && rows <= gates.rows(), "wrong delta gates");
        let fit = |[a, z]: [&Buffer; 2]| a.is_f32() && a.cols() == shape.decays() && rows <= a.rows() && fits(z, width);
        assert!(by_channel.map(fit) == (shape.rule == UpdateRule::DeltaByChannel).then_some(true), "wrong decays");
        let lengths = [&net.conv, &net.rate, &net.time_bias, &net.norm].map(Vector::len);
        assert!(
            lengths == [shape.taps * channels, value_heads, shape.decays(), shape.norm_len()],
            "wrong delta net weights"
        );
        let is_mamba = shape.rule == UpdateRule::Mamba2;
        assert!(net.skip.as_ref().map(Vector::len) == is_mamba.then_some(value_heads), "wrong skip weights");
        assert!(net.conv_bias.as_ref().is_none_or(|bias| bias.len() == channels), "wrong convolution bias");
        check_state(info, layer, kv, (shape.state_rows(), value_dim))?;
        let chunked = self.chunked.as_ref().filter(|_| info.max_seq_rows >= CHUNKED_FROM && Chunked::supports(&shape));
        let arguments = api::GatedDelta {
            qkvz: qkvz.address(),
            gates: gates.address(),
            convolved: convolved.address(),
            out: out.address(),
            conv: net.conv.address(),
            rate: net.rate.address(),
            time_bias: net.time_bias.address(),
            norm: net.norm.address(),
            conv_bias: net.conv_bias.as_ref().map_or(0, Vector::address),
            skip: net.skip.as_ref().map_or(0, Vector::address),
            a: by_channel.map_or(0, |[a, _]| a.address()),
            z: by_channel.map_or(0, |[_, z]| z.address()),
            pool: address,
            chunks: chunked.map_or(Ok(0), |chunked| chunked.scratch(rows, &shape))?,
            step: at.step,
            seqs: at.seqs,
            pages: at.pages,
            layer_stride: (pool.layer_stride() / size_of::<f32>()) as u64,
            pool_layers: kv.layers,
            page_floats: (kv.layer_bytes() / size_of::<f32>()) as u32,
            first_line: layer.first_row as u32,
            blocks: layer.blocks as u32,
            key_heads: shape.key_heads as u32,
            value_heads: value_heads as u32,
            key_dim: shape.key_dim as u32,
            value_dim: value_dim as u32,
            taps: shape.taps as u32,
            tiled_heads: shape.tiled_heads.into(),
            gates_stride: gates.cols() as u32,
            eps: net.eps,
            length_eps: DeltaNet::<Vector>::LENGTH_EPS,
            chunked_from: chunked.map_or(u32::MAX, |_| CHUNKED_FROM as u32),
            least_log_decay: net.least_log_decay,
            reserved: 0,
        };
        let (seqs, tiles) = match info.max_seq_rows {
            1 => (rows, rows),
            _ => (info.seqs, rows / api::DELTA_CONV_ROWS as usize + info.seqs),
        };
        let threads = THREADS as usize;
        let columns = api::DELTA_COLUMNS as usize;
        // SAFETY: sizes were checked, and the blocks were checked against the pool when the step was uploaded.
        unsafe {
            self.convolve.launch_pdl(stream, grid(tiles, channels.div_ceil(VECTOR * threads), 1), &arguments)?;
            if chunked.is_none() || info.min_seq_rows < CHUNKED_FROM {
                let recur = if by_channel.is_some() { self.recur_by_channel } else { self.recur };
                recur.launch_pdl(stream, grid(value_dim.div_ceil(columns), value_heads, seqs), &arguments)?;
            }
            if let Some(Chunked { prepare, scan, .. }) = chunked {
                let groups = value_dim.div_ceil(api::DELTA_SCAN_COLUMNS as usize);
                prepare.launch_pdl(stream, grid(Chunked::slots(rows), value_heads, 1), &arguments)?;
                scan.launch_pdl(stream, grid(groups, value_heads, Chunked::sequences(info)), &arguments)?;
            }
            match is_mamba {
                true => self.mamba_norm.launch_pdl(stream, grid(rows, shape.key_heads, 1), &arguments),
                false => {
                    let norm = if net.sigmoid_gate { self.sigmoid_norm } else { self.norm };
                    norm.launch_pdl(stream, grid((rows * value_heads).div_ceil(threads / 32), 1, 1), &arguments)
                }
            }
        }
    }
}

impl DeltaKernels for CudaDevice {
    fn reserve_delta(&mut self, rows: usize, shape: &DeltaShape) -> Result<()> {
        self.delta.reserve(&self.context, rows, shape)
    }

    fn gated_delta(
        &mut self,
        net: &DeltaNet<Vector>,
        layer: StateLayer,
        pool: &KvPool,
        buffers: DeltaBuffers<'_, Buffer>,
    ) {
        let rows = self.padded_rows();
        self.try_launch(|d| {
            // A state is loaded before its step, so it need not wait for `kv_loads`.
            let (at, info) = d.step.group(StateLayer::GROUP)?;
            d.delta.run(&d.stream, (&at, &info), rows, net, layer, (pool_address(pool)?, pool), buffers)
        });
    }
}

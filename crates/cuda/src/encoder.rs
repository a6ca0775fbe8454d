//! The kernels of [`EncoderKernels`] on a GPU.

#![allow(unsafe_code)]

use distkv_compute::device::tensor::RawTensor;
use distkv_compute::device::{
    Activation, AttentionShape, AttnSeq, DeviceError, EmbeddingTables, EncoderKernels, HeadNorms, LayerKernels, Mlp,
    Norm, PackedBatch, PoolingMode, Projection, Result, Visibility,
};

use super::driver::kernels::{Grid, Kernel};
use super::driver::memory::{GpuMemory, Pinned};
use super::gemm::job::{Epilogue, LinearOp};
use super::rows::elementwise_grid;
use super::{Buffer, CudaDevice, Matrix, Vector, api};

/// The head sizes that attention has kernels for. A smaller head uses the next one.
const HEAD_DIMS: [usize; 4] = [32, 64, 128, 256];
/// A row, an input and a query tile each take this much of a batch's metadata.
const ENTRY_BYTES: usize = size_of::<[u32; 3]>();

pub struct EncoderState {
    embed: Kernel,
    norm: Kernel,
    activate: Kernel,
    rotate: Kernel,
    attend: Kernel,
    pool: Kernel,
    /// The heads that `attend` was chosen for.
    heads: AttentionShape,
    /// The batch's rows, then its inputs, then its query tiles.
    metadata: GpuMemory,
    staging: Pinned,
    batch: Summary,
}

/// What the launches need to know of the current batch.
#[derive(Clone, Copy, Default)]
struct Summary {
    rows: usize,
    inputs: usize,
    tiles: usize,
    longest: usize,
    /// The largest token, position and token type.
    largest: [usize; 3],
}

impl EncoderState {
    fn address(&self, entry: usize) -> u64 {
        self.metadata.address() + (entry * ENTRY_BYTES) as u64
    }
}

impl CudaDevice {
    fn encoder(&self) -> &EncoderState {
        self.encoder.as_ref().expect("the encoder's scratch space is reserved")
    }

    fn upload_batch(&mut self, batch: &PackedBatch) -> Result<()> {
        self.failed = None;
        self.gathered = false;
        self.short = None;
        self.context.deferred_free().free_pending();
        let state = self.encoder.as_mut().expect("the encoder's scratch space is reserved");
        let rows = batch.rows.iter().map(|row| [row.token, row.position, row.token_type]);
        let inputs = batch.inputs.iter().map(|input| [input.first, input.rows, input.skipped]);
        let tiles = batch.inputs.iter().flat_map(|input| {
            (0..input.rows).step_by(api::PACKED_TILE_QUERIES as usize).map(|query| [input.first, input.rows, query])
        });
        let entries: Vec<[u32; 3]> = rows.clone().chain(inputs).chain(tiles).collect();
        state.batch = Summary {
            rows: batch.rows.len(),
            inputs: batch.inputs.len(),
            tiles: entries.len() - batch.rows.len() - batch.inputs.len(),
            longest: batch.longest(),
            largest: rows.fold([0; 3], |largest, row| std::array::from_fn(|i| largest[i].max(row[i] as usize))),
        };
        let bytes: &[u8] = bytemuck::cast_slice(&entries);
        state.staging.bytes_mut()[..bytes.len()].copy_from_slice(bytes);
        state.metadata.upload(&self.stream, 0, &state.staging, 0..bytes.len())?;
        // The other traits' kernels read the number of rows from a step's metadata.
        let all = AttnSeq { row: 0, rows: batch.rows.len() as u32, position: 0, run: 0, runs: 0 };
        self.info = self.step.upload_queries(&self.stream, &[all], &[], 1, 1)?;
        self.metadata = self.step.addresses(self.info.rows, self.info.seqs);
        self.clock.begin(&self.stream)
    }
}

impl EncoderKernels for CudaDevice {
    type Table = Matrix;
    type Weights = Matrix;

    fn load_weights(&mut self, parts: &[RawTensor<'_>]) -> Result<Matrix> {
        self.matrix(parts)
    }

    fn load_table(&mut self, tensor: RawTensor<'_>) -> Result<Matrix> {
        let unsupported =
            || DeviceError::Unsupported(format!("CUDA: an encoder's embeddings cannot be {}", tensor.dtype));
        Some(self.matrix(&[tensor])?).filter(Matrix::is_plain).ok_or_else(unsupported)
    }

    fn reserve_encoder(&mut self, _: usize, heads: &AttentionShape) -> Result<()> {
        let d = heads.head_dim;
        let Some(tiled) = HEAD_DIMS.into_iter().find(|&tiled| tiled >= d && d.is_multiple_of(8)) else {
            let problem = format!("CUDA: an encoder's head dimension must be a multiple of 8 up to 256, not {d}");
            return Err(DeviceError::Unsupported(problem));
        };
        self.context.bind()?;
        let kernels = &self.kernels;
        let bytes = 3 * self.options.max_rows * ENTRY_BYTES;
        self.encoder = Some(EncoderState {
            embed: kernels.typed("embed_batch", 0)?,
            norm: kernels.typed("norm_in_place", 0)?,
            activate: kernels.typed("activate_rows", 0)?,
            rotate: kernels.typed("rotate_heads", 0)?,
            attend: kernels.typed(&format!("attend_packed_d{tiled}"), 0)?,
            pool: kernels.plain("pool_inputs", 0)?,
            heads: *heads,
            metadata: GpuMemory::new(&self.context, bytes, "batch metadata")?,
            staging: Pinned::new(&self.context, bytes)?,
            batch: Summary::default(),
        });
        Ok(())
    }

    fn begin_batch(&mut self, batch: &PackedBatch) -> Result<()> {
        batch.check(self.options.max_rows)?;
        self.context.bind()?;
        // The previous step's copy may still be reading the staging buffer.
        self.stream.synchronize()?;
        self.step_lock.acquire(&self.stream)?;
        self.upload_batch(batch).or_else(|error| self.release_gpu().and(Err(error)))
    }

    fn embed_batch(&mut self, tables: &EmbeddingTables<Matrix>, out: &mut Buffer) {
        let Summary { rows, largest, .. } = self.encoder().batch;
        let cols = out.cols();
        let all = [Some(&tables.words), tables.positions.as_ref(), tables.types.as_ref()];
        let fits =
            |i: usize| all[i].is_none_or(|table| table.is_plain() && table.ins() == cols && largest[i] < table.outs());
        assert!((0..3).all(fits) && out.is_f32() && rows <= out.rows(), "embeddings: an index or a shape does not fit");
        let [words, positions, types] = all.map(|table| table.map_or(0, Matrix::address));
        let arguments = api::EmbedBatch {
            batch: self.encoder().address(0),
            words,
            positions,
            types,
            out: out.address(),
            rows: rows as u32,
            cols: cols as u32,
            scale: tables.scale,
            reserved: 0,
        };
        // SAFETY: sizes and indices were checked.
        self.try_launch(|d| unsafe {
            d.encoder().embed.launch_pdl(&d.stream, elementwise_grid(rows, cols), &arguments)
        });
    }

    fn norm_in_place(&mut self, x: &mut Buffer, norm: Norm<'_, Vector>, bias: Option<&Vector>, copy: &mut Buffer) {
        let rows = self.encoder().batch.rows;
        let cols = x.cols();
        let is_shaped = [copy.cols(), norm.weight.len(), bias.map_or(cols, Vector::len)] == [cols; 3];
        assert!(
            is_shaped && rows <= x.rows().min(copy.rows()) && x.is_f32() && !copy.is_f32(),
            "norm: shape or dtype mismatch"
        );
        copy.deferred_norm = None;
        let arguments = api::NormInPlace {
            x: x.address(),
            weight: norm.weight.address(),
            bias: bias.map_or(0, Vector::address),
            copy: copy.address(),
            cols: cols as u32,
            eps: norm.eps,
        };
        let grid = Grid::new(rows, (32 * cols.div_ceil(128)).min(256) as u32);
        // SAFETY: sizes were checked.
        self.try_launch(|d| unsafe { d.encoder().norm.launch_pdl(&d.stream, grid, &arguments) });
    }

    fn project(&mut self, x: &Buffer, layer: &Projection<Matrix, Vector>, add: bool, out: &mut Buffer) {
        let run = if add { Self::linear_add } else { Self::linear };
        run(self, x, self.encoder().batch.rows, &layer.weight, layer.bias.as_ref(), out);
    }

    fn add_mlp(&mut self, x: &Buffer, mlp: &Mlp<Matrix, Vector>, [up, hidden]: &mut [Buffer; 2], out: &mut Buffer) {
        let rows = self.encoder().batch.rows;
        let cols = hidden.cols();
        let bias = mlp.up.bias.as_ref();
        let is_shaped =
            up.cols() == cols * (1 + usize::from(mlp.is_gated)) && bias.is_none_or(|it| it.len() == up.cols());
        assert!(is_shaped && rows <= hidden.rows() && !hidden.is_f32(), "MLP: shape or dtype mismatch");
        // The activation adds the bias, which would take a kernel of its own after cuBLASLt.
        let counts = self.counts();
        let weight = &mlp.up.weight;
        let job = LinearOp { counts, x, rows, weight, bias: None, out: up, epilogue: Epilogue::Plain };
        self.try_enqueue(|d| d.linears.plain(&d.stream, job));
        let arguments = api::ActivateRows {
            x: up.address(),
            bias: bias.map_or(0, Vector::address),
            out: hidden.address(),
            rows: rows as u32,
            cols: cols as u32,
            stride: up.cols() as u32,
            activation: match mlp.activation {
                Activation::Gelu => api::ACTIVATION_GELU,
                Activation::GeluTanh => api::ACTIVATION_GELU_TANH,
                Activation::Silu => api::ACTIVATION_SILU,
                Activation::Relu => api::ACTIVATION_RELU,
            },
        };
        // SAFETY: the buffer sizes were checked; the linear layer checked the size of `up`.
        self.try_launch(|d| unsafe {
            d.encoder().activate.launch_pdl(&d.stream, elementwise_grid(rows, cols), &arguments)
        });
        self.project(hidden, &mlp.down, true, out);
    }

    fn rotate(
        &mut self,
        shape: &AttentionShape,
        norms: Option<HeadNorms<'_, Vector>>,
        table: &Vector,
        qkv: &mut Buffer,
    ) {
        let Summary { rows, largest: [_, position, _], .. } = self.encoder().batch;
        let d = shape.head_dim;
        let is_shaped = qkv.cols() == shape.qkv_width() && norms.is_none_or(|it| [it.q.len(), it.k.len()] == [d; 2]);
        assert!(is_shaped && position < table.len() / d && rows <= qkv.rows() && !qkv.is_f32(), "RoPE: shape mismatch");
        let arguments = api::RotateHeads {
            batch: self.encoder().address(0),
            table: table.address(),
            q_norm: norms.map_or(0, |norms| norms.q.address()),
            k_norm: norms.map_or(0, |norms| norms.k.address()),
            qkv: qkv.address(),
            heads: shape.heads as u32,
            kv_heads: shape.kv_heads as u32,
            head_dim: d as u32,
            eps: norms.map_or(0.0, |norms| norms.eps),
        };
        let grid = Grid::new(rows, 32 * (shape.heads + shape.kv_heads).min(8) as u32);
        // SAFETY: sizes and positions were checked.
        self.try_launch(|d| unsafe { d.encoder().rotate.launch_pdl(&d.stream, grid, &arguments) });
    }

    fn attend_within(
        &mut self,
        shape: &AttentionShape,
        visibility: Visibility<'_, Vector>,
        qkv: &Buffer,
        out: &mut Buffer,
    ) {
        let state = self.encoder();
        let bias = visibility.relative_bias;
        let Summary { rows, inputs, tiles, longest, .. } = state.batch;
        let bias_len = bias.map(|it| it.len() / shape.heads);
        let is_shaped = *shape == state.heads && [qkv.cols(), out.cols()] == [shape.qkv_width(), shape.q_width()];
        let fits = rows <= qkv.rows().min(out.rows()) && bias_len.is_none_or(|len| len >= 2 * longest - 1);
        assert!(is_shaped && fits && !qkv.is_f32() && !out.is_f32(), "attention: shape or dtype mismatch");
        out.deferred_norm = None;
        let arguments = api::AttendPacked {
            tiles: state.address(rows + inputs),
            qkv: qkv.address(),
            bias: bias.map_or(0, Vector::address),
            out: out.address(),
            heads: shape.heads as u32,
            kv_heads: shape.kv_heads as u32,
            head_dim: shape.head_dim as u32,
            window: visibility.window.unwrap_or(u32::MAX).clamp(1, longest as u32),
            bias_len: bias_len.unwrap_or(0) as u32,
            scale: shape.scale,
        };
        let grid =
            Grid { blocks: (tiles as u32, shape.heads as u32, 1), threads: 2 * api::PACKED_TILE_QUERIES, cluster: 1 };
        // SAFETY: sizes were checked, and the tiles cover the batch's rows.
        self.try_launch(|d| unsafe { d.encoder().attend.launch_pdl(&d.stream, grid, &arguments) });
    }

    fn pool_inputs(&mut self, x: &Buffer, mode: PoolingMode, first: usize, out: &mut Buffer) {
        let Summary { rows, inputs, .. } = self.encoder().batch;
        let cols = x.cols();
        let fits = rows <= x.rows() && inputs <= out.rows() && first + cols <= out.cols();
        assert!(fits && x.is_f32() && out.is_f32(), "pooling: shape or dtype mismatch");
        let arguments = api::PoolInputs {
            inputs: self.encoder().address(rows),
            x: x.address(),
            out: out.address() + (first * size_of::<f32>()) as u64,
            count: inputs as u32,
            cols: cols as u32,
            stride: out.cols() as u32,
            mode: match mode {
                PoolingMode::Cls => api::POOLING_CLS,
                PoolingMode::Max => api::POOLING_MAX,
                PoolingMode::Mean => api::POOLING_MEAN,
                PoolingMode::MeanSqrtLen => api::POOLING_MEAN_SQRT_LEN,
                PoolingMode::WeightedMean => api::POOLING_WEIGHTED_MEAN,
                PoolingMode::LastToken => api::POOLING_LAST,
            },
        };
        let grid = Grid::new((inputs * cols).div_ceil(256), 256);
        // SAFETY: sizes were checked, and so were the inputs when the batch began.
        self.try_launch(|d| unsafe { d.encoder().pool.launch_pdl(&d.stream, grid, &arguments) });
    }
}

//! The kernels around multi-head latent attention in the absorbed form, whose own kernel is one of the
//! [tile kernels](super::tile_kernels).

#![allow(unsafe_code)]

use distkv_compute::device::tensor::RawTensor;
use distkv_compute::device::{DeviceError, KvLayer, LatentBuffers, LatentKernels, LatentOf, LatentShape, Result};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvShape};

use super::expansion::Expansion;
use crate::driver::Stream;
use crate::driver::kernels::{Grid, Kernel, Kernels};
use crate::rope::RopeTable;
use crate::rows::elementwise_grid;
use crate::step::Addresses;
use crate::{Buffer, CudaDevice, Matrix, Vector, api};

/// The (rank, rotary dimension) pairs that the attention kernel is compiled for.
const SIZES: [(usize, usize); 5] = [(512, 64), (256, 64), (64, 16), (512, 0), (64, 0)];
const THREADS: u32 = 256;

/// Rejects sizes that the kernels do not support.
pub fn check(shape: &LatentShape) -> Result<()> {
    check_sizes(shape.rank, shape.rope_dim + shape.padding)?;
    if !shape.nope_dim.is_multiple_of(8) || !shape.value_dim.is_multiple_of(8) {
        return Err(DeviceError::Unsupported(format!(
            "CUDA: latent attention has key and value heads of {} and {} elements; they must be multiples of 8",
            shape.nope_dim, shape.value_dim
        )));
    }
    Ok(())
}

pub fn check_sizes(rank: usize, rope_dim: usize) -> Result<()> {
    if !SIZES.contains(&(rank, rope_dim)) {
        return Err(DeviceError::Unsupported(format!(
            "CUDA: no latent attention kernel has rank {rank} and rotary dimension {rope_dim}; supported: {SIZES:?}"
        )));
    }
    Ok(())
}

/// The kernels around the attention, which need a layer's weights.
pub struct LatentLauncher {
    append: Kernel,
    scale_heads: Kernel,
    multiply_heads: Kernel,
}

impl LatentLauncher {
    pub fn new(kernels: &Kernels) -> Result<Self> {
        Ok(Self {
            append: kernels.typed("latent_append", 0)?,
            scale_heads: kernels.typed("scale_heads", 0)?,
            multiply_heads: kernels.typed("multiply_heads", 0)?,
        })
    }

    /// Rotates `q`, and appends the rows of `kv` to the pool layer at address `layer`.
    pub fn append(
        &self,
        stream: &Stream,
        at: &Addresses,
        rows: usize,
        latent: &LatentOf<CudaDevice>,
        rope: RopeTable,
        (layer, pool): (u64, &KvShape),
        q: &Buffer,
        kv: &Buffer,
    ) -> Result<()> {
        let shape @ LatentShape { heads, rank, rope_dim, .. } = latent.shape;
        assert!(
            q.cols() == heads * shape.qk_dim() && kv.cols() == rank + rope_dim && !q.is_f32() && !kv.is_f32(),
            "latent append: shape or dtype mismatch"
        );
        assert!(rows <= q.rows() && rows <= kv.rows(), "latent append: too many rows");
        assert!(latent.norm.len() == rank && 2 * rope.pairs as usize <= rope_dim, "latent append: wrong norm or RoPE");
        let (_, spread) =
            pool.with_heads(1, shape.absorbed().stored_head_dim()).expect("the layer was located in the pool");
        let arguments = api::LatentAppend {
            q: q.address(),
            kv: kv.address(),
            pool: layer,
            table: rope.table,
            norm: latent.norm.address(),
            slots: at.slots,
            rows: at.step,
            heads: heads as u32,
            rank: rank as u32,
            nope_dim: shape.nope_dim as u32,
            rope_dim: rope_dim as u32,
            block_tokens: pool.block_tokens,
            block_stride: spread,
            pairs: rope.pairs,
            interleaved: rope.interleaved.into(),
            eps: latent.eps,
            fp8: u32::from(pool.dtype == KvDtype::Fp8),
            padding: shape.padding as u32,
            reserved: 0,
        };
        let blocks = (rows.max(1) as u32, 1 + (heads as u32 * rope.pairs).div_ceil(THREADS), 1);
        // SAFETY: sizes were checked; the KV slots were checked against the pool when the step was uploaded.
        unsafe { self.append.launch_pdl(stream, Grid { blocks, threads: THREADS, cluster: 1 }, &arguments) }
    }

    /// See [`MixerKernels::scale_heads`](distkv_compute::device::MixerKernels::scale_heads).
    pub fn scale_heads(
        &self,
        stream: &Stream,
        at: &Addresses,
        rows: usize,
        [slope, bias]: [&Vector; 2],
        q: &Buffer,
    ) -> Result<()> {
        let heads = slope.len();
        let fits = bias.len() == heads && q.cols().is_multiple_of(heads) && !q.is_f32() && rows <= q.rows();
        assert!(fits, "scaling heads: shape or dtype mismatch");
        let arguments = api::ScaleHeads {
            q: q.address(),
            slope: slope.address(),
            bias: bias.address(),
            slots: at.slots,
            rows: at.step,
            heads: heads as u32,
            dim: (q.cols() / heads) as u32,
        };
        // SAFETY: sizes were checked.
        unsafe { self.scale_heads.launch_pdl(stream, elementwise_grid(rows, 8 * q.cols()), &arguments) }
    }

    /// Multiplies the start of each head of `x` by that head's matrix. If a head of `out` is longer than the product,
    /// the rest is copied from what follows in `x`.
    pub fn multiply_heads(
        &self,
        stream: &Stream,
        counts: u64,
        rows: usize,
        heads: usize,
        x: &Buffer,
        weights: &Matrix,
        out: &Buffer,
    ) -> Result<()> {
        let x_dim = x.cols() / heads;
        let ins = weights.ins();
        let outs = weights.outs() / heads;
        let copied = (out.cols() / heads).saturating_sub(outs);
        assert!(
            x.cols() == heads * x_dim && ins + copied <= x_dim && out.cols() == heads * (outs + copied),
            "per-head GEMM: shape mismatch"
        );
        assert!((x_dim | ins | outs | copied).is_multiple_of(8), "per-head GEMM: sizes must be multiples of 8");
        assert!(weights.is_plain() && !x.is_f32() && !out.is_f32(), "per-head GEMM: dtype mismatch");
        assert!(rows <= x.rows() && rows <= out.rows(), "per-head GEMM: too many rows");
        let arguments = api::MultiplyHeads {
            x: x.address(),
            weights: weights.address(),
            out: out.address(),
            rows: counts,
            heads: heads as u32,
            x_dim: x_dim as u32,
            in_features: ins as u32,
            out_features: outs as u32,
            copied: copied as u32,
            reserved: 0,
        };
        let blocks = (rows.max(1).div_ceil(32) as u32, outs.div_ceil(128) as u32, heads as u32);
        // SAFETY: sizes were checked.
        unsafe { self.multiply_heads.launch_pdl(stream, Grid { blocks, threads: 128, cluster: 1 }, &arguments) }
    }
}

impl LatentKernels for CudaDevice {
    fn load_heads(&mut self, _: usize, tensor: RawTensor<'_>) -> Result<Matrix> {
        self.matrix(&[tensor])
    }

    fn reserve_latent(&mut self, rows: usize, layer: &LatentOf<Self>) -> Result<()> {
        check(&layer.shape)?;
        // Sparse attention has only the absorbed form.
        if self.indexer.is_none()
            && !self.expansion.as_ref().is_some_and(|expansion| expansion.is_for(rows, &layer.shape))
        {
            self.context.bind()?;
            self.expansion = Expansion::new(self, rows, layer.shape)?;
        }
        Ok(())
    }

    fn latent_append(
        &mut self,
        latent: &LatentOf<Self>,
        rope: usize,
        layer: KvLayer,
        pool: &KvPool,
        q: &mut Buffer,
        kv: &mut Buffer,
    ) {
        let rows = self.padded_rows();
        self.try_launch(|d| {
            let address = d.layer(pool, &latent.shape.absorbed(), layer)?;
            let (at, _) = d.step.group(layer.group)?;
            d.latent.append(&d.stream, &at, rows, latent, d.ropes.table(rope)?, (address, pool.shape()), q, kv)?;
            let scale = |scaling| d.rows.scale_queries(&d.stream, &d.metadata, rows, q.cols(), scaling, q);
            d.ropes.query_scaling(rope).map_or(Ok(()), scale)
        });
    }

    fn scale_heads(&mut self, slope: &Vector, bias: &Vector, q: &mut Buffer) {
        let rows = self.padded_rows();
        self.try_launch(|d| d.latent.scale_heads(&d.stream, &d.metadata, rows, [slope, bias], q));
    }

    fn absorb_queries(&mut self, latent: &LatentOf<Self>, q: &Buffer, rows: usize, absorbed: &mut Buffer) {
        let heads = latent.shape.heads;
        let weights = &latent.absorb;
        self.try_launch(|d| d.latent.multiply_heads(&d.stream, d.counts(), rows, heads, q, weights, absorbed));
    }

    fn project_values(&mut self, latent: &LatentOf<Self>, o: &Buffer, rows: usize, values: &mut Buffer) {
        let heads = latent.shape.heads;
        let weights = &latent.project;
        self.try_launch(|d| d.latent.multiply_heads(&d.stream, d.counts(), rows, heads, o, weights, values));
    }

    fn latent_attention(
        &mut self,
        latent: &LatentOf<Self>,
        layer: KvLayer,
        pool: &KvPool,
        q: &Buffer,
        rows: usize,
        buffers: LatentBuffers<'_, Buffer>,
    ) {
        match self.expansion.as_ref().is_some_and(Expansion::is_planned) {
            true => self.try_launch(|d| d.attend_expanded(latent, layer, pool, q, &buffers)),
            false => self.attend_absorbed(latent, layer, pool, q, rows, buffers),
        }
    }
}

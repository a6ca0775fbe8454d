//! The kernels of [`ImageKernels`] on a GPU.

#![allow(unsafe_code)]

use std::ops::Range;
use std::sync::Arc;

use distkv_compute::device::{AttentionShape, DeviceError, Gelu, ImageKernels, KvLayer, Norm, Result};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvShape};
use distkv_kv::step::StepImages;

use super::attention::kernel_set::HEAD_DIMS;
use super::driver::kernels::{Grid, Kernel, Kernels};
use super::driver::memory::Pinned;
use super::driver::{Context, Stream};
use super::rows::{elementwise_grid, head_shape_mismatch};
use super::{Buffer, CudaDevice, Element, Vector, api};

const MAX_AHEAD_HEAD_DIM: usize = 256;
const AHEAD_HEADS_PER_BLOCK: usize = 4;

pub struct Images {
    context: Arc<Context>,
    place: Kernel,
    attend_ahead: Kernel,
    layer_norm: Kernel,
    gelu: Kernel,
    clamp: Kernel,
    /// For each half of the step, its image rows and then their embeddings. Each is read once, so the kernel reads them
    /// from host memory.
    staged: [Option<Pinned>; 2],
    /// The half that is being enqueued, and how many halves have begun.
    half: usize,
    begun: usize,
}

impl Images {
    pub fn new(context: &Arc<Context>, kernels: &Kernels) -> Result<Self> {
        Ok(Self {
            context: context.clone(),
            place: kernels.plain("place_images", 0)?,
            attend_ahead: kernels.typed("attend_ahead", 0)?,
            layer_norm: kernels.typed("layer_norm", 0)?,
            gelu: kernels.typed("gelu", 0)?,
            clamp: kernels.typed("clamp_slice", 0)?,
            staged: [None, None],
            half: 0,
            begun: 0,
        })
    }

    /// Call it at the start of each step, with the images of its first half if it is split.
    pub fn begin(&mut self, stream: &Stream, images: &StepImages) -> Result<()> {
        self.begun = 0;
        self.switch(stream, 0, images)
    }

    /// A half's rows are staged before its first layer. No kernel of the step waits for a creditor by then.
    pub fn switch(&mut self, stream: &Stream, half: usize, images: &StepImages) -> Result<()> {
        let is_new = half >= self.begun;
        self.half = half;
        self.begun = self.begun.max(half + 1);
        if is_new && !images.rows.is_empty() { self.stage(stream, images) } else { Ok(()) }
    }

    fn stage(&mut self, stream: &Stream, images: &StepImages) -> Result<()> {
        let parts: [&[u8]; 2] = [bytemuck::cast_slice(&images.rows), bytemuck::cast_slice(&images.embeddings)];
        let len = parts[0].len() + parts[1].len();
        // The previous step may still be reading the buffer.
        stream.synchronize()?;
        let staged = match self.staged[self.half].take().filter(|staged| staged.bytes().len() >= len) {
            Some(staged) => staged,
            None => Pinned::new(&self.context, len.next_power_of_two())?,
        };
        let (rows, embeddings) = self.staged[self.half].insert(staged).bytes_mut()[..len].split_at_mut(parts[0].len());
        rows.copy_from_slice(parts[0]);
        embeddings.copy_from_slice(parts[1]);
        Ok(())
    }
}

/// See [`ImageKernels::tower_head_dim`].
pub fn tower_head_dim(head_dim: usize) -> usize {
    HEAD_DIMS.into_iter().find(|&tiled| tiled >= head_dim).unwrap_or(head_dim)
}

impl ImageKernels for CudaDevice {
    fn place_images(&mut self, images: &StepImages, level: usize, residual: &mut Buffer) {
        let count = images.rows.len();
        let cols = residual.cols();
        let is_inside = images.rows.iter().all(|&row| (row as usize) < residual.rows());
        assert!(residual.is_f32() && is_inside && level < images.levels(cols), "image rows: shape or dtype mismatch");
        self.try_launch(|d| {
            let staged = d.images.staged[d.images.half].as_ref().expect("the step's images are staged");
            assert!(staged.bytes().len() >= 4 * (count + images.embeddings.len()), "other images are staged");
            let arguments = api::PlaceImages {
                embeddings: staged.address() + (4 * (count + level * cols)) as u64,
                rows: staged.address(),
                x: residual.address(),
                count: count as u32,
                cols: cols as u32,
                stride: (images.levels(cols) * cols) as u32,
                add: u32::from(level > 0),
            };
            // SAFETY: sizes and rows were checked.
            unsafe { d.images.place.launch_pdl(&d.stream, elementwise_grid(count, cols), &arguments) }
        });
    }

    fn attend_ahead(
        &mut self,
        shape: &AttentionShape,
        span: Range<u32>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &Buffer,
        o: &mut Buffer,
        lse: &mut Buffer,
    ) {
        let is_shaped = qkv.cols() >= shape.q_width() && o.cols() == shape.q_width() && lse.cols() == shape.heads;
        assert!(is_shaped && span.end as usize <= self.info.rows, "bidirectional attention: shape mismatch");
        if span.len() < 2 {
            return;
        }
        self.try_launch(|d| {
            if shape.head_dim > MAX_AHEAD_HEAD_DIM {
                let problem = format!("CUDA: bidirectional attention with a head dimension above {MAX_AHEAD_HEAD_DIM}");
                return Err(DeviceError::Unsupported(problem));
            }
            let heads = pool.shape().with_heads(shape.kv_heads, shape.head_dim);
            let (kv, spread) = heads.ok_or_else(|| head_shape_mismatch(shape))?;
            let arguments = api::AttendAhead {
                qkv: qkv.address(),
                kv: d.layer(pool, shape, layer)?,
                o: o.address(),
                lse: lse.address(),
                slots: d.step.group(layer.group)?.0.slots,
                first: span.start,
                end: span.end,
                q_stride: qkv.cols() as u32,
                heads: shape.heads as u32,
                kv_heads: shape.kv_heads as u32,
                head_dim: shape.head_dim as u32,
                block_tokens: kv.block_tokens,
                block_stride: spread,
                scale: shape.scale,
                fp8: u32::from(kv.dtype == KvDtype::Fp8),
            };
            let blocks = (span.len() as u32 - 1, shape.heads.div_ceil(AHEAD_HEADS_PER_BLOCK) as u32, 1);
            let grid = Grid { blocks, threads: 32 * AHEAD_HEADS_PER_BLOCK as u32, cluster: 1 };
            // SAFETY: the buffers hold the step's rows, whose KV slots were validated when the step was uploaded.
            unsafe { d.images.attend_ahead.launch(&d.stream, grid, &arguments) }
        });
    }

    fn layer_norm(&mut self, x: &Buffer, rows: usize, norm: Norm<'_, Vector>, bias: &Vector, out: &mut Buffer) {
        let cols = x.cols();
        let is_shaped = [out.cols(), norm.weight.len(), bias.len()] == [cols; 3] && rows <= x.rows().min(out.rows());
        assert!(is_shaped && x.deferred_norm.is_none() && !out.is_f32(), "LayerNorm: shape or dtype mismatch");
        out.deferred_norm = None;
        let arguments = api::LayerNorm {
            x: x.address(),
            weight: norm.weight.address(),
            bias: bias.address(),
            out: out.address(),
            rows: self.counts(),
            cols: cols as u32,
            eps: norm.eps,
            is_narrow: u32::from(!x.is_f32()),
            reserved: 0,
        };
        let grid = Grid::new(rows, (32 * cols.div_ceil(256)).min(256) as u32);
        // SAFETY: sizes were checked.
        self.try_launch(|d| unsafe { d.images.layer_norm.launch_pdl(&d.stream, grid, &arguments) });
    }

    fn gelu(&mut self, x: &mut Buffer, rows: usize, kind: Gelu) {
        assert!(!x.is_f32() && rows <= x.rows(), "GELU: shape or dtype mismatch");
        let cols = x.cols();
        let exact = u32::from(kind == Gelu::Exact);
        let arguments = api::Gelu { x: x.address(), rows: self.counts(), cols: cols as u32, exact };
        // SAFETY: sizes were checked.
        self.try_launch(|d| unsafe { d.images.gelu.launch_pdl(&d.stream, elementwise_grid(rows, cols), &arguments) });
    }

    fn clamp(&mut self, x: &Buffer, rows: usize, [low, high]: [f32; 2], first: usize, out: &mut Buffer) {
        let cols = x.cols();
        let is_shaped = first + cols <= out.cols() && rows <= x.rows().min(out.rows());
        assert!(is_shaped && !x.is_f32() && !out.is_f32(), "clamp: shape or dtype mismatch");
        out.deferred_norm = None;
        let arguments = api::ClampSlice {
            x: x.address(),
            out: out.address() + (first * self.options.element.size()) as u64,
            rows: self.counts(),
            cols: cols as u32,
            stride: out.cols() as u32,
            low,
            high,
        };
        // SAFETY: sizes were checked.
        self.try_launch(|d| unsafe { d.images.clamp.launch_pdl(&d.stream, elementwise_grid(rows, cols), &arguments) });
    }

    fn tower_head_dim(&self, head_dim: usize) -> usize {
        tower_head_dim(head_dim)
    }

    fn tower_pool(&mut self, heads: &AttentionShape, patches: usize) -> Result<KvPool> {
        let dtype = if self.options.element == Element::Bf16 { KvDtype::Bf16 } else { KvDtype::F16 };
        let shape = KvShape::of_one_layer(heads, dtype);
        self.finish_loading()?;
        self.forget_pool()?;
        self.pool(shape, shape.blocks_for(patches))
    }
}

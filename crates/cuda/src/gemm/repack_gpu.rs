//! Repacks quantized tensors on the GPU (`cuda/gemm/repack.cu`) as the [`Loader`] uploads them. The result has the same
//! bits as [`super::repack`] gives.

#![allow(unsafe_code)]

use std::sync::Arc;

use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_compute::device::{DeviceError, Result};

use super::load::Loader;
use super::quantized::{QuantParams, check, coding, non_finite_error};
use super::repack::{CHUNK, FEATURES, Packing, STRIP};
use crate::api;
use crate::buffer::{ExpertFormat, Layout, Matrix, Region};
use crate::driver::kernels::{Grid, Kernel, Kernels};
use crate::driver::memory::{GpuMemory, Pinned};
use crate::driver::{Context, Stream};
use crate::element::Element;

/// Threads per thread block.
const THREADS: u32 = 256;
/// Byte offsets in [`Repacker::largest`]: for the latest matrix, and for all experts.
const OF_MATRIX: usize = 0;
const OF_EXPERTS: usize = 4;

/// The kernel's name for a file format; `None` for the ternary and codebook formats, which only the CPU decodes.
fn source(dtype: DType) -> Option<u32> {
    Some(match dtype {
        DType::Q4_0 => api::SOURCE_Q4_0,
        DType::Q4_1 => api::SOURCE_Q4_1,
        DType::Q5_0 => api::SOURCE_Q5_0,
        DType::Q5_1 => api::SOURCE_Q5_1,
        DType::Q8_0 => api::SOURCE_Q8_0,
        DType::Iq4Nl => api::SOURCE_IQ4_NL,
        DType::Mxfp4 => api::SOURCE_MXFP4,
        DType::Nvfp4 => api::SOURCE_NVFP4,
        DType::Q2K => api::SOURCE_Q2_K,
        DType::Q3K => api::SOURCE_Q3_K,
        DType::Q4K => api::SOURCE_Q4_K,
        DType::Q5K => api::SOURCE_Q5_K,
        DType::Q6K => api::SOURCE_Q6_K,
        DType::Iq4Xs => api::SOURCE_IQ4_XS,
        _ => return None,
    })
}

/// The repacking kernels and their buffers, while weights are being loaded.
pub struct Repacker {
    context: Arc<Context>,
    element: Element,
    repack: Kernel,
    repack_scales: Kernel,
    /// Two f32 that the kernel raises to the largest magnitude that it has seen.
    largest: GpuMemory,
    readback: Pinned,
}

impl Repacker {
    pub fn new(context: &Arc<Context>, kernels: &Kernels, stream: &Stream, element: Element) -> Result<Self> {
        let largest = GpuMemory::new(context, 8, "loading weights")?;
        largest.fill(stream, 0)?;
        Ok(Self {
            context: context.clone(),
            element,
            repack: kernels.typed("repack_quantized", 0)?,
            repack_scales: kernels.plain("repack_scales", 0)?,
            largest,
            readback: Pinned::new(context, 4)?,
        })
    }

    /// True if the kernel decodes all `parts`.
    pub fn supports(parts: &[RawTensor<'_>]) -> bool {
        !parts.is_empty() && parts.iter().all(|part| source(part.dtype).is_some() && part.scales.is_none())
    }

    /// Loads a matrix, and waits for it, because its scales are stored relative to the largest.
    pub fn load(&mut self, loader: &mut Loader, stream: &Stream, parts: &[RawTensor<'_>]) -> Result<Matrix> {
        let outs = check(parts)?;
        let ins = parts[0].cols;
        let packing = Packing::of(parts, false).expect("supported");
        let words = |count: usize, what| GpuMemory::new(&self.context, 4 * count, what);
        let codes = Arc::new(words(packing.matrix_words(outs), "weights")?);
        let scales = words(outs.next_multiple_of(FEATURES) * packing.scale_bytes() / 4, "weights")?;
        let terms = Arc::new(words(2 * outs * packing.groups(), "loading weights")?);
        codes.fill(stream, 0)?;
        self.largest.fill_range(stream, OF_MATRIX..OF_MATRIX + 4, 0)?;
        self.send(loader, stream, parts, packing, codes.address(), Some(&terms))?;
        let unit = packing.unit(self.read_largest(stream, OF_MATRIX)?).ok_or_else(|| non_finite_error(&parts[0]))?;
        let arguments = api::RepackScales {
            terms: terms.address(),
            scales: scales.address(),
            unit,
            in_features: ins as u32,
            out_features: outs as u32,
            groups: (CHUNK / packing.form.shared) as u32,
            form: coding(self.element, packing.form).form,
            reserved: 0,
        };
        let grid = Grid::new((outs * packing.groups()).div_ceil(THREADS as usize), THREADS);
        // SAFETY: both buffers were allocated for this shape, and `terms` lives until the kernel has finished.
        unsafe { self.repack_scales.launch(stream, grid, &arguments)? };
        stream.synchronize()?;
        Ok(Matrix::new(codes, outs, ins, Layout::Quantized(QuantParams { scales, unit, form: packing.form })))
    }

    /// Starts loading an expert's matrix. [`finish`](Self::finish) checks its scales.
    pub(super) fn load_expert(
        &self,
        loader: &mut Loader,
        stream: &Stream,
        parts: &[RawTensor<'_>],
        region: Region,
    ) -> Result<Matrix> {
        let outs = check(parts)?;
        let ins = parts[0].cols;
        let packing = Packing::of(parts, true).expect("supported");
        let bytes = 4 * outs * packing.feature_words();
        assert!(bytes == region.range.len(), "the expert's region has the wrong size");
        if !ins.is_multiple_of(CHUNK) || packing.form.is_fp4 {
            region.memory.fill_range(stream, region.range.clone(), 0)?;
        }
        self.send(loader, stream, parts, packing, region.address(), None)?;
        Ok(Matrix::new(region, outs, ins, Layout::QuantizedExpert(ExpertFormat::Codes(packing.form))))
    }

    /// Fails if an expert has a scale that is not finite in the compute dtype. The loader must have finished.
    pub fn finish(mut self, stream: &Stream) -> Result<()> {
        match self.read_largest(stream, OF_EXPERTS)?.is_finite() {
            true => Ok(()),
            false => Err(DeviceError::Unsupported("expert weights contain a scale that is NaN or out of range".into())),
        }
    }

    /// Starts repacking `parts` to the address `words`. A matrix with `terms` is not an expert's.
    fn send(
        &self,
        loader: &mut Loader,
        stream: &Stream,
        parts: &[RawTensor<'_>],
        packing: Packing,
        words: u64,
        terms: Option<&Arc<GpuMemory>>,
    ) -> Result<()> {
        let mut first = 0;
        for part in parts {
            let table = packing.expanded_table(part.dtype);
            let arguments = api::RepackQuantized {
                bytes: 0,
                words,
                terms: terms.map_or(0, |terms| terms.address()),
                largest: self.largest.address() + if terms.is_some() { OF_MATRIX } else { OF_EXPERTS } as u64,
                first,
                strips: 0,
                in_features: part.cols as u32,
                source: source(part.dtype).expect("supported"),
                block_bytes: part.dtype.block_bytes() as u32,
                block_strips: (part.dtype.block_len() / STRIP) as u32,
                feature_words: packing.feature_words() as u32,
                reserved: 0,
                expands: table.is_some().into(),
                table: bytemuck::cast(table.unwrap_or_default()),
                coding: coding(self.element, packing.form),
            };
            // SAFETY: the caller checked the tensors' sizes, and allocated `words` and `terms` for all of them.
            // `largest` is kept until the loader has finished.
            unsafe { loader.load_quantized(stream, self.repack, part, arguments)? };
            first += (part.rows * part.cols / STRIP) as u64;
        }
        Ok(())
    }

    fn read_largest(&mut self, stream: &Stream, at: usize) -> Result<f32> {
        self.largest.download(stream, at, &mut self.readback, 0..4)?;
        stream.synchronize()?;
        Ok(bytemuck::pod_read_unaligned(&self.readback.bytes()[..4]))
    }
}

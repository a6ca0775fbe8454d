//! Weight loading: selects each matrix's GPU layout (compute dtype, FP8 or quantized).

use std::sync::Arc;

use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_compute::device::{DeviceError, Result};

use super::fp8;
use super::load::{self, Loader};
use super::quantized::{self, QuantizedLinear};
use super::repack::{expert_bytes, is_fp8_expert};
use super::repack_gpu::Repacker;
use crate::buffer::{Layout, Matrix, Region, Vector};
use crate::driver::Stream;
use crate::driver::memory::GpuMemory;
use crate::{CudaDevice, Feature};

impl CudaDevice {
    /// See [`Storage::load_matrix`].
    pub(crate) fn matrix(&mut self, parts: &[RawTensor<'_>]) -> Result<Matrix> {
        width(parts)?;
        if parts.iter().all(fp8::is_fp8) && !parts.is_empty() {
            return self.load_fp8(parts);
        }
        if QuantizedLinear::is_quantized(parts) {
            self.context.bind()?;
            let matrix = match self.repacks_on_gpu(parts) {
                true => self.repack(|repacker, loader, stream| repacker.load(loader, stream, parts))?,
                false => self.linears.quantized().load(&self.stream, parts)?,
            };
            self.linears.quantized().register(&matrix)?;
            return Ok(matrix);
        }
        let element = self.options.element;
        let cols = width(parts)?;
        let memory = self.load_parts(parts, element.suffix(), element.size())?;
        Ok(Matrix::new(memory, elements(parts) / cols.max(1), cols, Layout::Plain))
    }

    /// See [`load_expert`](distkv_compute::device::ExpertKernels::load_expert).
    pub(crate) fn expert(&mut self, layer: usize, experts: usize, parts: &[RawTensor<'_>]) -> Result<Matrix> {
        let element = self.options.element;
        let cols = width(parts)?;
        let stays_fp8 = cols > 0 && self.options.features.has(Feature::Fp8Experts) && parts.iter().all(is_fp8_expert);
        self.context.bind()?;
        let mut allocate = |bytes| self.moe.slabs().take(layer, experts, bytes);
        if !stays_fp8 && !QuantizedLinear::is_quantized(parts) {
            let region = allocate(elements(parts) * element.size())?;
            self.convert_parts(parts, element.suffix(), element.size(), &region)?;
            return Ok(Matrix::new(region, elements(parts) / cols.max(1), cols, Layout::Plain));
        }
        let region = allocate(expert_bytes(quantized::check(parts)?, parts))?;
        match self.repacks_on_gpu(parts) {
            true => self.repack(|repacker, loader, stream| repacker.load_expert(loader, stream, parts, region)),
            false => self.linears.quantized().load_expert(&self.stream, parts, region),
        }
    }

    fn repacks_on_gpu(&self, parts: &[RawTensor<'_>]) -> bool {
        self.options.features.has(Feature::GpuRepack) && Repacker::supports(parts)
    }

    /// Calls `load` with the repacker and the loader. After an error the loader is not used again.
    fn repack(&mut self, load: impl FnOnce(&mut Repacker, &mut Loader, &Stream) -> Result<Matrix>) -> Result<Matrix> {
        let repacker = match &mut self.repacker {
            Some(repacker) => repacker,
            none => none.insert(Repacker::new(&self.context, &self.kernels, &self.stream, self.options.element)?),
        };
        let mut loader = self.loader.take().map_or_else(|| Loader::new(&self.context), Ok)?;
        let matrix = load(repacker, &mut loader, &self.stream)?;
        self.loader = Some(loader);
        Ok(matrix)
    }

    /// See [`Storage::load_vector`].
    pub(crate) fn vector(&mut self, parts: &[RawTensor<'_>]) -> Result<Vector> {
        if parts.iter().any(fp8::is_fp8) {
            return Err(DeviceError::Unsupported("CUDA: norm weights and biases cannot be FP8".into()));
        }
        Ok(Vector::new(self.load_parts(parts, DType::F32.to_string().as_str(), 4)?, elements(parts)))
    }

    /// Waits until all weights are on the GPU, and frees the loader's buffers.
    pub fn finish_loading(&mut self) -> Result<()> {
        self.context.bind()?;
        self.linears.quantized().finish_loading();
        match self.loader.take() {
            Some(loader) => loader.finish(&self.stream)?,
            None => self.stream.synchronize()?,
        }
        self.repacker.take().map_or(Ok(()), |repacker| repacker.finish(&self.stream))?;
        self.linears.fp8().check(&self.stream)
    }

    /// Like [`load_parts`](Self::load_parts), for a matrix that is entirely FP8 and stays so.
    fn load_fp8(&mut self, parts: &[RawTensor<'_>]) -> Result<Matrix> {
        self.context.bind()?;
        if self.loader.is_none() {
            self.loader = Some(Loader::new(&self.context)?);
        }
        let Self { loader: Some(loader), kernels, stream, linears, .. } = self else { unreachable!("created above") };
        let matrix = linears.fp8().load(loader, stream, kernels, parts);
        if matrix.is_err() {
            self.loader = None;
        }
        matrix
    }

    /// Starts loading `parts`, concatenated and converted to `to`, into a new allocation. The data is valid for work that
    /// is enqueued afterwards.
    fn load_parts(&mut self, parts: &[RawTensor<'_>], to: &str, size: usize) -> Result<Arc<GpuMemory>> {
        let memory = Arc::new(GpuMemory::new(&self.context, elements(parts) * size, "weights")?);
        self.convert_parts(parts, to, size, &memory.clone().into())?;
        Ok(memory)
    }

    /// Like [`load_parts`](Self::load_parts), into `region`.
    fn convert_parts(&mut self, parts: &[RawTensor<'_>], to: &str, size: usize, region: &Region) -> Result<()> {
        if self.loader.is_none() {
            self.loader = Some(Loader::new(&self.context)?);
        }
        let Self { loader: Some(loader), kernels, stream, linears, .. } = self else { unreachable!("created above") };
        let memory = &region.memory;
        let mut at = region.range.start / size;
        parts.iter().filter(|part| !fp8::is_fp8(part)).try_for_each(distkv_compute::device::fp8::check)?;
        for part in parts {
            let started = if fp8::is_fp8(part) {
                linears.fp8().load_dequantized(loader, stream, kernels, part, memory, at)
            } else if let Some(bytes) = load::dequantize_on_host(part) {
                let part = RawTensor { dtype: DType::F32, bytes: &bytes, stored: None, scales: None, ..*part };
                loader.load(stream, kernels, &part, to, size, memory, at)
            } else {
                loader.load(stream, kernels, part, to, size, memory, at)
            };
            if let Err(error) = started {
                // The load is incomplete, so the loader must not be used again.
                self.loader = None;
                return Err(error);
            }
            at += part.rows * part.cols;
        }
        Ok(())
    }
}

fn elements(parts: &[RawTensor<'_>]) -> usize {
    parts.iter().map(|part| part.rows * part.cols).sum()
}

/// The number of input features, which must be the same in all stacked tensors.
fn width(parts: &[RawTensor<'_>]) -> Result<usize> {
    let cols = parts.first().map_or(0, |part| part.cols);
    match parts.iter().all(|part| part.cols == cols) {
        true => Ok(cols),
        false => Err(DeviceError::Unsupported("stacked weights differ in their number of input features".into())),
    }
}

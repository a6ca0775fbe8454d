//! The cos/sin tables of a model's RoPEs, which are computed once per step for all layers.

#![allow(unsafe_code)]

use std::sync::Arc;

use distkv_compute::device::{DeviceError, PositionEncoding, QueryScaling, Result, Rope};

use super::api;
use super::driver::kernels::{Grid, Kernel, Kernels};
use super::driver::memory::{GpuMemory, Pinned};
use super::driver::{Context, Stream};
use super::step::Addresses;

/// A step's RoPE cos/sin table, as kernels receive it.
#[derive(Clone, Copy, Debug)]
pub struct RopeTable {
    /// f32 `[rows, pairs, 2 (cos, sin)]`.
    pub table: u64,
    /// Number of rotated pairs per head.
    pub pairs: u32,
    /// RoPE rotates pairs of adjacent elements.
    pub interleaved: bool,
    /// For other positions than the rows': f32 `[pairs]`, and the factor on cos and sin.
    pub inv_freq: u64,
    pub magnitude: f32,
}

/// One RoPE in GPU memory.
struct Resident {
    /// f32 `[pairs]` inverse frequencies, then u32 `[pairs]` axes.
    pairs: GpuMemory,
    table: GpuMemory,
}

pub struct RopeTables {
    context: Arc<Context>,
    kernel: Kernel,
    max_rows: usize,
    encoding: PositionEncoding,
    /// One for each RoPE of `encoding`.
    ropes: Vec<Resident>,
}

impl RopeTables {
    pub fn new(context: &Arc<Context>, kernels: &Kernels, max_rows: usize) -> Result<Self> {
        let kernel = kernels.plain("rope_table", 0)?;
        let encoding = PositionEncoding::default();
        Ok(Self { context: context.clone(), kernel, max_rows, encoding, ropes: Vec::new() })
    }

    /// Returns true if `encoding` differs from the previous step's, which invalidates all CUDA graphs.
    pub fn set(&mut self, stream: &Stream, encoding: &PositionEncoding) -> Result<bool> {
        if self.encoding == *encoding {
            return Ok(false);
        }
        stream.synchronize()?;
        self.ropes = encoding.ropes.iter().map(|rope| self.upload(stream, rope, encoding)).collect::<Result<_>>()?;
        self.encoding = encoding.clone();
        Ok(true)
    }

    fn upload(&self, stream: &Stream, rope: &Rope, encoding: &PositionEncoding) -> Result<Resident> {
        let axes = (0..rope.inv_freq.len()).map(|pair| encoding.axis(pair) as u32);
        let words: Vec<u32> = rope.inv_freq.iter().map(|f| f.to_bits()).chain(axes).collect();
        // Allocations cannot be empty.
        let bytes: &[u8] = if words.is_empty() { &[0; 8] } else { bytemuck::cast_slice(&words) };
        let mut staging = Pinned::new(&self.context, bytes.len())?;
        staging.bytes_mut()[..bytes.len()].copy_from_slice(bytes);
        let pairs = GpuMemory::new(&self.context, bytes.len(), "RoPE tables")?;
        pairs.upload(stream, 0, &staging, 0..bytes.len())?;
        stream.synchronize()?;
        Ok(Resident { pairs, table: GpuMemory::new(&self.context, self.max_rows * bytes.len(), "RoPE tables")? })
    }

    pub fn query_scaling(&self, rope: usize) -> Option<QueryScaling> {
        self.encoding.query_scaling_with(rope)
    }

    /// Computes cos and sin for the step's positions.
    pub fn fill(&self, stream: &Stream, at: &Addresses, rows: usize) -> Result<()> {
        assert!(rows <= self.max_rows, "step has more rows than the RoPE tables");
        let ropes = self.encoding.ropes.iter().zip(&self.ropes);
        for (rope, Resident { pairs: constants, table }) in ropes.filter(|(rope, _)| !rope.inv_freq.is_empty()) {
            let pairs = rope.inv_freq.len();
            let arguments = api::RopeTable {
                inv_freq: constants.address(),
                axes: constants.address() + 4 * pairs as u64,
                table: table.address(),
                positions: at.positions,
                rows: at.step,
                pairs: pairs as u32,
                magnitude: rope.magnitude,
            };
            // SAFETY: the table holds `rows` rows of `pairs` pairs.
            unsafe { self.kernel.launch_pdl(stream, Grid::new((rows * pairs).div_ceil(256), 256), &arguments)? };
        }
        Ok(())
    }

    /// The table of RoPE number `index`, as written by [`fill`](Self::fill).
    pub fn table(&self, index: usize) -> Result<RopeTable> {
        let missing = || DeviceError::Unsupported(format!("invalid step: it lacks RoPE number {index}"));
        let (rope, resident) = self.encoding.ropes.get(index).zip(self.ropes.get(index)).ok_or_else(missing)?;
        Ok(RopeTable {
            table: resident.table.address(),
            pairs: rope.inv_freq.len() as u32,
            interleaved: rope.interleaved,
            inv_freq: resident.pairs.address(),
            magnitude: rope.magnitude,
        })
    }
}

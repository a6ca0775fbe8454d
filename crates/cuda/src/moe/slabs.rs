//! Memory for expert weights. The driver rounds an allocation of 1 MiB or more up to a multiple of 2 MiB, and an expert's
//! matrix has only a few MiB. All experts of a layer therefore share one allocation, a *slab*, per projection.

use std::sync::Arc;

use distkv_compute::device::Result;

use crate::buffer::Region;
use crate::driver::Context;
use crate::driver::memory::{GpuMemory, Placement};

/// Matrices are aligned like allocations of their own.
const ALIGN: usize = 256;

struct Slab {
    memory: Arc<GpuMemory>,
    /// Bytes per matrix.
    bytes: usize,
    /// Offset of the next matrix.
    next: usize,
}

/// The slabs with free space of the layer that is being loaded.
pub struct Slabs {
    context: Arc<Context>,
    /// Number of leading layers whose experts are stored in pinned host memory.
    host_layers: usize,
    layer: usize,
    open: Vec<Slab>,
}

impl Slabs {
    pub fn new(context: &Arc<Context>, host_layers: usize) -> Self {
        Self { context: context.clone(), host_layers, layer: 0, open: Vec::new() }
    }

    pub fn clear(&mut self) {
        self.open.clear();
    }

    /// Returns `bytes` uninitialized bytes for a matrix of one of the `experts` that the device holds of `layer`.
    pub(crate) fn take(&mut self, layer: usize, experts: usize, bytes: usize) -> Result<Region> {
        if std::mem::replace(&mut self.layer, layer) != layer {
            self.open.clear();
        }
        let stride = bytes.next_multiple_of(ALIGN);
        let mut slab = match self.open.iter().position(|slab| slab.bytes == bytes) {
            Some(index) => self.open.swap_remove(index),
            None => {
                let placement = if layer < self.host_layers { Placement::Host } else { Placement::Gpu };
                let memory = GpuMemory::at(placement, &self.context, experts.max(1) * stride, "weights")?;
                Slab { memory: Arc::new(memory), bytes, next: 0 }
            }
        };
        let region = Region { memory: slab.memory.clone(), range: slab.next..slab.next + bytes };
        slab.next += stride;
        if slab.next < slab.memory.len() {
            self.open.push(slab);
        }
        Ok(region)
    }
}

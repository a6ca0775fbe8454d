//! Activation buffers that layers share: a block asks for each by its role and width.

use distkv_compute::device;

use crate::allocator::Allocator;
use crate::share::Share;
use crate::weights::{Param, WeightSource};

/// Identifies a buffer of a [`BufferPlan`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Slot(usize);

#[derive(Default)]
pub(super) struct BufferPlan {
    /// Role, width, and whether it is f32.
    buffers: Vec<(&'static str, usize, bool)>,
}

impl BufferPlan {
    /// A buffer in the device's compute dtype.
    pub fn buffer(&mut self, role: &'static str, cols: usize) -> Slot {
        self.slot((role, cols, false))
    }

    pub fn buffer_f32(&mut self, role: &'static str, cols: usize) -> Slot {
        self.slot((role, cols, true))
    }

    fn slot(&mut self, buffer: (&'static str, usize, bool)) -> Slot {
        Slot(self.buffers.iter().position(|known| *known == buffer).unwrap_or_else(|| {
            self.buffers.push(buffer);
            self.buffers.len() - 1
        }))
    }

    /// True if both have the same buffers, in any order.
    pub fn equals(&self, other: &Self) -> bool {
        self.buffers.len() == other.buffers.len() && self.buffers.iter().all(|buffer| other.buffers.contains(buffer))
    }

    pub fn allocate<D: Allocator>(&self, device: &mut D, rows: usize) -> device::Result<Buffers<D>> {
        let allocate =
            |&(_, cols, is_f32): &_| if is_f32 { device.buffer_f32(rows, cols) } else { device.buffer(rows, cols) };
        self.buffers.iter().map(allocate).collect::<device::Result<_>>().map(Buffers)
    }
}

/// The buffers of a share's layers, which are numbered within the share.
pub(super) struct LayerBuffers<'a> {
    pub share: &'a Share,
    source: &'a dyn WeightSource,
    /// See [`reduces_in_compute_dtype`](device::LayerKernels::reduces_in_compute_dtype).
    pub reduces_in_compute_dtype: bool,
    /// Those that layers need only while they compute.
    pub scratch: BufferPlan,
    /// Those that they keep while they wait for creditors.
    pub kept: BufferPlan,
}

impl<'a> LayerBuffers<'a> {
    pub fn new(share: &'a Share, source: &'a dyn WeightSource, reduces_in_compute_dtype: bool) -> Self {
        Self { share, source, reduces_in_compute_dtype, scratch: BufferPlan::default(), kept: BufferPlan::default() }
    }

    pub fn has(&self, param: Param) -> bool {
        self.share.locate(param).is_some_and(|param| self.source.get(param).is_some())
    }
}

pub(super) struct Buffers<D: Allocator>(Vec<D::Buffer>);

impl<D: Allocator> Buffers<D> {
    pub fn get<const N: usize>(&mut self, slots: [Slot; N]) -> [&mut D::Buffer; N] {
        self.0.get_disjoint_mut(slots.map(|slot| slot.0)).expect("a kernel's buffers have different roles")
    }
}

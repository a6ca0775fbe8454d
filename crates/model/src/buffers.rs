//! Activation buffers that layers share: a layer asks for each by its role and width while it is loaded.

use distkv_compute::device::{self, Device};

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

    pub fn allocate<D: Device>(&self, device: &mut D, rows: usize) -> device::Result<Buffers<D>> {
        let allocate =
            |&(_, cols, is_f32): &_| if is_f32 { device.buffer_f32(rows, cols) } else { device.buffer(rows, cols) };
        self.buffers.iter().map(allocate).collect::<device::Result<_>>().map(Buffers)
    }
}

pub(super) struct Buffers<D: Device>(Vec<D::Buffer>);

impl<D: Device> Buffers<D> {
    pub fn get<const N: usize>(&mut self, slots: [Slot; N]) -> [&mut D::Buffer; N] {
        self.0.get_disjoint_mut(slots.map(|slot| slot.0)).expect("a kernel's buffers have different roles")
    }
}

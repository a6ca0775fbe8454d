//! A linear layer that adapters may update.

use distkv_compute::device::Device;

pub(super) struct Linear<D: Device> {
    pub weight: D::Matrix,
    /// See [`adapters`](distkv_compute::device::adapters).
    pub site: usize,
}

impl<D: Device> Linear<D> {
    /// `out[r] = x[r] · Wᵀ (+ bias)`, with each row's adapter.
    pub fn apply(&self, device: &mut D, x: &D::Buffer, rows: usize, bias: Option<&D::Vector>, out: &mut D::Buffer) {
        device.linear(x, rows, &self.weight, bias, out);
        self.add_adapters(device, x, rows, out);
    }

    /// Like [`apply`](Self::apply), but adds to `out`.
    pub fn add(&self, device: &mut D, x: &D::Buffer, rows: usize, bias: Option<&D::Vector>, out: &mut D::Buffer) {
        device.linear_add(x, rows, &self.weight, bias, out);
        self.add_adapters(device, x, rows, out);
    }

    fn add_adapters(&self, device: &mut D, x: &D::Buffer, rows: usize, out: &mut D::Buffer) {
        if device.has_adapters() {
            device.add_low_rank(self.site, x, rows, out);
        }
    }
}

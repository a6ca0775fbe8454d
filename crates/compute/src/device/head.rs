//! The kernels that only a prediction head needs. They take their rows from the step's [`HeadRows`](super::HeadRows).

use super::{DeviceError, Result, Storage};

/// The most tokens that a head drafts for one step.
pub const MAX_DRAFTS: usize = 15;

pub trait HeadKernels: Storage {
    /// Prepares the device for steps that refer to up to `saved_rows` saved rows. Call it before the first step.
    fn reserve_head(&mut self, saved_rows: usize) -> Result<()> {
        let _ = saved_rows;
        Err(DeviceError::Unsupported("this device cannot run a prediction head".into()))
    }

    /// Like [`embed`](super::LayerKernels::embed), or with `first` like [`embed_part`](super::LayerKernels::embed_part),
    /// for the token after each row.
    fn embed_next(&mut self, table: &Self::Matrix, first: Option<usize>, out: &mut Self::Buffer) {
        let _ = (table, first, out);
        unreachable!("this device has no prediction head");
    }

    /// Copies the rows of `x` that the step saves to their rows of `saved`. Both are f32.
    fn save_rows(&mut self, x: &Self::Buffer, saved: &mut Self::Buffer) {
        let _ = (x, saved);
        unreachable!("this device has no prediction head");
    }

    /// The inverse of [`save_rows`](Self::save_rows), in a step of the head.
    fn load_rows(&mut self, saved: &Self::Buffer, out: &mut Self::Buffer) {
        let _ = (saved, out);
        unreachable!("this device has no prediction head");
    }

    /// True if [`rope_append`](super::MixerKernels::rope_append) leaves its work in this step to the attention kernel,
    /// which must then run even if nothing needs its output.
    fn appends_in_attention(&self) -> bool {
        false
    }

    /// For a device that [samples](super::Sampling::SAMPLES_ON_DEVICE): starts choosing the likeliest token of each row of
    /// a draft step's `logits`. The next step can refer to them as [`CHOSEN`](distkv_kv::step::CHOSEN). `depth` counts
    /// the earlier draft steps, and is below [`MAX_DRAFTS`]. No sampled tokens may be waiting to be read.
    fn choose_drafts(&mut self, logits: &Self::Buffer, depth: usize) -> Result<()> {
        let _ = (logits, depth);
        unreachable!("this device leaves sampling to the host");
    }

    /// Waits for the tokens of the draft steps, which had these numbers of `rows`, and returns them in order. A row whose
    /// logits are not finite yields any number.
    fn read_drafts(&mut self, rows: &[usize]) -> Result<Vec<u32>> {
        let _ = rows;
        unreachable!("this device leaves sampling to the host");
    }
}

//! A device's memory: weights in its own layouts, and activation buffers.

use std::ops::Range;

use super::Result;
use super::tensor::RawTensor;

pub trait Storage: Send {
    /// A linear layer's weights `[out, in]`, in a device-specific layout.
    type Matrix: Send + Sync;
    /// A norm's weights or a bias, f32.
    type Vector: Send + Sync;
    /// Activations `[rows, cols]`.
    type Buffer: Send;
    /// One small dense matrix `[out, in]` per attention head.
    type HeadMatrices: Send + Sync;

    /// A human-readable description, such as `cpu (AVX-512 VNNI, 2 threads)`.
    fn describe(&self) -> String;

    /// Loads a weight matrix by stacking the tensors `parts` along the output features, so that Q, K and V, or the gate
    /// and up projections, take one GEMM. The tensors may differ in dtype.
    fn load_matrix(&mut self, parts: &[RawTensor<'_>]) -> Result<Self::Matrix>;

    /// Loads `parts`, concatenated, as one f32 vector.
    fn load_vector(&mut self, parts: &[RawTensor<'_>]) -> Result<Self::Vector>;

    /// Allocates activations for up to `rows` rows.
    fn buffer(&mut self, rows: usize, cols: usize) -> Result<Self::Buffer>;

    /// Like [`buffer`](Self::buffer), but always f32: for the residual stream, logits and attention's log-sum-exp.
    fn buffer_f32(&mut self, rows: usize, cols: usize) -> Result<Self::Buffer> {
        self.buffer(rows, cols)
    }

    /// Bytes of one row of `x`.
    fn row_bytes(x: &Self::Buffer) -> usize
    where
        Self: Sized;

    /// Waits until all weights are on the device, and frees what loading them took.
    fn finish_loading(&mut self) -> Result<()> {
        Ok(())
    }

    /// Waits for the device, calls `drop_weights`, and discards everything that refers to the weights. Their memory is
    /// then free for others of the same shapes.
    fn unload(&mut self, drop_weights: impl FnOnce()) -> Result<()>
    where
        Self: Sized,
    {
        drop_weights();
        Ok(())
    }

    /// Waits for all earlier kernels and copies `rows` to the host.
    fn download_rows(&mut self, x: &Self::Buffer, rows: Range<usize>, dst: &mut [f32]) -> Result<()>;

    /// Downloads the first `rows` rows.
    fn download(&mut self, x: &Self::Buffer, rows: usize, dst: &mut [f32]) -> Result<()> {
        self.download_rows(x, 0..rows, dst)
    }

    /// Copies `rows` rows from the host, in order with the kernels.
    fn upload(&mut self, src: &[f32], rows: usize, x: &mut Self::Buffer) -> Result<()>;
}

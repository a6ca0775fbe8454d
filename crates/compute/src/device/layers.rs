//! The kernels that treat each row by itself.

use super::Storage;
use super::experts::Gating;

/// The parameters of an RMSNorm.
#[derive(Debug)]
pub struct Norm<'a, V> {
    pub weight: &'a V,
    pub eps: f32,
}

// Deriving `Clone` and `Copy` would require them of `V` too.
impl<V> Clone for Norm<'_, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<V> Copy for Norm<'_, V> {}

/// How a buffer stores rows that consist of one part for each of several ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartOrder {
    /// `[rows, parts, width]`, which kernels compute on.
    ByRow,
    /// `[parts, rows, width]`, which collectives send.
    ByPart,
}

pub trait LayerKernels: Storage {
    /// `out[r] = table[tokens[r]]` for the step's tokens.
    fn embed(&mut self, table: &Self::Matrix, out: &mut Self::Buffer);

    /// Like [`embed`](Self::embed), for a `table` with only the tokens from `first` on. Other tokens get zeros.
    fn embed_part(&mut self, table: &Self::Matrix, first: usize, out: &mut Self::Buffer);

    /// `out[i] = x[rows[i]]`, for the step's logit rows. The rest of the step operates on these rows only.
    fn gather(&mut self, x: &Self::Buffer, rows: &[u32], out: &mut Self::Buffer);

    /// `out[r] = x[r] / rms(x[r]) · weight` for `rows` rows.
    fn rms_norm(&mut self, x: &Self::Buffer, rows: usize, norm: Norm<'_, Self::Vector>, out: &mut Self::Buffer);

    /// `out[r] += x[r] / rms(x[r]) · weight`. If `weight` is shorter than a row, each slice of that length is
    /// normalized separately.
    fn add_normed(&mut self, x: &Self::Buffer, rows: usize, norm: Norm<'_, Self::Vector>, out: &mut Self::Buffer);

    /// True if tensor-parallel ranks sum their blocks' outputs in the compute dtype, and [add](Self::add_reduced) the sum
    /// to the residual stream. Otherwise they sum the f32 residual stream itself.
    fn reduces_in_compute_dtype(&self) -> bool {
        false
    }

    /// `residual[r] += x[r]`. With `norm`, `x` then becomes the RMSNorm of that sum.
    fn add_reduced(
        &mut self,
        x: &mut Self::Buffer,
        rows: usize,
        residual: &mut Self::Buffer,
        norm: Option<Norm<'_, Self::Vector>>,
    ) {
        let _ = (x, rows, residual, norm);
        unreachable!("this device does not reduce in its compute dtype");
    }

    /// `out[r] = x[r] · Wᵀ (+ bias)`.
    fn linear(
        &mut self,
        x: &Self::Buffer,
        rows: usize,
        weight: &Self::Matrix,
        bias: Option<&Self::Vector>,
        out: &mut Self::Buffer,
    );

    /// `out[r] += x[r] · Wᵀ (+ bias)`: a projection added to the residual stream.
    fn linear_add(
        &mut self,
        x: &Self::Buffer,
        rows: usize,
        weight: &Self::Matrix,
        bias: Option<&Self::Vector>,
        out: &mut Self::Buffer,
    );

    /// The fused gate/up projection followed by SwiGLU. `gate_up` is scratch space for the projection.
    fn linear_swiglu(
        &mut self,
        x: &Self::Buffer,
        rows: usize,
        weight: &Self::Matrix,
        bias: Option<&Self::Vector>,
        gate_up: &mut Self::Buffer,
        out: &mut Self::Buffer,
    ) {
        self.linear(x, rows, weight, bias, gate_up);
        self.glu(gate_up, rows, Gating::Silu, out);
    }

    /// [`linear_add`](Self::linear_add) into `out`, then RMSNorm of the sum into `normed`. Only a linear layer or MoE
    /// layer may read `normed`: the device may defer part of the norm to it.
    fn linear_add_norm(
        &mut self,
        x: &Self::Buffer,
        rows: usize,
        weight: &Self::Matrix,
        bias: Option<&Self::Vector>,
        out: &mut Self::Buffer,
        norm: Norm<'_, Self::Vector>,
        normed: &mut Self::Buffer,
    ) {
        self.linear_add(x, rows, weight, bias, out);
        self.rms_norm(out, rows, norm, normed);
    }

    /// Applies an activation. If it has a gate, that is the first half of `gate_up[r]`, and the up projection the second.
    fn glu(&mut self, gate_up: &Self::Buffer, rows: usize, gating: Gating, out: &mut Self::Buffer);

    /// `out[r] = gelu(gate[r]) · up[r][part]`, where a row of `up` consists of slices as wide as `gate`.
    fn gelu_mul(&mut self, gate: &Self::Buffer, rows: usize, up: &Self::Buffer, part: usize, out: &mut Self::Buffer);

    /// `x[r] *= sigmoid(gate[r])`. If `gate` is narrower, each of its elements applies to an equal slice of the row.
    fn sigmoid_gate(&mut self, gate: &Self::Buffer, rows: usize, x: &mut Self::Buffer);

    /// `out[r] = x[r]`, cast to the device's compute dtype.
    fn copy(&mut self, x: &Self::Buffer, rows: usize, out: &mut Self::Buffer);

    /// Copies the columns from `first` on out of a wider `x`, or into a wider `out` with zeros around them. Both have one
    /// dtype.
    fn copy_slice(&mut self, x: &Self::Buffer, rows: usize, first: usize, out: &mut Self::Buffer);

    /// Copies `x` to the columns of `out` from `first` on, and leaves the others. Both have the compute dtype.
    fn place_columns(&mut self, x: &Self::Buffer, rows: usize, first: usize, out: &mut Self::Buffer);

    /// Copies `rows` rows, each of `parts` equal parts, into the `order` from the other one. Both buffers have one width
    /// and dtype.
    fn reorder_parts(&mut self, x: &Self::Buffer, rows: usize, parts: usize, order: PartOrder, out: &mut Self::Buffer);

    /// `x[r] *= factor`. A factor of 0 zeroes `x`, even if it held NaN.
    fn scale(&mut self, x: &mut Self::Buffer, rows: usize, factor: f32);

    /// Logit soft-capping: `x[r] = limit · tanh(x[r] / limit)`.
    fn softcap(&mut self, x: &mut Self::Buffer, rows: usize, limit: f32);
}

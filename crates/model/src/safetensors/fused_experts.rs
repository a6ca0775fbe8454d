//! Fused expert tensors of gpt-oss, Qwen3-VL and Llama 4. One tensor holds all experts of a layer, in gpt-oss with gate
//! and up features interleaved. Unquantized tensors are transposed (`[experts, in, out]`). In MXFP4, each 32 values are
//! 16 bytes in `…_blocks` (two adjacent elements per byte) and one exponent in `…_scales`.

use std::ops::Range;

use distkv_compute::device::tensor::DType;
use distkv_compute::e2m1;
use safetensors::Dtype;

use super::repack::{FLOATS, Inputs, Repack, RepackPlan, TensorRef, Tensors};
use super::transposed;
use crate::config::ModelConfig;
use crate::naming::{ExpertTensors, Naming};
use crate::params::Location;
use crate::weights::{LayerParam, Param, par_fill_rows};
use distkv_error::model::Result;

const BLOCK: usize = 32;

/// One expert's parameter within a fused tensor.
#[derive(Clone, Debug)]
pub(super) struct ExpertSlice {
    expert: usize,
    /// Output features per expert in the fused tensor. The parameter consists of features `first`, `first + step`, ...
    outs: usize,
    first: usize,
    step: usize,
    rows: usize,
    ins: usize,
    values: TensorRef,
    /// The exponents of the block scales; present only for MXFP4.
    exponents: Option<TensorRef>,
}

/// Returns the name and shape of the unquantized fused tensor (gpt-oss, Gemma 4) if `param` is its first parameter,
/// `Some(None)` for its other parameters, and `None` if `param` is not in such a tensor.
pub fn fused_tensor(naming: Naming, config: &ModelConfig, param: Param) -> Option<Option<(String, Vec<usize>)>> {
    use LayerParam as P;
    let Param::Layer(layer, param) = param else { return None };
    let (prefix, [gate_up, down], transposed) = match naming.experts {
        ExpertTensors::Transposed(module) => (module, ["gate_up_proj", "down_proj"], true),
        ExpertTensors::Interleaved => ("mlp.experts", ["gate_up_proj", "down_proj"], true),
        ExpertTensors::Stacked(module, names) => (module, names, false),
        ExpertTensors::Separate(..) | ExpertTensors::Paired(_) => return None,
    };
    let mixture = config.experts(layer)?;
    let experts = mixture.experts;
    let ffn = mixture.ffn;
    let hidden = config.hidden;
    let (name, shape) = match param {
        P::ExpertGate(0) if !transposed => (gate_up, vec![experts, 2 * ffn, hidden]),
        P::ExpertDown(0) if !transposed => (down, vec![experts, hidden, ffn]),
        P::ExpertGate(0) => (gate_up, vec![experts, hidden, 2 * ffn]),
        P::ExpertDown(0) => (down, vec![experts, ffn, hidden]),
        P::ExpertGateBias(0) => ("gate_up_proj_bias", vec![experts, 2 * ffn]),
        P::ExpertDownBias(0) => ("down_proj_bias", vec![experts, hidden]),
        P::ExpertGate(_) | P::ExpertUp(_) | P::ExpertDown(_) => return Some(None),
        P::ExpertGateBias(_) | P::ExpertUpBias(_) | P::ExpertDownBias(_) => return Some(None),
        _ => return None,
    };
    Some(Some((super::names::in_layer(config, layer, format!("model.layers.{layer}.{prefix}.{name}")), shape)))
}

pub(super) fn find(
    tensors: &Tensors<'_>,
    layout: ExpertTensors,
    config: &ModelConfig,
    (param, location): (Param, &Location),
    (rows, ins): (usize, usize),
) -> Result<Option<RepackPlan>> {
    use LayerParam as P;
    let Param::Layer(layer, param) = param else { return Ok(None) };
    let (expert, part, parts, bias) = match param {
        P::ExpertGate(e) => (e, 0, 2, false),
        P::ExpertUp(e) => (e, 1, 2, false),
        P::ExpertDown(e) => (e, 0, 1, false),
        P::ExpertGateBias(e) => (e, 0, 2, true),
        P::ExpertUpBias(e) => (e, 1, 2, true),
        P::ExpertDownBias(e) => (e, 0, 1, true),
        _ => return Ok(None),
    };
    let experts = config.experts(layer).map_or(0, |mixture| mixture.experts);
    let name = |end: &str| format!("{}{end}", location.tensor);
    // Treat a bias as a matrix with one column.
    let (rows, ins) = if bias { (ins, 1) } else { (rows, ins) };
    let outs = rows * parts;
    let (first, step) = if layout == ExpertTensors::Interleaved { (part, parts) } else { (part * rows, 1) };
    let (values, exponents, used) = if bias {
        (tensors.required(&name(""), &FLOATS, &[experts, outs])?, None, vec![name("")])
    } else if let Some(values) = tensors.optional(&name(""), &FLOATS, &[experts, ins, outs])? {
        (values, None, vec![name("")])
    } else {
        let blocks = ins / BLOCK;
        let values = tensors.required(&name("_blocks"), &[Dtype::U8], &[experts, outs, blocks, 16])?;
        let exponents = tensors.required(&name("_scales"), &[Dtype::U8], &[experts, outs, blocks])?;
        (values, Some(exponents), vec![name("_blocks"), name("_scales")])
    };
    let expert = expert as usize;
    let slice = ExpertSlice { expert, outs, first, step, rows, ins, values, exponents };
    // The parameter has no contiguous byte range. Assign it an equal share of the expert's bytes.
    let expert_len = values.len / experts;
    let len = values.len / experts / parts;
    let start = expert * expert_len + part * len;
    let shape = if bias { (1, rows) } else { (rows, ins) };
    let (file, extent) = values.extent(slice.dtype(), shape, start..start + len);
    Ok(Some(RepackPlan { repack: Repack::FusedExpert(slice), file, extent, used }))
}

impl ExpertSlice {
    fn dtype(&self) -> DType {
        match self.exponents {
            Some(_) => DType::Mxfp4,
            None if self.values.dtype == Dtype::BF16 => DType::Bf16,
            None if self.values.dtype == Dtype::F16 => DType::F16,
            None => DType::F32,
        }
    }

    /// The feature of the fused tensor that is the parameter's `row`.
    fn feature(&self, row: usize) -> usize {
        self.first + row * self.step
    }

    /// Repacks `rows` of the parameter's `total` rows.
    pub fn repack(&self, inputs: &Inputs<'_>, total: usize, rows: Range<usize>) -> (DType, Vec<u8>) {
        let values = self.values.data(inputs);
        let dtype = self.dtype();
        // A bias is one row of the parameter.
        let rows = rows.start * (self.rows / total)..rows.end * (self.rows / total);
        let Some(exponents) = self.exponents.map(|exponents| exponents.data(inputs)) else {
            let size = self.values.dtype.bitsize() / 8;
            let own = &values.bytes[self.expert * self.ins * self.outs * size..][..self.ins * self.outs * size];
            return (dtype, transposed::columns(own, size, self.outs, |at| self.feature(rows.start + at), rows.len()));
        };
        let blocks = self.ins / BLOCK;
        let bytes = par_fill_rows(rows.len(), blocks * dtype.block_bytes(), &|row, bytes| {
            let first = (self.expert * self.outs + self.feature(rows.start + row)) * blocks;
            e2m1::fill_mxfp4(&values.bytes[first * e2m1::BLOCK_BYTES..], &exponents.bytes[first..], bytes);
        });
        (dtype, bytes)
    }
}

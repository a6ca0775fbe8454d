//! INT4 weights from GPTQ, AWQ and llm-compressor: 4-bit quantized values ("codes"), with a scale and a zero point per
//! group of input features. A weight is `(code − zero) · scale`.
//!
//! | | codes, eight per i32 | scales | zero points |
//! |---|---|---|---|
//! | GPTQ | `qweight [in / 8, out]` | `scales [groups, out]` | `qzeros [groups, out / 8]`, minus 1 except in v2 |
//! | AWQ | `qweight [in, out / 8]`, interleaved | `scales [groups, out]` | `qzeros [groups, out / 8]`, interleaved |
//! | compressed-tensors | `weight_packed [out, in / 8]` | `weight_scale [out, groups]` | `weight_zero_point [out / 8, groups]`, or 8 |
//!
//! They are repacked to Q4_1 blocks with the minimum `−zero · scale`, rounded to f16 (exact if the zero point is 8).
//! Weights with activation reordering (`g_idx`) are dequantized to f16 instead.

use std::array::from_fn;
use std::ops::Range;

use distkv_compute::device::tensor::DType;
use half::f16;
use rayon::prelude::*;
use safetensors::Dtype;

use super::repack::{Inputs, Repack, RepackPlan, TensorData, TensorRef, Tensors};
use crate::naming::Packing;
use crate::params::Location;
use crate::weights::par_fill_rows;
use distkv_error::model::{ModelError, Result};

/// Elements per Q4_1 block.
const BLOCK: usize = 32;
/// Output features that are repacked together, so that each cache line of a transposed tensor is read once.
const BAND: usize = 128;
/// The nibble in which AWQ stores each of eight consecutive output features.
const AWQ_ORDER: [usize; 8] = [0, 4, 1, 5, 2, 6, 3, 7];
const FLOATS: [Dtype; 3] = [Dtype::F16, Dtype::BF16, Dtype::F32];

/// The source tensors of an INT4 parameter.
#[derive(Clone, Debug)]
pub(super) struct Int4Weight {
    packing: Packing,
    /// The parameter's first output feature in the tensor. The tensor has `outs` of them.
    first: usize,
    outs: usize,
    ins: usize,
    groups: usize,
    codes: TensorRef,
    scales: TensorRef,
    zeros: Option<TensorRef>,
    /// `g_idx`: the quantization group of each input feature, for GPTQ's activation reordering.
    order: Option<TensorRef>,
}

pub(super) fn find(
    tensors: &Tensors<'_>,
    packing: Packing,
    location: &Location,
    (rows, ins): (usize, usize),
) -> Result<Option<RepackPlan>> {
    let base = location.tensor.trim_end_matches("weight");
    let name = |part: &str| format!("{base}{part}");
    let names = match packing {
        Packing::None => return Ok(None),
        Packing::Compressed => ["weight_packed", "weight_scale", "weight_zero_point", "weight_g_idx"],
        _ => ["qweight", "scales", "qzeros", "g_idx"],
    };
    let [codes, scales, zeros, order] = names.map(name);
    let Some(file) = tensors.found.get(&codes).map(|tensor| tensors.files[tensor.file].0) else { return Ok(None) };
    let outs = location.rows;
    let error = |problem: String| Err(ModelError::tensor(file, codes.clone(), problem));
    if !ins.is_multiple_of(BLOCK) || !outs.is_multiple_of(8) {
        return error(format!("shape [{outs}, {ins}]: INT4 needs multiples of 8 output and {BLOCK} input features"));
    }
    let by_out = packing == Packing::Compressed;
    let shape = match packing {
        Packing::Awq => [ins, outs / 8],
        Packing::Compressed => [outs, ins / 8],
        _ => [ins / 8, outs],
    };
    let code_ref = tensors.required(&codes, &[Dtype::I32], &shape)?;
    // The number of quantization groups is known only from the shape of the scales.
    let groups = tensors.found.get(&scales).and_then(|t| t.shape.get(usize::from(by_out)).copied()).unwrap_or(1);
    if !(1..=ins / BLOCK).contains(&groups) || !ins.is_multiple_of(groups * BLOCK) {
        return error(format!(
            "found {groups} scales for {ins} input features; the group size must be a multiple of {BLOCK}"
        ));
    }
    let scale_ref = tensors.required(&scales, &FLOATS, &if by_out { [outs, groups] } else { [groups, outs] })?;
    let zero_shape = if by_out { [outs / 8, groups] } else { [groups, outs / 8] };
    let zero_ref = tensors.optional(&zeros, &[Dtype::I32], &zero_shape)?;
    let order_ref = tensors.optional(&order, &[Dtype::I32], &[ins])?;
    let len = code_ref.len / outs;
    let (file, extent) = code_ref.extent(DType::Int4, (rows, ins), location.first * len..(location.first + rows) * len);
    let weight = Int4Weight {
        packing,
        first: location.first,
        outs,
        ins,
        groups,
        codes: code_ref,
        scales: scale_ref,
        zeros: zero_ref,
        order: order_ref,
    };
    let used = vec![codes, scales, zeros, order, name("weight_shape")];
    Ok(Some(RepackPlan { repack: Repack::Int4(weight), file, extent, used }))
}

/// Extracts the 4-bit value `index` (0 to 7) from a packed 32-bit word.
fn nibble(word: u32, index: usize) -> u8 {
    (word >> (4 * index) & 15) as u8
}

/// Transposes 8 × 8 nibbles: nibble `j` of word `i` becomes nibble `i` of word `j`.
fn transpose(mut words: [u32; 8]) -> [u32; 8] {
    for (step, mask) in [(4, 0x0000_ffff), (2, 0x00ff_00ff), (1, 0x0f0f_0f0f)] {
        for i in (0..8).filter(|i| i & step == 0) {
            let swapped = (words[i] >> (4 * step) ^ words[i + step]) & mask;
            (words[i], words[i + step]) = (words[i] ^ swapped << (4 * step), words[i + step] ^ swapped);
        }
    }
    words
}

/// Moves each nibble of `word` to a byte of its own.
fn spread(word: u32) -> u64 {
    let steps = [(16, 0x0000_ffff_0000_ffff), (8, 0x00ff_00ff_00ff_00ff), (4, 0x0f0f_0f0f_0f0f_0f0f)];
    steps.into_iter().fold(word.into(), |bits: u64, (shift, mask)| (bits | bits << shift) & mask)
}

impl Int4Weight {
    /// The codes of input features `8 * index..` of the eight output features from `8 * octet`, one word each.
    fn words(&self, codes: &TensorData<'_>, octet: usize, index: usize) -> [u32; 8] {
        match self.packing {
            Packing::Awq => {
                let words = transpose(from_fn(|i| codes.word((8 * index + i) * (self.outs / 8) + octet)));
                AWQ_ORDER.map(|at| words[at])
            }
            Packing::Compressed => from_fn(|i| codes.word((8 * octet + i) * (self.ins / 8) + index)),
            _ => from_fn(|i| codes.word(index * self.outs + 8 * octet + i)),
        }
    }

    /// The Q4_1 blocks of `rows`, whose scale and minimum are `terms(output feature, quantization group)`.
    fn blocks(
        &self,
        codes: &TensorData<'_>,
        rows: Range<usize>,
        terms: &(impl Fn(usize, usize) -> [f16; 2] + Sync),
    ) -> Vec<u8> {
        const BYTES: usize = DType::Q4_1.block_bytes();
        let per_row = self.ins / BLOCK;
        let per_group = self.ins / self.groups / BLOCK;
        let mut bytes = vec![0; rows.len() * per_row * BYTES];
        bytes.as_chunks_mut::<BYTES>().0.par_chunks_mut(BAND * per_row).enumerate().for_each(|(band, blocks)| {
            let first = self.first + rows.start + band * BAND;
            let outs = first..first + blocks.len() / per_row;
            let mut band_terms = [[f16::ZERO; 2]; BAND];
            for block in 0..per_row {
                if block.is_multiple_of(per_group) {
                    outs.clone().for_each(|out| band_terms[out - first] = terms(out, block / per_group));
                }
                for octet in outs.start / 8..outs.end.div_ceil(8) {
                    let words: [_; 4] = from_fn(|i| self.words(codes, octet, 4 * block + i));
                    for out in outs.start.max(8 * octet)..outs.end.min(8 * octet + 8) {
                        let to = &mut blocks[(out - first) * per_row + block];
                        // The low nibbles hold the block's first 16 codes, and the high nibbles the rest.
                        let [a, b, c, d] = words.map(|words| spread(words[out % 8]));
                        to[..4].copy_from_slice(band_terms[out - first].map(f16::to_le_bytes).as_flattened());
                        to[4..].copy_from_slice([a | c << 4, b | d << 4].map(u64::to_le_bytes).as_flattened());
                    }
                }
            }
        });
        bytes
    }

    pub fn repack(&self, inputs: &Inputs<'_>, rows: Range<usize>) -> (DType, Vec<u8>) {
        let outs = self.outs;
        let groups = self.groups;
        let size = self.ins / self.groups;
        let codes = self.codes.data(inputs);
        let scales = self.scales.data(inputs);
        let zeros = self.zeros.map(|zeros| zeros.data(inputs));
        let code = |out: usize, i: usize| match self.packing {
            Packing::Awq => nibble(codes.word(i * (outs / 8) + out / 8), AWQ_ORDER[out % 8]),
            Packing::Compressed => nibble(codes.word(out * (self.ins / 8) + i / 8), i % 8),
            _ => nibble(codes.word(i / 8 * outs + out), i % 8),
        };
        let zero = |out: usize, group: usize| match (self.packing, &zeros) {
            (_, None) => 8,
            (Packing::Awq, Some(zeros)) => nibble(zeros.word(group * (outs / 8) + out / 8), AWQ_ORDER[out % 8]),
            (Packing::Compressed, Some(zeros)) => nibble(zeros.word(out / 8 * groups + group), out % 8),
            (packing, Some(zeros)) => {
                let stored = nibble(zeros.word(group * (outs / 8) + out / 8), out % 8);
                (stored + u8::from(packing == Packing::Gptq)) & 15
            }
        };
        let scale = |out: usize, group: usize| match self.packing {
            Packing::Compressed => scales.float(out * groups + group),
            _ => scales.float(group * outs + out),
        };
        let order = self.order.map(|order| order.data(inputs));
        let order = order.filter(|order| (0..self.ins).any(|i| order.word(i) as usize != i / size));
        if let Some(order) = order {
            // With `g_idx`, adjacent input features have different scales, which Q4_1 cannot express: dequantize to
            // f16.
            let bytes = par_fill_rows(rows.len(), 2 * self.ins, &|row, bytes| {
                let out = self.first + rows.start + row;
                for (i, value) in bytes.as_chunks_mut::<2>().0.iter_mut().enumerate() {
                    let group = (order.word(i) as usize).min(groups - 1);
                    let code = f32::from(code(out, i)) - f32::from(zero(out, group));
                    *value = f16::from_f32(code * scale(out, group)).to_le_bytes();
                }
            });
            return (DType::F16, bytes);
        }
        let bytes = self.blocks(&codes, rows, &|out, group| {
            let scale = scale(out, group);
            [scale, -f32::from(zero(out, group)) * scale].map(f16::from_f32)
        });
        (DType::Q4_1, bytes)
    }
}

//! Repacks quantized tensors on the CPU into the layouts of `cuda/gemm/quantized.cuh` and `cuda/moe/quantized.cuh`.

use distkv_compute::device::cpu::affine::{self, CodeFormat, RUN, Terms};
use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_compute::e4m3;
use half::f16;
use rayon::prelude::*;

use crate::buffer::{ExpertFormat, Fp8Scaling};
use crate::element::Element;

/// Input features per chunk; rows are padded to whole chunks.
pub const CHUNK: usize = 128;
/// Input features that one thread of an MoE kernel dequantizes with one scale.
pub const STRIP: usize = 32;
/// Output features whose scales TMA loads together.
pub const FEATURES: usize = 16;
/// Bytes before the scales of an NVFP4 expert's output feature.
const NVFP4_HEADER: usize = 16;
/// Scales and offsets are normalized to at most this (f16's limit is 65504), so that small ones keep their precision.
const LARGEST: f32 = 16384.0;

/// A repacked matrix in host memory, laid out as in `cuda/gemm/quantized.cuh`.
pub struct Repacked {
    pub codes: Vec<u32>,
    pub scales: Vec<u32>,
    pub unit: f32,
    pub form: CodeFormat,
}

/// The format and padded size of a repacked matrix.
#[derive(Clone, Copy)]
pub struct Packing {
    pub form: CodeFormat,
    /// Use the MoE layout.
    expert: bool,
    chunks: usize,
    /// The multiplier of a matrix's E4M3 scales.
    nvfp4_unit: Option<f32>,
}

impl Packing {
    /// The packing that can represent each of the stacked tensors; `None` if one is not quantized.
    pub fn of(parts: &[RawTensor<'_>], expert: bool) -> Option<Self> {
        let forms = parts.iter().map(|part| affine::code_format(part.dtype));
        let mut form = forms.reduce(|a, b| Some(common_format(a?, b?)))??;
        let mut nvfp4_unit = None;
        if form.is_fp4 && !expert {
            // TMA loads the scales of a matrix's second half from a multiple of 16 bytes.
            form.is_fp4 = parts.iter().map(|part| part.rows).sum::<usize>().is_multiple_of(8);
            if form.is_fp4 && form.shared == RUN {
                let mut units = parts.iter().map(|part| half_multiplier(part.bytes));
                nvfp4_unit = units.next().filter(|first| first.is_normal() && units.all(|other| other == *first));
                form.is_fp4 = nvfp4_unit.is_some();
            }
        }
        Some(Self { form, expert, chunks: parts[0].cols.div_ceil(CHUNK), nvfp4_unit })
    }

    /// The divisor of a matrix's scales and offsets, given the `largest` offset or range; `None` if that is not finite.
    /// Except for NVFP4, it is the power of two that makes them and the weights fit f16.
    pub fn unit(&self, largest: f32) -> Option<f32> {
        let power = if largest > 0.0 { (largest / LARGEST).log2().ceil().exp2() } else { 1.0 };
        largest.is_finite().then_some(self.nvfp4_unit.unwrap_or(power))
    }

    /// Number of u32 that hold the quantized weights of a whole matrix. TMA loads 256 4-bit weights at once, even at
    /// the end of the last row, so this includes 128 weights of padding.
    pub fn matrix_words(&self, outs: usize) -> usize {
        outs * self.words() + CHUNK / 8
    }

    /// The lookup table of `dtype`, if its entries must be stored in place of the indices.
    pub fn expanded_table(&self, dtype: DType) -> Option<[u8; 16]> {
        affine::code_format(dtype).and_then(|own| own.table).filter(|_| self.form.table.is_none())
    }

    /// Number of u32 that hold one output feature's quantized weights.
    pub fn words(&self) -> usize {
        self.chunks * self.form.bits as usize / 4 * CHUNK / 8
    }

    /// Quantization groups per output feature.
    pub fn groups(&self) -> usize {
        self.chunks * CHUNK / self.form.shared
    }

    /// Bytes of scales and offsets per output feature.
    pub fn scale_bytes(&self) -> usize {
        self.form.scale_bytes(self.chunks * CHUNK)
    }

    /// Number of u32 from one output feature to the next. An expert's include the scales.
    pub fn feature_words(&self) -> usize {
        let header = if self.form.is_fp4 && self.form.shared == RUN { NVFP4_HEADER } else { 0 };
        self.words() + if self.expert { (header + self.scale_bytes()).next_multiple_of(16) / 4 } else { 0 }
    }
}

/// Half of the multiplier of the NVFP4 tensor that begins with `bytes`, since the kernels double FP4 values.
fn half_multiplier(bytes: &[u8]) -> f32 {
    bytes.first_chunk().map_or(1.0, |multiplier| f32::from_le_bytes(*multiplier)) / 2.0
}

/// The size of an expert's packed matrix, whose tensors have `outs` rows and are all FP8 or all quantized.
pub fn expert_bytes(outs: usize, parts: &[RawTensor<'_>]) -> usize {
    let words = match Packing::of(parts, true) {
        Some(packing) => packing.feature_words(),
        None => fp8_feature_words(parts[0].cols, fp8_scaling(parts)),
    };
    4 * outs * words
}

/// About the size of a matrix on a GPU that has all features. Only the type, the shape and the scales' blocks are read.
pub fn matrix_bytes(tensor: RawTensor<'_>, is_expert: bool) -> usize {
    let tensor = RawTensor { dtype: if tensor.dtype == DType::Int4 { DType::Q4_1 } else { tensor.dtype }, ..tensor };
    match (tensor.dtype, affine::code_format(tensor.dtype)) {
        (DType::F8E4m3, _) if !is_expert => tensor.rows * tensor.cols,
        (_, Some(form)) if !is_expert => {
            let padded = tensor.cols.next_multiple_of(CHUNK);
            tensor.rows * (padded * form.bits as usize / 8 + form.scale_bytes(padded))
        }
        (DType::F8E4m3, _) | (_, Some(_)) => expert_bytes(tensor.rows, &[tensor]),
        _ => 2 * tensor.rows * tensor.cols,
    }
}

/// Packs an expert's stacked tensors as one matrix; `None` if a scale or offset is not finite in the compute dtype.
pub fn pack_expert(parts: &[RawTensor<'_>], element: Element) -> Option<(Vec<u32>, ExpertFormat)> {
    if parts.iter().all(is_fp8_expert) {
        let scaling = fp8_scaling(parts);
        return Some((pack_fp8_expert(parts, scaling, element)?, ExpertFormat::Fp8(scaling)));
    }
    let (packing, codes, terms) = pack_parts(parts, true)?;
    let mut words = Vec::with_capacity(codes.len() + terms.len());
    let mut all_finite = true;
    let infinite = element.downcast(f32::INFINITY);
    let mut downcast = |x: f32| {
        let bits = element.downcast(x);
        all_finite &= bits & infinite != infinite;
        u32::from(bits)
    };
    if packing.form.is_fp4 {
        // An offset exceeds every weight of its group.
        terms.iter().for_each(|terms| _ = downcast(terms.offset));
        return all_finite.then(|| (pack_fp4_expert(parts, &packing, &codes), ExpertFormat::Codes(packing.form)));
    }
    let chunks = codes.chunks_exact(CHUNK * packing.form.bits as usize / 32);
    for (codes, terms) in chunks.zip(terms.chunks_exact(CHUNK / packing.form.shared)) {
        words.extend_from_slice(codes);
        words.extend(terms.iter().map(|terms| downcast(terms.scale) | downcast(terms.offset) << 16));
    }
    all_finite.then_some((words, ExpertFormat::Codes(packing.form)))
}

/// Follows each output feature's `codes` with the scales of its blocks.
fn pack_fp4_expert(parts: &[RawTensor<'_>], packing: &Packing, codes: &[u32]) -> Vec<u32> {
    let size = parts[0].dtype.block_bytes();
    let rows: Vec<_> = parts.iter().flat_map(|part| part.bytes.chunks_exact(part.cols / STRIP * size)).collect();
    let mut words = vec![0; rows.len() * packing.feature_words()];
    let features = (words.par_chunks_mut(packing.feature_words()), codes.par_chunks(packing.words()), rows);
    features.into_par_iter().for_each(|(to, codes, row)| {
        to[..codes.len()].copy_from_slice(codes);
        let scales: &mut [u8] = bytemuck::cast_slice_mut(&mut to[codes.len()..]);
        let blocks = row.chunks(size);
        if packing.form.shared == RUN {
            scales[..4].copy_from_slice(&half_multiplier(row).to_le_bytes());
            scales[NVFP4_HEADER..].chunks_mut(2).zip(blocks).for_each(|(to, block)| to.copy_from_slice(&block[4..6]));
        } else {
            scales.iter_mut().zip(blocks).for_each(|(to, block)| *to = block[0]);
        }
    });
    words
}

/// True if `part` is FP8, its rows are whole strips, and no strip spans two scales.
pub fn is_fp8_expert(part: &RawTensor<'_>) -> bool {
    let whole_strips = |block: usize| block.is_multiple_of(STRIP) || block >= part.cols;
    part.dtype == DType::F8E4m3
        && part.cols.is_multiple_of(STRIP)
        && part.scales.is_some_and(|scales| whole_strips(scales.block.1))
}

/// The largest group of weights within which no scale of the stacked tensors changes.
fn fp8_scaling(parts: &[RawTensor<'_>]) -> Fp8Scaling {
    let spans = |block: usize, all: usize| block.is_multiple_of(CHUNK) || block >= all;
    let all = |test: &dyn Fn(&RawTensor<'_>, (usize, usize)) -> bool| {
        parts.iter().all(|part| part.scales.is_some_and(|scales| test(part, scales.block)))
    };
    if !all(&|part, (_, cols)| spans(cols, part.cols)) {
        Fp8Scaling::Strip
    } else if all(&|part, (rows, _)| part.rows.is_multiple_of(CHUNK) && spans(rows, part.rows)) {
        Fp8Scaling::Block
    } else {
        Fp8Scaling::Chunk
    }
}

/// Input features per stored scale.
fn fp8_group(scaling: Fp8Scaling) -> usize {
    if scaling == Fp8Scaling::Strip { STRIP } else { CHUNK }
}

/// Number of u32 that hold one output feature's FP8 weights and scales.
fn fp8_feature_words(ins: usize, scaling: Fp8Scaling) -> usize {
    let padded = ins.next_multiple_of(CHUNK);
    padded / 4 + (padded / fp8_group(scaling)).next_multiple_of(4)
}

fn pack_fp8_expert(parts: &[RawTensor<'_>], scaling: Fp8Scaling, element: Element) -> Option<Vec<u32>> {
    const PLANE: usize = CHUNK / 8;
    let ins = parts[0].cols;
    let group = fp8_group(scaling);
    let row_words = fp8_feature_words(ins, scaling);
    let mut words = vec![0; parts.iter().map(|part| part.rows).sum::<usize>() * row_words];
    let mut rest = &mut words[..];
    for part in parts {
        let scales = part.scales?;
        // 448 is the largest FP8 value.
        if !scales.values.iter().all(|scale| element.upcast(element.downcast(scale * 448.0)).is_finite()) {
            return None;
        }
        let own = rest.split_off_mut(..part.rows * row_words)?;
        own.par_chunks_mut(row_words).zip(part.bytes.par_chunks(part.cols)).enumerate().for_each(
            |(row, (to, from))| {
                let (codes, stored) = to.split_at_mut(ins.next_multiple_of(CHUNK) / 4);
                for (chunk, bytes) in codes.chunks_mut(2 * PLANE).zip(from.chunks(CHUNK)) {
                    for (i, four) in bytes.as_chunks::<4>().0.iter().enumerate() {
                        chunk[i % 2 * PLANE + i / 2] = u32::from_le_bytes(*four);
                    }
                }
                for (stored, first) in stored.iter_mut().zip((0..ins).step_by(group)) {
                    let scale = scales.row(row, ins)[first / scales.block.1];
                    let rounded = element.downcast(scale);
                    let error = element.downcast(scale - element.upcast(rounded));
                    *stored = u32::from(rounded) | u32::from(error) << 16;
                }
            },
        );
    }
    Some(words)
}

/// The quantized weights, scales and offsets of all tensors, concatenated, in a format that can represent each.
fn pack_parts(parts: &[RawTensor<'_>], expert: bool) -> Option<(Packing, Vec<u32>, Vec<Terms>)> {
    let packing = Packing::of(parts, expert)?;
    let outs = parts.iter().map(|part| part.rows).sum::<usize>();
    let mut codes = vec![0; packing.matrix_words(outs)];
    let mut terms = vec![Terms::default(); outs * packing.groups()];
    let mut first = 0;
    for part in parts {
        let end = first + part.rows;
        let codes = &mut codes[first * packing.words()..end * packing.words()];
        pack_rows(part, &packing, codes, &mut terms[first * packing.groups()..end * packing.groups()]);
        first = end;
    }
    Some((packing, codes, terms))
}

/// Packs stacked tensors as one non-expert matrix; `None` if a scale or offset is not finite.
pub fn pack_matrix(parts: &[RawTensor<'_>]) -> Option<Repacked> {
    let (packing, codes, terms) = pack_parts(parts, false)?;
    let form = packing.form;
    let outs = parts.iter().map(|part| part.rows).sum::<usize>();
    let unit = packing.unit(largest(&terms, form)?)?;
    let groups = CHUNK / form.shared;
    let bytes = form.scale_bytes(CHUNK);
    let pitch = outs.next_multiple_of(FEATURES);
    let mut scales = vec![0; packing.chunks * pitch * bytes / 4];
    scales.par_chunks_exact_mut(pitch * bytes / 4).enumerate().for_each(|(chunk, scales)| {
        let features = bytemuck::cast_slice_mut::<u32, u8>(scales).chunks_exact_mut(bytes);
        for (scales, terms) in features.zip(terms.chunks_exact(packing.groups())) {
            for (to, terms) in scales.chunks_exact_mut(bytes / groups).zip(&terms[chunk * groups..]) {
                to.copy_from_slice(&pack_terms(terms, unit, form).to_le_bytes()[..bytes / groups]);
            }
        }
    });
    Some(Repacked { codes, scales, unit, form })
}

/// A quantization format that can represent both `a` and `b`.
fn common_format(a: CodeFormat, b: CodeFormat) -> CodeFormat {
    let shared = a.shared.min(b.shared);
    match (a.table, b.table) {
        _ if (a.bits, a.table) == (b.bits, b.table) => CodeFormat { shared, is_fp4: a.is_fp4 && a == b, ..a },
        // Lookup table entries are bytes, so 8-bit quantized weights can hold them directly.
        _ => CodeFormat { bits: 8, shared, table: None, is_fp4: false },
    }
}

/// The largest offset or range of a quantization group; `None` if a scale or offset is not finite.
fn largest(terms: &[Terms], form: CodeFormat) -> Option<f32> {
    let max_code = if form.bits == 4 && form.table.is_none() { 15.0 } else { 255.0 };
    let largest = terms.iter().fold(0.0f32, |largest, t| largest.max(t.scale.abs() * max_code).max(t.offset.abs()));
    terms.iter().all(|t| t.scale.is_finite() && t.offset.is_finite()).then_some(largest)
}

/// A quantization scale and its offset as two f16, or the byte of an FP4 scale.
fn pack_terms(terms: &Terms, unit: f32, form: CodeFormat) -> u32 {
    let half = |x: f32| u32::from(f16::from_f32(x / unit).to_bits());
    match (form.is_fp4, form.shared) {
        (true, RUN) => e4m3::from_f32(terms.scale / unit).into(),
        (true, _) => (terms.scale / unit).to_bits() >> 23,
        _ => half(terms.scale) | half(terms.offset) << 16,
    }
}

/// Packs a tensor's rows on all cores.
fn pack_rows(part: &RawTensor<'_>, packing: &Packing, codes: &mut [u32], terms: &mut [Terms]) {
    let row_bytes = part.dtype.bytes(part.cols).unwrap_or(0);
    (
        codes.par_chunks_mut(packing.words()),
        terms.par_chunks_mut(packing.groups()),
        part.bytes.par_chunks(row_bytes.max(1)),
    )
        .into_par_iter()
        .for_each(|(codes, terms, bytes)| pack_row(part.dtype, bytes, packing, codes, terms));
}

fn pack_row(dtype: DType, bytes: &[u8], packing: &Packing, words: &mut [u32], to: &mut [Terms]) {
    let len = dtype.block_len();
    let shared = packing.form.shared;
    let planes = packing.form.bits as usize / 4;
    let table = packing.expanded_table(dtype);
    let mut codes = [0u8; 256];
    let mut terms = [Terms::default(); 256 / RUN];
    for (block, bytes) in bytes.chunks_exact(dtype.block_bytes()).enumerate() {
        affine::read(dtype, bytes, &mut codes[..len], &mut terms[..len / RUN]);
        if let Some(table) = table {
            codes[..len].iter_mut().for_each(|code| *code = table[usize::from(*code & 15)]);
        }
        for i in (0..len).step_by(shared) {
            to[(block * len + i) / shared] = terms[i / RUN];
        }
        for (i, codes) in codes[..len].as_chunks::<32>().0.iter().enumerate() {
            let run = block * len / 32 + i;
            let chunk = run / 4;
            let step = run % 4;
            for plane in 0..planes {
                let words = &mut words[(chunk * planes + plane) * (CHUNK / 8)..][..CHUNK / 8];
                // One u32 holds four pairs of 4-bit weights; the pairs are `stride` elements apart.
                let word = |first: usize, stride: usize| {
                    let code = |i: usize| u32::from(codes[first + i] >> (4 * plane) & 15);
                    (0..4).fold(0, |word, pair| {
                        word | (code(pair * stride) | code(pair * stride + 1) << 16) << (4 * pair)
                    })
                };
                for i in 0..4 {
                    match packing.expert {
                        true => words[step * 4 + i] = word(8 * i, 2),
                        false => words[i * 4 + step] = word(2 * i, 8),
                    }
                }
            }
        }
    }
}

//! Quantised tensors become what `cuda/gemm/quantized.cuh` and `cuda/moe/quantized.cuh` read, on the host's cores.

use half::f16;
use rayon::prelude::*;

use crate::device::cpu::affine::{self, Form, RUN, Terms};
use crate::device::cuda::element::Element;
use crate::device::tensor::{DType, RawTensor};

/// Elements of a feature that lie together.
const CHUNK: usize = 128;
/// Features whose scales the copy engine brings together.
pub const FEATURES: usize = 16;
/// The largest scale or offset, of f16's 65504: what is much smaller keeps its digits.
const LARGEST: f32 = 16384.0;

/// What `cuda/gemm/quantized.cuh` says: codes, and scales with their offsets.
pub struct Host {
    pub codes: Vec<u32>,
    pub scales: Vec<u32>,
    pub unit: f32,
    pub form: Form,
}

/// How weights are packed.
#[derive(Clone, Copy)]
struct Lie {
    form: Form,
    /// They are an expert's.
    expert: bool,
    chunks: usize,
}

impl Lie {
    fn new(form: Form, expert: bool, cols: usize) -> Self {
        Self { form, expert, chunks: cols.div_ceil(CHUNK) }
    }

    /// Words of a feature's codes.
    fn words(&self) -> usize {
        self.chunks * self.form.bits as usize / 4 * CHUNK / 8
    }

    /// Its scales.
    fn groups(&self) -> usize {
        self.chunks * CHUNK / self.form.shared
    }
}

/// Packs the parts of an expert's matrix as one; `None` where a scale is no number, in the working precision.
pub fn pack_expert(parts: &[RawTensor<'_>], element: Element) -> Option<(Vec<u32>, Form)> {
    let (lie, codes, terms) = pack_parts(parts, true)?;
    let (mut words, mut are_numbers) = (Vec::with_capacity(codes.len() + terms.len()), true);
    let infinite = element.narrow(f32::INFINITY);
    let mut narrow = |x: f32| {
        let bits = element.narrow(x);
        are_numbers &= bits & infinite != infinite;
        u32::from(bits)
    };
    let chunks = codes.chunks_exact(CHUNK * lie.form.bits as usize / 32);
    for (codes, terms) in chunks.zip(terms.chunks_exact(CHUNK / lie.form.shared)) {
        words.extend_from_slice(codes);
        words.extend(terms.iter().map(|terms| narrow(terms.scale) | narrow(terms.offset) << 16));
    }
    are_numbers.then_some((words, lie.form))
}

/// Codes and terms of all features, one behind the other, in a form that all parts fit into.
fn pack_parts(parts: &[RawTensor<'_>], expert: bool) -> Option<(Lie, Vec<u32>, Vec<Terms>)> {
    let form = parts.iter().map(|part| affine::form(part.dtype)).reduce(|a, b| Some(common(a?, b?)))??;
    let lie = Lie::new(form, expert, parts[0].cols);
    let outs = parts.iter().map(|part| part.rows).sum::<usize>();
    // The copy engine brings two chunks of nibbles at once, also where a row's last has no other behind it.
    let mut codes = vec![0; outs * lie.words() + CHUNK / 8];
    let mut terms = vec![Terms::default(); outs * lie.groups()];
    let mut first = 0;
    for part in parts {
        let end = first + part.rows;
        let codes = &mut codes[first * lie.words()..end * lie.words()];
        pack_rows(part, &lie, codes, &mut terms[first * lie.groups()..end * lie.groups()]);
        first = end;
    }
    Some((lie, codes, terms))
}

/// Packs the parts of any other matrix as one; `None` where a scale is no number.
pub fn pack_matrix(parts: &[RawTensor<'_>]) -> Option<Host> {
    let (lie, codes, terms) = pack_parts(parts, false)?;
    let (form, outs) = (lie.form, parts.iter().map(|part| part.rows).sum::<usize>());
    let unit = unit(&terms, form)?;
    let groups = CHUNK / form.shared;
    let mut scales = vec![0; lie.chunks * outs.next_multiple_of(FEATURES) * groups];
    scales.par_chunks_exact_mut(outs.next_multiple_of(FEATURES) * groups).enumerate().for_each(|(chunk, scales)| {
        for (scales, terms) in scales.chunks_exact_mut(groups).zip(terms.chunks_exact(lie.groups())) {
            let terms = &terms[chunk * groups..][..groups];
            scales.iter_mut().zip(terms).for_each(|(to, terms)| *to = both(terms, unit));
        }
    });
    Some(Host { codes, scales, unit, form })
}

/// A form that both of them fit into.
fn common(a: Form, b: Form) -> Form {
    let shared = a.shared.min(b.shared);
    match (a.table, b.table) {
        _ if (a.bits, a.table) == (b.bits, b.table) => Form { shared, ..a },
        // What codes stand for is a byte, too.
        _ => Form { bits: 8, shared, table: None },
    }
}

/// What scales and offsets are divided by, for weights and them to fit into f16: a power of two, so that nothing
/// is rounded by it.
fn unit(terms: &[Terms], form: Form) -> Option<f32> {
    let most = if form.bits == 4 && form.table.is_none() { 15.0 } else { 255.0 };
    let largest = terms.iter().fold(0.0f32, |largest, t| largest.max(t.scale.abs() * most).max(t.offset.abs()));
    let numbers = terms.iter().all(|t| t.scale.is_finite() && t.offset.is_finite());
    numbers.then(|| if largest > 0.0 { (largest / LARGEST).log2().ceil().exp2() } else { 1.0 })
}

/// A scale and its offset, as f16.
fn both(terms: &Terms, unit: f32) -> u32 {
    let half = |x: f32| u32::from(f16::from_f32(x / unit).to_bits());
    half(terms.scale) | half(terms.offset) << 16
}

/// Packs a tensor's rows on all cores.
fn pack_rows(part: &RawTensor<'_>, lie: &Lie, codes: &mut [u32], terms: &mut [Terms]) {
    let row_bytes = part.dtype.bytes(part.cols).unwrap_or(0);
    (codes.par_chunks_mut(lie.words()), terms.par_chunks_mut(lie.groups()), part.bytes.par_chunks(row_bytes.max(1)))
        .into_par_iter()
        .for_each(|(codes, terms, bytes)| pack_row(part.dtype, bytes, lie, codes, terms));
}

fn pack_row(dtype: DType, bytes: &[u8], lie: &Lie, words: &mut [u32], to: &mut [Terms]) {
    let (len, shared, planes) = (dtype.block_len(), lie.form.shared, lie.form.bits as usize / 4);
    let table = affine::form(dtype).and_then(|own| own.table).filter(|_| lie.form.table.is_none());
    let (mut codes, mut terms) = ([0u8; 256], [Terms::default(); 256 / RUN]);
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
            let (chunk, step) = (run / 4, run % 4);
            for plane in 0..planes {
                let words = &mut words[(chunk * planes + plane) * (CHUNK / 8)..][..CHUNK / 8];
                // Four pairs of elements, so far apart.
                let word = |first: usize, apart: usize| {
                    let code = |i: usize| u32::from(codes[first + i] >> (4 * plane) & 15);
                    (0..4)
                        .fold(0, |word, pair| word | (code(pair * apart) | code(pair * apart + 1) << 16) << (4 * pair))
                };
                for i in 0..4 {
                    match lie.expert {
                        true => words[step * 4 + i] = word(8 * i, 2),
                        false => words[i * 4 + step] = word(2 * i, 8),
                    }
                }
            }
        }
    }
}

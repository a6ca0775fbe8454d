//! Layout of quantized weights in a panel (32 output features). One description covers all GGUF formats, and every
//! kernel is generated from it: `weight = scale · number + offset`, where the number is the stored integer of 2 to 8
//! bits (the *code*) or a table entry indexed by it.
//!
//! A *line* holds four bytes for each output feature of a panel. A *quad* is the codes of four consecutive input
//! features, one per byte, as int8 dot product instructions expect. A block of 32 input features stores its scales,
//! then its offsets, then eight quads in as many lines as a code has bits.

use half::{bf16, f16};

use super::affine::{self, RUN, Terms};
use super::codebooks;
use super::quant::half_at;
use super::simd::PANEL;
use crate::device::tensor::DType;

/// Input features per block.
pub(super) const BLOCK: usize = 32;
/// Sets of four consecutive input features (quads) per block.
pub(super) const QUADS: usize = BLOCK / 4;
/// Bytes per line of packed weights: four for each of a panel's 32 output features.
pub(super) const LINE: usize = 4 * PANEL;

/// Storage type of scales and offsets.
#[derive(Clone, Copy)]
pub(super) enum Scales {
    F16,
    Bf16,
    F32,
    /// An i8, multiplied by this constant and by an f16 super-block scale stored before every eight blocks.
    Bytes(f32),
}

/// How a stored quantized weight maps to its unscaled value.
#[derive(Clone, Copy)]
pub(super) enum Numbers {
    /// The stored integer minus this zero point, a power of two.
    ZeroPoint(u8),
    /// The stored integer itself. Only these layouts store offsets.
    Offset,
    /// A table entry indexed by the stored integer.
    Table([i8; 16]),
}

/// A bit field that holds some bits of a quantized weight, in each byte of the block's `line`-th [`LINE`] bytes.
#[derive(Clone, Copy)]
pub(super) struct Piece {
    pub line: usize,
    /// Lowest bit of the field in the packed byte (`from`) and in the quantized weight (`to`).
    pub from: u32,
    pub to: u32,
    /// Mask of the field in the quantized weight; 0 if the field is unused.
    pub mask: u8,
}

/// Packed layout of one quantization format.
#[derive(Clone, Copy)]
pub(super) struct Layout {
    pub bits: usize,
    /// Input features that share a scale: a whole or half block.
    pub run: usize,
    pub scales: Scales,
    pub numbers: Numbers,
}

/// A [`Layout`] that kernels are compiled for.
pub(super) trait Quantized {
    const LAYOUT: Layout;
}

macro_rules! layouts {
    ($($name:ident: $bits:expr, $run:expr, $scales:expr, $numbers:expr;)*) => {$(
        pub(super) struct $name;

        impl Quantized for $name {
            const LAYOUT: Layout = Layout { bits: $bits, run: $run, scales: $scales, numbers: $numbers };
        }
    )*};
}

layouts! {
    Q8_0: 8, 32, Scales::F16, Numbers::ZeroPoint(128);
    Q5_0: 5, 32, Scales::F16, Numbers::ZeroPoint(16);
    Q5_1: 5, 32, Scales::F16, Numbers::Offset;
    Q4_0: 4, 32, Scales::F16, Numbers::ZeroPoint(8);
    Q4_1: 4, 32, Scales::F16, Numbers::Offset;
    Ternary: 2, 32, Scales::F16, Numbers::ZeroPoint(1);
    Q6K: 6, 16, Scales::Bytes(1.0), Numbers::ZeroPoint(32);
    Q5K: 5, 32, Scales::Bytes(1.0), Numbers::Offset;
    Q4K: 4, 32, Scales::Bytes(1.0), Numbers::Offset;
    Q3K: 3, 16, Scales::Bytes(1.0), Numbers::ZeroPoint(4);
    Q2K: 2, 16, Scales::Bytes(1.0), Numbers::Offset;
    Mxfp4: 4, 32, Scales::Bf16, table(&super::quant::MXFP4, 2.0, 4);
    Nvfp4: 4, 16, Scales::F32, table(&super::quant::MXFP4, 2.0, 4);
    Iq4Nl: 4, 32, Scales::F16, table(&super::quant::IQ4, 1.0, 4);
    Iq4Xs: 4, 32, Scales::Bytes(1.0), table(&super::quant::IQ4, 1.0, 4);
    Iq3S: 4, 32, Scales::Bytes(1.0), table(&codebooks::IQ3_S, 1.0, 4);
    Iq3Xxs: 4, 32, Scales::Bytes(0.25), table(&codebooks::IQ3_XXS, 1.0, 4);
    Iq2: 3, 16, Scales::Bytes(0.125), table(&codebooks::IQ2, 1.0, 3);
    Iq1: 3, 16, Scales::Bytes(0.125), table(&codebooks::IQ1, 1.0, 3);
}

/// Lookup table for `bits`-bit weights: `values` times `factor`. [`affine::read`] divides the scale by `factor`.
const fn table(values: &[f32; 16], factor: f32, bits: usize) -> Numbers {
    let mut numbers = [0; 16];
    let mut index = 0;
    while index < 16 {
        if values[index] != 0.0 {
            let code = if bits == 3 { to_3_bits(index as u8) as usize } else { index };
            assert!(numbers[code] == 0, "the lookup table has more values than `bits` can index");
            numbers[code] = (values[index] * factor) as i8;
        }
        index += 1;
    }
    Numbers::Table(numbers)
}

/// Compresses to three bits an index into a table that uses only the first four entries of each half.
const fn to_3_bits(index: u8) -> u8 {
    index & 3 | index >> 1 & 4
}

impl Layout {
    pub const fn has_offsets(&self) -> bool {
        matches!(self.numbers, Numbers::Offset)
    }

    /// Blocks per weight group: eight if they share a super-block scale, otherwise one.
    pub const fn blocks(&self) -> usize {
        if matches!(self.scales, Scales::Bytes(_)) { 8 } else { 1 }
    }

    /// Bytes of super-block scales at the start of a weight group.
    pub const fn head(&self) -> usize {
        if self.blocks() > 1 { 2 * PANEL * (1 + self.has_offsets() as usize) } else { 0 }
    }

    /// Bytes per scale.
    pub const fn scale_size(&self) -> usize {
        match self.scales {
            Scales::Bytes(_) => 1,
            Scales::F16 | Scales::Bf16 => 2,
            Scales::F32 => 4,
        }
    }

    /// Bytes of a block's scales.
    pub const fn scale_bytes(&self) -> usize {
        BLOCK / self.run * PANEL * self.scale_size()
    }

    /// Byte offset of the quantized weights in a block, after its scales and offsets.
    pub const fn lines(&self) -> usize {
        self.scale_bytes() * (1 + self.has_offsets() as usize)
    }

    pub const fn block_bytes(&self) -> usize {
        self.lines() + self.bits * LINE
    }

    /// The bit fields that store each quad (four quantized weights). A byte holds as many whole weights as fit, which
    /// take one or two instructions to extract; the last quads are assembled from the leftover bits.
    pub const fn pieces(&self) -> [[Piece; 3]; QUADS] {
        let bits = self.bits;
        let whole = 8 / self.bits;
        let spare = 8 - whole * bits;
        let mut all = [[Piece { line: 0, from: 0, to: 0, mask: 0 }; 3]; QUADS];
        let mut quad = 0;
        let mut taken = 0;
        while quad < QUADS {
            let mut piece = 0;
            let mut to = 0;
            while to < bits {
                let mut line = quad / whole;
                let mut from = quad % whole * bits;
                let mut len = bits - to;
                if line >= bits {
                    line = taken / spare;
                    from = 8 - spare + taken % spare;
                    len = if len < 8 - from { len } else { 8 - from };
                    taken += len;
                }
                all[quad][piece] = Piece { line, from: from as u32, to: to as u32, mask: 255 >> (8 - len) << to };
                piece = piece + 1;
                to = to + len;
            }
            quad += 1;
        }
        all
    }

    /// Packs one output feature's `dtype` blocks, in their file encoding, into column `lane` of a zeroed weight panel.
    #[inline(always)]
    pub fn pack(&self, pieces: &[[Piece; 3]; QUADS], dtype: DType, row: &[u8], lane: usize, mut panel: &mut [u8]) {
        let mut codes = [0; 256];
        let mut terms = [Terms::default(); 256 / RUN];
        let codes = &mut codes[..dtype.block_len()];
        let terms = &mut terms[..dtype.block_len() / RUN];
        for raw in row.chunks_exact(dtype.block_bytes()) {
            affine::read(dtype, raw, codes, terms);
            if self.bits == 3 && matches!(self.numbers, Numbers::Table(_)) {
                codes.iter_mut().for_each(|code| *code = to_3_bits(*code));
            }
            let head = panel.split_off_mut(..self.head()).expect("panel fits the row");
            let mut common = [1.0; 2];
            for (term, head) in head.as_chunks_mut::<{ 2 * PANEL }>().0.iter_mut().enumerate() {
                common[term] = super_block_scale(dtype, raw, term);
                head[2 * lane..][..2].copy_from_slice(&f16::from_f32(common[term]).to_le_bytes());
            }
            for (codes, terms) in codes.as_chunks::<BLOCK>().0.iter().zip(terms.as_chunks::<{ BLOCK / RUN }>().0) {
                let block = panel.split_off_mut(..self.block_bytes()).expect("panel fits the row");
                for (run, terms) in terms.iter().enumerate().take(BLOCK / self.run) {
                    let at = (run * PANEL + lane) * self.scale_size();
                    self.put(terms.scale, common[0], &mut block[at..]);
                    if self.has_offsets() {
                        self.put(terms.offset, common[1], &mut block[self.scale_bytes() + at..]);
                    }
                }
                let mut words = [0u32; 8];
                for (quad, pieces) in codes.as_chunks::<4>().0.iter().zip(pieces) {
                    for Piece { line, from, to, mask } in *pieces {
                        words[line] |= (u32::from_le_bytes(*quad) & u32::from_le_bytes([mask; 4])) >> to << from;
                    }
                }
                for (line, word) in block[self.lines()..].as_chunks_mut::<LINE>().0.iter_mut().zip(words) {
                    line[4 * lane..][..4].copy_from_slice(&word.to_le_bytes());
                }
            }
        }
    }

    /// Stores a scale or an offset. This is lossless, because the file stored it in the same representation.
    #[inline(always)]
    fn put(&self, value: f32, common: f32, to: &mut [u8]) {
        match self.scales {
            Scales::F16 => to[..2].copy_from_slice(&f16::from_f32(value).to_le_bytes()),
            Scales::Bf16 => to[..2].copy_from_slice(&bf16::from_f32(value).to_le_bytes()),
            Scales::F32 => to[..4].copy_from_slice(&value.to_le_bytes()),
            Scales::Bytes(unit) => to[0] = (value / (common * unit)) as i8 as u8,
        }
    }

    /// Dequantizes the weights of output feature `lane` in a weight group.
    pub fn read(&self, pieces: &[[Piece; 3]; QUADS], group: &[u8], lane: usize, out: &mut [f32]) {
        let blocks = group[self.head()..].chunks_exact(self.block_bytes());
        for (block, out) in blocks.zip(out.as_chunks_mut::<BLOCK>().0) {
            for (quad, out) in out.as_chunks_mut::<4>().0.iter_mut().enumerate() {
                let at = (4 * quad / self.run * PANEL + lane) * self.scale_size();
                let term = |term: usize| {
                    let bytes = &block[term * self.scale_bytes() + at..];
                    match self.scales {
                        Scales::F16 => half_at(bytes, 0),
                        Scales::Bf16 => bf16::from_le_bytes(bytes.as_chunks().0[0]).to_f32(),
                        Scales::F32 => f32::from_le_bytes(bytes.as_chunks().0[0]),
                        Scales::Bytes(by) => half_at(group, 2 * (term * PANEL + lane)) * by * f32::from(bytes[0] as i8),
                    }
                };
                let scale = term(0);
                let offset = if self.has_offsets() { term(1) } else { 0.0 };
                for (i, out) in out.iter_mut().enumerate() {
                    let byte = |line: usize| block[self.lines() + line * LINE + 4 * lane + i];
                    let code = pieces[quad].iter().fold(0, |code, p| code | byte(p.line) >> p.from << p.to & p.mask);
                    *out = match self.numbers {
                        Numbers::ZeroPoint(zero) => scale * (f32::from(code) - f32::from(zero)),
                        Numbers::Offset => scale * f32::from(code) + offset,
                        Numbers::Table(table) => scale * f32::from(table[usize::from(code)]),
                    };
                }
            }
        }
    }
}

/// The f16 multiplier of all scales (`term` = 0) or offsets (`term` = 1) in a super-block of 256 weights.
fn super_block_scale(dtype: DType, raw: &[u8], term: usize) -> f32 {
    match dtype {
        DType::Q2K => half_at(raw, 80 + 2 * term),
        DType::Q3K | DType::Q6K => half_at(raw, raw.len() - 2),
        DType::Iq1M => codebooks::iq1_m_scale(raw),
        _ => half_at(raw, 2 * term),
    }
}

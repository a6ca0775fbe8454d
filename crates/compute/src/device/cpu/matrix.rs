//! Weights of a linear layer on the CPU. One packed layout serves decode (GEMV), prefill (GEMM) and embedding lookups.
#![allow(unsafe_code)]

use half::bf16;

use super::buffer::{Arena, ArenaSlice, Shared};
use super::format::Format;
use super::simd::PANEL;
use super::threads::ThreadPool;
use crate::device::tensor::{DType, RawTensor};
use crate::device::{DeviceError, Result, fp8};
use crate::e4m3;

/// Evaluates `$body` with the type alias `$Q` set to the layout of the quantized `$dtype`.
macro_rules! with_layout {
    ($dtype:expr, $Q:ident => $body:expr) => {
        $crate::device::cpu::matrix::with_layout!($dtype, $Q => $body;
            Q8_0: Q8_0, Q5_0: Q5_0, Q5_1: Q5_1, Q4_0: Q4_0, Q4_1: Q4_1, Ternary: Q1_0 | Tq1_0 | Tq2_0,
            Q6K: Q6K, Q5K: Q5K, Q4K: Q4K, Q3K: Q3K, Q2K: Q2K, Mxfp4: Mxfp4, Nvfp4: Nvfp4, Iq4Nl: Iq4Nl, Iq4Xs: Iq4Xs,
            Iq3S: Iq3S, Iq3Xxs: Iq3Xxs, Iq2: Iq2Xxs | Iq2Xs | Iq2S, Iq1: Iq1S | Iq1M)
    };
    ($dtype:expr, $Q:ident => $body:expr; $($layout:ident: $($of:ident)|+),*) => {{
        use $crate::device::tensor::DType;
        match $dtype {
            $($(DType::$of)|+ => {
                type $Q = $crate::device::cpu::layout::$layout;
                $body
            })*
            DType::F32 | DType::F16 | DType::Bf16 | DType::F8E4m3 | DType::Int4 => unreachable!("dtype has no blocks"),
        }
    }};
}
pub(super) use with_layout;

/// Like `with_layout!`, but sets `$F` to the packed weight format of any `$dtype`, including floats.
macro_rules! with_format {
    ($dtype:expr, $F:ident => $body:expr) => {
        $crate::device::cpu::matrix::with_format!($dtype, $F => $body; F32 F16 Bf16)
    };
    ($dtype:expr, $F:ident => $body:expr; $($float:ident)*) => {
        match $dtype {
            $($crate::device::tensor::DType::$float => {
                type $F = $crate::device::cpu::format::$float;
                $body
            })*
            other => $crate::device::cpu::matrix::with_layout!(other, $F => $body),
        }
    };
}
pub(super) use with_format;

/// The weights of consecutive output features with one dtype, in panels of 32 features. The last panel is zero-padded.
pub(super) struct Segment {
    pub dtype: DType,
    /// First output feature.
    pub first: usize,
    pub outs: usize,
    /// Number of weight groups (`Format::K` input features each) per panel.
    pub groups: usize,
    panel_bytes: usize,
    data: ArenaSlice,
}

impl Segment {
    pub fn is_quantized(&self) -> bool {
        self.dtype.block_len() > 1
    }

    /// Input features per weight group.
    pub fn group_len(&self) -> usize {
        with_format!(self.dtype, F => F::K)
    }

    pub fn panels(&self) -> usize {
        self.outs.div_ceil(PANEL)
    }

    /// The packed weights of one panel (32 output features).
    pub fn panel(&self, panel: usize) -> &[u8] {
        &self.data.bytes()[panel * self.panel_bytes..][..self.panel_bytes]
    }

    /// Number of output features in a weight panel, excluding padding.
    pub fn panel_outs(&self, panel: usize) -> usize {
        (self.outs - panel * PANEL).min(PANEL)
    }

    fn pack(
        first: usize,
        cols: usize,
        parts: &[RawTensor<'_>],
        arena: &mut Arena,
        threads: &mut ThreadPool,
    ) -> Result<Self> {
        let outs = parts.iter().map(|p| p.rows).sum::<usize>();
        let (len, size) = with_format!(parts[0].dtype, F => (F::K, F::BYTES));
        let pack = with_format!(parts[0].dtype, F => F::pack as fn(DType, &[u8], usize, &mut [u8]));
        let groups = cols.div_ceil(len);
        let panel_bytes = groups * size;
        let panels = outs.div_ceil(PANEL);
        let total = panels
            .checked_mul(panel_bytes)
            .ok_or_else(|| DeviceError::OutOfMemory(format!("size of a {outs}x{cols} matrix overflows")))?;
        let mut data = arena.alloc(total)?;
        let target = Shared::new(data.bytes_mut());
        threads.run(panels, 1, &|_, range| {
            for panel in range {
                // SAFETY: each weight panel is packed by one thread.
                let bytes = unsafe { target.range(panel * panel_bytes..(panel + 1) * panel_bytes) };
                for lane in 0..PANEL.min(outs - panel * PANEL) {
                    let mut out = panel * PANEL + lane;
                    let Some(part) = parts.iter().find(|part| {
                        let inside = out < part.rows;
                        out -= if inside { 0 } else { part.rows };
                        inside
                    }) else {
                        continue;
                    };
                    let row = part.bytes.len() / part.rows;
                    pack(part.dtype, &part.bytes[out * row..][..row], lane, bytes);
                }
            }
        });
        Ok(Self { dtype: parts[0].dtype, first, outs, groups, panel_bytes, data })
    }

    fn read_row<F: Format>(&self, out: usize, row: &mut [f32]) {
        let mut whole = [0.0; 256];
        for (group, row) in self.panel(out / PANEL).chunks_exact(F::BYTES).zip(row.chunks_mut(F::K)) {
            F::unpack_lane(group, out % PANEL, &mut whole[..F::K]);
            row.copy_from_slice(&whole[..row.len()]);
        }
    }
}

/// Weights `[outs, cols]`, made of tensors concatenated along the output dimension.
pub struct Matrix {
    segments: Vec<Segment>,
    outs: usize,
    cols: usize,
}

impl Matrix {
    pub(super) fn new(parts: &[RawTensor<'_>], arena: &mut Arena, threads: &mut ThreadPool) -> Result<Self> {
        let Some(cols) = parts.first().map(|p| p.cols) else {
            return Err(DeviceError::Unsupported("a weight matrix needs at least one tensor".into()));
        };
        for part in parts {
            check(part, cols)?;
        }
        let dequantized: Vec<_> =
            parts.iter().map(|part| (part.dtype == DType::F8E4m3).then(|| dequantize_fp8(part, threads))).collect();
        let parts: Vec<RawTensor<'_>> = parts
            .iter()
            .zip(&dequantized)
            .map(|(part, dequantized)| match dequantized {
                Some(bytes) => RawTensor { dtype: DType::Bf16, bytes, stored: None, scales: None, ..*part },
                None => *part,
            })
            .collect();
        let mut matrix = Self { segments: Vec::new(), outs: 0, cols };
        for same in parts.chunk_by(|a, b| a.dtype == b.dtype) {
            let segment = Segment::pack(matrix.outs, cols, same, arena, threads)?;
            matrix.outs += segment.outs;
            matrix.segments.push(segment);
        }
        Ok(matrix)
    }

    /// Output features.
    pub fn outs(&self) -> usize {
        self.outs
    }

    /// Input features.
    pub fn cols(&self) -> usize {
        self.cols
    }

    /// Bytes in memory.
    pub fn bytes(&self) -> usize {
        self.segments.iter().map(|s| s.panels() * s.panel_bytes).sum()
    }

    /// Whether both matrices have the same shape and dtypes.
    pub(super) fn same_layout(&self, other: &Self) -> bool {
        let shape = |segment: &Segment| (segment.dtype, segment.outs, segment.groups);
        self.cols == other.cols && self.segments.iter().map(shape).eq(other.segments.iter().map(shape))
    }

    pub(super) fn panels(&self) -> usize {
        self.segments.iter().map(Segment::panels).sum()
    }

    pub(super) fn segments(&self) -> &[Segment] {
        &self.segments
    }

    /// Dequantizes the `cols` weights of output feature `out` into `row`.
    pub fn read_row(&self, out: usize, row: &mut [f32]) {
        for segment in &self.segments {
            if (segment.first..segment.first + segment.outs).contains(&out) {
                with_format!(segment.dtype, F => segment.read_row::<F>(out - segment.first, row));
            }
        }
    }

    /// Splits a range of weight panels, numbered across the whole matrix, into one range per [`Segment`].
    pub(super) fn for_panels(
        &self,
        panels: std::ops::Range<usize>,
        mut visit: impl FnMut(&Segment, std::ops::Range<usize>),
    ) {
        let mut before = 0;
        for segment in &self.segments {
            let start = panels.start.clamp(before, before + segment.panels()) - before;
            let end = panels.end.clamp(before, before + segment.panels()) - before;
            if start < end {
                visit(segment, start..end);
            }
            before += segment.panels();
        }
    }
}

/// Checks that a tensor has `cols` input features, a supported dtype, and a byte length that matches its shape.
pub(super) fn check(part: &RawTensor<'_>, cols: usize) -> Result<()> {
    if part.cols != cols {
        return Err(DeviceError::Unsupported(format!(
            "cannot stack matrices with {cols} and {} input features",
            part.cols
        )));
    }
    let bytes = part.dtype.bytes(part.cols).and_then(|row| row.checked_mul(part.rows));
    if bytes != Some(part.bytes.len()) || part.rows == 0 || part.cols == 0 || part.dtype == DType::Int4 {
        return Err(DeviceError::Unsupported(format!(
            "cannot load a {} matrix of shape {}x{} from {} bytes on the CPU",
            part.dtype,
            part.rows,
            part.cols,
            part.bytes.len()
        )));
    }
    fp8::check(part)
}

/// Dequantizes FP8 weights to bf16: FP8 value times scale in f32, rounded to nearest even. An FP8 model therefore uses
/// as much memory on the CPU as a bf16 model.
fn dequantize_fp8(part: &RawTensor<'_>, threads: &mut ThreadPool) -> Vec<u8> {
    let row_bytes = 2 * part.cols;
    let mut bytes = vec![0; part.rows * row_bytes];
    let Some(scales) = part.scales else { unreachable!("`check` verified that FP8 tensors have scales") };
    let target = Shared::new(&mut bytes);
    threads.run(part.rows, 16, &|_, range| {
        for row in range {
            // SAFETY: each row is written by one thread.
            let out = unsafe { target.range(row * row_bytes..(row + 1) * row_bytes) };
            let codes = part.bytes[row * part.cols..][..part.cols].chunks(scales.block.1);
            let out = out.chunks_mut(scales.block.1.saturating_mul(2));
            for ((codes, out), scale) in codes.zip(out).zip(scales.row(row, part.cols)) {
                for (&code, out) in codes.iter().zip(out.as_chunks_mut::<2>().0) {
                    *out = bf16::from_f32(e4m3::to_f32(code) * scale).to_le_bytes();
                }
            }
        }
    });
    bytes
}

//! The kernels of [`AdapterKernels`] on the CPU. A slot takes only the memory of the adapter that it holds.
#![allow(unsafe_code)]

use distkv_kv::step::NO_ADAPTER;
use half::f16;

use super::CpuDevice;
use super::buffer::{Buffer, Shared};
use super::simd::{Isa, Kernel, Simd, dispatch, lanes};
use super::threads::ThreadPool;
use crate::device::adapters::{AdapterLimits, LowRank, SiteShape, SiteUpdate, check_step};
use crate::device::{AdapterKernels, DeviceError, Result};

/// The kernel applies this many of an update's vector pairs at a time.
const RANKS: usize = 4;
/// Consecutive rows with one adapter share the loads of its weights.
const ROWS: usize = 4;
/// How far the prefetches run ahead, in elements. Vectors are too short for the hardware to detect their streams.
const PREFETCH: usize = 2048;

/// An update in the kernel's layout.
struct Packed {
    first_column: usize,
    inputs: usize,
    outputs: usize,
    /// Padded with zeros.
    scales: Vec<[f32; RANKS]>,
    /// For each entry of `scales`: its vectors of A, then its vectors of B.
    vectors: Vec<f16>,
}

impl Packed {
    fn new(first_column: usize, factors: &LowRank) -> Self {
        let inputs = factors.inputs();
        let outputs = factors.outputs();
        let padded = |scales: &[f32]| std::array::from_fn(|index| scales.get(index).copied().unwrap_or(0.0));
        let scales: Vec<_> = factors.scales.chunks(RANKS).map(padded).collect();
        let mut vectors = Vec::with_capacity(scales.len() * RANKS * (inputs + outputs));
        for (a, b) in factors.a.chunks(RANKS * inputs).zip(factors.b.chunks(RANKS * outputs)) {
            for (part, len) in [(a, inputs), (b, outputs)] {
                vectors.extend_from_slice(part);
                vectors.resize(vectors.len() + RANKS * len - part.len(), f16::ZERO);
            }
        }
        Self { first_column, inputs, outputs, scales, vectors }
    }
}

/// Up to [`ROWS`] consecutive rows, and one of the updates that they have in common.
#[derive(Clone, Copy)]
struct Job {
    row: usize,
    rows: usize,
    slot: usize,
    site: usize,
    update: usize,
}

#[derive(Default)]
pub(super) struct Adapters {
    sites: Vec<SiteShape>,
    limits: AdapterLimits,
    /// The updates of each site, by slot. An empty slot has no sites.
    slots: Vec<Vec<Vec<Packed>>>,
    /// The slot of each row of the step; empty if it has no adapters.
    of_rows: Vec<u32>,
    jobs: Vec<Job>,
}

impl Adapters {
    pub fn begin(&mut self, adapters: &[u32], rows: usize) -> Result<()> {
        check_step(adapters, rows, self.slots.len())?;
        self.of_rows.clear();
        self.of_rows.extend_from_slice(adapters);
        Ok(())
    }

    /// Keeps only these `rows` of the step.
    pub fn gather(&mut self, rows: &[u32]) {
        let all = self.of_rows.len();
        if all > 0 {
            rows.iter().for_each(|&row| self.of_rows.push(self.of_rows[row as usize]));
            self.of_rows.drain(..all);
        }
    }

    pub fn is_in_step(&self) -> bool {
        !self.of_rows.is_empty()
    }

    /// Adds updates to the first rows of `out`. `sources` has, for each of them, its row of the step and its site.
    pub fn add(
        &mut self,
        (threads, isa): (&mut ThreadPool, Isa),
        x: &Buffer,
        sources: impl Iterator<Item = (usize, usize)>,
        out: &mut Buffer,
    ) {
        let Self { slots, of_rows, jobs, .. } = self;
        jobs.clear();
        let mut keys = sources.map(|(row, site)| (of_rows[row], site)).enumerate().peekable();
        while let Some((row, key @ (slot, site))) = keys.next() {
            let rows = 1 + std::iter::from_fn(|| keys.next_if(|(_, next)| *next == key)).take(ROWS - 1).count();
            assert!(row + rows <= x.rows().min(out.rows()), "adapters: too many rows");
            if slot != NO_ADAPTER {
                let updates = slots[slot as usize].get(site).map_or(0, Vec::len);
                let slot = slot as usize;
                jobs.extend((0..updates).map(|update| Job { row, rows, slot, site, update }));
            }
        }
        let stride = out.cols();
        let target = Shared::new(out.as_mut_slice());
        let jobs = &*jobs;
        let slots = &*slots;
        threads.run(jobs.len(), 1, &|_, range| {
            for &Job { row, rows, slot, site, update } in &jobs[range] {
                let update = &slots[slot][site][update];
                let fits = update.inputs == x.cols() && update.first_column + update.outputs <= stride;
                assert!(fits, "adapters: shape mismatch");
                let x = &x.as_slice()[row * update.inputs..][..rows * update.inputs];
                let out = target.as_ptr().wrapping_add(row * stride + update.first_column);
                // SAFETY: the rows and columns are within `out`, as checked. Jobs differ in their rows or in their parts,
                // whose columns do not overlap.
                unsafe { dispatch(isa, AddLowRank { update, x, out, stride }) };
            }
        });
    }
}

struct AddLowRank<'a> {
    update: &'a Packed,
    /// Up to [`ROWS`] rows.
    x: &'a [f32],
    /// The first of the update's columns in the first row.
    out: *mut f32,
    stride: usize,
}

impl Kernel for AddLowRank<'_> {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        let rows = self.x.len() / self.update.inputs;
        // SAFETY: `x` and `out` have `rows` rows.
        unsafe {
            if rows == ROWS {
                return self.add::<S, ROWS>(0);
            }
            for row in 0..rows {
                self.add::<S, 1>(row);
            }
        }
    }
}

impl AddLowRank<'_> {
    /// Updates `R` rows from `first` on. A row's operations are the same for every `R`.
    ///
    /// # Safety
    /// As for [`Kernel::run`], and the rows must exist.
    #[inline(always)]
    unsafe fn add<S: Simd, const R: usize>(&self, first: usize) {
        let Packed { inputs, outputs, ref scales, ref vectors, .. } = *self.update;
        for (scales, vectors) in scales.iter().zip(vectors.chunks_exact(RANKS * (inputs + outputs))) {
            let (a, b) = vectors.split_at(RANKS * inputs);
            let [a_bits, b_bits] = [a, b].map(|vectors| vectors.as_ptr().cast::<u16>());
            // SAFETY: every column is below `inputs` or `outputs`, and every vector of `a` and `b` is that long.
            unsafe {
                let x = self.x.as_ptr().add(first * inputs);
                let whole = inputs - inputs % S::LANES;
                let mut sums = [[S::splat(0.0); RANKS]; R];
                for column in (0..whole).step_by(S::LANES) {
                    prefetch::<S>(a_bits, column);
                    let weights = lanes!(S, RANKS, rank => S::load_f16(a_bits.add(rank * inputs + column)));
                    for (row, sums) in sums.iter_mut().enumerate() {
                        let x = S::load(x.add(row * inputs + column));
                        *sums = lanes!(S, RANKS, rank => S::fma(weights[rank], x, sums[rank]));
                    }
                }
                let mut reduced = [[0.0; RANKS]; R];
                for row in 0..R {
                    for rank in 0..RANKS {
                        let mut sum = S::sum(sums[row][rank]);
                        for column in whole..inputs {
                            sum += a[rank * inputs + column].to_f32() * *x.add(row * inputs + column);
                        }
                        reduced[row][rank] = sum * scales[rank];
                    }
                }

                let out = self.out.add(first * self.stride);
                let whole = outputs - outputs % S::LANES;
                for column in (0..whole).step_by(S::LANES) {
                    prefetch::<S>(b_bits, column);
                    let weights = lanes!(S, RANKS, rank => S::load_f16(b_bits.add(rank * outputs + column)));
                    for (row, reduced) in reduced.iter().enumerate() {
                        let at = out.add(row * self.stride + column);
                        let mut sum = S::load(at);
                        for rank in 0..RANKS {
                            sum = S::fma(weights[rank], S::splat(reduced[rank]), sum);
                        }
                        S::store(at, sum);
                    }
                }
                for (row, reduced) in reduced.iter().enumerate() {
                    for column in whole..outputs {
                        let terms = (0..RANKS).map(|rank| b[rank * outputs + column].to_f32() * reduced[rank]);
                        *out.add(row * self.stride + column) += terms.sum::<f32>();
                    }
                }
            }
        }
    }
}

/// Prefetches as many elements as the kernel reads at `column` of `vectors`, in memory order.
///
/// # Safety
/// As for [`Simd`].
#[inline(always)]
unsafe fn prefetch<S: Simd>(vectors: *const u16, column: usize) {
    const LINE: usize = 32;
    for offset in (0..RANKS * S::LANES).step_by(LINE) {
        // SAFETY: a prefetch accepts any address.
        unsafe { S::prefetch(vectors.wrapping_add(RANKS * column + PREFETCH + offset).cast()) };
    }
}

impl AdapterKernels for CpuDevice {
    fn reserve_adapters(&mut self, sites: Vec<SiteShape>, limits: AdapterLimits) -> Result<()> {
        let slots = (0..limits.slots).map(|_| Vec::new()).collect();
        self.adapters = Adapters { sites, limits, slots, ..Adapters::default() };
        Ok(())
    }

    fn load_adapter(&mut self, slot: usize, updates: Vec<SiteUpdate>) -> Result<()> {
        let Adapters { sites, limits, slots, .. } = &mut self.adapters;
        let slot = slots.get_mut(slot).ok_or_else(|| DeviceError::Unsupported(format!("adapter slot {slot}")))?;
        *slot = sites.iter().map(|_| Vec::new()).collect();
        for update in updates {
            let columns = update.check(sites, *limits)?;
            let packed = &mut slot[update.site];
            assert!(packed.iter().all(|other| other.first_column != columns.start), "a part has one update");
            packed.push(Packed::new(columns.start, &update.factors));
        }
        Ok(())
    }

    fn has_adapters(&self) -> bool {
        self.adapters.is_in_step()
    }

    fn add_low_rank(&mut self, site: usize, x: &Buffer, rows: usize, out: &mut Buffer) {
        self.adapters.add((&mut self.threads, self.isa), x, (0..rows).map(|row| (row, site)), out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::cpu::CpuOptions;

    fn values(len: usize, seed: usize) -> Vec<f32> {
        (0..len).map(|index| ((index * 37 + seed * 11) % 64) as f32 / 32.0 - 1.0).collect()
    }

    #[test]
    fn each_row_gets_its_own_adapter_whatever_the_other_rows_have() {
        let inputs = 43;
        let parts = vec![0..21, 21..56];
        let width = 56;
        let of_rows = [1, 1, 1, 1, 1, 1, NO_ADAPTER, 0, 2, 0, 0];
        for isa in [Isa::Avx512, Isa::Avx2, Isa::Portable].into_iter().filter(|isa| isa.available()) {
            let mut cpu = CpuDevice::new(CpuOptions { pin: false, isa: Some(isa), ..CpuOptions::default() }).unwrap();
            let site = SiteShape { inputs, parts: parts.clone(), is_expert: false };
            cpu.reserve_adapters(vec![site], AdapterLimits { slots: 3, rank: 7, expert_rank: 0 }).unwrap();
            let factors = |slot: usize, part: usize| {
                let rank = [7, 2][slot] - part;
                (rank, values(rank * inputs, slot), values(rank * parts[part].len(), slot + part + 2))
            };
            for slot in 0..2 {
                let update = |part| {
                    let (rank, a, b) = factors(slot, part);
                    SiteUpdate { site: 0, part, factors: LowRank::new(rank, &a, &b, 0.5) }
                };
                cpu.load_adapter(slot, vec![update(0), update(1)]).unwrap();
            }
            let mut run = |of_rows: &[u32], x: &[f32]| {
                let rows = of_rows.len();
                let mut input = Buffer::new(rows, inputs).unwrap();
                let mut out = Buffer::new(rows, width).unwrap();
                input.as_mut_slice().copy_from_slice(x);
                out.as_mut_slice().fill(1.0);
                cpu.adapters.begin(of_rows, rows).unwrap();
                cpu.add_low_rank(0, &input, rows, &mut out);
                out.as_slice().to_vec()
            };
            let x: Vec<_> = values(of_rows.len() * inputs, 9).iter().map(|x| x / 3.0).collect();
            let together = run(&of_rows, &x);
            for ((slot, x), found) in of_rows.iter().zip(x.chunks(inputs)).zip(together.chunks(width)) {
                assert_eq!(run(&[*slot], x), found, "{isa:?}");
                let mut expected = vec![1.0; width];
                for part in (0..2).filter(|_| *slot < 2) {
                    let (_, a, b) = factors(*slot as usize, part);
                    for (a, b) in a.chunks(inputs).zip(b.chunks(parts[part].len())) {
                        let reduced: f32 = a.iter().zip(x).map(|(a, x)| 0.5 * a * x).sum();
                        expected[parts[part].clone()].iter_mut().zip(b).for_each(|(out, b)| *out += reduced * b);
                    }
                }
                assert!(found.iter().zip(&expected).all(|(a, b)| (a - b).abs() < 1e-4), "{isa:?}, slot {slot}");
            }
        }
    }
}

//! The kernels of [`AdapterKernels`] on a GPU; see `cuda/adapters.cu`.
//!
//! Every part of every site has a record at a fixed place in each slot, large enough for the highest rank. CUDA graphs
//! therefore stay valid when a slot gets another adapter.

#![allow(unsafe_code)]

use std::sync::Arc;

use distkv_compute::device::adapters::{AdapterLimits, SiteShape, SiteUpdate, check_step};
use distkv_compute::device::{AdapterKernels, DeviceError, Result};
use distkv_kv::step::NO_ADAPTER;

use super::driver::kernels::{Grid, Kernel, Kernels};
use super::driver::memory::{GpuMemory, Pinned};
use super::driver::{Context, Stream};
use super::gemm::linear::Linears;
use super::{Buffer, CudaDevice, api};

const _: () = assert!(NO_ADAPTER == api::NO_ADAPTER);

const MAX_PARTS: usize = api::LOW_RANK_PARTS as usize;
const HEADER_BYTES: usize = api::LOW_RANK_HEADER as usize;
const THREADS: usize = 256;
/// Up to this many rows, each has thread blocks of its own, because it probably has an adapter of its own.
const UNTILED_ROWS: usize = 64;

/// What the adapters of a step update.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Adapted {
    #[default]
    Nothing,
    Linears,
    /// Routed experts too, which then take their unfused path.
    Experts,
}

pub struct Adapters {
    shrink: Kernel,
    expand: Kernel,
    sites: Vec<SiteShape>,
    limits: AdapterLimits,
    /// The offset of each site's records in a slot.
    offsets: Vec<[u64; MAX_PARTS]>,
    memory: GpuMemory,
    /// The image of one slot.
    staging: Pinned,
    /// The results of the first kernel, for the second.
    reduced: GpuMemory,
    /// What the adapter in each slot updates.
    contents: Vec<Adapted>,
    pub in_step: Adapted,
}

/// The rows of a step, and where they are described on the device.
#[derive(Clone, Copy)]
pub struct StepRows {
    pub rows: usize,
    /// The number of active rows.
    pub counts: u64,
    /// The slot of each row.
    pub slots: u64,
}

/// The picks of an MoE layer that has routed its rows.
#[derive(Clone, Copy)]
pub struct Picks<'a> {
    pub route: &'a api::Route,
    /// The experts that the device holds.
    pub first_expert: usize,
    pub experts: usize,
    /// The input has a row for each pick, sorted by expert, instead of the step's rows.
    pub is_sorted: bool,
}

/// The rank that the records of `site` have space for. A multiple of 4 keeps their vectors aligned.
fn capacity(site: &SiteShape, limits: AdapterLimits) -> usize {
    limits.rank_of(site).next_multiple_of(4)
}

/// The offset of each site's records in a slot, and the bytes of a slot.
fn slot_layout(sites: &[SiteShape], limits: AdapterLimits) -> (Vec<[u64; MAX_PARTS]>, usize) {
    let mut offsets = vec![[0; MAX_PARTS]; sites.len()];
    let mut slot_bytes = 0;
    for (site, offsets) in sites.iter().zip(&mut offsets).filter(|(site, _)| limits.rank_of(site) > 0) {
        assert!(site.parts.len() <= MAX_PARTS, "a site has too many parts");
        for (columns, offset) in site.parts.iter().zip(offsets) {
            *offset = slot_bytes as u64;
            let per_rank = size_of::<f32>() + size_of::<half::f16>() * (site.inputs + columns.len());
            slot_bytes += (HEADER_BYTES + capacity(site, limits) * per_rank).next_multiple_of(HEADER_BYTES);
        }
    }
    (offsets, slot_bytes)
}

/// The results of the first kernel for one part of `site`.
fn reduced_bytes(site: &SiteShape, limits: AdapterLimits, (rows, picks): (usize, usize)) -> usize {
    (if site.is_expert { picks } else { rows }) * capacity(site, limits) * size_of::<f32>()
}

/// The bytes of all slots, and of the scratch space for steps of `rows` rows that each select `top_k` experts. `sites` may
/// yet be stacked.
pub fn adapter_bytes(sites: &[SiteShape], limits: AdapterLimits, rows: usize, top_k: usize) -> usize {
    let rows = Linears::row_capacity(rows);
    // An expert stacks only its gate and up projections.
    let parts = |site: &SiteShape| if site.is_expert { 2 } else { MAX_PARTS };
    let reduced = sites.iter().map(|site| parts(site) * reduced_bytes(site, limits, (rows, rows * top_k)));
    limits.slots * slot_layout(sites, limits).1 + reduced.max().unwrap_or(0)
}

impl Adapters {
    /// `rows` and `picks` are the most that a step has.
    fn new(
        (context, kernels, stream): (&Arc<Context>, &Kernels, &Stream),
        sites: Vec<SiteShape>,
        limits: AdapterLimits,
        (rows, picks): (usize, usize),
    ) -> Result<Self> {
        let (offsets, slot_bytes) = slot_layout(&sites, limits);
        let memory = GpuMemory::new(context, limits.slots * slot_bytes, "adapters (--max-loras, --max-lora-rank)")?;
        memory.fill(stream, 0)?;
        tracing::info!(slots = limits.slots, slot_bytes, "reserved GPU memory for adapters");
        let reduced = |site: &SiteShape| site.parts.len() * reduced_bytes(site, limits, (rows, picks));
        Ok(Self {
            shrink: kernels.typed("low_rank_shrink", 0)?,
            expand: kernels.typed("low_rank_expand", 0)?,
            reduced: GpuMemory::new(context, sites.iter().map(reduced).max().unwrap_or(0), "activations")?,
            staging: Pinned::new(context, slot_bytes)?,
            contents: vec![Adapted::Linears; limits.slots],
            in_step: Adapted::Nothing,
            sites,
            limits,
            offsets,
            memory,
        })
    }

    /// Validates the `slots` of a step of `rows` rows, and returns what they update.
    pub fn begin(adapters: Option<&mut Self>, slots: &[u32], rows: usize) -> Result<Adapted> {
        check_step(slots, rows, adapters.as_ref().map_or(0, |adapters| adapters.limits.slots))?;
        let Some(Self { contents, in_step, .. }) = adapters else { return Ok(Adapted::Nothing) };
        let of_row = |slot: &u32| contents.get(*slot as usize).copied().unwrap_or(Adapted::Linears);
        *in_step = slots.iter().map(of_row).max().unwrap_or_default();
        Ok(*in_step)
    }

    fn load(&mut self, stream: &Stream, slot: usize, updates: &[SiteUpdate]) -> Result<()> {
        if slot >= self.limits.slots {
            return Err(DeviceError::Unsupported(format!("adapter slot {slot}")));
        }
        // The previous upload may still be reading the image.
        stream.synchronize()?;
        let image = self.staging.bytes_mut();
        self.offsets.iter().flatten().for_each(|&offset| image[offset as usize..][..HEADER_BYTES].fill(0));
        for update @ SiteUpdate { site, part, factors } in updates {
            update.check(&self.sites, self.limits)?;
            let capacity = capacity(&self.sites[*site], self.limits);
            let fields: [(&[u8], usize); 4] = [
                (&(factors.rank() as u32).to_le_bytes(), HEADER_BYTES),
                (bytemuck::cast_slice(&factors.scales), capacity * size_of::<f32>()),
                (bytemuck::cast_slice(&factors.a), capacity * factors.inputs() * size_of::<half::f16>()),
                (bytemuck::cast_slice(&factors.b), 0),
            ];
            let mut at = self.offsets[*site][*part] as usize;
            for (bytes, reserved) in fields {
                image[at..][..bytes.len()].copy_from_slice(bytes);
                at += reserved;
            }
        }
        let has_experts = updates.iter().any(|update| self.sites[update.site].is_expert);
        self.contents[slot] = if has_experts { Adapted::Experts } else { Adapted::Linears };
        self.memory.upload(stream, slot * self.slot_bytes(), &self.staging, 0..self.slot_bytes())
    }

    fn slot_bytes(&self) -> usize {
        self.memory.len() / self.limits.slots
    }

    /// Adds the updates of `site` to `out`. With `picks`, the site is the first expert's, and `out` is sorted by expert.
    pub fn add(
        &self,
        stream: &Stream,
        step: StepRows,
        (site, picks): (usize, Option<Picks<'_>>),
        x: &Buffer,
        out: &Buffer,
    ) -> Result<()> {
        let shape = &self.sites[site];
        let chosen = picks.map_or(1, |picks| picks.route.chosen as usize);
        let items = step.rows * chosen;
        let max_rank = capacity(shape, self.limits);
        let parts = shape.parts.len();
        let is_sorted = picks.is_some_and(|picks| picks.is_sorted);
        assert!(!x.is_f32() && x.deferred_norm.is_none() && x.cols() == shape.inputs, "adapters: input mismatch");
        assert!(shape.parts.iter().all(|columns| columns.end <= out.cols()), "adapters: output mismatch");
        let fits = x.rows() >= if is_sorted { items } else { step.rows } && out.rows() >= items;
        assert!(fits && items * parts * max_rank * size_of::<f32>() <= self.reduced.len(), "adapters: too many rows");
        let tile = if picks.is_some() || items <= UNTILED_ROWS { 1 } else { api::LOW_RANK_TILE as usize };
        let of_parts = |field: fn(&std::ops::Range<usize>) -> usize| {
            std::array::from_fn(|part| shape.parts.get(part).map_or(0, field) as u32)
        };
        // Each expert has two sites.
        let next_expert = picks.filter(|picks| picks.experts > 1).map_or(site, |_| site + 2);
        let arguments = api::LowRank {
            x: x.address(),
            out: out.address(),
            reduced: self.reduced.address(),
            records: self.memory.address(),
            slots: step.slots,
            picked: picks.map_or(0, |picks| picks.route.picked),
            place: picks.map_or(0, |picks| picks.route.place),
            rows: step.counts,
            slot_bytes: self.slot_bytes() as u64,
            expert_bytes: self.offsets[next_expert][0] - self.offsets[site][0],
            offsets: self.offsets[site],
            first: of_parts(|columns| columns.start),
            outputs: of_parts(ExactSizeIterator::len),
            inputs: shape.inputs as u32,
            stride: out.cols() as u32,
            is_f32: out.is_f32().into(),
            max_rank: max_rank as u32,
            tile: tile as u32,
            chosen: chosen as u32,
            first_expert: picks.map_or(0, |picks| picks.first_expert) as u32,
            experts: picks.map_or(1, |picks| picks.experts) as u32,
            is_sorted: is_sorted.into(),
            reserved: 0,
        };
        let grid = |threads: usize| Grid {
            blocks: (items.div_ceil(tile) as u32, threads.div_ceil(THREADS) as u32, parts as u32),
            threads: THREADS as u32,
            cluster: 1,
        };
        let widest = shape.parts.iter().map(ExactSizeIterator::len).max().unwrap_or(0);
        // SAFETY: the buffers' shapes were checked here, the step's slots in `begin`, and the records' ranks in `load`.
        unsafe {
            self.shrink.launch_pdl(stream, grid(32 * max_rank), &arguments)?;
            self.expand.launch_pdl(stream, grid(widest), &arguments)
        }
    }
}

impl CudaDevice {
    pub(super) fn step_rows(&self, rows: usize) -> StepRows {
        let slots = if self.gathered { self.metadata.logit_adapters } else { self.metadata.adapters };
        StepRows { rows, counts: self.counts(), slots }
    }
}

impl AdapterKernels for CudaDevice {
    fn reserve_adapters(&mut self, sites: Vec<SiteShape>, limits: AdapterLimits) -> Result<()> {
        self.context.bind()?;
        let most = (Linears::row_capacity(self.options.max_rows), self.moe.max_picks());
        self.adapters = Some(Adapters::new((&self.context, &self.kernels, &self.stream), sites, limits, most)?);
        Ok(())
    }

    fn load_adapter(&mut self, slot: usize, updates: Vec<SiteUpdate>) -> Result<()> {
        self.context.bind()?;
        let adapters = self.adapters.as_mut().ok_or_else(|| DeviceError::Unsupported("adapters without slots".into()));
        adapters?.load(&self.stream, slot, &updates)
    }

    fn has_adapters(&self) -> bool {
        self.adapters.as_ref().is_some_and(|adapters| adapters.in_step != Adapted::Nothing)
    }

    fn add_low_rank(&mut self, site: usize, x: &Buffer, rows: usize, out: &mut Buffer) {
        self.try_launch(|d| {
            let adapters = d.adapters.as_ref().expect("the step has adapters");
            adapters.add(&d.stream, d.step_rows(rows), (site, None), x, out)
        });
    }
}

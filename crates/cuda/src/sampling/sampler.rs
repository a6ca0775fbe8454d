//! Sampling on the GPU: only token ids and logprobs reach the host, not the logits.

#![allow(unsafe_code)]

use std::sync::Arc;

use distkv_compute::device::{DeviceError, Logprobs, MAX_DRAFTS, Result, SampleRequest, SampledToken};

use super::params::{self, counts_at, entries_at, given_at, scales_at};
use crate::api;
use crate::buffer::Buffer;
use crate::driver::kernels::{Grid, Kernel, Kernels};
use crate::driver::memory::{GpuMemory, Pinned};
use crate::driver::{Context, Event, Stream};

/// Maximum top logprobs per row.
const TOP: usize = 20;
/// Largest vocabulary that the kernels support.
const MAX_VOCAB: usize = 1 << 18;
/// Thread blocks per row, launched as one cluster.
const CLUSTER: u32 = 8;

/// 32-bit results per row: token, error flag, the token's logprob, `TOP` tokens, `TOP` logprobs and the token's rank.
/// Each of these six is stored as an array over all rows.
const WORDS: usize = RANK + 1;
const RANK: usize = 3 + 2 * TOP;
/// Drafts take the place of the logprobs.
const FIRST_DRAFT: usize = 2;
const _: () = assert!(FIRST_DRAFT + MAX_DRAFTS <= WORDS);

/// The sampling kernels and their buffers.
pub struct GpuSampler {
    context: Arc<Context>,
    argmax: Kernel,
    sample: Option<Kernel>,
    sample_global: Kernel,
    logprobs: Kernel,
    max_rows: usize,
    vocab: usize,
    clusters: bool,
    /// Device and pinned staging buffers for the [`params`]. One buffer holds them all, because every copy stalls the
    /// GPU, however small it is.
    parameters: (GpuMemory, Pinned),
    /// Device and pinned staging buffers for the token masks of structured output.
    masks: Option<(GpuMemory, Pinned)>,
    /// The kernels write results directly to pinned memory, which is faster than a copy.
    results: Pinned,
    /// Scratch space for token probabilities, if a row does not fit in shared memory.
    weights: Option<GpuMemory>,
    /// Row and number of top logprobs of each request in flight.
    pending: Vec<(u32, Option<u32>)>,
    /// Recorded after the last kernel.
    done: Event,
}

/// Describes the requests that [`GpuSampler::stage`] has written to the staging buffers.
pub struct Staged {
    rows: usize,
    greedy: bool,
    logprobs: bool,
    parameter_bytes: usize,
    mask_bytes: usize,
}

impl GpuSampler {
    /// For up to `max_rows` rows of `vocab` logits.
    pub fn new(context: &Arc<Context>, kernels: &Kernels, max_rows: usize, vocab: usize) -> Result<Self> {
        if vocab > MAX_VOCAB {
            return Err(DeviceError::Unsupported(format!(
                "CUDA: the vocabulary has {vocab} tokens; the sampling kernel supports at most {MAX_VOCAB}"
            )));
        }
        let properties = context.properties();
        let clusters = kernels.code().has_clusters();
        let shared = vocab.div_ceil(CLUSTER as usize).div_ceil(4) * 16;
        let fits = clusters && shared + (8 << 10) <= properties.shared_memory as usize;
        let weights = match fits {
            true => None,
            false => Some(GpuMemory::new(context, max_rows * vocab.next_multiple_of(4) * 4, "sampling")?),
        };
        let bytes = params::bytes(max_rows, max_rows * 64);
        Ok(Self {
            context: context.clone(),
            argmax: kernels.plain("argmax", 0)?,
            sample: fits.then(|| kernels.plain("sample", shared as u32)).transpose()?,
            sample_global: kernels.plain("sample_global", 0)?,
            logprobs: kernels.plain("logprobs", 0)?,
            max_rows,
            vocab,
            clusters,
            parameters: (GpuMemory::new(context, bytes, "sampling")?, Pinned::new(context, bytes)?),
            masks: None,
            results: Pinned::new(context, max_rows * WORDS * 4)?,
            weights,
            pending: Vec::new(),
            done: Event::new(context, false)?,
        })
    }

    /// True if the sampler was allocated for at least `rows` rows of this vocabulary.
    pub fn fits(&self, rows: usize, vocab: usize) -> bool {
        rows <= self.max_rows && vocab == self.vocab
    }

    /// Writes `requests` for `rows` logit rows to the staging buffers. Call [`run`](Self::run) next.
    pub fn stage(&mut self, rows: usize, requests: &[SampleRequest<'_>]) -> Result<Staged> {
        assert!(requests.iter().all(|c| (c.row as usize) < rows), "a sampling request refers to a row without logits");
        let plain = |c: &SampleRequest<'_>| {
            c.temperature == 0.0 && c.bias.is_empty() && c.seen.is_empty() && c.allowed.is_none()
        };
        let greedy = requests.iter().all(plain);
        let logprobs = requests.iter().any(|c| c.logprobs.is_some());
        let mut staged = Staged { rows, greedy, logprobs, parameter_bytes: 0, mask_bytes: 0 };
        if !greedy || logprobs {
            // Wait until the previous upload no longer reads the staging buffers.
            self.done.synchronize()?;
            staged.parameter_bytes = self.stage_parameters(rows, requests)?;
            staged.mask_bytes = self.stage_masks(requests.iter().filter_map(|request| request.allowed))?;
        }
        self.pending.clear();
        self.pending.extend(requests.iter().map(|request| (request.row, request.logprobs)));
        Ok(staged)
    }

    /// See [`Sampling::sample`](distkv_compute::device::Sampling::sample). `counts` is the address of the number of rows in use;
    /// `next` receives the tokens for the next step's embedding.
    pub fn run(
        &mut self,
        stream: &Stream,
        counts: u64,
        logits: &Buffer,
        staged: Staged,
        next: &GpuMemory,
    ) -> Result<()> {
        let Staged { rows, greedy, logprobs, parameter_bytes, mask_bytes } = staged;
        let vocab = self.vocab;
        self.check(logits, rows, next);
        for (memory, bytes) in [(self.masks.as_mut(), mask_bytes), (Some(&mut self.parameters), parameter_bytes)] {
            if let Some((device, host)) = memory.filter(|_| bytes > 0) {
                device.upload(stream, 0, host, 0..bytes)?;
            }
        }
        let at = |word: usize| self.result_address(word);
        if greedy {
            self.argmax(stream, counts, (logits, rows), at(0), next)?;
        } else {
            let arguments = api::Sample {
                logits: logits.address(),
                weights: self.weights.as_ref().map_or(0, GpuMemory::address),
                params: self.parameters.0.address(),
                entries: self.parameters.0.address() + entries_at(rows) as u64,
                masks: self.masks.as_ref().map_or(0, |(device, _)| device.address()),
                tokens: at(0),
                chosen: next.address(),
                flags: at(1),
                rows: counts,
                vocab: vocab as u32,
                stride: vocab as u32,
            };
            let (kernel, cluster) = self.sample.map_or((self.sample_global, 1), |kernel| (kernel, CLUSTER));
            let threads = if rows < 32 { 1024 } else { 512 };
            let grid = Grid { blocks: (cluster, rows.max(1) as u32, 1), threads, cluster };
            // SAFETY: as above; parameters and entries were uploaded for `rows` rows, and the kernel skips tokens
            // outside the vocabulary.
            unsafe { kernel.launch_pdl(stream, grid, &arguments)? };
        }
        if logprobs {
            let arguments = api::Logprobs {
                scales: self.parameters.0.address() + scales_at(rows) as u64,
                logits: logits.address(),
                tokens: next.address(),
                given: self.parameters.0.address() + given_at(rows) as u64,
                counts: self.parameters.0.address() + counts_at(rows) as u64,
                chosen: at(2),
                ranks: at(RANK),
                top_tokens: at(3),
                top: at(3 + TOP),
                rows: counts,
                vocab: vocab as u32,
                stride: vocab as u32,
            };
            let cluster = if self.clusters { CLUSTER } else { 1 };
            let grid = Grid { blocks: (cluster, rows.max(1) as u32, 1), threads: 1024, cluster };
            // SAFETY: the logits and the results hold `rows` rows, as checked.
            unsafe { self.logprobs.launch_pdl(stream, grid, &arguments)? };
        }
        self.done.record(stream)
    }

    /// See [`HeadKernels::choose_drafts`](distkv_compute::device::HeadKernels::choose_drafts). Each depth has an array of the results.
    pub fn draft(
        &mut self,
        stream: &Stream,
        counts: u64,
        (logits, rows): (&Buffer, usize),
        depth: usize,
        next: &GpuMemory,
    ) -> Result<()> {
        assert!(depth < MAX_DRAFTS, "too many draft steps");
        self.check(logits, rows, next);
        self.argmax(stream, counts, (logits, rows), self.result_address(FIRST_DRAFT + depth), next)?;
        self.done.record(stream)
    }

    /// See [`HeadKernels::read_drafts`](distkv_compute::device::HeadKernels::read_drafts).
    pub fn read_drafts(&mut self, rows: &[usize]) -> Result<Vec<u32>> {
        self.done.synchronize()?;
        let arrays = bytemuck::cast_slice::<u8, u32>(self.results.bytes()).chunks(self.max_rows).skip(FIRST_DRAFT);
        Ok(arrays.zip(rows).flat_map(|(array, rows)| &array[..*rows]).copied().collect())
    }

    fn check(&self, logits: &Buffer, rows: usize, next: &GpuMemory) {
        assert!(
            logits.is_f32() && logits.cols() == self.vocab && rows <= logits.rows() && rows <= self.max_rows,
            "logits do not match the sampler's shape"
        );
        assert!(rows * size_of::<u32>() <= next.len(), "buffer for sampled tokens is too small");
    }

    fn result_address(&self, word: usize) -> u64 {
        self.results.address() + (word * self.max_rows * 4) as u64
    }

    /// Writes the likeliest token of each row to the array of the results at `tokens`, and to `next`.
    fn argmax(
        &self,
        stream: &Stream,
        counts: u64,
        (logits, rows): (&Buffer, usize),
        tokens: u64,
        next: &GpuMemory,
    ) -> Result<()> {
        let (cluster, threads) = match rows {
            _ if !self.clusters => (1, 1024),
            0..=16 => (8, 1024),
            17..=64 => (8, 512),
            _ => (1, 1024),
        };
        let arguments = api::Argmax {
            logits: logits.address(),
            tokens,
            chosen: next.address(),
            flags: self.result_address(1),
            rows: counts,
            vocab: self.vocab as u32,
            stride: self.vocab as u32,
        };
        let grid = Grid { blocks: (cluster, rows.max(1) as u32, 1), threads, cluster };
        // SAFETY: the logits and the results hold `rows` rows, as the caller has checked.
        unsafe { self.argmax.launch_pdl(stream, grid, &arguments) }
    }

    fn stage_parameters(&mut self, rows: usize, requests: &[SampleRequest<'_>]) -> Result<usize> {
        let needed = params::max_bytes(rows, requests);
        if needed > self.parameters.0.len() {
            let bytes = needed.next_power_of_two();
            self.parameters = (GpuMemory::new(&self.context, bytes, "sampling")?, Pinned::new(&self.context, bytes)?);
        }
        Ok(params::write(self.parameters.1.bytes_mut(), rows, requests, TOP.min(self.vocab) as u32))
    }

    fn stage_masks<'a>(&mut self, masks: impl Iterator<Item = &'a [u32]> + Clone) -> Result<usize> {
        let words = self.vocab.div_ceil(32);
        let bytes = masks.clone().count() * words * 4;
        if bytes == 0 {
            return Ok(0);
        }
        if self.masks.as_ref().is_none_or(|(device, _)| device.len() < bytes) {
            let capacity = bytes.next_power_of_two();
            self.masks =
                Some((GpuMemory::new(&self.context, capacity, "sampling")?, Pinned::new(&self.context, capacity)?));
        }
        let Some((_, host)) = &mut self.masks else { unreachable!("allocated above") };
        for (mask, to) in masks.zip(host.bytes_mut().chunks_exact_mut(words * 4)) {
            let mask_bytes: &[u8] = bytemuck::cast_slice(&mask[..mask.len().min(words)]);
            to[..mask_bytes.len()].copy_from_slice(mask_bytes);
            to[mask_bytes.len()..].fill(0);
        }
        Ok(bytes)
    }

    /// Waits for the kernels and appends their results to `out`.
    pub fn read(&mut self, out: &mut Vec<SampledToken>) -> Result<()> {
        self.done.synchronize()?;
        let words: &[u32] = bytemuck::cast_slice(self.results.bytes());
        let max_rows = self.max_rows;
        for (row, logprobs) in self.pending.drain(..) {
            let row = row as usize;
            let token = words[row];
            let flag = words[max_rows + row];
            let top = |n: u32| {
                let tokens = &words[3 * max_rows + row * TOP..][..n as usize];
                let values = &words[(3 + TOP) * max_rows + row * TOP..][..n as usize];
                tokens.iter().zip(values).map(|(&token, &bits)| (token, f32::from_bits(bits))).collect()
            };
            out.push(SampledToken {
                token: (flag == 0).then_some(token),
                logprobs: logprobs.map(|n| Logprobs {
                    sampled: f32::from_bits(words[2 * max_rows + row]),
                    rank: words[RANK * max_rows + row],
                    top: top(n.min(TOP as u32).min(self.vocab as u32)),
                }),
            });
        }
        Ok(())
    }
}

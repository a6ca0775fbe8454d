//! Runs a vision tower in short pieces, so that the steps of the language model can come between them.
//!
//! A frame's patches are divided into chunks, and a piece is one [pass](Pass) over one chunk. To its device, each piece
//! is a step of one sequence that follows all the patches, so that causal attention sees them all. The patches are
//! ordered by token, so the patches that merge into one token are in the same chunk.

use std::iter::zip;
use std::ops::Range;
use std::time::{Duration, Instant};

use distkv_compute::device::{
    AttentionShape, AttnSeq, Device, Gelu, HeadRows, KvLayer, Result, RowSlot, StepImages, StepInput,
};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvRun;

use super::Vision;
use super::config::{Merge, PositionTable, TowerConfig};
use super::memory::{Scratch, TowerBuffers, patch_columns, piece_sizes};
use super::pixels::Pixels;
use super::processor::{Processor, Size};
use super::weights::{Layer, Linear, Loader, Lookup, Norm, Stage};
use crate::buffers::Buffers;

/// A [`Tower`] on any device.
pub trait Encoder: Send {
    /// Begins an image, and abandons an unfinished one.
    fn start(&mut self, pixels: Pixels);

    /// Computes the next piece and waits for it. The last one returns the image's embeddings, `[tokens, levels, hidden]`.
    fn advance(&mut self) -> Result<Option<Vec<f32>>>;

    /// Computes all pieces of an image.
    fn encode(&mut self, pixels: Pixels) -> Result<Vec<f32>> {
        self.start(pixels);
        std::iter::repeat_with(|| self.advance()).find_map(Result::transpose).expect("the pieces repeat")
    }
}

#[derive(Clone, Copy)]
enum Pass {
    Embed,
    /// Computes Q, K and V of this layer.
    Keys(usize),
    Attend(usize),
    Mlp(usize),
    /// Computes this level of the embeddings.
    Project(usize),
}

/// What a tower is loaded from.
pub(super) struct TowerSource<'a> {
    pub config: &'a TowerConfig,
    pub tensors: Lookup<'a>,
    /// See [`Processor`].
    pub mean: [f32; 3],
    pub deviation: [f32; 3],
    /// Of a frame.
    pub max_tokens: usize,
}

/// A vision tower on a device of its own.
pub struct Tower<D: Device> {
    config: TowerConfig,
    heads: AttentionShape,
    /// For each channel, the input that each of its 256 values becomes.
    normalized: [Vec<f32>; 3],
    patch_embedding: Linear<D>,
    table: Vec<f32>,
    pre_norm: Option<Norm<D>>,
    layers: Vec<Layer<D>>,
    projectors: Vec<Vec<(Stage<D>, D::Buffer)>>,
    passes: Vec<Pass>,
    chunk_rows: usize,
    /// The residual stream and the QKV rows of each chunk.
    chunks: Vec<[D::Buffer; 2]>,
    scratch: Scratch<D>,
    clipping: Buffers<D>,
    job: Option<Job>,
    pool: KvPool,
    device: D,
}

/// The image that is being encoded.
struct Job {
    pixels: Pixels,
    /// The number of pieces that are done.
    done: usize,
    embeddings: Vec<f32>,
}

impl<D: Device> Tower<D> {
    /// Allocates all memory for the largest image. A piece has at most `max_rows` patches, which must be at least a
    /// [token's](TowerConfig::group).
    pub fn load(device: D, vision: &Vision, max_rows: usize) -> Result<Self> {
        let tensors = &|name: &str| vision.tensors.get(name);
        let Processor { mean, deviation, .. } = vision.processor;
        let source =
            TowerSource { config: &vision.config, tensors, mean, deviation, max_tokens: vision.max_frame_tokens() };
        let tower = Self::load_from(device, &source, max_rows);
        vision.tensors.release();
        tower
    }

    pub(super) fn load_from(mut device: D, source: &TowerSource<'_>, max_rows: usize) -> Result<Self> {
        let TowerSource { config, tensors, mean, deviation, max_tokens } = *source;
        let (patches, rows) = piece_sizes(config, max_tokens, max_rows);
        let heads = AttentionShape { head_dim: device.tower_head_dim(config.heads.head_dim), ..config.heads };
        let mut loader = Loader { device: &mut device, config, tensors, heads, clipping: Default::default() };
        let patch_embedding = loader.patch_embedding(patch_columns(config))?;
        let table =
            if config.table == PositionTable::None { Vec::new() } else { loader.values("v.position_embd.weight") };
        let pre_norm = config.has_pre_norm.then(|| loader.norm("v.pre_ln", config.eps)).transpose()?;
        let layers = (0..config.layers).map(|index| loader.layer(index)).collect::<Result<_>>()?;
        let stages = config.projectors.iter().map(|it| loader.projector(&it.stages)).collect::<Result<Vec<_>>>()?;
        let clipping = loader.clipping.allocate(loader.device, rows)?;

        let TowerBuffers { chunks, scratch, projected } =
            TowerBuffers::new(&mut device, config, &heads, patches, rows)?;
        let projectors = zip(stages, projected).map(|(stages, outputs)| zip(stages, outputs).collect()).collect();
        let normalized =
            [0, 1, 2].map(|c| (0..256).map(|value| (value as f32 / 255.0 - mean[c]) / deviation[c]).collect());
        Ok(Self {
            config: config.clone(),
            heads,
            normalized,
            patch_embedding,
            table,
            pre_norm,
            layers,
            projectors,
            passes: passes(config),
            chunk_rows: rows,
            chunks,
            scratch,
            clipping,
            job: None,
            pool: device.tower_pool(&heads, patches)?,
            device,
        })
    }

    /// Encodes blank images of up to a whole chunk, each twice, so that the device has loaded and allocated everything.
    /// Returns the device then, or `None` if it stopped early because the mean piece took longer than `slow`.
    pub fn warm_up(&mut self, slow: Duration) -> Result<Option<&mut D>> {
        let most = self.chunk_rows / self.config.group();
        let cell = self.config.patch * self.config.merge;
        for tokens in (0..).map(|power| 4usize.pow(power)).take_while(|tokens| *tokens < most).chain([most]) {
            let height = (1..=tokens.isqrt()).rfind(|height| tokens.is_multiple_of(*height)).unwrap_or(1);
            let grid = Size { width: tokens / height, height };
            self.encode(Pixels::painted(grid, cell, |_, _| [0; 4]))?;
            let started = Instant::now();
            self.encode(Pixels::painted(grid, cell, |_, _| [0; 4]))?;
            if started.elapsed() > slow * self.passes.len() as u32 {
                return Ok(None);
            }
        }
        Ok(Some(&mut self.device))
    }

    /// The row and the column of the patch with this index in a frame of `job`.
    fn place(&self, job: &Job, patch: usize) -> (usize, usize) {
        let merge = self.config.merge;
        let width = job.pixels.geometry.grid.width;
        let token = patch / self.config.group();
        let within = patch % self.config.group();
        (token / width * merge + within / merge, token % width * merge + within % merge)
    }

    /// Begins the device's step for these `patches`.
    fn begin_step(&mut self, job: &Job, patches: Range<usize>) -> Result<()> {
        let all = (job.pixels.geometry.grid.area() * self.config.group()) as u32;
        let size = self.pool.shape().block_tokens;
        let slot = |patch: u32| RowSlot { position: all + patch, block: patch / size, offset: patch % size };
        let slots: Vec<_> = (patches.start as u32..patches.end as u32).map(slot).collect();
        let run = |block| KvRun { block, position: block * size, tokens: size.min(all - block * size) };
        let runs: Vec<_> = (0..all.div_ceil(size)).map(run).collect();
        let positions = patches.map(|patch| self.place(job, patch)).map(|(row, col)| [row as u32, col as u32, 0]);
        let rows = slots.len() as u32;
        let position = slots[0].position;
        let step = StepInput {
            tokens: &vec![0; slots.len()],
            slots: &slots,
            seqs: &[AttnSeq { row: 0, rows, position, run: 0, runs: runs.len() as u32 }],
            runs: &runs,
            decoding: 0,
            eager: true,
            logit_rows: &[],
            local_groups: &[],
            images: &StepImages { positions: positions.collect(), ..StepImages::default() },
            adapters: &[],
            head: HeadRows::NONE,
        };
        self.device.begin_step(&self.config.rope, &step, &self.pool, &[]).map(drop)
    }

    /// Uploads the pixels of these `patches`, and sets their residual stream to their position embeddings.
    fn upload(&mut self, job: &Job, frame: usize, patches: Range<usize>) -> Result<()> {
        let side = self.config.patch;
        let hidden = self.config.hidden;
        let rows = patches.len();
        let cols = patch_columns(&self.config);
        let mut inputs = vec![0.0; rows * cols];
        let mut positions = vec![0.0; rows * hidden];
        let each_row = inputs.chunks_exact_mut(cols).zip(positions.chunks_exact_mut(hidden));
        for (patch, (input, position)) in patches.clone().zip(each_row) {
            let (row, col) = self.place(job, patch);
            for (index, line) in input.chunks_exact_mut(side).take(3 * side).enumerate() {
                let channel = index / side;
                let pixels = job.pixels.line(frame, (col * side, row * side + index % side), side);
                line.iter_mut()
                    .zip(pixels)
                    .for_each(|(to, pixel)| *to = self.normalized[channel][pixel[channel] as usize]);
            }
            for (entry, weight) in self.table_entries(job, row, col).into_iter().filter(|(_, weight)| *weight > 0.0) {
                position.iter_mut().zip(&self.table[entry * hidden..]).for_each(|(to, value)| *to += weight * value);
            }
        }
        self.device.upload(&inputs, rows, &mut self.scratch.patches)?;
        self.device.upload(&positions, rows, &mut self.chunks[patches.start / self.chunk_rows][0])
    }

    /// The rows of the position table that add up to a patch's embedding, and their weights.
    fn table_entries(&self, job: &Job, row: usize, col: usize) -> Vec<(usize, f32)> {
        match self.config.table {
            PositionTable::None => Vec::new(),
            PositionTable::Axes(len) => vec![(col, 1.0), (len + row, 1.0)],
            PositionTable::Square(side) => {
                // Bilinear interpolation with aligned corners.
                let neighbors = |index: usize, tokens: usize| {
                    let scaled = index * (side - 1);
                    let last = (tokens * self.config.merge - 1).max(1);
                    let fraction = (scaled % last) as f32 / last as f32;
                    [(scaled / last, 1.0 - fraction), (scaled / last + 1, fraction)]
                };
                let grid = job.pixels.geometry.grid;
                let in_row =
                    |(y, high): (usize, f32)| neighbors(col, grid.width).map(|(x, wide)| (y * side + x, high * wide));
                neighbors(row, grid.height).into_iter().flat_map(in_row).collect()
            }
        }
    }

    fn run(&mut self, job: &mut Job, frame: usize, pass: Pass, patches: Range<usize>) -> Result<()> {
        self.begin_step(job, patches.clone())?;
        if let Pass::Embed = pass {
            self.upload(job, frame, patches.clone())?;
        }
        let Self { device, heads, pool, layers, clipping, scratch, .. } = self;
        let Scratch { patches: pixels, normed, attended, lse, up, gated } = scratch;
        let rows = patches.len();
        let [residual, qkv] = &mut self.chunks[patches.start / self.chunk_rows];
        let kv = KvLayer::full(0);
        let (output, norm, x) = match pass {
            Pass::Embed => (&self.patch_embedding, &self.pre_norm, &*pixels),
            Pass::Keys(index) => {
                let layer = &layers[index];
                layer.attention.norm.run(device, residual, rows, normed);
                layer.attention.input.run(device, normed, rows, clipping, qkv);
                device.rope_append(heads, 0, layer.head_norms(), kv, pool, qkv);
                return Ok(());
            }
            Pass::Attend(index) => {
                device.attention(heads, None, kv, pool, qkv, attended, lse);
                (&layers[index].attention.output, &layers[index].attention.post_norm, &*attended)
            }
            Pass::Mlp(index) => {
                let mlp = &layers[index].mlp;
                mlp.norm.run(device, residual, rows, normed);
                mlp.input.run(device, normed, rows, clipping, up);
                match self.config.gating {
                    Some(gating) => device.glu(up, rows, gating, gated),
                    None => device.gelu(up, rows, Gelu::Tanh),
                }
                (&mlp.output, &mlp.post_norm, if self.config.gating.is_some() { &*gated } else { &*up })
            }
            Pass::Project(level) => return self.project(job, frame, level, patches),
        };
        output.add(device, (x, rows), norm.as_ref(), (clipping, normed), residual);
        Ok(())
    }

    /// Runs a projector, and stores its output among the job's embeddings.
    fn project(&mut self, job: &mut Job, frame: usize, level: usize, patches: Range<usize>) -> Result<()> {
        let group = self.config.group();
        let hidden = self.config.hidden;
        let out = self.config.out;
        let mut rows = patches.len();
        let mut host = vec![0.0; patches.len() * hidden];
        for index in 0..self.projectors[level].len() {
            if rows < patches.len() {
                // Kernels on a GPU take the number of rows from the step.
                self.device.end_step()?;
                self.begin_step(job, 0..rows)?;
            }
            let (before, rest) = self.projectors[level].split_at_mut(index);
            let x = before.last().map_or(&self.chunks[patches.start / self.chunk_rows][0], |(_, buffer)| buffer);
            let (stage, buffer) = &mut rest[0];
            let device = &mut self.device;
            match stage {
                Stage::Norm(norm) => norm.run(device, x, rows, buffer),
                Stage::Linear(linear, has_gelu) => {
                    linear.run(device, x, rows, &mut self.clipping, buffer);
                    if *has_gelu {
                        device.gelu(buffer, rows, Gelu::Exact);
                    }
                }
                Stage::Merge(merge, standardization) => {
                    device.download(x, rows, &mut host)?;
                    rows /= group;
                    device.upload(&merged(&host, (group, hidden), *merge, standardization.as_ref()), rows, buffer)?;
                }
            }
        }
        host.resize(rows * out, 0.0);
        self.device.download(&self.projectors[level].last().expect("a projector has stages").1, rows, &mut host)?;
        let first = frame * job.pixels.geometry.grid.area() + patches.start / group;
        for (token, row) in
            job.embeddings.chunks_exact_mut(self.config.levels() * out).skip(first).zip(host.chunks(out))
        {
            token[level * out..][..out].copy_from_slice(row);
        }
        Ok(())
    }
}

impl<D: Device> Encoder for Tower<D> {
    fn start(&mut self, pixels: Pixels) {
        let embeddings = vec![0.0; pixels.geometry.tokens() * self.config.levels() * self.config.out];
        self.job = Some(Job { pixels, done: 0, embeddings });
    }

    fn advance(&mut self) -> Result<Option<Vec<f32>>> {
        let mut job = self.job.take().expect("an image was started");
        let patches = job.pixels.geometry.grid.area() * self.config.group();
        let chunks = patches.div_ceil(self.chunk_rows);
        let passes = self.passes.len();
        let frame = job.done / chunks / passes;
        let pass = job.done / chunks % passes;
        let first = job.done % chunks * self.chunk_rows;
        self.run(&mut job, frame, self.passes[pass], first..patches.min(first + self.chunk_rows))?;
        self.device.end_step()?;
        self.device.download(&self.scratch.lse, 0, &mut [])?;
        job.done += 1;
        if job.done == job.pixels.frames() * passes * chunks {
            return Ok(Some(job.embeddings));
        }
        self.job = Some(job);
        Ok(None)
    }
}

/// The passes over a frame, in order.
fn passes(config: &TowerConfig) -> Vec<Pass> {
    let mut passes = vec![Pass::Embed];
    for layer in 0..config.layers {
        passes.extend([Pass::Keys(layer), Pass::Attend(layer), Pass::Mlp(layer)]);
        passes.extend((0..config.levels()).filter(|&level| config.projectors[level].layer == layer).map(Pass::Project));
    }
    passes
}

/// Merges every `group` rows of `hidden` elements into one.
fn merged(rows: &[f32], (group, hidden): (usize, usize), merge: Merge, standard: Option<&[Vec<f32>; 2]>) -> Vec<f32> {
    let tokens = rows.chunks_exact(group * hidden);
    match merge {
        Merge::Concatenate => rows.to_vec(),
        Merge::Interleave => {
            tokens.flat_map(|token| (0..token.len()).map(move |at| token[at % group * hidden + at / group])).collect()
        }
        Merge::Mean | Merge::StandardizedMean => {
            let element = |token: &[f32], at: usize| {
                let mean = token[at..].iter().step_by(hidden).sum::<f32>() / group as f32;
                standard.map_or(mean, |[bias, scale]| (mean * (hidden as f32).sqrt() - bias[at]) * scale[at])
            };
            tokens.flat_map(|token| (0..hidden).map(move |at| element(token, at))).collect()
        }
    }
}

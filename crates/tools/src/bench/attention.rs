//! `distkv bench attention`: MicroAttention over a paged KV cache, compared with the memory read bandwidth that the
//! same threads or GPU reach in the same run.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use distkv_compute::device::cpu::bandwidth::ReadSweep;
use distkv_compute::device::cpu::{CpuHolder, CpuOptions, Math};
use distkv_compute::device::mailbox::{Geometry, HEADER, LanePort, LaneWords, Mailbox};
use distkv_compute::device::prelude::*;
use distkv_compute::device::{
    AttentionShape, AttnSeq, DeviceError, HeadRows, HeldStep, HolderKernel, KvLayer, LaneRows, LayerAttention, Rope,
    RowSlot, SlotBody, StepImages, StepInput,
};
use distkv_cuda::driver::{Event, Graph, Stream};
use distkv_cuda::{CudaDevice, CudaOptions, Element, Feature, Features};
use distkv_engine::node::device::DeviceName;
use distkv_kv::exchange::QueryDtype;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, KvDtype, KvRun, KvShape};
use hdrhistogram::Histogram;

use super::kv::fill;
use super::report::{Output, Report};

/// Number of measurement rounds; read bandwidth is measured again before each.
const ROUNDS: u32 = 8;
/// Minimum number of kernel launches timed together. They share one CUDA graph so that, like the layers of a step, each
/// launch overlaps the end of the previous one.
const LAUNCHES: usize = 8;

/// Arguments of `distkv bench attention`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Number of query heads.
    #[arg(long, default_value_t = 32)]
    pub heads: usize,
    /// Number of KV heads; must divide --heads.
    #[arg(long, default_value_t = 8)]
    pub kv_heads: usize,
    /// Head dimension.
    #[arg(long, default_value_t = 128)]
    pub head_dim: usize,
    /// Measure multi-head latent attention (MLA) with this rank. A token stores --head-dim elements, of which this many
    /// are also its value; DeepSeek has `--latent-rank 512 --head-dim 576`.
    #[arg(long, conflicts_with = "kv_heads")]
    pub latent_rank: Option<usize>,
    /// Context length of each sequence, in tokens.
    #[arg(long, default_value_t = 8192)]
    pub depth: usize,
    /// Number of sequences.
    #[arg(long, default_value_t = 1)]
    pub batch: usize,
    /// Leading tokens whose rBlocks all sequences share.
    #[arg(long, default_value_t = 0)]
    pub shared: usize,
    /// Query tokens per sequence: 1 for decode, more for a prefill chunk.
    #[arg(long, default_value_t = 1)]
    pub rows: usize,
    /// KV cache data type: bf16, f16, f32 or fp8.
    #[arg(long, default_value = "bf16", value_parser = kv_dtype)]
    pub kv_dtype: KvDtype,
    /// KV cache block (rBlock) size, in tokens.
    #[arg(long, default_value_t = distkv_kv::rblock::DEFAULT_BLOCK_TOKENS)]
    pub block_tokens: usize,
    /// Device to run on: `cpu` or `cuda:N`.
    #[arg(long, env = "DISTKV_DEVICE", default_value_t)]
    pub device: DeviceName,
    /// Number of CPU threads [default: one per core].
    #[arg(long)]
    pub threads: Option<usize>,
    /// Minimum amount of KV cache that the iterations cycle through, in MiB. Use several times the last-level cache
    /// size, or the benchmark measures that cache.
    #[arg(long, default_value_t = 1024)]
    pub rotation: usize,
    /// Measurement duration, in seconds.
    #[arg(long, default_value_t = 5.0)]
    pub seconds: f64,
    #[command(flatten)]
    pub output: Output,
}

fn kv_dtype(name: &str) -> Result<KvDtype, String> {
    match name {
        "bf16" => Ok(KvDtype::Bf16),
        "f16" => Ok(KvDtype::F16),
        "f32" => Ok(KvDtype::F32),
        "fp8" => Ok(KvDtype::Fp8),
        _ => Err("must be bf16, f16, f32 or fp8".into()),
    }
}

pub fn run(args: Args) -> anyhow::Result<()> {
    let stored = args.latent_rank.map_or(format!("{} kv heads", args.kv_heads), |rank| format!("latent rank {rank}"));
    let mut report = Report::new(format!(
        "MicroAttention: {} query heads, {stored}, head_dim {}, depth {}, batch {}, rows {}, {:?} KV",
        args.heads, args.head_dim, args.depth, args.batch, args.rows, args.kv_dtype
    ));
    measure(&args, &mut report)?;
    report.emit(&args.output)
}

fn measure(args: &Args, report: &mut Report) -> anyhow::Result<()> {
    let kv_heads = if args.latent_rank.is_some() { 1 } else { args.kv_heads };
    ensure!(kv_heads > 0 && args.heads.is_multiple_of(kv_heads), "--kv-heads must divide --heads");
    ensure!(
        args.latent_rank.is_none_or(|rank| (1..args.head_dim).contains(&rank)),
        "--latent-rank must be greater than 0 and less than --head-dim"
    );
    ensure!(args.head_dim > 0 && args.head_dim.is_multiple_of(2), "--head-dim must be even");
    ensure!(
        args.batch > 0 && args.rows > 0 && args.block_tokens > 0,
        "--batch, --rows and --block-tokens must be greater than 0"
    );
    ensure!(args.depth >= args.rows, "--depth must be at least --rows");
    let shape = AttentionShape {
        heads: args.heads,
        kv_heads,
        head_dim: args.head_dim,
        scale: 1.0 / (args.head_dim as f32).sqrt(),
        latent: args.latent_rank,
    };
    let mut kv = KvShape {
        layers: 1,
        kv_heads: u32::try_from(kv_heads)?,
        head_dim: u32::try_from(shape.stored_head_dim())?,
        block_tokens: u32::try_from(args.block_tokens)?,
        dtype: args.kv_dtype,
    };
    let blocks = args.batch * kv.blocks_for(args.depth);
    // Iterations cycle through layers, so the layer count sets the working set size.
    kv.layers = u32::try_from((args.rotation << 20).div_ceil(blocks * kv.layer_bytes()).max(1))?;
    ensure!(args.shared + args.rows <= args.depth, "--shared must leave --rows of --depth to each sequence");
    let (seqs, mut runs) = layout(args, blocks);
    seqs.iter().for_each(|seq| runs.copy_within(..args.shared / args.block_tokens, seq.run as usize));
    let work = Fixture { shape, kv, blocks, layout: (seqs, runs) };
    match args.device {
        DeviceName::Cpu => on_cpu(args, &work, report),
        DeviceName::Cuda(ordinal) => on_gpu(args, &work, ordinal, report),
    }
}

/// The attention problem to time.
struct Fixture {
    shape: AttentionShape,
    kv: KvShape,
    blocks: usize,
    layout: (Vec<AttnSeq>, Vec<KvRun>),
}

/// A `[rows, width]` matrix of values between −1 and 1.
fn test_matrix(rows: usize, width: usize) -> Vec<f32> {
    (0..rows * width).map(|i| (i * 37 % 101) as f32 / 50.0 - 1.0).collect()
}

fn on_cpu(args: &Args, work: &Fixture, report: &mut Report) -> anyhow::Result<()> {
    let Fixture { shape, kv, blocks, layout: (seqs, runs) } = work;
    let options = CpuOptions::default();
    let threads = args.threads.unwrap_or(options.threads);
    let pool = Arc::new(KvPool::new(*kv, u32::try_from(*blocks)?).context("cannot allocate the KV cache")?);
    fill(&pool)?;
    let rows = args.batch * args.rows;
    let q = test_matrix(rows, shape.q_width());
    let mut partials = vec![0.0f32; q.len() + rows * shape.heads];
    let mut device = CpuHolder::new(CpuOptions { threads, ..options })?;
    let mut sweep = ReadSweep::new(threads)?;
    let mut layers = (0..kv.layers as usize).cycle();
    let attend = |_: &mut ()| {
        let layer = layers.next().unwrap_or(0);
        let start = Instant::now();
        let queries = bytemuck::cast_slice(&q);
        let partials = bytemuck::cast_slice_mut(&mut partials);
        let body = SlotBody { dtype: QueryDtype::F32, queries, partials };
        let layer = LayerAttention { heads: *shape, window: None, kv: layer };
        device.micro_attention(&layer, &pool, &HeldStep { id: 1, seqs, runs }, body)?;
        Ok(start.elapsed())
    };
    report.figure("threads", threads as f64, "");
    run_timed(args, work, &mut (), attend, |_| Ok(sweep.sweep()), report)
}

fn on_gpu(args: &Args, work: &Fixture, ordinal: usize, report: &mut Report) -> anyhow::Result<()> {
    let Fixture { shape, kv, blocks, layout: (seqs, runs) } = work;
    let rows = args.batch * args.rows;
    let options = CudaOptions {
        math: Math::Fast,
        features: Features::ALL.without(Feature::Graphs),
        ..CudaOptions::new(ordinal, Element::for_kv(args.kv_dtype)?, rows, args.batch)
    };
    let mut device = CudaDevice::new(options)?;
    let pool = device.pool(*kv, *blocks)?;
    fill(&pool)?;
    let mut qkv = device.buffer(rows, shape.qkv_width())?;
    let mut o = device.buffer(rows, shape.q_width())?;
    let mut lse = device.buffer_f32(rows, shape.heads)?;
    device.upload(&mut qkv, &test_matrix(rows, shape.qkv_width()))?;
    let tokens = vec![0; rows];
    let slots = vec![RowSlot { position: 0, block: 0, offset: 0 }; rows];
    let step = StepInput {
        tokens: &tokens,
        slots: &slots,
        seqs,
        runs,
        decoding: 0,
        eager: false,
        logit_rows: &[],
        local_groups: &[],
        images: StepImages::NONE,
        adapters: &[],
        head: HeadRows::NONE,
    };
    let rope = Rope { inv_freq: vec![1.0; shape.head_dim / 2], magnitude: 1.0, interleaved: false };
    device.begin_step(&rope.clone().into(), &step, &pool, &[])?;
    // Run once so that lazy initialization happens outside graph capture.
    device.attention(shape, None, KvLayer::full(0), &pool, &qkv, &mut o, &mut lse);
    device.end_step()?;
    // Shared prefixes are found only once the kernels are known.
    device.begin_step(&rope.clone().into(), &step, &pool, &[])?;
    device.attention(shape, None, KvLayer::full(0), &pool, &qkv, &mut o, &mut lse);
    device.end_step()?;
    let launches = LAUNCHES.next_multiple_of(kv.layers as usize);
    let attentions = LaunchGraph::capture(&mut device, launches, |device, i| {
        device.attention(shape, None, KvLayer::full(i % kv.layers as usize), &pool, &qkv, &mut o, &mut lse);
    })?;
    let attend = |_: &mut CudaDevice| attentions.time();
    report.figure("launches timed together", launches as f64, "");
    run_timed(args, work, &mut device, attend, |device| Ok(device.read_bandwidth()?), report)?;

    // Also time merging partial attention results: one per row, laid out like a creditor's reply.
    let creditor = InstanceId(1);
    let all = 0..rows as u32;
    let dtype = device.query_dtype();
    let geometry = Geometry { heads: shape.heads, head_dim: shape.head_dim, max_rows: rows, dtype };
    let mut inbox = Mailbox::new(geometry)?;
    let partials = inbox.body_mut(0, geometry.partial_bytes(rows) - HEADER);
    let (remote_o, remote_lse) = partials.split_at_mut(geometry.rows_bytes(rows));
    dtype.put(remote_o, test_matrix(rows, shape.q_width()).into_iter());
    QueryDtype::F32.put(remote_lse, test_matrix(rows, shape.heads).into_iter());
    let words = Arc::new(LaneWords::new(kv.layers as usize)?);
    let port = LanePort { outbox: Arc::new(Mailbox::new(geometry)?), inbox: Arc::new(inbox), words, gpudirect: None };
    match device.open_lane(creditor, port) {
        Err(DeviceError::Unsupported(why)) => {
            tracing::warn!("skipping the merge benchmark: {why}");
            return Ok(());
        }
        opened => opened?,
    }
    device.begin_step(
        &rope.clone().into(),
        &step,
        &pool,
        &[LaneRows { creditor, rows: std::slice::from_ref(&all), peer_mapped: false, is_eager: false }],
    )?;
    device.end_step()?;
    let merges =
        LaunchGraph::capture(&mut device, LAUNCHES, |device, _| device.merge_again(shape, creditor, &mut o, &mut lse))?;
    let mut times = Histogram::<u64>::new(3)?;
    let end = Instant::now() + Duration::from_secs_f64(args.seconds / f64::from(ROUNDS));
    while Instant::now() < end {
        times.record(merges.time()?.as_nanos().try_into()?)?;
    }
    report.latency("merge of a partial", times);
    Ok(())
}

/// Back-to-back kernel launches captured in one CUDA graph, as in a model step.
struct LaunchGraph {
    launches: usize,
    graph: Graph,
    events: [Event; 2],
    stream: Arc<Stream>,
}

impl LaunchGraph {
    /// Captures `launches` calls of `launch`, passing each its index.
    fn capture(
        device: &mut CudaDevice,
        launches: usize,
        mut launch: impl FnMut(&mut CudaDevice, usize),
    ) -> anyhow::Result<Self> {
        let stream = device.stream().clone();
        stream.synchronize()?;
        stream.begin_capture()?;
        (0..launches).for_each(|i| launch(device, i));
        let graph = stream.end_capture();
        device.end_step()?;
        let events = [Event::new(stream.context(), true)?, Event::new(stream.context(), true)?];
        Ok(Self { launches, graph: graph?, events, stream })
    }

    /// Replays the graph and returns the mean time per launch.
    fn time(&self) -> anyhow::Result<Duration> {
        let [begin, end] = &self.events;
        begin.record(&self.stream)?;
        self.stream.launch(&self.graph)?;
        end.record(&self.stream)?;
        end.synchronize()?;
        Ok(Duration::from_secs_f64(f64::from(end.since(begin)?) / 1e3 / self.launches as f64))
    }
}

/// Times `attend`, which cycles through the layers, and compares it with the read bandwidth (bytes/s) from `sweep`.
/// On a GPU, a sample is the mean time per launch of one graph replay.
fn run_timed<D>(
    args: &Args,
    work: &Fixture,
    device: &mut D,
    mut attend: impl FnMut(&mut D) -> anyhow::Result<Duration>,
    mut sweep: impl FnMut(&mut D) -> anyhow::Result<f64>,
    report: &mut Report,
) -> anyhow::Result<()> {
    let kv = &work.kv;
    let mut times = Histogram::<u64>::new(3)?;
    let mut bandwidths = Vec::new();
    // Warmup, to exclude lazy initialization.
    for _ in 0..2 {
        attend(device)?;
    }
    for _ in 0..ROUNDS {
        bandwidths.push(sweep(device)?);
        let end = Instant::now() + Duration::from_secs_f64(args.seconds / f64::from(ROUNDS));
        while Instant::now() < end {
            times.record(attend(device)?.as_nanos().try_into()?)?;
        }
    }
    bandwidths.sort_by(f64::total_cmp);
    let bandwidth = bandwidths[bandwidths.len() / 2];
    let bytes = (args.batch * args.depth * kv.token_bytes() / kv.layers as usize) as f64;
    let seconds = times.value_at_quantile(0.5) as f64 / 1e9;
    // (query, key) pairs under the causal mask; each costs one multiply-add per element with K and one with V.
    let pairs = args.rows * (args.depth - args.rows) + args.rows * (args.rows + 1) / 2;
    let flops =
        (2 * args.batch * pairs * args.heads * (args.head_dim + args.latent_rank.unwrap_or(args.head_dim))) as f64;
    report.latency("attention", times);
    report.figure("kv bytes", bytes / 1e6, "MB");
    report.figure("rotation", bytes * f64::from(kv.layers) / 1e9, "GB");
    report.figure("kv read", bytes / seconds / 1e9, "GB/s");
    report.figure("read bandwidth", bandwidth / 1e9, "GB/s");
    report.figure("share of bandwidth", bytes / seconds / bandwidth, "");
    report.figure("arithmetic", flops / seconds / 1e9, "GFLOP/s");
    Ok(())
}

/// Assigns each sequence blocks scattered over the pool, as in a fragmented KV cache.
fn layout(args: &Args, blocks: usize) -> (Vec<AttnSeq>, Vec<KvRun>) {
    let each = blocks / args.batch;
    let mut order: Vec<u32> = (0..blocks as u32).collect();
    order.sort_by_key(|block| u64::from(*block).wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 24);
    let runs = order
        .iter()
        .enumerate()
        .map(|(i, &block)| {
            let position = i % each * args.block_tokens;
            let tokens = (args.depth - position).min(args.block_tokens);
            KvRun { block, position: position as u32, tokens: tokens as u32 }
        })
        .collect();
    let seqs = (0..args.batch)
        .map(|i| AttnSeq {
            row: (i * args.rows) as u32,
            rows: args.rows as u32,
            position: (args.depth - args.rows) as u32,
            run: (i * each) as u32,
            runs: each as u32,
        })
        .collect();
    (seqs, runs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layout_covers_every_token_of_every_sequence() {
        let args = Args {
            heads: 4,
            kv_heads: 2,
            head_dim: 8,
            latent_rank: None,
            depth: 50,
            shared: 0,
            batch: 3,
            rows: 2,
            kv_dtype: KvDtype::F32,
            block_tokens: 16,
            threads: Some(1),
            device: DeviceName::Cpu,
            rotation: 1,
            seconds: 0.1,
            output: Output::default(),
        };
        let (seqs, runs) = layout(&args, 12);
        let mut blocks: Vec<u32> = runs.iter().map(|r| r.block).collect();
        blocks.sort_unstable();
        assert_eq!(blocks, (0..12).collect::<Vec<_>>());
        for seq in &seqs {
            let runs = &runs[seq.run as usize..][..seq.runs as usize];
            assert_eq!(runs.iter().map(|r| r.tokens).sum::<u32>(), 50);
            assert!(runs.windows(2).all(|w| w[0].position + w[0].tokens == w[1].position));
            assert_eq!(seq.position + seq.rows, 50);
        }
    }
}

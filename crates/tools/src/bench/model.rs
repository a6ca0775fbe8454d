//! `distkv bench model`: prefill and decode speed by batch size and context length, compared with the memory read
//! bandwidth measured in the same run.

use std::time::{Duration, Instant};

use anyhow::ensure;
use distkv_command::args::model::ModelArg;
use distkv_command::args::options::EngineOptions;
use distkv_compute::device::cpu::bandwidth::ReadSweep;
use distkv_compute::device::cpu::{CpuDevice, Math};
use distkv_compute::device::{self, Device, nvtx};
use distkv_cuda::CudaDevice;
use distkv_engine::engine::by_hand::ByHand;
use distkv_engine::node::device::{DeviceName, EngineDevice};
use distkv_engine::qualify::KERNEL_FEATURES;
use distkv_model::config::{LatentKind, Mixer, Mixture, ModelConfig};
use distkv_model::load::ModelFiles;
use distkv_model::share::{Division, Layout, Partition, Share, Traffic};
use distkv_model::synth;
use distkv_model::transformer::Transformer;
use distkv_model::weights::{LayerParam, Param, WeightSource};

use super::kv::fill;
use super::report::{Output, Report, histogram};

/// Arguments of `distkv bench model`.
#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("what").args(["MODEL", "model", "shape"]).required(true).multiple(true))]
#[command(after_help = "Examples:
  distkv model synth --shape bench-125m --dtype bf16 --seed 1 --out m && distkv bench model --model m --depth 0,8192
  distkv bench model --shape llama-3-70b --tensor-parallel-size 4 --device cuda")]
pub struct Args {
    #[command(flatten)]
    model: ModelArg,
    /// Instead of a model, use a built-in shape with random bf16 weights, which are generated in memory.
    #[arg(long, value_parser = clap::builder::PossibleValuesParser::new(synth::SHAPES))]
    shape: Option<String>,
    /// Measure one rank's share of the model at this tensor-parallel size, alone and without communication. The report
    /// has the bytes that its collectives would send.
    #[arg(long, default_value_t = 1)]
    tensor_parallel_size: usize,
    /// As in `distkv serve`. Prompt and context lengths then count this rank's tokens.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    decode_context_parallel_size: u16,
    /// Prompt lengths to measure prefill at, in tokens; 0 skips prefill.
    #[arg(long, value_delimiter = ',', default_value = "512")]
    prefill: Vec<usize>,
    /// Context lengths to measure decode at, in tokens already in the KV cache.
    #[arg(long, value_delimiter = ',', default_value = "0,8192")]
    depth: Vec<usize>,
    /// Decode batch sizes.
    #[arg(long, value_delimiter = ',', default_value = "1")]
    batch: Vec<usize>,
    /// Decode steps per measurement; also the number of prefill repetitions, up to 8.
    #[arg(long, default_value_t = 64)]
    steps: usize,
    #[command(flatten)]
    engine: EngineOptions,
    #[command(flatten)]
    output: Output,
}

impl Args {
    fn open(&self) -> anyhow::Result<ModelFiles> {
        let Some(name) = &self.shape else { return self.model.open() };
        ensure!(self.model.explicit_path().is_none(), "both a model and --shape were given; leave one out");
        Ok(synth::synth_in_memory(name, &synth::shape(name).expect("clap has checked the name"), 0)?)
    }
}

pub fn run(args: Args) -> anyhow::Result<()> {
    match args.engine.device {
        DeviceName::Cpu => {
            let mut sweep = ReadSweep::new(args.engine.threads())?;
            run_on::<CpuDevice>(&args, move |_| Ok(sweep.sweep()))
        }
        DeviceName::Cuda(_) => run_on::<CudaDevice>(&args, |device| Ok(device.read_bandwidth()?)),
    }
}

/// Runs the benchmark on one device type. `sweep` measures the device's read bandwidth in bytes/s.
fn run_on<D: EngineDevice>(args: &Args, mut sweep: impl FnMut(&mut D) -> anyhow::Result<f64>) -> anyhow::Result<()>
where
    D::Matrix: 'static,
    D::Vector: 'static,
    D::Buffer: 'static,
{
    let files = args.open()?;
    let weights = files.weights.as_ref();
    let ranks = args.tensor_parallel_size;
    let deepest = args.depth.iter().copied().max().unwrap_or(0);
    let batch = args.batch.iter().copied().max().unwrap_or(1);
    ensure!(batch > 0 && args.steps > 0, "--batch and --steps must be at least 1");
    ensure!(weights.total_bytes() > 0, "the model has no weights");
    ensure!(!files.config.has_head(), "unsupported: --prediction-head, because this benchmark does not speculate");
    let layout = Layout { tensor: ranks, pipeline: 1 };
    // No rank has a larger share than the first.
    let partition = Partition::new(&args.engine.with_kv_layout(&files.config), weights, layout, &[1])?;
    let of_device = if args.engine.device == DeviceName::Cpu { Division::CPU } else { Division::GPU };
    let token_ranks = args.decode_context_parallel_size.into();
    let partition = partition.divide(weights, Division { token_ranks, ..of_device })?;
    let share = partition.share(0);
    let longest = args.prefill.iter().copied().max().unwrap_or(0);
    let threads = args.engine.threads();
    let mut parts = args.engine.model_parts(&files, None, threads)?;
    let shape = share.config.kv_shape(parts.block_tokens, parts.kv_dtype);
    let groups = partition.local_groups(parts.block_tokens, parts.kv_dtype);
    // Prefill runs one prompt at a time, so it can reuse the blocks of the decode sequences.
    let blocks_per_sequence = shape.blocks_for(deepest + args.steps);
    let blocks = groups.pool_blocks((blocks_per_sequence * batch).max(shape.blocks_for(longest)).max(4), batch);
    parts.memory.kv_bytes = Some(blocks * parts.kv_shape().block_bytes());
    parts.schedule.max_rows = longest.max(batch).max(1);
    parts.schedule.max_sequences = batch;
    let rows = parts.schedule.max_rows;
    let bytes = share.weight_bytes(weights) as f64;
    parts.token_ranks = token_ranks;
    parts.gpu.request.limit_to(KERNEL_FEATURES);
    parts.qualify(layout)?;
    nvtx::open();
    let mut device = D::create(!args.engine.no_pin, &parts)?;
    let started = Instant::now();
    // The progress bar counts up to the whole model's bytes.
    let progress = |loaded| (parts.progress)((loaded as f64 / bytes * weights.total_bytes() as f64) as u64);
    let mut model = Transformer::load_share(&mut device, &share, weights, groups, rows, batch, progress)?;
    let pool = device.pool(shape, blocks)?;
    let loading = started.elapsed();
    fill(&pool)?;
    let mut report = Report::new(format!(
        "{}{} on {}: {} layers, hidden {}, {:.1} MB of weights, KV {:?}",
        files.name,
        if ranks > 1 { format!(", one of {ranks} ranks without communication,") } else { String::new() },
        device.describe(),
        share.config.layers,
        share.config.hidden,
        bytes / 1e6,
        parts.kv_dtype,
    ));
    report.figure("weights loaded", bytes / loading.as_secs_f64() / 1e9, "GB/s");
    let mut run = |device: &mut D, model: &mut Transformer<D>| {
        let mut bench = ByHand::new(device, model, &pool, batch, blocks_per_sequence);
        measure_prefill(args, &files, &mut bench, &mut report)?;
        let step_bytes = |batch, tokens| {
            let kv = batch * kv_elements(&share.config, tokens) * shape.dtype.size();
            weight_bytes_per_step(&share, weights, batch) + kv as f64
        };
        measure_decode(args, &mut bench, step_bytes, &mut sweep, &mut report)
    };
    if ranks > 1 { model.run_alone(&mut device, run)? } else { run(&mut device, &mut model) }?;
    report.figure("threads", threads as f64, "");
    report.figure("exact f32 activations", f64::from(u8::from(matches!(parts.math, Math::Exact))), "");
    report.emit(&args.output)
}

/// The bytes of a share's weights that a decode step reads.
fn weight_bytes_per_step(share: &Share, weights: &dyn WeightSource, batch: usize) -> f64 {
    let config = &share.config;
    // An untied embedding table is excluded: a step reads only one row of it per sequence.
    let embedding = weights.get(Param::Embedding).filter(|_| !config.tied_embeddings);
    let embedding = embedding.map_or(0, |table| table.bytes.len() / table.rows * share.embedded.len());
    // Exclude the experts that no token in the batch is routed to, assuming uniform routing.
    let expert = |param| weights.get(Param::Layer(config.layers - 1, param)).map_or(0, |t| t.bytes.len());
    let expert_bytes = [LayerParam::ExpertGate(0), LayerParam::ExpertUp(0), LayerParam::ExpertDown(0)].map(expert);
    let idle = |mixture: &Mixture| {
        share.experts().len() as f64 * (1.0 - mixture.routing.chosen as f64 / mixture.experts as f64).powi(batch as i32)
    };
    let idle: f64 = (0..config.layers).filter_map(|layer| config.experts(layer)).map(idle).sum();
    (share.weight_bytes(weights) - embedding as u64) as f64 - idle * expert_bytes.iter().sum::<usize>() as f64
}

fn measure_prefill<D: Device>(
    args: &Args,
    files: &ModelFiles,
    bench: &mut ByHand<'_, D>,
    report: &mut Report,
) -> anyhow::Result<()> {
    for &prefill in args.prefill.iter().filter(|&&tokens| tokens > 0) {
        let repeats = args.steps.clamp(1, 8);
        let mut times = histogram();
        let mut best = Duration::MAX;
        checked_step(bench, |b| b.prompt(prefill))?;
        for _ in 0..repeats {
            let took = checked_step(bench, |b| b.prompt(prefill))?;
            times.saturating_record(took.as_nanos() as u64);
            best = best.min(took);
        }
        let median = times.value_at_quantile(0.5) as f64 / 1e9;
        report.latency(format!("prefill {prefill}"), times);
        report.figure(format!("prefill {prefill} median"), prefill as f64 / median, "tokens/s");
        report.figure(format!("prefill {prefill} best"), prefill as f64 / best.as_secs_f64(), "tokens/s");
        let flops = flops(files, prefill) / args.tensor_parallel_size as f64;
        report.figure(format!("prefill {prefill}"), flops / median / 1e12, "TFLOP/s");
        report_traffic(&format!("prefill {prefill}"), bench.model.traffic(), report);
    }
    Ok(())
}

/// `step_bytes(batch, tokens)` is what a step reads with contexts of `tokens` tokens.
fn measure_decode<D: Device>(
    args: &Args,
    bench: &mut ByHand<'_, D>,
    step_bytes: impl Fn(usize, usize) -> f64,
    mut sweep: impl FnMut(&mut D) -> anyhow::Result<f64>,
    report: &mut Report,
) -> anyhow::Result<()> {
    let mut best = sweep(bench.device)?;
    for &depth in &args.depth {
        for &batch in &args.batch {
            // Measure bandwidth before and after, because it drifts.
            let mut bandwidth = sweep(bench.device)?;
            let mut times = histogram();
            checked_step(bench, |b| b.decode(batch, depth))?;
            for step in 0..args.steps {
                let took = checked_step(bench, |b| b.decode(batch, depth + step))?;
                times.saturating_record(took.as_nanos() as u64);
            }
            bandwidth = bandwidth.max(sweep(bench.device)?);
            best = best.max(bandwidth);
            let median = times.value_at_quantile(0.5) as f64 / 1e9;
            let bytes = step_bytes(batch, depth + args.steps / 2);
            let name = format!("decode batch {batch} depth {depth}");
            report.latency(name.clone(), times);
            report.figure(format!("{name} median"), batch as f64 / median, "tokens/s");
            report.figure(format!("{name} bytes read"), bytes / median / 1e9, "GB/s");
            report.figure(format!("{name} of read bandwidth"), bytes / median / bandwidth, "");
            report_traffic(&name, bench.model.traffic(), report);
        }
    }
    report.figure("read bandwidth", best / 1e9, "GB/s");
    Ok(())
}

fn report_traffic(step: &str, traffic: Traffic, report: &mut Report) {
    let Traffic { all_reduce, all_gather, reduce_scatter } = traffic;
    let kinds = [("all-reduces", all_reduce), ("all-gathers", all_gather), ("reduce-scatters", reduce_scatter)];
    for (kind, bytes) in kinds.into_iter().chain([("all collectives", traffic.total())]).filter(|(_, bytes)| *bytes > 0)
    {
        report.figure(format!("{step} sent in {kind}"), bytes as f64 / 1e3, "kB");
    }
}

/// Runs a step, checks that its logits are finite and returns its duration.
fn checked_step<D: Device>(
    bench: &mut ByHand<'_, D>,
    step: impl FnOnce(&mut ByHand<'_, D>) -> device::Result<Duration>,
) -> anyhow::Result<Duration> {
    let took = step(bench)?;
    ensure!(bench.is_finite(), "the model produced non-finite logits");
    Ok(took)
}

/// The key and value elements that one row reads in a context of `tokens` tokens.
fn kv_elements(config: &ModelConfig, tokens: usize) -> usize {
    config
        .attention_layers()
        .map(|layer| {
            2 * layer.heads.kv_width() * layer.window.map_or(tokens, |window| tokens.min(window.tokens() as usize))
        })
        .sum()
}

/// FLOPs to prefill `tokens` tokens: two per weight and token in the linear layers, plus causal attention.
fn flops(ModelFiles { config, params, .. }: &ModelFiles, tokens: usize) -> f64 {
    let features = |layer| {
        let chosen = config.experts(layer).map_or(0, |mixture| mixture.routing.chosen * mixture.ffn);
        3 * (config.dense_ffn(layer) + chosen)
    };
    // The last layer's feed-forward runs for one token only.
    let features: usize = (0..config.layers - 1).map(features).sum();
    let is_mixer = |param: Param| {
        use LayerParam as P;
        let is_mlp = matches!(
            param,
            Param::Layer(_, P::Gate | P::Up | P::Down | P::ExpertGate(_) | P::ExpertUp(_) | P::ExpertDown(_))
        );
        matches!(param, Param::Layer(..)) && config.is_linear(param) && !is_mlp
    };
    let mixers: usize =
        params.all(config).filter(|(param, _)| is_mixer(*param)).map(|(_, (rows, cols))| rows * cols).sum();
    let per_pair = |mixer: &Mixer| match mixer {
        Mixer::Attention(_) => 4 * config.attention.q_width(),
        Mixer::Latent(LatentKind { shape, .. }) => 2 * shape.heads * (shape.qk_dim() + shape.value_dim),
        // The others have no pairs, or few: a window, and a bounded or much smaller number of entries.
        _ => 0,
    };
    let pairs = tokens as f64 * (tokens as f64 + 1.0) / 2.0;
    2.0 * (mixers + config.hidden * features) as f64 * tokens as f64
        + config.mixers.iter().map(per_pair).sum::<usize>() as f64 * pairs
}

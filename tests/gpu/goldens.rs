//! Whole models on the GPU beside the CPU device, and beside what other programs
//! computed.

use distkv::device::tensor::DType;
use distkv::kv::rblock::KvDtype;
use distkv::model::load::ModelFiles;
use distkv::node::device::DeviceName;
use distkv::node::transports::FabricChoice;

use crate::Settings;
use crate::cluster::{Cluster, Setup, prompt, tokens};
use crate::golden::GoldenModel;
use crate::smollm2;

/// How far logits of the two devices may be apart.
#[derive(Clone, Copy)]
struct Limits {
    /// Largest difference at one position, as a share of their spread.
    apart: f32,
    /// Their distance as a share of their length, at one position.
    distance: f32,
    /// And on average.
    mean: f32,
}

/// Activations are bf16 on one device and f32 on the other, rows of 64 elements
/// average little of that out, and these models' attention is made selective,
/// which multiplies it. transformers in bf16 is as far from itself in f32
/// (`scripts/gpu-peers.py`): 0.012 to 0.054 on average, 0.41 at the worst.
const BF16: Limits = Limits { apart: 0.15, distance: 0.3, mean: 0.055 };
/// Keys and values that differ by a hair may be rounded an eighth apart: with FP8 KV
/// the CPU device with products in bf16 is 0.02 to 0.11 away from itself without,
/// 0.40 at the worst (0.007 to 0.03 and 0.12 with bf16 KV). The kernels are held to
/// far less by the check `attention`; this one is of all between them.
const FP8: Limits = Limits { apart: 0.45, distance: 0.8, mean: 0.2 };
/// f16 has three bits more.
const F16: Limits = Limits { apart: 0.075, distance: 0.15, mean: 0.014 };

/// Where experts are almost equally likely, rounding decides between them, and a position's
/// logits are others: a mixture may have this share of such positions.
const OTHER_EXPERTS: f32 = 0.1;

/// Element types of the weights' files and of the KV, in which the GPU computes.
#[derive(Clone, Copy, Debug)]
struct Types {
    weights: DType,
    kv: KvDtype,
}

const ALL_BF16: Types = Types { weights: DType::Bf16, kv: KvDtype::Bf16 };
const FP8_KV: Types = Types { weights: DType::Bf16, kv: KvDtype::Fp8 };
const ALL_F16: Types = Types { weights: DType::F16, kv: KvDtype::F16 };

impl Types {
    /// The weights' type that holds what the GPU's hold after they were converted
    /// (bf16 to f16 changes none of these models' weights).
    fn held(self) -> Self {
        let weights = match (self.weights, self.kv) {
            (DType::Bf16, _) | (_, KvDtype::Bf16 | KvDtype::Fp8) => DType::Bf16,
            (_, KvDtype::F16) => DType::F16,
            (weights, KvDtype::F32) => weights,
        };
        Self { weights, ..self }
    }

    fn limits(self) -> Limits {
        match self.kv {
            KvDtype::F16 => F16,
            KvDtype::Fp8 => FP8,
            KvDtype::Bf16 | KvDtype::F32 => BF16,
        }
    }
}

/// Tokens and logits (by position) of one run.
struct Run {
    tokens: Vec<u32>,
    logits: Vec<(usize, Vec<f32>)>,
}

/// Those that are looked at.
pub fn models(settings: &Settings) -> Vec<GoldenModel> {
    let mut models = GoldenModel::all();
    models.retain(|model| settings.models.is_empty() || settings.models.contains(&model.name));
    models
}

fn run(device: DeviceName, model: &GoldenModel, types: Types, nodes: &[usize]) -> Run {
    let dir = tempfile::tempdir().expect("a folder");
    run_files(device, model, &model.open(dir.path(), types.weights), types, nodes)
}

fn run_files(device: DeviceName, model: &GoldenModel, files: &ModelFiles, types: Types, nodes: &[usize]) -> Run {
    run_setup(&setup(device, types, nodes), model, files)
}

fn setup(device: DeviceName, types: Types, nodes: &[usize]) -> Setup {
    let mut setup = Setup::new(FabricChoice::Shm, types.kv, nodes);
    (setup.device, setup.chunk) = (device, 48);
    setup
}

fn run_setup(setup: &Setup, model: &GoldenModel, files: &ModelFiles) -> Run {
    let cluster = setup.start(files);
    let run = ask(&cluster, model);
    cluster.stop();
    run
}

fn ask(cluster: &Cluster, model: &GoldenModel) -> Run {
    let tokens = tokens(cluster.submit(model.prompt.clone(), model.greedy.len(), true));
    let logits = std::mem::take(&mut *cluster.logits.lock().expect("no panic"));
    cluster.assert_all_returned();
    Run { tokens, logits }
}

fn spread(logits: &[f32]) -> f32 {
    let high = logits.iter().copied().fold(f32::MIN, f32::max);
    high - logits.iter().copied().fold(f32::MAX, f32::min)
}

/// By how much of the spread the likeliest token leads.
fn lead(logits: &[f32]) -> f32 {
    let mut sorted = logits.to_vec();
    sorted.sort_by(|a, b| b.total_cmp(a));
    (sorted[0] - sorted[1]) / spread(logits)
}

fn compare(settings: &Settings, model: &GoldenModel, types: Types, nodes: &[usize]) -> Result<f32, String> {
    let cpu = run(DeviceName::Cpu, model, types.held(), &[256]);
    let gpu = run(settings.device, model, types, nodes);
    compare_runs(model, types, nodes, &cpu, &gpu)
}

/// A model of these files on the GPU beside the CPU device: the largest difference of
/// logits as a share of their spread.
pub fn compare_files(settings: &Settings, model: &GoldenModel, files: &ModelFiles) -> Result<f32, String> {
    let nodes = &[256];
    let cpu = run_files(DeviceName::Cpu, model, files, ALL_BF16, nodes);
    let gpu = run_files(settings.device, model, files, ALL_BF16, nodes);
    compare_runs(model, ALL_BF16, nodes, &cpu, &gpu)
}

fn compare_runs(model: &GoldenModel, types: Types, nodes: &[usize], cpu: &Run, gpu: &Run) -> Result<f32, String> {
    let limits = types.limits();
    let config = model.config.get("text_config").unwrap_or(&model.config);
    let is_mixture = ["num_local_experts", "num_experts", "n_routed_experts"].iter().any(|n| config.get(n).is_some());
    let (mut worst, mut sum, mut count, mut others) = (0f32, 0f32, 0f32, 0f32);
    for (position, ours) in &gpu.logits {
        let end = model.prompt.len();
        let common = gpu.tokens.iter().zip(&cpu.tokens).take_while(|(a, b)| a == b).count();
        // After a token that differs the two go different ways.
        if *position >= end + common {
            continue;
        }
        let Some((_, theirs)) = cpu.logits.iter().find(|(p, _)| p == position) else { continue };
        let apart = ours.iter().zip(theirs).map(|(a, b)| (a - b).abs()).fold(0.0, f32::max) / spread(theirs);
        let square = |x: f32| f64::from(x) * f64::from(x);
        let difference: f64 = ours.iter().zip(theirs).map(|(a, b)| square(a - b)).sum();
        let distance = (difference / theirs.iter().copied().map(square).sum::<f64>()).sqrt() as f32;
        // NaN must not pass for small.
        let close = apart <= limits.apart && distance <= limits.distance;
        if !close && is_mixture && apart.is_finite() {
            others += 1.0;
            continue;
        }
        if !close {
            return Err(format!(
                "{} ({types:?}) on {nodes:?}: logits at position {position} differ by {apart} of their spread, {distance} of their length",
                model.name
            ));
        }
        worst = worst.max(apart);
        (sum, count) = (sum + distance, count + 1.0);
    }
    if others > OTHER_EXPERTS * (count + others) {
        let count = count + others;
        return Err(format!("{} ({types:?}) on {nodes:?}: {others} of {count} positions differ", model.name));
    }
    // The same at a smaller scale.
    let mean = if is_mixture { 2.0 * limits.mean } else { limits.mean };
    let close = sum <= mean * count;
    if !close {
        return Err(format!(
            "{} ({types:?}) on {nodes:?}: logits differ by {} of their length on average",
            model.name,
            sum / count
        ));
    }
    if gpu.logits.len() < model.prompt.len() {
        return Err(format!("{}: logits of {} positions", model.name, gpu.logits.len()));
    }
    if let Some(first) = gpu.tokens.iter().zip(&cpu.tokens).position(|(a, b)| a != b) {
        let position = model.prompt.len() - 1 + first;
        let lead = cpu.logits.iter().find(|(p, _)| *p == position).map_or(1.0, |(_, logits)| lead(logits));
        if lead > 2.0 * worst && others == 0.0 {
            return Err(format!("{}: token {first} differs though it led by {lead} of the spread", model.name));
        }
    }
    Ok(worst)
}

fn compare_all(settings: &Settings, types: Types, nodes: &[usize]) -> Result<String, String> {
    let models = models(settings);
    let mut worst = (0.0, String::new());
    for model in &models {
        let found = compare(settings, model, types, nodes)?;
        if found >= worst.0 {
            worst = (found, model.name.clone());
        }
    }
    Ok(format!(
        "{} models on {nodes:?}; logits differ by {:.4} of their spread at most ({})",
        models.len(),
        worst.0,
        worst.1
    ))
}

/// Every family and option.
pub fn all_local(settings: &Settings) -> Result<String, String> {
    compare_all(settings, ALL_BF16, &[256])
}

/// With most of the KV in the memory of lenders, which compute on the CPU.
pub fn most_elsewhere(settings: &Settings) -> Result<String, String> {
    compare_all(settings, ALL_BF16, &[64, 64, 128])
}

/// With most of the KV in the memory of other engines on the same GPU, which attend to it
/// there.
pub fn most_at_gpus(settings: &Settings) -> Result<String, String> {
    let mut found = Vec::new();
    for types in [ALL_BF16, FP8_KV] {
        let mut worst = (0f32, String::new());
        for model in &models(settings) {
            let dir = tempfile::tempdir().map_err(|e| e.to_string())?;
            let cpu = run(DeviceName::Cpu, model, types.held(), &[256]);
            let mut setup = setup(settings.device, types, &[64, 64, 128]);
            setup.device_lends = true;
            let gpu = run_setup(&setup, model, &model.open(dir.path(), types.weights));
            let apart = compare_runs(model, types, &[64, 64, 128], &cpu, &gpu)?;
            if apart >= worst.0 {
                worst = (apart, model.name.clone());
            }
        }
        found.push(format!("{:?}: {:.4} ({})", types.kv, worst.0, worst.1));
    }
    Ok(format!("logits differ by so much of their spread at most: {}", found.join(", ")))
}

/// With most of the KV in the host's memory: the GPU attends to it for the prompt, the cores for the answer.
pub fn most_in_host_tier(settings: &Settings) -> Result<String, String> {
    let mut worst = 0f32;
    for model in &models(settings) {
        let dir = tempfile::tempdir().map_err(|e| e.to_string())?;
        let cpu = run(DeviceName::Cpu, model, ALL_BF16.held(), &[256]);
        let setup = Setup { host_tier: 256, ..setup(settings.device, ALL_BF16, &[64]) };
        let cluster = setup.start(&model.open(dir.path(), ALL_BF16.weights));
        // The first prompt may be through before the lane has memory on the GPU.
        let runs = [(); 2].map(|()| ask(&cluster, model));
        let (lanes, recoveries) = (cluster.node.exchange().paths.lanes(), cluster.node.stats().recoveries);
        cluster.stop();
        if recoveries > 0 || !matches!(lanes[..], [lane] if lane.device_memory && !lane.direct) {
            return Err(format!("{}: {recoveries} recoveries, and a prompt's rows went by {lanes:?}", model.name));
        }
        for gpu in &runs {
            worst = worst.max(compare_runs(model, ALL_BF16, &[64, 256], &cpu, gpu)?);
        }
    }
    Ok(format!("logits differ by {worst:.4} of their spread at most"))
}

/// Keys and values in E4M3, here and elsewhere.
pub fn fp8_kv(settings: &Settings) -> Result<String, String> {
    let here = compare_all(settings, FP8_KV, &[256])?;
    let elsewhere = compare_all(settings, FP8_KV, &[64, 64, 128])?;
    Ok(format!("{here}; {elsewhere}"))
}

/// Weights and KV in f16, all models; then some with files of the other type, which
/// are converted, and with most of the KV elsewhere.
pub fn half_precision(settings: &Settings) -> Result<String, String> {
    let found = compare_all(settings, ALL_F16, &[256])?;
    let models = models(settings);
    let mut worst = 0f32;
    for name in ["llama3-scaled-tied", "qwen3"] {
        let model = models.iter().find(|m| m.name == name).ok_or_else(|| format!("the golden {name} is missing"))?;
        let converted = [
            Types { weights: DType::F16, kv: KvDtype::Bf16 },
            Types { weights: DType::Bf16, kv: KvDtype::F16 },
            Types { weights: DType::F32, kv: KvDtype::F16 },
        ];
        for types in converted {
            worst = worst.max(compare(settings, model, types, &[256])?);
        }
        worst = worst.max(compare(settings, model, ALL_F16, &[64, 64, 128])?);
    }
    Ok(format!("f16: {found}; two of them with other types and elsewhere by {worst:.4}"))
}

/// The same request twice, alone and among others, here and with most of its KV
/// elsewhere: the same tokens, the same logits to the bit where the batch is the same.
pub fn repeats(settings: &Settings) -> Result<String, String> {
    let models = models(settings);
    let folder = || tempfile::tempdir().map_err(|e| e.to_string());
    for model in &models {
        let dir = folder()?;
        let files = model.open(dir.path(), DType::Bf16);
        for nodes in [&[256][..], &[64, 192]] {
            let mut setup = setup(settings.device, ALL_BF16, nodes);
            setup.move_blocks = 0; // where KV moves to is a matter of time, and sums differ with it
            let [first, second] = [(); 2].map(|()| run_setup(&setup, model, &files));
            if first.tokens != second.tokens || first.logits != second.logits {
                return Err(format!("{}: two runs on {nodes:?} gave different tokens or logits", model.name));
            }
        }
    }
    let model = models.iter().find(|m| m.name == "qwen3").ok_or("the golden qwen3 is missing")?;
    let dir = folder()?;
    let files = model.open(dir.path(), DType::Bf16);
    let mut setup = Setup::new(FabricChoice::Shm, KvDtype::Bf16, &[4096]);
    setup.device = settings.device;
    let cluster = setup.start(&files);
    let alone: Vec<Vec<u32>> =
        (0..8).map(|i| tokens(cluster.submit(prompt(i, 20 + 7 * i as usize), 24, false))).collect();
    let together: Vec<_> = (0..8).map(|i| cluster.submit(prompt(i, 20 + 7 * i as usize), 24, false)).collect();
    let together: Vec<Vec<u32>> = together.into_iter().map(tokens).collect();
    cluster.assert_all_returned();
    cluster.stop();
    let equal = alone.iter().zip(&together).filter(|(a, b)| a == b).count();
    // Products of few and of many rows add up in different orders, and these
    // models' tokens lead by hairs: the first tokens say that none sees another's.
    let first = alone.iter().zip(&together).filter(|(a, b)| a[..3] == b[..3]).count();
    if equal < 4 || first < 7 {
        return Err(format!("{equal} of 8 requests gave the same tokens alone and together"));
    }
    let count = models.len();
    Ok(format!(
        "two runs of {count} models are the same to the bit, here and with a lender; \
         {equal} of 8 requests are the same alone and together"
    ))
}

/// A real model (`scripts/setup --model`), beside its float32 continuations.
pub fn smollm2_answers(settings: &Settings) -> Result<String, String> {
    let files = distkv::model::load::open(&smollm2::path()).map_err(|e| e.to_string())?;
    let mut setup = Setup::new(FabricChoice::Shm, KvDtype::Bf16, &[2048]);
    setup.device = settings.device;
    let cluster = setup.start(&files);
    let (mut same, mut all) = (0, 0);
    for greedy in smollm2::golden().greedy {
        let found = tokens(cluster.submit(greedy.ids.clone(), greedy.float32.len(), false));
        // bf16 may decide a hair's lead otherwise, and what follows is another text.
        let (common, end) = greedy.common(&found, &files.config.eos)?;
        println!("    {:?}: {common} of {end} tokens as in float32", greedy.prompt);
        same += common;
        all += end;
    }
    cluster.assert_all_returned();
    cluster.stop();
    if same * 2 < all {
        return Err(format!("only {same} of {all} tokens are those of float32 arithmetic"));
    }
    Ok(format!("{same} of {all} tokens are those of float32 arithmetic"))
}

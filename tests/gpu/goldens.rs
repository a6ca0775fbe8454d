//! Whole models on the GPU against the f32 reference: layer by layer (`layers.rs`), and end to end through an engine
//! (`reference.rs`) with the KV cache in each of the places where it can be.

use std::sync::atomic::Ordering;

use distkv_compute::device::tensor::DType;
use distkv_engine::engine::EngineRequest;
use distkv_engine::node::transports::FabricChoice;
use distkv_kv::rblock::KvDtype;
use distkv_model::load::ModelFiles;

use crate::cases::{Running, all, each_model, named};
use crate::cluster::{Cluster, Setup, prompt, tokens};
use crate::models::{Format, Model};
use crate::reference::{Completion, Margins, Pending, Reference, greedy};
use crate::smollm2::{self, Greedy};
use crate::tiers::Tier;
use crate::{Settings, layers, text};

const PROMPT_TOKENS: usize = 77;
const CHUNK_TOKENS: usize = 48;
/// Output tokens without `--models`, and with it. Either is enough to replay CUDA graphs and to begin a new rBlock.
const OUTPUT_TOKENS: [usize; 2] = [64, 6];

/// Where most of a request's KV is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    Local,
    /// With creditors that attend on the CPU.
    CpuCreditors,
    /// With other engines on the same GPU.
    GpuCreditors,
    /// In host memory: the GPU attends to it during prefill, the CPU during decode.
    HostTier,
}

impl Placement {
    pub fn setup(self, settings: &Settings, format: Format) -> Setup {
        let pools: &[usize] = match self {
            Self::Local => &[256],
            Self::CpuCreditors | Self::GpuCreditors => &[64, 64, 128],
            Self::HostTier => &[64],
        };
        Setup {
            device: settings.device,
            math: format.math(),
            chunk: CHUNK_TOKENS,
            device_lends: self == Self::GpuCreditors,
            host_tier: if self == Self::HostTier { 256 } else { 0 },
            ..Setup::new(FabricChoice::Shm, format.kv, pools)
        }
    }
}

/// Logits by position.
type Logits = Vec<(usize, Vec<f32>)>;

/// Runs one request and returns the logits of all its positions too. Fails if the cluster has creditors and the
/// request did not use them, or had to recompute KV.
pub fn complete(cluster: &Cluster, request: EngineRequest) -> Result<(Completion, Logits), String> {
    let completion = Pending::submit(&cluster.node, EngineRequest { prompt_logprobs: true, ..request })?.finish()?;
    let logits = std::mem::take(&mut *cluster.logits.lock().expect("no thread panicked"));
    cluster.assert_all_returned();
    let host_tier = cluster.node.host_pool().map(|_| cluster.node.host_creditor_stats());
    let creditors: Vec<_> = cluster.lenders.iter().map(|lender| lender.creditor_stats()).chain(host_tier).collect();
    let rows: u64 = creditors.iter().map(|stats| stats.rows.load(Ordering::Relaxed)).sum();
    let recoveries = cluster.node.stats().counters.recoveries;
    if recoveries > 0 || (rows == 0 && !creditors.is_empty()) {
        return Err(format!("creditors attended to {rows} rows, with {recoveries} recoveries"));
    }
    Ok((completion, logits))
}

fn has_state_and_index(files: &ModelFiles) -> bool {
    files.config.has_state() && files.config.index_shape().is_some()
}

fn request(settings: &Settings, model: &Model, files: &ModelFiles, placement: Placement) -> EngineRequest {
    let outputs = OUTPUT_TOKENS[usize::from(settings.is_short())];
    // A sparse model's pool grows with its context, and only a prefill sends queries to creditors. With the room for a
    // state too, the pool would hold the whole prompt.
    let must_borrow = placement != Placement::Local;
    let longer = if must_borrow && has_state_and_index(files) { outputs - OUTPUT_TOKENS[1] } else { 0 };
    greedy(prompt(model.seed, PROMPT_TOKENS + longer), outputs)
}

/// A sparse model's pool has room for the index keys of its longest context, in which shorter ones need no creditor.
fn limit_context(files: &mut ModelFiles, tokens: usize) {
    if files.config.index_shape().is_some() {
        files.config.max_positions = tokens + 1;
    }
}

fn run_model(settings: &Settings, model: &Model, format: Format, placement: Placement) -> Result<Margins, String> {
    let mut checkpoint = model.write_conditioned(format)?;
    let request = request(settings, model, &checkpoint.files, placement);
    limit_context(&mut checkpoint.files, request.prompt.len() + request.max_tokens);
    let mut reference = Reference::new(&checkpoint.files, format.kv)?;
    let cluster = Running::from(placement.setup(settings, format).start(&checkpoint.files));
    // The first prefill may finish before the lane to the host tier has GPU memory.
    let runs = if placement == Placement::HostTier { 2 } else { 1 };
    for _ in 0..runs {
        let (completion, logits) = complete(&cluster, request.clone())?;
        reference.compare_with_logits(&completion, &logits)?;
    }
    let lanes = cluster.node.exchange().paths.lanes();
    let gathers = cluster.node.exchange().gathers();
    let is_sparse = checkpoint.files.config.index_shape().is_some();
    if is_sparse && placement == Placement::CpuCreditors && gathers == 0 {
        return Err("the GPU never tried to gather its selected keys".into());
    }
    if placement == Placement::HostTier
        && !is_sparse
        && !matches!(lanes[..], [lane] if lane.device_memory && !lane.direct)
    {
        return Err(format!("prefill queries did not stay in GPU memory: {lanes:?}"));
    }
    reference.verdict()
}

/// Runs each of `models` through an engine and compares all logits with the reference.
pub fn end_to_end(
    settings: &Settings,
    models: &[Model],
    format: Format,
    placement: Placement,
) -> Result<String, String> {
    let case = format!("{format}, {placement:?}");
    let margins = each_model(models, |model| named(&case, || run_model(settings, model, format, placement)))?;
    Ok(format!("{case}: {}", merged(margins)))
}

fn merged(margins: Vec<Margins>) -> Margins {
    margins.into_iter().reduce(Margins::merge).expect("a model is selected")
}

/// Like [`layers::check`], as a part of a summary. It has printed its figures.
fn by_layer(settings: &Settings, models: &[Model], format: Format) -> Result<String, String> {
    layers::check(settings, models, format).map(|()| String::new())
}

/// The summaries of the parts of a check, or the failures of all.
fn summary(parts: impl IntoIterator<Item = Result<String, String>>) -> Result<String, String> {
    Ok(Vec::from_iter(all(parts)?.into_iter().filter(|part| !part.is_empty())).join("; "))
}

/// Every model family and option, in bf16.
pub fn bf16(settings: &Settings) -> Result<String, String> {
    let models = Model::selected(settings);
    summary([by_layer(settings, &models, Format::BF16), end_to_end(settings, &models, Format::BF16, Placement::Local)])
}

pub fn cpu_creditors(settings: &Settings) -> Result<String, String> {
    end_to_end(settings, &Model::selected(settings), Format::BF16, Placement::CpuCreditors)
}

pub fn gpu_creditors(settings: &Settings) -> Result<String, String> {
    let run = |format| end_to_end(settings, &Model::selected(settings), format, Placement::GpuCreditors);
    summary([run(Format::BF16), run(Format::FP8_KV)])
}

pub fn host_tier(settings: &Settings) -> Result<String, String> {
    end_to_end(settings, &Model::selected(settings), Format::BF16, Placement::HostTier)
}

/// A second turn matches the reference after a prefix hit in each tier.
pub fn prefix_hits(settings: &Settings) -> Result<String, String> {
    Ok(merged(each_model(&Model::selected(settings), |model| prefix_hits_of(settings, model))?).to_string())
}

fn prefix_hits_of(settings: &Settings, model: &Model) -> Result<Margins, String> {
    /// The output tokens of the first turn, all of which but the last have KV.
    const FIRST_TURN: usize = 6;
    /// Each of the models has a checkpoint at the multiples of this many tokens after its prompt.
    const CHECKPOINT_GRID: usize = 64;
    let mut checkpoint = model.write_conditioned(Format::BF16)?;
    // A recurrent state has its first checkpoint where the KV is about an eighth of its size.
    let groups = checkpoint.files.config.layer_groups();
    let shape = checkpoint.files.config.kv_shape(16, KvDtype::Bf16);
    let state_tokens = groups.state_bytes() / shape.token_bytes();
    // A checkpoint takes only memory that no step needs, and a GPU's next step is scheduled while the previous one still
    // holds its chunk. So the debtor's pool needs two chunks besides the states. A pool with index keys has spare blocks.
    let has_only_state = state_tokens > 0 && !has_state_and_index(&checkpoint.files);
    let debtor_tokens = if has_only_state { 2 * CHUNK_TOKENS } else { 64 };
    // The prompt's checkpoint must come after the KV that this pool holds, or no hit would need the creditor.
    let longer = if state_tokens > 0 { (state_tokens / 4).max(debtor_tokens.next_power_of_two()) } else { 0 };
    let mut prompt_tokens = PROMPT_TOKENS + longer;
    if has_state_and_index(&checkpoint.files) {
        // In a small pool, further index keys would evict the checkpoint, so the first request ends right after one.
        prompt_tokens = (prompt_tokens + FIRST_TURN - 1).next_multiple_of(CHECKPOINT_GRID) - (FIRST_TURN - 1);
    }
    limit_context(&mut checkpoint.files, prompt_tokens + 32);
    let mut reference = Reference::new(&checkpoint.files, KvDtype::Bf16)?;
    let mut hit_in = |tier: Tier| {
        let dir = tempfile::tempdir().map_err(text)?;
        let tokens = vec![if tier == Tier::Creditor { debtor_tokens } else { 1024 + 2 * state_tokens }];
        let setup = Setup { tokens, taps: false, move_blocks: 0, ..Placement::Local.setup(settings, Format::BF16) };
        let cluster = Running::from(tier.add_to(setup, dir.path()).start(&checkpoint.files));
        let mut history = prompt(model.seed, prompt_tokens);
        history.extend(Pending::submit(&cluster.node, greedy(history.clone(), FIRST_TURN))?.finish()?.tokens);
        cluster.assert_all_returned();
        tier.demote(&cluster);
        reference.compare(&Pending::submit(&cluster.node, greedy(history, 4))?.finish()?)?;
        cluster.assert_all_returned();
        let stats = cluster.node.stats().counters.cache;
        if tier.hits(&stats) == 0 {
            return Err(format!(
                "no hit; the tokens from {:?} are {:?}",
                Tier::ALL,
                Tier::ALL.map(|it| it.hits(&stats))
            ));
        }
        Ok(())
    };
    all(Tier::ALL.map(|tier| named(format!("{tier:?}"), || hit_in(tier))))?;
    reference.verdict()
}

pub fn fp8_kv(settings: &Settings) -> Result<String, String> {
    let models = Model::selected(settings);
    let run = |placement| end_to_end(settings, &models, Format::FP8_KV, placement);
    summary([by_layer(settings, &models, Format::FP8_KV), run(Placement::Local), run(Placement::CpuCreditors)])
}

/// Weights and KV in f16. Two dense models also run with creditors, and from files that are converted on loading.
pub fn f16(settings: &Settings) -> Result<String, String> {
    let models = Model::selected(settings);
    let dense = ["llama3-scaled-tied", "qwen3"].map(Model::named);
    let mut parts = vec![by_layer(settings, &models, Format::F16)];
    for (weights, kv) in [(DType::F16, KvDtype::Bf16), (DType::Bf16, KvDtype::F16), (DType::F32, KvDtype::F16)] {
        parts.push(by_layer(settings, &dense, Format::plain(weights, kv)));
    }
    parts.push(end_to_end(settings, &models, Format::F16, Placement::Local));
    parts.push(end_to_end(settings, &dense, Format::F16, Placement::CpuCreditors));
    summary(parts)
}

/// The same request gives bit-identical logits twice, and with dense attention also if it has creditors. Requests match
/// the reference both alone and in a batch.
pub fn repeat(settings: &Settings) -> Result<String, String> {
    let models = Model::selected(settings);
    each_model(&models, |model| {
        let checkpoint = model.write(Format::BF16)?;
        for (pools, placement) in [(&[256][..], Placement::Local), (&[64, 192], Placement::CpuCreditors)] {
            // Timing decides whether the CPU or the GPU attends to the selected keys, and they round differently.
            if placement == Placement::CpuCreditors && checkpoint.files.config.index_shape().is_some() {
                continue;
            }
            // Migration depends on timing, and changes the order of summation.
            let setup =
                Setup { tokens: pools.to_vec(), move_blocks: 0, ..Placement::Local.setup(settings, Format::BF16) };
            let run = || {
                let cluster = Running::from(setup.start(&checkpoint.files));
                let result = complete(&cluster, request(settings, model, &checkpoint.files, placement));
                result.map(|(completion, logits)| (completion.tokens, logits))
            };
            if run()? != run()? {
                return Err(format!("two runs with pools of {pools:?} tokens differ"));
            }
        }
        Ok(())
    })?;
    let checkpoint = Model::fused().write_conditioned(Format::BF16)?;
    let alone = batches(settings, &checkpoint.files, 1)?;
    let batched = batches(settings, &checkpoint.files, 8)?;
    Ok(format!("{} models repeat bit for bit; alone: {alone}; batched: {batched}", models.len()))
}

/// Runs eight requests, `batch` at a time.
fn batches(settings: &Settings, files: &ModelFiles, batch: usize) -> Result<Margins, String> {
    let mut reference = Reference::new(files, KvDtype::Bf16)?;
    let setup = Setup { device: settings.device, taps: false, ..Setup::new(FabricChoice::Shm, KvDtype::Bf16, &[4096]) };
    let cluster = setup.start(files);
    let requests: Vec<_> = (0..8).map(|i| greedy(prompt(i, 20 + 7 * i as usize), 24)).collect();
    for requests in requests.chunks(batch) {
        let pending: Vec<_> = requests.iter().map(|request| Pending::submit(&cluster.node, request.clone())).collect();
        pending.into_iter().try_for_each(|pending| reference.compare(&pending?.finish()?))?;
    }
    cluster.assert_all_returned();
    cluster.stop();
    reference.verdict()
}

/// A real model (`scripts/setup --model`) against its stored f32 continuations. A token may differ only at a
/// near-tie; the stored token is then forced and generation resumes, so that every position is checked.
pub fn smollm2(settings: &Settings) -> Result<String, String> {
    let files = distkv_model::load::open(&smollm2::path()).map_err(text)?;
    let setup = Setup { device: settings.device, ..Setup::new(FabricChoice::Shm, KvDtype::Bf16, &[2048]) };
    let cluster = setup.start(&files);
    let mut positions = 0;
    let mut near_ties = 0;
    for mut rest in smollm2::golden().greedy {
        while !rest.float32.is_empty() {
            let output = tokens(cluster.submit(rest.ids.clone(), rest.float32.len(), false));
            let (same, end) = rest.common(&output, &files.config.eos)?;
            if same == end {
                positions += same;
                break;
            }
            positions = positions + same + 1;
            near_ties += 1;
            let Greedy { ids, float32, float32_margins, .. } = &mut rest;
            ids.extend(float32.drain(..=same));
            float32_margins.drain(..=same);
        }
    }
    cluster.assert_all_returned();
    cluster.stop();
    Ok(format!("{positions} tokens match f32 arithmetic, except for {near_ties} near-ties"))
}

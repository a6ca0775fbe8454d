//! Steps that read weights or keys once for several tokens: verification of proposals, and shared prefixes. Both are
//! compared with a GPU that launches every kernel eagerly and attends sequence by sequence.

use std::sync::Arc;

use anyhow::{Result, ensure};
use distkv::attention::LocalOnly;
use distkv::device::cuda::driver::launch_log::{self, LaunchLog};
use distkv::device::cuda::{CudaDevice, CudaOptions, Element};
use distkv::device::tensor::DType;
use distkv::device::{HeldStep, HolderKernel, SlotBody};
use distkv::kv::exchange::QueryDtype;
use distkv::kv::pool::KvPool;
use distkv::kv::rblock::KvDtype;
use distkv::model::load::{self, ModelFiles};
use distkv::model::synth;
use distkv::model::transformer::Transformer;
use distkv::self_test::step::{BLOCK_TOKENS, Step};

use crate::kernels::{ordinal, relative_error};
use crate::models::{Model, condition};
use crate::reference::limit;
use crate::{Settings, text};

const MAX_ROWS: usize = 64;
const KV: KvDtype = KvDtype::F16;

struct Run {
    files: ModelFiles,
    pool: Arc<KvPool>,
    device: CudaDevice,
    logits: Vec<Vec<f32>>,
    /// The number of kernels that each step launched itself, which is 0 if it replayed a graph.
    launches: Vec<usize>,
}

fn run(settings: &Settings, (steps, blocks): (&dyn Fn(usize) -> Vec<Step>, usize), is_plain: bool) -> Result<Run> {
    let Model { config, seed, .. } = if settings.is_short() { Model::first(settings) } else { Model::fused() };
    let folder = tempfile::tempdir()?;
    synth::synth_to(folder.path(), &config, seed, DType::Bf16)?;
    let mut files = load::open(folder.path())?;
    condition(&mut files);
    let options = CudaOptions::new(ordinal(settings).map_err(anyhow::Error::msg)?, Element::F16, MAX_ROWS, MAX_ROWS);
    let options = CudaOptions { experimental_kernels: !is_plain, graphs: !is_plain, ..options };
    let (mut device, config) = (CudaDevice::new(options)?, &files.config);
    let mut model = Transformer::load(&mut device, config, &*files.weights, MAX_ROWS, MAX_ROWS, |_| {})?;
    device.finish_loading()?;
    let (pool, _log) = (Arc::new(device.pool(config.kv_shape(BLOCK_TOKENS, KV), blocks)?), LaunchLog::start());
    let (mut logits, mut launches) = (Vec::new(), Vec::new());
    for step in steps(config.vocab) {
        model.forward(&mut device, &pool, &step.input(), &mut LocalOnly)?;
        launches.push(launch_log::take().len());
        let mut rows = vec![0.0; step.logit_rows.len() * config.vocab];
        model.logits(&mut device, step.logit_rows.len(), &mut rows)?;
        logits.extend(rows.chunks(config.vocab).map(<[f32]>::to_vec));
    }
    Ok(Run { files, pool, device, logits, launches })
}

fn compare(found: &[Vec<f32>], expected: &[Vec<f32>]) -> Result<f64> {
    let errors: Vec<_> = found.iter().zip(expected).map(|(found, expected)| relative_error(found, expected)).collect();
    ensure!(errors.iter().all(|error| *error <= limit(KV)), "rows differ by {errors:.4?} (limit {})", limit(KV));
    Ok(errors.into_iter().fold(0.0, f64::max))
}

fn tokens(sequences: usize, length: usize, vocab: usize) -> Vec<Vec<u32>> {
    (0..sequences).map(|seq| (1..=length).map(|i| (i * (7919 + 2 * seq) % vocab) as u32).collect()).collect()
}

/// One graph serves steps with different numbers of sequences and of proposed tokens.
pub fn verification(settings: &Settings) -> Result<String, String> {
    let steps = |vocab| {
        let (tokens, mut ends) = (tokens(5, 2 * BLOCK_TOKENS, vocab), [0; 5]);
        let rows =
            [[13, 9, 14, 1, 3], [2, 2, 2, 0, 0], [2, 2, 2, 0, 0], [1, 2, 1, 1, 2], [0, 2, 2, 2, 2], [2, 1, 0, 2, 0]];
        let step = |rows: [usize; 5]| {
            let chunks: Vec<_> =
                (0..5).filter(|&seq| rows[seq] > 0).map(|seq| (seq, ends[seq]..ends[seq] + rows[seq])).collect();
            chunks.iter().for_each(|(seq, positions)| ends[*seq] = positions.end);
            Step::new(&tokens, &chunks, true)
        };
        rows.map(step).into()
    };
    let check = || {
        let (plain, graphs) = (run(settings, (&steps, 10), true)?, run(settings, (&steps, 10), false)?);
        ensure!(graphs.launches[3..] == [0; 3], "the steps launched {:?} kernels", graphs.launches);
        compare(&graphs.logits, &plain.logits)
    };
    check().map(|error| format!("replays differ by {error:.4} (limit {})", limit(KV))).map_err(text)
}

const SEQUENCES: usize = 36;
/// All sequences share the first of these lengths, and all but the last two the second.
const PREFIXES: [usize; 2] = [272, 528];

/// Prefills the prefixes, and decodes four tokens of each sequence; the last step has fewer sequences.
fn sharing_steps(vocab: usize) -> Vec<Step> {
    let tokens = tokens(SEQUENCES, PREFIXES[1] + 4, vocab);
    let prefill = |start: usize| Step::new(&tokens, &[(0, start..PREFIXES[1].min(start + MAX_ROWS))], false);
    let prefix = |seq: usize| PREFIXES[usize::from(seq < SEQUENCES - 2)];
    let decode = |token: usize| {
        let sequences = usize::from(token == 3)..SEQUENCES;
        let chunks: Vec<_> = sequences.map(|seq| (seq, prefix(seq) + token..prefix(seq) + token + 1)).collect();
        let mut step = Step::new(&tokens, &chunks, false);
        for ((seq, _), attn) in chunks.iter().zip(&step.seqs) {
            // The sequences' blocks are interleaved.
            step.runs[attn.run as usize..][..prefix(*seq) / BLOCK_TOKENS]
                .iter_mut()
                .for_each(|run| run.block -= *seq as u32);
        }
        step
    };
    (0..PREFIXES[1]).step_by(MAX_ROWS).map(prefill).chain((0..4).map(decode)).collect()
}

/// A creditor's partials for the last of the [`sharing_steps`], by row.
fn partials(run: &Run) -> Result<Vec<Vec<f32>>> {
    let (layer, step) =
        (run.files.config.layer_attention(0), sharing_steps(run.files.config.vocab).pop().expect("a step"));
    let (mut holder, rows, width) = (run.device.holder()?, step.seqs.len(), layer.heads.q_width());
    let queries: Vec<_> = (0..rows * width).map(|i| half::f16::from_f32((i * 37 % 101) as f32 / 50.0 - 1.0)).collect();
    let mut partials = vec![0; rows * (2 * width + 4 * layer.heads.heads)];
    // Shared prefixes are found only once the kernels are known.
    for id in [1, 2] {
        let body =
            SlotBody { dtype: QueryDtype::F16, queries: bytemuck::cast_slice(&queries), partials: &mut partials };
        holder.micro_attention(&layer, &run.pool, &HeldStep { id, seqs: &step.seqs, runs: &step.runs }, body)?;
    }
    let (o, lse) = partials.split_at(2 * rows * width);
    let o: Vec<_> = o.as_chunks().0.iter().map(|bytes| half::f16::from_le_bytes(*bytes).to_f32()).collect();
    let lse = lse.as_chunks().0.iter().copied().map(f32::from_le_bytes).collect();
    Ok(o.chunks(width).map(<[f32]>::to_vec).chain([lse]).collect())
}

/// Nested prefixes, eagerly, in a graph and at a creditor.
pub fn shared_prefixes(settings: &Settings) -> Result<String, String> {
    let steps = (&sharing_steps as _, SEQUENCES * (PREFIXES[1] / BLOCK_TOKENS + 1));
    let check = || {
        let (plain, sharing) = (run(settings, steps, true)?, run(settings, steps, false)?);
        let first = sharing.launches.len() - 4;
        let is_shared = sharing.launches[first] > plain.launches[first] && sharing.launches[first + 2..] == [0; 2];
        ensure!(
            is_shared,
            "the steps launched {:?} kernels, and {:?} without sharing",
            sharing.launches,
            plain.launches
        );
        let (expected, found) = (partials(&plain)?, partials(&sharing)?);
        ensure!(found != expected, "the creditor summed in the same order, so it did not share");
        Ok((compare(&sharing.logits, &plain.logits)?, compare(&found, &expected)?))
    };
    let (logits, partials) = check().map_err(text)?;
    Ok(format!("logits differ by {logits:.4}, a creditor's partials by {partials:.4} (limit {})", limit(KV)))
}

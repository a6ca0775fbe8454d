//! Concurrent requests with sampling on the GPU, where each step is launched before the tokens of the previous one
//! are known. Every output token is compared with the teacher-forced reference.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use distkv_engine::engine::EngineRequest;
use distkv_engine::node::Instance;
use distkv_engine::node::transports::FabricChoice;
use distkv_kv::rblock::KvDtype;

use crate::Settings;
use crate::cluster::{Setup, prompt};
use crate::models::{Format, Model};
use crate::reference::{Pending, Reference, greedy};

const OUTPUT_TOKENS: usize = 20;

/// Every third request has a repetition penalty, which depends on the token of the previous step.
fn request(number: u64, prompt_tokens: usize) -> EngineRequest {
    let mut request = greedy(prompt(number, prompt_tokens), OUTPUT_TOKENS);
    request.sampling.repetition_penalty = if number.is_multiple_of(3) { 1.3 } else { 1.0 };
    request
}

fn setup(settings: &Settings, pools: &[usize]) -> Setup {
    Setup { device: settings.device, taps: false, ..Setup::new(FabricChoice::Shm, KvDtype::Bf16, pools) }
}

/// Requests join a running batch, and some leave it early at a stop token.
pub fn together(settings: &Settings) -> Result<String, String> {
    const REQUESTS: u64 = 12;
    /// These start together. The others join once CUDA graphs have been captured.
    const FIRST: u64 = 5;
    let checkpoint = Model::first(settings).write_conditioned(Format::BF16)?;
    let mut reference = Reference::new(&checkpoint.files, KvDtype::Bf16)?;
    let cluster = Setup { chunk: 48, ..setup(settings, &[2000]) }.start(&checkpoint.files);
    let submit = |number: u64| {
        let mut request = request(number, 5 + 7 * number as usize);
        if number >= FIRST && number % 2 == 1 {
            request.stop_tokens = (0..checkpoint.files.config.vocab as u32).step_by(6).collect();
        }
        Pending::submit(&cluster.node, request)
    };
    let mut pending: VecDeque<_> = (0..FIRST).map(submit).collect();
    let mut late = FIRST..REQUESTS;
    let mut completions = Vec::new();
    while let Some(next) = pending.pop_front() {
        completions.push(next?.finish_with(|count| {
            if count == OUTPUT_TOKENS / 2 {
                pending.extend(late.by_ref().map(submit));
            }
        })?);
    }
    cluster.assert_all_returned();
    cluster.stop();
    completions.iter().try_for_each(|completion| reference.compare(completion))?;
    let stopped = completions.iter().filter(|completion| completion.stopped && !completion.tokens.is_empty()).count();
    if completions.len() != REQUESTS as usize || stopped == 0 {
        return Err(format!("{} of {REQUESTS} requests ran, and {stopped} stopped during decode", completions.len()));
    }
    Ok(format!("{}; {stopped} of {REQUESTS} requests ended at a stop token", reference.verdict()?))
}

/// A request continues correctly after a creditor that held part of its KV has died.
pub fn lost_creditor(settings: &Settings) -> Result<String, String> {
    /// The request may finish before its creditor has vanished.
    const ROUNDS: usize = 5;
    let checkpoint = Model::first(settings).write_conditioned(Format::BF16)?;
    let mut reference = Reference::new(&checkpoint.files, KvDtype::Bf16)?;
    for _ in 0..ROUNDS {
        let setup = Setup { chunk: 48, move_blocks: 0, ..setup(settings, &[160, 240, 240]) };
        let mut cluster = setup.start(&checkpoint.files);
        let lends = |node: &Instance| node.lent_pool().is_some_and(|pool| pool.lent() > 0);
        let completion = Pending::submit(&cluster.node, request(1, 230))?.finish_with(|count| {
            if count == 3
                && let Some(index) = cluster.lenders.iter().position(lends)
            {
                cluster.lenders.remove(index).vanish();
            }
        })?;
        let stats = cluster.node.stats();
        cluster.assert_all_returned();
        cluster.stop();
        reference.compare(&completion)?;
        if stats.counters.recoveries > 0 {
            return Ok(format!(
                "{}; {} tokens were recomputed",
                reference.verdict()?,
                stats.counters.recomputed_tokens
            ));
        }
    }
    Err(format!("in {ROUNDS} rounds, the request finished without losing a creditor"))
}

/// Requests that outgrow the memory of two engines preempt each other and still complete correctly.
pub fn preempted(settings: &Settings) -> Result<String, String> {
    /// Six requests are admitted with two rBlocks, and grow to four each, but the two pools have 16. The last must borrow.
    const PROMPT_TOKENS: [usize; 7] = [18, 18, 18, 18, 18, 18, 176];
    const LONG_OUTPUT_TOKENS: usize = 40;
    /// A fast GPU may finish some requests before the others have arrived.
    const ROUNDS: usize = 50;
    let checkpoint = Model::first(settings).write_conditioned(Format::BF16)?;
    let mut reference = Reference::new(&checkpoint.files, KvDtype::Bf16)?;
    let cluster = Setup { device_lends: true, ..setup(settings, &[192, 64]) }.start(&checkpoint.files);
    for _ in 0..ROUNDS {
        let longer = |(number, tokens)| EngineRequest { max_tokens: LONG_OUTPUT_TOKENS, ..request(number, tokens) };
        let pending = Vec::from_iter((0..).zip(PROMPT_TOKENS).map(|it| Pending::submit(&cluster.node, longer(it))));
        pending.into_iter().try_for_each(|pending| reference.compare(&pending?.finish()?))?;
        cluster.assert_all_returned();
        let preemptions = cluster.node.stats().counters.preemptions;
        if preemptions > 0 && cluster.lenders[0].creditor_stats().rows.load(Ordering::Relaxed) > 0 {
            cluster.stop();
            return Ok(format!("{}; {preemptions} preemptions", reference.verdict()?));
        }
    }
    Err(format!("in {ROUNDS} rounds, no request was preempted or no KV was lent"))
}

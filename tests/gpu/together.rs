//! Many answers at once, whose steps the GPU is given before their last tokens are known.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use distkv::device::tensor::DType;
use distkv::engine::{FinishReason, Output, Request, Stream};
use distkv::kv::rblock::KvDtype;
use distkv::model::sampler::SamplingParams;
use distkv::node::Node;
use distkv::node::transports::FabricChoice;

use crate::Settings;
use crate::cluster::{Cluster, Setup, prompt};
use crate::goldens::models;

const REQUESTS: u32 = 12;
/// Of them so many begin together; the others join when steps have been recorded.
const FIRST: u32 = 5;
/// Tokens of an answer.
const ANSWER: usize = 20;
/// Token of every other answer that ends it, where it has not come before.
const END: usize = 6;
/// How far ahead (in logprobs) a token must be to be the likeliest one whatever else is in
/// the batch: sums are rounded otherwise then.
const LEAD: f32 = 0.04;

struct Answer {
    ids: Vec<u32>,
    /// Tokens up to one that was hardly ahead of the next.
    certain: usize,
    reason: FinishReason,
}

fn ask(cluster: &Cluster, number: u32, len: usize, stop_tokens: Vec<u32>) -> Result<Stream, String> {
    // Penalties speak of the token before.
    let repetition_penalty = if number.is_multiple_of(3) { 1.3 } else { 1.0 };
    let sampling =
        SamplingParams { temperature: 0.0, repetition_penalty, logprobs: Some(2), ..SamplingParams::default() };
    let prompt = prompt(u64::from(number), len);
    let request =
        Request { prompt, sampling, max_tokens: ANSWER, stop_tokens, prompt_logprobs: false, resume: Vec::new() };
    cluster.node.handle().ok_or("it runs no model")?.submit(request).map_err(|e| e.to_string())
}

/// Hears an answer; `heard` is called with the number of its tokens as they come.
fn answer(mut stream: Stream, mut heard: impl FnMut(usize)) -> Result<Answer, String> {
    let (mut ids, mut certain) = (Vec::new(), None);
    loop {
        match stream.blocking_next() {
            Some(Output::Token { id, logprobs }) => {
                let top = logprobs.ok_or("a token without logprobs")?.top;
                // A penalty has decided otherwise, or nearly.
                if top[0].0 != id || top[0].1 - top[1].1 < LEAD {
                    certain.get_or_insert(ids.len());
                }
                ids.push(id);
                heard(ids.len());
            }
            Some(Output::Finished { reason }) => {
                let certain = certain.unwrap_or(ids.len());
                return Ok(Answer { ids, certain, reason });
            }
            Some(Output::Failed { message }) => return Err(message),
            Some(_) => {}
            None => return Err("a stream ended without a last word".into()),
        }
    }
}

/// Answers are those that their prompts have alone, where the host chooses their tokens step
/// by step; and they end where they should.
pub fn together(settings: &Settings) -> Result<String, String> {
    let dir = tempfile::tempdir().map_err(|e| e.to_string())?;
    let files = models(settings).into_iter().next().ok_or("there is no golden model")?.open(dir.path(), DType::Bf16);
    let mut setup = Setup::new(FabricChoice::Shm, KvDtype::Bf16, &[2000]);
    (setup.device, setup.chunk) = (settings.device, 48);
    let one = setup.start(&files);
    let len = |i: u32| 5 + 7 * i as usize;
    let alone = (0..REQUESTS).map(|i| answer(ask(&one, i, len(i), Vec::new())?, |_| {}));
    let alone = alone.collect::<Result<Vec<_>, String>>()?;
    one.stop();

    setup.taps = false;
    let all = setup.start(&files);
    let ends = |i: u32| {
        let ids = &alone[i as usize].ids;
        (i >= FIRST && i % 2 == 1 && !ids[..END].contains(&ids[END])).then_some(ids[END])
    };
    let begin = |i: u32| ask(&all, i, len(i), ends(i).into_iter().collect());
    let mut streams = (0..FIRST).map(begin).collect::<Result<VecDeque<_>, _>>()?;
    let (mut compared, mut ended) = (0, 0);
    for i in 0..REQUESTS {
        let stream = streams.pop_front().ok_or("a request that was never sent")?;
        let mut others = Vec::new();
        let join = |heard| {
            if i == 0 && heard == ANSWER / 2 {
                others.extend((FIRST..REQUESTS).map(begin))
            }
        };
        let (got, want) = (answer(stream, join)?, &alone[i as usize]);
        streams.extend(others.into_iter().collect::<Result<Vec<_>, _>>()?);
        let end = if ends(i).is_some() { END } else { ANSWER };
        let certain = want.certain.min(end);
        if got.ids.get(..certain) != Some(&want.ids[..certain]) {
            return Err(format!("answer {i} is {:?}, not {:?} (the first {certain})", got.ids, want.ids));
        }
        if want.certain > end && got.ids.len() != end {
            return Err(format!("answer {i} has {} tokens, not {end}", got.ids.len()));
        }
        compared += certain;
        ended += usize::from(got.reason == FinishReason::Stop);
    }
    all.assert_all_returned();
    all.stop();
    if compared < 2 * REQUESTS as usize || ended == 0 {
        return Err(format!("{compared} tokens and {ended} ends are too few to tell"));
    }
    Ok(format!("{compared} tokens of {REQUESTS} answers are those that they have alone; {ended} ended early"))
}

/// An answer goes on as it would have when a lender is gone that had keys of it.
pub fn bereft(settings: &Settings) -> Result<String, String> {
    const PROMPT: usize = 250;
    let dir = tempfile::tempdir().map_err(|e| e.to_string())?;
    let files = models(settings).into_iter().next().ok_or("there is no golden model")?.open(dir.path(), DType::Bf16);
    let mut setup = Setup::new(FabricChoice::Shm, KvDtype::Bf16, &[600]);
    (setup.device, setup.chunk, setup.taps, setup.move_blocks) = (settings.device, 48, false, 0);
    let one = setup.start(&files);
    // That of some prompts which says most.
    let mut best: Option<(u32, Answer)> = None;
    for number in [1, 2, 4] {
        let heard = answer(ask(&one, number, PROMPT, Vec::new())?, |_| {})?;
        if best.as_ref().is_none_or(|(_, best)| best.certain < heard.certain) {
            best = Some((number, heard));
        }
    }
    let (number, want) = best.ok_or("no prompt")?;
    one.stop();

    setup.tokens = vec![160, 240, 240];
    let mut cluster = setup.start(&files);
    let stream = ask(&cluster, number, PROMPT, Vec::new())?;
    let lenders = &mut cluster.lenders;
    let got = answer(stream, |count| {
        let lends = |node: &Node| node.lent_pool().is_some_and(|pool| pool.table().counts().free < pool.blocks());
        if count == 3
            && let Some(at) = lenders.iter().position(lends)
        {
            lenders.remove(at).vanish();
        }
    })?;
    let stats = cluster.node.stats();
    cluster.assert_all_returned();
    cluster.stop();
    let certain = want.certain;
    if got.ids.get(..certain) != Some(&want.ids[..certain]) || got.ids.len() != want.ids.len() {
        return Err(format!("the answer is {:?}, not {:?} (the first {certain})", got.ids, want.ids));
    }
    if stats.recoveries == 0 || certain <= 3 {
        return Err(format!("{} losses and {certain} tokens are too few to tell", stats.recoveries));
    }
    Ok(format!("{certain} tokens are the same after {} were computed again", stats.recomputed_tokens))
}

/// Answers that outgrow two engines' memory give way to each other, and are still those of an engine with room.
pub fn preempted(settings: &Settings) -> Result<String, String> {
    /// Of a prompt: its answer begins in its last rBlock, and needs two more.
    const TOKENS: usize = 62;
    const CROWD: u32 = 6;
    /// A GPU may be through with some before the others have memory.
    const ROUNDS: usize = 50;
    let dir = tempfile::tempdir().map_err(|e| e.to_string())?;
    let files = models(settings).into_iter().next().ok_or("there is no golden model")?.open(dir.path(), DType::Bf16);
    let mut setup = Setup::new(FabricChoice::Shm, KvDtype::Bf16, &[2000]);
    (setup.device, setup.device_lends, setup.taps) = (settings.device, true, false);
    let all = |cluster: &Cluster| -> Result<Vec<Answer>, String> {
        let streams = (0..CROWD).map(|i| ask(cluster, i, TOKENS, Vec::new())).collect::<Result<Vec<_>, _>>()?;
        streams.into_iter().map(|stream| answer(stream, |_| {})).collect()
    };
    let roomy = setup.start(&files);
    let want = all(&roomy)?;
    roomy.stop();
    setup.tokens = vec![256, 64];
    let tight = setup.start(&files);
    for _ in 0..ROUNDS {
        for (got, want) in all(&tight)?.iter().zip(&want) {
            if got.ids.get(..want.certain) != Some(&want.ids[..want.certain]) {
                return Err(format!("an answer is {:?}, not {:?} (the first {})", got.ids, want.ids, want.certain));
            }
        }
        tight.assert_all_returned();
        let preemptions = tight.node.stats().preemptions;
        if preemptions > 0 && tight.lenders[0].creditor_stats().rows.load(Ordering::Relaxed) > 0 {
            tight.stop();
            let compared = want.iter().map(|answer| answer.certain).sum::<usize>();
            return Ok(format!("{compared} tokens are the same after {preemptions} preemptions"));
        }
    }
    Err(format!("in {ROUNDS} rounds nobody was preempted, or nothing lent"))
}

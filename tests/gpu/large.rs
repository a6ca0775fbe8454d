//! A model of a real width with most of its keys at another engine, beside one pool.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use distkv::device::tensor::DType;
use distkv::kv::rblock::KvDtype;
use distkv::model::load::{self, ModelFiles};
use distkv::model::synth;
use distkv::node::transports::FabricChoice;

use crate::Settings;
use crate::cluster::{Setup, prompt, tokens};

/// Of 32, whose random weights make so much of any rounding that logits say nothing.
const LAYERS: usize = 4;
const PROMPT: usize = 624;
const ANSWER: usize = 16;
/// Rows of a step, and so few that other kernels compute them.
const CHUNKS: [usize; 2] = [48, 16];
/// Distance of logits as a share of their length, beyond which they say nothing: unrelated ones have 1.4.
const TELLING: f64 = 0.4;

struct Run {
    tokens: Vec<u32>,
    /// By position.
    logits: BTreeMap<usize, Vec<f32>>,
}

impl Run {
    fn new(
        settings: &Settings,
        files: &ModelFiles,
        kv: KvDtype,
        pools: &[usize],
        chunk: usize,
    ) -> Result<Self, String> {
        let mut setup = Setup::new(FabricChoice::Shm, kv, pools);
        (setup.device, setup.device_lends, setup.chunk) = (settings.device, true, chunk);
        let cluster = setup.start(files);
        let tokens = tokens(cluster.submit(prompt(1, PROMPT), ANSWER, true));
        let logits = cluster.logits.lock().expect("no panic").drain(..).collect();
        let lent = cluster.lenders.iter().all(|lender| lender.creditor_stats().rows.load(Ordering::Relaxed) > 0);
        cluster.assert_all_returned();
        cluster.stop();
        if lent { Ok(Self { tokens, logits }) } else { Err(format!("nothing was lent of {pools:?}")) }
    }

    /// The largest distance from another's logits, and tokens that they agree in: behind those they go different ways.
    fn beside(&self, other: &Self) -> (f64, usize) {
        let same = self.tokens.iter().zip(&other.tokens).take_while(|(a, b)| a == b).count();
        let distance = |(position, ours): (&usize, &Vec<f32>)| {
            let pairs = ours.iter().zip(&other.logits[position]).map(|(a, b)| (f64::from(a - b), f64::from(*b)));
            let (apart, length) = pairs.fold((0.0, 0.0), |sums, (d, b)| (sums.0 + d * d, sums.1 + b * b));
            f64::sqrt(apart / length).abs()
        };
        (self.logits.range(..PROMPT + same).map(distance).max_by(f64::total_cmp).unwrap_or(f64::NAN), same)
    }
}

/// Half of the keys elsewhere, or nine tenths, change logits no more than another size of chunks does.
pub fn large(settings: &Settings) -> Result<String, String> {
    let dir = tempfile::tempdir().map_err(|e| e.to_string())?;
    let mut config = synth::shape("llama-3-8b").ok_or("a shape is missing")?;
    config["num_hidden_layers"] = LAYERS.into();
    synth::synth_to(dir.path(), &config, 1, DType::Bf16).map_err(|e| e.to_string())?;
    let files = load::open(dir.path()).map_err(|e| e.to_string())?;
    let (all, mut found, mut holds) = (PROMPT + ANSWER, Vec::new(), true);
    for kv in [KvDtype::Bf16, KvDtype::Fp8] {
        let run = |pools: &[usize], chunk| Run::new(settings, &files, kv, pools, chunk);
        let whole = run(&[2 * all], CHUNKS[0])?;
        let (rounding, same) = run(&[2 * all], CHUNKS[1])?.beside(&whole);
        found.push(format!("{kv:?}: other chunks {rounding:.3} ({same})"));
        for here in [all / 2, all / 10] {
            let (apart, same) = run(&[here, 2 * all], CHUNKS[0])?.beside(&whole);
            found.push(format!("{here} of {all} keys here {apart:.3} ({same})"));
            holds &= apart <= TELLING.min(1.25 * rounding);
        }
    }
    let found = format!("distance from one pool's logits (tokens that agree): {}", found.join(", "));
    if holds { Ok(found) } else { Err(found) }
}

//! Runs the checks with which a node qualifies its GPU (`src/self_test`), for many models and formats.

use distkv_compute::device::cpu::Math;
use distkv_cuda::{Feature, Features};
use distkv_engine::qualify::{Subject, Verdict};
use distkv_engine::self_test::{Rig, busy, kernels};
use distkv_model::share::{Division, Layout, tensor_sizes};
use distkv_model::synth::Scaling;

use crate::cases::{all, each_model, named};
use crate::kernels::ordinal;
use crate::models::{Format, Model};
use crate::{Settings, text};

/// The part of a limit that correct kernels may use.
const MAX_SHARE: f64 = 0.5;

/// `layouts` gives the layouts to check from the model's tensor-parallel sizes.
fn for_each_rig(
    settings: &Settings,
    model: &Model,
    format: Format,
    layouts: fn(Vec<usize>) -> Vec<usize>,
    mut check: impl FnMut(&Rig) -> Result<(), String>,
) -> Result<(), String> {
    let checkpoint = model.write(format)?;
    let config = &checkpoint.files.config;
    let weights = &*checkpoint.files.weights;
    layouts(tensor_sizes(config, weights)).into_iter().try_for_each(|tensor| {
        let subject =
            Subject::of_model(config, weights, Layout { tensor, pipeline: 1 }, Division::GPU).map_err(text)?;
        let subject = Subject { kv_dtype: format.kv, math: format.math(), ..subject };
        let rig = Rig::open(ordinal(settings)?, subject).map_err(text)?;
        named(format!("{format}, {tensor} ranks"), || check(&rig))
    })
}

/// Correct kernels raise no false alarm, and leave a margin. Checks every model in bf16, and `fused` in the other
/// formats too.
fn kernels_of(settings: &Settings, layouts: fn(Vec<usize>) -> Vec<usize>) -> Result<String, String> {
    let fp8 = |scaling| Format::fp8_weights(scaling, Math::Fast);
    let formats = [Format::BF16, Format::F16, Format::FP8_KV, fp8(Scaling::Channel), fp8(Scaling::Block)];
    let mut runs = 0;
    let mut worst = 0f64;
    let mut compare = |rig: &Rig| {
        let comparison = kernels::compare(rig, Features::ALL).map_err(text)?;
        runs += 1;
        worst = worst.max(comparison.closest());
        let close = comparison.errors.iter().filter(|(stage, error)| **error > MAX_SHARE * kernels::limit(**stage));
        let close = close.map(|(stage, error)| format!("{stage:?} {error:.4} (limit {})", kernels::limit(*stage)));
        let close = Vec::from_iter(close);
        if close.is_empty() { Ok(()) } else { Err(format!("close to a false alarm: {}", close.join(", "))) }
    };
    each_model(&Model::selected(settings), |model| {
        let formats = &formats[..if model.name == "fused" { formats.len() } else { 1 }];
        all(formats.iter().map(|&format| for_each_rig(settings, model, format, layouts, &mut compare)))
    })?;
    Ok(format!("{runs} self-tests passed, with errors of at most {:.0}% of a limit", 100.0 * worst))
}

pub fn whole_kernels(settings: &Settings) -> Result<String, String> {
    kernels_of(settings, |_| vec![1])
}

/// At the largest tensor-parallel size of each model that has one.
pub fn rank_kernels(settings: &Settings) -> Result<String, String> {
    kernels_of(settings, |sizes| sizes.last().filter(|size| **size > 1).into_iter().copied().collect())
}

/// Checks `feature` with the models of `--models` or else `defaults`, in each of `formats`.
fn check(settings: &Settings, feature: Feature, defaults: &[&str], formats: &[Format]) -> Result<String, String> {
    let models = match settings.is_short() {
        true => Model::selected(settings),
        false => defaults.iter().map(|name| Model::named(name)).collect(),
    };
    let base = Features::BASIC.with(Feature::Copies).without(Feature::Kernels);
    let mut details = Vec::new();
    each_model(&models, |model| {
        let mut check = |rig: &Rig| {
            details.push(format!("{}: {}", model.name, correct(rig.check(feature, base))?));
            Ok(())
        };
        all(formats.iter().map(|&format| for_each_rig(settings, model, format, |_| vec![1], &mut check)))
    })?;
    Ok(details.join("; "))
}

/// Speed is only reported.
fn correct(verdict: Verdict) -> Result<String, String> {
    match verdict {
        Verdict::Passed(detail) | Verdict::Slower(detail) => Ok(detail),
        other => Err(format!("{other:?}")),
    }
}

/// A model of each kind of layer.
const KINDS: &[&str] = &["fused", "gemma4-e", "gpt-oss", "qwen3.5", "deepseek-v3"];

pub fn graphs(settings: &Settings) -> Result<String, String> {
    check(settings, Feature::Graphs, KINDS, &[Format::F16])
}

pub fn split_kv(settings: &Settings) -> Result<String, String> {
    check(settings, Feature::SplitKv, KINDS, &[Format::F16, Format::FP8_KV])
}

pub fn verification(settings: &Settings) -> Result<String, String> {
    check(settings, Feature::Speculation, KINDS, &[Format::F16])
}

pub fn shared_prefixes(settings: &Settings) -> Result<String, String> {
    check(settings, Feature::SharedPrefixes, &["fused"], &[Format::F16])
}

pub fn adapters(settings: &Settings) -> Result<String, String> {
    check(settings, Feature::Adapters, KINDS, &[Format::BF16])
}

pub fn copies(settings: &Settings) -> Result<String, String> {
    check(settings, Feature::Copies, KINDS, &[Format::BF16, Format::FP8_KV])
}

/// The features that take two engines, except shared prompts, which few golden models can use.
pub fn two_engines(settings: &Settings) -> Result<String, String> {
    let features = [Feature::DirectExchanges, Feature::OverlappedTransfers, Feature::SplitSteps];
    let checked = features.map(|feature| {
        named(feature, || check(settings, feature, KINDS, &[Format::BF16]))
            .map(|details| format!("{feature}: {details}"))
    });
    Ok(all(checked)?.join("; "))
}

pub fn launch_ahead(settings: &Settings) -> Result<String, String> {
    check(settings, Feature::LaunchAhead, KINDS, &[Format::BF16])
}

/// A debtor's wait and the creditor's loss, with the layers of Llama-3-8B and several numbers of reserved SMs.
pub fn busy(settings: &Settings) -> Result<String, String> {
    let measure = |rig: &Rig, sms: usize| {
        println!("    {}", correct(busy::measure(rig, Features::BASIC, sms).map_err(text)?)?);
        Ok::<_, String>(())
    };
    if settings.is_short() {
        for_each_rig(settings, &Model::first(settings), Format::BF16, |_| vec![1], |rig| measure(rig, 2))?;
    } else {
        let subject = Subject::of_shape("llama-3-8b", distkv_engine::qualify::subject::Format::BF16);
        let rig = Rig::open(ordinal(settings)?, subject).map_err(text)?;
        [16, 24, 32].into_iter().try_for_each(|sms| measure(&rig, sms))?;
    }
    Ok("logits and partials match with SMs reserved".into())
}

//! `distkv doctor --device cuda`: checks all features of a GPU, and measures it.

use std::fmt::Write as _;

use anyhow::Result;
use distkv_compute::device::tensor::DType;
use distkv_cuda::Features;
use distkv_engine::qualify::subject::Format;
use distkv_engine::qualify::{self, FeatureRequest, FeatureStatus, KERNEL_FEATURES, Mode, Session, Subject, Verdict};
use distkv_model::load::ModelFiles;
use distkv_model::share::{Division, Layout};
use distkv_model::vision;
use distkv_support::log::status_line;
use serde::Serialize;

const FOUR_BITS: Format = Format { dtype: DType::Q4K, scale_block: None };
const FP8: Format = Format { dtype: DType::F8E4m3, scale_block: Some((128, 128)) };
/// Built-in shapes and weight formats that together use every feature.
const SHAPES: [(&str, Format); 6] = [
    ("llama-3-8b", Format::BF16),
    ("llama-3-8b", FOUR_BITS),
    ("qwen3-30b-a3b", FOUR_BITS),
    ("qwen3-30b-a3b", FP8),
    ("qwen3.5-9b", Format::BF16),
    ("deepseek-v2-lite", Format::BF16),
];

/// The results for one model.
#[derive(Serialize)]
pub struct ModelReport {
    model: String,
    features: Vec<FeatureStatus>,
    benchmark: Verdict,
}

/// Checks GPU `ordinal` with the shape of `model`, or else with the built-in shapes. Cached verdicts are replaced.
pub fn check(ordinal: usize, model: Option<&ModelFiles>, time_limit: std::time::Duration) -> Result<Vec<ModelReport>> {
    let built_in = |(name, format): &(&str, Format)| {
        let subject = Subject::of_shape(name, *format);
        (format!("{name}, {}", format.dtype), Subject { tower: vision::built_in(&subject.config), ..subject })
    };
    let subjects = match model {
        Some(files) => {
            let subject = Subject::of_model(&files.config, &*files.weights, Layout::SINGLE, Division::GPU)?;
            vec![(
                files.name.clone(),
                Subject { tower: vision::read_size(files).unwrap_or_default().map(|it| it.config), ..subject },
            )]
        }
        None => SHAPES.iter().map(built_in).collect(),
    };
    let check = |(index, (model, subject)): (usize, (String, Subject))| {
        status_line(format_args!("checking {model}"));
        // The other features hardly depend on the model.
        let wanted = if index == 0 { Features::ALL } else { KERNEL_FEATURES };
        let request = FeatureRequest { mode: Mode::On, time_limit, ..FeatureRequest::checked(wanted) };
        let mut session = Session::new(ordinal, &subject, &request)?;
        let qualified = session.check_all()?;
        let benchmark = session.benchmark(qualified.on & KERNEL_FEATURES)?;
        Ok::<_, qualify::Error>(ModelReport { model, features: qualified.statuses(), benchmark })
    };
    Ok(subjects.into_iter().enumerate().map(check).collect::<Result<_, _>>()?)
}

impl ModelReport {
    pub fn has_problem(&self) -> bool {
        let verdicts = self.features.iter().filter_map(|feature| feature.verdict.as_ref());
        verdicts.chain([&self.benchmark]).any(|verdict| verdict.problem().is_some())
    }

    pub fn render(&self, out: &mut String) {
        let _ = writeln!(out, "  {}", self.model);
        let features = self.features.iter().filter_map(|it| Some((it.name.name(), it.verdict.as_ref()?)));
        for (name, verdict) in features.chain([("benchmark", &self.benchmark)]) {
            let (mark, detail) = match verdict {
                Verdict::Passed(detail) => ("ok", detail.as_str()),
                Verdict::Slower(detail) => ("slower", detail.as_str()),
                Verdict::Unused => ("unused", ""),
                Verdict::Failed(detail) | Verdict::TimedOut(detail) => ("FAILED", detail.as_str()),
                Verdict::Inconclusive(detail) => ("NOT RUN", detail.as_str()),
            };
            let _ = writeln!(out, "    {name:<22}{mark:<9}{detail}");
        }
    }
}

//! The check of [`Feature::Reloading`](distkv_cuda::Feature::Reloading): other weights change the logits,
//! and the first weights bring them back, although graphs and plans were made in between.

use anyhow::{Result, ensure};
use distkv_cuda::Features;
use distkv_model::stream::WeightStream;
use distkv_model::transformer::LoadError;

use super::miniature::{Miniature, Size};
use super::run::Run;
use super::step::{BLOCK_TOKENS, Step, sequences};
use super::{Rig, compare, load_failed, relative_error};
use crate::qualify::Verdict;

/// Enough for the large-batch GEMMs.
const PROMPT_ROWS: usize = 40;

pub(super) fn check(rig: &Rig, features: Features) -> Result<Verdict> {
    let first = rig.miniature(Size::Small);
    let limit = rig.logits_limit();
    let blocks = (PROMPT_ROWS + 1).div_ceil(BLOCK_TOKENS);
    let mut run = Run::new(rig, Size::Small, rig.options(features, PROMPT_ROWS), blocks, 1)?;
    let tokens = sequences(&first.config, 1, PROMPT_ROWS + 1);
    let [prompt, next] = [0..PROMPT_ROWS, PROMPT_ROWS..PROMPT_ROWS + 1].map(|at| Step::new(&tokens, &[(0, at)], false));
    let mut expected = run.settled_logits(&prompt)?;
    run.clear_states()?;
    expected.extend(run.logits(&next)?);
    // The decode step becomes a graph of the first weights.
    run.settled_logits(&next)?;
    let mut logits_with = |weights: &Miniature| {
        let mut stream = WeightStream::new(weights, run.model.share(), None).map_err(LoadError::Stream)?;
        run.model.reload(&mut run.device, (weights, &mut stream)).map_err(load_failed)?;
        anyhow::Ok([run.settled_logits(&prompt)?, run.settled_logits(&next)?].concat())
    };
    let other = logits_with(&Miniature::version(&rig.subject, Size::Small, 1))?;
    let have_changed = other.iter().zip(&expected).all(|(other, first)| relative_error(other, first) > limit);
    ensure!(have_changed, "the logits are still those of the old weights after a reload");
    let error = compare("the logits after a reload", &logits_with(first)?, &expected, limit)?;
    Ok(Verdict::Passed(format!("logits differ by {error:.4} after two reloads (limit {limit})")))
}

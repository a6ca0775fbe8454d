//! `distkv plan --compare`: the plan against the assignments that a centre would make with separate engines.

use distkv_sim::plan::{Layout, Load, Planner, Replay, Replayed, Sharing};
use distkv_sim::report::Violation;
use indicatif::ProgressBar;
use serde::Serialize;

use super::run_trials;

/// A conventional assignment may try this many further layouts after its first.
const FURTHER: usize = 5;
pub const ASSIGNMENTS: usize = 4;

#[derive(Serialize)]
pub struct Compared {
    pub assignment: &'static str,
    /// `None` if it does not fit, or meets the objectives at no load.
    pub result: Option<Replayed>,
}

/// Replays `loads`. If those are `unseen`, the planner has not had them, and no assignment may choose its layout by them.
pub fn compare(
    (planner, plan): (&Planner<'_>, &Layout),
    gpus: usize,
    (loads, unseen): (&[&Load], bool),
    bar: &ProgressBar,
) -> Result<[Compared; ASSIGNMENTS], Violation> {
    let own = |replay: &mut Replay<'_>| {
        replay.best(&mut planner.clone(), vec![plan.clone()], (0, gpus)).inspect(|_| bar.inc(1))
    };
    let conventional = |sharing, replay: &mut Replay<'_>| {
        let mut planner = planner.restricted_to(sharing);
        let mut layouts = planner.best(gpus, run_trials)?;
        layouts.truncate(1);
        layouts.extend(Some(plan.clone()).filter(|plan| !unseen && planner.capacity_of(plan) > 0.0));
        replay.best(&mut planner, layouts, (if unseen { 0 } else { FURTHER }, gpus)).inspect(|_| bar.inc(1))
    };
    let replay = |lends| Replay::new(loads.to_vec(), lends);
    let ((pooled, whole), (apart, fixed)) = rayon::join(
        || (own(&mut replay(true)), conventional(Sharing::WholeGpus, &mut replay(false))),
        || {
            let shared = &mut replay(false);
            (own(shared), conventional(Sharing::FixedParts, shared))
        },
    );
    Ok([
        Compared { assignment: "the plan", result: pooled? },
        Compared { assignment: "the plan without loans", result: apart? },
        Compared { assignment: "fixed parts of GPUs", result: fixed? },
        Compared { assignment: "whole GPUs", result: whole? },
    ])
}

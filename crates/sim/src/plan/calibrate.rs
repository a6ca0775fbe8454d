//! Corrects a cell's estimate by the simulator. Both search for the capacity on the busiest stretch of the load.

use std::ops::Range;

use super::sized::SizedCell;
use super::{estimate, load};
use crate::capacity::{self, Objectives};
use crate::config::Config;
use crate::report::{Report, Violation};

/// The stretch lasts this long at the estimated capacity, unless it would then have more requests than this.
pub(super) const SECONDS: f64 = 120.0;
const REQUESTS: f64 = 3000.0;
/// The search ends with a passing and a failing speed within this ratio, and returns their middle.
const PRECISION: f64 = 1.06;

/// The simulated capacity on `window`. The search starts at `guess`.
pub(super) fn simulate(
    sized: &SizedCell<'_>,
    (window, guess): (&Range<f64>, f64),
    objectives: Objectives,
    lends: bool,
) -> Result<f64, Violation> {
    let run = |_, config: Config| {
        let report = config.run_within(Some(objectives));
        Report { unfinished: report.unfinished + report.too_long, ..report }
    };
    let config = sized.cluster(|model| &sized.models[model].load, window, guess);
    let config = if lends { config } else { config.without_loans() };
    let found = capacity::search(&config, [guess; 2], (objectives, PRECISION), true, run);
    found.report.violation.map_or(Ok((found.speed * found.failed_at.unwrap_or(found.speed)).sqrt()), Err)
}

/// The simulation of one cell. Trials are independent of each other.
pub struct Trial<'a> {
    pub(super) sized: SizedCell<'a>,
    pub(super) lends: bool,
    pub(super) estimated: f64,
    pub(super) objectives: Objectives,
}

impl Trial<'_> {
    /// Returns the ratio of the simulated to the estimated capacity, or `None` if single requests take too long for so short
    /// a run.
    pub fn run(&self) -> Result<Option<f64>, Violation> {
        let Self { ref sized, lends, estimated, objectives } = *self;
        let SizedCell { models, cell, .. } = sized;
        let loads = cell.models().iter().map(|model| &models[*model].load);
        let length = (SECONDS * estimated).min(REQUESTS / loads.clone().map(load::Load::requests_s).sum::<f64>());
        // The stretch begins just before a request, so that it is not empty.
        let start = (load::peak(loads, length) - 1e-3).max(0.0);
        let window = start..start + length;
        let objectives = estimate::for_run_of(length / estimated, objectives);
        match estimate::capacity(sized, Some(&window), objectives) {
            0.0 => Ok(None),
            // The estimate of a quiet stretch ends at its upper bound, so a larger ratio says nothing about the whole load.
            guess => Ok(Some((simulate(sized, (&window, guess), objectives, lends)? / guess).min(1.5))),
        }
    }
}

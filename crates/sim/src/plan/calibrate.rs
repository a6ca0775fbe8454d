//! Corrects a cell's estimate by the simulator. Both search for the capacity on the busiest stretch of the load.

use std::ops::Range;
use std::time::Duration;

use distkv_cluster::control::residency_row::Room;

use super::{Cell, ModelProfile, estimate, load};
use crate::capacity::{self, Objectives};
use crate::config::{Config, Setup};
use crate::groups::Resident;
use crate::report::{Report, Violation};

/// The stretch lasts this long at the estimated capacity, unless it would then have more requests than this.
const SECONDS: f64 = 120.0;
const REQUESTS: f64 = 3000.0;
/// The search ends with a passing and a failing speed within this ratio, and returns their middle.
const PRECISION: f64 = 1.06;
/// The models of a group are resident before the stretch begins.
const LOAD: Duration = Duration::from_millis(1);
/// Larger than in a real node, which makes a run faster.
const BLOCK_TOKENS: u32 = 128;

/// The cell's nodes, with the requests of `window` at `speed` times their rate.
pub(super) fn cluster(models: &[ModelProfile], cell: &Cell, window: &Range<f64>, speed: f64) -> Config {
    let ((variant, instances), first) = (cell.instances(), &models[cell.models()[0]]);
    let cost = |model: &ModelProfile| model.variants[variant].cost.with_block_tokens(BLOCK_TOKENS);
    let tensor = cost(first).ranks;
    let mut config =
        Config { tensor, ..Config::new(1, instances, Setup::of_ranks(cost(first), tensor as usize), Vec::new()) };
    let members = cell.models().iter().map(|model| &models[*model]);
    if let Cell::Group(group) = cell {
        let room =
            Room { max_resident: group.len() as u8, bytes: first.resident_bytes() + first.variants[0].pool_bytes() };
        let resident = |model: &ModelProfile| Resident::elastic(&cost(model), model.resident_bytes(), LOAD);
        config.instances = 0;
        config.add_resident_nodes(1, room, members.clone().map(resident).collect());
    }
    members.enumerate().for_each(|(name, model)| config.add_named_jobs(name, model.load.jobs(window, speed)));
    config
}

/// The simulated capacity on `window`. The search starts at `guess`.
pub(super) fn simulate(
    models: &[ModelProfile],
    cell: &Cell,
    (window, guess): (&Range<f64>, f64),
    objectives: Objectives,
) -> Result<f64, Violation> {
    let run = |_, config: Config| {
        let report = config.run_within(Some(objectives));
        Report { unfinished: report.unfinished + report.too_long, ..report }
    };
    let found = capacity::search(&cluster(models, cell, window, guess), [guess; 2], (objectives, PRECISION), true, run);
    found.report.violation.map_or(Ok((found.speed * found.failed_at.unwrap_or(found.speed)).sqrt()), Err)
}

/// The simulation of one cell. Trials are independent of each other.
pub struct Trial<'a> {
    pub(super) models: &'a [ModelProfile],
    pub(super) cell: Cell,
    pub(super) estimated: f64,
    pub(super) objectives: Objectives,
}

impl Trial<'_> {
    /// Returns the ratio of the simulated to the estimated capacity, or `None` if single requests take too long for so short
    /// a run.
    pub fn run(&self) -> Result<Option<f64>, Violation> {
        let Self { models, ref cell, estimated, objectives } = *self;
        let loads = cell.models().iter().map(|model| &models[*model].load);
        let length = (SECONDS * estimated).min(REQUESTS / loads.clone().map(load::Load::requests_s).sum::<f64>());
        let start = (load::peak(loads.clone()) * models[0].load.span - length / 2.0).max(0.0);
        // The stretch begins with a request, so that it is not empty.
        let next = |load: &load::Load| load.request(load.numbers(&(start..start)).start).at;
        let start = (loads.map(next).fold(f64::INFINITY, f64::min) - 1e-3).max(0.0);
        let (window, objectives) = (start..start + length, estimate::for_run_of(length / estimated, objectives));
        match estimate::capacity(models, cell, Some(&window), objectives) {
            0.0 => Ok(None),
            // The estimate of a quiet stretch ends at its upper bound, so a larger ratio says nothing about the whole load.
            guess => Ok(Some((simulate(models, cell, (&window, guess), objectives)? / guess).min(1.5))),
        }
    }
}

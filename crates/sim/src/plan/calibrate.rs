//! Corrects a cell's estimate by the simulator. Both search for the capacity on the busiest stretch of the load.

use std::ops::Range;

use distkv_cluster::control::residency_row::Room;

use super::{Cell, Model, estimate, load};
use crate::capacity::{self, Objectives};
use crate::config::{Config, Setup};
use crate::groups::Resident;
use crate::nodes::FIRST_LOAD;
use crate::report::{Report, Violation};

/// The stretch lasts this long at the estimated capacity, unless it would then have more requests than this.
const SECONDS: f64 = 120.0;
const REQUESTS: f64 = 3000.0;
/// The search ends with a passing and a failing speed within this ratio, and returns their middle.
const PRECISION: f64 = 1.06;
/// Larger than in a real node, which makes a run faster.
const BLOCK_TOKENS: u32 = 128;

/// The cell's nodes, with the requests of `window` at `speed` times their rate.
pub(super) fn cluster(models: &[Model], cell: &Cell, window: &Range<f64>, speed: f64) -> Config {
    let ((variant, instances), first) = (cell.instances(), &models[cell.models()[0]]);
    let cost = |model: &Model| model.variants[variant].cost.with_block_tokens(BLOCK_TOKENS);
    let tensor = cost(first).ranks;
    let mut config =
        Config { tensor, ..Config::new(1, instances, Setup::of_ranks(cost(first), tensor as usize), Vec::new()) };
    let members = cell.models().iter().map(|model| &models[*model]);
    if let Cell::Group(group) = cell {
        let room =
            Room { max_resident: group.len() as u8, bytes: first.resident_bytes() + first.variants[0].pool_bytes() };
        let resident = |model: &Model| Resident::elastic(&cost(model), model.resident_bytes(), FIRST_LOAD);
        config.instances = 0;
        config.add_resident_nodes(1, room, members.clone().map(resident).collect());
    }
    members.enumerate().for_each(|(name, model)| config.add_named_jobs(name, model.load.jobs(window, speed)));
    config
}

/// The simulated capacity on `window`. The search starts at `guess`.
pub(super) fn simulate(
    models: &[Model],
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

/// The ratio of the simulated to the estimated capacity.
fn correction(models: &[Model], cell: &Cell, estimated: f64, objectives: Objectives) -> Result<f64, Violation> {
    let loads = cell.models().iter().map(|model| &models[*model].load);
    let length = (SECONDS * estimated).min(REQUESTS / loads.clone().map(load::Load::requests_s).sum::<f64>());
    let start = (load::peak(loads.clone()) * models[0].load.span - length / 2.0).max(0.0);
    let window = start..start + length;
    // A stretch without requests for the first model has no latencies, and the estimate has then nothing to compare.
    let has_requests = !models[cell.models()[0]].load.numbers(&window).is_empty();
    let window = if has_requests { window } else { 0.0..length.max(models[0].load.span) };
    match estimate::capacity(models, cell, Some(&window), objectives) {
        0.0 => Ok(0.0),
        // The estimate of a quiet window ends at its upper bound, so a larger ratio says nothing about the whole load.
        guess => Ok((simulate(models, cell, (&window, guess), objectives)? / guess).min(2.0)),
    }
}

/// The corrections of cells, each of which comes with its estimate.
pub(super) fn all(models: &[Model], cells: &[(f64, Cell)], objectives: Objectives) -> Result<Vec<f64>, Violation> {
    std::thread::scope(|scope| {
        let start = |(estimated, cell): &(f64, Cell)| {
            let (estimated, cell) = (*estimated, cell.clone());
            scope.spawn(move || correction(models, &cell, estimated, objectives))
        };
        let threads = Vec::from_iter(cells.iter().map(start));
        threads.into_iter().map(|thread| thread.join().expect("the simulator does not panic")).collect()
    })
}

//! The capacity of whole layouts in the simulator, with the whole load, repeated to last at least ten minutes.

use std::collections::BTreeMap;

use serde::Serialize;

use super::sized::SizedCell;
use super::{Cell, Layout, Load, NEAR, Planner, calibrate};
use crate::bracket::Bracket;
use crate::report::Violation;

const SECONDS: f64 = 600.0;
const PRECISION: f64 = 1.02;
/// A layout that fails at this part of its predicted capacity has none.
const LOWEST: f64 = 0.01;
/// The planner replays no group with more requests than this.
const MAX_REQUESTS: f64 = 10_000.0;
/// The planner takes a cell to have the speed at which it has failed, divided by this.
const AVOIDED: f64 = 1.1;

/// What the runs of a cell have shown. It is taken to pass every speed below one that it has passed.
struct Known {
    passed: f64,
    failed: f64,
    /// In the run at `passed`.
    refused: u64,
}

#[derive(Clone, Debug, Serialize)]
pub struct Replayed {
    /// The multiple of the load at which every model has met the objectives.
    pub capacity: f64,
    /// The requests that were too long for their instance. They count in no percentile.
    pub refused: u64,
    #[serde(skip)]
    pub layout: Layout,
    /// The cell that has failed just above the capacity.
    #[serde(skip)]
    pub weakest: Cell,
}

/// Remembers its runs, because layouts have most of their cells in common.
pub struct Replay<'a> {
    /// By model.
    loads: Vec<&'a Load>,
    lends: bool,
    known: BTreeMap<(Cell, Vec<u64>), Known>,
}

impl<'a> Replay<'a> {
    pub fn new(loads: Vec<&'a Load>, lends: bool) -> Self {
        Self { loads, lends, known: BTreeMap::new() }
    }

    fn run(&mut self, planner: &mut Planner<'_>, sized: &SizedCell<'_>, speed: f64) -> Result<&Known, Violation> {
        let unknown = Known { passed: 0.0, failed: f64::INFINITY, refused: 0 };
        let known = self.known.entry((sized.cell.clone(), sized.pools.clone())).or_insert(unknown);
        if known.passed < speed && speed < known.failed {
            let config =
                sized.cluster(|model| self.loads[model], &(0.0..self.loads[0].span.max(SECONDS * speed)), speed);
            let config = if self.lends { config } else { config.without_loans() };
            let objectives = planner.objectives;
            let report = config.run_within(Some(objectives));
            report.violation.clone().map_or(Ok(()), Err)?;
            if objectives.are_met(&report) {
                known.passed = speed;
                known.refused = report.too_long as u64;
            } else {
                known.failed = speed;
            }
        }
        // This ranks the cell below the best layout so far, so that the planner's further layouts avoid it.
        planner.ceilings.entry(sized.cell.clone()).and_modify(|ceiling| *ceiling = ceiling.min(known.failed / AVOIDED));
        Ok(known)
    }

    /// Whether the groups that may limit `layout` carry its predicted capacity. The planner avoids one that does not.
    ///
    /// A trial has only the busiest stretch of the load. A group's quietest model has few requests in it, and the burst that
    /// decides that model's percentiles may lie elsewhere.
    pub(super) fn confirms(&mut self, planner: &mut Planner<'_>, layout: &Layout) -> Result<bool, Violation> {
        let speed = planner.capacity_of(layout);
        let span = self.loads[0].span;
        if span <= calibrate::SECONDS * speed {
            return Ok(true);
        }
        for cell in layout.iter().filter(|cell| matches!(cell, Cell::Group(_))) {
            let requests_s: f64 = cell.models().iter().map(|model| self.loads[*model].requests_s()).sum();
            let is_small = requests_s * span.max(SECONDS * speed) <= MAX_REQUESTS;
            if is_small
                && planner.capacity(cell) <= NEAR * speed
                && let Some(sized) = planner.sized(cell)
                && self.run(planner, &sized, speed)?.passed < speed
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The capacity is 0 unless it is at least `least`. Only the cell that is expected to be weakest is searched upwards.
    fn of_layout(&mut self, planner: &mut Planner<'_>, layout: &Layout, least: f64) -> Result<Replayed, Violation> {
        let mut cells = Vec::from_iter(layout.iter().map(|cell| (planner.capacity(cell), cell)));
        cells.sort_by(|a, b| a.0.total_cmp(&b.0));
        let (predicted, mut weakest) = cells[0];
        let mut refused = 0;
        let mut guess = if least > 0.0 { least } else { predicted };
        let mut capacity = predicted / LOWEST;
        for (_, cell) in cells {
            let mut bracket = Bracket::around(guess, least.max(LOWEST * predicted)..=capacity, PRECISION);
            let mut of_cell = 0;
            while let Some((speed, sized)) = bracket.next_speed().zip(planner.sized(cell)) {
                let known = self.run(planner, &sized, speed)?;
                of_cell = known.refused;
                bracket.record(speed <= known.passed);
            }
            weakest = if bracket.failed.is_some() { cell } else { weakest };
            guess = bracket.passed;
            capacity = bracket.passed;
            refused += of_cell;
        }
        Ok(Replayed { capacity, refused, layout: layout.clone(), weakest: weakest.clone() })
    }

    /// The layout with the highest capacity; `None` if none has any. After the given `layouts`, it tries `further` ones of
    /// `gpus` GPUs, each the planner's choice in the light of the runs so far.
    pub fn best(
        &mut self,
        planner: &mut Planner<'_>,
        mut layouts: Vec<Layout>,
        (further, gpus): (usize, usize),
    ) -> Result<Option<Replayed>, Violation> {
        let mut best = None::<Replayed>;
        for round in 0..layouts.len() + further {
            if round == layouts.len() {
                let found = planner.search(gpus);
                layouts.extend(planner.rank(found).into_iter().find(|layout| !layouts.contains(layout)));
            }
            let Some(layout) = layouts.get(round) else { break };
            let found = self.of_layout(planner, layout, best.as_ref().map_or(0.0, |it| PRECISION * it.capacity))?;
            best = Some(found).filter(|it| it.capacity > 0.0).or(best);
        }
        Ok(best)
    }
}

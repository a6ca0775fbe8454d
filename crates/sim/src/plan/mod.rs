//! Divides GPUs among models, so that they carry the highest multiple of a load within latency objectives.
//!
//! A layout consists of [cells](Cell), each of which has its own GPUs and models. Loans between cells are left out.
//! [`estimate`] gives a cell's capacity in milliseconds, and [`search`] finds the best layouts by it. The simulator then
//! [corrects](calibrate) the estimates of the cells that limit the best layout, and the search is repeated.
//! [`replay`] simulates the whole load, to confirm the groups of the best layout and to compare layouts.

mod calibrate;
mod estimate;
mod load;
mod replay;
mod search;
mod sized;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

pub use self::calibrate::Trial;
pub use self::estimate::{Limit, Percentiles};
pub use self::load::Load;
pub use self::replay::{Replay, Replayed};
use self::sized::SizedCell;
use super::capacity::Objectives;
use super::cost::CostModel;
use super::report::Violation;

/// The most models of a group.
const MAX_RESIDENT: usize = 12;
/// The most times that the simulator corrects the best layout.
pub const ROUNDS: usize = 3;
/// The most layouts whose groups are then replayed with the whole load.
const CONFIRMATIONS: usize = 6;
/// A cell whose capacity exceeds its layout's by more than this is not simulated.
const NEAR: f64 = 1.15;
/// A layout may give up this much of the best capacity for headroom.
const TOLERANCE: f64 = 0.97;
/// The search for the fewest GPUs ends here.
pub const MAX_GPUS: usize = 1024;

/// What the models of a layout may have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sharing {
    /// Nothing.
    WholeGpus,
    /// A GPU's time, as separate engines with fixed parts of its memory.
    FixedParts,
    /// Also its memory, through loans.
    Pooled,
}

/// One way to run an instance of a model.
#[derive(Clone, Debug)]
pub struct Variant {
    pub cost: CostModel,
    /// `--decode-context-parallel-size`.
    pub token_ranks: usize,
}

impl Variant {
    pub fn gpus(&self) -> usize {
        (self.cost.ranks * self.cost.stages) as usize
    }

    fn pool_bytes(&self) -> u64 {
        u64::from(self.cost.blocks) * self.cost.block_bytes()
    }
}

/// What the node's memory plan gives a model besides its weights and its KV, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Overheads {
    /// Once for each process.
    pub context: u64,
    /// Activations, logits, CUDA graphs and a vision tower.
    pub working: u64,
    /// For loans, if it has the GPU to itself and if it shares it.
    pub lanes_alone: u64,
    pub lanes_in_group: u64,
}

pub struct ModelProfile {
    /// At least one, those with the fewest GPUs first. Each holds the model's longest request.
    pub variants: Vec<Variant>,
    /// Of the first variant.
    pub overheads: Overheads,
    pub load: Load,
}

impl ModelProfile {
    /// What it takes of a GPU that it shares, beside KV.
    fn resident_bytes(&self) -> u64 {
        self.variants[0].cost.weight_bytes + self.overheads.working
    }
}

/// Some GPUs, and what runs on them. Numbers are indices.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cell {
    Replicas {
        model: usize,
        variant: usize,
        instances: usize,
    },
    /// Two or more models, ascending, that are resident together on one GPU.
    Group(Vec<usize>),
}

impl Cell {
    pub fn models(&self) -> &[usize] {
        match self {
            Self::Replicas { model, .. } => std::slice::from_ref(model),
            Self::Group(models) => models,
        }
    }

    /// The variant that its models have, and the number of their instances.
    pub fn instances(&self) -> (usize, usize) {
        if let Self::Replicas { variant, instances, .. } = self { (*variant, *instances) } else { (0, 1) }
    }

    /// The cell that is simulated in its place.
    fn sample(&self) -> Self {
        match *self {
            Self::Replicas { model, variant, instances } => {
                Self::Replicas { model, variant, instances: instances.min(2) }
            }
            Self::Group(_) => self.clone(),
        }
    }
}

/// Its cells are sorted.
pub type Layout = Vec<Cell>;

/// What is expected of a cell.
#[derive(Clone, Debug)]
pub struct Prediction {
    /// The multiple of the load that it can carry.
    pub capacity: f64,
    pub is_simulated: bool,
    pub limit: Limit,
    /// Of each of its models, at the given load or, if that is too much, at the capacity.
    pub latencies: Vec<Percentiles>,
    /// The `--kv-memory` of each of its models, where the default is not as good.
    pub pools: Vec<Option<u64>>,
}

#[derive(Clone)]
pub struct Planner<'a> {
    models: &'a [ModelProfile],
    objectives: Objectives,
    sharing: Sharing,
    estimates: BTreeMap<Cell, f64>,
    ceilings: BTreeMap<Cell, f64>,
    /// For cells without an estimate, the lowest speed at which a single run has failed.
    failures: BTreeMap<Cell, f64>,
    /// The ratio of the simulated to the estimated capacity of each [sample](Cell::sample) that has had a [`Trial`].
    corrections: BTreeMap<Cell, Option<f64>>,
}

impl<'a> Planner<'a> {
    pub fn new(models: &'a [ModelProfile], objectives: Objectives) -> Self {
        Self {
            models,
            objectives,
            sharing: Sharing::Pooled,
            estimates: Default::default(),
            ceilings: Default::default(),
            failures: Default::default(),
            corrections: Default::default(),
        }
    }

    /// A new planner for the same models, whose layouts share no more than this.
    pub fn restricted_to(&self, sharing: Sharing) -> Self {
        Self { sharing, ..Self::new(self.models, self.objectives) }
    }

    fn sized(&self, cell: &Cell) -> Option<SizedCell<'a>> {
        SizedCell::new(self.models, cell, self.objectives, self.sharing)
    }

    pub fn gpus(&self, cell: &Cell) -> usize {
        let (variant, instances) = cell.instances();
        instances * self.models[cell.models()[0]].variants[variant].gpus()
    }

    fn estimate(&mut self, cell: &Cell) -> f64 {
        if !self.estimates.contains_key(cell) {
            let estimate = self.sized(cell).map_or(0.0, |sized| estimate::capacity(&sized, None, self.objectives));
            self.estimates.insert(cell.clone(), estimate);
        }
        self.estimates[cell]
    }

    /// A cell that has not been simulated gets the mean correction of its model's other cells, or of the other groups.
    fn correction(&self, cell: &Cell) -> f64 {
        let is_similar =
            |other: &Cell| other.models() == cell.models() || other.models().len().min(cell.models().len()) > 1;
        let similar =
            self.corrections.iter().filter_map(|(other, ratio)| ratio.filter(|it| is_similar(other) && *it > 0.0));
        let (sum, count) = similar.fold((0.0, 0.0), |(sum, count), ratio| (sum + ratio, count + 1.0));
        let own = self.corrections.get(&cell.sample()).copied().flatten();
        own.unwrap_or(if count > 0.0 { sum / count } else { 1.0 })
    }

    fn ceiling(&mut self, cell: &Cell) -> f64 {
        *self.ceilings.entry(cell.clone()).or_insert_with(|| estimate::ceiling(self.models, cell))
    }

    fn capacity(&mut self, cell: &Cell) -> f64 {
        self.ceiling(cell).min(self.correction(cell) * self.estimate(cell))
    }

    /// False if the capacity is certainly not above `bound`. That takes at most one run, and an estimate takes about ten.
    fn may_exceed(&mut self, cell: &Cell, bound: f64) -> bool {
        if bound <= 0.0 || self.estimates.contains_key(cell) {
            return self.capacity(cell) > bound;
        }
        let speed = bound / self.correction(cell);
        if self.ceiling(cell) <= bound.max(speed) || self.failures.get(cell).is_some_and(|failed| *failed <= speed) {
            return false;
        }
        let passes = self.sized(cell).is_some_and(|sized| estimate::run(&sized, None, speed).meets(self.objectives));
        if !passes {
            self.failures.insert(cell.clone(), speed);
        }
        passes
    }

    /// The capacity that remains beside the headroom for the variation of the cell's load.
    fn safe_capacity(&mut self, cell: &Cell) -> f64 {
        self.capacity(cell) / load::headroom(cell.models().iter().map(|model| &self.models[*model].load))
    }

    pub fn capacity_of(&mut self, layout: &[Cell]) -> f64 {
        layout.iter().map(|cell| self.capacity(cell)).fold(f64::INFINITY, f64::min)
    }

    fn safe_capacity_of(&mut self, layout: &[Cell]) -> f64 {
        layout.iter().map(|cell| self.safe_capacity(cell)).fold(f64::INFINITY, f64::min)
    }

    /// The samples of the cells that may limit `layout`, as far as they have not been simulated.
    fn unchecked(&mut self, layout: &[Cell]) -> Vec<Cell> {
        let bound = NEAR * self.capacity_of(layout);
        let near = Vec::from_iter(layout.iter().filter(|cell| self.capacity(cell) <= bound).map(Cell::sample));
        near.into_iter().filter(|sample| !self.corrections.contains_key(sample)).collect()
    }

    /// Sorts the best layout first: of those near the highest capacity, the one with the most headroom.
    fn rank(&mut self, layouts: Vec<Layout>) -> Vec<Layout> {
        let mut rated =
            Vec::from_iter(layouts.into_iter().map(|it| (self.capacity_of(&it), self.safe_capacity_of(&it), it)));
        rated.retain(|(capacity, ..)| *capacity > 0.0);
        let near = TOLERANCE * rated.iter().map(|(capacity, ..)| *capacity).fold(0.0, f64::max);
        rated.sort_by(|a, b| {
            b.0.min(near).total_cmp(&a.0.min(near)).then(b.1.total_cmp(&a.1)).then(b.0.total_cmp(&a.0))
        });
        rated.into_iter().map(|(.., layout)| layout).collect()
    }

    /// The best layout by what is known so far.
    fn leader(&mut self, gpus: usize, earlier: &[Layout]) -> Option<Layout> {
        let mut found = self.search(gpus);
        found.extend(earlier.iter().map(|layout| self.rebalanced(layout)));
        self.rank(found).into_iter().next()
    }

    /// The best layouts of at most `gpus` GPUs, the best first; none if the models do not fit, or meet the objectives at no
    /// load. `run` is called in each of at most [`ROUNDS`], and returns the results of its trials in their order.
    pub fn best(
        &mut self,
        gpus: usize,
        mut run: impl FnMut(&[Trial<'a>]) -> Result<Vec<Option<f64>>, Violation>,
    ) -> Result<Vec<Layout>, Violation> {
        let mut finalists = Vec::new();
        let objectives = self.objectives;
        let lends = self.sharing == Sharing::Pooled;
        for _ in 0..ROUNDS {
            let Some(leader) = self.leader(gpus, &finalists) else { break };
            let unchecked = self.unchecked(&leader);
            finalists.extend(Some(leader).filter(|leader| !finalists.contains(leader)));
            if unchecked.is_empty() {
                break;
            }
            let trial =
                |cell| Some(Trial { sized: self.sized(&cell)?, estimated: self.estimate(&cell), objectives, lends });
            let trials = Vec::from_iter(unchecked.into_iter().filter_map(trial));
            let ratios = run(&trials)?;
            self.corrections.extend(trials.into_iter().map(|trial| trial.sized.cell).zip(ratios));
        }
        let mut replay = Replay::new(self.models.iter().map(|model| &model.load).collect(), lends);
        let mut candidate = self.rank(finalists.clone()).into_iter().next();
        for _ in 0..CONFIRMATIONS {
            let Some(layout) = candidate else { break };
            finalists.retain(|other| *other != layout);
            finalists.push(layout.clone());
            if replay.confirms(self, &layout)? {
                break;
            }
            candidate = self.leader(gpus, &finalists);
        }
        let mut best = self.rank(finalists);
        let others = self.search(gpus);
        let others = self.rank(others);
        let first = best.first().map_or(0.0, |first| self.capacity_of(first));
        // What only an estimate puts ahead of the simulated layouts is not offered.
        let others =
            Vec::from_iter(others.into_iter().filter(|it| !best.contains(it) && self.capacity_of(it) <= first));
        let mut others = self.rank([best.split_off(best.len().min(1)), others].concat());
        best.append(&mut others);
        Ok(best)
    }

    /// The fewest GPUs, up to [`MAX_GPUS`], that carry the load with its headroom. The search starts at `guess`.
    pub fn fewest_gpus(&mut self, guess: usize) -> Option<usize> {
        let mut are_enough = |gpus: usize| self.search(gpus).iter().any(|layout| self.safe_capacity_of(layout) >= 1.0);
        let mut few = 0;
        let mut enough = guess;
        while !are_enough(enough) {
            few = enough;
            enough = (enough < MAX_GPUS).then_some(2 * enough)?.min(MAX_GPUS);
        }
        while few + 1 < enough {
            let middle = few.midpoint(enough);
            (few, enough) = if are_enough(middle) { (few, middle) } else { (middle, enough) };
        }
        Some(enough)
    }

    /// `cell` is from one of the [best](Self::best) layouts.
    pub fn predict(&mut self, cell: &Cell) -> Prediction {
        let capacity = self.capacity(cell);
        let estimate = self.estimate(cell);
        let sized = self.sized(cell).expect("a cell with a capacity fits its GPUs");
        let at = |speed: f64| estimate::run(&sized, None, speed);
        Prediction {
            capacity,
            is_simulated: self.corrections.get(&cell.sample()).is_some_and(Option::is_some),
            limit: at(1.1 * estimate).limit(self.objectives),
            latencies: at(estimate.min(estimate / capacity)).latencies,
            pools: sized.given_pools(),
        }
    }
}

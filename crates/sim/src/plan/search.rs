//! Finds the layouts whose weakest cell is strongest.
//!
//! The quietest models share GPUs, and the others have their own. For each number of quiet models and of their GPUs, the
//! groups are balanced, and the remaining GPUs go one step at a time to the model that is weakest so far.

use super::load::MAX_HEADROOM;
use super::{Cell, Layout, Planner, estimate};

/// A layout that cannot reach this part of the best capacity so far is dropped.
const PROMISING: f64 = 0.85;

type Rating<'a> = fn(&mut Planner<'a>, &Cell) -> f64;

/// The cell of models on one GPU.
fn on_one_gpu(models: &[usize]) -> Cell {
    let mut models = models.to_vec();
    models.sort_unstable();
    if let [model] = models[..] { Cell::Replicas { model, variant: 0, instances: 1 } } else { Cell::Group(models) }
}

impl<'a> Planner<'a> {
    /// Distinct layouts of at most `gpus` GPUs, in no order.
    pub(super) fn search(&mut self, gpus: usize) -> Vec<Layout> {
        let all = 0..self.models.len();
        let models = self.models;
        let small = all.clone().filter(|model| models[*model].variants[0].gpus() == 1);
        let mut quiet = Vec::from_iter(small.map(|model| (self.capacity(&on_one_gpu(&[model])), model)));
        quiet.sort_by(|a, b| b.0.total_cmp(&a.0));
        let mut found = Vec::new();
        let mut best = 0.0_f64;
        let mut busy_share = 0.0;
        for count in 0..=quiet.len() {
            if let Some(&(alone, model)) = quiet[..count].last() {
                busy_share += 1.0 / estimate::ceiling(models, &on_one_gpu(&[model]));
                if alone < PROMISING * best {
                    break;
                }
            }
            let sharing = Vec::from_iter(quiet[..count].iter().map(|(_, model)| *model));
            let others = Vec::from_iter(all.clone().filter(|model| !sharing.contains(model)));
            for shared in count.min(1)..=count.saturating_sub(1).min(gpus) {
                let Some(own) = self.divide(&others, gpus - shared, Self::capacity) else { break };
                let of_others = self.capacity_of(&own);
                if of_others < PROMISING * best {
                    break;
                }
                if count > 0 && shared as f64 / busy_share < PROMISING * best {
                    continue;
                }
                let groups = self.pack(&sharing, shared, PROMISING * best..MAX_HEADROOM * of_others);
                let of_groups = self.capacity_of(&groups);
                best = best.max(of_groups.min(of_others));
                for own in [Some(own), self.divide(&others, gpus - shared, Self::safe_capacity)].into_iter().flatten() {
                    let mut layout = [own, groups.clone()].concat();
                    layout.sort();
                    found.extend(Some(layout).filter(|layout| !found.contains(layout)));
                }
                if of_groups >= of_others {
                    break;
                }
            }
        }
        found
    }

    /// The best cell in which `model` has exactly `gpus` GPUs.
    fn replicas(&mut self, model: usize, gpus: usize) -> Option<Cell> {
        let variants = self.models[model].variants.iter().enumerate().filter(|(_, it)| gpus.is_multiple_of(it.gpus()));
        let cells = variants.map(|(variant, it)| Cell::Replicas { model, variant, instances: gpus / it.gpus() });
        cells.map(|cell| (self.capacity(&cell), cell)).max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, cell)| cell)
    }

    /// Gives each of `models` its own GPUs. `None` if there are too few.
    fn divide(&mut self, models: &[usize], gpus: usize, rating: Rating<'a>) -> Option<Vec<Cell>> {
        let fewest = Vec::from_iter(models.iter().map(|model| (*model, self.models[*model].variants[0].gpus())));
        let mut spare = gpus.checked_sub(fewest.iter().map(|(_, gpus)| gpus).sum())?;
        let mut growing: Vec<_> =
            fewest.into_iter().map(|(model, gpus)| self.replicas(model, gpus)).collect::<Option<_>>()?;
        let mut done = Vec::new();
        while let Some((weakest, at)) =
            growing.iter().zip(0..).map(|(cell, at)| (rating(self, cell), at)).min_by(|a, b| a.0.total_cmp(&b.0))
        {
            let model = growing[at].models()[0];
            let has = self.gpus(&growing[at]);
            // If two more of its largest instances do not help, further ones do not either.
            let most = spare.min(2 * self.models[model].variants.last().map_or(0, |largest| largest.gpus()));
            let stronger =
                |more| self.replicas(model, has + more).filter(|cell| rating(self, cell) > weakest).zip(Some(more));
            match (1..=most).find_map(stronger) {
                Some((cell, more)) => (growing[at], spare) = (cell, spare - more),
                None => done.push(growing.swap_remove(at)),
            }
        }
        Some(done)
    }

    /// Divides `models`, whose busiest are last, among `gpus`. Only a result with a capacity in `worthwhile` is improved.
    fn pack(&mut self, models: &[usize], gpus: usize, worthwhile: std::ops::Range<f64>) -> Vec<Cell> {
        let mut order = models.to_vec();
        let mut groups = vec![Vec::new(); gpus];
        order.sort_by_key(|model| self.models[*model].resident_bytes());
        for model in order.into_iter().rev() {
            let at = groups.iter().position(Vec::is_empty).unwrap_or_else(|| self.best_group_for(model, &groups));
            groups[at].push(model);
        }
        self.balance(groups, worthwhile.start * PROMISING..worthwhile.end)
    }

    /// `layout` with its groups balanced anew. After the simulator has corrected some of them, this reaches layouts that a
    /// search from the start misses, because its way leads through those groups.
    pub(super) fn rebalanced(&mut self, layout: &[Cell]) -> Layout {
        let (groups, own): (Vec<_>, Vec<_>) = layout.iter().cloned().partition(|cell| matches!(cell, Cell::Group(_)));
        let groups = groups.iter().map(|group| group.models().to_vec()).collect();
        let enough = MAX_HEADROOM * self.capacity_of(&own);
        let mut layout = [own, self.balance(groups, 0.0..enough)].concat();
        layout.sort();
        layout
    }

    /// Relieves the weakest group for as long as that is possible, and its capacity is in `worthwhile`.
    fn balance(&mut self, mut groups: Vec<Vec<usize>>, worthwhile: std::ops::Range<f64>) -> Vec<Cell> {
        while let Some((weakest, at)) = groups
            .iter()
            .zip(0..)
            .map(|(group, at)| (self.capacity(&on_one_gpu(group)), at))
            .min_by(|a, b| a.0.total_cmp(&b.0))
            && worthwhile.contains(&weakest)
            && self.relieve(&mut groups, at, weakest)
        {}
        groups.iter().map(|group| on_one_gpu(group)).collect()
    }

    /// The index of the group that has the highest capacity with `model`.
    fn best_group_for(&mut self, model: usize, groups: &[Vec<usize>]) -> usize {
        let cells = groups.iter().map(|group| on_one_gpu(&[group, &[model][..]].concat()));
        let mut candidates = Vec::from_iter(cells.enumerate().map(|(at, cell)| (self.ceiling(&cell), at, cell)));
        candidates.sort_by(|a, b| b.0.total_cmp(&a.0));
        let mut best = candidates[0].1;
        let mut highest = 0.0;
        for (_, at, cell) in candidates {
            if self.may_exceed(&cell, highest) && self.capacity(&cell) > highest {
                best = at;
                highest = self.capacity(&cell);
            }
        }
        best
    }

    /// Moves a model out of the group `at`, or exchanges one, if both groups then exceed its capacity so far.
    fn relieve(&mut self, groups: &mut [Vec<usize>], at: usize, capacity: f64) -> bool {
        for (own, other) in
            (0..groups[at].len()).flat_map(|own| (0..groups.len()).map(move |other| (own, other))).collect::<Vec<_>>()
        {
            for back in [None].into_iter().chain((0..groups[other].len()).map(Some)).filter(|_| other != at) {
                let mut pair = [groups[at].clone(), groups[other].clone()];
                let given = pair[0].swap_remove(own);
                let taken = back.map(|back| pair[1].swap_remove(back));
                pair[0].extend(taken);
                pair[1].push(given);
                if pair[0].is_empty() {
                    continue;
                }
                // The group that takes the model is more likely to fail.
                let cells = [on_one_gpu(&pair[1]), on_one_gpu(&pair[0])];
                if cells.iter().all(|cell| self.ceiling(cell) > capacity)
                    && cells.iter().all(|cell| self.may_exceed(cell, capacity))
                    && cells.iter().all(|cell| self.capacity(cell) > capacity)
                {
                    [groups[at], groups[other]] = pair;
                    return true;
                }
            }
        }
        false
    }
}

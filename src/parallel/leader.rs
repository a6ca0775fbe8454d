//! The leader's side of a step: it starts the step on all ranks, and later collects the results.

use std::ops::Range;

use super::group::{Group, LEADER};
use super::links::{Ending, Watch};
use super::step;
use crate::attention::LocalOnly;
use crate::device::{Device, StepInput};
use crate::kv::groups::LocalGroups;
use crate::kv::pool::KvPool;
use crate::model::share::{Layout, Partition};
use crate::model::transformer::Transformer;

pub struct Leader {
    group: Group,
    /// The local groups of the steps, which suit all stages.
    pub local_groups: LocalGroups,
    /// The ranks of the last stage, each with its columns of the logits.
    columns: Vec<(usize, Range<usize>)>,
    values: Vec<f32>,
}

impl Leader {
    pub fn new(group: Group, partition: &Partition, local_groups: LocalGroups) -> Self {
        let last_stage = group.layout.ranks() - group.layout.tensor..group.layout.ranks();
        let columns = last_stage.map(|index| (index, partition.share(index).vocab)).collect();
        Self { group, local_groups, columns, values: Vec::new() }
    }

    pub fn layout(&self) -> Layout {
        self.group.layout
    }

    /// The most steps that may be in flight.
    pub fn stages(&self) -> usize {
        self.group.layout.pipeline
    }

    pub fn watch(&self) -> &Watch {
        self.group.watch()
    }

    /// Returns when the first stage has computed `step`.
    pub fn start<D: Device>(
        &mut self,
        (device, model, pool): (&mut D, &mut Transformer<D>, &KvPool),
        step: &StepInput<'_>,
        wants_hidden: bool,
    ) -> Result<(), Ending> {
        let message = step::encode(step, wants_hidden);
        (1..self.group.members.len()).for_each(|to| self.group.links.send(to, message.clone()));
        let computed = model.forward_share(device, pool, step, &mut LocalOnly, &mut self.group);
        computed.map_err(|error| self.watch().fail(error))?;
        self.watch().check()
    }

    /// Waits for the oldest step in flight, which has `rows` rows of logits. `hidden` must be given if the step
    /// wanted it.
    pub fn finish<D: Device>(
        &mut self,
        (device, model): (&mut D, &mut Transformer<D>),
        rows: usize,
        logits: &mut [f32],
        hidden: Option<&mut Vec<f32>>,
    ) -> Result<(), Ending> {
        let (Self { group, columns, values, .. }, config) = (self, model.config());
        let (vocab, width) = (config.vocab, config.hidden);
        for (index, columns) in &*columns {
            if *index == LEADER {
                values.resize(rows * columns.len(), 0.0);
                model.logits(device, rows, values).map_err(|error| group.watch().fail(error))?;
            } else {
                group.receive_values(*index, rows * columns.len(), values)?;
            }
            for (row, part) in logits.chunks_exact_mut(vocab).zip(values.chunks_exact(columns.len())) {
                row[columns.clone()].copy_from_slice(part);
            }
        }
        match (hidden, columns[0].0) {
            (None, _) => Ok(()),
            (Some(hidden), LEADER) => {
                hidden.resize(rows * width, 0.0);
                model.hidden(device, rows, hidden).map_err(|error| group.watch().fail(error))
            }
            (Some(hidden), index) => group.receive_values(index, rows * width, hidden),
        }
    }
}

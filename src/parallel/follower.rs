//! The loop of a rank other than the leader.

use std::convert::Infallible;

use super::group::{Group, LEADER};
use super::links::Ending;
use super::step::{Limits, Step};
use crate::attention::LocalOnly;
use crate::device::Device;
use crate::kv::pool::KvPool;
use crate::model::share::Share;
use crate::model::transformer::Transformer;

/// Computes the leader's steps until the instance ends.
pub fn follow<D: Device>(
    group: &mut Group,
    (device, model, pool): (&mut D, &mut Transformer<D>, &KvPool),
    share: &Share,
    limits: &Limits,
) -> Result<Infallible, Ending> {
    let (layout, watch, mut values) = (group.layout, group.watch().clone(), Vec::new());
    let is_last_stage = layout.stage(group.index) + 1 == layout.pipeline;
    loop {
        let step = Step::decode(&group.links.receive(LEADER)?, limits).map_err(|e| group.malformed(LEADER, e))?;
        model.forward_share(device, pool, &step.input(), &mut LocalOnly, group).map_err(|e| watch.fail(e))?;
        watch.check()?;
        if !is_last_stage {
            continue;
        }
        // Even without logits, this tells the leader that the step is complete.
        let rows = step.input().logit_rows.len();
        values.resize(rows * share.vocab.len(), 0.0);
        model.logits(device, rows, &mut values).map_err(|e| watch.fail(e))?;
        group.send_values(LEADER, &values);
        if step.wants_hidden && layout.tensor_rank(group.index) == 0 {
            values.resize(rows * share.config.hidden, 0.0);
            model.hidden(device, rows, &mut values).map_err(|e| watch.fail(e))?;
            group.send_values(LEADER, &values);
        }
    }
}

//! DistAttention between the ranks of a stage that [divide the tokens](crate::share::Share::token_part). Each attends
//! with the same heads to its own tokens. They merge their partials, and each keeps the heads that it projects.

use distkv_compute::device::Device;
use distkv_kv::step::TokenPart;

use crate::buffers::{BufferPlan, Buffers, Slot};
use crate::share::{Parts, StageRanks};

/// The buffers of a collective among these ranks, besides the one that holds its input or receives its output.
#[derive(Clone, Copy)]
pub(crate) struct Exchange {
    place: TokenPart,
    /// The width of one rank's part.
    cols: usize,
    staging: Slot,
}

impl Exchange {
    /// For parts of `cols` elements in the compute dtype.
    pub fn new(plan: &mut BufferPlan, place: TokenPart, cols: usize) -> Self {
        Self { place, cols, staging: plan.buffer("parts of ranks", place.count as usize * cols) }
    }

    pub fn new_f32(plan: &mut BufferPlan, place: TokenPart, cols: usize) -> Self {
        Self { place, cols, staging: plan.buffer_f32("parts of ranks", place.count as usize * cols) }
    }

    /// `buffers` are those of the plan, and also have `own` and `all`.
    pub fn parts<'a, D: Device>(&self, buffers: &'a mut Buffers<D>, own: Slot, all: Slot) -> Parts<'a, D> {
        let [own, all, staging] = buffers.get([own, all, self.staging]);
        Parts { place: self.place, cols: self.cols, own, all, staging }
    }

    /// Like [`parts`](Self::parts), with `own` from elsewhere.
    pub fn parts_of<'a, D: Device>(
        &self,
        buffers: &'a mut Buffers<D>,
        own: &'a mut D::Buffer,
        all: Slot,
    ) -> Parts<'a, D> {
        let [all, staging] = buffers.get([all, self.staging]);
        Parts { place: self.place, cols: self.cols, own, all, staging }
    }
}

/// Merges the ranks' partials with an all-gather of their log-sum-exps and a reduce-scatter of their weighted outputs.
pub(crate) struct RankMerge {
    lse: Exchange,
    all_lse: Slot,
    values: Exchange,
    own_values: Slot,
}

impl RankMerge {
    /// For `heads` heads with values of `value_dim` elements. `None` if the rank has all tokens.
    pub fn new(kept: &mut BufferPlan, place: TokenPart, heads: usize, value_dim: usize) -> Option<Self> {
        let ranks = place.count as usize;
        let own = heads / place.count as usize * value_dim;
        (ranks > 1).then(|| Self {
            lse: Exchange::new_f32(kept, place, heads),
            all_lse: kept.buffer_f32("lse of ranks", ranks * heads),
            values: Exchange::new(kept, place, own),
            own_values: kept.buffer("own values", own),
        })
    }

    /// Takes this rank's partial, and returns the attention of its own heads over the tokens of all ranks.
    pub fn run<D: Device>(
        &self,
        (device, ranks): (&mut D, &mut StageRanks<'_, D>),
        rows: usize,
        [values, lse]: [Slot; 2],
        sinks: Option<&D::Vector>,
        kept: &mut Buffers<D>,
    ) -> Slot {
        ranks.collectives.all_gather(device, self.lse.parts(kept, lse, self.all_lse), rows);
        let [all_lse, partial] = kept.get([self.all_lse, values]);
        device.weigh_partial(all_lse, rows, self.lse.place, sinks, partial);
        ranks.collectives.reduce_scatter(device, self.values.parts(kept, self.own_values, values), rows);
        self.own_values
    }
}

//! What the leader and the followers have in common: they compute their share of a step.

use distkv_compute::device::{Device, StepInput, StepKind};
use distkv_kv::pool::KvPool;
use distkv_kv::step::CHOSEN;
use distkv_model::hook::LayerHook;
use distkv_model::share::Collectives;
use distkv_model::transformer::Transformer;

use super::group::Group;
use super::watch::Ending;
use crate::attention::debtor::Debtor;
use crate::outputs::{StepOutputs, Wanted};

pub struct Rank<D: Device> {
    pub group: Group,
    /// The device's own collectives, such as NCCL. Without them, activations pass through host memory.
    pub collectives: Option<Box<dyn Collectives<D> + Send>>,
}

impl<D: Device> Rank<D> {
    /// `is_remote` says that the step's order has remote parts, even if this rank has lost their lanes.
    pub(super) fn forward(
        &mut self,
        device: &mut D,
        model: &mut Transformer<D>,
        pool: &KvPool,
        step: &StepInput<'_>,
        hook: &mut (impl LayerHook<D> + AsMut<Debtor>),
        is_remote: bool,
    ) -> Result<(), Ending> {
        if step.head.kind != StepKind::Model && !model.config().has_head() {
            return Ok(());
        }
        // Each rank of a stage may lose a lane at any time, and all would have to capture their graphs again.
        let step = &StepInput { eager: is_remote && self.group.layout.tensor > 1, ..*step };
        let collectives = self.collectives();
        if step.tokens.iter().any(|token| token & CHOSEN != 0) {
            collectives.share_sampled(device);
        }
        let computed = model.forward_share(device, pool, step, hook, collectives);
        hook.as_mut().finish(device);
        computed.map_err(|error| self.group.watch().fail(error))?;
        self.group.watch().check()
    }

    /// See [`StepOutputs::start`].
    pub(super) fn start_outputs(
        &mut self,
        own: (&mut D, &mut Transformer<D>, &KvPool),
        wanted: &Wanted<'_>,
        outputs: &mut StepOutputs,
    ) -> Result<(), Ending> {
        outputs.start(own, Some(self.collectives()), wanted).map_err(|error| self.group.watch().fail(error))?;
        self.group.watch().check()
    }

    fn collectives(&mut self) -> &mut dyn Collectives<D> {
        match &mut self.collectives {
            Some(own) => &mut **own,
            None => &mut self.group,
        }
    }
}

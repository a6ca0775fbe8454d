//! What a simulated node's dispatcher knows of the cluster. The configuration stands in for the nodes' listings.

use distkv_cluster::control::residency_row::{ModelId, ResidencyRow};
use distkv_cluster::control::row::Row;
use distkv_cluster::dispatch::message::Status;
use distkv_cluster::dispatch::{Cluster, Holder};
use distkv_cluster::policy::routing::Prompt;

use super::{Context, LinkRequest};
use crate::config::Config;
use crate::instance::{Instance, slot_of_instance};

pub(super) struct View<'a> {
    pub config: &'a Config,
    pub instance: &'a Instance,
    pub further: &'a [&'a mut Instance],
    pub residency: Option<ResidencyRow>,
}

/// See [`Paths::names`](crate::config::Paths::names).
pub(super) fn model_id(model: usize, name: usize) -> ModelId {
    ModelId([name as u8, model as u8, 0, 0, 0, 0])
}

pub(super) fn name_of(id: ModelId) -> usize {
    id.0[0].into()
}

impl<'a> View<'a> {
    pub fn new(cx: &'a Context<'_>, residency: Option<ResidencyRow>) -> Self {
        Self { config: cx.config, instance: cx.instance, further: &cx.further, residency }
    }
}

impl Cluster<LinkRequest> for View<'_> {
    fn holders(&self, request: &LinkRequest) -> Vec<Holder> {
        let Self { config, instance, .. } = self;
        let paths = &self.config.paths;
        let model = config.jobs[request.index].model;
        let name = config.name_of(request.index);
        let holder = |row: &Row| {
            let slot = slot_of_instance(row.instance);
            let id = model_id(model, name);
            let has_model =
                slot < config.instances && config.memory_node(slot).is_none() && config.model_of(slot) == model;
            let residency =
                if row.instance == instance.id { self.residency.as_ref() } else { row.residency.as_deref() };
            let is_listed =
                if paths.swaps(slot) { residency.is_some_and(|row| row.index_of(id).is_some()) } else { name == 0 };
            let is_loaded = residency.is_none_or(|row| row.on_device(id).is_some());
            let weights = is_loaded.then(|| [paths.weights(slot, name); 32]);
            let is_open = row.instance == instance.id || config.forwards && !row.is_leaving();
            (has_model && is_listed && is_open).then_some(Holder {
                node: row.node(),
                model: id,
                weights,
                shares_names: true,
            })
        };
        instance.worker.control.controller().ledger().rows().filter_map(holder).collect()
    }

    fn may_lack_holders(&self) -> bool {
        !self.instance.worker.control.controller().knows_all_members()
    }

    fn prompt<'a>(&self, request: &'a LinkRequest) -> Prompt<'a> {
        let job = &self.config.jobs[request.index];
        let sizes = self.config.setup_of_job(request.index).cost.of_stage().sizes();
        Prompt { names: &request.names, tokens: job.prompt as usize, sizes }
    }

    fn status(&self) -> Status {
        let seats = [self.instance].into_iter().chain(self.further.iter().map(|it| &**it));
        let instances = seats.filter(|it| !it.is_vacant()).map(|it| (it.id, it.load())).collect();
        Status { instances, residency: self.residency.clone() }
    }
}

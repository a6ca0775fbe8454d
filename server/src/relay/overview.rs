//! The cluster's models, for `/v1/models` and `/cluster`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use distkv_cluster::control::residency_row::{ResidencyRow, Stage};
use distkv_cluster::residency::price::Site;
use distkv_kv::rblock::InstanceId;
use serde::Serialize;
use serde_json::{Value, json};

use super::Relay;
use super::catalog::{Listing, name_of};

/// How long `/cluster` waits for names. It must not hang with an upstream.
const STATUS_PATIENCE: Duration = Duration::from_millis(250);

/// One of the `models` of `/cluster`.
#[derive(Default, Serialize)]
struct Summary {
    name: String,
    /// The nodes that have it or can load it.
    nodes: usize,
    /// The nodes at which it is loaded and takes requests.
    instances: usize,
    /// For each node that is loading it, the percentage of its weights that have been read.
    loading: Vec<u8>,
    /// Requests that wait for a load.
    queued: u64,
    running: u64,
    waiting: u64,
    tokens_s: u64,
}

struct Phase {
    stage: Stage,
    has_instance: bool,
}

impl Phase {
    fn of(row: &ResidencyRow) -> Self {
        Self { stage: row.stage, has_instance: row.current.is_some() }
    }
}

impl Relay {
    /// The nodes that have models, this one first if it has some. `own` is what it lists.
    fn nodes(&self, own: Listing) -> Vec<(Site, Arc<Listing>)> {
        let own = self.own_site(&own).map(|site| (site, Arc::new(own)));
        own.into_iter().chain(self.listings()).collect()
    }

    /// The entries of `/v1/models`: this node's `own`, and then the others by the name of their model.
    pub(crate) async fn entries(self: &Arc<Self>, own: Listing) -> Vec<Value> {
        self.refresh(true).await;
        let (own_models, nodes) = (own.len(), self.nodes(own));
        let loaded: BTreeSet<_> = nodes.iter().filter_map(|(site, _)| site.row.serving()).collect();
        let mut models: Vec<_> = nodes.iter().flat_map(|(_, listing)| listing.iter()).collect();
        models[own_models..].sort_by_key(|entries| name_of(entries));
        let (mut names, mut all) = (BTreeSet::new(), Vec::new());
        for entries in models {
            for mut entry in entries.iter().filter(|entry| names.insert(entry["id"].to_string())).cloned() {
                entry["loaded"] = loaded.contains(&self.id(name_of(entries))).into();
                all.push(entry);
            }
        }
        all
    }

    /// Gives the `instances` of `/cluster` the names of their models, and adds `models`. A parent is shown only while
    /// it has no instance.
    pub(crate) async fn describe(self: &Arc<Self>, own: Listing, cluster: &mut Value) {
        _ = tokio::time::timeout(STATUS_PATIENCE, self.refresh(false)).await;
        let (nodes, mut models) = (self.nodes(own), BTreeMap::<&str, Summary>::new());
        let mut names = BTreeMap::new();
        for (Site { id, row, .. }, listing) in &nodes {
            for entries in listing.iter() {
                let (name, index) = (name_of(entries), row.index_of(self.id(name_of(entries))));
                let summary = models.entry(name).or_insert_with(|| Summary { name: name.into(), ..Summary::default() });
                summary.nodes += 1;
                summary.queued += row.turns.iter().find(|it| Some(it.model) == index).map_or(0, |it| it.waiting.into());
                if index.is_some() && index == row.current {
                    names.insert(id.to_string(), name);
                    summary.instances += usize::from(row.stage == Stage::Serving);
                    summary.loading.extend((row.stage == Stage::Loading).then_some(row.progress));
                }
            }
        }
        let (parents, mut stages) = self.families();
        stages.extend(self.residence.as_ref().map(|own| (self.instance().to_string(), Phase::of(&own.row()))));
        let Some(instances) = cluster["instances"].as_array_mut() else { return };
        let id = |instance: &Value| instance["id"].as_str().unwrap_or_default().to_owned();
        // The ledger may still have the row of an instance that has ended.
        let is_alive = |parent: &String| stages.get(parent).is_none_or(|phase| phase.has_instance);
        instances.retain(|instance| parents.get(&id(instance)).is_none_or(is_alive));
        let shown: BTreeSet<_> = instances.iter().filter_map(|instance| parents.get(&id(instance))).collect();
        instances.retain(|instance| !shown.contains(&id(instance)));
        for instance in instances {
            let own = id(instance);
            stages.get(&own).into_iter().for_each(|phase| instance["state"] = json!(phase.stage));
            let Some(summary) = names.get(parents.get(&own).unwrap_or(&own)).and_then(|it| models.get_mut(it)) else {
                continue;
            };
            instance["model"] = summary.name.as_str().into();
            summary.running += instance["running"].as_u64().unwrap_or(0);
            summary.waiting += instance["waiting"].as_u64().unwrap_or(0);
            summary.tokens_s += instance["tokens_s"].as_u64().unwrap_or(0);
        }
        let is_shown = |link: &Value| ["from", "to"].iter().all(|end| shown.iter().all(|id| link[end] != **id));
        cluster["links"].as_array_mut().into_iter().for_each(|links| links.retain(is_shown));
        cluster["models"] = json!(Vec::from_iter(models.values()));
    }

    /// The parent of each instance that has one, and the phase of each parent.
    fn families(&self) -> (BTreeMap<String, String>, BTreeMap<String, Phase>) {
        let text = |id: InstanceId| id.to_string();
        self.view.read(|_, ledger| {
            let parents = ledger.rows().filter_map(|row| Some((text(row.instance), text(row.profile.parent?))));
            let stages = ledger.rows().filter_map(|row| Some((text(row.instance), Phase::of(row.residency.as_ref()?))));
            (parents.collect(), stages.collect())
        })
    }
}

//! The cluster's models, for `/v1/models`, `/cluster` and the log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use distkv_cluster::control::message::Role;
use distkv_cluster::control::residency_row::{ResidencyRow, Stage};
use distkv_cluster::updates::state::Hash;
use distkv_kv::groups::LocalGroups;
use distkv_kv::rblock::{InstanceId, NodeId};
use distkv_schedule::capacity::Capacity;
use serde::Serialize;
use serde_json::{Value, json};

use super::names::Conflict;
use super::{Ask, ListedAdapter, ModelSite, NameKind, NameTable, current, is_loaded, refresh};
use crate::keys::KeyHolder;
use crate::node::Node;
use crate::provenance::{self, Provenance};

/// How long `/cluster` waits for names. It must not hang with another node.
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

fn entry(site: &ModelSite, name: &str, adapter: Option<&ListedAdapter>, is_loaded: bool) -> Value {
    let (id, loaded_at) = adapter.and_then(|adapter| adapter.loaded).unzip();
    let mut entry = json!({
        "id": name,
        "object": "model",
        "created": loaded_at.unwrap_or(site.group.listing.created),
        "owned_by": "distkv",
        "root": adapter.map_or(site.root.as_str(), |adapter| adapter.path.as_deref().unwrap_or_default()),
        "max_model_len": site.outline.max_len,
        "loaded": is_loaded,
    });
    match adapter {
        Some(_) => entry["parent"] = site.name().into(),
        None => entry["takes_adapters"] = site.takes_adapters.into(),
    }
    // The files of a model that is not loaded may have changed since it was.
    if let Some(facts) = site.facts.filter(|_| is_loaded && adapter.is_some() == id.is_some()) {
        entry["provenance"] = Provenance::new(&facts, id, true).json();
    }
    entry
}

/// The longest context for which one of the instances of `site` has the memory, with what it could borrow. `None` unless
/// one is known.
fn reach(state: &Node, site: &ModelSite, rows: &BTreeMap<NodeId, ResidencyRow>) -> Option<usize> {
    if site.group.is_own {
        let instance = state.host.resident(state.host.index_of(site.id)?)?;
        return Some(instance.engine.stats().reach_tokens).filter(|tokens| *tokens > 0);
    }
    let ledger = &state.member.directory.read().ledger;
    let of_node = |node: &NodeId| {
        let seat = rows.get(node).map_or(Some(None), |row| row.resident(site.id).map(|it| it.seat))?;
        let row = ledger.node(seat.unwrap_or(*node)).filter(|row| row.profile.role == Role::Engine)?;
        let shape = row.shape?;
        let local = row.total() as usize;
        let lendable = Some(ledger.pools_for(row.instance).map(|pool| pool.capacity(&shape) as usize).sum());
        let groups =
            row.index_span.map_or_else(Default::default, |span| LocalGroups::Index { span: span.get().into() });
        Some(Capacity { local, lendable, groups, block_tokens: shape.block_tokens as usize }.tokens())
    };
    site.group.nodes.iter().filter_map(of_node).max()
}

/// The entries of `/v1/models` that `holder` may use. Each model is followed by the aliases and the adapters that resolve
/// to it.
pub async fn entries(state: &Arc<Node>, holder: &KeyHolder) -> Vec<Value> {
    let table = refresh(state, Ask::Adapters).await;
    let mut loaded = BTreeSet::new();
    let mut aliases = Vec::new();
    for site in table.sites() {
        loaded.extend(site.group.nodes.iter().any(|node| is_loaded(state, &site, *node)).then_some(site.id));
        aliases.extend(site.names[1..].iter().cloned());
    }
    let usable = |name: &str| table.resolve(Some(name)).filter(|target| table.ambiguity(target).is_none());
    let mut seen = BTreeSet::new();
    let mut further = BTreeMap::<_, Vec<_>>::new();
    for name in aliases.iter().map(String::as_str).chain(table.adapter_names()).filter(|name| seen.insert(*name)) {
        let Some(target) = usable(name) else { continue };
        let site = &target.site;
        let is_loaded = loaded.contains(&target.site.id);
        let listed = match (target.kind(), site.adapters.iter().find(|adapter| adapter.name == name)) {
            (Some(NameKind::Alias), _) => entry(site, name, None, is_loaded),
            (None, adapter @ Some(_)) => entry(site, name, adapter, is_loaded),
            _ => continue,
        };
        further.entry(site.id).or_default().push(listed);
    }
    let entries = |site: ModelSite| {
        let is_loaded = loaded.contains(&site.id);
        let by_path = |path| Some(entry(&usable(path)?.site, path, None, is_loaded));
        let own = match table.stand_ins(&site) {
            Some(paths) => paths.into_iter().filter_map(by_path).collect(),
            None => vec![entry(&site, site.name(), None, is_loaded)],
        };
        own.into_iter().chain(further.remove(&site.id).unwrap_or_default())
    };
    let rows = residency_rows(state);
    let for_holder = |mut entry: Value| {
        let name = entry["id"].as_str();
        let target = table.resolve(name).filter(|target| holder.may_use(name, target))?;
        let reach =
            table.holders(&target).filter_map(|site| Some(reach(state, site, &rows)?.min(site.outline.max_len)));
        if let Some(tokens) = reach.max() {
            entry["max_model_len"] = tokens.into();
        }
        entry["settings"] = provenance::settings(state, &target.site);
        Some(entry)
    };
    table.models().flat_map(entries).filter_map(for_holder).collect()
}

fn conflicts<'a>(state: &Node, table: &'a NameTable) -> BTreeMap<&'a str, Conflict> {
    table.conflicts(|site, node| is_loaded(state, site, node))
}

fn conflict_json(state: &Node, conflict: &Conflict) -> Value {
    let ledger = &state.member.directory.read().ledger;
    let instance = |node: &NodeId| ledger.node(*node).map_or(node.first_instance(), |row| row.instance);
    let entry = |(weights, nodes): (&Hash, &BTreeSet<NodeId>)| {
        let instances = Value::from_iter(nodes.iter().map(|node| instance(node).to_string()));
        json!({"hash": blake3::Hash::from(*weights).to_hex()[..12], "instances": instances})
    };
    conflict.iter().map(entry).collect()
}

/// Logs the conflicts that differ from those `logged` before, and returns the weights of all.
pub(crate) fn log_conflicts(
    state: &Node,
    table: &NameTable,
    logged: &BTreeMap<String, Vec<Hash>>,
) -> BTreeMap<String, Vec<Hash>> {
    let log = |(name, conflict): (&str, Conflict)| {
        let hashes = Vec::from_iter(conflict.keys().copied());
        if logged.get(name) != Some(&hashes) {
            let weights = conflict_json(state, &conflict);
            tracing::warn!(name, %weights, "different weights share a name; --served-model-name gives each its own");
        }
        (name.to_owned(), hashes)
    };
    conflicts(state, table).into_iter().map(log).collect()
}

/// Gives the `instances` of `/cluster` the names of their models, and adds `models` and `name_conflicts`.
pub async fn describe(state: &Arc<Node>, cluster: &mut Value) {
    let table = tokio::time::timeout(STATUS_PATIENCE, refresh(state, Ask::Announced)).await;
    let table = table.unwrap_or_else(|_| current(state));
    let rows = residency_rows(state);
    let mut models = BTreeMap::<String, Summary>::new();
    let mut names = BTreeMap::new();
    for site in table.sites() {
        let name = site.name().to_owned();
        let fixed = ResidencyRow::fixed(site.id);
        let summary = models.entry(name.clone()).or_insert_with(|| Summary { name, ..Summary::default() });
        for node in site.group.nodes.iter().copied() {
            summary.nodes += 1;
            let Some(row) = rows.get(&node).or(site.group.listing.is_fixed.then_some(&fixed)) else { continue };
            let index = row.index_of(site.id);
            summary.queued += row.turns.iter().find(|it| Some(it.model) == index).map_or(0, |it| it.waiting.into());
            if let Some(resident) = row.resident(site.id) {
                names.insert(resident.seat.unwrap_or(node), site.name().to_owned());
                summary.instances += usize::from(row.serves(site.id));
                summary.loading.extend((resident.stage == Stage::Loading).then_some(row.progress));
            }
        }
    }
    let Some(instances) = cluster["instances"].as_array_mut() else { return };
    for instance in instances {
        let id = instance["id"].as_str().and_then(|id| u64::from_str_radix(id, 16).ok());
        let Some(node) = id.map(|id| InstanceId(id).node()) else { continue };
        if let Some(row) = rows.get(&node) {
            describe_stage(instance, row);
        }
        let Some(summary) = names.get(&node).and_then(|name| models.get_mut(name)) else { continue };
        instance["model"] = summary.name.as_str().into();
        summary.running += instance["running"].as_u64().unwrap_or(0);
        summary.waiting += instance["waiting"].as_u64().unwrap_or(0);
        summary.tokens_s += instance["tokens_s"].as_u64().unwrap_or(0);
    }
    cluster["models"] = json!(Vec::from_iter(models.values()));
    let conflict =
        |(name, conflict): (&str, Conflict)| json!({"name": name, "weights": conflict_json(state, &conflict)});
    cluster["name_conflicts"] = conflicts(state, &table).into_iter().map(conflict).collect();
}

/// Gives a node without an instance its stage as its `state`. `row` may be newer than `entry`, which keeps no state while
/// it lacks the node's other fields.
fn describe_stage(entry: &mut Value, row: &ResidencyRow) {
    if entry["role"] == json!(Role::Lender) {
        entry["state"] = json!(row.stage_of(None));
    }
}

/// Those of the nodes that can swap or sleep.
fn residency_rows(state: &Node) -> BTreeMap<NodeId, ResidencyRow> {
    let own = state.residence.row().map(|row| (state.member.id(), row));
    let contents = state.member.directory.read();
    contents.ledger.rows().filter_map(|row| Some((row.node(), *row.residency.clone()?))).chain(own).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_has_no_state_before_its_other_fields_are_known() {
        let described = |mut entry: Value| {
            describe_stage(&mut entry, &ResidencyRow::default());
            entry["state"].take()
        };
        assert_eq!(described(json!({"role": null, "state": null})), Value::Null);
        assert_eq!(described(json!({"role": "lender", "state": "serving"})), "empty");
        assert_eq!(described(json!({"role": "engine", "state": "draining"})), "draining");
    }
}

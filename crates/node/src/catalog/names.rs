//! The table that resolves names. It is built from the nodes' listings, and has no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use distkv_cluster::updates::state::Hash;
use distkv_kv::name::AdapterId;
use distkv_kv::rblock::NodeId;

use super::listing::{ListedAdapter, ListedModel, ModelListing};

/// Nodes that have the same listing.
pub struct ListingGroup {
    pub listing: Arc<ModelListing>,
    pub nodes: Vec<NodeId>,
    /// This node has a group of its own.
    pub is_own: bool,
}

/// One model of a group's listing.
#[derive(Clone)]
pub struct ModelSite {
    pub group: Arc<ListingGroup>,
    pub index: usize,
}

impl Deref for ModelSite {
    type Target = ListedModel;

    fn deref(&self) -> &ListedModel {
        &self.group.listing.models[self.index]
    }
}

impl ModelSite {
    fn weights(&self) -> Option<Hash> {
        Some(self.facts?.identity.weights)
    }

    /// False for a path, and for the name of the model's files. Unrelated checkpoints share those by accident.
    fn has_chosen(&self, name: &str) -> bool {
        self.default_name.as_deref() != Some(name) && normalized(&self.root) != normalized(name)
    }

    /// `None` if that cannot be told, as before both nodes have loaded the model.
    fn has_checkpoint_of(&self, other: &Self) -> Option<bool> {
        let own = self.facts?;
        let other = other.facts?;
        // A trainer's update replaces the checkpoints that its instances have started with.
        let is_updated = own.identity.weights == other.identity.weights && own.variant.or(other.variant).is_some();
        let [own, other] = [own, other].map(|facts| facts.identity.checkpoint);
        (own.covers_head == other.covers_head).then_some(is_updated || own == other)
    }

    /// The least of several describes a name: this node's own, or else the same one at every node.
    fn preference(&self) -> impl Ord {
        (!self.group.is_own, self.name(), Reverse(self.outline.max_len), self.outline.hash)
    }
}

/// A name of an earlier kind hides those of later kinds, at whichever nodes they are. Adapters come after all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NameKind {
    Served,
    Alias,
    Path,
}

/// What a name has been resolved to. It stays valid in later tables.
#[derive(Clone)]
pub struct NameTarget {
    /// For an adapter, this is the served name of its model.
    key: (NameKind, String),
    /// Its description applies.
    pub site: ModelSite,
    pub adapter: Option<AdapterTarget>,
    /// An operator has chosen the name, so it may stand for several checkpoints.
    is_chosen: bool,
}

#[derive(Clone)]
pub struct AdapterTarget {
    pub name: String,
    pub id: Option<AdapterId>,
    /// The update groups that have it.
    groups: Vec<u64>,
}

impl NameTarget {
    pub fn kind(&self) -> Option<NameKind> {
        self.adapter.is_none().then_some(self.key.0)
    }

    fn is_at(&self, site: &ModelSite) -> bool {
        // Unrelated models may share an alias or a path, such as `checkpoint`.
        let has_weights = site.weights().is_some() && site.weights() == self.site.weights();
        // A prompt from one checkpoint's template must not reach another's weights.
        let is_same = has_weights || site.id == self.site.id && site.outline.form == self.site.outline.form;
        let has = |AdapterTarget { name, groups, .. }: &AdapterTarget| match site.group() {
            Some(group) if groups.contains(&group) => true,
            // It gets the adapter from its peers when it loads the model.
            None if site.takes_adapters && !groups.is_empty() => true,
            _ => site.adapters.iter().any(|it| it.name == *name && it.path.is_some()),
        };
        let has_path = || normalized(&site.root) == normalized(&self.site.root);
        let is_same = is_same && (self.is_chosen || site.has_checkpoint_of(&self.site).unwrap_or_else(has_path));
        is_same && site.outline.vocabulary == self.site.outline.vocabulary && self.adapter.as_ref().is_none_or(has)
    }
}

/// The nodes that have each of the different weights under one name.
pub type Conflict = BTreeMap<Hash, BTreeSet<NodeId>>;

#[derive(Default)]
pub struct NameTable {
    /// This node's comes first.
    pub groups: Vec<Arc<ListingGroup>>,
    names: BTreeMap<(NameKind, String), Vec<ModelSite>>,
    /// The sites that list an adapter, each with its index there, unless another site knows of a later change.
    adapters: BTreeMap<String, Vec<(ModelSite, usize)>>,
    /// The sites that compute exactly as this node's fixed model does, under another name.
    pub replicas: Vec<ModelSite>,
    /// One of the models does.
    pub takes_images: bool,
}

impl NameTable {
    pub fn new(groups: Vec<ListingGroup>) -> Self {
        let mut table = Self { groups: groups.into_iter().map(Arc::new).collect(), ..Self::default() };
        let sites = Vec::from_iter(table.sites());
        let mut latest = HashMap::new();
        // A node that has never loaded a model does not know its update group.
        let scopes = |site: &ModelSite| [site.group().map(Ok), Some(Err(site.id.0))].into_iter().flatten();
        for site in &sites {
            let aliases = site.names[1..].iter().map(|alias| (NameKind::Alias, alias.clone()));
            let path = (!site.root.is_empty()).then(|| (NameKind::Path, normalized(&site.root)));
            for key in aliases.chain(path).chain([(NameKind::Served, site.name().to_owned())]) {
                let known = table.names.entry(key).or_default();
                // Of a node's models that share a path, the first one has it.
                if !known.last().is_some_and(|last| Arc::ptr_eq(&last.group, &site.group)) {
                    known.push(site.clone());
                }
            }
            for ListedAdapter { name, order, .. } in &site.adapters {
                for scope in scopes(site) {
                    let known = latest.entry((name, scope)).or_insert(*order);
                    *known = *order.max(known);
                }
            }
        }
        for site in &sites {
            for (index, ListedAdapter { name, order, path, .. }) in site.adapters.iter().enumerate() {
                if path.is_some() && scopes(site).next().is_some_and(|scope| latest[&(name, scope)] == *order) {
                    table.adapters.entry(name.clone()).or_default().push((site.clone(), index));
                }
            }
        }
        table.takes_images = sites.iter().any(|site| site.outline.takes_images);
        let arithmetic =
            |site: &ModelSite| Some((site.facts?.identity.fingerprint, site.group(), site.outline.vocabulary));
        if let Some(own) = sites.first().filter(|site| site.group.is_own && site.group.listing.is_fixed) {
            let is_replica =
                |site: &&ModelSite| site.id != own.id && site.facts.is_some() && arithmetic(site) == arithmetic(own);
            table.replicas.extend(sites.iter().filter(is_replica).cloned());
        }
        table
    }

    pub fn sites(&self) -> impl Iterator<Item = ModelSite> {
        let sites = |group: &Arc<ListingGroup>| {
            let group = group.clone();
            (0..group.listing.models.len()).map(move |index| ModelSite { group: group.clone(), index })
        };
        self.groups.iter().flat_map(sites)
    }

    /// One site for each served name: this node's own models in their order, and then the others by name.
    pub fn models(&self) -> impl Iterator<Item = ModelSite> {
        let served = self.names.iter().take_while(|((kind, _), _)| *kind == NameKind::Served);
        let others = served.filter_map(|(_, sites)| sites.iter().min_by_key(|site| site.preference()));
        self.sites().take_while(|site| site.group.is_own).chain(others.filter(|site| !site.group.is_own).cloned())
    }

    /// Without a name, it is the first of the [models](Self::models).
    pub fn resolve(&self, name: Option<&str>) -> Option<NameTarget> {
        let Some(name) = name else { return self.resolve(Some(self.models().next()?.name())) };
        let keys =
            [(NameKind::Served, name.into()), (NameKind::Alias, name.into()), (NameKind::Path, normalized(name))];
        if let Some((key, sites)) = keys.iter().find_map(|key| self.names.get_key_value(key)) {
            let is_chosen = self.is_chosen(key);
            // Once a checkpoint has been loaded under a default name, no other one is.
            let is_unknown = |site: &ModelSite| !is_chosen && !site.group.is_own && site.facts.is_none();
            let site = sites.iter().min_by_key(|site| (is_unknown(site), site.preference()))?.clone();
            return Some(NameTarget { key: key.clone(), site, adapter: None, is_chosen });
        }
        let (site, listed) = self.adapter(name).min_by_key(|(site, _)| site.preference())?;
        let groups = self.adapter(name).filter(|(other, _)| other.id == site.id).filter_map(|(other, _)| other.group());
        let adapter = AdapterTarget { name: name.into(), id: listed.loaded.map(|it| it.0), groups: groups.collect() };
        let key = (NameKind::Served, site.name().into());
        Some(NameTarget { is_chosen: self.is_chosen(&key), key, site: site.clone(), adapter: Some(adapter) })
    }

    fn is_chosen(&self, key: &(NameKind, String)) -> bool {
        self.names.get(key).into_iter().flatten().any(|site| site.has_chosen(&key.1))
    }

    /// The paths of a name's checkpoints, if they are known to differ and nobody has chosen that name for them. No request
    /// may then use it, except at a node that has one of the checkpoints and so means its own.
    pub(crate) fn ambiguity(&self, target: &NameTarget) -> Option<BTreeSet<&str>> {
        let is_settled = target.is_chosen || target.site.group.is_own || target.adapter.is_some();
        let sites = self.names.get(&target.key).filter(|_| !is_settled)?;
        let differs = |site: &ModelSite| site.has_checkpoint_of(&target.site) == Some(false);
        sites.iter().any(differs).then(|| sites.iter().map(|site| site.root.as_str()).collect())
    }

    /// The paths that stand in for a site's served name, if that is [ambiguous](Self::ambiguity).
    pub(crate) fn stand_ins(&self, site: &ModelSite) -> Option<BTreeSet<&str>> {
        self.ambiguity(&self.resolve(Some(site.name()))?)
    }

    /// Nodes may serve one name with different tokenizers or templates. The random `draw` then picks a node that has the
    /// model loaded, and the request uses a description that fits that node, so every such node gets requests.
    pub(crate) fn draw(
        &self,
        target: NameTarget,
        draw: u32,
        is_loaded: impl Fn(&ModelSite, NodeId) -> bool,
    ) -> NameTarget {
        let sites = || self.names.get(&target.key).into_iter().flatten().filter(|site| site.id == target.site.id);
        let is_settled = target.adapter.is_some() || target.site.group.is_own || !target.is_chosen;
        if is_settled || sites().all(|site| target.is_at(site)) {
            return target;
        }
        let nodes = sites().flat_map(|site| site.group.nodes.iter().map(move |node| (site, *node)));
        let loaded = Vec::from_iter(nodes.filter(|(site, node)| is_loaded(site, *node)));
        let Some((site, _)) = loaded.get(draw as usize % loaded.len().max(1)) else { return target };
        let drawn = NameTarget { site: (*site).clone(), ..target };
        let site = self.holders(&drawn).min_by_key(|site| site.preference()).unwrap_or(site).clone();
        NameTarget { site, ..drawn }
    }

    /// The sites that have an adapter of this name, even if a model's name hides it.
    pub fn adapter(&self, name: &str) -> impl Iterator<Item = (&ModelSite, &ListedAdapter)> + use<'_> {
        self.adapters.get(name).into_iter().flatten().map(|(site, index)| (site, &site.adapters[*index]))
    }

    pub(crate) fn adapter_names(&self) -> impl Iterator<Item = &str> {
        self.adapters.keys().map(String::as_str)
    }

    /// The sites that may start a request. This node's comes first.
    pub fn holders<'a>(&'a self, target: &'a NameTarget) -> impl Iterator<Item = &'a ModelSite> {
        self.names.get(&target.key).into_iter().flatten().filter(|site| target.is_at(site))
    }

    /// The names that stand for different weights at the nodes which have them loaded.
    pub fn conflicts(&self, is_loaded: impl Fn(&ModelSite, NodeId) -> bool) -> BTreeMap<&str, Conflict> {
        let is_visible = |name: &str, kind| self.resolve(Some(name)).is_some_and(|target| target.kind() == kind);
        let of_models = self.names.iter().filter(|((kind, _), sites)| *kind != NameKind::Path && sites.len() > 1);
        let of_models = of_models.map(|((kind, name), sites)| (name, Some(*kind), Vec::from_iter(sites)));
        let of_adapters = self.adapters.iter().map(|(name, all)| (name, None, all.iter().map(|it| &it.0).collect()));
        let conflict = |(name, kind, sites): (&'_ String, _, Vec<&ModelSite>)| {
            let mut conflict = Conflict::new();
            for (site, weights) in sites.into_iter().filter_map(|site| Some((site, site.weights()?))) {
                for node in site.group.nodes.iter().filter(|node| is_loaded(site, **node)) {
                    conflict.entry(weights).or_default().insert(*node);
                }
            }
            (conflict.len() > 1 && is_visible(name, kind)).then_some(conflict)
        };
        of_models.chain(of_adapters).filter_map(|named| Some((named.0.as_str(), conflict(named)?))).collect()
    }
}

/// `a/b/` and `a//b` name the path `a/b`.
fn normalized(path: &str) -> String {
    Path::new(path).components().collect::<PathBuf>().display().to_string()
}

#[cfg(test)]
#[path = "names_tests.rs"]
mod tests;

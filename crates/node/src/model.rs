//! Resolves the name in a request, once, to all that its handler and its dispatcher need.

use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::{Arc, Weak};

use distkv_cluster::dispatch::message::WeightsSource;
use distkv_cluster::updates::state::Mark;
use distkv_kv::rblock::NodeId;
use distkv_model::adapter::Adapter;
use futures_util::future::OptionFuture;
use rand::seq::SliceRandom;

use crate::accounts::RequestRecord;
use crate::catalog::{self, Ask, ModelSite, NameTable, NameTarget};
use crate::description::{MAX_PACKED_BYTES, ModelDescription, ModelSettings};
use crate::error::NodeError;
use crate::keys::{CacheSeparation, Caller, KeyHolder};
use crate::metrics::Metrics;
use crate::node::Node;
use crate::peer::{self, PeerCall};
use crate::provenance::Provenances;
use crate::text::TextModel;

/// The most models that an error names.
const LISTED: usize = 8;
/// The most nodes that are asked for a description.
const MAX_SOURCES: usize = 4;

/// The model or the adapter that a request has named. It keeps no instance loaded.
pub struct Model {
    /// The name in the response.
    pub name: String,
    pub text: Arc<dyn TextModel>,
    pub settings: Arc<ModelSettings>,
    pub target: NameTarget,
    /// Its index among this node's models, if this node may run the request.
    pub own: Option<usize>,
    /// Set if it is this node's only model, whose weights then answer all of the node's clients.
    pub pin: Option<WeightsSource>,
    /// The updates that this node's instance of it knows of. A runner must know them too.
    pub updates: Option<(u64, Mark)>,
    /// Those of this node's instance of it. Without one, the runner records the latencies.
    pub metrics: Weak<Metrics>,
    /// The strictest of this node and the model's.
    pub separation: CacheSeparation,
    /// The lower of the model's cap on a choice's output, and this node's.
    pub output_cap: usize,
    pub record: Arc<RequestRecord>,
    /// The request's choices fill it.
    pub provenances: Arc<Provenances>,
    /// This node has `--batch-invariant` for it, so only nodes with that option may run the request.
    pub is_batch_invariant: bool,
    /// With `pin`: keeps the adapter, whatever becomes of its name.
    _adapter: Option<Arc<Adapter>>,
}

impl Deref for Model {
    type Target = ModelSettings;

    fn deref(&self) -> &ModelSettings {
        &self.settings
    }
}

impl Model {
    /// Without a name, it is the first model that this node lists for the request's key.
    pub async fn named(
        state: &Arc<Node>,
        name: Option<&str>,
        record: &Arc<RequestRecord>,
    ) -> Result<Arc<Self>, NodeError> {
        let holder = record.holder();
        let default = holder.models().filter(|_| name.is_none()).and_then(|allowed| {
            listed_for(&catalog::current(state), holder).next().or_else(|| allowed.first().cloned())
        });
        let name = name.or(default.as_deref());
        let (table, target) = resolve(state, name, holder).await?;
        record.set_model(name.unwrap_or(target.site.name()));
        if !holder.may_use(name, &target) {
            return Err(NodeError::ModelNotAllowed(name.unwrap_or(target.site.name()).into()));
        }
        if let Some(paths) = table.ambiguity(&target) {
            return Err(ambiguous_model(name.unwrap_or(target.site.name()), paths));
        }
        let target = table.draw(target, rand::random(), |site, node| catalog::is_loaded(state, site, node));
        let own = table
            .holders(&target)
            .next()
            .filter(|site| site.group.is_own)
            .and_then(|site| state.host.index_of(site.id));
        let instance = own.and_then(|model| state.host.resident(model));
        let updates = instance.as_ref().and_then(|instance| instance.mark());
        let metrics = instance.as_ref().map(|instance| Arc::downgrade(&instance.monitor.metrics)).unwrap_or_default();
        let mut pin = None;
        let mut adapter = None;
        if let Some(instance) = instance.filter(|_| state.residence.is_fixed) {
            if let Some(name) = target.adapter.as_ref().map(|adapter| &adapter.name) {
                let found = OptionFuture::from(instance.updates.as_ref().map(|api| api.updates.adapter(name))).await;
                let found = found.flatten().ok_or_else(|| unknown_model(&table, name, holder))?;
                adapter =
                    Some(found.map_err(|problem| NodeError::BrokenAdapter {
                        name: name.into(),
                        problem: problem.to_string(),
                    })?);
            }
            pin = Some(instance.source(adapter.as_ref().map(|adapter| adapter.id())));
        }
        let ModelDescription { text, settings } = describe(state, &target.site).await?;
        let separation = table.holders(&target).map(|site| site.group.listing.separation);
        let separation = separation.fold(state.api_keys.separation, Ord::max);
        let name = match &target.adapter {
            Some(adapter) => adapter.name.clone(),
            None if table.stand_ins(&target.site).is_some() => target.site.root.clone(),
            None => target.site.name().to_owned(),
        };
        record.set_model(&name);
        let mut own_sites = table.sites().take_while(|site| site.group.is_own);
        let is_batch_invariant = match target.site.group.is_own {
            true => target.site.is_batch_invariant,
            false => state.member.is_batch_invariant && own_sites.all(|site| site.is_batch_invariant),
        };
        let output_cap = settings.policy.max_output_tokens.into_iter().chain(state.max_output_tokens).min();
        let provenances = Arc::new(Provenances::new(state, &target.site));
        Ok(Arc::new(Self {
            name,
            output_cap: output_cap.unwrap_or(usize::MAX),
            text,
            settings,
            target,
            own,
            pin,
            updates,
            metrics,
            separation,
            record: record.clone(),
            provenances,
            is_batch_invariant,
            _adapter: adapter,
        }))
    }

    /// The other nodes that have the model and are `suitable`, in random order.
    pub fn peers(&self, state: &Node, suitable: impl Fn(&ModelSite) -> bool) -> Vec<NodeId> {
        let table = state.catalog.table();
        shuffled(table.holders(&self.target).filter(|site| suitable(site)))
    }

    /// For a route that runs nothing. Fails unless a node of the model accepts the client's key, as a runner would.
    pub async fn check_key(&self, state: &Node, caller: Caller) -> Result<(), NodeError> {
        // All of these nodes have the same operator.
        if self.own.is_some() || caller.is_operator {
            return Ok(());
        }
        peer::ask_any(state, self.peers(state, |_| true), &PeerCall::Key(caller.key)).await
    }
}

fn shuffled<'a>(sites: impl Iterator<Item = &'a ModelSite>) -> Vec<NodeId> {
    let mut nodes = Vec::from_iter(sites.filter(|site| !site.group.is_own).flat_map(|site| site.group.nodes.clone()));
    nodes.shuffle(&mut rand::rng());
    nodes
}

async fn resolve(
    state: &Arc<Node>,
    name: Option<&str>,
    holder: &KeyHolder,
) -> Result<(Arc<NameTable>, NameTarget), NodeError> {
    let table = catalog::current(state);
    let is_loaded = |site: &ModelSite| site.group.nodes.iter().any(|node| catalog::is_loaded(state, site, *node));
    let ask = match table.resolve(name) {
        Some(target) if table.holders(&target).any(is_loaded) => return Ok((table, target)),
        // A node that has just joined may have the model loaded.
        Some(NameTarget { adapter: None, .. }) => Ask::Announced,
        _ => Ask::Adapters,
    };
    let mut table = catalog::refresh(state, ask).await;
    if table.resolve(name).is_none() && catalog::wait_for_rows(state).await {
        table = catalog::refresh(state, ask).await;
    }
    match table.resolve(name) {
        Some(target) => Ok((table, target)),
        // A restricted key gets the same error for a model that exists and for one that does not.
        None if holder.models().is_some_and(|allowed| !allowed.iter().any(|it| Some(it.as_str()) == name)) => {
            Err(state.check_joined().err().unwrap_or(NodeError::ModelNotAllowed(name.unwrap_or_default().into())))
        }
        None if state.catalog.has_lost(name) => Err(NodeError::ModelUnavailable("the model's nodes have gone")),
        // A node that is not ready may not know the cluster's models and adapters yet.
        None => {
            Err(state.check_joined().err().unwrap_or_else(|| unknown_model(&table, name.unwrap_or_default(), holder)))
        }
    }
}

/// The description of a site's model.
pub async fn describe(state: &Arc<Node>, site: &ModelSite) -> Result<ModelDescription, NodeError> {
    let hash = site.outline.hash;
    if let Some(instance) = state.host.residents().into_iter().find(|instance| instance.packed.outline.hash == hash) {
        return Ok(instance.description.clone());
    }
    let fetch = async {
        if let Some(own) = state.host.packed(hash) {
            return Ok(own);
        }
        let sites = Vec::from_iter(state.catalog.table().sites().filter(|site| site.outline.hash == hash));
        let mut error = NodeError::ModelUnavailable("no node has the model's description any more");
        for node in shuffled(sites.iter()).into_iter().take(MAX_SOURCES) {
            match peer::call(state, node, &PeerCall::Description(hash), MAX_PACKED_BYTES).await {
                Ok(bytes) if bytes.is_empty() => {}
                Ok(bytes) => return Ok(bytes.into()),
                Err(loss) => error = NodeError::ModelLost(loss),
            }
        }
        Err(error)
    };
    state.library.get(hash, fetch).await
}

fn ambiguous_model(name: &str, paths: BTreeSet<&str>) -> NodeError {
    let paths = Vec::from_iter(paths.into_iter().take(LISTED)).join("`, `");
    let message = format!(
        "`{name}` stands for different checkpoints, at `{paths}`; select one by a path that only it has, or start their \
         nodes with --served-model-name"
    );
    NodeError::AmbiguousModel(message)
}

/// The models that `holder` may use, in the order of `/v1/models`. A restricted key may have only adapters.
fn listed_for(table: &NameTable, holder: &KeyHolder) -> impl Iterator<Item = String> {
    let names = |site: ModelSite| {
        let adapters = site.adapters.iter().filter(|_| holder.models().is_some()).map(|adapter| adapter.name.clone());
        Vec::from_iter(std::iter::once(site.name().to_owned()).chain(adapters))
    };
    let is_allowed =
        |name: &String| table.resolve(Some(name)).is_some_and(|target| holder.may_use(Some(name), &target));
    table.models().flat_map(names).filter(is_allowed)
}

/// The error for a name that the `table` lacks.
pub fn unknown_model(table: &NameTable, name: &str, holder: &KeyHolder) -> NodeError {
    let names = Vec::from_iter(listed_for(table, holder).take(LISTED + 1));
    if names.is_empty() && holder.models().is_some() {
        return NodeError::UnknownModel(format!("the model `{name}` does not exist, nor any other of this API key"));
    }
    if names.is_empty() {
        return NodeError::NoModels(
            "this node lends memory and serves no model, and it reaches no node that does; start one with a model",
        );
    }
    let more = if names.len() > LISTED { " and more; see /v1/models" } else { "" };
    let names = names[..names.len().min(LISTED)].join("`, `");
    NodeError::UnknownModel(format!("the model `{name}` does not exist; the cluster serves `{names}`{more}"))
}

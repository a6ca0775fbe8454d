//! The model that an operator's call is for. A node that can swap loads it only for a call that may succeed.

use std::path::PathBuf;
use std::sync::Arc;

use axum::extract::{FromRequestParts, Query};
use axum::http::request::Parts;
use distkv_engine::updates::{UpdateError, read_confined};
use distkv_node::catalog::{self, Ask, ModelSite, NameTable};
use distkv_node::host::OwnModel;
use distkv_node::instance::{Active, LoadedModel};
use distkv_node::keys::KeyHolder;
use distkv_node::model::unknown_model;
use distkv_node::updates::keeping::Keeping;
use distkv_node::updates::{TrainerSetup, UpdateApi, UpdateRoutes};

use super::{Parameters, has_route};
use crate::error::ApiError;
use crate::missing_route;
use crate::offload::blocking;
use crate::state::ServerState;

/// The `model` of the query, or else the node's first. A node with a fixed model ignores the query.
pub(super) struct UpdatedModel {
    pub state: Arc<ServerState>,
    pub index: usize,
    own: Arc<OwnModel>,
}

/// Keeps the subject loaded.
pub(super) struct Entered {
    pub instance: Arc<LoadedModel>,
    _active: Active,
}

impl Entered {
    pub fn api(&self) -> &UpdateApi {
        self.instance.updates.as_ref().expect("the routes exist only with updates")
    }
}

impl FromRequestParts<Arc<ServerState>> for UpdatedModel {
    type Rejection = ApiError;

    async fn from_request_parts(head: &mut Parts, state: &Arc<ServerState>) -> Result<Self, ApiError> {
        let query: Parameters = Query::try_from_uri(&head.uri).map_err(|error| ApiError::invalid(error.body_text()))?;
        let index = match query.get("model").filter(|_| !state.residence.is_fixed) {
            None => state.host.list()[0],
            Some(name) => {
                let table = catalog::current(state);
                let target = table
                    .resolve(Some(name))
                    .ok_or_else(|| unknown_model(&table, name, &KeyHolder::exempt("operator")))?;
                let elsewhere = || {
                    let own =
                        Vec::from_iter(table.sites().filter(|site| site.group.is_own).map(|it| it.name().to_owned()));
                    let own = own.join("`, `");
                    ApiError::unknown_model(format!(
                        "send this call to a node that knows `{name}`; this node serves `{own}`"
                    ))
                };
                table
                    .holders(&target)
                    .find(|site| site.group.is_own)
                    .and_then(|it| state.host.index_of(it.id))
                    .ok_or_else(elsewhere)?
            }
        };
        let subject = Self::of(state, index);
        if has_route(subject.routes(), head.uri.path()) { Ok(subject) } else { Err(missing_route(head.uri.path())) }
    }
}

impl UpdatedModel {
    pub fn of(state: &Arc<ServerState>, index: usize) -> Self {
        Self { state: state.clone(), index, own: state.host.own(index) }
    }

    pub fn model(&self) -> &OwnModel {
        &self.own
    }

    pub fn routes(&self) -> &UpdateRoutes {
        &self.model().routes
    }

    pub fn keeping(&self) -> Keeping<'_> {
        Keeping { state: &self.state, model: self.index }
    }

    /// Loads the model only if the node never has.
    pub async fn setup(&self) -> Result<TrainerSetup, ApiError> {
        match self.state.host.setup(self.index) {
            Some(setup) => Ok(setup),
            None => Ok(TrainerSetup::of(&self.enter().await?.instance).expect("the routes exist only with updates")),
        }
    }

    pub fn is_loaded(&self) -> bool {
        self.state.residence.is_fixed || self.state.residence.serves(self.index)
    }

    /// True if `site` has this model, or gets the same adapters.
    fn is_at(&self, site: &ModelSite) -> bool {
        let host = &self.state.host;
        site.id == host.id(self.index) || site.group().is_some() && site.group() == host.group(self.index)
    }

    pub fn has_adapter(&self, table: &NameTable, name: &str) -> bool {
        table.adapter(name).any(|(site, _)| self.is_at(site))
    }

    /// Fails if the name belongs to a model, or to an adapter of another one. Returns true if this model has the adapter.
    pub async fn check_adapter_name(&self, name: &str) -> Result<bool, ApiError> {
        let mut table = catalog::current(&self.state);
        // Trainers replace an adapter in every step, which must not wait for the nodes of other models.
        if !self.is_loaded() || !self.has_adapter(&table, name) {
            table = catalog::refresh(&self.state, Ask::Adapters).await;
        }
        let has_it = self.has_adapter(&table, name);
        let owner = match table.resolve(Some(name)) {
            None => return Ok(false),
            Some(target) if target.adapter.is_some() && has_it => return Ok(true),
            Some(target) if target.adapter.is_some() => format!("an adapter of the model `{}`", target.site.name()),
            Some(target) if self.is_at(&target.site) => "the base model".into(),
            Some(target) => format!("the model `{}`", target.site.name()),
        };
        Err(ApiError::field("lora_name", format!("The lora adapter '{name}' conflicts with {owner}.")))
    }

    /// Fails if the model would be loaded only to find that a path does not exist, or is not allowed.
    pub async fn check_path(
        &self,
        locate: impl FnOnce() -> Result<PathBuf, UpdateError> + Send + 'static,
    ) -> Result<(), ApiError> {
        if self.is_loaded() {
            return Ok(());
        }
        let root = self.routes().root.clone();
        blocking(move || Ok(read_confined(&locate()?, root, |_| Ok(()))?)).await
    }

    /// Loads the model if it is not loaded.
    pub async fn enter(&self) -> Result<Entered, ApiError> {
        let mut _place = None;
        // A fixed model takes updates even while its node is not ready, because one may repair that.
        if !self.state.residence.is_fixed {
            self.state.check_ready()?;
            _place = Some(self.state.residence.load_for_update(self.index).await?);
        }
        let instance = self.state.host.resident(self.index).ok_or_else(ApiError::draining)?;
        Ok(Entered { _active: instance.activity.enter(), instance })
    }

    /// Runs an operation on the cluster. It continues even if the client disconnects.
    pub async fn operate<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&UpdateApi) -> Result<T, UpdateError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let admitted = self.state.admit_update()?;
        let entered = self.enter().await?;
        blocking(move || {
            let _admitted = admitted;
            Ok(operation(entered.api())?)
        })
        .await
    }
}

//! The model that a body names, and the routes that it serves. A request of another kind gets an error that names those.

use std::sync::Arc;

use distkv_model::load::{Classifier, EmbeddingConfig};
use distkv_node::ModelSettings;
use distkv_node::model::Model;

use crate::error::ApiError;
use crate::fields::Fields;
use crate::state::ServerState;

pub(crate) async fn of(state: &ServerState, fields: &Fields) -> Result<Arc<Model>, ApiError> {
    let model = Model::named(state, fields.string("model")?, &fields.record).await?;
    // The upload may have had the limit of another model, which takes images.
    match model.text.images().is_none() && fields.body_bytes() > state.max_body_bytes {
        true => Err(ApiError::too_large(state.max_body_bytes)),
        false => Ok(model),
    }
}

/// Like [`of`], for a route that generates text.
pub(crate) async fn generating(state: &ServerState, fields: &Fields) -> Result<Arc<Model>, ApiError> {
    let model = of(state, fields).await?;
    model.check_generates().map(|()| model)
}

pub(crate) trait ModelKind {
    fn check_generates(&self) -> Result<(), ApiError>;
    fn embedder(&self) -> Result<&EmbeddingConfig, ApiError>;
    fn classifier(&self) -> Result<&Classifier, ApiError>;
    /// For a model that scores pairs: an embedding model, or a classifier with one label.
    fn scorer(&self) -> Result<&EmbeddingConfig, ApiError>;
}

impl ModelKind for ModelSettings {
    fn check_generates(&self) -> Result<(), ApiError> {
        if self.pooler.only_pools { Err(wrong_kind(self, "does not generate text")) } else { Ok(()) }
    }

    fn embedder(&self) -> Result<&EmbeddingConfig, ApiError> {
        let config = self.embedding.as_ref().filter(|config| config.classifier.is_none());
        config.ok_or_else(|| wrong_kind(self, "is not an embedding model"))
    }

    fn classifier(&self) -> Result<&Classifier, ApiError> {
        self.embedding
            .as_ref()
            .and_then(|it| it.classifier.as_ref())
            .ok_or_else(|| wrong_kind(self, "is not a classifier"))
    }

    fn scorer(&self) -> Result<&EmbeddingConfig, ApiError> {
        let scores = |config: &&EmbeddingConfig| config.classifier.is_none() || self.hidden == 1;
        self.embedding.as_ref().filter(scores).ok_or_else(|| wrong_kind(self, "does not score pairs of texts"))
    }
}

fn wrong_kind(model: &ModelSettings, problem: &str) -> ApiError {
    let (kind, routes) = match model.embedding.as_ref().map(|config| config.classifier.is_some()) {
        None => ("generates text".into(), "/v1/chat/completions or /v1/completions"),
        Some(false) => ("computes embeddings".into(), "/v1/embeddings, /v1/rerank or /v1/score"),
        Some(true) if model.hidden == 1 => ("is a reranker".into(), "/v1/rerank, /v1/score or /classify"),
        Some(true) => (format!("is a classifier with {} labels", model.hidden), "/classify"),
    };
    ApiError::unsupported("model", &format!("the served model {problem}; it {kind}, so use {routes}"))
}

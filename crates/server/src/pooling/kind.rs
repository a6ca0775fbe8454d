//! Which routes a model serves. A request of another kind gets an error that names them.

use distkv_model::load::{Classifier, EmbeddingConfig};

use crate::description::Settings;
use crate::error::ApiError;

impl Settings {
    pub(crate) fn check_generates(&self) -> Result<(), ApiError> {
        if self.pooler.only_pools { Err(self.wrong_kind("does not generate text")) } else { Ok(()) }
    }

    pub(crate) fn embedder(&self) -> Result<&EmbeddingConfig, ApiError> {
        let config = self.embedding.as_ref().filter(|config| config.classifier.is_none());
        config.ok_or_else(|| self.wrong_kind("is not an embedding model"))
    }

    pub(crate) fn classifier(&self) -> Result<&Classifier, ApiError> {
        self.embedding
            .as_ref()
            .and_then(|it| it.classifier.as_ref())
            .ok_or_else(|| self.wrong_kind("is not a classifier"))
    }

    /// For a model that scores pairs: an embedding model, or a classifier with one label.
    pub(crate) fn scorer(&self) -> Result<&EmbeddingConfig, ApiError> {
        let scores = |config: &&EmbeddingConfig| config.classifier.is_none() || self.hidden == 1;
        self.embedding.as_ref().filter(scores).ok_or_else(|| self.wrong_kind("does not score pairs of texts"))
    }

    fn wrong_kind(&self, problem: &str) -> ApiError {
        let (kind, routes) = match self.embedding.as_ref().map(|config| config.classifier.is_some()) {
            None => ("generates text".into(), "/v1/chat/completions or /v1/completions"),
            Some(false) => ("computes embeddings".into(), "/v1/embeddings, /v1/rerank or /v1/score"),
            Some(true) if self.hidden == 1 => ("is a reranker".into(), "/v1/rerank, /v1/score or /classify"),
            Some(true) => (format!("is a classifier with {} labels", self.hidden), "/classify"),
        };
        ApiError::unsupported("model", &format!("the served model {problem}; it {kind}, so use {routes}"))
    }
}

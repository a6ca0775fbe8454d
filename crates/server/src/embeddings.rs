//! `/v1/embeddings`.

use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;

use super::completions::read_inputs;
use super::error::ApiError;
use super::fields::Fields;
use super::keys::Caller;
use super::model::Model;
use super::pooling::tokens::Tokenizing;
use super::pooling::{self, Pooled, Summary};
use super::request::common_work;
use super::state::ServerState;
use super::upload::Upload;

#[derive(Serialize)]
struct List<'a> {
    object: &'static str,
    data: Vec<Entry<'a>>,
    #[serde(flatten)]
    summary: Summary,
}

#[derive(Serialize)]
struct Entry<'a> {
    object: &'static str,
    index: usize,
    embedding: Embedding<'a>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Embedding<'a> {
    Numbers(&'a [f32]),
    Base64(String),
}

/// How the vectors are returned.
#[derive(Clone, Copy)]
struct Format {
    dimensions: usize,
    /// Vectors are scaled to unit length, which clients that compare by dot product expect.
    normalizes: bool,
    is_base64: bool,
}

pub(super) async fn embeddings(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
    body: Upload,
) -> Result<Response, ApiError> {
    let fields = Fields::from_body(body).await?;
    let model = &Model::of(&state, &fields).await?;
    let format = Format::read(&fields, model)?;
    let _admitted = state.admit()?;
    let work = common_work(&fields, caller, model)?;
    let sources = read_inputs(&fields, "input", model)?;
    pooling::check_count("input", sources.len())?;
    let tokenizing = Tokenizing::read(&fields, "input", model, &work)?;
    drop(fields);
    let inputs = tokenizing.inputs(sources.into_iter().map(Into::into).collect()).await?;
    pooling::compute(&state, model, work, inputs).await?.respond(move |pooled| format.write(pooled)).await
}

impl Format {
    fn read(fields: &Fields, model: &Model) -> Result<Self, ApiError> {
        let config = model.embedder()?;
        let is_base64 = match fields.string("encoding_format")? {
            None | Some("float") => false,
            Some("base64") => true,
            Some(other) => {
                let message = format!("`encoding_format` must be \"float\" or \"base64\", not \"{other}\"");
                return Err(ApiError::field("encoding_format", message));
            }
        };
        let dimensions = fields.count("dimensions")?.or(config.dimensions).unwrap_or(model.hidden);
        if !(1..=model.hidden).contains(&dimensions) {
            let message = format!("`dimensions` must be from 1 to {}, not {dimensions}", model.hidden);
            return Err(ApiError::field("dimensions", message));
        }
        let normalizes = fields.bool("use_activation")?.or(model.pooler.use_activation);
        Ok(Self { dimensions, normalizes: normalizes.unwrap_or(!config.keeps_length), is_base64 })
    }

    fn write(self, Pooled { mut vectors, summary }: Pooled) -> serde_json::Result<Vec<u8>> {
        let mut data = Vec::new();
        for (index, vector) in vectors.iter_mut().enumerate() {
            let vector = &mut vector[..self.dimensions];
            if self.normalizes {
                let scale = pooling::norm(vector).recip();
                vector.iter_mut().for_each(|x| *x = (f64::from(*x) * scale) as f32);
            }
            let embedding = match self.is_base64 {
                true => Embedding::Base64(STANDARD.encode(bytemuck::cast_slice(vector))),
                false => Embedding::Numbers(vector),
            };
            data.push(Entry { object: "embedding", index, embedding });
        }
        serde_json::to_vec(&List { object: "list", data, summary })
    }
}

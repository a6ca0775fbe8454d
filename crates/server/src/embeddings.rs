//! `/v1/embeddings`.

use std::io;
use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use half::{bf16, f16};
use serde::Serialize;

use super::body::TokenField;
use super::error::ApiError;
use super::fields::Fields;
use super::keys::Caller;
use super::model::Model;
use super::pooling::{self, Pooled, Summary, Vectors};
use super::reply::{Array, Sink};
use super::request::common_work;
use super::state::ServerState;
use super::upload::Upload;

#[derive(Serialize)]
struct List<'a, D> {
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<&'a str>,
    object: &'static str,
    data: D,
    #[serde(flatten)]
    summary: &'a Summary,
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
struct Format {
    id: Option<String>,
    dimensions: usize,
    /// Vectors are scaled to unit length, which clients that compare by dot product expect.
    normalizes: bool,
    base64: Option<Packing>,
}

/// How numbers become bytes.
#[derive(Clone, Copy)]
struct Packing {
    dtype: Dtype,
    is_big_endian: bool,
}

#[derive(Clone, Copy)]
enum Dtype {
    F32,
    F16,
    Bf16,
}

pub(super) async fn embeddings(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
    body: Upload,
) -> Result<Response, ApiError> {
    let fields = Fields::with_tokens(body, TokenField::Input).await?;
    let model = &Model::of(&state, &fields).await?;
    let format = Format::read(&fields, model)?;
    let _admitted = state.admit()?;
    let work = common_work(&fields, caller, model)?;
    let inputs = pooling::inputs::read(fields, model, &work).await?;
    let Pooled { vectors, summary } = pooling::compute(&state, model, work, inputs, 0).await?;
    let bytes = vectors.iter().len() * (64 + format.dimensions * if format.base64.is_some() { 6 } else { 13 });
    summary.respond(bytes, move |summary, sink| format.write(vectors, summary, sink))
}

impl Packing {
    fn read(fields: &Fields) -> Result<Self, ApiError> {
        let dtype = match fields.string("embed_dtype")? {
            None | Some("float32") => Dtype::F32,
            Some("float16") => Dtype::F16,
            Some("bfloat16") => Dtype::Bf16,
            Some(_) => return Err(ApiError::unsupported("embed_dtype", "it is not float32, float16 or bfloat16")),
        };
        let is_big_endian = match fields.string("endianness")? {
            None | Some("native" | "little") => false,
            Some("big") => true,
            Some(_) => return Err(ApiError::field("endianness", "`endianness` must be native, little or big")),
        };
        Ok(Self { dtype, is_big_endian })
    }

    fn bytes(self, vector: &[f32]) -> Vec<u8> {
        let mut bytes: Vec<u8> = match self.dtype {
            Dtype::F32 => bytemuck::cast_slice(vector).to_vec(),
            Dtype::F16 => vector.iter().flat_map(|x| f16::from_f32(*x).to_le_bytes()).collect(),
            Dtype::Bf16 => vector.iter().flat_map(|x| bf16::from_f32(*x).to_le_bytes()).collect(),
        };
        if self.is_big_endian {
            let width = bytes.len() / vector.len();
            bytes.chunks_exact_mut(width).for_each(<[u8]>::reverse);
        }
        bytes
    }
}

impl Format {
    fn read(fields: &Fields, model: &Model) -> Result<Self, ApiError> {
        let config = model.embedder()?;
        let base64 = match fields.string("encoding_format")? {
            None | Some("float") => None,
            Some("base64") => Some(Packing::read(fields)?),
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
        let normalizes = pooling::use_activation(fields, model)?.unwrap_or(!config.keeps_length);
        let id = fields.string("request_id")?.map(|given| format!("embd-{given}"));
        Ok(Self { id, dimensions, normalizes, base64 })
    }

    fn write(self, mut vectors: Vectors, summary: &Summary, sink: &mut Sink) -> io::Result<()> {
        for vector in vectors.iter_mut().filter(|_| self.normalizes).map(|vector| &mut vector[..self.dimensions]) {
            let scale = pooling::norm(vector).recip();
            vector.iter_mut().for_each(|x| *x = (f64::from(*x) * scale) as f32);
        }
        let entry = |(index, vector)| {
            let embedding = match self.base64 {
                Some(packing) => Embedding::Base64(STANDARD.encode(packing.bytes(vector))),
                None => Embedding::Numbers(vector),
            };
            Entry { object: "embedding", index, embedding }
        };
        let data = Array(|| vectors.iter().map(|vector| &vector[..self.dimensions]).enumerate().map(entry));
        sink.object(&List { id: self.id.as_deref(), object: "list", data, summary }, None)
    }
}

//! `/v1/embeddings`.

use std::io::{self, Write};
use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::http::{HeaderValue, header};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use distkv_compute::e4m3;
use distkv_node::keys::Caller;
use distkv_node::model::Model;
use distkv_node::node::unix_time;
use half::{bf16, f16};
use serde::Serialize;
use serde_json::json;

use super::body::TokenField;
use super::error::ApiError;
use super::fields::Fields;
use super::pooling::{self, Pooled, Summary, Vectors};
use super::reply::{LazyArray, ReplySink};
use super::request::common_work;
use super::upload::BodyUpload;
use crate::model::ModelKind;
use crate::state::ServerState;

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
    encoding: VectorEncoding,
}

#[derive(Clone, Copy)]
enum VectorEncoding {
    Numbers,
    Base64(Packing),
    /// The body has only the vectors. The flag asks for a header that describes them.
    Bytes(Packing, bool),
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
    E4m3,
    E5m2,
}

/// With their names and sizes, in the order of the variants.
const DTYPES: [(Dtype, &str, usize); 5] = [
    (Dtype::F32, "float32", 4),
    (Dtype::F16, "float16", 2),
    (Dtype::Bf16, "bfloat16", 2),
    (Dtype::E4m3, "fp8_e4m3", 1),
    (Dtype::E5m2, "fp8_e5m2", 1),
];

pub(super) async fn embeddings(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
    body: BodyUpload,
) -> Result<Response, ApiError> {
    let fields = Fields::with_tokens(body, TokenField::Input).await?;
    let model = &crate::model::of(&state, &fields).await?;
    let format = Format::read(&fields, model)?;
    let _admitted = state.admit()?;
    let work = common_work(&fields, caller, model)?;
    let inputs = pooling::inputs::read(fields, model, &work).await?;
    let Pooled { vectors, summary } = pooling::compute(&state, model, work, inputs, 0).await?;
    let count = vectors.iter().len();
    let encoding = format.encoding;
    let metadata = format.metadata(count, &summary)?;
    let bytes = count * (64 + format.dimensions * if let VectorEncoding::Numbers = encoding { 13 } else { 6 });
    let mut response = summary.respond(bytes, move |summary, sink| format.write(vectors, summary, sink))?;
    if let VectorEncoding::Bytes(..) = encoding {
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        response.headers_mut().extend(metadata.map(|it| (header::HeaderName::from_static("metadata"), it)));
    }
    Ok(response)
}

/// The nearest number of those that are the high byte of an f16, with ties to even.
fn e5m2(x: f32) -> u8 {
    let below = (f16::from_f32(x).to_bits() >> 8) as u8;
    let rank = |byte: &u8| ((f16::from_bits(u16::from(*byte) << 8).to_f32() - x).abs().to_bits(), byte % 2);
    std::cmp::min_by_key(below, below.wrapping_add(1), rank)
}

impl Packing {
    fn read(fields: &Fields) -> Result<Self, ApiError> {
        let given = fields.string("embed_dtype")?.unwrap_or("float32");
        let Some((dtype, ..)) = DTYPES.into_iter().find(|(_, name, _)| *name == given) else {
            return Err(ApiError::unsupported("embed_dtype", &format!("it is none of {:?}", DTYPES.map(|it| it.1))));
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
            Dtype::E4m3 => vector.iter().map(|x| e4m3::from_f32(*x)).collect(),
            Dtype::E5m2 => vector.iter().map(|x| e5m2(*x)).collect(),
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
        let encoding = match fields.string("encoding_format")? {
            None | Some("float") => VectorEncoding::Numbers,
            Some("base64") => VectorEncoding::Base64(Packing::read(fields)?),
            Some(name @ ("bytes" | "bytes_only")) => VectorEncoding::Bytes(Packing::read(fields)?, name == "bytes"),
            Some(other) => {
                let message = format!("`encoding_format` must be float, base64, bytes or bytes_only, not \"{other}\"");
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
        Ok(Self { id, dimensions, normalizes, encoding })
    }

    /// vLLM's header for `count` vectors in the encoding `bytes`.
    fn metadata(&self, count: usize, summary: &Summary) -> Result<Option<HeaderValue>, ApiError> {
        let VectorEncoding::Bytes(Packing { dtype, is_big_endian }, true) = self.encoding else { return Ok(None) };
        let (_, name, size) = DTYPES[dtype as usize];
        let endianness = if is_big_endian { "big" } else { "little" };
        let item = |index: usize| {
            let [start, end] = [index, index + 1].map(|at| at * size * self.dimensions);
            let shape = [self.dimensions];
            json!({"index": index, "embed_dtype": name, "endianness": endianness, "start": start, "end": end, "shape": shape})
        };
        let mut metadata = json!(summary);
        metadata["id"] = json!(self.id);
        metadata["created"] = unix_time().into();
        metadata["data"] = (0..count).map(item).collect();
        let value = metadata.to_string().try_into();
        value.map(Some).map_err(|_| ApiError::field("request_id", "`request_id` cannot be part of a header"))
    }

    fn write(self, mut vectors: Vectors, summary: &Summary, sink: &mut ReplySink) -> io::Result<()> {
        for vector in vectors.iter_mut().filter(|_| self.normalizes).map(|vector| &mut vector[..self.dimensions]) {
            let scale = pooling::norm(vector).recip();
            vector.iter_mut().for_each(|x| *x = (f64::from(*x) * scale) as f32);
        }
        if let VectorEncoding::Bytes(packing, _) = self.encoding {
            return vectors.iter().try_for_each(|vector| sink.write_all(&packing.bytes(&vector[..self.dimensions])));
        }
        let entry = |(index, vector)| {
            let embedding = match self.encoding {
                VectorEncoding::Base64(packing) => Embedding::Base64(STANDARD.encode(packing.bytes(vector))),
                _ => Embedding::Numbers(vector),
            };
            Entry { object: "embedding", index, embedding }
        };
        let data = LazyArray(|| vectors.iter().map(|vector| &vector[..self.dimensions]).enumerate().map(entry));
        sink.object(&List { id: self.id.as_deref(), object: "list", data, summary }, None)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn e5m2_rounds_to_the_nearest_even() {
        assert_eq!([0.0, 1.0, 1.125, 1.125_01, 1.375, -0.499_99].map(super::e5m2), [0, 0x3c, 0x3c, 0x3d, 0x3e, 0xb8]);
    }
}

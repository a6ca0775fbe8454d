//! `/v1/score`, `/v1/rerank` and `/classify`, in vLLM's formats. That of reranking is also Cohere's and Jina's.

use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::http::HeaderMap;
use axum::response::Response;
use distkv_model::load::Activation;
use distkv_node::keys::Caller;
use distkv_node::model::Model;
use distkv_node::node::unix_time;
use serde::Serialize;
use serde_json::Value;

use super::access_log::REQUEST_ID;
use super::body::TokenField;
use super::error::ApiError;
use super::fields::{Fields, type_error};
use super::pooling::tokens::{InputSource, Tokenizing};
use super::pooling::{self, Pooled, Summary, Vectors};
use super::reply::LazyArray;
use super::request::common_work;
use super::upload::BodyUpload;
use crate::model::ModelKind;
use crate::offload::aside;
use crate::state::ServerState;

/// The fields in which `/v1/score` takes its queries and its documents.
const PAIR_FIELDS: [[&str; 2]; 4] =
    [["queries", "documents"], ["queries", "items"], ["data_1", "data_2"], ["text_1", "text_2"]];

/// About the size of an entry of a response, without its text or its probabilities.
const ENTRY_BYTES: usize = 80;

#[derive(Serialize)]
struct List<'a, D> {
    id: String,
    object: &'static str,
    created: u64,
    data: D,
    #[serde(flatten)]
    summary: &'a Summary,
}

impl<'a, D> List<'a, D> {
    fn new(id: String, data: D, summary: &'a Summary) -> Self {
        Self { id, object: "list", created: unix_time(), data, summary }
    }
}

#[derive(Serialize)]
struct Score {
    index: usize,
    object: &'static str,
    score: f64,
}

#[derive(Serialize)]
struct Ranking<'a, R> {
    id: String,
    results: R,
    #[serde(flatten)]
    summary: &'a Summary,
}

#[derive(Serialize)]
struct Ranked<'a> {
    index: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    document: Option<Document<'a>>,
    relevance_score: f64,
}

#[derive(Serialize)]
struct Document<'a> {
    text: &'a str,
}

#[derive(Serialize)]
struct Class<'a, P> {
    index: usize,
    label: Option<&'a String>,
    probs: P,
    num_classes: usize,
}

pub(super) async fn score(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    body: BodyUpload,
) -> Result<Response, ApiError> {
    let fields = Fields::from_body(body).await?;
    let model = &crate::model::of(&state, &fields).await?;
    model.scorer()?;
    let given = |names: &[&str; 2]| names.iter().filter(|name| fields.get(name).is_some()).count();
    let names = PAIR_FIELDS.into_iter().rev().max_by_key(given).unwrap_or(PAIR_FIELDS[0]);
    let id = response_id("score", &headers, &fields)?;
    let pairs = fields.aside(|| Pairs::read(&fields, names))?;
    let (scores, summary) = pairs.score(&state, caller, model, fields, 0).await?;
    summary.respond(ENTRY_BYTES * scores.len(), move |summary, sink| {
        let entry = |(index, score): (usize, &f32)| Score { index, object: "score", score: (*score).into() };
        sink.object(&List::new(id, LazyArray(|| scores.iter().enumerate().map(entry)), summary), None)
    })
}

pub(super) async fn rerank(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    body: BodyUpload,
) -> Result<Response, ApiError> {
    let fields = Fields::from_body(body).await?;
    let model = &crate::model::of(&state, &fields).await?;
    model.scorer()?;
    // Unlike the queries of /v1/score, it cannot be an array.
    fields.string("query")?;
    let id = response_id("score", &headers, &fields)?;
    let pairs = fields.aside(|| Pairs::read(&fields, ["query", "documents"]))?;
    let top_n = fields.count("top_n")?.filter(|count| *count > 0).unwrap_or(usize::MAX);
    let documents = fields.bool("return_documents")?.unwrap_or(true).then(|| pairs.documents.clone());
    let kept_bytes = documents.iter().flatten().map(|text| text.len()).sum();
    let (scores, summary) = pairs.score(&state, caller, model, fields, kept_bytes).await?;
    summary.respond(kept_bytes + ENTRY_BYTES * scores.len(), move |summary, sink| {
        let mut ranked = Vec::from_iter(scores.into_iter().enumerate());
        ranked.sort_by(|a, b| b.1.total_cmp(&a.1));
        let result = |&(index, score): &(usize, f32)| {
            let document = documents.as_ref().map(|texts| Document { text: &texts[index] });
            Ranked { index, document, relevance_score: score.into() }
        };
        sink.object(&Ranking { id, results: LazyArray(|| ranked.iter().take(top_n).map(result)), summary }, None)
    })
}

pub(super) async fn classify(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    body: BodyUpload,
) -> Result<Response, ApiError> {
    let fields = Fields::with_tokens(body, TokenField::Input).await?;
    let model = &crate::model::of(&state, &fields).await?;
    let labels = model.classifier()?.labels.clone();
    let head = Head::read(&fields, model)?;
    let _admitted = state.admit()?;
    let id = response_id("classify", &headers, &fields)?;
    let work = common_work(&fields, caller, model)?;
    let inputs = pooling::inputs::read(fields, model, &work).await?;
    let Pooled { mut vectors, summary } = pooling::compute(&state, model, work, inputs, 0).await?;
    let bytes = ENTRY_BYTES * vectors.iter().len() + 5 * vectors.bytes();
    summary.respond(bytes, move |summary, sink| {
        vectors.iter_mut().for_each(|logits| head.apply(logits));
        let data = LazyArray(|| {
            vectors.iter().enumerate().map(|(index, probs)| {
                let best = (0..probs.len()).rev().max_by(|a, b| probs[*a].total_cmp(&probs[*b]));
                let label = best.and_then(|best| labels.get(best));
                let num_classes = probs.len();
                Class { index, label, probs: LazyArray(move || probs.iter().map(|it| f64::from(*it))), num_classes }
            })
        });
        sink.object(&List::new(id, data, summary), None)
    })
}

fn response_id(prefix: &str, headers: &HeaderMap, fields: &Fields) -> Result<String, ApiError> {
    let header = headers.get(REQUEST_ID).and_then(|value| value.to_str().ok());
    Ok(match fields.string("request_id")?.or(header) {
        Some(given) => format!("{prefix}-{given}"),
        None => format!("{prefix}-{:016x}", rand::random::<u64>()),
    })
}

/// Turns a classifier's logits into its output.
#[derive(Clone, Copy)]
struct Head {
    mean: f32,
    sigma: f32,
    activation: Activation,
}

impl Head {
    fn read(fields: &Fields, model: &Model) -> Result<Self, ApiError> {
        let pooler = &model.pooler;
        let is_activated = pooling::use_activation(fields, model)?.unwrap_or(true);
        let activation = if is_activated { pooler.activation } else { Activation::Identity };
        Ok(Self { mean: pooler.logit_mean.unwrap_or(0.0), sigma: pooler.logit_sigma.unwrap_or(1.0), activation })
    }

    fn apply(self, logits: &mut [f32]) {
        logits.iter_mut().for_each(|logit| *logit = (*logit - self.mean) / self.sigma);
        self.activation.apply(logits);
    }
}

/// One query for all documents, or one for each.
struct Pairs {
    queries: Vec<Arc<str>>,
    documents: Vec<Arc<str>>,
    /// The field of the documents.
    field: &'static str,
}

impl Pairs {
    fn read(fields: &Fields, [first, field]: [&'static str; 2]) -> Result<Self, ApiError> {
        let queries = texts(fields, first)?;
        let documents = texts(fields, field)?;
        if queries.len() > 1 && queries.len() != documents.len() {
            let queries = queries.len();
            let documents = documents.len();
            let message = format!("`{first}` must have one text, or {documents} as `{field}` has, not {queries}");
            return Err(ApiError::field(first, message));
        }
        Ok(Self { queries, documents, field })
    }

    /// Returns a score for each document. The caller keeps `kept_bytes` of the request for its response.
    async fn score(
        self,
        state: &Arc<ServerState>,
        caller: Caller,
        model: &Arc<Model>,
        mut fields: Fields,
        kept_bytes: usize,
    ) -> Result<(Vec<f32>, Summary), ApiError> {
        let Self { queries, documents, field } = self;
        let config = model.scorer()?;
        let _admitted = state.admit()?;
        // Each pair has a copy of the query.
        if let ([query], Some(_)) = (&queries[..], &config.classifier) {
            fields.include(query.len() * (documents.len() - 1), 0).await?;
        }
        let work = common_work(&fields, caller, model)?;
        let head = Head::read(&fields, model)?;
        let mut tokenizing = Tokenizing::read(&fields, field, model, &work)?;
        tokenizing.read_template(&fields)?;
        let limit =
            |field| Ok::<_, ApiError>(fields.count(field)?.filter(|tokens| (1..model.max_len).contains(tokens)));
        let query_limit = limit("max_tokens_per_query")?;
        let document_limit = limit("max_tokens_per_doc")?;
        drop(fields);
        let query_count = queries.len();
        let queries = queries.into_iter().map(|text| (text, query_limit));
        let documents = documents.into_iter().map(|text| (text, document_limit));
        let sources = match config.classifier {
            Some(_) => queries.cycle().zip(documents).map(|pair| InputSource::Pair(pair.into())).collect(),
            None => queries.chain(documents).map(|(text, limit)| InputSource::Text(text.to_string(), limit)).collect(),
        };
        let inputs = tokenizing.inputs(sources).await?;
        let Pooled { mut vectors, summary } = pooling::compute(state, model, work, inputs, kept_bytes).await?;
        if config.classifier.is_none() {
            return Ok((aside(vectors.bytes(), || cosines(&vectors, query_count, config.dimensions)), summary));
        }
        vectors.iter_mut().for_each(|logits| head.apply(logits));
        Ok((vectors.iter_mut().map(|score| score[0]).collect(), summary))
    }
}

/// The similarity of each document to its query. The first `queries` vectors are those of the queries.
fn cosines(vectors: &Vectors, queries: usize, dimensions: Option<usize>) -> Vec<f32> {
    let vectors = Vec::from_iter(vectors.iter().map(|it| &it[..dimensions.unwrap_or(usize::MAX).min(it.len())]));
    let cosine = |(a, b): (&&[f32], &&[f32])| {
        let dot: f64 = a.iter().zip(*b).map(|(a, b)| f64::from(*a) * f64::from(*b)).sum();
        (dot / pooling::norm(a) / pooling::norm(b)) as f32
    };
    vectors[..queries].iter().cycle().zip(&vectors[queries..]).map(cosine).collect()
}

/// Reads a text, or an array of them. As in Cohere's and Jina's APIs, a text may be an object with `text`.
fn texts(fields: &Fields, field: &str) -> Result<Vec<Arc<str>>, ApiError> {
    let given = fields.get(field).ok_or_else(|| ApiError::field(field, format!("`{field}` is required")))?;
    let values = given.as_array().map_or(std::slice::from_ref(given), Vec::as_slice);
    if values.is_empty() {
        return Err(ApiError::field(field, format!("`{field}` is an empty array")));
    }
    pooling::check_count(field, values.len())?;
    let text = |value: &Value| match value.as_str().or_else(|| value.get("text")?.as_str()) {
        Some(text) => Ok(text.into()),
        None if value.get("content").is_some() => Err(ApiError::unsupported(field, "only texts can be scored")),
        None => Err(type_error(field, "a string or an array of strings", value)),
    };
    values.iter().map(text).collect()
}

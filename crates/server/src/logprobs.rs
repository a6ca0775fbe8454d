//! The logprobs of output tokens, as chat completions and the Responses API list them.

use std::sync::Arc;

use distkv_node::TextModel;
use distkv_node::model::Model;
use serde::{Serialize, Serializer};

use super::generation::OutputToken;
use super::reply::LazyArray;
use super::request::{GenerationOptions, logprob_json, top_logprobs};
use super::token_names::TokenNames;

#[derive(Clone)]
pub(super) struct LogprobWriter {
    pub text: Arc<dyn TextModel>,
    /// The number of top logprobs.
    count: u32,
    names: TokenNames,
}

#[derive(Serialize)]
struct Logprob<T> {
    /// It may be lossy, because `bytes` is exact.
    token: String,
    logprob: f64,
    bytes: Vec<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    top_logprobs: Option<T>,
}

impl LogprobWriter {
    /// `None` if the request asks for no logprobs.
    pub fn new(model: &Model, options: &GenerationOptions) -> Option<Self> {
        Some(Self { text: model.text.clone(), count: options.sampling.logprobs?, names: options.token_names })
    }

    fn logprob<T>(&self, id: u32, logprob: f32, top_logprobs: Option<T>) -> Logprob<T> {
        let bytes = self.text.token_bytes(id);
        let token = match self.names {
            TokenNames::Ids => self.names.name(&*self.text, id),
            TokenNames::Text => String::from_utf8_lossy(&bytes).into_owned(),
        };
        Logprob { token, logprob: logprob_json(logprob), bytes, top_logprobs }
    }
}

/// A JSON array that is built while it is written. It is empty without a `writer`.
#[derive(Clone, Copy)]
pub(super) struct LogprobList<'a> {
    pub writer: Option<&'a LogprobWriter>,
    pub tokens: &'a [OutputToken],
}

impl Serialize for LogprobList<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Some(writer) = self.writer else { return serializer.collect_seq([(); 0]) };
        serializer.collect_seq(self.tokens.iter().map(|OutputToken { id, logprobs, .. }| {
            let alternative = |(id, logprob)| writer.logprob(id, logprob, None::<()>);
            let top = move || top_logprobs(*id, logprobs, writer.count, false).map(alternative);
            writer.logprob(*id, logprobs.sampled, Some(LazyArray(top)))
        }))
    }
}

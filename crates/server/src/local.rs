//! The request path for a command that runs a model in its own process. It takes the body of a completion or a chat, and
//! yields the text as the model writes it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use distkv_node::Node;
use distkv_node::keys::Caller;
use serde_json::Value;

use crate::chat::{self, ChatRequest};
use crate::error::ApiError;
use crate::fields::Fields;
use crate::generation::ChoiceEvent;
use crate::request::GenerationOptions;
use crate::{ServerState, completions, model};

/// Clones are handles to the same node.
#[derive(Clone)]
pub struct LocalApi(Arc<ServerState>);

pub struct LocalReply {
    pub prompt_tokens: usize,
    pub tokens: Vec<u32>,
    /// As in OpenAI's API.
    pub finish_reason: &'static str,
    /// From the submission to the first token, and to the end.
    pub ttft: Duration,
    pub total: Duration,
}

impl LocalApi {
    /// Starts the node's tasks on the current runtime.
    pub fn start(node: Node) -> Self {
        let state = Arc::new(ServerState::new(node));
        state.start();
        Self(state)
    }

    /// Gives `print` each piece of the text. A `max_tokens` beyond the context is lowered. Dropping the future cancels it.
    pub async fn complete(
        &self,
        body: Value,
        mut print: impl FnMut(String) -> anyhow::Result<()>,
    ) -> anyhow::Result<LocalReply> {
        let state = &self.0;
        let failed = |error: ApiError| anyhow!(error.message);
        let fields = Fields::from(serde_json::from_value::<serde_json::Map<_, _>>(body)?);
        let model = model::generating(state, &fields).await.map_err(failed)?;
        let prepare = async {
            if fields.has("messages") {
                let mut request = ChatRequest::read(&fields, Caller::EXEMPT, &model)?;
                request.options.max_tokens = request.options.max_tokens.clamped();
                return Ok(chat::prepare(state, Caller::EXEMPT, &model, request).await?.0);
            }
            let mut options = GenerationOptions::read(&fields, Caller::EXEMPT, &model)?;
            options.max_tokens = options.max_tokens.clamped();
            Ok(completions::prepare(fields, options, &model).await?.0)
        };
        let mut job = prepare.await.map_err(failed)?;
        // No parser takes them out again.
        job.options.stop.marker_tokens.clear();
        let started = Instant::now();
        let mut generation = job.start(state, &model).await.map_err(failed)?;
        loop {
            match generation.next().await {
                ChoiceEvent::Started { .. } => {}
                ChoiceEvent::Text { text, .. } => print(text)?,
                ChoiceEvent::Failed(error) => return Err(failed(error).context("generation failed")),
                ChoiceEvent::Finished(finish, last) => {
                    print(last.text)?;
                    let total = started.elapsed();
                    let tokens = generation.new_tokens;
                    let ttft = generation.timings.first().map_or(total, |first| first - started);
                    let prompt_tokens = generation.prompt_tokens;
                    return Ok(LocalReply { prompt_tokens, tokens, finish_reason: finish.reason, ttft, total });
                }
            }
        }
    }
}

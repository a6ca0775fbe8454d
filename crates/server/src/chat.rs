//! `/v1/chat/completions`.

mod response;

use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::response::Response;
use distkv_node::keys::Caller;
use distkv_node::model::Model;
use distkv_text::parser::ParserConfig;
use response::ChatFormatter;
pub(super) use response::call_id;

use super::arrival::RequestArrival;
use super::conversation::{Conversation, RenderedChat};
use super::error::ApiError;
use super::fields::Fields;
use super::formatter::ResponseFormatter;
use super::job::PreparedRequest;
use super::length::MaxTokens;
use super::request::GenerationOptions;
use super::state::ServerState;
use super::unsupported;
use super::upload::BodyUpload;
use crate::offload::for_client;

/// A request for the next message of a conversation, in any of the APIs.
pub(super) struct ChatRequest {
    pub options: GenerationOptions,
    pub conversation: Conversation,
}

impl ChatRequest {
    /// Reads the fields of chat completions.
    pub(super) fn read(fields: &Fields, caller: Caller, model: &Model) -> Result<Self, ApiError> {
        let mut options = GenerationOptions::read(fields, caller, model)?;
        unsupported::reject(fields, unsupported::CHAT)?;
        options.set_logprobs(logprobs(fields)?)?;
        Ok(Self { options, conversation: Conversation::read(fields, &*model.text, model.policy)? })
    }
}

pub(super) async fn chat_completions(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
    body: BodyUpload,
) -> Result<Response, ApiError> {
    let arrival = RequestArrival::now();
    let origin = arrival.origin;
    let fields = Fields::from_body(body).await?;
    let model = crate::model::generating(&state, &fields).await?;
    let include_reasoning = fields.bool("include_reasoning")?.unwrap_or(true);
    let request = fields.aside(|| ChatRequest::read(&fields, caller, &model))?;
    drop(fields);
    run(state, caller, model, request, arrival, |model, options, parser_config| {
        Box::new(ChatFormatter::new(origin, model, options, parser_config, include_reasoning))
    })
    .await
}

/// Runs a chat request; `formatter` creates the endpoint's response formatter.
pub(super) async fn run(
    state: Arc<ServerState>,
    caller: Caller,
    model: Arc<Model>,
    request: ChatRequest,
    arrival: RequestArrival,
    formatter: impl FnOnce(&Model, &GenerationOptions, &ParserConfig) -> Box<dyn ResponseFormatter>,
) -> Result<Response, ApiError> {
    let admitted = state.admit()?;
    let (mut job, parser_config) = prepare(&state, caller, &model, request).await?;
    let mut formatter = formatter(&model, &job.options, &parser_config);
    if formatter.details().is_none() {
        job.options.details.reject()?;
        job.options.details.routing = None;
    }
    job.run(&state, &model, (arrival, admitted), formatter).await
}

/// Renders and tokenizes the prompt, and compiles its grammar.
pub(super) async fn prepare(
    state: &Arc<ServerState>,
    caller: Caller,
    model: &Arc<Model>,
    request: ChatRequest,
) -> Result<(PreparedRequest, ParserConfig), ApiError> {
    let ChatRequest { mut options, mut conversation } = request;
    if matches!(options.max_tokens, MaxTokens::Tokens(0) | MaxTokens::AtMost(0)) {
        let field = options.max_tokens_field;
        return Err(ApiError::field(field, format!("`{field}` must be at least 1")));
    }
    options.details.routing.take_if(|_| options.stream);
    let field = conversation.field;
    let reservation = conversation.reservation.clone();
    conversation.load_images(state, caller, model, options.salt).await?;
    let served = model.clone();
    let (mut options, rendered) = for_client(move |checkpoint| {
        let purpose = options.purpose(&served, checkpoint);
        let rendered = conversation.prepare(&mut options, &*served.text, purpose)?;
        Ok::<_, ApiError>((options, rendered))
    })
    .await?;
    let RenderedChat { prompt, images, parser_config, tools } = rendered;
    options.compile(&parser_config, &tools, model).await?;
    let max_tokens = options.resolve_max_tokens(prompt.len(), field, None, model)?;
    Ok((
        PreparedRequest { options, prompts: vec![(prompt, max_tokens)], images, scores_echo: false, reservation },
        parser_config,
    ))
}

fn logprobs(fields: &Fields) -> Result<Option<u32>, ApiError> {
    let wanted = fields.bool("logprobs")?.unwrap_or(false);
    match fields.count("top_logprobs")? {
        Some(count) if !wanted && count > 0 => {
            Err(ApiError::field("top_logprobs", "`top_logprobs` needs `logprobs` to be true"))
        }
        Some(count) if wanted => Ok(Some(u32::try_from(count).unwrap_or(u32::MAX))),
        _ => Ok(wanted.then_some(0)),
    }
}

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
use super::conversation::Conversation;
use super::conversation::images::Attachments;
use super::error::ApiError;
use super::fields::Fields;
use super::formatter::ResponseFormatter;
use super::job::PreparedRequest;
use super::length::MaxTokens;
use super::request::GenerationOptions;
use super::state::ServerState;
use super::token_names::TokenNames;
use super::tools::ToolExtensions;
use super::upload::BodyUpload;
use crate::offload::for_client;

/// Pairs of a chat field and its name in the client's API, for error messages.
pub(super) type FieldNames = Vec<(String, String)>;

/// A chat completion request, or the translation of a request to another API.
pub(super) struct ChatRequest {
    pub fields: Fields,
    pub names: FieldNames,
    pub tools: ToolExtensions,
    pub images: Attachments,
    /// A `max_tokens` beyond the context window is lowered instead of refused.
    pub clamps_max_tokens: bool,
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
    let names = TokenNames::read(&fields)?;
    let include_reasoning = fields.bool("include_reasoning")?.unwrap_or(true);
    let request = ChatRequest {
        fields,
        names: Vec::new(),
        tools: ToolExtensions::default(),
        images: Attachments::new(model.text.images().is_some()),
        clamps_max_tokens: false,
    };
    run(state, caller, model, request, arrival, |model, options, parser_config| {
        Box::new(ChatFormatter::new(origin, model, options, parser_config, names, include_reasoning))
    })
    .await
}

/// Runs a chat request; `formatter` creates the endpoint's response formatter.
pub(super) async fn run(
    state: Arc<ServerState>,
    caller: Caller,
    model: Arc<Model>,
    mut request: ChatRequest,
    arrival: RequestArrival,
    formatter: impl FnOnce(&Model, &GenerationOptions, &ParserConfig) -> Box<dyn ResponseFormatter>,
) -> Result<Response, ApiError> {
    let names = std::mem::take(&mut request.names);
    let generate = async {
        let admitted = state.admit()?;
        let (mut job, parser_config) = prepare(&state, caller, &model, request).await?;
        let mut formatter = formatter(&model, &job.options, &parser_config);
        if formatter.details().is_none() {
            job.options.details.reject()?;
            job.options.details.routing = None;
        }
        job.run(&state, &model, (arrival, admitted), formatter).await
    };
    generate.await.map_err(|error| error.rename_fields(&names))
}

/// Renders and tokenizes the prompt. The errors name chat fields.
pub(super) async fn prepare(
    state: &Arc<ServerState>,
    caller: Caller,
    model: &Arc<Model>,
    request: ChatRequest,
) -> Result<(PreparedRequest, ParserConfig), ApiError> {
    let fields = &request.fields;
    let mut options = fields.aside(|| GenerationOptions::read(fields, caller, model))?;
    if options.max_tokens == MaxTokens::Tokens(0) {
        let field = options.max_tokens_field;
        return Err(ApiError::field(field, format!("`{field}` must be at least 1")));
    }
    if request.clamps_max_tokens {
        options.max_tokens = options.max_tokens.clamped();
    }
    if fields.bool("echo")?.unwrap_or(false) {
        return Err(ApiError::unsupported("echo", "it is only implemented for /v1/completions"));
    }
    options.set_logprobs(logprobs(fields)?)?;
    options.details.routing.take_if(|_| options.stream);
    let translate = || Conversation::translated(fields, &*model.text, model.policy, &request.tools, request.images);
    let (mut conversation, reservation) = (fields.aside(translate)?, fields.reservation());
    drop(request.fields);
    conversation.load_images(state, caller, model, options.salt).await?;
    let (served, must_call) = (model.clone(), conversation.must_call());
    let (mut options, prompt, images, parser_config) = for_client(move |checkpoint| {
        let purpose = options.purpose(&served, checkpoint);
        conversation.prepare(options, &*served.text, purpose)
    })
    .await?;
    options.compile(&parser_config, must_call, model).await?;
    let max_tokens = options.resolve_max_tokens(prompt.len(), "messages", None, model)?;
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

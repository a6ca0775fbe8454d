//! A request to the Responses API.

use distkv_node::keys::Caller;
use distkv_node::model::Model;
use serde_json::Value;

use super::input::ItemReader;
use super::tools::{ToolReader, Toolbox, chosen_name};
use crate::chat::ChatRequest;
use crate::constraint::{self, StructuredOutput};
use crate::conversation::{Conversation, GivenChat, ReasoningRequest};
use crate::error::ApiError;
use crate::fields::{Fields, type_error};
use crate::request::{GenerationOptions, OwnFields};
use crate::tools::{ToolChoice, Tools};
use crate::unsupported;

const OWN_FIELDS: OwnFields = OwnFields { max_tokens: "max_output_tokens", stop: "stop" };

/// The fields that this API does not share with the others, apart from those for stored responses.
pub(super) struct ResponsesRequest<'a> {
    /// The system prompt. A later response does not inherit it.
    instructions: Option<&'a str>,
    tools: &'a [Value],
    tool_choice: ToolChoice,
    parallel_tool_calls: bool,
    /// `text.format`, unless that is plain text.
    format: Option<StructuredOutput>,
    /// `reasoning.effort`.
    effort: Option<&'a str>,
    /// The number of top logprobs, if the response is to have logprobs.
    logprobs: Option<u32>,
    /// For the fields of sampling and of chat templates.
    common: &'a Fields,
}

impl<'a> ResponsesRequest<'a> {
    pub(super) fn read(fields: &'a Fields) -> Result<Self, ApiError> {
        unsupported::reject(fields, unsupported::SINGLE_CHOICE)?;
        unsupported::reject(fields, unsupported::RESPONSES)?;
        let includes = fields.array("include")?.into_iter().flatten();
        let includes_logprobs = includes.into_iter().any(|part| part == "message.output_text.logprobs");
        let top_logprobs = fields.count("top_logprobs")?.map_or(0, |count| u32::try_from(count).unwrap_or(u32::MAX));
        Ok(Self {
            instructions: fields.string("instructions")?,
            tools: fields.array("tools")?.map(Vec::as_slice).unwrap_or_default(),
            tool_choice: ToolChoice::read(fields, chosen_name)?,
            parallel_tool_calls: fields.bool("parallel_tool_calls")?.unwrap_or(true),
            format: fields.nested("text", "format")?.map(text_format).transpose()?.flatten(),
            effort: fields.nested_string("reasoning", "effort")?,
            logprobs: (includes_logprobs || top_logprobs > 0).then_some(top_logprobs),
            common: fields,
        })
    }

    /// `history` holds the previous responses' items, and `input` holds this request's items.
    pub(super) fn into_chat(
        self,
        history: &[Value],
        input: &[Value],
        caller: Caller,
        model: &Model,
    ) -> Result<(ChatRequest, Toolbox), ApiError> {
        let mut options = GenerationOptions::read_with(self.common, OWN_FIELDS, caller, model)?;
        options.max_tokens = options.max_tokens.clamped();
        options.constrain(self.format)?;
        options.set_logprobs(self.logprobs).map_err(|error| ApiError::field("top_logprobs", error.message))?;

        let mut reader = ItemReader::new(self.instructions, ToolReader::new(self.tools)?);
        for item in history {
            reader.push("previous_response_id", item, false)?;
        }
        for (index, item) in input.iter().enumerate() {
            reader.push(&format!("input[{index}]"), item, index + 1 == input.len())?;
        }
        let ItemReader { messages, tools: ToolReader { offer, toolbox, .. } } = reader;
        // As in vLLM, the model continues a last message of its own that is unfinished.
        let is_unfinished = |item: &Value| item["status"] == "in_progress" || item["status"] == "incomplete";
        let input = GivenChat {
            tools: Tools::new(offer, &self.tool_choice, self.parallel_tool_calls, model.policy.is_for_training)?,
            is_continued: input.last().is_some_and(|item| item["role"] == "assistant" && is_unfinished(item)),
            reasoning: ReasoningRequest { effort: self.effort, is_enabled: None },
            ..GivenChat::new("input", messages, &*model.text)
        };
        let conversation = Conversation::new(input, self.common, &*model.text)?;
        Ok((ChatRequest { options, conversation }, toolbox))
    }
}

fn text_format(format: &Value) -> Result<Option<StructuredOutput>, ApiError> {
    const FIELD: &str = "text.format";
    match (format, &format["schema"]) {
        (_, schema @ Value::Object(_)) if format["type"] == "json_schema" => {
            Ok(Some(StructuredOutput::json(FIELD, schema.clone()).with_schema_in(".schema")))
        }
        (_, other) if format["type"] == "json_schema" => Err(type_error("text.format.schema", "a JSON schema", other)),
        (Value::Object(format), _) => constraint::response_format(FIELD, format),
        (other, _) => Err(type_error(FIELD, "an object", other)),
    }
}

//! The request's settings as a response repeats them. The Open Responses specification requires each, if only as null.

use distkv_model::sampler::SamplingParams;
use serde::Serialize;
use serde_json::{Value, json};

use crate::fields::Fields;

#[derive(Serialize)]
pub(super) struct RequestEcho {
    instructions: Value,
    previous_response_id: Value,
    tools: Vec<Value>,
    tool_choice: Value,
    parallel_tool_calls: Value,
    max_tool_calls: Value,
    max_output_tokens: Value,
    text: Value,
    reasoning: Value,
    truncation: Value,
    temperature: f32,
    top_p: f32,
    presence_penalty: f32,
    frequency_penalty: f32,
    top_logprobs: u32,
    metadata: Value,
    safety_identifier: Value,
    prompt_cache_key: Value,
    background: bool,
    store: bool,
    /// The size of the request, of which the formatter keeps these fields and the input.
    #[serde(skip)]
    pub bytes: usize,
}

impl RequestEcho {
    /// The `fields` have been read, and `sampling` has the model's defaults for those that are absent.
    pub(super) fn new(fields: &Fields, sampling: &SamplingParams, is_stored: bool) -> Self {
        let given = |name: &str| fields.get(name).cloned().unwrap_or_default();
        let given_or = |name: &str, default: Value| fields.get(name).cloned().unwrap_or(default);
        let tools = fields.get("tools").and_then(Value::as_array).into_iter().flatten();
        let mut text = filled(given_or("text", json!({})), json!({"format": {"type": "text"}}));
        let of_schema = json!({"name": "response", "description": null, "strict": false});
        text["format"] = filled_if(text["format"].take(), "json_schema", of_schema);
        let of_function = || json!({"description": null, "parameters": null, "strict": false});
        Self {
            instructions: given("instructions"),
            previous_response_id: given("previous_response_id"),
            tools: tools.map(|tool| filled_if(tool.clone(), "function", of_function())).collect(),
            tool_choice: filled_if(given_or("tool_choice", "auto".into()), "allowed_tools", json!({"mode": "auto"})),
            parallel_tool_calls: given_or("parallel_tool_calls", true.into()),
            max_tool_calls: given("max_tool_calls"),
            max_output_tokens: given("max_output_tokens"),
            text,
            reasoning: filled(given_or("reasoning", json!({})), json!({"effort": null, "summary": null})),
            truncation: given_or("truncation", "disabled".into()),
            temperature: sampling.temperature,
            top_p: sampling.top_p,
            presence_penalty: sampling.presence_penalty,
            frequency_penalty: sampling.frequency_penalty,
            top_logprobs: sampling.logprobs.unwrap_or(0),
            metadata: given_or("metadata", json!({})),
            safety_identifier: given("safety_identifier"),
            prompt_cache_key: given("prompt_cache_key"),
            background: false,
            store: is_stored,
            bytes: fields.body_bytes(),
        }
    }
}

/// The object `given`, with the `defaults` for the fields that it lacks.
fn filled(mut given: Value, defaults: Value) -> Value {
    let Value::Object(defaults) = defaults else { unreachable!("the defaults are an object") };
    for (name, default) in defaults {
        if given[&name].is_null() {
            given[&name] = default;
        }
    }
    given
}

/// The same, if `given` has the type `kind`.
fn filled_if(given: Value, kind: &str, defaults: Value) -> Value {
    if given["type"] == kind { filled(given, defaults) } else { given }
}

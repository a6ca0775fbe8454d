//! The request fields that OpenAI, vLLM, SGLang or llama-server would act on, and that DistKV does not implement. Each gets a 400,
//! unless its value turns the feature off.

use serde_json::Value;

use super::error::ApiError;
use super::fields::Fields;

/// Fields that are rejected for the same reason.
pub(super) struct Unsupported {
    names: &'static [&'static str],
    is_off: fn(&Value) -> bool,
    /// Follows "because".
    reason: &'static str,
}

const fn unless(is_off: fn(&Value) -> bool, names: &'static [&'static str], reason: &'static str) -> Unsupported {
    Unsupported { names, is_off, reason }
}

const NOT_IMPLEMENTED: &str = "it is not implemented";
const SAMPLER: &str = "the sampler implements only temperature, top_k, top_p, min_p and penalties, in a fixed order";
const BEAM_SEARCH: &str = "beam search is not implemented";
const TEXT_ONLY: &str = "only text output is supported";
const RAW_OUTPUT: &str = "the output is parsed as the chat template implies; use raw_output for the plain text";

/// For all routes that generate.
pub(super) const GENERATION: &[Unsupported] = &[
    unless(
        is_empty,
        &["dry_multiplier", "dynatemp_range", "mirostat", "samplers", "top_a", "xtc_probability"],
        SAMPLER,
    ),
    unless(|it| it.as_f64().is_some_and(|x| x >= 1.0), &["tfs_z", "typical_p"], SAMPLER),
    unless(is_at_most_zero, &["top_n_sigma"], SAMPLER),
    unless(is_negative, &["adaptive_target"], SAMPLER),
    unless(is_zero_or_one, &["min_keep"], SAMPLER),
    unless(is_empty, &["use_beam_search"], BEAM_SEARCH),
    unless(is_zero_or_one, &["length_penalty"], BEAM_SEARCH),
    unless(is_zero_or_one, &["n_cmpl"], "the number of choices is given by n"),
    unless(
        is_empty,
        &["custom_logit_processor", "extra_args", "logits_processors", "vllm_xargs"],
        "this server runs no plugins",
    ),
    unless(is_empty, &["repetition_detection"], "it is not implemented; use a penalty or max_tokens"),
    unless(is_empty, &["trace_decode_token_ids"], "outputs cannot be forced; use prompt_logprobs"),
    unless(is_empty, &["n_indent", "response_fields", "return_token_offsets", "watermarking"], NOT_IMPLEMENTED),
    unless(is_at_most_zero, &["t_max_predict_ms"], "the output is limited only by max_tokens"),
    unless(is_empty, &["reasoning_control"], "the reasoning is limited only by thinking_token_budget"),
    unless(|it| it == "auto" || it == "deepseek", &["reasoning_format"], RAW_OUTPUT),
    unless(is_empty, &["chat_format", "chat_parser", "generation_prompt", "preserved_tokens"], RAW_OUTPUT),
    unless(|it| it == true, &["parse_tool_calls"], RAW_OUTPUT),
    unless(
        is_empty,
        &["grammar_lazy", "grammar_triggers", "structural_tag"],
        "it is not implemented; use tools or a grammar",
    ),
    unless(is_empty, &["guided_whitespace_pattern"], "the JSON whitespace pattern is fixed"),
    unless(
        |it| is_empty(it) || it == "auto",
        &["function_call", "functions"],
        "it is deprecated; use tools and tool_choice",
    ),
    // An empty object turns it on.
    unless(Value::is_null, &["web_search_options"], "web search is not implemented"),
    unless(is_empty, &["audio"], TEXT_ONLY),
    unless(|it| it.as_array().is_some_and(|modes| modes.iter().all(|mode| mode == "text")), &["modalities"], TEXT_ONLY),
    unless(is_empty, &["stop_regex"], "the output stops only at strings and tokens; use stop"),
    unless(is_empty, &["no_stop_trim"], "it is called include_stop_str_in_output here"),
    unless(|it| it == true, &["separate_reasoning"], RAW_OUTPUT),
    unless(is_empty, &["lora", "lora_path"], "an adapter is selected by its name in `model`"),
    unless(is_empty, &["prompt_embeds"], "prompts must be text or token ids"),
    unless(
        is_empty,
        &["content_parts", "features", "mm_payload", "return_prompt_features"],
        "images are taken only in the messages of the chat routes",
    ),
    // A prompt that `auto` would truncate gets a 400 for its length.
    unless(|it| is_empty(it) || it == "auto" || it == "disabled", &["truncation"], "use truncate_prompt_tokens"),
    unless(is_empty, &["ec_transfer_params", "kv_transfer_params"], "the nodes of a cluster share KV by themselves"),
    unless(
        is_empty,
        &["logprob_token_ids", "n_probs", "post_sampling_probs", "prompt_logprob_start", "prompt_logprob_token_ids"],
        "logprobs are requested only with logprobs and prompt_logprobs",
    ),
    unless(is_empty, &["return_prompt_text", "return_tokens"], "it is not implemented; use return_token_ids"),
    unless(is_empty, &["return_assistant_tokens_mask", "return_hidden_states", "verbose"], NOT_IMPLEMENTED),
];

/// For the Responses and Messages APIs, in addition to [`GENERATION`].
pub(super) const SINGLE_CHOICE: &[Unsupported] = &[
    unless(is_zero_or_one, &["n"], "this API returns a single choice"),
    unless(|it| it == true, &["include_reasoning"], "this API always returns the reasoning"),
    unless(is_empty, &["echo"], ONLY_COMPLETIONS),
];
const ONLY_COMPLETIONS: &str = "it is only implemented for /v1/completions";

/// For chat completions, in addition to [`GENERATION`].
pub(super) const CHAT: &[Unsupported] = &[unless(is_empty, &["echo"], ONLY_COMPLETIONS)];

/// For the Messages API, in addition to [`SINGLE_CHOICE`].
pub(super) const MESSAGES: &[Unsupported] =
    &[unless(is_empty, &["logprobs", "top_logprobs"], "this API has no logprobs; use /v1/chat/completions")];

/// For the Responses API, in addition to [`SINGLE_CHOICE`].
pub(super) const RESPONSES: &[Unsupported] = &[
    unless(
        is_empty,
        &["conversation", "previous_input_messages"],
        "a conversation is continued with `previous_response_id`, or sent as `input`",
    ),
    unless(is_empty, &["background"], "responses do not run in the background; use `stream`"),
    unless(is_empty, &["prompt"], "prompts are not stored; send `instructions` and `input`"),
    unless(is_empty, &["enable_response_messages"], NOT_IMPLEMENTED),
    unless(is_empty, &["request_id"], "a response's id says which node stores it"),
    unless(is_empty, &["logprobs"], "this API takes `top_logprobs`, or `message.output_text.logprobs` in `include`"),
];

/// For embeddings, scores and classes.
pub(super) const POOLING: &[Unsupported] = &[
    unless(|it| it == "do_not_pad", &["padding"], "inputs are never padded"),
    unless(|it| it == 2, &["embd_normalize"], "vectors have unit length or their own; use use_activation"),
    unless(is_empty, &["late_chunking_params"], "an input has a single vector"),
];

pub(super) const TOKENIZE: &[Unsupported] = &[
    unless(
        |it| it == true,
        &["parse_special"],
        "special tokens are always parsed in `prompt`, and never in `messages`",
    ),
    unless(is_empty, &["with_pieces"], "the texts of tokens are requested with return_token_strs"),
];

pub(super) fn reject(fields: &Fields, table: &[Unsupported]) -> Result<(), ApiError> {
    for Unsupported { names, is_off, reason } in table {
        if let Some(name) = names.iter().find(|name| fields.get(name).is_some_and(|value| !is_off(value))) {
            return Err(ApiError::unsupported(name, reason));
        }
    }
    Ok(())
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_set) => !is_set,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(values) => values.is_empty(),
        Value::Object(map) => map.is_empty(),
    }
}

fn is_negative(value: &Value) -> bool {
    value.as_f64().is_some_and(|x| x < 0.0)
}

fn is_at_most_zero(value: &Value) -> bool {
    is_empty(value) || is_negative(value)
}

fn is_zero_or_one(value: &Value) -> bool {
    is_empty(value) || value.as_f64() == Some(1.0)
}

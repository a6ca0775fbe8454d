//! Request options shared by completions and chat completions: sampling, stop conditions and streaming.

use distkv_kv::name::Salt;
use distkv_model::sampler::{SamplingParams, TokenLogprobs, TokenRules};
use distkv_model::vision::ImageFile;
use distkv_node::TextModel;
use distkv_node::dispatch::work::TokenizedRequest;
use distkv_node::keys::Caller;
use distkv_node::model::Model;
use distkv_node::node::derive_seed;
use distkv_node::policy::RequestPolicy;
use distkv_text::parser::{ParserConfig, ReasoningMode};
use distkv_text::tokenizer::Purpose;
use serde_json::{Map, Value};

use super::constraint::{self, RequestGrammars, StructuredOutput};
use super::envelope::StreamUsage;
use super::error::ApiError;
use super::fields::{Fields, token_ids, type_error};
use super::generation::{OutputParams, StopOptions};
use super::intent::{IntentGrammars, IntentSetup};
use super::length::{MaxTokens, output_too_long, prompt_too_long};
use super::token_details::DetailOptions;
use super::token_names::TokenNames;
use super::tools::Tools;
use super::truncation::{Truncation, TruncationSide};
use super::{cache, token_rules, unsupported};
use crate::offload::ClientWatch;

/// Maximum number of stop strings; each is searched for after every token.
const MAX_STOPS: usize = 32;
const MAX_STOP_BYTES: usize = 4096;
/// Each output token is compared with all stop tokens.
const MAX_STOP_TOKENS: usize = 4096;
/// Every event of a stream repeats the response's ID.
const MAX_ID_BYTES: usize = 1024;

/// An API's own names for two fields. Every API also accepts `max_tokens` and `stop`.
#[derive(Clone, Copy)]
pub(super) struct OwnFields {
    pub max_tokens: &'static str,
    pub stop: &'static str,
}

/// The common fields of a request.
pub(super) struct GenerationOptions {
    /// `sampling.logprobs` is [left](Self::set_logprobs) to the caller, because chat and completions read it from different fields.
    pub sampling: SamplingParams,
    pub max_tokens: MaxTokens,
    /// The request field that set `max_tokens`, for error messages.
    pub max_tokens_field: &'static str,
    pub n: usize,
    pub stop: StopOptions,
    pub stop_tokens: Vec<u32>,
    /// Not enforced until the caller runs `compile`.
    pub structured_output: Option<StructuredOutput>,
    fixes_whitespace: bool,
    /// Set by `compile` if the model chooses between a tool call and the structured output.
    pub intent_grammars: Option<IntentGrammars>,
    pub stream: bool,
    pub include_usage: StreamUsage,
    /// The output is not parsed into reasoning and tool calls.
    pub is_raw: bool,
    pub details: DetailOptions,
    pub token_names: TokenNames,
    /// The client's choice for the end of the response's ID.
    pub request_id: Option<String>,
    pub truncation: Option<Truncation>,
    pub rules: TokenRules,
    pub reasoning_budget: Option<usize>,
    /// The format of a chat's output, even if it is not parsed.
    pub format: Option<ParserConfig>,
    /// For the caches of tokens and images.
    pub salt: Salt,
    policy: RequestPolicy,
    /// What the choices have in common.
    work: TokenizedRequest,
}

fn stream_usage(options: &Map<String, Value>) -> Result<StreamUsage, ApiError> {
    let flag = |name: &str| match options.get(name) {
        None | Some(Value::Null) => Ok(false),
        Some(Value::Bool(is_set)) => Ok(*is_set),
        Some(value) => Err(type_error(&format!("stream_options.{name}"), "true or false", value)),
    };
    Ok(match (flag("include_usage")?, flag("continuous_usage_stats")?) {
        (false, _) => StreamUsage::Never,
        (true, false) => StreamUsage::AtEnd,
        (true, true) => StreamUsage::Continuous,
    })
}

impl GenerationOptions {
    pub(super) fn read(fields: &Fields, caller: Caller, model: &Model) -> Result<Self, ApiError> {
        Self::read_with(fields, OwnFields { max_tokens: "max_tokens", stop: "stop" }, caller, model)
    }

    pub(super) fn read_with(fields: &Fields, own: OwnFields, caller: Caller, model: &Model) -> Result<Self, ApiError> {
        unsupported::reject(fields, unsupported::GENERATION)?;
        let policy = model.policy;
        let stream = fields.bool("stream")?.unwrap_or(false);
        let include_usage = match fields.object("stream_options")? {
            None => StreamUsage::Never,
            Some(_) if !stream => {
                return Err(ApiError::field("stream_options", "`stream_options` needs `stream` to be true"));
            }
            Some(options) => stream_usage(options)?,
        };
        let include_usage = if stream && policy.forces_usage { StreamUsage::Continuous } else { include_usage };
        let is_raw = fields.bool("raw_output")?.unwrap_or(false);
        let n = fields.count("n")?.unwrap_or(1);
        if !(1..=policy.max_choices).contains(&n) {
            return Err(ApiError::field("n", format!("`n` must be from 1 to {}, not {n}", policy.max_choices)));
        }
        let (max_tokens_field, max_tokens) = MaxTokens::read(fields, own.max_tokens)?;
        // An output that does not fit in any case gets its own error.
        let room = match max_tokens {
            MaxTokens::Tokens(tokens) if tokens < model.max_len => model.max_len - tokens.max(1),
            _ => model.max_len.saturating_sub(1),
        };
        let mut stop_tokens = match fields.array("stop_token_ids")? {
            Some(ids) if ids.len() > MAX_STOP_TOKENS => {
                let message = format!("`stop_token_ids` may contain at most {MAX_STOP_TOKENS} ids, not {}", ids.len());
                return Err(ApiError::field("stop_token_ids", message));
            }
            Some(ids) => token_ids("stop_token_ids", ids, model.vocab)?,
            None => Vec::new(),
        };
        let own_tokens = stop_tokens.iter().copied().filter(|token| !model.eos.contains(token)).collect();
        if !fields.bool("ignore_eos")?.unwrap_or(false) {
            stop_tokens.extend(&model.eos);
        }
        stop_tokens.sort_unstable();
        stop_tokens.dedup();
        let work = common_work(fields, caller, model)?;
        let salt = work.salts.of(model.separation);
        let include_in_output = fields.bool("include_stop_str_in_output")?.unwrap_or(false);
        let mut sampling = sampling(fields, model)?;
        sampling.keeps_stop_token |= is_raw;
        let rules = token_rules::read(fields, model, if sampling.min_tokens > 0 { &stop_tokens } else { &[] })?;
        Ok(Self {
            sampling,
            is_raw,
            max_tokens,
            max_tokens_field,
            n,
            stop: StopOptions {
                strings: stop(fields, if fields.has(own.stop) { own.stop } else { "stop" })?.into(),
                include_in_output,
                decodes_stop_token: is_raw && include_in_output,
                keep_control_tokens: !fields.bool("skip_special_tokens")?.unwrap_or(true),
                own_tokens,
                ..StopOptions::default()
            },
            stop_tokens,
            structured_output: constraint::read(fields)?,
            fixes_whitespace: policy.fixes_json_whitespace
                || fields.nested("structured_outputs", "disable_any_whitespace")?.is_some_and(|it| it == true),
            intent_grammars: None,
            stream,
            include_usage,
            details: DetailOptions::read(fields, stream, policy)?,
            token_names: TokenNames::read(fields, policy)?,
            request_id: request_id(fields)?.map(String::from),
            truncation: match fields.i64("truncate_prompt_tokens")? {
                Some(0) => None,
                _ => Truncation::read(fields, None, room, model.max_len.saturating_sub(1))?,
            },
            rules,
            reasoning_budget: token_rules::budget(fields)?,
            format: None,
            salt,
            policy,
            work,
        })
    }

    /// Adds the structured output of a field that only the request's API has.
    pub(super) fn constrain(&mut self, output: Option<StructuredOutput>) -> Result<(), ApiError> {
        let all = self.structured_output.take().into_iter().chain(output);
        self.structured_output = constraint::at_most_one(all.collect())?;
        Ok(())
    }

    /// How the prompts are to be tokenized.
    pub(super) fn purpose<'a>(&self, model: &Model, checkpoint: &'a ClientWatch) -> Purpose<'a> {
        match self.truncation {
            Some(_) => model.counting(self.salt, checkpoint),
            None => Purpose::Prompt { context: model.max_len, salt: self.salt },
        }
    }

    /// Truncates a prompt, by default from the left, where it keeps `spared` tokens. Returns true if it has removed any.
    pub(super) fn truncate(&self, prompt: &mut Vec<u32>, spared: usize) -> bool {
        let Some(Truncation { keep, side }) = self.truncation.filter(|it| prompt.len() > it.keep) else { return false };
        let spared = if side.is_none() && spared < keep { spared } else { 0 };
        let mut rest = prompt.split_off(spared);
        side.unwrap_or(TruncationSide::Left).cut(&mut rest, keep - spared);
        *prompt = [&prompt[..], &rest].concat();
        true
    }

    /// `None` if the request has none.
    fn rules_after(&self, prompt: &[u32], text: &dyn TextModel) -> anyhow::Result<Option<Box<TokenRules>>> {
        let reasoning = match (self.reasoning_budget, &self.format) {
            (None, _) => None,
            (Some(tokens), Some(format)) => token_rules::reasoning(tokens, format, text)?,
            (Some(tokens), None) => token_rules::reasoning(tokens, &token_rules::format_after(prompt, text)?, text)?,
        };
        let rules = TokenRules { reasoning, ..self.rules.clone() };
        Ok((rules != TokenRules::default()).then(|| rules.into()))
    }

    pub(super) fn set_logprobs(&mut self, count: Option<u32>) -> Result<(), ApiError> {
        let limit = self.policy.max_logprobs;
        if let Some(count) = count.filter(|count| *count > limit) {
            let message = format!("logprobs (top_logprobs) must be from 0 to {limit}, not {count}; see --max-logprobs");
            return Err(ApiError::field("logprobs", message));
        }
        self.sampling.logprobs = count;
        Ok(())
    }

    pub(super) fn check_choices(&self, prompts: usize) -> Result<(), ApiError> {
        let n = self.n;
        let limit = self.policy.max_choices;
        if prompts.saturating_mul(n) > limit {
            let remedy = "send several requests, or raise --max-waiting";
            let message = format!("{prompts} prompts times n = {n} is more than {limit} choices; {remedy}");
            return Err(ApiError::field("prompt", message));
        }
        Ok(())
    }

    /// Returns the token budget for a prompt of `prompt` tokens taken from `field`: the requested limit, else
    /// `default`, else the rest of the context window.
    pub(super) fn resolve_max_tokens(
        &self,
        prompt: usize,
        field: &str,
        default: Option<usize>,
        model: &Model,
    ) -> Result<usize, ApiError> {
        let limit = model.max_len;
        if prompt == 0 {
            return Err(ApiError::field(field, format!("`{field}` is empty; it needs at least one token")));
        }
        self.details.check_prompt(prompt)?;
        if prompt >= limit {
            return Err(prompt_too_long(field, prompt, limit));
        }
        let cap = model.output_cap;
        let left = (limit - prompt).min(cap);
        match self.max_tokens {
            MaxTokens::Tokens(requested) if requested.min(cap) > left => {
                Err(output_too_long(self.max_tokens_field, prompt, requested, limit))
            }
            MaxTokens::Tokens(requested) | MaxTokens::AtMost(requested) => Ok(requested.min(left)),
            MaxTokens::Unset => Ok(default.unwrap_or(left).min(left)),
        }
    }

    /// Compiles the grammars that constrain the output: the structured output, a required tool call, or the optional calls
    /// that have rules.
    pub(super) async fn compile(
        &mut self,
        config: &ParserConfig,
        tools: &Tools,
        model: &Model,
    ) -> Result<(), ApiError> {
        let mut output = self.structured_output.take().filter(|_| !tools.required);
        let field = match &output {
            Some(output) => output.field.clone(),
            None if tools.required => "tool_choice".into(),
            None if config.strict_auto => "tools".into(),
            None => return Ok(()),
        };
        if self.rules.allowed.is_some() {
            let message = format!("`{field}` and `allowed_token_ids` both constrain the output; set only one");
            return Err(ApiError::field("allowed_token_ids", message));
        }
        if self.fixes_whitespace {
            output.iter_mut().for_each(StructuredOutput::fix_whitespace);
        }
        let compiler = RequestGrammars { model, salt: self.salt, schema_fields: &tools.schema_fields };
        // In a channel's header, a model says what it wants before the structured output begins.
        if output.is_none() || config.call_format.is_none() || config.channels {
            self.sampling.constraint = Some(compiler.compile(&field, output, config.clone()).await?);
            return Ok(());
        }
        let free = ParserConfig { strict_auto: true, ..config.clone() };
        let only_calls = ParserConfig { reasoning_mode: ReasoningMode::Never, strict_auto: false, ..config.clone() };
        self.sampling.constraint = Some(compiler.compile("tools", None, free).await?);
        self.intent_grammars = Some(IntentGrammars {
            call: compiler.compile("tools", None, only_calls).await?,
            reply: compiler.compile(&field, output, ParserConfig::default()).await?,
        });
        Ok(())
    }

    /// Builds the work, the `max_tokens` and the output options of each of the `n` choices for one prompt.
    pub(super) fn specs(
        &self,
        model: &Model,
        prompt: &[u32],
        images: &[ImageFile],
        max_tokens: usize,
        scores_echo: bool,
    ) -> Result<Vec<(TokenizedRequest, usize, OutputParams)>, ApiError> {
        let of_prompt = self.details.prompt_logprobs.map(|count| count as u32);
        let prompt_logprobs = scores_echo || of_prompt.is_some();
        let scored = prompt.iter().skip(1).take_while(|_| prompt_logprobs);
        if let Some(token) = scored.copied().find(|token| *token as usize >= model.vocab) {
            let problem = format!("token {token} of the prompt has no logprob, because the model cannot generate it");
            return Err(ApiError::field(if scores_echo { "echo" } else { "prompt_logprobs" }, problem));
        }
        let rules = self.rules_after(prompt, &*model.text).map_err(|error| ApiError::internal(format!("{error:#}")))?;
        let prompt = distkv_engine::engine::PromptTokens::from(prompt.to_vec());
        // `stop_reason` names the token, if it is one of the request's own.
        let keeps_stop_token = self.sampling.keeps_stop_token || !self.stop.own_tokens.is_empty();
        let choice = |index: usize| {
            let sampling = SamplingParams {
                seed: self.sampling.seed.map(|seed| derive_seed(seed, index as u64)),
                logprobs: self.sampling.logprobs.max(of_prompt),
                keeps_stop_token,
                routing_from: self.details.routing.map(|(from, _)| from as u32),
                rules: rules.clone(),
                ..self.sampling.clone()
            };
            let mut params = OutputParams {
                stop: StopOptions { hides_stop_token: !self.sampling.keeps_stop_token, ..self.stop.clone() },
                min_tokens: sampling.min_tokens,
                max_tokens,
                prompt_tokens: prompt.len(),
                prompt_logprobs,
                prompt_only: max_tokens == 0,
                kept_stop_tokens: keeps_stop_token.then(|| self.stop_tokens.clone()),
                routing_width: model.policy.routing.map_or(0, |shape| shape.width()),
                intent: None,
            };
            let work = TokenizedRequest {
                prompt: prompt.clone(),
                images: images.to_vec(),
                sampling,
                stop_tokens: self.stop_tokens.clone(),
                prompt_logprobs,
                ..self.work.clone()
            };
            if let Some((grammars, format)) = self.intent_grammars.clone().zip(self.format.clone()) {
                params.intent = Some(IntentSetup { grammars, format, work: work.clone(), max_tokens }.into());
            }
            (work, max_tokens.max(1), params)
        };
        Ok((0..self.n).map(choice).collect())
    }
}

/// The work of a request, still without its prompt and its sampling parameters.
pub(super) fn common_work(fields: &Fields, caller: Caller, model: &Model) -> Result<TokenizedRequest, ApiError> {
    let is_background = model.record.set_tier(fields.string("service_tier")?);
    Ok(TokenizedRequest {
        vocabulary: model.target.site.outline.vocabulary,
        request_id: model.record.id.to_string(),
        key: caller.key,
        salts: cache::salts(fields, caller)?,
        adapter: model.target.adapter.as_ref().map(|adapter| adapter.name.clone()),
        updates: model.updates,
        is_timed_by_runner: model.metrics.strong_count() == 0,
        prompt: Default::default(),
        inputs: Vec::new(),
        images: Vec::new(),
        sampling: SamplingParams::default(),
        stop_tokens: Vec::new(),
        prompt_logprobs: false,
        flow: caller.flow(fields.i64("priority")?.unwrap_or(0), is_background),
    })
}

fn request_id(fields: &Fields) -> Result<Option<&str>, ApiError> {
    match fields.string("request_id")? {
        Some(id) if id.len() > MAX_ID_BYTES => {
            Err(ApiError::field("request_id", format!("`request_id` may have at most {MAX_ID_BYTES} bytes")))
        }
        id => Ok(id),
    }
}

fn sampling(fields: &Fields, model: &Model) -> Result<SamplingParams, ApiError> {
    let mut sampling = model.defaults.clone();
    let set = |field: &mut f32, name: &str| -> Result<(), ApiError> {
        if let Some(value) = fields.f32(name)? {
            *field = value;
        }
        Ok(())
    };
    set(&mut sampling.temperature, "temperature")?;
    set(&mut sampling.top_p, "top_p")?;
    // OpenAI accepts 0, meaning only the most likely token.
    if sampling.top_p == 0.0 {
        sampling.top_p = f32::MIN_POSITIVE;
    }
    set(&mut sampling.min_p, "min_p")?;
    set(&mut sampling.repetition_penalty, "repeat_penalty")?;
    set(&mut sampling.repetition_penalty, "repetition_penalty")?;
    set(&mut sampling.presence_penalty, "presence_penalty")?;
    set(&mut sampling.frequency_penalty, "frequency_penalty")?;
    if let Some(top_k) = fields.i64("top_k")? {
        // vLLM clients send -1 to disable top-k.
        sampling.top_k = match top_k {
            -1 => 0,
            k => u32::try_from(k).map_err(|_| {
                ApiError::field("top_k", format!("`top_k` must be -1 or 0 (all) or a positive integer, not {k}"))
            })?,
        };
    }
    let has_penalty =
        sampling.repetition_penalty != 1.0 || sampling.presence_penalty != 0.0 || sampling.frequency_penalty != 0.0;
    if has_penalty && fields.i64("repeat_last_n")?.is_some_and(|tokens| tokens != -1) {
        return Err(ApiError::unsupported("repeat_last_n", "penalties have no window; omit it or set it to -1"));
    }
    // To vLLM and llama-server, -1 means no seed.
    if let Some(seed) = fields.seed("seed")?.filter(|_| fields.i64("seed") != Ok(Some(-1))) {
        sampling.seed = Some(seed);
    }
    // The model's default biases (suppressed tokens) stay in effect unless the request overrides that token.
    sampling.logit_bias.retain(|(token, _)| (*token as usize) < model.vocab);
    if let Some(bias) = fields.object("logit_bias")? {
        let given = bias
            .iter()
            .map(|(token, value)| {
                let id = token.parse::<u32>().ok().filter(|id| (*id as usize) < model.vocab).ok_or_else(|| {
                    ApiError::field(
                        "logit_bias",
                        format!("`logit_bias`: {token:?} is not a token id below the vocabulary size {}", model.vocab),
                    )
                })?;
                let value = value.as_f64().ok_or_else(|| type_error("logit_bias", "a map to numbers", value))?;
                Ok((id, value as f32))
            })
            .collect::<Result<Vec<_>, ApiError>>()?;
        sampling.logit_bias.retain(|(token, _)| given.iter().all(|(other, _)| other != token));
        sampling.logit_bias.extend(given);
    }
    sampling.min_tokens = fields.count("min_tokens")?.unwrap_or(0);
    sampling.logprobs = None;
    validate_sampling(&sampling)?;
    Ok(sampling)
}

/// The number of top logprobs in a field `logprobs` that is a count. As in vLLM, `true` is 1.
pub(super) fn logprob_count(fields: &Fields) -> Result<Option<u32>, ApiError> {
    match fields.get("logprobs") {
        Some(Value::Bool(is_wanted)) => Ok(is_wanted.then_some(1)),
        _ => Ok(fields.count("logprobs")?.map(|count| u32::try_from(count).unwrap_or(u32::MAX))),
    }
}

/// Rejects out-of-range parameters.
fn validate_sampling(sampling: &SamplingParams) -> Result<(), ApiError> {
    sampling.validate().map_err(|error| ApiError::field(error.field(), error.to_string()))
}

fn stop(fields: &Fields, field: &str) -> Result<Vec<String>, ApiError> {
    let stops = match fields.get(field) {
        None => return Ok(Vec::new()),
        Some(Value::String(stop)) => vec![stop.clone()],
        Some(Value::Array(stops)) => stops
            .iter()
            .map(|stop| match stop {
                Value::String(stop) => Ok(stop.clone()),
                other => Err(type_error(field, "a string or an array of strings", other)),
            })
            .collect::<Result<_, _>>()?,
        Some(other) => return Err(type_error(field, "a string or an array of strings", other)),
    };
    if stops.iter().any(String::is_empty) {
        return Err(ApiError::field(field, format!("`{field}` must not contain an empty string")));
    }
    if let Some(long) = stops.iter().map(String::len).find(|bytes| *bytes > MAX_STOP_BYTES) {
        let message = format!("a string of `{field}` may have at most {MAX_STOP_BYTES} bytes, not {long}");
        return Err(ApiError::field(field, message));
    }
    if stops.len() > MAX_STOPS {
        return Err(ApiError::field(
            field,
            format!("`{field}` may contain at most {MAX_STOPS} strings, not {}", stops.len()),
        ));
    }
    Ok(stops)
}

/// A logprob for JSON, which has no infinity: non-finite values become -9999.
pub(super) fn logprob_json(logprob: f32) -> f64 {
    if logprob.is_finite() { logprob.into() } else { -9999.0 }
}

/// Returns the `count` top logprobs. With `with_sampled`, the sampled token is appended if it is not among them.
pub(super) fn top_logprobs(
    id: u32,
    logprobs: &TokenLogprobs,
    count: u32,
    with_sampled: bool,
) -> impl Iterator<Item = (u32, f32)> {
    let top = logprobs.top.iter().copied().take(count as usize);
    let is_missing = with_sampled && !top.clone().any(|(token, _)| token == id);
    top.chain(is_missing.then_some((id, logprobs.sampled)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn choices_get_distinct_seeds() {
        let mut seeds: Vec<u64> = (0..2).flat_map(|seed| (0..100).map(move |index| derive_seed(seed, index))).collect();
        assert_eq!(seeds[0], 0);
        seeds.sort_unstable();
        seeds.dedup();
        assert_eq!(seeds.len(), 200);
    }
}

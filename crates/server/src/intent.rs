//! Finds out whether a model that has both tools and a structured output wants to call a tool or to reply.
//!
//! A grammar that allows a call or the structured output cannot tell. The model does not see the schema, so it would begin a
//! sentence, and the grammar would pick the likelier of two unlikely tokens. The model therefore first writes freely. Its text
//! is withheld until a call follows or it is clearly a reply, and is then discarded. A call passes as it is. For a reply,
//! the choice continues from the end of its reasoning, under the grammar of the structured output. It continues likewise
//! for a call whose tokens cannot be separated from the text.

use distkv_cluster::dispatch::message::RunnerOutput;
use distkv_engine::engine::FinishReason;
use distkv_model::sampler::TokenRules;
use distkv_node::dispatch::work::{Detail, TokenizedRequest};
use distkv_node::text::{TextModel, TextStream};
use distkv_text::parser::{End, OutputParser, ParserConfig, Part, ReasoningMode, ReasoningSplitter};
use distkv_text::structured_output::Constraint;

/// Text with this many tokens is a reply, and no introduction to a call.
const MAX_INTRODUCTION_TOKENS: usize = 64;

type Output = RunnerOutput<Detail>;

/// The grammars for what follows the reasoning.
#[derive(Clone)]
pub(super) struct IntentGrammars {
    pub call: Constraint,
    pub reply: Constraint,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Intent {
    Call,
    Reply,
}

pub(super) enum IntentVerdict {
    /// The outputs that the client may have by now.
    Undecided(Vec<Output>),
    /// These and all further outputs stand.
    Settled(Vec<Output>),
    /// The choice has to continue with a [grammar](IntentReader::continuation), after these outputs.
    Restart(Intent, Vec<Output>),
}

/// What a choice needs to continue under another grammar.
pub(super) struct IntentSetup {
    pub grammars: IntentGrammars,
    pub format: ParserConfig,
    pub work: TokenizedRequest,
    pub max_tokens: usize,
}

/// Follows the output of one choice until its intent is known.
pub(super) struct IntentReader<'a> {
    setup: IntentSetup,
    model: &'a dyn TextModel,
    stream: Box<dyn TextStream + 'a>,
    splitter: ReasoningSplitter,
    parser: OutputParser,
    /// The reasoning with its markers, as far as the client has it.
    preamble: String,
    passed: Vec<u32>,
    /// The end of the preamble, if it shares a token with what follows.
    rest_of_preamble: String,
    /// The logprobs of that token, for each of the tokens that stand in for its first part.
    shared_detail: Option<Detail>,
    held: Vec<Output>,
    tokens_after_preamble: usize,
    /// The outputs in `held` up to the latest text, and what the model has written since.
    introduction: usize,
    after_introduction: String,
    /// The tokens that the client will not get.
    pub discarded: usize,
    has_text: bool,
    /// Only whitespace has followed the preamble.
    is_blank: bool,
}

impl<'a> IntentReader<'a> {
    pub fn new(setup: IntentSetup, model: &'a dyn TextModel) -> Self {
        Self {
            model,
            stream: model.stream(false),
            splitter: ReasoningSplitter::new(Some(&setup.format)),
            parser: parser_after_reasoning(&setup.format),
            preamble: String::new(),
            passed: Vec::new(),
            rest_of_preamble: String::new(),
            held: Vec::new(),
            tokens_after_preamble: 0,
            introduction: 0,
            after_introduction: String::new(),
            discarded: 0,
            shared_detail: None,
            has_text: false,
            is_blank: true,
            setup,
        }
    }

    pub fn read(&mut self, output: Output) -> anyhow::Result<IntentVerdict> {
        let (token, finish) = match &output {
            Output::Token { id, .. } => (Some(*id), None),
            Output::Finished(reason) => (None, Some(*reason)),
            _ => (None, None),
        };
        self.held.push(output);
        match (token, finish) {
            (Some(id), _) => self.read_token(id),
            (_, Some(reason)) => self.read_end(reason),
            _ if self.held.len() == 1 => Ok(IntentVerdict::Undecided(self.release())),
            _ => Ok(IntentVerdict::Undecided(Vec::new())),
        }
    }

    fn read_token(&mut self, id: u32) -> anyhow::Result<IntentVerdict> {
        let is_stop_token = self.setup.work.stop_tokens.contains(&id);
        let text = if is_stop_token { None } else { self.stream.push(id)? };
        let (preamble, text) = self.splitter.push(&text.unwrap_or_default());
        if text.is_empty() && !preamble.is_empty() {
            self.preamble += &preamble;
            // The tokens of a marker have been counted while it was incomplete.
            self.tokens_after_preamble = 0;
            return Ok(IntentVerdict::Undecided(self.release()));
        }
        if let Some(Output::Token { detail, .. }) = self.held.last().filter(|_| !preamble.is_empty()) {
            self.rest_of_preamble += &preamble;
            self.shared_detail.clone_from(detail);
        }
        self.is_blank &= text.trim().is_empty();
        self.tokens_after_preamble += usize::from(!self.splitter.is_reasoning());
        let parts = self.parser.push(&text);
        self.after_introduction += &text;
        if matches!(parts.last(), Some(Part::Text(_))) {
            self.introduction = self.held.len();
            self.after_introduction.clear();
        }
        // Otherwise the parser is reading the head of a call.
        let is_long = (self.has_text || self.is_blank) && self.tokens_after_preamble >= MAX_INTRODUCTION_TOKENS;
        self.decide(&parts, is_long)
    }

    fn read_end(&mut self, reason: FinishReason) -> anyhow::Result<IntentVerdict> {
        let has_closed = self.setup.format.reasoning_end().is_some_and(|end| self.preamble.contains(end));
        let is_in_reasoning = self.splitter.is_reasoning() && !has_closed;
        let is_by_model = matches!(reason, FinishReason::Stop | FinishReason::Length);
        if is_in_reasoning || !is_by_model && !self.has_text || self.passed.len() >= self.setup.max_tokens {
            return Ok(IntentVerdict::Settled(self.release()));
        }
        let mut parts = self.parser.push(&self.splitter.finish());
        parts.extend(self.parser.finish(if reason == FinishReason::Stop { End::Complete } else { End::Cut }));
        self.decide(&parts, true)
    }

    fn decide(&mut self, parts: &[Part], is_reply_otherwise: bool) -> anyhow::Result<IntentVerdict> {
        for part in parts {
            match part {
                Part::ToolCall(_) if self.has_text => return self.drop_introduction(),
                Part::ToolCall(_) => return Ok(IntentVerdict::Settled(self.release())),
                Part::Text(text) if !self.has_text && text.trim_start().starts_with(['{', '[', '`']) => {
                    return self.restart(Intent::Reply);
                }
                Part::Text(_) => self.has_text = true,
                Part::Reasoning(_) | Part::Arguments(_) => {}
            }
        }
        if is_reply_otherwise { self.restart(Intent::Reply) } else { Ok(IntentVerdict::Undecided(Vec::new())) }
    }

    fn drop_introduction(&mut self) -> anyhow::Result<IntentVerdict> {
        let alone = parser_after_reasoning(&self.setup.format).push(&self.after_introduction);
        let is_separate = matches!(alone.first(), Some(Part::ToolCall(_))) && self.rest_of_preamble.is_empty();
        // `routed_experts` has a row for every computed token, so no token can be dropped.
        if !is_separate || self.setup.work.sampling.routing_from.is_some() {
            return self.restart(Intent::Call);
        }
        let is_token = |output: &mut Output| matches!(output, Output::Token { .. });
        self.discarded = self.held.extract_if(..self.introduction, is_token).count();
        Ok(IntentVerdict::Settled(self.release()))
    }

    fn release(&mut self) -> Vec<Output> {
        let id = |output: &Output| if let Output::Token { id, .. } = output { Some(*id) } else { None };
        self.passed.extend(self.held.iter().filter_map(id));
        std::mem::take(&mut self.held)
    }

    fn restart(&mut self, intent: Intent) -> anyhow::Result<IntentVerdict> {
        self.discarded = self.tokens_after_preamble;
        let rest = self.rest_of_preamble.trim_end();
        let tokens = if rest.is_empty() { Vec::new() } else { self.model.encode(rest, false)? };
        self.held = tokens.into_iter().map(|id| Output::Token { id, detail: self.shared_detail.clone() }).collect();
        Ok(IntentVerdict::Restart(intent, self.release()))
    }

    /// The work that replaces the choice's, and its `max_tokens`.
    pub fn continuation(self, intent: Intent) -> (TokenizedRequest, usize) {
        let IntentSetup { grammars, mut work, max_tokens, .. } = self.setup;
        work.prompt = [&work.prompt[..], &self.passed].concat().into();
        work.prompt_logprobs = false;
        let sampling = &mut work.sampling;
        sampling.constraint = Some(if intent == Intent::Call { grammars.call } else { grammars.reply });
        sampling.min_tokens = sampling.min_tokens.saturating_sub(self.passed.len());
        sampling.rules = sampling.rules.take().map(|rules| TokenRules { reasoning: None, ..*rules }.into());
        (work, max_tokens.saturating_sub(self.passed.len()).max(1))
    }
}

fn parser_after_reasoning(format: &ParserConfig) -> OutputParser {
    OutputParser::new(&ParserConfig { reasoning_mode: ReasoningMode::Never, ..format.clone() })
}

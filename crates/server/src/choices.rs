//! Merges the events of a request's choices, and counts their tokens.

use std::sync::Arc;

use distkv_node::accounts::{RequestRecord, TokenCounts};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;

use super::formatter::TokenUsage;
use super::generation::{ChoiceEvent, Generation};
use super::token_details::TokenDetails;

/// Resolves to a choice's index, its state and its next event.
type NextEvent<'a> = BoxFuture<'a, (usize, Box<Generation<'a>>, ChoiceEvent)>;

pub(super) struct Choices<'a> {
    pending: FuturesUnordered<NextEvent<'a>>,
    /// Choices per prompt.
    n: usize,
    /// The version of the weights behind the latest event.
    pub version: Option<Arc<str>>,
    /// The tokens of the latest event's choice.
    pub choice_usage: TokenUsage,
    /// The tokens of the prompts, each counted once, and of the choices that have ended.
    pub usage: TokenUsage,
    /// It counts the same tokens, as they come.
    pub record: &'a RequestRecord,
}

impl<'a> Choices<'a> {
    pub fn new(
        generations: impl Iterator<Item = Generation<'a>>,
        n: usize,
        prompt_tokens: usize,
        record: &'a RequestRecord,
    ) -> Self {
        let begin = |(index, mut generation): (usize, Generation<'a>)| {
            generation.prompt_record = index.is_multiple_of(n).then_some(record);
            next_event(index, generation.into())
        };
        let pending = generations.enumerate().map(begin).collect();
        let usage = TokenUsage { prompt_tokens, ..TokenUsage::default() };
        Self { pending, n, version: None, choice_usage: TokenUsage::default(), usage, record }
    }

    /// The choices that have not ended.
    pub fn running(&self) -> usize {
        self.pending.len()
    }

    /// The next event of any choice; `None` once all have ended. Cancel-safe.
    pub async fn next(&mut self, details: Option<&mut TokenDetails>) -> Option<(usize, ChoiceEvent)> {
        let (index, mut generation, event) = self.pending.next().await?;
        if let Some(details) = details {
            details.add_generated(index, &generation.new_tokens);
            if matches!(event, ChoiceEvent::Finished(..)) {
                details.add_versions(index, &generation.versions, generation.generated);
                details.add_routing(index, &generation.routing, generation.prompt_tokens + generation.generated);
            }
        }
        let output = generation.new_tokens.len() + std::mem::take(&mut generation.newly_discarded);
        self.record.count(TokenCounts { output, ..TokenCounts::default() });
        generation.new_tokens.clear();
        if let Some((version, _)) = generation.versions.last() {
            self.version = Some(version.clone());
        }
        self.choice_usage = TokenUsage {
            prompt_tokens: generation.prompt_tokens,
            completion_tokens: generation.generated + generation.discarded,
            cached_tokens: generation.cached_tokens,
            reasoning_tokens: generation.reasoning_tokens,
        };
        // Count only the first choice of each prompt: the others hit the prefix cache that the first one filled.
        if matches!(event, ChoiceEvent::Started { .. }) && index.is_multiple_of(self.n) {
            self.usage.cached_tokens += generation.cached_tokens;
        }
        if matches!(event, ChoiceEvent::Finished(..) | ChoiceEvent::Failed(_)) {
            self.usage.completion_tokens += self.choice_usage.completion_tokens;
            self.usage.reasoning_tokens += generation.reasoning_tokens;
        } else {
            self.pending.push(next_event(index, generation));
        }
        Some((index, event))
    }
}

fn next_event<'a>(index: usize, mut generation: Box<Generation<'a>>) -> NextEvent<'a> {
    Box::pin(async move {
        let event = generation.next().await;
        (index, generation, event)
    })
}

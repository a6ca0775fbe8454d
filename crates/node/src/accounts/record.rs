//! What is known of one request so far. The server, the dispatcher and the request's choices fill it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock};
use std::time::{Instant, SystemTime};

use distkv_command::usage::UsageRecord;
use serde_json::{Value, json};

use super::allowance::{KeyAllowance, RateLimits, Remaining};
use super::{Accounts, AllowanceUse, lock};
use crate::error::NodeError;
use crate::keys::KeyHolder;

/// nginx's status for a client that has left before the end of its response.
pub const CLIENT_LEFT: u16 = 499;
/// A client's texts are cut to this length.
const MAX_TEXT_BYTES: usize = 256;

#[derive(Default)]
pub struct RequestOrigin {
    pub client: Option<String>,
    pub forwarded_for: Option<String>,
    /// The pattern of the path, of which there are few.
    pub route: String,
}

#[derive(Clone, Copy, Default)]
pub struct TokenCounts {
    pub prompt: usize,
    pub cached: usize,
    pub output: usize,
}

pub struct RequestRecord {
    /// The client's `X-Request-Id`, or else the node's.
    pub id: Arc<str>,
    /// `None` if the node keeps no accounts yet, or not for this caller.
    accounts: Option<Arc<Accounts>>,
    origin: RequestOrigin,
    arrived: (Instant, SystemTime),
    holder: OnceLock<KeyHolder>,
    started: OnceLock<Instant>,
    first_token: OnceLock<Instant>,
    /// Prompt, cached and output tokens.
    tokens: [AtomicU64; 3],
    details: Mutex<Details>,
}

#[derive(Default)]
struct Details {
    model: Option<String>,
    user: Option<String>,
    runner: Option<String>,
    is_background: bool,
    /// It has a body and a valid key, so it gets a usage record.
    is_listed: bool,
    /// The tokens that its key's allowance has been charged, once it counts towards that.
    charged: Option<u64>,
    /// Its status, once it has ended.
    status: Option<u16>,
}

fn shortened(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT_BYTES)].into()
}

impl RequestRecord {
    pub fn new(id: Arc<str>, origin: RequestOrigin, accounts: Option<Arc<Accounts>>) -> Arc<Self> {
        let origin = RequestOrigin { forwarded_for: origin.forwarded_for.as_deref().map(shortened), ..origin };
        let arrived = (Instant::now(), SystemTime::now());
        Arc::new(Self {
            id,
            accounts,
            origin,
            arrived,
            holder: Default::default(),
            started: Default::default(),
            first_token: Default::default(),
            tokens: Default::default(),
            details: Default::default(),
        })
    }

    /// For a request of the node's own process that does not come through HTTP.
    pub fn local() -> Arc<Self> {
        Self::new("local".into(), RequestOrigin::default(), None)
    }

    pub fn set_holder(&self, holder: KeyHolder) {
        self.holder.get_or_init(|| holder);
    }

    /// Only the node's own process gets past the guards without a holder having been set.
    pub fn holder(&self) -> &KeyHolder {
        static OWNER: LazyLock<KeyHolder> = LazyLock::new(|| KeyHolder::exempt("owner"));
        self.holder.get().unwrap_or(&OWNER)
    }

    fn key(&self) -> (Instant, usize) {
        (self.arrived.0, std::ptr::from_ref(self).addr())
    }

    /// `None` unless the key has limits.
    fn with_allowance<T>(&self, work: impl FnOnce(&mut KeyAllowance) -> T) -> Option<T> {
        let accounts = self.accounts.as_ref().filter(|_| self.holder().limits != RateLimits::default())?;
        Some(accounts.with_allowance(self.holder(), AllowanceUse::of(&self.origin.route), work))
    }

    /// Call it before the body is read. Fails if the key has reached a limit, or the job is being drained.
    pub fn begin(self: &Arc<Self>) -> Result<(), NodeError> {
        let mut details = lock(&self.details);
        details.is_listed = true;
        let begun = self.with_allowance(KeyAllowance::begin).transpose().map_err(NodeError::RateLimited)?;
        details.charged = begun.map(|()| 0);
        self.accounts.iter().for_each(|it| drop(lock(&it.in_flight).insert(self.key(), Arc::downgrade(self))));
        // It is listed first, so that a drain cannot miss it.
        self.accounts.as_ref().map_or(Ok(()), |accounts| accounts.check_open())
    }

    /// Call it before prompts of this many tokens are submitted. Fails if the key has no tokens left.
    pub fn charge(&self, tokens: usize) -> Result<(), NodeError> {
        let Some(charged) = &mut lock(&self.details).charged else { return Ok(()) };
        self.with_allowance(|it| it.charge(tokens as u64)).transpose().map_err(NodeError::RateLimited)?;
        *charged += tokens as u64;
        Ok(())
    }

    /// Of the key's requests and of its tokens.
    pub fn remaining(&self) -> [Option<Remaining>; 2] {
        self.with_allowance(|allowance| allowance.remaining()).unwrap_or_default()
    }

    pub fn set_user(&self, user: &str) {
        lock(&self.details).user = Some(shortened(user));
    }

    /// Takes the request's `service_tier`, and returns true if it runs in the background.
    pub fn set_tier(&self, tier: Option<&str>) -> bool {
        let is_background = tier == Some("flex") || self.holder().is_background();
        lock(&self.details).is_background = is_background;
        is_background
    }

    pub fn is_background(&self) -> bool {
        lock(&self.details).is_background
    }

    /// `None` until it has ended.
    pub fn status(&self) -> Option<u16> {
        lock(&self.details).status
    }

    pub(crate) fn set_model(&self, name: &str) {
        lock(&self.details).model = Some(shortened(name));
    }

    pub(crate) fn set_runner(&self, runner: String) {
        lock(&self.details).runner = Some(runner);
    }

    pub(crate) fn started(&self) {
        self.started.get_or_init(Instant::now);
    }

    pub fn count(&self, TokenCounts { prompt, cached, output }: TokenCounts) {
        for (sum, tokens) in self.tokens.iter().zip([prompt, cached, output]).filter(|(_, tokens)| *tokens > 0) {
            sum.fetch_add(tokens as u64, Ordering::Relaxed);
        }
        if output > 0 {
            self.first_token.get_or_init(Instant::now);
        }
        if output > 0
            && self.holder().limits.tpm.is_some()
            && let Some(charged) = &mut lock(&self.details).charged
        {
            self.with_allowance(|allowance| allowance.overdraw(output as u64));
            *charged += output as u64;
        }
    }

    /// Only the first call counts. Call it before the client can see the end, or its next request might find this one
    /// still running.
    pub fn end(&self, status: u16, error: Option<&str>) {
        let mut details = lock(&self.details);
        if details.status.is_some() {
            return;
        }
        details.status = Some(status);
        let Some(accounts) = &self.accounts else { return };
        accounts.count_response(&self.origin.route, status);
        if !details.is_listed {
            return;
        }
        lock(&accounts.in_flight).remove(&self.key());
        let record = self.usage(&details, status, error);
        if let Some(charged) = details.charged.take() {
            self.with_allowance(|allowance| allowance.end(charged, record.prompt_tokens + record.output_tokens));
        }
        accounts.add(record);
    }

    fn usage(&self, details: &Details, status: u16, error: Option<&str>) -> UsageRecord {
        let [prompt_tokens, cached_tokens, output_tokens] = self.tokens.each_ref().map(|it| it.load(Ordering::Relaxed));
        let ms = |at: &Instant| at.duration_since(self.arrived.0).as_millis() as u64;
        UsageRecord {
            time: self.arrived.1,
            request_id: self.id.to_string(),
            key: self.holder().name.clone(),
            user: details.user.clone(),
            client: self.origin.client.clone(),
            forwarded_for: self.origin.forwarded_for.clone(),
            route: self.origin.route.clone(),
            model: details.model.clone(),
            background: details.is_background,
            status,
            error: error.map(Into::into),
            runner: details.runner.clone(),
            prompt_tokens,
            cached_tokens,
            output_tokens,
            queue_ms: self.started.get().map(ms),
            first_token_ms: self.first_token.get().map(ms),
            total_ms: ms(&Instant::now()),
        }
    }

    /// An entry of `in_flight` in `/cluster`.
    pub(super) fn json(&self) -> Value {
        let UsageRecord { request_id, key, model, runner, background, prompt_tokens, output_tokens, total_ms, .. } =
            self.usage(&lock(&self.details), 0, None);
        let stage = match (self.started.get(), self.first_token.get()) {
            (None, _) => "waiting",
            (_, None) => "prefill",
            _ => "decode",
        };
        json!({
            "request_id": request_id, "key": key, "model": model, "runner": runner, "stage": stage, "age_ms": total_ms,
            "prompt_tokens": prompt_tokens, "output_tokens": output_tokens, "background": background,
        })
    }
}

//! Sends the pending lines to a server and records the responses.
//!
//! Only a response that another attempt would repeat becomes a record: a success, or a rejection of the request itself.
//! After any other failure the request is retried, or left without a record for the next run.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use axum::body::Bytes;
use axum::http::{self, header};
use distkv_support::web::PROVENANCE_HEADER;
use futures_util::future::BoxFuture;
use serde_json::json;
use tokio::task::JoinSet;

use super::plan::{BatchPlan, InputLine};
use super::provenance::{RecordedProvenance, ReportedProvenance};
use super::record::{Origin, Outcome, Response};
use super::response::ResponseBody;
use super::served::Served;

/// No further request is sent while the bodies in flight are larger than this together.
const MAX_BYTES_IN_FLIGHT: usize = 256 << 20;
/// Attempts that may end in [`Failure::Error`] before a request is left for the next run.
const MAX_ERRORS: u32 = 5;
/// The delay before the first retry, which then doubles, and the longest delay.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(10));
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);
const SYNC_INTERVAL: Duration = Duration::from_secs(10);
/// Shortest time between two notes about retries.
const NOTE_INTERVAL: Duration = Duration::from_secs(60);
/// Most characters of an error page that a message quotes.
const EXCERPT_CHARS: usize = 200;

/// A server to send requests to.
pub trait Backend: Send + Sync {
    fn post(self: Arc<Self>, route: &'static str, body: Bytes) -> BoxFuture<'static, Result<Reply, Failure>>;
}

pub type Reply = http::Response<Bytes>;

/// Why an attempt gave no result.
pub enum Failure {
    /// The server works, but its queue is full. Retried without limit.
    Busy,
    /// The server is down, loading or draining.
    Unavailable(String),
    /// The request itself may be the cause.
    Error(String),
    /// No request can succeed.
    Fatal(String),
}

pub struct Settings {
    pub concurrency: usize,
    /// The run ends if attempts fail for this long while none succeeds.
    pub wait_limit: Duration,
    /// Replaces the [usual model](BatchPlan::usual_model) in the requests.
    pub model: Option<String>,
    /// Replaces the requests' own.
    pub service_tier: Option<String>,
    pub served: Served,
}

impl Settings {
    /// The name with which a request for `model` is sent.
    fn sent_name<'a>(&'a self, plan: &BatchPlan, model: Option<&'a str>) -> Option<&'a str> {
        self.model.as_deref().filter(|_| model == plan.usual_model.as_deref()).or(model)
    }
}

/// A request in flight, or waiting for its next attempt.
struct Task {
    origin: Origin,
    /// According to the server's list, until the response tells.
    provenance: RecordedProvenance,
    may_use_template: bool,
    route: &'static str,
    body: Bytes,
    retries: u32,
    errors: u32,
}

/// Returns once every pending line has been attempted. Dropping the future abandons the requests in flight.
pub async fn run(plan: &mut BatchPlan, backend: Arc<dyn Backend>, settings: Settings) -> anyhow::Result<()> {
    for model in plan.provenances.models() {
        let sent = settings.sent_name(plan, model);
        if settings.served.has(sent) {
            plan.provenances.check_run(&settings.served.provenance(model, sent), plan.retries_failed)?;
        }
    }
    for model in plan.cut_off_models.iter().filter(|_| plan.retries_failed) {
        let sent = settings.sent_name(plan, model.as_deref());
        ensure!(
            settings.served.has(sent),
            "--retry-failed would remove results of the model `{}`, which is not served; serve it, or omit the option",
            sent.unwrap_or_default()
        );
    }
    if plan.progress.remaining() == 0 {
        return plan.repair_output();
    }
    if let (Some(from), Some(to)) = (&plan.usual_model, &settings.model) {
        settings.served.check_replacement(from, to)?;
        plan.progress.note(format_args!("the requests for the model `{from}` run on `{to}`"));
    }
    plan.repair_output()?;
    plan.progress.start();
    let mut driver =
        Driver { plan, backend, settings, tasks: JoinSet::new(), bytes_in_flight: 0, failing_since: None, noted: None };
    let mut ticks = tokio::time::interval(Duration::from_millis(250));
    let mut synced = Instant::now();
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while driver.plan.pending.peek_key().is_some() || !driver.tasks.is_empty() {
        let has_capacity =
            driver.tasks.len() < driver.settings.concurrency && driver.bytes_in_flight < MAX_BYTES_IN_FLIGHT;
        tokio::select! {
            biased;
            _ = ticks.tick() => {
                driver.plan.progress.show();
                if synced.elapsed() >= SYNC_INTERVAL {
                    driver.plan.output.sync()?;
                    synced = Instant::now();
                }
            }
            Some(joined) = driver.tasks.join_next() => {
                let (task, reply) = joined.context("a request's task failed")?;
                driver.handle(task, reply)?;
            }
            // Yields now and then, so that signals are noticed even if no line has to be sent.
            () = tokio::task::coop::consume_budget(), if has_capacity && driver.plan.pending.peek_key().is_some() => {
                if let Some(entry) = driver.plan.pending.next() {
                    driver.start(entry.context("cannot read a scratch file")?.value)?;
                }
            }
        }
    }
    Ok(())
}

struct Driver<'a> {
    plan: &'a mut BatchPlan,
    backend: Arc<dyn Backend>,
    settings: Settings,
    tasks: JoinSet<(Task, Result<Reply, Failure>)>,
    bytes_in_flight: usize,
    /// The first failure since the server last worked.
    failing_since: Option<Instant>,
    noted: Option<Instant>,
}

impl Driver<'_> {
    /// Sends a line's request, or records why it has none.
    fn start(&mut self, pending: InputLine) -> anyhow::Result<()> {
        let line = self.plan.input.read(pending.span, pending.digest)?;
        let mut origin = Origin {
            number: pending.span.number,
            custom_id: line.custom_id,
            unusable_id: line.unusable_id.filter(|_| pending.duplicate_of == 0),
            digest: pending.record_digest(),
        };
        let (code, message) = match line.request {
            // The record has no `custom_id`, so that the earlier line's stays the only one.
            _ if pending.duplicate_of != 0 && origin.custom_id.is_some() => {
                let id = origin.custom_id.take().map(|id| id.text).unwrap_or_default();
                (
                    "duplicate_custom_id",
                    format!("the custom_id `{id}` is already used by line {}", pending.duplicate_of),
                )
            }
            Err(invalid) => (invalid.code, invalid.message),
            Ok(mut request) => {
                let model = request.model().map(str::to_owned);
                let sent = self.settings.sent_name(self.plan, model.as_deref());
                let provenance = self.settings.served.provenance(model.as_deref(), sent);
                let may_use_template = request.may_use_template();
                if let Some(name) = sent.filter(|_| sent != model.as_deref()) {
                    request.set("model", name);
                }
                self.settings.service_tier.iter().for_each(|tier| request.set("service_tier", tier));
                let route = request.url;
                let body = request.json.into();
                let task = Task { origin, provenance, may_use_template, route, body, retries: 0, errors: 0 };
                self.send(task, Duration::ZERO);
                return Ok(());
            }
        };
        self.plan.output.append(&origin.record(None, Err((code, &message))))?;
        self.plan.progress.report_error(origin.number, &message);
        self.plan.progress.count(Outcome::Failed, None);
        Ok(())
    }

    fn send(&mut self, task: Task, delay: Duration) {
        let backend = self.backend.clone();
        self.bytes_in_flight += task.body.len();
        self.tasks.spawn(async move {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            let reply = backend.post(task.route, task.body.clone()).await;
            (task, reply)
        });
    }

    fn handle(&mut self, mut task: Task, reply: Result<Reply, Failure>) -> anyhow::Result<()> {
        self.bytes_in_flight -= task.body.len();
        let retry_after = reply.as_ref().ok().and_then(retry_after).unwrap_or_default();
        match reply.and_then(|reply| Ok((reported(&reply)?, classify(reply)?))) {
            Ok((reported, (response, body))) => {
                self.failing_since = None;
                if let Some(ReportedProvenance { hashes, settings }) = reported {
                    task.provenance.hashes = hashes;
                    task.provenance.settings = settings;
                }
                if let Some(settings) = task.provenance.settings.as_mut().filter(|_| !task.may_use_template) {
                    settings.template = None;
                }
                return self.record(&task, &response, &body);
            }
            Err(Failure::Busy) => self.failing_since = None,
            Err(Failure::Unavailable(problem)) => self.note_failure(&problem)?,
            Err(Failure::Error(problem)) => {
                self.note_failure(&problem)?;
                task.errors += 1;
                if task.errors == MAX_ERRORS {
                    let number = task.origin.number;
                    self.plan
                        .progress
                        .note(format_args!("line {number} has no result after {MAX_ERRORS} attempts: {problem}"));
                    return Ok(());
                }
            }
            Err(Failure::Fatal(problem)) => bail!("{problem}"),
        }
        let backoff = (BACKOFF.0 * (1 << task.retries.min(16))).min(BACKOFF.1);
        task.retries += 1;
        // Jitter keeps the requests that failed together from returning together.
        self.send(task, retry_after + backoff.mul_f64(rand::random_range(0.5..1.0)));
        Ok(())
    }

    /// Fails if the server has not worked for the wait limit.
    fn note_failure(&mut self, problem: &str) -> anyhow::Result<()> {
        let failing = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        if failing >= self.settings.wait_limit {
            bail!(
                "no request has succeeded for {} s ({problem}); run the same command again to resume",
                failing.as_secs()
            );
        }
        if self.noted.is_none_or(|noted| noted.elapsed() >= NOTE_INTERVAL) {
            self.noted = Some(Instant::now());
            self.plan.progress.note(format_args!("retrying: {problem}"));
        }
        Ok(())
    }

    fn record(&mut self, task: &Task, response: &Response, body: &ResponseBody) -> anyhow::Result<()> {
        let error = (response.status >= 400).then(|| {
            // Records of these errors have always had the type as their code.
            let code = body.error["code"]
                .as_str()
                .filter(|code| !["not_found", "body_too_large", "invalid_image"].contains(code));
            let code = code.or(body.error["type"].as_str());
            (code.unwrap_or("invalid_request_error"), body.message().unwrap_or("the server rejected the request"))
        });
        if error.is_none() {
            // The server may have been restarted with other options.
            self.plan.provenances.check_run(&task.provenance, self.plan.retries_failed)?;
            self.plan.provenances.add(&task.provenance)?;
        }
        self.plan.output.append(&task.origin.record(Some(response), error.map_or(Ok(&task.provenance), Err)))?;
        error.iter().for_each(|(_, message)| self.plan.progress.report_error(task.origin.number, message));
        self.plan.progress.count(Outcome::of(error.is_some(), Some(body)), Some(body.tokens()));
        Ok(())
    }
}

/// Returns the response if it is final. It may come from a web server in front of the API, and then need not be JSON.
pub fn classify(reply: Reply) -> Result<(Response, ResponseBody), Failure> {
    let (head, bytes) = reply.into_parts();
    let text_of = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok());
    let status = head.status.as_u16();
    let mut body = str::from_utf8(&bytes).unwrap_or_default().to_owned();
    let mut parsed = serde_json::from_str::<ResponseBody>(&body);
    let page = || format!("the server returned {} without a JSON object{}", head.status, excerpt(&bytes));
    // Of a web server's errors, only this one is certain to be about the request.
    if status == 413 && parsed.is_err() {
        body = json!({"error": {"code": "request_too_large", "message": page()}}).to_string();
        parsed = serde_json::from_str(&body);
    }
    let is_forbidden_model = |body: &ResponseBody| status == 403 && body.error["code"] == "model_not_allowed";
    let problem = match parsed {
        Ok(parsed) if matches!(status, 200 | 400 | 404 | 413 | 422) || is_forbidden_model(&parsed) => {
            return Ok((Response { status, request_id: text_of("x-request-id").map(str::to_owned), body }, parsed));
        }
        Ok(parsed) => format!("the server returned {}: {}", head.status, parsed.message().unwrap_or("no message")),
        Err(_) => page(),
    };
    Err(match status {
        429 => Failure::Busy,
        300..=399 => {
            let target = text_of("location").unwrap_or("another address");
            Failure::Fatal(format!("the server returned {} and redirects to {target}; check --url", head.status))
        }
        401 | 403 => Failure::Fatal(format!("{problem}; check --api-key")),
        // Cloudflare reports a server that it cannot reach with 520 to 524.
        408 | 502..=504 | 520..=524 | 529 => Failure::Unavailable(problem),
        _ => Failure::Error(problem),
    })
}

/// A colon and the start of a page's text, without HTML tags; empty if the page has no text.
fn excerpt(page: &[u8]) -> String {
    let page = String::from_utf8_lossy(page);
    let texts = page.split('<').map(|piece| piece.split_once('>').map_or(piece, |(_, text)| text));
    let words = texts.flat_map(str::split_whitespace).flat_map(|word| " ".chars().chain(word.chars()));
    let text: String = words.take(EXCERPT_CHARS).collect();
    if text.is_empty() { text } else { format!(":{text}") }
}

/// Fails if several weights have computed the response. A proxy may have joined their headers into one.
fn reported(reply: &Reply) -> Result<Option<ReportedProvenance>, Failure> {
    let mut values = reply.headers().get_all(PROVENANCE_HEADER).iter();
    match (values.next().map(|value| serde_json::from_slice(value.as_bytes())).transpose(), values.next()) {
        (Ok(reported), None) => Ok(reported),
        _ => Err(Failure::Error("the weights have changed while the request ran".into())),
    }
}

fn retry_after(reply: &Reply) -> Option<Duration> {
    let seconds = reply.headers().get(header::RETRY_AFTER)?.to_str().ok()?.trim().parse().ok()?;
    Some(Duration::from_secs(seconds).min(MAX_RETRY_AFTER))
}

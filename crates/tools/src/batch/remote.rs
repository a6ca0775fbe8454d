//! Runs a batch against a server's URL.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use axum::body::Bytes;
use axum::http::{self, Method, header};
use distkv_command::signals::Signals;
use distkv_engine::node::host::Launcher;
use distkv_support::log::status_line;
use distkv_support::web::{CONCURRENCY_HEADER, Trust, api_base, hint};
use futures_util::future::BoxFuture;

use super::Ending;
use super::driver::{self, Backend, Failure, Reply, Settings};
use super::plan::BatchPlan;
use super::served::Served;

const DEFAULT_CONCURRENCY: usize = 256;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Per connection and direction. Large enough for the headers; bodies pass through in pieces.
const BUFFER_BYTES: usize = 32 << 10;

pub struct Options {
    pub url: String,
    pub trust: Trust,
    pub api_key: Option<String>,
    /// The served model name to use instead of the one in the requests.
    pub model: Option<String>,
    pub service_tier: Option<String>,
    pub concurrency: Option<usize>,
    /// Bounds one attempt at a request.
    pub request_timeout: Duration,
    /// Bounds the wait for a server that is unavailable.
    pub wait_limit: Duration,
    /// The number of the job's tasks that send requests, and so share the limits of the API key.
    pub clients: usize,
    /// Whether a launcher started this process. The run then ends if the launcher dies.
    pub is_launched: bool,
}

pub fn run(options: &Options, mut plan: BatchPlan) -> anyhow::Result<ExitCode> {
    let url = &options.url;
    let wait_limit = options.wait_limit;
    let concurrency = options.concurrency.unwrap_or(DEFAULT_CONCURRENCY);
    let config =
        options.trust.config(url)?.max_idle_connections(concurrency).max_idle_connections_per_host(concurrency);
    let config = config.input_buffer_size(BUFFER_BYTES).output_buffer_size(BUFFER_BYTES).max_redirects(0);
    let config = config.timeout_connect(Some(CONNECT_TIMEOUT)).timeout_global(Some(options.request_timeout));
    let server =
        Arc::new(Server { agent: config.build().into(), base: api_base(url), api_key: options.api_key.clone() });

    // The client blocks, so each request in flight has a thread.
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.max_blocking_threads(concurrency).thread_name("request").enable_all().build();
    let runtime = runtime.context("cannot start the async runtime")?;
    let work = async {
        let Listing { served, concurrency_limit: allowed } = server.clone().models(wait_limit).await?;
        let concurrency = allowed.map_or(concurrency, |allowed| (allowed / options.clients).clamp(1, concurrency));
        let model = replacement(plan.usual_model.as_deref(), options.model.clone(), &served.names())?;
        let service_tier = options.service_tier.clone();
        driver::run(&mut plan, server, Settings { concurrency, wait_limit, model, service_tier, served }).await
    };
    let ending = runtime.block_on(async {
        let mut signals = Signals::watch(options.is_launched.then(Launcher::find).flatten())?;
        tokio::select! {
            result = work => result.map(|()| Ending::Finished),
            signal = signals.first() => Ok(Ending::Signal(signal)),
        }
    });
    runtime.shutdown_background();
    plan.finish(ending)
}

/// The model to use instead of `usual`, which most requests name. Fails rather than record an error for each of them.
fn replacement(usual: Option<&str>, given: Option<String>, served: &[&str]) -> anyhow::Result<Option<String>> {
    let Some(name) = given.as_deref().or(usual) else { return Ok(None) };
    let list = served.join(", ");
    ensure!(served.contains(&name), "the server has no model `{name}`; give one of these as MODEL: {list}");
    Ok(given.filter(|given| Some(given.as_str()) != usual))
}

fn concurrency_limit(reply: &Reply) -> Option<usize> {
    reply.headers().get(CONCURRENCY_HEADER)?.to_str().ok()?.parse().ok()
}

struct Listing {
    served: Served,
    /// The most requests that the API key may have in flight.
    concurrency_limit: Option<usize>,
}

struct Server {
    agent: ureq::Agent,
    /// Ends with `/v1`.
    base: String,
    api_key: Option<String>,
}

impl Server {
    /// Waits for the server to be up, and lists its models.
    async fn models(self: Arc<Self>, wait_limit: Duration) -> anyhow::Result<Listing> {
        let started = Instant::now();
        let mut announced = false;
        let classify = |reply: Reply| Ok((concurrency_limit(&reply), driver::classify(reply)?.0));
        let (allowed, response) = loop {
            let problem = match self.clone().send(Method::GET, "/v1/models", Bytes::new()).await.and_then(classify) {
                Ok(listing) => break listing,
                Err(Failure::Busy) => "the server is overloaded".into(),
                Err(Failure::Unavailable(problem)) => problem,
                Err(Failure::Error(problem) | Failure::Fatal(problem)) => bail!("{}/models: {problem}", self.base),
            };
            ensure!(started.elapsed() < wait_limit, "{problem}");
            if !std::mem::replace(&mut announced, true) {
                status_line(format_args!("waiting up to {} s for the server: {problem}", wait_limit.as_secs()));
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        };
        let served = Served::parse(response.body.as_bytes());
        ensure!(!served.names().is_empty(), "{}/models lists no model; is it an OpenAI server?", self.base);
        Ok(Listing { served, concurrency_limit: allowed })
    }

    async fn send(self: Arc<Self>, method: Method, route: &'static str, body: Bytes) -> Result<Reply, Failure> {
        let url = format!("{}{route}", self.base.strip_suffix("/v1").unwrap_or(&self.base));
        let attempt = move || {
            self.exchange(method, &url, &body).map_err(|error| {
                let problem = format!("no response from {url} ({error}){}", hint(&error));
                match error {
                    _ if !hint(&error).is_empty() => Failure::Fatal(problem),
                    ureq::Error::Http(_) | ureq::Error::BadUri(_) => Failure::Fatal(problem),
                    ureq::Error::Timeout(ureq::Timeout::Global) => Failure::Error(problem),
                    _ => Failure::Unavailable(problem),
                }
            })
        };
        tokio::task::spawn_blocking(attempt).await.unwrap_or_else(|error| Err(Failure::Fatal(error.to_string())))
    }

    fn exchange(&self, method: Method, url: &str, body: &[u8]) -> Result<Reply, ureq::Error> {
        let mut request = http::Request::builder().method(method).uri(url);
        if let Some(key) = &self.api_key {
            request = request.header(header::AUTHORIZATION, format!("Bearer {key}"));
        }
        let response = match body {
            [] => self.agent.run(request.body(())?)?,
            _ => self.agent.run(request.header(header::CONTENT_TYPE, "application/json").body(body)?)?,
        };
        let (head, body) = response.into_parts();
        Ok(Reply::from_parts(head, body.into_with_config().read_to_vec()?.into()))
    }
}

impl Backend for Server {
    fn post(self: Arc<Self>, route: &'static str, body: Bytes) -> BoxFuture<'static, Result<Reply, Failure>> {
        Box::pin(self.send(Method::POST, route, body))
    }
}

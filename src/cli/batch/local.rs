//! Runs a batch on a node in this process, which routes its requests as it would a client's.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::{self, StatusCode};
use distkv_engine::node::{ClusterView, host};
use distkv_node::lifecycle::{Duty, Interrupt, ProcessRole};
use distkv_server::{ServingNode, local_router};
use distkv_support::error_line;
use distkv_support::log::status_line;
use distkv_tools::batch::driver::{self, Backend, Failure, Reply, Settings};
use distkv_tools::batch::plan::BatchPlan;
use distkv_tools::batch::served::Served;
use distkv_tools::batch::{Ending, interrupted};
use futures_util::future::{BoxFuture, OptionFuture};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use tokio::sync::oneshot;

use super::{Args, ranks};

/// Requests in flight for each sequence of a step, so that no engine waits for the next request.
const REQUESTS_PER_SEQUENCE: usize = 2;
/// Ranks whose output one of the server's threads detokenizes.
const RANKS_PER_THREAD: usize = 2;

pub fn run_alone(args: &Args, role: &mut ProcessRole, plan: BatchPlan) -> anyhow::Result<ExitCode> {
    run(args, role, async { Ok(plan) })
}

/// Runs rank 0 of a job with several ranks.
pub fn lead(args: &Args, role: &mut ProcessRole) -> anyhow::Result<ExitCode> {
    // The files are read while the model loads. Rank 0 joins the cluster even if that fails or leaves nothing to do,
    // because `srun` would not stop the other ranks.
    let options = args.plan_options();
    let (sender, planned) = oneshot::channel();
    std::thread::Builder::new().name("plan".into()).spawn(move || {
        let report =
            |error: &_| status_line(format_args!("{}; stopping once all ranks have joined", error_line(error)));
        drop(sender.send(BatchPlan::new(&options).inspect_err(report)));
    })?;
    run(args, role, async { planned.await.context("reading the input failed")? })
}

fn run(
    args: &Args,
    role: &mut ProcessRole,
    planned: impl Future<Output = anyhow::Result<BatchPlan>>,
) -> anyhow::Result<ExitCode> {
    ensure!(!args.node.no_model, "--no-model is only for the ranks other than 0");
    let ranks = role.nodes;
    let cores = host::cores(None, 1).max(2);
    // Without a limit, each request in flight could tokenize on a thread of its own.
    let runtime =
        distkv_node::lifecycle::runtime((ranks / RANKS_PER_THREAD).clamp(2, cores)).max_blocking_threads(cores).build();
    let runtime = runtime.context("cannot start the server's threads")?;
    let mut serving = ServingNode::start(std::slice::from_ref(&args.node), &runtime, role, Duty::Batch)?;
    let state = serving.state.clone();
    let view = serving.running.control.view().clone();

    let mut started = None;
    let work = async {
        let deadline = Instant::now() + args.wait_limit();
        while !state.is_ready() {
            tokio::time::sleep(Duration::from_millis(10)).await;
            if Instant::now() > deadline && !state.is_ready() {
                let members = view.members();
                let limit = args.wait_seconds;
                let advice = args.node.fabric.key()?.advice();
                bail!("only {members} other nodes have joined within --wait-seconds {limit}; {advice}");
            }
        }
        let members = view.members();
        let plan = started.insert(planned.await?);
        let model = OptionFuture::from(plan.usual_model.as_ref().map(|name| state.instead_of(name))).await.flatten();
        let default_concurrency = REQUESTS_PER_SEQUENCE * args.node.engine.max_sequences() * (members + 1);
        let node = LocalNode { router: local_router(state), view: view.clone(), members };
        let listing = node.call(http::Request::get("/v1/models").body(Body::empty())?).await?;
        let settings = Settings {
            concurrency: args.concurrency.map_or(default_concurrency, |n| n as usize),
            wait_limit: args.wait_limit(),
            model,
            // A job's own node has no interactive requests to leave time to.
            service_tier: None,
            served: Served::parse(listing.body()),
        };
        driver::run(plan, Arc::new(node), settings).await
    };
    let ending = runtime.block_on(serving.running.run(work)).and_then(|outcome| match outcome {
        Ok(result) => result.map(|()| Ending::Finished),
        Err(Interrupt::Signal(signal)) => Ok(Ending::Signal(signal)),
        Err(Interrupt::DeviceLost) => Err(anyhow!("the device was lost")),
    });
    // The output comes first: a launcher may kill this process while the node shuts down.
    let code = match (started, ending) {
        (Some(plan), ending) => plan.finish(ending),
        (None, Ok(Ending::Signal(signal))) => Ok(interrupted(signal)),
        (None, ending) => ending.map(|_| ExitCode::FAILURE),
    };
    serving.stop(&runtime, async {
        if ranks > 1 {
            ranks::wait_until_followed(&view).await;
        }
    })?;
    code
}

struct LocalNode {
    router: Router,
    view: ClusterView,
    /// The number of other nodes at the start of the run.
    members: usize,
}

impl LocalNode {
    async fn call(&self, request: http::Request<Body>) -> Result<Reply, axum::Error> {
        let Ok(response) = TowerToHyperService::new(self.router.clone()).call(request).await;
        let (head, body) = response.into_parts();
        Ok(Reply::from_parts(head, axum::body::to_bytes(body, usize::MAX).await?))
    }
}

impl Backend for LocalNode {
    fn post(self: Arc<Self>, route: &'static str, body: Bytes) -> BoxFuture<'static, Result<Reply, Failure>> {
        Box::pin(async move {
            let request = http::Request::post(route).body(Body::from(body));
            let request = request.map_err(|error| Failure::Fatal(error.to_string()))?;
            let reply = self.call(request).await.map_err(|error| Failure::Error(error.to_string()))?;
            let is_refused = reply.status() == StatusCode::BAD_REQUEST;
            if is_refused && self.view.members() < self.members && is_too_long(reply.body()) {
                return Err(Failure::Error(
                    "the request is too long, possibly for lack of a lost rank's memory".into(),
                ));
            }
            Ok(reply)
        })
    }
}

/// Recognizes OpenAI's error code and Anthropic's message.
fn is_too_long(body: &[u8]) -> bool {
    let body = String::from_utf8_lossy(body);
    body.contains("context_length_exceeded") || body.contains("prompt is too long")
}

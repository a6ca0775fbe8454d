//! However a runner fails, the client must receive the output of an undisturbed engine, exactly once and in order.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use distkv_cluster::dispatch::message::{HEARTBEAT_TIMEOUT, OfferRefusal, OfferReply, RunnerOutput, WeightsSource};
use distkv_engine::engine::{FinishReason, Rejected, RequestError};
use distkv_model::sampler::TokenLogprobs;
use distkv_node::dispatch::work::Detail;
use serde_json::json;

use super::cluster::until;
use super::scripted::{
    Engine, Incoming, MAX_TOKENS, Mesh, SOURCE, body, complete, count, logprobs, token, token_reply, undisturbed,
};
use crate::server::http::Server;
use crate::server::toy::VOCAB;

const FULL: Rejected = Rejected::Overloaded { waiting: 7 };

/// An ingress with a busy engine, and this many scripted runners.
fn cluster(runners: u64, script: impl Fn(Incoming, &Mesh) + Clone + Send + 'static) -> (Server, Arc<Engine>) {
    let mesh = Mesh::default();
    let engine = Engine::busy();
    let ingress = mesh.server(1, engine.model(), |state| state);
    for id in 2..2 + runners {
        let script = script.clone();
        let shared = mesh.clone();
        mesh.runner(id, move |incoming| script(incoming, &shared));
    }
    mesh.introduce(&ingress);
    (ingress, engine)
}

/// How a runner fails after sending some tokens.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Closes,
    Silent,
    Down,
    Leaves,
    Fails,
    SkipsToken,
    DoublesToken,
    Noise,
    OversizedChunk,
    MalformedFrame,
    UnknownToken,
    NoLogprobs,
    TooManyLogprobs,
    EndsEarly,
    StartsTwice,
    ChangesWeights,
    LongerPrompt,
    DropsRequest,
}

fn fail(mut runner: Incoming, mesh: &Mesh, fault: Fault, sent: usize, has_started: &AtomicBool) {
    runner.begin(sent);
    let output = |output| OfferReply::Output { position: sent as u32, output };
    let odd = |id, logprobs: Option<TokenLogprobs>| {
        output(RunnerOutput::Token { id, detail: logprobs.map(Detail::Logprobs) })
    };
    let reply = match fault {
        Fault::Closes => return,
        Fault::Silent => None,
        Fault::Down => {
            // The ledger could otherwise overtake the acceptance, and the request would move without having started.
            until("the acceptance to arrive", || has_started.load(Ordering::Acquire));
            mesh.declare_dead(2);
            return until("the link to close", || !runner.send([]));
        }
        Fault::Noise => {
            runner.socket.write_all(&[&300u32.to_le_bytes()[..], &[1; 300]].concat()).map(|()| None).unwrap()
        }
        Fault::OversizedChunk => runner.socket.write_all(&u32::MAX.to_le_bytes()).map(|()| None).unwrap(),
        Fault::MalformedFrame => (runner.send_bytes(&[0xff; 9]), None).1,
        Fault::Leaves => Some(OfferReply::Leaving(OfferRefusal::Engine(Rejected::Draining))),
        Fault::Fails => Some(output(RunnerOutput::Failed(RequestError::Internal("out of memory".into())))),
        Fault::SkipsToken => Some(token_reply(sent + 1)),
        Fault::DoublesToken => Some(token_reply(sent - 1)),
        Fault::UnknownToken => Some(odd(VOCAB as u32, Some(logprobs(sent)))),
        Fault::NoLogprobs => Some(odd(token(sent), None)),
        Fault::TooManyLogprobs => {
            Some(odd(token(sent), Some(TokenLogprobs { top: vec![(1, -1.0); 2], ..logprobs(0) })))
        }
        Fault::EndsEarly => Some(output(RunnerOutput::Finished(FinishReason::Length))),
        Fault::StartsTwice => Some(output(RunnerOutput::Started { cached_tokens: 0 })),
        Fault::ChangesWeights => Some(OfferReply::Accepted(WeightsSource { weights: [0; 32], ..SOURCE }.into())),
        Fault::LongerPrompt => {
            Some(output(RunnerOutput::Detail(Detail::PromptLogprobs { offset: 3, logprobs: vec![logprobs(1)] })))
        }
        Fault::DropsRequest => Some(OfferReply::Withdrawn),
    };
    reply.into_iter().for_each(|reply| _ = runner.send([reply]));
    while runner.receive().is_some() {}
}

fn assert_failover(fault: Fault, reason: &str, sent: usize) {
    let has_started = Arc::new(AtomicBool::new(false));
    let seen = has_started.clone();
    let (ingress, engine) = cluster(1, move |runner, mesh| fail(runner, mesh, fault, sent, &seen));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            until("the request to start", || count(&ingress, "placed_elsewhere") > 0);
            has_started.store(true, Ordering::Release);
        });
        assert_eq!(complete(&ingress, &body()), undisturbed(&body()), "{fault:?} after {sent}");
    });
    let metrics = ingress.get("/metrics").body;
    assert!(metrics.contains(&format!("requests_continued_total{{reason=\"{reason}\"}} 1")), "{fault:?}: {metrics}");
    assert_eq!(["placed_elsewhere", "continued", "lost"].map(|name| count(&ingress, name)), [1, 1, 0]);
    let [resumed] = &engine.requests()[..] else { panic!("{fault:?}") };
    // A runner can be declared dead before its tokens have arrived.
    assert!((resumed.resume.len(), resumed.prompt_logprobs) == (sent, false) || fault == Fault::Down, "{fault:?}");
}

#[test]
fn a_request_fails_over_after_every_fault() {
    use Fault::*;
    let garbage = [
        SkipsToken,
        DoublesToken,
        Noise,
        OversizedChunk,
        MalformedFrame,
        UnknownToken,
        NoLogprobs,
        TooManyLogprobs,
        EndsEarly,
        StartsTwice,
        ChangesWeights,
        LongerPrompt,
        DropsRequest,
    ];
    let others = [(Closes, "closed"), (Leaves, "leaving"), (Fails, "failed")];
    for (fault, reason) in others.into_iter().chain(garbage.map(|fault| (fault, "garbage"))) {
        [1, 17, MAX_TOKENS - 1].into_iter().for_each(|sent| assert_failover(fault, reason, sent));
    }
}

#[test]
fn a_silent_runner_fails_over_after_the_heartbeat_timeout() {
    let start = Instant::now();
    assert_failover(Fault::Silent, "silent", 9);
    assert!(start.elapsed() >= HEARTBEAT_TIMEOUT, "failed over before the heartbeat timeout");
}

#[test]
fn a_runner_declared_down_fails_over_despite_heartbeats() {
    assert_failover(Fault::Down, "down", 9);
}

#[test]
fn a_request_lost_before_its_first_token_restarts() {
    for sent in 1..=3 {
        let (ingress, engine) =
            cluster(1, move |mut runner, _| _ = runner.send(runner.replies().into_iter().take(sent)));
        assert_eq!(complete(&ingress, &body()), undisturbed(&body()));
        assert!(engine.requests()[0].prompt_logprobs);
    }
}

#[test]
fn a_request_lost_after_its_last_token_finishes() {
    let (ingress, engine) = cluster(1, |mut runner, _| runner.begin(MAX_TOKENS));
    assert_eq!((complete(&ingress, &body()), engine.requests()), (undisturbed(&body()), Vec::new()));
}

#[test]
fn a_request_survives_repeated_runner_failures_with_one_seed() {
    let seeds = Arc::new(std::sync::Mutex::new(Vec::new()));
    let seen = seeds.clone();
    // More runners than the number of failovers after which a request runs locally.
    let (ingress, engine) = cluster(12, move |mut runner, _| {
        seen.lock().unwrap().push(runner.offer.request.sampling.seed);
        runner.begin(2);
    });
    assert_eq!(complete(&ingress, &body()), undisturbed(&body()));
    assert_eq!(["placed_elsewhere", "continued"].map(|name| count(&ingress, name)), [8, 8]);
    let [resumed] = &engine.requests()[..] else { panic!() };
    assert_eq!((resumed.resume.len(), &seeds.lock().unwrap()[..]), (16, &[resumed.sampling.seed; 8][..]));
    assert!(resumed.sampling.seed.is_some());
}

#[test]
fn nodes_that_decline_are_skipped() {
    let mesh = Mesh::default();
    let engine = Engine::busy();
    let ingress = mesh.server(1, engine.model(), |state| state);
    mesh.listener(2, |mut socket| _ = socket.write_all(b"HTTP/1.1 503 Service Unavailable\r\n\r\n"));
    mesh.listener(3, |mut socket| _ = socket.write_all(&[b'x'; 20_000]));
    mesh.runner(4, |mut runner| _ = runner.send([OfferReply::Refused(OfferRefusal::Engine(FULL))]));
    mesh.introduce(&ingress);
    assert_eq!(complete(&ingress, &body()), undisturbed(&body()));
    assert_eq!(["declined", "placed_elsewhere", "continued"].map(|name| count(&ingress, name)), [3, 0, 0]);
}

#[test]
fn a_lost_request_waits_for_capacity() {
    let (ingress, engine) = cluster(1, |mut runner, _| match runner.offer.resume.is_empty() {
        true => runner.begin(5),
        false => _ = runner.send([OfferReply::Refused(OfferRefusal::OtherModel)]),
    });
    *engine.refuses.lock().unwrap() = Some(FULL);
    std::thread::scope(|scope| {
        scope.spawn(|| (engine.submission(1), engine.refuses.lock().unwrap().take()));
        assert_eq!(complete(&ingress, &body()), undisturbed(&body()));
    });
    assert_eq!(count(&ingress, "lost"), 0);
}

#[test]
fn a_request_that_no_instance_can_hold_ends_after_one_attempt() {
    let (ingress, engine) = cluster(1, |mut runner, _| {
        runner.begin(5);
        runner.send([OfferReply::Exhausted]);
    });
    *engine.refuses.lock().unwrap() = Some(Rejected::TooLong { tokens: 99, limit: 98 });
    let mut shorter = body();
    shorter["max_tokens"] = 5.into();
    assert_eq!(complete(&ingress, &body()), undisturbed(&shorter));
    assert_eq!((engine.requests().len(), count(&ingress, "placed_elsewhere")), (1, 1));
}

#[test]
fn a_pinned_request_whose_adapter_no_runner_has_is_not_told_that_its_model_does_not_exist() {
    let (ingress, engine) = cluster(1, |mut runner, _| {
        assert!(runner.offer.pin.is_some());
        runner.send([OfferReply::Refused(OfferRefusal::NoAdapter)]);
    });
    *engine.refuses.lock().unwrap() = Some(Rejected::Draining);
    let response = ingress.post("/v1/completions", &body());
    assert_eq!((response.status, &response.json()["error"]["code"]), (503, &json!("model_unavailable")));
    assert!(response.body.contains("no node has the adapter"), "{}", response.body);
}

#[test]
fn a_request_that_cannot_be_resumed_fails_with_the_reason() {
    let (ingress, engine) = cluster(1, |mut runner, _| match runner.offer.resume.is_empty() {
        true => runner.begin(5),
        false => _ = runner.send([OfferReply::Refused(OfferRefusal::OtherModel)]),
    });
    *engine.refuses.lock().unwrap() = Some(Rejected::Draining);
    let response = ingress.post("/v1/completions", &body());
    assert_eq!((response.status, &response.json()["error"]["code"]), (503, &json!("model_unavailable")));
    assert_eq!(count(&ingress, "lost"), 1);
}

//! However a runner fails, the client must receive the output of an undisturbed engine, exactly once and in order.

use distkv_engine::engine::{Output, Rejected};
use distkv_kv::rblock::InstanceId;
use distkv_model::sampler::SamplingParams;
use distkv_server::ingress::Keys;
use distkv_server::ingress::wire::Event;

use super::scripted::{Flag, Harness, Incoming, MAX_TOKENS, VOCAB, expected_outputs, frames, outputs, request, token};

const PROMPT: [u32; 4] = [5, 6, 7, 8];

/// How a peer fails after sending some tokens.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Closes,
    Silent,
    Down,
    Leaves,
    Fails,
    SkipsToken,
    DoublesToken,
    SkipsFrame,
    FrameOfAnotherReply,
    OtherKey,
    Noise,
    OversizedFrame,
    UnknownToken,
    NoLogprobs,
    TooManyLogprobs,
    EndsEarly,
    AcceptsTwice,
    PromptAgain,
}

async fn fail(peer: &mut Incoming, fault: Fault, sent: usize, keep: Flag) {
    peer.begin(sent).await;
    let index = peer.forwarded.request.resume.len() + sent;
    let token = |index: usize| Event::Token {
        index: index as u32,
        id: token(&PROMPT, index),
        logprobs: Some(super::scripted::logprobs(index)),
    };
    let odd = |change: fn(&mut u32, &mut Option<distkv_model::sampler::TokenLogprobs>)| {
        let Event::Token { index, mut id, mut logprobs } = token(index) else { unreachable!() };
        change(&mut id, &mut logprobs);
        Event::Token { index, id, logprobs }
    };
    match fault {
        Fault::Closes => {}
        Fault::Silent => keep.wait().await,
        Fault::Down => {
            while !peer.socket_is_closed().await {
                peer.send(Event::Heartbeat).await;
            }
        }
        Fault::Leaves => peer.send(Event::Leaving).await,
        Fault::Fails => {
            peer.send(Event::Failed(distkv_engine::engine::RequestError::Internal("out of memory".into()))).await
        }
        Fault::SkipsToken => peer.send(token(index + 1)).await,
        Fault::DoublesToken => peer.send(token(index.max(1) - 1)).await,
        Fault::SkipsFrame => {
            drop(peer.codec.encode(token(index)));
            peer.send(token(index + 1)).await;
        }
        Fault::FrameOfAnotherReply => {
            let other = super::scripted::keys().reply_codec(&[0; 16]).encode(token(index));
            peer.write(&other).await;
        }
        Fault::OtherKey => {
            let other = Keys::new([6; 32]).reply_codec(&peer.forwarded.id).encode(token(index));
            peer.write(&other).await;
        }
        Fault::Noise => peer.write(&[0x41; 300]).await,
        Fault::OversizedFrame => peer.write(&u32::MAX.to_le_bytes()).await,
        Fault::UnknownToken => peer.send(odd(|id, _| *id = VOCAB as u32)).await,
        Fault::NoLogprobs => peer.send(odd(|_, logprobs| *logprobs = None)).await,
        Fault::TooManyLogprobs => {
            peer.send(odd(|_, logprobs| logprobs.as_mut().unwrap().top.push((1, -1.0)))).await;
        }
        Fault::EndsEarly => peer.send(Event::Finished(distkv_engine::engine::FinishReason::Length)).await,
        Fault::AcceptsTwice => peer.send(Event::Accepted).await,
        Fault::PromptAgain => {
            peer.send(Event::PromptLogprobs { last: true, logprobs: vec![super::scripted::logprobs(1); 3] }).await;
        }
    }
    if !matches!(fault, Fault::Closes | Fault::Silent) {
        peer.closed().await;
    }
}

impl Incoming {
    async fn socket_is_closed(&mut self) -> bool {
        let read = self.socket.readable();
        tokio::time::timeout(std::time::Duration::from_millis(50), read).await.is_ok()
    }
}

async fn assert_failover(fault: Fault, reason: &str, sent: usize) {
    let harness = Harness::new();
    let end = Flag::default();
    let kept = end.clone();
    harness
        .peer(2, move |mut peer| {
            let kept = kept.clone();
            async move { fail(&mut peer, fault, sent, kept).await }
        })
        .await;
    let stream = harness.handle.place(request(&PROMPT)).await.unwrap();
    if fault == Fault::Down {
        harness.ledger.down.lock().unwrap().push(InstanceId(2));
    }
    assert_eq!(outputs(stream).await, expected_outputs(&request(&PROMPT)), "{fault:?} after {sent}");
    end.set();
    let reasons = harness.reasons();
    assert!(reasons.contains(&format!("reason=\"{reason}\"}} 1")), "{fault:?}: {reasons}");
    assert_eq!((harness.count("placed_elsewhere"), harness.count("continued"), harness.count("lost")), (1, 1, 0));
    // The request resumed locally from the tokens already sent, with a fixed seed.
    let seen = harness.engine.seen.lock().unwrap();
    assert_eq!(seen.len(), 1);
    assert_eq!((seen[0].resume.len(), seen[0].prompt_logprobs), (sent, false));
    assert!(seen[0].sampling.seed.is_some());
}

#[tokio::test]
async fn a_request_fails_over_after_every_fault() {
    let faults = [
        (Fault::Closes, "closed"),
        (Fault::Leaves, "leaving"),
        (Fault::Fails, "failed"),
        (Fault::SkipsToken, "garbage"),
        (Fault::DoublesToken, "garbage"),
        (Fault::SkipsFrame, "garbage"),
        (Fault::FrameOfAnotherReply, "garbage"),
        (Fault::OtherKey, "garbage"),
        (Fault::Noise, "garbage"),
        (Fault::OversizedFrame, "garbage"),
        (Fault::UnknownToken, "garbage"),
        (Fault::NoLogprobs, "garbage"),
        (Fault::TooManyLogprobs, "garbage"),
        (Fault::EndsEarly, "garbage"),
        (Fault::AcceptsTwice, "garbage"),
        (Fault::PromptAgain, "garbage"),
    ];
    for (fault, reason) in faults {
        for sent in [1, 17, MAX_TOKENS - 1] {
            assert_failover(fault, reason, sent).await;
        }
    }
}

#[tokio::test]
async fn a_silent_runner_fails_over_after_the_heartbeat_timeout() {
    let start = std::time::Instant::now();
    assert_failover(Fault::Silent, "silent", 9).await;
    let waited = start.elapsed().as_secs_f64();
    println!("failed over after {waited:.2} s");
    assert!(waited >= 1.0, "failed over before the heartbeat timeout");
}

#[tokio::test]
async fn a_runner_declared_down_fails_over_despite_heartbeats() {
    assert_failover(Fault::Down, "down", 9).await;
}

#[tokio::test]
async fn a_request_lost_before_its_first_token_restarts() {
    for sent in 0..3 {
        let harness = Harness::new();
        harness
            .peer(2, move |mut peer| async move {
                peer.accept().await;
                for frame in frames(&peer.forwarded.request).into_iter().take(sent + 1) {
                    peer.send(frame).await;
                }
            })
            .await;
        let stream = harness.handle.place(request(&PROMPT)).await.unwrap();
        assert_eq!(outputs(stream).await, expected_outputs(&request(&PROMPT)));
        assert_eq!(harness.engine.seen.lock().unwrap()[0].prompt_logprobs, sent < 2);
    }
}

#[tokio::test]
async fn a_request_lost_after_its_last_token_finishes() {
    let harness = Harness::new();
    harness.peer(2, |mut peer| async move { peer.begin(MAX_TOKENS).await }).await;
    let stream = harness.handle.place(request(&PROMPT)).await.unwrap();
    assert_eq!(outputs(stream).await, expected_outputs(&request(&PROMPT)));
    assert!(harness.engine.seen.lock().unwrap().is_empty());
}

#[tokio::test]
async fn a_request_survives_repeated_runner_failures() {
    let harness = Harness::new();
    // More peers than the number of failovers after which a request runs locally.
    for instance in 2..14 {
        harness.peer(instance, |mut peer| async move { peer.begin(2).await }).await;
    }
    let stream = harness.handle.place(request(&PROMPT)).await.unwrap();
    assert_eq!(outputs(stream).await, expected_outputs(&request(&PROMPT)));
    assert_eq!((harness.count("placed_elsewhere"), harness.count("continued")), (8, 8));
    let seen = harness.engine.seen.lock().unwrap();
    assert_eq!((seen.len(), seen[0].resume.len()), (1, 16));
}

#[tokio::test]
async fn a_client_disconnect_closes_the_runner_connection() {
    let harness = Harness::new();
    let gone = Flag::default();
    let flag = gone.clone();
    harness
        .peer(2, move |mut peer| {
            let flag = flag.clone();
            async move {
                peer.begin(3).await;
                peer.closed().await;
                flag.set();
            }
        })
        .await;
    let mut stream = harness.handle.place(request(&PROMPT)).await.unwrap();
    assert!(matches!(stream.next().await, Some(Output::Started { .. })));
    drop(stream);
    gone.wait().await;
    assert_eq!(harness.count("continued"), 0);
}

#[tokio::test]
async fn peers_that_decline_are_skipped() {
    let harness = Harness::new();
    harness.peer(2, |mut peer| async move { peer.write(b"HTTP/1.1 503 Service Unavailable\r\n\r\n").await }).await;
    harness.peer(3, |mut peer| async move { peer.write(&[b'x'; 20_000]).await }).await;
    harness
        .peer(4, |mut peer| async move {
            peer.accept().await;
            peer.send(Event::Refused(Rejected::Overloaded { waiting: 9 })).await;
        })
        .await;
    let stream = harness.handle.place(request(&PROMPT)).await.unwrap();
    assert_eq!(outputs(stream).await, expected_outputs(&request(&PROMPT)));
    assert_eq!((harness.count("declined"), harness.count("placed_elsewhere"), harness.count("continued")), (3, 0, 0));
}

#[tokio::test]
async fn a_locally_rejected_request_is_forwarded_only_to_a_free_peer() {
    let harness = Harness::new();
    let full = Rejected::Overloaded { waiting: 7 };
    *harness.engine.refuses.lock().unwrap() = Some(full.clone());
    assert_eq!(harness.handle.place(request(&PROMPT)).await.err(), Some(full.clone()));
    harness
        .peer(2, |mut peer| async move {
            peer.begin(MAX_TOKENS).await;
            peer.send(Event::Finished(distkv_engine::engine::FinishReason::Length)).await;
        })
        .await;
    let stream = harness.handle.place(request(&PROMPT)).await.unwrap();
    assert_eq!(outputs(stream).await, expected_outputs(&request(&PROMPT)));
    // If the peer has a queue too, the local rejection is returned.
    harness.ledger.candidates.lock().unwrap()[0].load.waiting = 3;
    assert_eq!(harness.handle.place(request(&PROMPT)).await.err(), Some(full));
}

#[tokio::test]
async fn a_lost_request_waits_for_capacity() {
    let harness = Harness::new();
    *harness.engine.refuses.lock().unwrap() = Some(Rejected::Overloaded { waiting: 7 });
    harness.peer(2, |mut peer| async move { peer.begin(5).await }).await;
    let stream = harness.handle.place(request(&PROMPT)).await.unwrap();
    let all = tokio::spawn(outputs(stream));
    while harness.engine.seen.lock().unwrap().len() < 2 {
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    *harness.engine.refuses.lock().unwrap() = None;
    assert_eq!(all.await.unwrap(), expected_outputs(&request(&PROMPT)));
    assert_eq!(harness.count("lost"), 0);
}

#[tokio::test]
async fn a_request_that_no_instance_can_hold_ends_after_one_attempt() {
    let harness = Harness::new();
    *harness.engine.refuses.lock().unwrap() = Some(Rejected::TooLong { tokens: 99, limit: 98 });
    harness
        .peer(2, |mut peer| async move {
            peer.begin(5).await;
            peer.send(Event::Exhausted).await;
        })
        .await;
    let all = outputs(harness.handle.place(request(&PROMPT)).await.unwrap()).await;
    assert_eq!(all.iter().filter(|output| matches!(output, Output::Token { .. })).count(), 5);
    assert_eq!(all.last(), Some(&Output::Finished { reason: distkv_engine::engine::FinishReason::Length }));
    assert_eq!((harness.engine.seen.lock().unwrap().len(), harness.count("placed_elsewhere")), (1, 1));
}

#[tokio::test]
async fn a_request_that_cannot_be_resumed_fails_with_the_reason() {
    let harness = Harness::new();
    *harness.engine.refuses.lock().unwrap() = Some(Rejected::Draining);
    harness.peer(2, |mut peer| async move { peer.begin(5).await }).await;
    let stream = harness.handle.place(request(&PROMPT)).await.unwrap();
    let all = outputs(stream).await;
    let Some(Output::Failed(distkv_engine::engine::RequestError::NodeEnds(message))) = all.last() else {
        panic!("{all:?}")
    };
    assert!(message.ends_with("this node ends: send the request again"), "{message}");
    assert_eq!(harness.count("lost"), 1);
}

#[tokio::test]
async fn a_client_seed_survives_failover() {
    let harness = Harness::new();
    let mut seeded = request(&PROMPT);
    seeded.sampling = SamplingParams { seed: Some(77), ..seeded.sampling };
    harness
        .peer(2, |mut peer| async move {
            assert_eq!(peer.forwarded.request.sampling.seed, Some(77));
            peer.begin(4).await;
        })
        .await;
    outputs(harness.handle.place(seeded).await.unwrap()).await;
    assert_eq!(harness.engine.seen.lock().unwrap()[0].sampling.seed, Some(77));
}

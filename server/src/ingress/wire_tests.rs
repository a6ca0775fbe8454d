//! Round-trip, truncation and corruption tests for forwarded requests and reply frames.

use distkv_model::structured_output::Constraint;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

fn forwarded_request() -> impl Strategy<Value = ForwardedRequest> {
    let sampling = (
        (0f32..9.0, 0.1f32..=1.0, 0f32..=1.0, 0.5f32..2.0, -2f32..=2.0, -2f32..=2.0),
        (any::<u32>(), any::<u64>(), prop::option::of(0..=MAX_LOGPROBS)),
        (vec((any::<u32>(), -100f32..=100.0), 0..4), any::<u32>(), prop::option::of("[a-z{}é]{1,20}")),
    )
        .prop_map(
            |((t, p, m, repetition, presence, frequency), (top_k, seed, logprobs), (logit_bias, min, grammar))| {
                SamplingParams {
                    temperature: t,
                    top_p: p,
                    top_k,
                    min_p: m,
                    seed: Some(seed),
                    repetition_penalty: repetition,
                    presence_penalty: presence,
                    frequency_penalty: frequency,
                    logit_bias,
                    logprobs,
                    min_tokens: min as usize,
                    constraint: grammar.as_deref().map(Constraint::from_text),
                    routing_from: logprobs,
                    keeps_stop_token: seed % 2 == 0,
                    processed_logprobs: seed % 3 == 0,
                }
            },
        );
    let lists = (vec(any::<u32>(), 1..20), vec(any::<u32>(), 0..4), vec(any::<u32>(), 0..9), 1usize..99);
    (any::<([[u8; 16]; 2], [u64; 4], [u8; 32], bool, i64)>(), sampling, lists).prop_map(
        |(
            ([id, salt], [from, to, tenant, request], model, prompt_logprobs, priority),
            sampling,
            (prompt, stop_tokens, resume, more),
        )| {
            ForwardedRequest {
                state: Mark::default(),
                id,
                from: InstanceId(from),
                to: InstanceId(to),
                model,
                images: Vec::new(),
                adapter: (from % 2 == 0).then_some(distkv_kv::name::AdapterId(model)),
                request: Request {
                    adapter: None,
                    images: Vec::new(),
                    salt: Salt(salt),
                    flow: Flow { tenant, priority, request, arrived_us: !request },
                    prompt,
                    sampling,
                    max_tokens: resume.len() + more,
                    stop_tokens,
                    prompt_logprobs,
                    resume,
                },
            }
        },
    )
}

fn frame() -> impl Strategy<Value = Frame> {
    let logprobs = || {
        (-99f32..0.0, vec((any::<u32>(), -99f32..0.0), 0..=MAX_LOGPROBS as usize))
            .prop_map(|(chosen, top)| TokenLogprobs { sampled: chosen, rank: Some(7), top })
    };
    let event = prop_oneof![
        Just(Event::Heartbeat),
        Just(Event::Accepted),
        prop_oneof![Just(Event::Leaving), Just(Event::Exhausted)],
        Just(Event::Refused(Rejected::Draining)),
        Just(Event::Refused(Rejected::Unavailable("a creditor does not work".into()))),
        any::<[u32; 2]>()
            .prop_map(|[t, l]| Event::Refused(Rejected::TooLong { tokens: t as usize, limit: l as usize })),
        any::<u32>().prop_map(|n| Event::Refused(Rejected::Overloaded { waiting: n as usize })),
        any::<u32>().prop_map(|n| Event::Started { cached_tokens: n as usize }),
        (any::<bool>(), vec(logprobs(), 0..9)).prop_map(|(last, logprobs)| Event::PromptLogprobs { last, logprobs }),
        (any::<u32>(), any::<u32>(), prop::option::of(logprobs())).prop_map(|(index, id, logprobs)| Event::Token {
            index,
            id,
            logprobs
        }),
        any::<bool>().prop_map(|stop| Event::Finished(if stop { FinishReason::Stop } else { FinishReason::Length })),
        "[a-zé ]{0,40}".prop_map(|message| Event::Failed(RequestError::Image(message))),
    ];
    (any::<u32>(), event).prop_map(|(number, event)| Frame { number, event })
}

type Damage = Vec<(prop::sample::Index, u8)>;

fn damage() -> impl Strategy<Value = Damage> {
    vec((any::<prop::sample::Index>(), any::<u8>()), 1..8)
}

fn damaged(mut bytes: Vec<u8>, damage: Damage) -> Vec<u8> {
    for (at, value) in damage {
        let at = at.index(bytes.len());
        bytes[at] = value;
    }
    bytes
}

proptest! {
    #[test]
    fn a_forwarded_request_round_trips(forwarded in forwarded_request(), damage in damage()) {
        let mut bytes = Vec::new();
        forwarded.encode(&mut bytes);
        prop_assert!(is_sendable(&forwarded.request));
        prop_assert_eq!(&ForwardedRequest::decode(&bytes), &Ok(forwarded));
        for end in 0..bytes.len() {
            prop_assert!(ForwardedRequest::decode(&bytes[..end]).is_err());
        }
        let bytes = damaged(bytes, damage);
        if let Ok(forwarded) = ForwardedRequest::decode(&bytes) {
            let mut again = Vec::new();
            forwarded.encode(&mut again);
            prop_assert_eq!(again, bytes, "a request has exactly one encoding");
        }
    }

    #[test]
    fn a_request_outside_the_limits_is_rejected(mut forwarded in forwarded_request(), field in 0..6) {
        let request = &mut forwarded.request;
        match field {
            0 => request.prompt.clear(),
            1 => request.max_tokens = request.resume.len(),
            2 => request.stop_tokens = vec![0; MAX_STOP_TOKENS + 1],
            3 => request.sampling.temperature = f32::NAN,
            4 => request.sampling.logprobs = Some(MAX_LOGPROBS + 1),
            _ => request.sampling.constraint = Some(Constraint::from_text(&"a".repeat(MAX_GRAMMAR + 1))),
        }
        let mut bytes = Vec::new();
        forwarded.encode(&mut bytes);
        prop_assert!(ForwardedRequest::decode(&bytes).is_err());
    }

    #[test]
    fn a_frame_round_trips(frame in frame(), damage in damage()) {
        let mut bytes = Vec::new();
        frame.encode(&mut bytes);
        prop_assert_eq!(&Frame::decode(&bytes), &Ok(frame));
        for end in 0..bytes.len() {
            prop_assert!(Frame::decode(&bytes[..end]).is_err());
        }
        let bytes = damaged(bytes, damage);
        if let Ok(frame) = Frame::decode(&bytes) {
            let mut again = Vec::new();
            frame.encode(&mut again);
            prop_assert_eq!(again, bytes, "a frame has exactly one encoding");
        }
    }

    #[test]
    fn decoding_arbitrary_bytes_never_panics(bytes in vec(any::<u8>(), 0..300)) {
        let (_, _) = (ForwardedRequest::decode(&bytes), Frame::decode(&bytes));
    }
}

#[test]
fn a_request_of_the_previous_release_is_refused_by_its_version() {
    let error = ForwardedRequest::decode(&[6; 200]).unwrap_err().to_string();
    assert!(error.contains("version 6 of the protocol between ingress and runner"), "{error}");
}

#[test]
fn the_largest_frames_fit_the_size_limit() {
    for (alternatives, frames) in [(20, 3), (MAX_LOGPROBS as usize, 103)] {
        let position = TokenLogprobs { sampled: 0.0, rank: Some(u32::MAX), top: vec![(u32::MAX, 0.0); alternatives] };
        let all = vec![position; 2 * MAX_POSITIONS + 1];
        let events = Event::from_output(Output::PromptLogprobs(all.clone()), 0);
        assert_eq!(events.len(), frames);
        let mut back = Vec::new();
        for (i, event) in events.into_iter().enumerate() {
            let mut bytes = Vec::new();
            Frame { number: 0, event: event.clone() }.encode(&mut bytes);
            assert!(bytes.len() + 64 < MAX_FRAME);
            let Event::PromptLogprobs { last, logprobs } = event else { panic!("{event:?}") };
            assert_eq!(last, i + 1 == frames);
            back.extend(logprobs);
        }
        assert_eq!(back, all);
    }
    assert_eq!(
        Event::from_output(Output::PromptLogprobs(Vec::new()), 0),
        [Event::PromptLogprobs { last: true, logprobs: Vec::new() }]
    );
    let long = "é".repeat(9999);
    let mut bytes = Vec::new();
    Frame { number: 0, event: Event::Failed(RequestError::Internal(long.clone())) }.encode(&mut bytes);
    let Ok(Frame { event: Event::Failed(RequestError::Internal(cut)), .. }) = Frame::decode(&bytes) else {
        panic!("expected a Failed frame")
    };
    assert!(long.starts_with(&cut) && cut.len() <= 4096);
}

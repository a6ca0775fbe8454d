use std::time::Duration;

use distkv_cluster::control::residency_row::ModelId;
use distkv_cluster::dispatch::message::{OfferId, OfferReply, RequestOffer};
use distkv_codec::to_vec;
use distkv_text::structured_output::Constraint;

use super::*;

const ID: OfferId = OfferId { request: 1, attempt: 2 };

fn offer() -> RequestOffer<TokenizedRequest> {
    let work = TokenizedRequest {
        request_id: "req_1".into(),
        vocabulary: [1; 32],
        key: Presented::Key([2; 32]),
        salts: Salts::default().with(b"secret"),
        adapter: Some("tuned".into()),
        updates: None,
        is_timed_by_runner: true,
        prompt: (0..30_000).collect(),
        inputs: Vec::new(),
        images: Vec::new(),
        sampling: SamplingParams { logprobs: Some(20), routing_from: Some(0), ..SamplingParams::default() },
        stop_tokens: vec![3],
        prompt_logprobs: true,
        flow: Flow { tenant: 3, priority: -2, request: 7, arrived_us: 11 },
    };
    let model = ModelId([4; 6]);
    let age = Duration::from_secs(5);
    let resume = vec![6];
    RequestOffer {
        id: ID,
        model,
        pin: None,
        has_place: false,
        can_return: true,
        age,
        resume,
        max_tokens: 2,
        request: work,
    }
}

#[test]
fn an_offer_arrives_as_it_was_sent_unless_a_value_is_out_of_range() {
    let bytes = to_vec(&IngressMessage::Offer(offer().into()));
    assert_eq!(decode_message(&bytes), Ok(IngressMessage::Offer(offer().into())));
    assert!(bytes.len() <= offer().request.bytes());
    let faults: [fn(&mut RequestOffer<TokenizedRequest>); 7] = [
        |offer| offer.request.inputs.push(InputSpan { tokens: 30_000, ..InputSpan::default() }),
        |offer| (offer.max_tokens, offer.resume, offer.request.inputs) = (0, Vec::new(), vec![InputSpan::default()]),
        |offer| offer.request.prompt = Default::default(),
        |offer| offer.resume.push(7),
        |offer| offer.max_tokens = usize::MAX,
        |offer| offer.request.sampling.temperature = f32::NAN,
        |offer| offer.request.sampling.constraint = Some(Constraint::from_text(&"a".repeat(MAX_GRAMMAR + 1))),
    ];
    for (index, fault) in faults.into_iter().enumerate() {
        let mut offer = offer();
        fault(&mut offer);
        assert!(decode_message(&to_vec(&IngressMessage::Offer(offer.into()))).is_err(), "{index}");
    }
}

#[test]
fn large_outputs_travel_in_parts_that_the_ingress_accepts() {
    let work = offer().request;
    let mut parts = Vec::new();
    let position = |at: usize| TokenLogprobs { sampled: -(at as f32), rank: 1, top: vec![(at as u32, -0.5); 20] };
    let logprobs = Vec::from_iter((1..work.prompt.len()).map(position));
    let experts = Vec::from_iter(0..u16::MAX);
    split(engine::EngineOutput::PromptLogprobs(logprobs.clone()), |part| parts.push(part));
    split(engine::EngineOutput::Routing { offset: 0, experts: experts.clone() }, |part| parts.push(part));
    let mut gathered = (Vec::new(), Vec::new());
    for output in parts {
        assert!(work.allows(&output, 2, 10));
        let frame =
            RunnerFrame { received: 0, status: None, replies: vec![(ID, OfferReply::Output { position: 0, output })] };
        assert!(to_vec(&frame).len() < 128 << 10);
        match decode_frame(&to_vec(&frame)).unwrap().replies.remove(0).1 {
            OfferReply::Output {
                output: RunnerOutput::Detail(Detail::PromptLogprobs { offset, logprobs }), ..
            } => {
                assert_eq!(offset, gathered.0.len());
                gathered.0.extend(logprobs);
            }
            OfferReply::Output { output: RunnerOutput::Detail(Detail::Routing { offset, experts }), .. } => {
                assert_eq!(offset, gathered.1.len());
                gathered.1.extend(experts);
            }
            other => panic!("{other:?}"),
        }
    }
    assert!(gathered == (logprobs, experts));
}

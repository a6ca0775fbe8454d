//! An encoder's engine, over a device whose steps the test ends.

use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};

use distkv_compute::device::DeviceError;
use distkv_engine::engine::encoder::{Encoded, EncoderConfig, EncoderEngine};
use distkv_engine::engine::{
    Command, EngineOutput, EngineRequest, EngineStream, FinishReason, InputSpan, Rejected, RequestError, Running,
};
use distkv_model::encoder::Input;
use distkv_schedule::encoding::EncoderLimits;

use super::write_bert;
use crate::common::cluster::greedy;
use crate::ingress::cluster::TIMEOUT;

struct Rig {
    engine: Running,
    /// The tokens of each step that begins.
    steps: Receiver<Vec<u32>>,
    outcomes: Sender<Result<(), DeviceError>>,
}

impl Rig {
    /// A step has four tokens, and an input's vector is its first token.
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        write_bert(folder.path(), &[]);
        let model = distkv_model::load::open(folder.path()).unwrap().encoder.unwrap();
        let (begun, steps) = channel();
        let (outcomes, outcome) = channel::<Result<(), DeviceError>>();
        let encode = move |inputs: &[Input], _| {
            begun.send(inputs.iter().flat_map(|input| input.tokens.clone()).collect()).unwrap();
            let vectors = inputs.iter().map(|input| vec![input.tokens[0] as f32]).collect();
            outcome.recv().unwrap().map(|()| Encoded { vectors, ..Encoded::default() })
        };
        let limits = EncoderLimits { rows: 4, inputs: 4, longest_step: None };
        let config = EncoderConfig { limits, max_len: 8, max_waiting: 3 };
        Self { engine: EncoderEngine::start(config, model, Box::new(encode)).unwrap(), steps, outcomes }
    }

    /// Each token is an input.
    fn submit(&self, tokens: &[u32]) -> Result<EngineStream, Rejected> {
        let inputs = vec![InputSpan { tokens: 1, ..InputSpan::default() }; tokens.len()];
        self.engine.handle.submit(EngineRequest { inputs, ..greedy(tokens.into(), 0) })
    }

    fn begins(&self) -> Vec<u32> {
        self.steps.recv_timeout(TIMEOUT).unwrap()
    }

    fn end(&self, outcome: Result<(), DeviceError>) {
        self.outcomes.send(outcome).unwrap();
    }

    fn stop(self) {
        self.engine.commands.send(Command::Stop).unwrap();
        self.engine.thread.join().unwrap();
    }
}

fn outputs(mut stream: EngineStream) -> Vec<EngineOutput> {
    std::iter::from_fn(|| stream.blocking_next()).collect()
}

fn success(vectors: &[f32]) -> [EngineOutput; 3] {
    let reason = FinishReason::Stop;
    [
        EngineOutput::Started { cached_tokens: 0 },
        EngineOutput::Embedding(vectors.into()),
        EngineOutput::Finished { reason },
    ]
}

#[test]
fn requests_share_steps_within_the_limit_of_the_queue_unless_they_are_canceled() {
    let rig = Rig::new();
    let first = rig.submit(&[1]).unwrap();
    assert_eq!(rig.begins(), [1]);
    let [second, canceled, third] = [&[2, 3][..], &[9], &[4, 5, 6]].map(|tokens| rig.submit(tokens).unwrap());
    assert_eq!(rig.submit(&[7]).err(), Some(Rejected::Overloaded { waiting: 3 }));
    let stats = rig.engine.handle.stats();
    assert_eq!((stats.running, stats.queued, stats.backlog.prefill_rows), (1, 3, 1));
    drop(canceled);
    rig.engine.draining.store(true, Ordering::Release);
    assert_eq!(rig.submit(&[7]).err(), Some(Rejected::Draining));
    for expected in [&[2, 3, 4, 5][..], &[6]] {
        rig.end(Ok(()));
        assert_eq!(rig.begins(), expected);
    }
    rig.end(Ok(()));
    assert_eq!([first, second, third].map(outputs), [&[1.0][..], &[2.0, 3.0], &[4.0, 5.0, 6.0]].map(success));
    assert_eq!(rig.engine.handle.stats().prompt_tokens, 6);
    rig.stop();
}

#[test]
fn an_invalid_request_reaches_no_step() {
    let rig = Rig::new();
    let span = |tokens| vec![InputSpan { tokens, ..InputSpan::default() }];
    for request in [
        greedy(vec![1], 1),
        greedy(vec![260], 0),
        EngineRequest { inputs: span(1), ..greedy(vec![1, 2], 0) },
        EngineRequest { inputs: span(3), ..greedy(vec![1, 2], 0) },
        EngineRequest { inputs: [span(0), span(1)].concat(), ..greedy(vec![1], 0) },
    ] {
        let outputs = outputs(rig.engine.handle.resume(request.clone()).unwrap());
        assert!(matches!(outputs[..], [EngineOutput::Failed(_)]), "{request:?}");
    }
    assert_eq!(rig.engine.handle.submit(greedy(vec![1; 9], 0)).err(), Some(Rejected::TooLong { tokens: 9, limit: 8 }));
    assert!(rig.steps.try_recv().is_err());
    rig.stop();
}

#[test]
fn a_failed_step_ends_its_requests_and_a_lost_device_ends_all() {
    let rig = Rig::new();
    let failed = rig.submit(&[1; 6]).unwrap();
    rig.begins();
    let running = rig.submit(&[2]).unwrap();
    rig.end(Err(DeviceError::OutOfMemory("on purpose".into())));
    assert!(matches!(outputs(failed).pop(), Some(EngineOutput::Failed(RequestError::Internal(_)))));
    assert_eq!(rig.begins(), [2]);
    let queued = rig.submit(&[3]).unwrap();
    rig.end(Err(DeviceError::Lost("on purpose".into())));
    for stream in [running, queued] {
        assert!(matches!(outputs(stream).pop(), Some(EngineOutput::Failed(RequestError::NodeEnds(_)))));
    }
    assert!(rig.engine.lost.reason().is_some() && rig.submit(&[4]).err() == Some(Rejected::Draining));
    rig.stop();
}

//! Lets another upstream continue a stream exactly where a lost one has stopped.
//!
//! The events of a stream follow from its request, its [origin](crate::arrival::Origin), the engine's outputs, and the
//! order in which the choices took turns. An upstream sends the last two along with the events, as a *journal* that the
//! front only stores. The next upstream replays the journal without sending anything, and its engines resume after the
//! recorded tokens.

use std::collections::VecDeque;
use std::sync::Arc;

use distkv_engine::engine::{self, EngineHandle, FinishReason, Output, Rejected, Request};
use distkv_model::sampler::TokenLogprobs;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

pub(crate) use super::wire::{End, Piece};
use crate::error::ApiError;

/// A relayed request's journal so far, and where the pieces of its stream go.
#[derive(Clone)]
pub(crate) struct Transcript {
    pub journal: Arc<[u8]>,
    pub pieces: mpsc::Sender<Piece>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Step {
    /// The first step: a digest of the prompts' tokens and the adapter.
    Prompts([u8; 32]),
    /// What a choice has read from its engine.
    Output(usize, Recorded),
    Turn(Turn),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Turn {
    /// This choice has had an event.
    Choice(usize),
    /// The stream was idle.
    KeepAlive,
}

/// An [`Output`] that does not end the stream.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Recorded {
    Started(usize),
    Version(String),
    PromptLogprobs(Vec<TokenLogprobs>),
    Routing(usize, Vec<u16>),
    Token(u32, Option<TokenLogprobs>),
    Finished(FinishReason),
}

impl Recorded {
    fn of(output: &Output) -> Option<Self> {
        Some(match output.clone() {
            Output::Started { cached_tokens } => Self::Started(cached_tokens),
            Output::Version(version) => Self::Version(version.to_string()),
            Output::PromptLogprobs(logprobs) => Self::PromptLogprobs(logprobs),
            Output::Routing { offset, experts } => Self::Routing(offset, experts),
            Output::Token { id, logprobs } => Self::Token(id, logprobs),
            Output::Finished { reason } => Self::Finished(reason),
            Output::Embedding(_) | Output::Failed(_) => return None,
        })
    }
}

/// The steps since the last piece. It stays empty unless the stream is relayed.
#[derive(Default)]
pub(crate) struct Journal {
    is_kept: bool,
    bytes: Vec<u8>,
}

impl Journal {
    fn add(&mut self, step: &Step) {
        if self.is_kept {
            distkv_codec::encode(step, &mut self.bytes);
        }
    }

    pub fn add_event(&mut self, choice: usize, source: &mut Source) {
        let outputs = source.recorded.iter_mut().flat_map(|outputs| outputs.drain(..));
        outputs.for_each(|output| self.add(&Step::Output(choice, output)));
        self.add(&Step::Turn(Turn::Choice(choice)));
    }

    pub fn add_keep_alive(&mut self) {
        self.add(&Step::Turn(Turn::KeepAlive));
    }

    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.bytes)
    }
}

/// The outputs of one choice: first those of a journal, and then those of its engine.
#[derive(Default)]
pub(crate) struct Source {
    replayed: VecDeque<Output>,
    live: Option<engine::Stream>,
    has_started: bool,
    has_finished: bool,
    /// The live outputs that are not in the journal yet, if one is kept.
    recorded: Option<Vec<Recorded>>,
}

impl Source {
    pub fn is_replaying(&self) -> bool {
        !self.replayed.is_empty()
    }

    pub async fn next(&mut self) -> Option<Output> {
        if let Some(output) = self.replayed.pop_front() {
            return Some(output);
        }
        loop {
            let output = self.live.as_mut()?.next().await?;
            if !matches!(output, Output::Started { .. }) || !std::mem::replace(&mut self.has_started, true) {
                self.recorded.iter_mut().for_each(|recorded| recorded.extend(Recorded::of(&output)));
                return Some(output);
            }
        }
    }

    /// Runs what the journal has left of `request`.
    pub async fn start(mut self, engine: &EngineHandle, request: Request) -> Result<Self, Rejected> {
        let has_stopped = request.resume.last().is_some_and(|token| request.stop_tokens.contains(token));
        if self.has_finished {
            return Ok(self);
        }
        if has_stopped || request.resume.len() >= request.max_tokens.max(1) {
            let reason = if has_stopped { FinishReason::Stop } else { FinishReason::Length };
            self.replayed.push_back(Output::Finished { reason });
        } else {
            self.live = Some(engine.place(request).await?);
        }
        Ok(self)
    }

    /// Moves `request` past an output. Returns `None` if no engine can have sent that.
    fn replay(&mut self, recorded: Recorded, request: &mut Request, vocab: usize) -> Option<()> {
        let is_known = |id: u32| (id as usize) < vocab;
        let are_known = |logprobs: &TokenLogprobs| logprobs.top.iter().all(|(id, _)| is_known(*id));
        let (is_valid, output) = match recorded {
            Recorded::Started(cached_tokens) => {
                let is_first = !std::mem::replace(&mut self.has_started, true);
                (is_first && cached_tokens <= request.prompt.len(), Output::Started { cached_tokens })
            }
            Recorded::Version(version) => (true, Output::Version(version.into())),
            Recorded::PromptLogprobs(all) => {
                let is_due = self.has_started && std::mem::take(&mut request.prompt_logprobs);
                (
                    is_due && all.len() + 1 == request.prompt.len() && all.iter().all(are_known),
                    Output::PromptLogprobs(all),
                )
            }
            Recorded::Routing(offset, experts) => (true, Output::Routing { offset, experts }),
            Recorded::Token(id, logprobs) => {
                let is_due = self.has_started && !request.prompt_logprobs && request.resume.len() < request.max_tokens;
                let is_as_requested = logprobs.is_some() == request.sampling.logprobs.is_some();
                request.resume.push(id);
                (
                    is_due && is_as_requested && is_known(id) && logprobs.iter().all(are_known),
                    Output::Token { id, logprobs },
                )
            }
            Recorded::Finished(reason) => (self.has_started, Output::Finished { reason }),
        };
        let has_finished = std::mem::replace(&mut self.has_finished, matches!(output, Output::Finished { .. }));
        self.replayed.push_back(output);
        (is_valid && !has_finished).then_some(())
    }
}

/// What a stream has done on earlier upstreams.
#[derive(Default)]
pub(crate) struct Past {
    pub turns: VecDeque<Turn>,
    pub journal: Journal,
}

impl Past {
    /// Moves the `requests` of a response's choices past the `journal`, which is `None` unless the response is a
    /// relayed stream. Also returns a source for each choice.
    pub fn read(
        journal: Option<&[u8]>,
        requests: &mut [&mut Request],
        vocab: usize,
    ) -> Result<(Self, Vec<Source>), ApiError> {
        let source = || Source { recorded: journal.map(|_| Vec::new()), ..Source::default() };
        let (mut past, mut sources) = (Self::default(), requests.iter().map(|_| source()).collect::<Vec<_>>());
        let Some(journal) = journal else { return Ok((past, sources)) };
        past.journal.is_kept = true;
        let prompts = distkv_codec::to_vec(&Step::Prompts(digest(requests)));
        if journal.is_empty() {
            past.journal.bytes = prompts;
            return Ok((past, sources));
        }
        let differs =
            || ApiError::internal("this node has another prompt or adapter for the stream that it is to continue");
        let mut rest = journal.strip_prefix(&prompts[..]).ok_or_else(differs)?;
        while !rest.is_empty() {
            let step;
            (step, rest) = distkv_codec::decode_header(rest).map_err(|_| invalid_journal())?;
            match step {
                Step::Output(choice, output) if choice < sources.len() => {
                    sources[choice].replay(output, requests[choice], vocab).ok_or_else(invalid_journal)?;
                }
                Step::Turn(turn) => past.turns.push_back(turn),
                Step::Output(..) | Step::Prompts(_) => return Err(invalid_journal()),
            }
        }
        Ok((past, sources))
    }
}

pub(crate) fn invalid_journal() -> ApiError {
    ApiError::internal("the record of the stream that this node is to continue is not valid")
}

fn digest(requests: &[&mut Request]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    for request in requests {
        hasher.update(&distkv_codec::to_vec(&(request.prompt.len(), request.variant(None).adapter)));
        hasher.update(bytemuck::cast_slice(&request.prompt));
    }
    *hasher.finalize().as_bytes()
}

#[cfg(test)]
mod tests {
    use distkv_engine::engine::Flow;
    use distkv_kv::name::Salt;

    use super::*;

    fn request(prompt: &[u32]) -> Request {
        let flow = Flow { tenant: 0, priority: 0, request: 0, arrived_us: 0 };
        let (images, sampling, stop_tokens, resume) = Default::default();
        let (prompt, salt, adapter) = (prompt.to_vec(), Salt::NONE, None);
        Request {
            prompt,
            images,
            sampling,
            max_tokens: 2,
            stop_tokens,
            prompt_logprobs: false,
            resume,
            salt,
            flow,
            adapter,
        }
    }

    /// The tokens from which a request for `prompt` resumes, after `outputs` for the prompt `[1, 2]`.
    fn resumed(prompt: &[u32], outputs: &[(usize, Recorded)]) -> Result<Vec<u32>, ApiError> {
        let (Past { mut journal, .. }, _) = Past::read(Some(&[]), &mut [&mut request(&[1, 2])], 10)?;
        outputs.iter().for_each(|(choice, output)| journal.add(&Step::Output(*choice, output.clone())));
        let mut request = request(prompt);
        Past::read(Some(&journal.take()), &mut [&mut request], 10)?;
        Ok(request.resume)
    }

    #[test]
    fn only_a_journal_that_an_engine_can_have_written_for_the_prompt_is_replayed() {
        let (started, token) = ((0, Recorded::Started(0)), |id| (0, Recorded::Token(id, None)));
        assert_eq!(resumed(&[1, 2], &[started.clone(), token(5), token(6)]).unwrap(), [5, 6]);
        assert!(resumed(&[1, 3], &[]).unwrap_err().message.contains("another prompt"));
        for after_start in [
            vec![token(10)],
            vec![token(1), token(1), token(1)],
            vec![started.clone()],
            vec![(1, Recorded::Started(0))],
            vec![(0, Recorded::PromptLogprobs(Vec::new()))],
            vec![(0, Recorded::Finished(FinishReason::Stop)), token(1)],
        ] {
            assert!(resumed(&[1, 2], &[vec![started.clone()], after_start].concat()).is_err());
        }
        assert!(resumed(&[1, 2], &[token(1)]).is_err() && resumed(&[1, 2], &[(0, Recorded::Started(3))]).is_err());
    }
}

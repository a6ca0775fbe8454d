//! Passes requests to the engine's thread, in their order. A long prompt takes a detour over another thread, which computes
//! what the engine [derives](PromptTokens) from it: the running requests would wait for that.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SendError, SyncSender, sync_channel};
use std::time::Duration;

use distkv_schedule::naming::BlockNaming;
use distkv_schedule::tokens::PromptTokens;

use super::command::Command;
use super::{EngineOutput, EngineRequest, Flow, RequestError, Submission};

/// A shorter prompt takes the engine no longer than the detour would, about 30 µs.
const LONG_PROMPT: usize = 1024;
/// The choices that another node sends each have a copy of their prompt. This many prompts are kept to recognize those,
/// until no request has come for a while.
const RECENT_PROMPTS: usize = 8;
const RECENT_TIME: Duration = Duration::from_secs(1);

enum Job {
    /// With the engine's [weights](distkv_kv::name::Variant::weights) when it was submitted.
    Request(Box<Submission>, Option<[u8; 32]>),
    /// The sender is dropped once the earlier jobs are done.
    Flush(SyncSender<()>),
}

/// The thread ends when this is dropped.
pub(super) struct Preparer {
    inbox: SyncSender<Command>,
    jobs: SyncSender<Job>,
    /// The jobs that have not reached the inbox yet.
    backlog: Arc<AtomicUsize>,
}

struct Preparation {
    naming: BlockNaming,
    /// The engine proposes tokens from n-grams.
    speculates: bool,
    recent: VecDeque<(Flow, PromptTokens)>,
}

impl Preparer {
    /// At most `capacity` requests wait for the thread.
    pub fn start(
        inbox: SyncSender<Command>,
        capacity: usize,
        naming: BlockNaming,
        speculates: bool,
    ) -> std::io::Result<Self> {
        let (jobs, queue) = sync_channel(capacity);
        let preparer = Self { inbox, jobs, backlog: Arc::default() };
        let inbox = preparer.inbox.clone();
        let backlog = preparer.backlog.clone();
        let preparation = Preparation { naming, speculates, recent: VecDeque::new() };
        std::thread::Builder::new().name("prompts".into()).spawn(move || preparation.run(&queue, &inbox, &backlog))?;
        Ok(preparer)
    }

    /// Returns false if the queue is full or the engine has ended. Calls must not overlap.
    pub fn send(&self, submission: Submission, weights: Option<[u8; 32]>) -> bool {
        if submission.request.prompt.len() < LONG_PROMPT && self.backlog.load(Ordering::Acquire) == 0 {
            return self.inbox.try_send(Command::Submit(submission)).is_ok();
        }
        self.backlog.fetch_add(1, Ordering::AcqRel);
        self.jobs
            .try_send(Job::Request(submission.into(), weights))
            .inspect_err(|_| _ = self.backlog.fetch_sub(1, Ordering::AcqRel))
            .is_ok()
    }

    /// Returns when the requests that were sent before are in the inbox.
    pub fn flush(&self) {
        let (done, wait) = sync_channel(0);
        drop(self.jobs.send(Job::Flush(done)));
        _ = wait.recv();
    }
}

impl Preparation {
    fn run(mut self, jobs: &Receiver<Job>, inbox: &SyncSender<Command>, backlog: &AtomicUsize) {
        while let Some(job) = self.next(jobs) {
            let (mut submission, weights) = match job {
                Job::Request(submission, weights) => (*submission, weights),
                Job::Flush(_done) => continue,
            };
            if !submission.cancelled.load(Ordering::Acquire) {
                self.prepare(&mut submission.request, weights);
            }
            if let Err(SendError(Command::Submit(submission))) = inbox.send(Command::Submit(submission)) {
                // The client may have gone.
                _ = submission.outputs.send(EngineOutput::Failed(RequestError::node_ends("the node was stopped")));
            }
            backlog.fetch_sub(1, Ordering::AcqRel);
        }
    }

    fn next(&mut self, jobs: &Receiver<Job>) -> Option<Job> {
        match jobs.recv_timeout(RECENT_TIME) {
            Err(RecvTimeoutError::Timeout) => self.recent.clear(),
            received => return received.ok(),
        }
        jobs.recv().ok()
    }

    fn prepare(&mut self, request: &mut EngineRequest, weights: Option<[u8; 32]>) {
        match self.recent.iter().find(|(flow, prompt)| *flow == request.flow && *prompt == request.prompt) {
            Some((_, prompt)) => request.prompt = prompt.clone(),
            None => {
                self.recent.truncate(RECENT_PROMPTS - 1);
                self.recent.push_front((request.flow, request.prompt.clone()));
            }
        }
        let images = request.images.iter().map(|image| image.span.clone()).collect();
        request.prompt.name(self.naming.chain(request.salt, request.variant(weights), images));
        _ = (request.prompt.largest(), request.penalized());
        // The first token comes from the prefill, so it needs no proposal.
        if self.speculates && request.max_tokens > 1 {
            request.prompt.ngrams();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_keep_their_order_and_the_choices_of_one_share_their_prompt() {
        let (inbox, received) = sync_channel(8);
        let preparer = Preparer::start(inbox, 8, BlockNaming::new(b"model", 16), true).unwrap();
        let sent = [(1, 0..2000), (1, 0..2000), (2, 0..10), (3, 0..2000), (1, 1..2001), (1, 0..2000)];
        // The streams stay, or their requests would be cancelled.
        let _streams = sent.clone().map(|(tenant, tokens)| {
            let request = EngineRequest {
                prompt: tokens.collect(),
                inputs: Vec::new(),
                images: Vec::new(),
                sampling: Default::default(),
                max_tokens: 2,
                stop_tokens: Vec::new(),
                prompt_logprobs: false,
                resume: Vec::new(),
                salt: Default::default(),
                flow: Flow { tenant, ..Flow::default() },
                label: Default::default(),
                adapter: None,
            };
            let (submission, stream) = Submission::new(request);
            assert!(preparer.send(submission, None));
            stream
        });
        preparer.flush();
        let prompts = sent.map(|(tenant, tokens)| {
            let Ok(Command::Submit(Submission { request, .. })) = received.try_recv() else { panic!("no request") };
            assert!(request.flow.tenant == tenant && request.prompt == Vec::from_iter(tokens));
            request.prompt
        });
        let is_first = |prompt: &PromptTokens| std::ptr::eq(prompt.ngrams(), prompts[0].ngrams());
        assert_eq!(prompts.each_ref().map(is_first), [true, true, false, false, false, true]);
    }
}

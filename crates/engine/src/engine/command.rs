//! The interface between an engine and the rest of its node.

use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use distkv_cluster::control::controller::Report;
use distkv_cluster::updates::Serving;
use distkv_fabric::Address;
use distkv_kv::rblock::{InstanceId, LoanId};
use distkv_kv::tiers::Loaded;
use distkv_schedule::block_table::HeldLoan;
use distkv_schedule::cooperative;
use distkv_schedule::failure::RequestError;
use distkv_schedule::interface::{Action, Event, Lendable};
use distkv_schedule::sequence::SeqId;

use super::handle::{EngineOutput, Submission};
use crate::parallel::reload::{Outcome, Task};
use crate::updates::{self, PauseMode};

pub use distkv_cluster::lane::iteration::Failure;

pub const STEP_NOTICE_INTERVAL: Duration = Duration::from_secs(1);

/// The node's control plane, as the engine sees it. Calls return at once; replies arrive as [`Command`]s.
pub trait ControlPlane: Send {
    /// Executes an action that concerns loans. The engine handles the others itself.
    fn execute(&mut self, action: Action);
    /// Results in [`Event::Plan`] if anything should move.
    fn report(&mut self, report: Report);
    fn creditor_failed(&mut self, failure: Failure);
    /// A step may have cached blocks. While steps follow each other, this is called only every [`STEP_NOTICE_INTERVAL`].
    fn stepped(&mut self) {}
}

/// A loan with the addresses of its creditor's lanes.
#[derive(Clone, Debug)]
pub struct GrantedLoan {
    pub loan: HeldLoan,
    pub addresses: Vec<Address>,
    pub same_host: bool,
}

/// The summary of the cluster's memory that the engine has yet to read. A newer one replaces it, so that a long step
/// cannot fill the engine's inbox, which would block the control plane.
#[derive(Clone, Default)]
pub struct LatestSlack(Arc<Mutex<Option<Lendable>>>);

impl LatestSlack {
    /// Returns the command to send, unless one is still in the inbox.
    pub fn update(&self, slack: Lendable) -> Option<Command> {
        let unread = self.0.lock().unwrap_or_else(PoisonError::into_inner).replace(slack);
        unread.is_none().then(|| Command::Slack(self.clone()))
    }

    pub(super) fn take(&self) -> Option<Lendable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

pub enum Command {
    Submit(Submission),
    Update(Update),
    Granted {
        seq: SeqId,
        loans: Vec<GrantedLoan>,
    },
    Refused {
        seq: SeqId,
        reason: String,
    },
    /// A load of cached blocks has finished.
    Loaded(Loaded),
    /// The transfer of a migration has ended; see
    /// [`Iteration::migrated`](distkv_cluster::lane::iteration::Iteration::migrated).
    Migrated {
        id: u64,
        found: Vec<bool>,
    },
    /// A creditor is gone, and its KV with it.
    CreditorLost {
        creditor: InstanceId,
        reason: String,
    },
    /// Loans ended without being repaid, and their KV is gone.
    LoansLost {
        loans: Vec<(InstanceId, LoanId)>,
    },
    Slack(LatestSlack),
    /// A creditor's loans are valid at least until this time.
    LeaseUntil {
        creditor: InstanceId,
        until: Instant,
    },
    /// Passed to the scheduler as it is.
    Scheduler(Event<'static>),
    Ring(cooperative::wire::Message),
    /// Ends the engine's wait: an image has been decoded.
    Wake,
    /// Fails all requests and ends the engine.
    Stop,
}

/// What the node's [updates](crate::updates) ask of the engine.
pub enum Update {
    /// The callback is called when no request runs any more, or when the pause has ended.
    Pause(PauseMode, Box<dyn FnOnce() + Send>),
    Resume,
    Reload(Task, Box<dyn FnOnce(updates::Result<Outcome>) + Send>),
    Serve(Serving),
}

/// Serves the inbox of an engine that has lost its device, until [`Command::Stop`]. It may hold requests that were
/// accepted just before, and loans that the engine requested may still be granted, which nothing else would repay.
pub(super) fn serve_lost_inbox(inbox: Receiver<Command>, mut control: Box<dyn ControlPlane>, reason: &str) {
    for command in inbox {
        match command {
            Command::Stop => return,
            Command::Submit(submission) => {
                // The client may have gone.
                let _ = submission.outputs.send(EngineOutput::Failed(RequestError::node_ends(reason)));
            }
            Command::Granted { loans, .. } => {
                for GrantedLoan { loan, .. } in loans {
                    control.execute(Action::Repay { creditor: loan.creditor, loan: loan.loan });
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use super::*;
    use crate::engine::handle::EngineRequest;

    impl ControlPlane for Sender<Action> {
        fn execute(&mut self, action: Action) {
            self.send(action).unwrap();
        }

        fn report(&mut self, _: Report) {}

        fn creditor_failed(&mut self, _: Failure) {}
    }

    #[test]
    fn summaries_that_the_engine_has_not_read_take_one_place_in_its_inbox() {
        let latest = LatestSlack::default();
        let with_free = |free| Lendable { free, ..Lendable::default() };
        assert_eq!((0..100).filter_map(|free| latest.update(with_free(free))).count(), 1);
        assert_eq!(latest.take(), Some(with_free(99)));
        assert!(latest.update(with_free(99)).is_some());
    }

    #[test]
    fn loans_that_arrive_after_the_device_is_lost_are_repaid() {
        let grant = |creditor, loan| {
            let loan = HeldLoan::new(InstanceId(creditor), LoanId(loan), 0, Vec::new(), Vec::new());
            GrantedLoan { loan, addresses: Vec::new(), same_host: true }
        };
        let (commands, inbox) = channel();
        let (control, actions) = channel();
        commands.send(Command::Wake).unwrap();
        commands.send(Command::Granted { seq: 1, loans: vec![grant(2, 7), grant(3, 8)] }).unwrap();
        commands.send(Command::Stop).unwrap();
        serve_lost_inbox(inbox, Box::new(control), "the device is lost");
        let repay = |creditor, loan| Action::Repay { creditor: InstanceId(creditor), loan: LoanId(loan) };
        assert_eq!(actions.iter().collect::<Vec<_>>(), [repay(2, 7), repay(3, 8)]);
    }

    #[test]
    fn a_request_that_was_accepted_as_the_device_was_lost_gets_the_cause() {
        let request = EngineRequest {
            prompt: vec![1].into(),
            inputs: Vec::new(),
            images: Vec::new(),
            sampling: Default::default(),
            max_tokens: 1,
            stop_tokens: Vec::new(),
            prompt_logprobs: false,
            resume: Vec::new(),
            salt: Default::default(),
            flow: Default::default(),
            label: Default::default(),
            adapter: None,
        };
        let (commands, inbox) = channel();
        let (control, _actions) = channel();
        let (submission, mut stream) = Submission::new(request);
        commands.send(Command::Submit(submission)).unwrap();
        commands.send(Command::Stop).unwrap();
        serve_lost_inbox(inbox, Box::new(control), "rank 1 is lost");
        assert_eq!(stream.blocking_next(), Some(EngineOutput::Failed(RequestError::node_ends("rank 1 is lost"))));
    }
}

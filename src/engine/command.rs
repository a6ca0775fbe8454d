//! What passes between an engine and the rest of its node: commands to it, and what
//! it wants of the control plane.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use distkv_fabric::Address;
use tokio::sync::mpsc;

use super::handle::{Output, Request};
use crate::control::slack::Slack;
use crate::kv::migration::{Migration, Held};
use crate::kv::rblock::{InstanceId, LoanId};
pub use crate::lane::turn::Failure;
use crate::schedule::sequence::{HeldLoan, SeqId};

/// Who gets rBlocks for the engine from elsewhere: the node's control plane.
/// Calls return at once; answers come back as [`Command`]s.
pub trait Treasury: Send {
    /// Asks for `blocks` rBlocks for a sequence, of any creditors but those in
    /// `avoid`, or of `only` one; answered by [`Command::Granted`] or [`Command::Refused`]. One
    /// borrowing of a sequence at a time.
    fn borrow_blocks(&mut self, seq: SeqId, blocks: usize, avoid: &[InstanceId], only: Option<InstanceId>);
    /// As [`borrow_blocks`](Self::borrow_blocks), from those who have nothing to do: to help with
    /// a long prompt.
    fn ask_for_help(&mut self, seq: SeqId, blocks: usize);
    /// Gives a loan back.
    fn repay(&mut self, loan: &HeldLoan);
    /// Gives a loan back but for its first `keep` blocks, of which there is at
    /// least one.
    fn shrink(&mut self, creditor: InstanceId, loan: LoanId, keep: usize);
    /// What the engine's sequences hold, and what those that wait need (rBlocks):
    /// to plan by. Answered by [`Command::Moves`] where there is anything to
    /// move.
    fn report(&mut self, requests: Vec<Held>, queue: Vec<u32>);
    /// The lane to a creditor failed, though the control plane may still hear
    /// of it.
    fn creditor_failed(&mut self, failure: Failure);
}

/// A loan, and where its creditor is reached.
#[derive(Clone, Debug)]
pub struct GrantedLoan {
    /// The loan.
    pub loan: HeldLoan,
    /// Addresses of the creditor's lanes.
    pub addresses: Vec<Address>,
    /// It is on this host.
    pub same_host: bool,
}

/// What reaches the engine from outside.
pub enum Command {
    /// A request.
    Submit {
        /// What is asked.
        request: Request,
        /// Where its tokens go.
        outputs: mpsc::UnboundedSender<Output>,
        /// Set when its client has gone.
        cancelled: Arc<AtomicBool>,
    },
    /// Creditors lent what was asked for.
    Granted {
        /// For this sequence.
        seq: SeqId,
        /// By these loans.
        loans: Vec<GrantedLoan>,
    },
    /// Nobody lends that much.
    Refused {
        /// For this sequence.
        seq: SeqId,
        /// Why, for people.
        reason: String,
    },
    /// A creditor is gone, and what it held with it.
    CreditorLost {
        /// Which.
        creditor: InstanceId,
        /// Why, for people.
        reason: String,
    },
    /// Loans ended without our doing, and what lay under them is gone.
    LoansLost {
        /// Which.
        loans: Vec<(InstanceId, LoanId)>,
    },
    /// What creditors have free, and what others wait for.
    Slack(Slack),
    /// The loans of a creditor are in force until then, at least.
    LeaseUntil {
        /// Whose.
        creditor: InstanceId,
        /// When.
        until: Instant,
    },
    /// A creditor is draining.
    CreditorLeaves(InstanceId),
    /// What should lie elsewhere, in place of what was said before.
    Moves(Vec<Migration>),
    /// Memory that had been lent from this instance's pool came back.
    MemoryReturned,
    /// Finish nothing more; end.
    Stop,
}

//! Why a lane has ended, and why a creditor refuses a request.

use std::ops::Range;

use distkv_kv::rblock::{BlockIndex, KvShape, LoanId};

use distkv_codec::DecodeError;

/// Why a debtor has lost a creditor. The lane is closed, and the KV at that creditor has to be recovered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LaneError {
    /// The transport or the local device has failed.
    #[error("{0}")]
    Io(String),
    #[error("no lane opens: {0}")]
    Unreachable(String),
    #[error("no lane is open")]
    NotOpen,
    /// The creditor's [`Refusal`], as text.
    #[error("{0}")]
    Refused(String),
    #[error("the creditor refused step {step}: {reason}")]
    StepRefused { step: u64, reason: String },
    #[error("timed out waiting for {0}")]
    TimedOut(&'static str),
    #[error("the creditor's loans were not renewed in time")]
    LeaseExpired,
    #[error("the creditor has left the cluster or cannot be reached")]
    Departed,
    #[error("the step was aborted")]
    Aborted,
    #[error(transparent)]
    Malformed(#[from] DecodeError),
    #[error("the creditor violated the protocol: {0}")]
    Violation(&'static str),
    /// Another rank of the debtor's instance has lost the creditor.
    #[error("{rank}: {reason}")]
    AtRank { rank: String, reason: String },
}

impl LaneError {
    pub fn io(error: impl std::fmt::Display) -> Self {
        Self::Io(error.to_string())
    }
}

/// Why a creditor does not serve a hello, a message or a query.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("this lender has not granted a loan yet")]
    NoPool,
    #[error("KV shapes differ: the debtor's is {debtor:?}, the creditor's is {creditor:?}")]
    Shape { debtor: KvShape, creditor: KvShape },
    #[error(
        "the debtor's layers {0:?} span several of the creditor's pipeline stages; use the same \
         --pipeline-parallel-size, or --lend 0 at the creditor"
    )]
    Stages(Range<u32>),
    #[error("the creditor's KV is in GPU memory, but it computes attention for debtors on its CPU")]
    PoolOnGpu,
    #[error("the creditor's GPU has failed its check for the debtor's KV shape: {0}")]
    Unchecked(String),
    #[error("loan {} has ended or belongs to another debtor", .0.0)]
    UnknownLoan(LoanId),
    #[error("loan {} is in epoch {current}, not {claimed}", loan.0)]
    Epoch { loan: LoanId, current: u32, claimed: u32 },
    #[error("loan {} ended during the step", .0.0)]
    Ended(LoanId),
    #[error("the plan uses {visible} rBlocks of loan {}, but only {placed} have been placed", loan.0)]
    NotPlaced { loan: LoanId, visible: usize, placed: usize },
    #[error("rBlock {block} cannot be placed next under loan {}", loan.0)]
    Placement { loan: LoanId, block: BlockIndex },
    #[error(transparent)]
    Malformed(#[from] DecodeError),
    #[error("the debtor violated the protocol: {0}")]
    Violation(&'static str),
    /// The creditor's transport or device has failed.
    #[error("{0}")]
    Io(String),
}

impl Refusal {
    pub fn io(error: impl std::fmt::Display) -> Self {
        Self::Io(error.to_string())
    }
}

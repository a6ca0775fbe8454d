//! The values that a [`Scheduler`](super::scheduler::Scheduler) exchanges with its driver.

use std::str::FromStr;
use std::time::Duration;

use super::cooperative::Order;
pub use super::halves::SplitSteps;
use super::sequence::SeqId;
use crate::kv::name::BlockHash;
use crate::kv::rblock::{InstanceId, LoanId};
use crate::kv::tiers::{CacheStats, Load};
pub use crate::lendable::{Claim, Lendable};

#[derive(Clone, Copy, Debug)]
pub struct SchedulerConfig {
    /// Most rows per step.
    pub max_rows: usize,
    /// Most prefill rows per step.
    pub chunk_rows: usize,
    /// Target duration of a step that mixes prefill and decode.
    pub longest_step: Option<Duration>,
    /// Step size from which a row costs little more than in a full chunk. 0: mixed steps take full chunks.
    pub free_rows: usize,
    /// A smaller step size that takes little longer than a single row, if the device has one.
    pub light_rows: Option<usize>,
    /// Most rows of logits per step.
    pub max_logits: usize,
    pub max_sequences: usize,
    /// Number of creditors that each borrowed block is written to: 1 or 2.
    pub replicas: usize,
    /// Most rBlocks that planned migrations move per step; 0 disables them.
    pub move_blocks: usize,
    pub share_prompts: SharePrompts,
    pub split_steps: SplitSteps,
}

/// Which prompts are computed by a [cooperative prefill](super::cooperative) of idle instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SharePrompts {
    Off,
    /// Wherever the cost model predicts a gain.
    Auto,
    /// All with at least this many tokens.
    From(usize),
}

impl FromStr for SharePrompts {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.parse() {
            Ok(0) => Ok(Self::Off),
            Ok(tokens) => Ok(Self::From(tokens)),
            Err(_) if text == "auto" => Ok(Self::Auto),
            Err(_) => Err("expected `auto` or a number of tokens"),
        }
    }
}

/// Work for the scheduler's driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Results in [`granted`](super::scheduler::Scheduler::granted) or [`refused`](super::scheduler::Scheduler::refused).
    Borrow {
        seq: SeqId,
        blocks: usize,
        avoid: Vec<InstanceId>,
        /// If set, the only creditor that may be used.
        only: Option<InstanceId>,
        /// Host tiers may be used too.
        host_tiers: bool,
    },
    /// Pins cached blocks, given as `(index in the sequence, hash)`, at the first of `creditors` that has each.
    /// Results in [`granted`](super::scheduler::Scheduler::granted), possibly without loans, or [`refused`](super::scheduler::Scheduler::refused).
    Pin {
        seq: SeqId,
        wanted: Vec<(u32, BlockHash)>,
        creditors: Vec<InstanceId>,
    },
    /// Only the first `keep` blocks of a loan are still needed; at least 1.
    Shrink {
        creditor: InstanceId,
        loan: LoanId,
        keep: usize,
    },
    Repay {
        creditor: InstanceId,
        loan: LoanId,
    },
    /// Replaces this instance's [claim](super::claims).
    Claim(Option<Claim>),
    /// Results in [`set_lendable`](super::scheduler::Scheduler::set_lendable), even if nothing has changed.
    RequestReport,
    /// Results in [`loaded`](super::scheduler::Scheduler::loaded).
    Load(Load),
    Ring(Order),
    /// A sequence was removed for lack of memory. `message` is for the client.
    Fail {
        seq: SeqId,
        message: String,
    },
}

/// Counters since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    pub preemptions: u64,
    /// Times that a sequence lost KV or a step, and continued.
    pub recoveries: u64,
    /// Tokens computed again because their KV was lost.
    pub recomputed_tokens: u64,
    /// Prompt tokens that came from the prefix cache.
    pub cached_tokens: u64,
    pub cache: CacheStats,
    /// Tokens that this instance has computed for other instances' prompts.
    pub helped_tokens: u64,
    /// Steps that were computed in two halves.
    pub split_steps: u64,
}

/// Accepted work that is not done yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outstanding {
    pub prefill_rows: u64,
    /// Query-key pairs of those rows.
    pub prefill_pairs: u64,
    /// Total context length of the admitted sequences.
    pub keys: u64,
}

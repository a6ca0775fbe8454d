//! What the leader tells its followers, and what they report.

use distkv_cluster::lane::debtor::{BlockMove, RemotePart};
use distkv_codec::{Result, ensure};
use distkv_compute::device::MAX_DRAFTS;
use distkv_kv::rblock::InstanceId;
use serde::{Deserialize, Serialize};

use super::reload::Task;
use super::sampling::SamplingOrder;
use super::step::{Limits, PackedStep};

/// A follower does on its lanes what the leader does on its own. It answers `Open`, `Write` and `Step` with the
/// [`Losses`] since its last report.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Order {
    /// A loan was granted, so a lane to these addresses is needed.
    Open(InstanceId, Vec<String>),
    Close(InstanceId),
    Write(Vec<BlockMove>),
    Place(Vec<BlockMove>),
    Step {
        step: PackedStep,
        parts: Vec<RemotePart>,
        streaming: Vec<BlockMove>,
    },
    /// The last stage sends its logits of the latest step, and with `true` the final hidden states.
    Logits(bool),
    /// The last stage's first rank samples from the latest step, and sends the tokens.
    Sample(Vec<SamplingOrder>),
    /// Like `Logits`, after a step that drafts.
    DraftLogits,
    /// The last stage's first rank chooses the tokens of the latest step, which has drafted at this depth.
    ChooseDrafts(usize),
    /// It sends the tokens of the steps that have drafted, which had these numbers of rows.
    Drafts(Vec<usize>),
    /// The [encoded](distkv_model::adapter::Adapter::encode) adapter for a slot.
    Adapter(usize, Vec<u8>),
    Reload(Task),
}

/// Lost creditors, and why.
pub(super) type Losses = Vec<(InstanceId, String)>;

impl Order {
    pub fn encode(&self) -> Vec<u8> {
        distkv_codec::to_vec(self)
    }

    /// Accepts only an order that stays within `limits`. The size of the message bounds its lists.
    pub fn decode(bytes: &[u8], limits: &Limits) -> Result<Self> {
        let order = distkv_codec::decode(bytes)?;
        match &order {
            Self::Write(moves) | Self::Place(moves) | Self::Step { streaming: moves, .. } => {
                ensure(moves.iter().all(|moved| moved.local < limits.blocks), "a moved block is outside the pool")?;
            }
            Self::Sample(requests) => {
                ensure(requests.len() <= limits.logits, "there are more sampling requests than logits")?;
                ensure(requests.iter().all(SamplingOrder::is_valid), "a random number is out of range")?;
            }
            Self::ChooseDrafts(depth) => ensure(*depth < MAX_DRAFTS, "there are too many drafts")?,
            Self::Drafts(rows) => ensure(
                rows.len() <= MAX_DRAFTS && rows.iter().all(|it| *it <= limits.logits),
                "there are too many drafts",
            )?,
            Self::DraftLogits
            | Self::Open(..)
            | Self::Close(_)
            | Self::Logits(_)
            | Self::Adapter(..)
            | Self::Reload(_) => {}
        }
        Ok(order)
    }
}

/// Checks the remote parts of a step with this many `rows`. Each creditor gets a row at most once, so that its queries
/// fit its mailbox.
pub(super) fn check_parts(parts: &[RemotePart], rows: usize) -> Result<()> {
    let mut ends = std::collections::BTreeMap::new();
    parts.iter().try_for_each(|part| {
        let previous_end = ends.insert(part.creditor, part.rows.end).unwrap_or(0);
        let is_in_step = previous_end <= part.rows.start && !part.rows.is_empty() && part.rows.end as usize <= rows;
        let is_valid = is_in_step && part.half == 0 && part.entry.rows as usize == part.rows.len();
        ensure(is_valid, "the rows of a remote part are not in the step")
    })
}

//! What the leader tells its followers, and what they report.

use distkv_cluster::lane::debtor::{BlockMove, RemotePart};
use distkv_codec::{Result, ensure};
use distkv_compute::device::{MAX_DRAFTS, SampleRequest};
use distkv_kv::rblock::InstanceId;
use serde::{Deserialize, Serialize};

use super::reload::Task;
use super::sampling::SamplingOrder;
use super::step::{Limits, PackedStep};
use crate::outputs::Wanted;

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
    /// A rank of the last stage sends its columns of the wanted logits, and the hidden states, if there are any. The
    /// stage's first rank then sends the sampled tokens, even if there are none.
    Outputs(OutputOrder),
    /// The last stage sends all its logits of the latest step, which has drafted.
    DraftLogits,
    /// The last stage's first rank chooses the tokens of the latest step, which has drafted at this depth.
    ChooseDrafts(usize),
    /// It sends the tokens of the steps that have drafted, which had these numbers of rows.
    Drafts(Vec<usize>),
    /// The [encoded](distkv_model::adapter::Adapter::encode) adapter for a slot.
    Adapter(usize, Vec<u8>),
    Reload(Task),
}

/// An owned [`Wanted`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct OutputOrder {
    later_rows: Vec<u32>,
    skips_head: bool,
    logits: Vec<u32>,
    hidden: Vec<u32>,
    samples: Option<Vec<SamplingOrder>>,
}

impl OutputOrder {
    pub fn new(&Wanted { later_rows, skips_head, logits, hidden, samples }: &Wanted<'_>) -> Self {
        let samples = samples.map(|samples| samples.iter().map(SamplingOrder::new).collect());
        Self { later_rows: later_rows.into(), skips_head, logits: logits.into(), hidden: hidden.into(), samples }
    }

    pub fn samples(&self) -> Option<Vec<SampleRequest<'_>>> {
        self.samples.as_ref().map(|samples| samples.iter().map(SamplingOrder::view).collect())
    }

    /// Accepts only the outputs of a step with these numbers of rows and logit rows. `samples` are [its own](Self::samples).
    pub fn wanted<'a>(
        &'a self,
        samples: Option<&'a [SampleRequest<'a>]>,
        [rows, logit_rows]: [usize; 2],
    ) -> Result<Wanted<'a>> {
        let Self { later_rows, skips_head, logits, hidden, .. } = self;
        let ascends_below = |list: &[u32], end: usize| {
            list.is_sorted_by(|a, b| a < b) && list.last().is_none_or(|last| (*last as usize) < end)
        };
        ensure(ascends_below(later_rows, rows), "later rows are not in the step")?;
        let outputs = logit_rows + later_rows.len();
        let with_logits = if *skips_head { logit_rows } else { outputs };
        let sampled = Vec::from_iter(samples.into_iter().flatten().map(|request| request.row));
        let have_logits = ascends_below(logits, with_logits) && ascends_below(&sampled, with_logits);
        ensure(have_logits && ascends_below(hidden, outputs), "a wanted row has no output")?;
        Ok(Wanted { later_rows, skips_head: *skips_head, logits, hidden, samples })
    }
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
            Self::Outputs(OutputOrder { samples, .. }) => {
                ensure(samples.iter().flatten().all(SamplingOrder::is_valid), "a random number is out of range")?;
            }
            Self::ChooseDrafts(depth) => ensure(*depth < MAX_DRAFTS, "there are too many drafts")?,
            Self::Drafts(rows) => ensure(
                rows.len() <= MAX_DRAFTS && rows.iter().all(|it| *it <= limits.logits),
                "there are too many drafts",
            )?,
            Self::DraftLogits | Self::Open(..) | Self::Close(_) | Self::Adapter(..) | Self::Reload(_) => {}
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

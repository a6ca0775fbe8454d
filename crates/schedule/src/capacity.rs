//! Whether the cluster can ever hold a sequence. Request intake, admission and the simulator all ask here.
//!
//! The limit is for a sequence that has all memory to itself:
//!
//! - Its windows, its index keys, and its recurrent state together with one checkpoint, must fit in the local pool.
//! - Only pools that can lend to this instance's shape and ranks count. The control plane knows which.
//! - Replicas count as free, because a sequence gives them up before it waits or ends.

use distkv_error::Problem;
use distkv_kv::groups::LocalGroups;

use crate::failure::RequestError;
use crate::lendable::Avoided;

/// Fewest local blocks with which a borrowing prompt makes progress: one being filled while another is written out.
pub(super) const MIN_LOCAL_BLOCKS: usize = 2;

#[derive(Clone, Copy, Debug)]
pub struct Capacity {
    /// Size of the local pool in rBlocks.
    pub local: usize,
    /// The most rBlocks that other pools can lend; `None` if the instance cannot borrow.
    pub lendable: Option<usize>,
    pub groups: LocalGroups,
    pub block_tokens: usize,
}

impl Capacity {
    /// The most tokens whose KV one sequence can have.
    pub fn tokens(&self) -> usize {
        let longest = |blocks| self.groups.longest(blocks, self.block_tokens);
        // A borrowing sequence passes its blocks through what its local groups leave of the pool.
        let borrowing = match self.local.checked_sub(MIN_LOCAL_BLOCKS) {
            Some(left) if self.unlendable(usize::MAX) <= left => longest(self.reach()),
            Some(left) => match self.groups {
                LocalGroups::Windows(windows) => longest(self.reach()).min(left / windows.groups),
                LocalGroups::Index { span } => longest(self.reach()).min(left * span),
                LocalGroups::State(_) => 0,
                LocalGroups::StateAndIndex { blocks, span } => {
                    longest(self.reach()).min(left.saturating_sub(2 * blocks) * span)
                }
            },
            None => 0,
        };
        borrowing.max(longest(self.local)) * self.block_tokens
    }

    /// Fails with the reason if a sequence needs KV for more than [`tokens`](Self::tokens) tokens.
    pub fn check(&self, tokens: usize) -> Result<(), Problem> {
        if tokens <= self.tokens() {
            return Ok(());
        }
        let length = tokens.div_ceil(self.block_tokens);
        let local = self.local;
        let unlendable = self.unlendable(length);
        let need = length + unlendable;
        Err(match (self.lendable, self.groups) {
            (None, _) => Problem(format!(
                "it needs {need} rBlocks of KV memory; this instance has {local} rBlocks and cannot borrow"
            )),
            (Some(lent), _) if need > self.reach() || unlendable == 0 => Problem(format!(
                "it needs {need} rBlocks of KV memory; this node has {local}, others lend at most {lent}"
            )),
            (Some(_), groups) => {
                let subject = match groups {
                    LocalGroups::Windows(_) => "sliding windows need",
                    LocalGroups::State(_) => "recurrent state needs",
                    LocalGroups::Index { .. } => "index keys need",
                    LocalGroups::StateAndIndex { .. } => "recurrent state and index keys need",
                };
                Problem(format!("its {subject} {unlendable} rBlocks, which cannot be borrowed; this node has {local}"))
            }
        })
    }

    /// The error for a sequence of `tokens` tokens that fits only with the blocks that are `away`, or with those of the
    /// `avoided` creditors too.
    pub fn unavailable(&self, tokens: usize, away: usize, avoided: &[Avoided]) -> Option<RequestError> {
        let fits_with = |more: usize| tokens <= Self { lendable: self.lendable.map(|it| it + more), ..*self }.tokens();
        if fits_with(0) {
            return None;
        }
        let need = format!("KV memory is unavailable: a context of {tokens} tokens needs borrowed memory");
        if fits_with(away) {
            let cause = "a node that lends it is swapping models, asleep or shutting down";
            return Some(RequestError::MemoryAway(format!("{need}, but {cause}")));
        }
        let more: usize = avoided.iter().map(|creditor| creditor.blocks).sum();
        let failed = avoided
            .iter()
            .map(|Avoided { creditor, reason, .. }| format!("creditor {creditor} does not work ({reason})"));
        let failed = failed.collect::<Vec<_>>().join("; ");
        fits_with(away + more).then(|| RequestError::MemoryUnavailable(format!("{need}, but {failed}")))
    }

    /// The local and the lendable rBlocks.
    pub fn reach(&self) -> usize {
        self.local + self.lendable.unwrap_or(0)
    }

    fn unlendable(&self, length: usize) -> usize {
        self.groups.min_blocks(length, self.block_tokens)
    }
}

//! What the checkpoints of sliding windows and recurrent states have in common: their spacing and their names.

use distkv_kv::name::BlockName;

/// The regular checkpoints take one block for this many of the full-attention group.
pub(super) const CHECKPOINT_RATIO: usize = 4;
/// Chat templates render the end of a prompt differently once a response follows it; this many tokens may change.
pub(super) const PROMPT_SUFFIX_TOKENS: usize = 64;

/// The names in each of `groups` local groups of the blocks with these names in group 0.
pub(super) fn in_groups(full: &[BlockName], groups: usize) -> impl Iterator<Item = BlockName> + '_ {
    full.iter().flat_map(move |name| (1..=groups).map(|group| name.in_group(group)))
}

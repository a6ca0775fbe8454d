//! Delta encoding of a step's page table, which is a list of KV runs.
//!
//! From one step to the next, a sequence's runs change only at their end. The leader and each follower remember the same
//! recent steps, and a message lists new runs and ranges to copy from those.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;

use distkv_codec::{Result, ensure};
use distkv_kv::rblock::KvRun;
use distkv_kv::step::AttnSeq;
use serde::{Deserialize, Serialize};

/// Limit on a step's runs in one group, since a short message can ask for many copies.
const MAX_RUNS: usize = 1 << 26;
/// Rejected proposals may remove a sequence's last run, so the one before it identifies the sequence too.
const ANCHORS: usize = 2;

/// The runs of one layer group in one step.
struct Table {
    runs: Vec<KvRun>,
    /// Indices of the sequences' last runs. Only the leader has them.
    anchors: Vec<usize>,
}

/// The tables of recent steps.
pub(super) struct PageTables {
    depth: usize,
    /// By layer group, newest first.
    groups: Vec<VecDeque<Table>>,
}

/// Runs that are copied from the table that is `age` steps old, followed by new ones.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Piece {
    age: usize,
    copied: Range<usize>,
    /// The block, position and tokens of each run.
    new: Vec<[u32; 3]>,
}

impl PageTables {
    /// A decoding sequence is in about one of every `stages` steps of the model. With a prediction head, a few steps of
    /// the head precede each of those.
    pub fn new(stages: usize, has_head: bool) -> Self {
        Self { depth: 2 * stages * if has_head { 4 } else { 1 }, groups: Vec::new() }
    }

    fn recent(&mut self, group: usize) -> &mut VecDeque<Table> {
        self.groups.resize_with(self.groups.len().max(group + 1), VecDeque::new);
        &mut self.groups[group]
    }

    fn remember(&mut self, group: usize, table: Table) {
        let depth = self.depth;
        let recent = self.recent(group);
        recent.truncate(depth - 1);
        recent.push_front(table);
    }

    pub fn pack(&mut self, group: usize, seqs: &[AttnSeq], runs: &[KvRun]) -> Vec<Piece> {
        let pieces = pieces(self.recent(group), runs);
        let anchors = |seq: &AttnSeq| (seq.run as usize..(seq.run + seq.runs) as usize).rev().take(ANCHORS);
        self.remember(group, Table { runs: runs.to_vec(), anchors: seqs.iter().flat_map(anchors).collect() });
        pieces
    }

    /// The caller must check the runs themselves.
    pub fn unpack(&mut self, group: usize, pieces: &[Piece]) -> Result<Vec<KvRun>> {
        let recent = self.recent(group);
        let mut runs = Vec::new();
        for Piece { age, copied, new } in pieces {
            let found = recent.get(*age).and_then(|table| table.runs.get(copied.clone())).unwrap_or_default();
            ensure(found.len() == copied.len(), "copied runs are in no recent step")?;
            ensure(runs.len() + found.len() + new.len() <= MAX_RUNS, "a step has too many runs")?;
            runs.extend_from_slice(found);
            runs.extend(new.iter().map(|&[block, position, tokens]| KvRun { block, position, tokens }));
        }
        self.remember(group, Table { runs: runs.clone(), anchors: Vec::new() });
        Ok(runs)
    }
}

/// Searches `runs` backwards for the anchors of `recent` tables, and copies from each as far back as the runs are equal.
fn pieces(recent: &VecDeque<Table>, runs: &[KvRun]) -> Vec<Piece> {
    let new = |range: Range<usize>| runs[range].iter().map(|run| [run.block, run.position, run.tokens]).collect();
    let key = |run: &KvRun| (run.block, run.position);
    let mut anchors = HashMap::new();
    for (age, table) in recent.iter().enumerate().rev() {
        anchors.extend(table.anchors.iter().map(|&index| (key(&table.runs[index]), (age, index))));
    }
    let mut pieces = Vec::new();
    let mut end = runs.len();
    let mut new_end = runs.len();
    while end > 0 {
        end -= 1;
        let Some(&(age, index)) = anchors.get(&key(&runs[end])) else { continue };
        // The anchor's run may have grown.
        let is_same = usize::from(recent[age].runs[index] == runs[end]);
        let old = &recent[age].runs[..index + is_same];
        let own = &runs[..end + is_same];
        let equal = old.iter().rev().zip(own.iter().rev()).take_while(|(old, own)| old == own).count();
        if equal > 0 {
            pieces.push(Piece { age, copied: old.len() - equal..old.len(), new: new(own.len()..new_end) });
            end = own.len() - equal;
            new_end = own.len() - equal;
        }
    }
    pieces.extend((new_end > 0).then(|| Piece { age: 0, copied: 0..0, new: new(0..new_end) }));
    pieces.reverse();
    pieces
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A leader and a follower.
    struct Link([PageTables; 2]);

    impl Link {
        fn new(stages: usize) -> Self {
            Self([stages; 2].map(|stages| PageTables::new(stages, false)))
        }

        /// Sends the runs of each sequence, checks what arrives, and returns the bytes.
        fn send(&mut self, sequences: impl Iterator<Item = Vec<KvRun>>) -> usize {
            let mut seqs = Vec::new();
            let mut runs = Vec::new();
            for own in sequences {
                seqs.push(AttnSeq { row: 0, rows: 1, position: 0, run: runs.len() as u32, runs: own.len() as u32 });
                runs.extend(own);
            }
            let pieces = self.0[0].pack(0, &seqs, &runs);
            assert!(self.0[1].unpack(0, &pieces) == Ok(runs));
            distkv_codec::encoded_len(&pieces)
        }
    }

    /// The runs of these `tokens` of a sequence. All sequences share their first 8 blocks of 16 tokens.
    fn runs(seq: u32, tokens: Range<u32>) -> Vec<KvRun> {
        let block = |index: u32| if index < 8 { index } else { seq * 1000 + index };
        let run = |at: u32| KvRun { block: block(at / 16), position: at, tokens: (tokens.end - at).min(16) };
        (tokens.start / 16 * 16..tokens.end).step_by(16).map(run).collect()
    }

    #[test]
    fn a_decode_step_takes_a_few_bytes_per_sequence() {
        let mut link = Link::new(1);
        assert!(link.send((0..256).map(|seq| runs(seq, 0..4096))) > 256 * 256 * 3);
        // Into a new block, within it, back out of it, and with a sliding window.
        for tokens in [0..4097, 0..4098, 0..4095, 100..4096] {
            let bytes = link.send((0..256).rev().map(|seq| runs(seq, tokens.clone())));
            assert!(bytes <= 4 + 256 * 16, "{bytes} bytes for {tokens:?}");
        }
    }

    #[test]
    fn sequences_that_take_turns_in_a_pipeline_are_remembered() {
        let mut link = Link::new(4);
        let bytes: Vec<_> = (0..12).map(|step| link.send([runs(step % 4, 0..1000 + step)].into_iter())).collect();
        assert!(bytes[4..].iter().all(|bytes| *bytes <= 20), "{bytes:?}");
    }

    #[test]
    fn copies_must_be_within_a_recent_step() {
        let decode = |pieces: &[(usize, Range<usize>)]| {
            let mut link = Link::new(1);
            link.send([runs(0, 0..160)].into_iter());
            let piece = |(age, copied)| Piece { age, copied, new: Vec::new() };
            link.0[1].unpack(0, &Vec::from_iter(pieces.iter().cloned().map(piece))).map(|runs| runs.len())
        };
        assert_eq!(decode(&[(0, 2..10), (0, 0..10)]), Ok(18));
        for piece in [(1, 0..1), (0, 3..11), (0, 1..usize::MAX)] {
            assert!(decode(std::slice::from_ref(&piece)).is_err(), "{piece:?}");
        }
    }

    proptest! {
        #[test]
        fn any_steps_arrive_unchanged(steps in prop::collection::vec(
            prop::collection::vec(prop::collection::vec((0u32..3, 0u32..2, 1u32..3), 0..6), 0..4), 1..8,
        )) {
            let (mut link, run) = (Link::new(1), |&(block, position, tokens): &_| KvRun { block, position, tokens });
            for step in steps {
                link.send(step.iter().map(|runs| runs.iter().map(run).collect()));
            }
        }
    }
}

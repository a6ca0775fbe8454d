//! Delta encoding of a step's page table, which is a list of KV runs.
//!
//! From one step to the next, a sequence's runs change only at their end. The leader and each follower remember the same
//! recent steps, and a message lists new runs and ranges to copy from those.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;

use super::step::ensure;
use crate::codec::{Reader, Result, WriteExt};
use crate::kv::rblock::KvRun;
use crate::kv::step::AttnSeq;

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
struct Piece<'a> {
    age: usize,
    copied: Range<usize>,
    new: &'a [KvRun],
}

impl PageTables {
    /// A decoding sequence is in about one of every `stages` steps.
    pub fn new(stages: usize) -> Self {
        Self { depth: 2 * stages, groups: Vec::new() }
    }

    fn recent(&mut self, group: usize) -> &mut VecDeque<Table> {
        self.groups.resize_with(self.groups.len().max(group + 1), VecDeque::new);
        &mut self.groups[group]
    }

    fn remember(&mut self, group: usize, table: Table) {
        let (depth, recent) = (self.depth, self.recent(group));
        recent.truncate(depth - 1);
        recent.push_front(table);
    }

    pub fn encode(&mut self, out: &mut Vec<u8>, group: usize, seqs: &[AttnSeq], runs: &[KvRun]) {
        let put = |out: &mut Vec<u8>, values: [u32; 3]| values.into_iter().for_each(|value| out.put_u32(value));
        out.put_list(&pieces(self.recent(group), runs), |out, Piece { age, copied, new }| {
            put(out, [*age, copied.start, copied.len()].map(|value| value as u32));
            out.put_list(new, |out, run| put(out, [run.block, run.position, run.tokens]));
        });
        let anchors = |seq: &AttnSeq| (seq.run as usize..(seq.run + seq.runs) as usize).rev().take(ANCHORS);
        self.remember(group, Table { runs: runs.to_vec(), anchors: seqs.iter().flat_map(anchors).collect() });
    }

    /// The caller must check the runs themselves.
    pub fn decode(&mut self, r: &mut Reader<'_>, group: usize) -> Result<Vec<KvRun>> {
        let (recent, mut runs) = (self.recent(group), Vec::new());
        r.list("pieces", usize::MAX, 16, |r| {
            let (age, start, len) = (r.u32()? as usize, r.u32()? as usize, r.u32()? as usize);
            let copied = recent.get(age).and_then(|table| table.runs.get(start..start + len)).unwrap_or_default();
            ensure(copied.len() == len, "copied runs are in no recent step")?;
            ensure(runs.len() + len <= MAX_RUNS, "a step has too many runs")?;
            runs.extend_from_slice(copied);
            let run = |r: &mut Reader<'_>| Ok(KvRun { block: r.u32()?, position: r.u32()?, tokens: r.u32()? });
            r.list("runs", MAX_RUNS, 12, run).map(|new| runs.extend(new))
        })?;
        self.remember(group, Table { runs: runs.clone(), anchors: Vec::new() });
        Ok(runs)
    }
}

/// Searches `runs` backwards for the anchors of `recent` tables, and copies from each as far back as the runs are equal.
fn pieces<'a>(recent: &VecDeque<Table>, runs: &'a [KvRun]) -> Vec<Piece<'a>> {
    let (key, mut anchors) = (|run: &KvRun| (run.block, run.position), HashMap::new());
    for (age, table) in recent.iter().enumerate().rev() {
        anchors.extend(table.anchors.iter().map(|&index| (key(&table.runs[index]), (age, index))));
    }
    let (mut pieces, mut end, mut new_end) = (Vec::new(), runs.len(), runs.len());
    while end > 0 {
        end -= 1;
        let Some(&(age, index)) = anchors.get(&key(&runs[end])) else { continue };
        // The anchor's run may have grown.
        let is_same = usize::from(recent[age].runs[index] == runs[end]);
        let (old, own) = (&recent[age].runs[..index + is_same], &runs[..end + is_same]);
        let equal = old.iter().rev().zip(own.iter().rev()).take_while(|(old, own)| old == own).count();
        if equal > 0 {
            pieces.push(Piece { age, copied: old.len() - equal..old.len(), new: &runs[own.len()..new_end] });
            (end, new_end) = (own.len() - equal, own.len() - equal);
        }
    }
    pieces.extend((new_end > 0).then(|| Piece { age: 0, copied: 0..0, new: &runs[..new_end] }));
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
            Self([stages; 2].map(PageTables::new))
        }

        /// Sends the runs of each sequence, checks what arrives, and returns the bytes.
        fn send(&mut self, sequences: impl Iterator<Item = Vec<KvRun>>) -> usize {
            let (mut seqs, mut runs, mut bytes) = (Vec::new(), Vec::new(), Vec::new());
            for own in sequences {
                seqs.push(AttnSeq { row: 0, rows: 1, position: 0, run: runs.len() as u32, runs: own.len() as u32 });
                runs.extend(own);
            }
            self.0[0].encode(&mut bytes, 0, &seqs, &runs);
            assert!(self.0[1].decode(&mut Reader::new(&bytes), 0) == Ok(runs));
            bytes.len()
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
        assert_eq!(link.send((0..256).map(|seq| runs(seq, 0..4096))), 20 + 786_432);
        // Into a new block, within it, back out of it, and with a sliding window.
        for tokens in [0..4097, 0..4098, 0..4095, 100..4096] {
            let bytes = link.send((0..256).rev().map(|seq| runs(seq, tokens.clone())));
            assert!(bytes <= 4 + 256 * 28, "{bytes} bytes for {tokens:?}");
        }
    }

    #[test]
    fn sequences_that_take_turns_in_a_pipeline_are_remembered() {
        let mut link = Link::new(4);
        let bytes: Vec<_> = (0..12).map(|step| link.send([runs(step % 4, 0..1000 + step)].into_iter())).collect();
        assert!(bytes[4..].iter().all(|bytes| *bytes <= 44), "{bytes:?}");
    }

    #[test]
    fn copies_must_be_within_a_recent_step() {
        let decode = |pieces: &[[u32; 4]]| {
            let (mut link, mut bytes) = (Link::new(1), Vec::new());
            link.send([runs(0, 0..160)].into_iter());
            bytes.put_list(pieces, |out, piece| piece.iter().for_each(|value| out.put_u32(*value)));
            link.0[1].decode(&mut Reader::new(&bytes), 0).map(|runs| runs.len())
        };
        assert_eq!(decode(&[[0, 2, 8, 0], [0, 0, 10, 0]]), Ok(18));
        for piece in [[1, 0, 1, 0], [0, 3, 8, 0], [0, u32::MAX, u32::MAX, 0], [0, 0, 0, 1]] {
            assert!(decode(&[piece]).is_err(), "{piece:?}");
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

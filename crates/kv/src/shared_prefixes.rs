//! Finds the rBlocks that several sequences of a step begin with, so that attention reads them once.
//!
//! The queries of the sequences that share a prefix are gathered into one multi-row MicroAttention over it, and its
//! partials are merged with those over each sequence's own blocks. Prefixes may be nested.

use std::ops::{BitOr, Range};

use super::rblock::KvRun;
use super::step::AttnSeq;

/// When sharing pays on a device.
#[derive(Clone, Copy, Debug)]
pub struct SharingRule {
    /// The shortest prefix, or extension of one, that gets its own attention.
    pub min_tokens: usize,
    /// The fewest rows that attend to it.
    pub min_rows: usize,
    /// The fewest tokens that a step must not read again for any sharing to be worth its launches.
    pub min_saved_tokens: usize,
    /// The most gathered rows.
    pub max_rows: usize,
}

/// The attention of a step in two parts, whose sequences both index the step's runs.
#[derive(Debug, Default)]
pub struct SharedPrefixes {
    /// The step's sequences without their shared runs.
    pub own: Vec<AttnSeq>,
    /// Sequences of gathered rows, which see all their runs.
    pub shared: Vec<AttnSeq>,
    /// The step's row of each gathered row.
    pub rows: Vec<u32>,
    saved_tokens: usize,
}

/// The step that is being divided.
#[derive(Clone, Copy)]
struct Step<'a> {
    seqs: &'a [AttnSeq],
    runs: &'a [KvRun],
    rule: SharingRule,
}

impl Step<'_> {
    /// A run of a sequence, if all its rows see all of it.
    fn run(&self, seq: usize, index: u32) -> Option<(u32, u32, u32)> {
        let run = self.runs_from(seq, index).first()?;
        (run.position + run.tokens <= self.seqs[seq].position).then_some((run.block, run.position, run.tokens))
    }

    fn runs_from(&self, seq: usize, index: u32) -> &[KvRun] {
        &self.runs[self.seqs[seq].run as usize..][index as usize..self.seqs[seq].runs as usize]
    }
}

/// The length of the common prefix. Whole chunks are compared without branches, at the speed of the memory.
fn common_len(a: &[KvRun], b: &[KvRun]) -> usize {
    const CHUNK: usize = 64;
    let differences = |(a, b): (&KvRun, &KvRun)| a.block ^ b.block | a.position ^ b.position | a.tokens ^ b.tokens;
    let is_equal =
        |(a, b): &(&[KvRun; CHUNK], &[KvRun; CHUNK])| a.iter().zip(*b).map(differences).fold(0, u32::bitor) == 0;
    let start = CHUNK * a.as_chunks().0.iter().zip(b.as_chunks().0).take_while(is_equal).count();
    start + a[start..].iter().zip(&b[start..]).take_while(|(a, b)| a == b).count()
}

impl SharedPrefixes {
    /// Divides a step, of whose sequences only those that `may_share` are considered. Returns false if it does not pay.
    pub fn plan(
        &mut self,
        seqs: &[AttnSeq],
        runs: &[KvRun],
        rule: SharingRule,
        may_share: impl Fn(&AttnSeq) -> bool,
    ) -> bool {
        self.own.clear();
        self.shared.clear();
        self.rows.clear();
        self.saved_tokens = 0;
        let is_candidate = |seq: &AttnSeq| seq.position as usize >= rule.min_tokens && may_share(seq);
        if seqs.iter().filter(|seq| is_candidate(seq)).count() < 2 {
            return false;
        }
        self.own.extend_from_slice(seqs);
        let mut members: Vec<_> = (0..seqs.len()).filter(|&index| is_candidate(&seqs[index])).collect();
        self.divide(Step { seqs, runs, rule }, &mut members, 0..0);
        !self.shared.is_empty() && self.saved_tokens >= rule.min_saved_tokens
    }

    /// The `members` have the same runs up to the end of `common`, which are not shared yet.
    fn divide(&mut self, step: Step<'_>, members: &mut [usize], common: Range<u32>) {
        members.sort_by_key(|&seq| step.run(seq, common.end));
        let is_same = |a: usize, b: usize, index| step.run(a, index).is_some_and(|run| step.run(b, index) == Some(run));
        for group in members.chunk_by_mut(|&a, &b| is_same(a, b, common.end)).filter(|group| group.len() > 1) {
            let rest = |seq: usize| step.runs_from(seq, common.end);
            let equal = group[1..].iter().fold(rest(group[0]), |equal, &seq| &equal[..common_len(equal, rest(seq))]);
            let earliest = group.iter().map(|&seq| step.seqs[seq].position).min().unwrap_or(0);
            let end = common.end + equal.iter().take_while(|run| run.position + run.tokens <= earliest).count() as u32;
            let start = if self.share(step, group, common.start..end) { end } else { common.start };
            self.divide(step, group, start..end);
        }
    }

    /// Returns false if the rule is against it.
    fn share(&mut self, Step { seqs, runs, rule }: Step<'_>, members: &[usize], part: Range<u32>) -> bool {
        let run = seqs[members[0]].run + part.start;
        let count = part.end - part.start;
        let tokens: usize = runs[run as usize..][..count as usize].iter().map(|run| run.tokens as usize).sum();
        let row = self.rows.len();
        let rows = members.iter().map(|&seq| seqs[seq].rows as usize).sum::<usize>();
        if tokens < rule.min_tokens || rows < rule.min_rows || row + rows > rule.max_rows {
            return false;
        }
        let position = members.iter().map(|&seq| seqs[seq].position).min().unwrap_or(0);
        self.shared.push(AttnSeq { row: row as u32, rows: rows as u32, position, run, runs: count });
        for &seq in members {
            let own = &mut self.own[seq];
            own.run += count;
            own.runs -= count;
            self.rows.extend(own.row..own.row + own.rows);
        }
        self.saved_tokens += tokens * (members.len() - 1);
        true
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RULE: SharingRule = SharingRule { min_tokens: 8, min_rows: 2, min_saved_tokens: 0, max_rows: 64 };

    /// Each sequence has full blocks of 4 tokens, and then a block of its own with its `rows` rows.
    fn step(sequences: &[(Vec<u32>, u32)]) -> (Vec<AttnSeq>, Vec<KvRun>) {
        let mut seqs = Vec::new();
        let mut runs = Vec::new();
        let mut row = 0;
        for (blocks, rows) in sequences {
            let position = 4 * blocks.len() as u32;
            let run = runs.len() as u32;
            runs.extend(blocks.iter().zip(0..).map(|(&block, index)| KvRun { block, position: 4 * index, tokens: 4 }));
            runs.push(KvRun { block: 1000 + row, position, tokens: *rows });
            seqs.push(AttnSeq { row, rows: *rows, position, run, runs: runs.len() as u32 - run });
            row += rows;
        }
        (seqs, runs)
    }

    #[test]
    fn nested_prefixes_are_each_read_once() {
        let blocks = [vec![1, 2, 3, 4, 5], vec![9, 8, 7], vec![1, 2, 6], vec![1, 2, 3, 4], vec![1, 2, 6, 7]];
        let (seqs, runs) = step(&blocks.map(|blocks| (blocks, 1)));
        let mut plan = SharedPrefixes::default();
        assert!(plan.plan(&seqs, &runs, RULE, |_| true));
        // Block 6 alone is too short.
        assert_eq!(plan.rows, [0, 2, 3, 4, 0, 3]);
        assert_eq!(plan.own.iter().map(|seq| seq.runs).collect::<Vec<_>>(), [2, 4, 2, 1, 3]);
        assert_eq!(plan.saved_tokens, 32);
        assert!(!plan.plan(&seqs, &runs, SharingRule { min_saved_tokens: 33, ..RULE }, |_| true));
        assert!(!plan.plan(&seqs, &runs, RULE, |seq| seq.row < 2));
    }

    #[test]
    fn a_common_prefix_ends_at_any_difference() {
        let (_, runs) = step(&[((0..200).collect(), 1)]);
        for at in 0..runs.len() {
            let mut other = runs.clone();
            other[at].tokens += 1;
            assert_eq!([common_len(&runs, &other), common_len(&runs, &runs[..at])], [at; 2]);
        }
    }

    proptest! {
        #[test]
        fn every_row_attends_to_each_of_its_runs_once(
            sequences in prop::collection::vec((prop::collection::vec(prop_oneof![9 => Just(0u32), 1 => 1..3u32], 0..30), 1..4u32), 1..12),
            max_rows in 4..100usize,
        ) {
            let ((seqs, runs), mut plan) = (step(&sequences), SharedPrefixes::default());
            if !plan.plan(&seqs, &runs, SharingRule { max_rows, ..RULE }, |_| true) {
                return Ok(());
            }
            prop_assert!(plan.rows.len() <= max_rows);
            let of = |seq: &AttnSeq| &runs[seq.run as usize..][..seq.runs as usize];
            for (seq, own) in seqs.iter().zip(&plan.own) {
                for row in seq.row..seq.row + seq.rows {
                    let has_row = |it: &&AttnSeq| plan.rows[it.row as usize..][..it.rows as usize].contains(&row);
                    let seen: Vec<_> = plan.shared.iter().filter(has_row).chain([own]).flat_map(of).copied().collect();
                    prop_assert_eq!(seen, of(seq));
                }
            }
            prop_assert!(plan.shared.iter().all(|seq| of(seq).iter().all(|run| run.position + run.tokens <= seq.position)));
        }
    }
}

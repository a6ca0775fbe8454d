//! A step as the leader sends it to its followers.

use super::page_tables::PageTables;
use crate::codec::{DecodeError, Reader, Result, WriteExt};
use crate::kv::groups::LocalGroups;
use crate::kv::rblock::KvRun;
use crate::kv::step::{AttnSeq, CHOSEN, GroupInput, RowSlot, StepInput};

/// What a follower can compute.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub rows: usize,
    pub logits: usize,
    pub vocab: usize,
    /// Tokens may be placeholders for those that the device has sampled last.
    pub placeholders: bool,
    pub positions: usize,
    pub blocks: u32,
    pub block_tokens: u32,
    pub local_groups: LocalGroups,
}

/// An owned [`StepInput`].
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Step {
    tokens: Vec<u32>,
    decoding: u32,
    logit_rows: Vec<u32>,
    /// Group 0, then the local groups.
    groups: Vec<GroupInput>,
}

pub(super) fn encode(out: &mut Vec<u8>, step: &StepInput<'_>, tables: &mut PageTables) {
    let put = |out: &mut Vec<u8>, values: &[u32]| values.iter().for_each(|value| out.put_u32(*value));
    out.put_list(step.tokens, |out, token| out.put_u32(*token));
    out.put_u32(step.decoding);
    out.put_list(step.logit_rows, |out, row| out.put_u32(*row));
    for (group, StepInput { slots, seqs, runs, .. }) in step.groups().enumerate() {
        out.put_list(slots, |out, slot| put(out, &[slot.position, slot.block, slot.offset]));
        out.put_list(seqs, |out, seq| put(out, &[seq.row, seq.rows, seq.position, seq.run, seq.runs]));
        tables.encode(out, group, seqs, runs);
    }
}

pub(super) fn ensure(holds: bool, problem: &'static str) -> Result<()> {
    if holds { Ok(()) } else { Err(DecodeError::Invalid(problem)) }
}

impl Step {
    /// Accepts only a step that stays within `limits`.
    pub fn decode(bytes: &[u8], limits: &Limits, tables: &mut PageTables) -> Result<Self> {
        let mut r = Reader::new(bytes);
        let tokens = r.list("tokens", limits.rows, 4, Reader::u32)?;
        let (decoding, logit_rows) = (r.u32()?, r.list("logit rows", limits.logits, 4, Reader::u32)?);
        let rows = tokens.len();
        ensure(rows > 0 && decoding as usize <= rows, "a step has too few rows")?;
        let is_known = |token: &u32| match token & CHOSEN {
            0 => (*token as usize) < limits.vocab,
            _ => limits.placeholders && ((token & !CHOSEN) as usize) < limits.logits,
        };
        ensure(tokens.iter().all(is_known), "a token is outside the vocabulary")?;
        let is_ascending = logit_rows.is_sorted_by(|a, b| a < b);
        ensure(is_ascending && logit_rows.iter().all(|row| (*row as usize) < rows), "logit rows are not in the step")?;
        let groups =
            (0..=limits.local_groups.inputs()).map(|index| group(&mut r, rows, limits, |r| tables.decode(r, index)));
        let groups = groups.collect::<Result<Vec<_>>>()?;
        if let LocalGroups::State(blocks) = limits.local_groups {
            let is_whole = |seq: &AttnSeq| [blocks, 2 * blocks].contains(&(seq.runs as usize));
            ensure(groups[1].seqs.iter().all(is_whole), "a recurrent state has the wrong size")?;
        }
        r.finish().map(|()| Self { tokens, decoding, logit_rows, groups })
    }

    pub fn input(&self) -> StepInput<'_> {
        let Self { tokens, decoding, logit_rows, groups, .. } = self;
        let GroupInput { slots, seqs, runs } = &groups[0];
        StepInput {
            tokens,
            slots,
            seqs,
            runs,
            decoding: *decoding,
            eager: false,
            logit_rows,
            local_groups: &groups[1..],
        }
    }
}

fn group(
    r: &mut Reader<'_>,
    rows: usize,
    limits: &Limits,
    runs: impl FnOnce(&mut Reader<'_>) -> Result<Vec<KvRun>>,
) -> Result<GroupInput> {
    let slots = r.list("slots", rows, 12, |r| Ok(RowSlot { position: r.u32()?, block: r.u32()?, offset: r.u32()? }))?;
    let seqs = r.list("sequences", rows, 20, |r| {
        Ok(AttnSeq { row: r.u32()?, rows: r.u32()?, position: r.u32()?, run: r.u32()?, runs: r.u32()? })
    })?;
    let runs = runs(r)?;
    let Limits { blocks, block_tokens, positions, .. } = *limits;
    let is_in_pool = |block: u32, offset: u32, position: u32| {
        block < blocks && offset < block_tokens && (position as usize) < positions
    };
    ensure(slots.iter().all(|slot| is_in_pool(slot.block, slot.offset, slot.position)), "a slot is outside the pool")?;
    let is_valid = |run: &KvRun| is_in_pool(run.block, run.tokens.wrapping_sub(1), run.position);
    ensure(runs.iter().all(is_valid), "a run is outside the pool")?;
    let mut next = 0;
    for seq in &seqs {
        let own = slots.get(next..next + seq.rows as usize).filter(|own| !own.is_empty() && seq.row as usize == next);
        let is_at =
            |own: &[RowSlot]| own.iter().zip(u64::from(seq.position)..).all(|(s, at)| u64::from(s.position) == at);
        ensure(own.is_some_and(is_at), "a sequence's rows are not consecutive")?;
        ensure(seq.run as usize + seq.runs as usize <= runs.len(), "a sequence's runs are missing")?;
        next += seq.rows as usize;
    }
    ensure(next == rows, "a row belongs to no sequence")?;
    Ok(GroupInput { slots, seqs, runs })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMITS: Limits = Limits {
        rows: 8,
        logits: 2,
        vocab: 100,
        placeholders: true,
        positions: 64,
        blocks: 6,
        block_tokens: 16,
        local_groups: LocalGroups::State(2),
    };

    fn step() -> Step {
        let seq = AttnSeq { row: 0, rows: 2, position: 15, run: 0, runs: 2 };
        let full = GroupInput {
            slots: vec![RowSlot { position: 15, block: 3, offset: 15 }, RowSlot { position: 16, block: 1, offset: 0 }],
            seqs: vec![seq],
            runs: vec![KvRun { block: 3, position: 0, tokens: 16 }, KvRun { block: 1, position: 16, tokens: 1 }],
        };
        let mut state = GroupInput::default();
        state.add_state(seq, 4..6, std::iter::empty());
        Step { tokens: vec![CHOSEN | 1, 99], decoding: 0, logit_rows: vec![1], groups: vec![full, state] }
    }

    fn encoded() -> Vec<u8> {
        let mut bytes = Vec::new();
        encode(&mut bytes, &step().input(), &mut PageTables::new(1));
        bytes
    }

    fn decode(bytes: &[u8], limits: &Limits) -> Result<Step> {
        Step::decode(bytes, limits, &mut PageTables::new(1))
    }

    #[test]
    fn a_step_round_trips_within_its_limits() {
        let bytes = encoded();
        assert_eq!(decode(&bytes, &LIMITS), Ok(step()));
        for limits in [
            Limits { rows: 1, ..LIMITS },
            Limits { logits: 0, ..LIMITS },
            Limits { logits: 1, ..LIMITS },
            Limits { placeholders: false, ..LIMITS },
            Limits { vocab: 99, ..LIMITS },
            Limits { positions: 16, ..LIMITS },
            Limits { blocks: 5, ..LIMITS },
            Limits { block_tokens: 15, ..LIMITS },
            Limits { local_groups: LocalGroups::State(3), ..LIMITS },
            Limits { local_groups: LocalGroups::default(), ..LIMITS },
        ] {
            assert!(decode(&bytes, &limits).is_err(), "{limits:?}");
        }
    }

    proptest! {
        #[test]
        fn a_damaged_step_is_rejected_or_stays_in_bounds(changes in prop::collection::vec((0usize..999, any::<u8>()), 1..4)) {
            let mut bytes = encoded();
            let len = bytes.len();
            changes.into_iter().for_each(|(at, byte)| bytes[at % len] = byte);
            let Ok(step) = decode(&bytes, &LIMITS) else { return Ok(()) };
            for group in step.input().groups() {
                prop_assert_eq!(group.slots.len(), group.tokens.len());
                for seq in group.seqs {
                    let runs = &group.runs[seq.run as usize..][..seq.runs as usize];
                    prop_assert!(runs.iter().all(|run| run.block < 6 && (1..=16).contains(&run.tokens)));
                    prop_assert_eq!(group.slots[seq.row as usize].position, seq.position);
                }
            }
        }
    }
}

//! A step as the leader sends it to its followers.

use distkv_codec::{Result, ensure};
use distkv_kv::groups::LocalGroups;
use distkv_kv::index::IndexGroup;
use distkv_kv::rblock::KvRun;
use distkv_kv::step::{AttnSeq, CHOSEN, GroupInput, HeadRows, NOT_STORED, RowSlot, StepImages, StepInput, StepKind};
use serde::{Deserialize, Serialize};

use super::page_tables::{PageTables, Piece};

/// What a follower can compute.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub rows: usize,
    pub logits: usize,
    pub vocab: usize,
    pub hidden: usize,
    /// Tokens may be placeholders for those that the device has sampled last.
    pub placeholders: bool,
    /// The same in the steps of a prediction head.
    pub draft_placeholders: bool,
    /// 0 without a prediction head.
    pub saved_rows: usize,
    pub positions: usize,
    pub blocks: u32,
    pub block_tokens: u32,
    pub local_groups: LocalGroups,
}

/// An owned [`StepInput`].
#[derive(Debug, PartialEq)]
pub(super) struct Step {
    tokens: Vec<u32>,
    decoding: u32,
    logit_rows: Vec<u32>,
    /// Group 0, then the local groups.
    groups: Vec<GroupInput>,
    images: StepImages,
    /// The device checks the slots.
    adapters: Vec<u32>,
    head: HeadRows,
}

/// A [`Step`] with its page tables as changes to earlier ones.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PackedStep {
    tokens: Vec<u32>,
    decoding: u32,
    logit_rows: Vec<u32>,
    groups: Vec<PackedGroup>,
    images: StepImages,
    /// The device checks the slots.
    adapters: Vec<u32>,
    head: Box<HeadRows>,
}

/// The arrays hold the fields of a [`RowSlot`] and of an [`AttnSeq`].
#[derive(Debug, Serialize, Deserialize)]
struct PackedGroup {
    slots: Vec<[u32; 3]>,
    seqs: Vec<[u32; 5]>,
    runs: Vec<Piece>,
}

pub(super) fn pack(step: &StepInput<'_>, tables: &mut PageTables) -> PackedStep {
    let group = |(index, StepInput { slots, seqs, runs, .. })| PackedGroup {
        slots: slots.iter().map(|slot: &RowSlot| [slot.position, slot.block, slot.offset]).collect(),
        seqs: seqs.iter().map(|seq: &AttnSeq| [seq.row, seq.rows, seq.position, seq.run, seq.runs]).collect(),
        runs: tables.pack(index, seqs, runs),
    };
    let groups = step.groups().enumerate().map(group).collect();
    PackedStep {
        tokens: step.tokens.into(),
        decoding: step.decoding,
        logit_rows: step.logit_rows.into(),
        groups,
        images: step.images.clone(),
        adapters: step.adapters.into(),
        head: Box::new(step.head.clone()),
    }
}

impl Step {
    /// Accepts only a step that stays within `limits`.
    pub fn unpack(step: PackedStep, limits: &Limits, tables: &mut PageTables) -> Result<Self> {
        let rows = step.tokens.len();
        let PackedStep { tokens, decoding, logit_rows, groups, images, adapters, head } = step;
        ensure(rows <= limits.rows && logit_rows.len() <= limits.logits, "a step has too many rows")?;
        ensure(groups.len() == 1 + limits.local_groups.inputs(), "a step has the wrong number of layer groups")?;
        ensure(rows > 0 && decoding as usize <= rows, "a step has too few rows")?;
        let placeholders = if head.kind == StepKind::Model { limits.placeholders } else { limits.draft_placeholders };
        let is_known = |token: &u32| match token & CHOSEN {
            0 => (*token as usize) < limits.vocab,
            _ => placeholders && ((token & !CHOSEN) as usize) < limits.logits,
        };
        ensure(tokens.iter().all(is_known), "a token is outside the vocabulary")?;
        let has_logits = match head.kind {
            StepKind::Model => true,
            StepKind::HeadKv => logit_rows.is_empty(),
            StepKind::Draft => logit_rows.len() == rows,
            StepKind::Outputs => false,
        };
        let are_known = head.next_tokens.iter().all(|token| (*token as usize) < limits.vocab);
        ensure(head.fits(rows, limits.saved_rows) && has_logits && are_known, "the head's rows do not match the step")?;
        let is_ascending = logit_rows.is_sorted_by(|a, b| a < b);
        ensure(is_ascending && logit_rows.iter().all(|row| (*row as usize) < rows), "logit rows are not in the step")?;
        let values = images.rows.len() * images.levels(limits.hidden).max(1) * limits.hidden;
        ensure(images.fits(rows) && images.embeddings.len() == values, "the images do not match the step")?;
        let unpack = |(index, packed): (_, PackedGroup)| {
            let is_index = limits.local_groups.index().is_some_and(|group| group.number == index);
            group(tables.unpack(index, &packed.runs)?, packed, rows, is_index, limits)
        };
        let groups = groups.into_iter().enumerate().map(unpack).collect::<Result<Vec<_>>>()?;
        if let Some(blocks) = limits.local_groups.state_blocks() {
            let is_whole = |seq: &AttnSeq| [blocks, 2 * blocks].contains(&(seq.runs as usize));
            ensure(groups[1].seqs.iter().all(is_whole), "a recurrent state has the wrong size")?;
        }
        if let Some(IndexGroup { number, span }) = limits.local_groups.index() {
            let blocks = |seq: &AttnSeq| {
                (seq.position as usize + seq.rows as usize).div_ceil(span * limits.block_tokens as usize)
            };
            ensure(groups[number].seqs.iter().all(|seq| seq.runs as usize == blocks(seq)), "index blocks are missing")?;
        }
        Ok(Self { tokens, decoding, logit_rows, groups, images, adapters, head: *head })
    }

    pub fn input(&self) -> StepInput<'_> {
        let Self { tokens, decoding, logit_rows, groups, images, adapters, head } = self;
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
            images,
            adapters,
            head,
        }
    }
}

fn group(runs: Vec<KvRun>, packed: PackedGroup, rows: usize, is_index: bool, limits: &Limits) -> Result<GroupInput> {
    let slot = |[position, block, offset]: [u32; 3]| RowSlot { position, block, offset };
    let seq = |[row, rows, position, run, runs]: [u32; 5]| AttnSeq { row, rows, position, run, runs };
    let slots: Vec<_> = packed.slots.into_iter().map(slot).collect();
    let seqs: Vec<_> = packed.seqs.into_iter().map(seq).collect();
    let Limits { blocks, block_tokens, positions, .. } = *limits;
    let is_in_pool = |block: u32, offset: u32, position: u32| {
        block < blocks && offset < block_tokens && (position as usize) < positions
    };
    let block = |slot: &RowSlot| if is_index && slot.block == NOT_STORED { 0 } else { slot.block };
    ensure(slots.iter().all(|slot| is_in_pool(block(slot), slot.offset, slot.position)), "a slot is outside the pool")?;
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
    ensure(next == rows && slots.len() == rows, "a row belongs to no sequence")?;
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
        hidden: 2,
        placeholders: true,
        draft_placeholders: false,
        saved_rows: 4,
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
        let images = StepImages { rows: vec![1], embeddings: vec![0.5; 4], ..StepImages::default() };
        Step {
            tokens: vec![CHOSEN | 1, 99],
            decoding: 0,
            logit_rows: vec![1],
            groups: vec![full, state],
            images,
            adapters: vec![3, 0],
            head: HeadRows { kind: StepKind::Model, next_tokens: vec![99, 0], saved: vec![0, 3] },
        }
    }

    fn encoded() -> Vec<u8> {
        distkv_codec::to_vec(&pack(&step().input(), &mut PageTables::new(1, false)))
    }

    fn decode(bytes: &[u8], limits: &Limits) -> Result<Step> {
        Step::unpack(distkv_codec::decode(bytes)?, limits, &mut PageTables::new(1, false))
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
            Limits { saved_rows: 3, ..LIMITS },
            Limits { vocab: 99, ..LIMITS },
            Limits { hidden: 3, ..LIMITS },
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

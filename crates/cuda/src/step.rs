//! A step's metadata in GPU memory. Its addresses stay fixed between replays of a CUDA graph.

use std::sync::Arc;

use distkv_compute::device::nvtx::range;
use distkv_compute::device::{AttnSeq, DeviceError, HeadRows, Result, RowSlot, StepImages, StepInput};
use distkv_kv::rblock::KvRun;
use distkv_kv::step::{CHOSEN, NO_ADAPTER, NOT_SAVED, NOT_STORED};

use super::api;
use super::driver::staged::{StagedMemory, put};
use super::driver::{Context, Stream};

const _: () = assert!(CHOSEN == api::SAMPLED_TOKEN);
// The kernels read sequences and runs as the host has them.
const _: () = assert!(size_of::<AttnSeq>() == size_of::<api::Seq>() && size_of::<KvRun>() == size_of::<api::Page>());

/// Upper limits on the size of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    pub rows: usize,
    pub seqs: usize,
    pub logits: usize,
    /// Layer groups.
    pub groups: usize,
    /// KV pages, summed over all sequences and layer groups.
    pub pages: usize,
    /// With a prediction head: the size of its buffer of [saved rows](HeadRows::saved).
    pub saved_rows: Option<usize>,
}

/// Byte offsets of the parts of the metadata. Each layer group has its own slots and sequences; all share the pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Layout {
    capacity: Capacity,
    tokens: usize,
    adapters: usize,
    positions: usize,
    slots: usize,
    seqs: usize,
    logit_rows: usize,
    logit_adapters: usize,
    next_tokens: usize,
    saved: usize,
    pages: usize,
    end: usize,
}

impl Layout {
    fn new(capacity: Capacity) -> Self {
        let align = |at: usize| at.next_multiple_of(16);
        let tokens = size_of::<api::Step>();
        let adapters = align(tokens + 4 * capacity.rows);
        let positions = align(adapters + 4 * capacity.rows);
        let slots = align(positions + size_of::<[u32; 3]>() * capacity.rows);
        let seqs = align(slots + size_of::<api::Slot>() * capacity.rows * capacity.groups);
        let logit_rows = align(seqs + size_of::<api::Seq>() * capacity.seqs * capacity.groups);
        let logit_adapters = align(logit_rows + 4 * capacity.logits);
        let head_rows = capacity.saved_rows.map_or(0, |_| capacity.rows);
        let next_tokens = align(logit_adapters + 4 * capacity.logits);
        let saved = align(next_tokens + 4 * head_rows);
        let pages = align(saved + 4 * head_rows);
        let end = align(pages + size_of::<api::Page>() * capacity.pages);
        Self {
            capacity,
            tokens,
            adapters,
            positions,
            slots,
            seqs,
            logit_rows,
            logit_adapters,
            next_tokens,
            saved,
            pages,
            end,
        }
    }

    fn slots_of(&self, group: usize) -> usize {
        self.slots + size_of::<api::Slot>() * self.capacity.rows * group
    }

    fn seqs_of(&self, group: usize) -> usize {
        self.seqs + size_of::<api::Seq>() * self.capacity.seqs * group
    }
}

/// Addresses of a step's metadata on the device, for one layer group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses {
    pub group: usize,
    /// [`api::Step`].
    pub step: u64,
    /// u32 `[rows]`.
    pub tokens: u64,
    /// u32 `[rows]`: the adapter slots, if the step has any.
    pub adapters: u64,
    /// u32 `[rows, 3]`, for RoPE.
    pub positions: u64,
    /// [`api::Slot`] `[rows]`.
    pub slots: u64,
    /// [`api::Seq`] `[seqs]`.
    pub seqs: u64,
    /// u32 `[logits]`.
    pub logit_rows: u64,
    /// u32 `[logits]`: the adapter slots of those rows.
    pub logit_adapters: u64,
    /// u32 `[rows]` each, with a prediction head: see [`HeadRows`].
    pub next_tokens: u64,
    pub saved: u64,
    /// [`api::Page`], of all sequences.
    pub pages: u64,
}

/// The host's summary of the last step uploaded, from which it selects kernels and grids.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StepInfo {
    pub rows: usize,
    pub seqs: usize,
    pub logits: usize,
    pub min_seq_rows: usize,
    pub max_seq_rows: usize,
    /// The fewest and the most pages of any sequence.
    pub seq_pages: [usize; 2],
    /// The largest position of any sequence's first row.
    pub max_position: usize,
    /// The most tokens that any sequence has for each of its pages, up to its last row.
    pub max_tokens_per_page: usize,
    /// Start and end of the page range that covers all sequences with more than one row.
    pub multi_row_pages: (usize, usize),
    /// Number of single-row sequences.
    pub single_row: usize,
    /// The rows of the first eight sequences with more than one.
    pub multi_row: [usize; 8],
    /// Every sequence has one row and one logit row.
    pub plain_decode: bool,
    /// A row is [not stored](NOT_STORED).
    pub has_rows_elsewhere: bool,
}

impl StepInfo {
    /// The rows of every sequence with more than one; `None` if there are more than eight.
    pub fn chunks(&self) -> Option<&[usize]> {
        self.multi_row.get(..self.seqs - self.single_row)
    }
}

/// One layer group of the last step uploaded, as attention plans it.
#[derive(Clone, Copy, Debug)]
pub struct StepGroup<'a> {
    pub at: Addresses,
    pub info: StepInfo,
    /// The host's copies of what is at `at.seqs` and `at.pages`.
    pub seqs: &'a [AttnSeq],
    pub runs: &'a [KvRun],
}

/// The metadata of steps of up to `rows` rows, without their sequences and pages.
pub fn metadata_bytes(rows: usize) -> usize {
    Layout::new(Capacity { rows, seqs: 0, logits: 0, pages: 0, groups: 1, saved_rows: None }).end
}

/// The GPU copy of a [`StepInput`] and its pinned staging buffers.
pub struct StepMemory {
    context: Arc<Context>,
    /// A compact layout for small steps, and the full layout.
    layouts: [Layout; 2],
    memory: StagedMemory,
    /// The sequences and the pages of the last step.
    seq_count: usize,
    page_count: usize,
    /// The summary of the last step, by layer group.
    infos: Vec<StepInfo>,
    /// Placeholder tokens and KV slots for [`upload_queries`](Self::upload_queries).
    dummy_tokens: Vec<u32>,
    dummy_slots: Vec<RowSlot>,
}

impl StepMemory {
    /// Allocates metadata for steps up to `max`. Steps of up to `small_rows` rows use a compact layout, which shortens
    /// the copy.
    pub fn new(context: &Arc<Context>, max: Capacity, small_rows: usize) -> Result<Self> {
        let small = Capacity { rows: small_rows.min(max.rows), seqs: small_rows.min(max.seqs), ..max };
        let layouts = [Layout::new(small), Layout::new(max)];
        let bytes = layouts[1].end.max(layouts[0].end);
        Ok(Self {
            context: context.clone(),
            layouts,
            memory: StagedMemory::new(context, bytes, "step metadata")?,
            seq_count: 0,
            page_count: 0,
            infos: Vec::new(),
            dummy_tokens: Vec::new(),
            dummy_slots: Vec::new(),
        })
    }

    /// Grows the capacity to at least `pages` pages and `groups` layer groups. Returns true if it reallocated, which
    /// invalidates all CUDA graphs.
    pub fn reserve(&mut self, pages: usize, groups: usize, stream: &Stream) -> Result<bool> {
        let old = self.layouts[1].capacity;
        if pages <= old.pages && groups <= old.groups {
            return Ok(false);
        }
        stream.synchronize()?;
        let capacity =
            Capacity { pages: pages.next_power_of_two().max(old.pages), groups: groups.max(old.groups), ..old };
        *self = Self::new(&self.context, capacity, self.layouts[0].capacity.rows)?;
        Ok(true)
    }

    /// Makes room for the rows of a prediction head. This invalidates all CUDA graphs.
    pub fn reserve_head(&mut self, saved_rows: usize, stream: &Stream) -> Result<()> {
        stream.synchronize()?;
        let capacity = Capacity { saved_rows: Some(saved_rows), ..self.layouts[1].capacity };
        *self = Self::new(&self.context, capacity, self.layouts[0].capacity.rows)?;
        Ok(())
    }

    /// The rows of the buffer that steps may save to.
    pub fn saved_rows(&self) -> usize {
        self.layouts[1].capacity.saved_rows.unwrap_or(0)
    }

    /// Validates a step against a pool of `blocks` rBlocks of `block_tokens` tokens, and enqueues its copy to the GPU.
    pub fn upload(
        &mut self,
        stream: &Stream,
        step: &StepInput<'_>,
        blocks: u32,
        block_tokens: u32,
    ) -> Result<StepInfo> {
        let _metadata = range(c"metadata");
        let capacity = self.layouts[1].capacity;
        let mut first_page = 0;
        self.infos.clear();
        for group in step.groups() {
            let mut info = check(&group, &capacity, blocks, block_tokens)?;
            info.multi_row_pages = (first_page + info.multi_row_pages.0, first_page + info.multi_row_pages.1);
            first_page += group.runs.len();
            self.infos.push(info);
        }
        let info = self.infos[0];
        if self.infos.len() > capacity.groups || self.infos.iter().any(|other| other.seqs != info.seqs) {
            return Err(DeviceError::Unsupported("invalid step: its layer groups do not match".into()));
        }
        let layout = self.layout(info.rows, info.seqs);
        self.seq_count = info.seqs;
        self.page_count = first_page;
        self.memory.write(stream, |bytes| 0..encode(bytes, &layout, step, &info))?;
        Ok(info)
    }

    /// Like [`upload`](Self::upload), for a creditor's step, whose rows have queries but no tokens or KV slots.
    pub fn upload_queries(
        &mut self,
        stream: &Stream,
        seqs: &[AttnSeq],
        runs: &[KvRun],
        blocks: u32,
        block_tokens: u32,
    ) -> Result<StepInfo> {
        let mut tokens = std::mem::take(&mut self.dummy_tokens);
        tokens.resize(seqs.iter().map(|seq| seq.rows as usize).sum(), 0);
        let mut slots = std::mem::take(&mut self.dummy_slots);
        slots.resize(tokens.len(), RowSlot { position: 0, block: 0, offset: 0 });
        let step = StepInput {
            tokens: &tokens,
            slots: &slots,
            seqs,
            runs,
            decoding: 0,
            eager: false,
            logit_rows: &[],
            local_groups: &[],
            images: StepImages::NONE,
            adapters: &[],
            head: HeadRows::NONE,
        };
        let info = self.upload(stream, &step, blocks, block_tokens);
        self.dummy_tokens = tokens;
        self.dummy_slots = slots;
        info
    }

    /// Makes the summaries of the last step claim that its longest sequence has `seq_rows` rows, which is not too few.
    pub fn pad_sequences(&mut self, seq_rows: usize) {
        for info in &mut self.infos {
            info.max_seq_rows = seq_rows;
        }
    }

    /// Makes the summaries of the last step cover every step of up to `rows` rows whose longest sequence has no more rows,
    /// so that a CUDA graph can replay its launches for them.
    pub fn generalize(&mut self, rows: usize) {
        for info in &mut self.infos {
            let multi_row = [info.max_seq_rows; 8];
            *info = StepInfo { seqs: rows, min_seq_rows: 1, single_row: 0, multi_row, ..*info };
        }
    }

    /// The addresses and the summary of one layer group of the last step.
    pub fn group(&self, group: usize) -> Result<(Addresses, StepInfo)> {
        let missing = || DeviceError::Unsupported(format!("invalid step: it lacks layer group {group}"));
        let info = *self.infos.get(group).ok_or_else(missing)?;
        Ok((self.addresses_of(group, info.rows, info.seqs), info))
    }

    /// The layer groups of the last step.
    pub fn groups(&self) -> usize {
        self.infos.len()
    }

    /// Like [`group`](Self::group), with the group's sequences and pages.
    pub fn attended(&self, group: usize) -> Result<StepGroup<'_>> {
        let (at, info) = self.group(group)?;
        let written =
            |address: u64, len: usize| &self.memory.written()[(address - self.memory.address()) as usize..][..len];
        let seqs = bytemuck::cast_slice(written(at.seqs, self.seq_count * size_of::<AttnSeq>()));
        let runs = bytemuck::cast_slice(written(at.pages, self.page_count * size_of::<KvRun>()));
        Ok(StepGroup { at, info, seqs, runs })
    }

    /// The metadata addresses of layer group 0 for a step of this size.
    pub fn addresses(&self, rows: usize, seqs: usize) -> Addresses {
        self.addresses_of(0, rows, seqs)
    }

    fn addresses_of(&self, group: usize, rows: usize, seqs: usize) -> Addresses {
        let layout = self.layout(rows, seqs);
        let at = |offset: usize| self.memory.address() + offset as u64;
        Addresses {
            group,
            step: at(0),
            tokens: at(layout.tokens),
            adapters: at(layout.adapters),
            positions: at(layout.positions),
            slots: at(layout.slots_of(group)),
            seqs: at(layout.seqs_of(group)),
            logit_rows: at(layout.logit_rows),
            logit_adapters: at(layout.logit_adapters),
            next_tokens: at(layout.next_tokens),
            saved: at(layout.saved),
            pages: at(layout.pages),
        }
    }

    fn layout(&self, rows: usize, seqs: usize) -> Layout {
        let small = self.layouts[0].capacity;
        self.layouts[usize::from(rows > small.rows || seqs > small.seqs)]
    }
}

/// Writes a step's metadata, and returns its length.
fn encode(bytes: &mut [u8], layout: &Layout, step: &StepInput<'_>, info: &StepInfo) -> usize {
    let header = api::Step { rows: info.rows as u32, seqs: info.seqs as u32, logits: info.logits as u32, reserved: 0 };
    bytes[..size_of::<api::Step>()].copy_from_slice(bytemuck::bytes_of(&header));
    put(bytes, layout.tokens, step.tokens.iter().copied());
    put(bytes, layout.adapters, step.adapters.iter().copied().take(info.rows));
    let position = |(row, slot): (usize, &RowSlot)| *step.images.positions.get(row).unwrap_or(&[slot.position; 3]);
    put(bytes, layout.positions, step.slots.iter().enumerate().map(position));
    put(bytes, layout.logit_rows, step.logit_rows.iter().copied());
    let adapter = |row: &u32| step.adapters.get(*row as usize).copied().unwrap_or(NO_ADAPTER);
    put(bytes, layout.logit_adapters, step.logit_rows.iter().map(adapter));
    if layout.capacity.saved_rows.is_some() {
        put(bytes, layout.next_tokens, step.head.next_tokens.iter().copied());
        put(bytes, layout.saved, (0..info.rows).map(|row| *step.head.saved.get(row).unwrap_or(&NOT_SAVED)));
    }
    let page_at = |page: u32| layout.pages + size_of::<api::Page>() * page as usize;
    let mut first = 0;
    for (index, group) in step.groups().enumerate() {
        let slot = |s: &RowSlot| api::Slot { position: s.position, block: s.block, offset: s.offset };
        put(bytes, layout.slots_of(index), group.slots.iter().map(slot));
        let seq = |seq: &AttnSeq| AttnSeq { run: first + seq.run, ..*seq };
        put(bytes, layout.seqs_of(index), group.seqs.iter().map(seq));
        put(bytes, page_at(first), group.runs.iter().copied());
        first += group.runs.len() as u32;
    }
    page_at(first)
}

/// Validates and summarizes a step. The kernels do no bounds checks of their own.
fn check(step: &StepInput<'_>, capacity: &Capacity, blocks: u32, block_tokens: u32) -> Result<StepInfo> {
    let bad = |what: String| Err(DeviceError::Unsupported(format!("invalid step: {what}")));
    let rows = step.tokens.len();
    let seqs = step.seqs.len();
    let logits = step.logit_rows.len();
    if rows > capacity.rows || seqs > capacity.seqs || logits > capacity.logits {
        return bad(format!("{rows} rows, {seqs} sequences, {logits} logit rows exceed {capacity:?}"));
    }
    if step.slots.len() != rows {
        return bad(format!("{rows} rows have {} KV slots", step.slots.len()));
    }
    let is_slot = |s: &RowSlot| (s.block < blocks || s.block == NOT_STORED) && s.offset < block_tokens;
    let is_run = |r: &KvRun| r.block < blocks && r.tokens <= block_tokens;
    if !step.slots.iter().all(is_slot) || !step.runs.iter().all(is_run) {
        return bad(format!("a token is outside the pool of {blocks} blocks of {block_tokens}"));
    }
    if step.tokens.iter().any(|&token| token & CHOSEN != 0 && (token & !CHOSEN) as usize >= capacity.logits) {
        return bad("a sampled-token placeholder refers to a logit row out of range".into());
    }
    if !step.images.fits(rows) {
        return bad(format!("its images do not match its {rows} rows"));
    }
    if !step.head.fits(rows, capacity.saved_rows.unwrap_or(0))
        || step.head.next_tokens.iter().any(|it| it & CHOSEN != 0)
    {
        return bad(format!("the rows of its prediction head do not match its {rows} rows"));
    }
    if step.logit_rows.iter().any(|&row| row as usize >= rows) {
        return bad(format!("a logit row is out of range for {rows} rows"));
    }
    let mut row = 0;
    let mut info = StepInfo { rows, seqs, logits, plain_decode: seqs == rows && logits == rows, ..StepInfo::default() };
    info.has_rows_elsewhere = step.slots.iter().any(|slot| slot.block == NOT_STORED);
    for seq in step.seqs {
        if seq.row as usize != row || seq.rows == 0 {
            return bad(format!("sequence has {} rows at row {}, expected 1 or more at row {row}", seq.rows, seq.row));
        }
        row += seq.rows as usize;
        if u64::from(seq.run) + u64::from(seq.runs) > step.runs.len() as u64 {
            return bad(format!(
                "{} pages from index {} exceed the step's {} pages",
                seq.runs,
                seq.run,
                step.runs.len()
            ));
        }
        let rows = seq.rows as usize;
        info.min_seq_rows = if info.min_seq_rows == 0 { rows } else { info.min_seq_rows.min(rows) };
        info.max_seq_rows = info.max_seq_rows.max(rows);
        info.max_position = info.max_position.max(seq.position as usize);
        let pages = seq.runs as usize;
        let tokens_per_page = if pages == 0 { usize::MAX } else { (seq.position as usize + rows).div_ceil(pages) };
        info.max_tokens_per_page = info.max_tokens_per_page.max(tokens_per_page);
        let [fewest, most] = if seq.row == 0 { [pages; 2] } else { info.seq_pages };
        info.seq_pages = [fewest.min(pages), most.max(pages)];
        if rows == 1 {
            info.single_row += 1;
        } else if let Some(free) = info.multi_row.iter_mut().find(|rows| **rows == 0) {
            *free = rows;
        }
        if rows > 1 && seq.runs > 0 {
            let (first, end) = info.multi_row_pages;
            let begin = seq.run as usize;
            let first = if end == 0 { begin } else { first.min(begin) };
            info.multi_row_pages = (first, end.max(begin + seq.runs as usize));
        }
    }
    if row != rows {
        return bad(format!("the sequences cover {row} of {rows} rows"));
    }
    Ok(info)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAPACITY: Capacity = Capacity { rows: 8, seqs: 4, logits: 4, groups: 1, pages: 8, saved_rows: None };

    /// Two sequences, of two rows and one row, in a pool of three blocks of 16 tokens.
    struct Step {
        tokens: Vec<u32>,
        slots: Vec<RowSlot>,
        seqs: Vec<AttnSeq>,
        runs: Vec<KvRun>,
        logit_rows: Vec<u32>,
    }

    impl Step {
        fn new() -> Self {
            Self {
                tokens: vec![1, 2, 3],
                slots: [(16, 1, 0), (17, 1, 1), (4, 2, 4)]
                    .map(|(position, block, offset)| RowSlot { position, block, offset })
                    .to_vec(),
                seqs: vec![
                    AttnSeq { row: 0, rows: 2, position: 16, run: 0, runs: 2 },
                    AttnSeq { row: 2, rows: 1, position: 4, run: 2, runs: 1 },
                ],
                runs: [(0, 0, 16), (1, 16, 2), (2, 0, 5)]
                    .map(|(block, position, tokens)| KvRun { block, position, tokens })
                    .to_vec(),
                logit_rows: vec![1, 2],
            }
        }

        fn checked(&self) -> Result<StepInfo> {
            let Self { tokens, slots, seqs, runs, logit_rows } = self;
            check(
                &StepInput {
                    tokens,
                    slots,
                    seqs,
                    runs,
                    decoding: 0,
                    eager: false,
                    logit_rows,
                    local_groups: &[],
                    images: StepImages::NONE,
                    adapters: &[],
                    head: HeadRows::NONE,
                },
                &CAPACITY,
                3,
                16,
            )
        }
    }

    #[test]
    fn check_summarizes_the_step() {
        let info = Step::new().checked().unwrap();
        let expected = StepInfo {
            single_row: 1,
            multi_row: [2, 0, 0, 0, 0, 0, 0, 0],
            rows: 3,
            seqs: 2,
            logits: 2,
            min_seq_rows: 1,
            max_seq_rows: 2,
            seq_pages: [1, 2],
            max_position: 16,
            max_tokens_per_page: 9,
            multi_row_pages: (0, 2),
            plain_decode: false,
            has_rows_elsewhere: false,
        };
        assert_eq!(info, expected);
    }

    #[test]
    fn invalid_steps_are_rejected() {
        const OUTSIDE: &str = "a token is outside the pool of 3 blocks of 16";
        type Corrupt = fn(&mut Step);
        let cases: [(&str, Corrupt); 11] = [
            ("sampled-token placeholder", |s| s.tokens[0] = CHOSEN | 4),
            ("9 rows", |s| s.tokens = vec![0; 9]),
            ("3 rows have 2 KV slots", |s| s.slots.truncate(2)),
            (OUTSIDE, |s| s.slots[0].block = 3),
            (OUTSIDE, |s| s.slots[2].offset = 16),
            (OUTSIDE, |s| s.runs[2].block = 3),
            (OUTSIDE, |s| s.runs[0].tokens = 17),
            ("a logit row is out of range for 3 rows", |s| s.logit_rows[0] = 3),
            ("sequence has 1 rows at row 1, expected 1 or more at row 2", |s| s.seqs[1].row = 1),
            ("2 pages from index 2 exceed the step's 3 pages", |s| s.seqs[1].runs = 2),
            ("the sequences cover 2 of 3 rows", |s| s.seqs.truncate(1)),
        ];
        for (what, corrupt) in cases {
            let mut step = Step::new();
            corrupt(&mut step);
            let error = step.checked().unwrap_err().to_string();
            assert!(error.contains(what), "{error:?} does not contain {what:?}");
        }
    }
}

//! A step's metadata: which tokens are computed, where their KV goes, and which
//! KV they attend to. Made by the scheduler, taken by the device.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::rblock::{BlockIndex, KvRun};

/// Set in the token of a row that is known to the device alone: the rest is the row of
/// logits from which it was chosen last (`Device::choose`).
pub const CHOSEN: u32 = 1 << 31;

/// The [block](RowSlot::block) of a row whose KV another rank stores, or whose index key is stored already. Only
/// the kernels that append those accept it.
pub const NOT_STORED: BlockIndex = BlockIndex::MAX;

/// The [adapter slot](StepInput::adapters) of a row that uses the base model.
pub const NO_ADAPTER: u32 = u32::MAX;

/// The [saved row](HeadRows::saved) of a row whose hidden state is not needed after its step.
pub const NOT_SAVED: u32 = u32::MAX;

/// One of the ranks that divide the tokens of every rBlock into equal, consecutive parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenPart {
    pub index: u32,
    pub count: u32,
}

impl TokenPart {
    pub const ALL: Self = Self { index: 0, count: 1 };

    /// Sets `own` to the part of `step` in a pool that has `tokens` tokens of each block. It has as many runs as `step`,
    /// though not all belong to a sequence, so that the ranks' metadata grows at the same steps.
    pub fn select(self, step: &StepInput<'_>, tokens: u32, own: &mut GroupInput) {
        let first = self.index * tokens;
        own.clear();
        own.slots.extend(step.slots.iter().map(|slot| match slot.offset.checked_sub(first) {
            Some(offset) if offset < tokens => RowSlot { offset, ..*slot },
            _ => RowSlot { block: NOT_STORED, offset: 0, ..*slot },
        }));
        for seq in step.seqs {
            let run = own.runs.len();
            let all = &step.runs[seq.run as usize..][..seq.runs as usize];
            own.runs.extend(all.iter().filter(|run| run.tokens > first).map(|run| KvRun {
                block: run.block,
                position: run.position + first,
                tokens: (run.tokens - first).min(tokens),
            }));
            own.seqs.push(AttnSeq { run: run as u32, runs: (own.runs.len() - run) as u32, ..*seq });
        }
        own.runs.resize(own.runs.len().max(step.runs.len()), KvRun { block: 0, position: 0, tokens: 0 });
    }
}

/// Where a row of the step stands in its sequence, and where its K and V go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowSlot {
    /// Position in the sequence.
    pub position: u32,
    /// Local physical block that takes the row's K and V.
    pub block: u32,
    /// Token index inside the block.
    pub offset: u32,
}

/// Consecutive rows of one sequence and the KV they attend to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, bytemuck::Pod, bytemuck::Zeroable)]
#[repr(C)]
pub struct AttnSeq {
    /// First row in the step (or in the query buffer).
    pub row: u32,
    /// Rows; their positions are consecutive.
    pub rows: u32,
    /// Position of the first row.
    pub position: u32,
    /// First entry in the accompanying list of [`KvRun`]s.
    pub run: u32,
    /// Entries. May be 0: the partial is then empty (o = 0, lse = −∞).
    pub runs: u32,
}

/// The part of a [`StepInput`] that differs between layer groups.
///
/// For a recurrent state, a sequence's runs are the blocks that receive its state, optionally followed by as many blocks
/// of a checkpoint. The rows start from zeros at position 0, from the checkpoint if its runs have the position of the
/// first row, and otherwise from what the receiving blocks hold.
///
/// For index keys, a sequence's runs are all its [index blocks](super::index) in order, and a slot has only its block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupInput {
    pub slots: Vec<RowSlot>,
    pub seqs: Vec<AttnSeq>,
    pub runs: Vec<KvRun>,
}

impl GroupInput {
    pub fn clear(&mut self) {
        self.slots.clear();
        self.seqs.clear();
        self.runs.clear();
    }

    /// Adds the rows of `seq`, which leave their recurrent state in `blocks`. `checkpoint` may be empty.
    pub fn add_state(
        &mut self,
        seq: AttnSeq,
        blocks: impl Iterator<Item = BlockIndex>,
        checkpoint: impl Iterator<Item = BlockIndex>,
    ) {
        let run = self.runs.len();
        self.runs.extend(blocks.chain(checkpoint).map(|block| KvRun { block, position: seq.position, tokens: 1 }));
        let block = self.runs[run].block;
        self.slots.extend((seq.position..seq.position + seq.rows).map(|position| RowSlot {
            position,
            block,
            offset: 0,
        }));
        self.seqs.push(AttnSeq { run: run as u32, runs: (self.runs.len() - run) as u32, ..seq });
    }

    /// Adds the rows of `seq`, whose index `blocks` have `tokens` tokens each. The keys before position `stored` exist.
    pub fn add_index(&mut self, seq: AttnSeq, blocks: impl Iterator<Item = BlockIndex>, tokens: u32, stored: u32) {
        let run = self.runs.len();
        let end = seq.position + seq.rows;
        let positions = (0..end).step_by(tokens as usize);
        self.runs.extend(blocks.zip(positions).map(|(block, position)| KvRun { block, position, tokens: 1 }));
        let block =
            |position| if position < stored { NOT_STORED } else { self.runs[run + (position / tokens) as usize].block };
        self.slots.extend((seq.position..end).map(|position| RowSlot { position, block: block(position), offset: 0 }));
        self.seqs.push(AttnSeq { run: run as u32, runs: (self.runs.len() - run) as u32, ..seq });
    }
}

/// The keys that rows of sparse attention attend to, as a step on a [pool by tokens](super::pool::KvPool::by_token). Each
/// row is a sequence. Its keys are numbered from 0 in place of their positions, so that kernels fill their tiles.
#[derive(Clone, Debug, Default)]
pub struct TokenLists {
    pub seqs: Vec<AttnSeq>,
    pub runs: Vec<KvRun>,
}

impl TokenLists {
    pub fn clear(&mut self) {
        self.seqs.clear();
        self.runs.clear();
    }

    /// Adds a row that attends to these tokens of the pool.
    pub fn add_tokens(&mut self, row: u32, tokens: impl Iterator<Item = BlockIndex>) {
        let run = self.runs.len() as u32;
        self.runs.extend(tokens.zip(0..).map(|(block, position)| KvRun { block, position, tokens: 1 }));
        let runs = self.runs.len() as u32 - run;
        self.seqs.push(AttnSeq { row, rows: 1, position: runs, run, runs });
    }

    /// Adds a row that attends to the `positions` that are in `runs`, and returns their number. Both are in ascending
    /// order.
    pub fn add_row(
        &mut self,
        row: u32,
        mut runs: &[KvRun],
        block_tokens: u32,
        positions: impl Iterator<Item = u32>,
    ) -> usize {
        let before = self.runs.len();
        let token = |position: u32| {
            runs = &runs[runs.partition_point(|run| run.position <= position).saturating_sub(1)..];
            let run = runs.first()?;
            position
                .checked_sub(run.position)
                .filter(|offset| *offset < run.tokens)
                .map(|offset| run.block * block_tokens + offset)
        };
        self.add_tokens(row, positions.filter_map(token));
        self.runs.len() - before
    }
}

/// What images add to a step.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StepImages {
    /// For multimodal RoPE: each row's position on three axes. If empty, a row has its index in the sequence on all.
    pub positions: Vec<[u32; 3]>,
    /// The rows that take an image's embedding instead of their token's.
    pub rows: Vec<u32>,
    /// `[rows, levels, hidden]`. Level 0 is the embedding, and level n is added to the output of layer n − 1.
    pub embeddings: Vec<f32>,
    /// Rows of one sequence that attend to each other in both directions.
    pub spans: Vec<Range<u32>>,
}

impl StepImages {
    pub const NONE: &Self =
        &Self { positions: Vec::new(), rows: Vec::new(), embeddings: Vec::new(), spans: Vec::new() };

    /// 0 if there are no image rows.
    pub fn levels(&self, hidden: usize) -> usize {
        self.embeddings.len().checked_div(self.rows.len() * hidden).unwrap_or(0)
    }

    /// The part of a step that has only `rows`, which must not cut a span.
    pub fn part(&self, rows: Range<u32>) -> Self {
        let [first, end] = [rows.start, rows.end].map(|limit| self.rows.partition_point(|&row| row < limit));
        let width = self.embeddings.len().checked_div(self.rows.len()).unwrap_or(0);
        let spans = self.spans.iter().filter(|span| rows.contains(&span.start));
        assert!(spans.clone().all(|span| span.end <= rows.end), "a bidirectional image is not cut");
        Self {
            positions: self.positions.get(rows.start as usize..rows.end as usize).unwrap_or_default().to_vec(),
            rows: self.rows[first..end].iter().map(|row| row - rows.start).collect(),
            embeddings: self.embeddings[first * width..end * width].to_vec(),
            spans: spans.map(|span| span.start - rows.start..span.end - rows.start).collect(),
        }
    }

    /// Whether all refers to a step of `rows` rows.
    pub fn fits(&self, rows: usize) -> bool {
        [0, rows].contains(&self.positions.len())
            && self.rows.is_sorted_by(|a, b| a < b)
            && self.rows.last().is_none_or(|&last| (last as usize) < rows)
            && self.spans.iter().all(|span| span.start < span.end && span.end as usize <= rows)
    }
}

/// The KV that a prediction head attends to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeadKind {
    /// Its own, which is one more layer of each rBlock.
    OwnKv,
    /// The model's, so it stores nothing.
    SharedKv,
}

/// What a step computes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StepKind {
    #[default]
    Model,
    /// Only the KV of the prediction head. A row has the token that follows its position, and needs no runs.
    HeadKv,
    /// The whole prediction head, on the same kind of rows. Each row has logits, for the token after its own. With
    /// [`HeadKind::SharedKv`], a row has the position of the sequence's newest token, and its runs end before that.
    Draft,
    /// No layers: only the outputs of further logit rows of the model's latest step.
    Outputs,
}

/// What a prediction head adds to a step. The head's KV of a position is computed from the model's hidden state there
/// and from the *next* token. Until that token has been sampled, the hidden state waits in a buffer of saved rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeadRows {
    pub kind: StepKind,
    /// In a step of the model: the token after each row, or any token if that is unknown. Empty if none is known.
    pub next_tokens: Vec<u32>,
    /// Each row's index among the saved rows. The model writes it, unless it is [`NOT_SAVED`] or the list is empty. The
    /// head reads it, and a draft then replaces it with the head's own hidden state.
    pub saved: Vec<u32>,
}

impl HeadRows {
    pub const NONE: &Self = &Self { kind: StepKind::Model, next_tokens: Vec::new(), saved: Vec::new() };

    /// Whether all refers to a step of `rows` rows, and to a buffer of `saved_rows` rows.
    pub fn fits(&self, rows: usize, saved_rows: usize) -> bool {
        let is_model = matches!(self.kind, StepKind::Model | StepKind::Outputs);
        let has_each_row = |list: &[u32]| list.len() == rows || is_model && list.is_empty();
        has_each_row(&self.saved)
            && (self.next_tokens.is_empty() || is_model && has_each_row(&self.next_tokens))
            && self.saved.iter().all(|&row| (row as usize) < saved_rows || is_model && row == NOT_SAVED)
    }
}

/// The input of one step. `slots`, `seqs` and `runs` describe layer group 0.
#[derive(Clone, Copy, Debug)]
pub struct StepInput<'a> {
    /// Token of each row, or [`CHOSEN`] with a row of logits.
    pub tokens: &'a [u32],
    /// Place of each row; as long as `tokens`.
    pub slots: &'a [RowSlot],
    /// Every row belongs to exactly one entry, in order. The KV runs are the
    /// *local* ones and include the blocks that this step's rows fill.
    pub seqs: &'a [AttnSeq],
    /// The sequences' KV runs, each sequence's in the order of their positions.
    pub runs: &'a [KvRun],
    /// The number of leading decode rows; the others are prefill. A sequence may have several: its newest token and
    /// proposed ones, or accepted tokens that its recurrent state lacks. A CPU sums each as in a step of its own.
    pub decoding: u32,
    /// The device must neither capture nor replay a CUDA graph, nor pad the rows for one.
    pub eager: bool,
    /// Rows whose logits are wanted, ascending.
    pub logit_rows: &'a [u32],
    /// The [local groups](super::groups::LocalGroups): one input per sliding-window group, or one each for the recurrent
    /// state and the index keys.
    pub local_groups: &'a [GroupInput],
    pub images: &'a StepImages,
    /// The slot of each row's LoRA adapter, or [`NO_ADAPTER`]. Empty if no row has one.
    pub adapters: &'a [u32],
    pub head: &'a HeadRows,
}

impl StepInput<'_> {
    /// The step as each layer group sees it.
    pub fn groups(&self) -> impl Iterator<Item = Self> + Clone {
        let full = Self { local_groups: &[], ..*self };
        let local =
            self.local_groups.iter().map(move |GroupInput { slots, seqs, runs }| Self { slots, seqs, runs, ..full });
        std::iter::once(full).chain(local)
    }
}

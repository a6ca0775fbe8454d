//! What a step leaves on the device: logits and final hidden states.

use std::ops::Range;

use distkv_compute::device::{self, Device, HeadRows, SampleRequest, StepInput, StepKind};
use distkv_kv::pool::KvPool;
use distkv_kv::step::{AttnSeq, RowSlot, StepImages};

use super::Transformer;
use crate::forward::{Forward, Scratch};
use crate::share::Collectives;

/// What [`Transformer::finish_rows`] needs to know of the latest step.
#[derive(Default)]
pub(super) struct LatestStep {
    rows: usize,
    logit_rows: usize,
    adapters: Vec<u32>,
    /// The last layer's feed-forward block runs only on the rows that have outputs.
    pub gathers_early: bool,
}

impl LatestStep {
    pub fn begin(&mut self, step: &StepInput<'_>) {
        self.rows = step.tokens.len();
        self.logit_rows = step.logit_rows.len();
        self.gathers_early = false;
        step.adapters.clone_into(&mut self.adapters);
    }
}

impl<D: Device> Transformer<D> {
    /// The number of rows of the last step.
    pub fn step_rows(&self) -> usize {
        self.latest.rows
    }

    /// The number of logit rows that the last step had.
    pub fn logit_rows(&self) -> usize {
        self.latest.logit_rows
    }

    /// Computes the final hidden states and, `with_logits`, the logits of other `rows` of the last step. They overwrite
    /// its outputs. All ranks of the last stage must make the same call.
    pub fn finish_rows(
        &mut self,
        device: &mut D,
        pool: &KvPool,
        rows: &[u32],
        with_logits: bool,
        collectives: Option<&mut dyn Collectives<D>>,
    ) -> device::Result<()> {
        assert!(rows.len() <= self.max_logits && self.weights.is_last_stage(), "the outputs do not fit");
        let local_groups = self.local_groups(pool.shape());
        let Self { weights, scratch, state, latest, .. } = self;
        // Only the number of rows and their adapters matter.
        let step = StepInput {
            tokens: &vec![0; latest.rows],
            slots: &vec![RowSlot { position: 0, block: 0, offset: 0 }; latest.rows],
            seqs: &[AttnSeq { row: 0, rows: latest.rows as u32, position: 0, run: 0, runs: 0 }],
            runs: &[],
            decoding: 0,
            eager: true,
            logit_rows: rows,
            local_groups: &[],
            images: StepImages::NONE,
            adapters: &latest.adapters,
            head: &HeadRows { kind: StepKind::Outputs, ..HeadRows::default() },
        };
        device.begin_step(&weights.positions, &step, pool, &[])?;
        let images = step.images;
        let collectives = collectives.map(|it| it as _);
        let gathers_early = latest.gathers_early;
        let mut pass = Forward {
            weights,
            device,
            pool,
            local_groups,
            images,
            scratch,
            collectives,
            is_local: true,
            gathers_early,
        };
        if with_logits {
            pass.finish(rows, rows.len(), state)
        } else {
            pass.normalize(rows, rows.len(), state)
        }
        device.end_step()
    }

    /// Copies the first `rows` rows of the last step's logits to `logits`, `[rows, vocab]`. A share has
    /// only its [columns](crate::share::Share::vocab).
    pub fn logits(&mut self, device: &mut D, rows: usize, logits: &mut [f32]) -> device::Result<()> {
        self.logits_of(device, 0..rows, logits)
    }

    /// Like [`logits`](Self::logits), for any `rows`.
    pub fn logits_of(&mut self, device: &mut D, rows: Range<usize>, logits: &mut [f32]) -> device::Result<()> {
        device.download_rows(&self.scratch.logits, rows, logits)
    }

    /// Copies the final hidden states of these logit rows of the last step to `to`, `[rows, hidden]`.
    pub fn hidden(&mut self, device: &mut D, rows: Range<usize>, to: &mut [f32]) -> device::Result<()> {
        device.download_rows(&self.scratch.normed, rows, to)
    }

    /// Calls [`HeadKernels::choose_drafts`](device::HeadKernels::choose_drafts) with the last step's logits.
    pub fn choose_drafts(&mut self, device: &mut D, depth: usize) -> device::Result<()> {
        let Scratch { logits, all_logits, .. } = &self.scratch;
        device.choose_drafts(all_logits.as_ref().map_or(logits, |gathered| &gathered.all), depth)
    }

    /// Samples tokens from the last step's logits on the device; `Sampling::read_sampled` returns them. Returns false
    /// if the device leaves sampling to the host. Any rank of the last stage can sample. An earlier stage, which only
    /// warms up this way, waits for the step and has no tokens.
    pub fn sample(&mut self, device: &mut D, params: &[SampleRequest<'_>]) -> device::Result<bool> {
        let Scratch { logits, all_logits, .. } = &mut self.scratch;
        if !self.weights.is_last_stage() {
            return device.download(logits, 0, &mut []).map(|()| true);
        }
        device.sample(all_logits.as_mut().map_or(logits, |gathered| &mut gathered.all), params)
    }
}

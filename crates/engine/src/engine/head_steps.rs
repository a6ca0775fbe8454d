//! Runs the steps of a [prediction head](distkv_schedule::head), and gives their drafts to the batch that verifies them.

use std::time::Instant;

use distkv_cluster::lane::iteration::Iteration;
use distkv_cluster::step_loop::StepError;
use distkv_compute::device::Sampling;
use distkv_compute::device::nvtx::range;
use distkv_model::sampler::greedy;
use distkv_schedule::batch::Batch;
use distkv_schedule::sequence::SeqId;

use super::backend::Backend;
use super::worker::Worker;

/// Observes every row of a head's logits as `(sequence, its length, earlier drafts, logits)`, to compare runs.
pub type DraftTap = Box<dyn FnMut(SeqId, usize, usize, &[f32]) + Send>;

impl<B: Backend> Worker<B> {
    /// A device that samples passes each draft to the next step by itself, and the host reads them all at the end.
    pub(super) fn run_head_steps(&mut self, iteration: &mut Iteration) -> Result<(), StepError> {
        let _head = range(c"draft");
        let drafts = iteration.batch.draft_steps();
        (0..drafts.start).try_for_each(|index| self.run_head_step(iteration, index))?;
        if drafts.is_empty() {
            return Ok(());
        }
        let started = Instant::now();
        let is_on_device = B::Device::SAMPLES_ON_DEVICE && self.draft_tap.is_none();
        for (index, depth) in drafts.clone().zip(0..) {
            self.run_head_step(iteration, index)?;
            match is_on_device {
                true => self.backend.choose_drafts(depth)?,
                false => self.choose_on_host(&mut iteration.batch, index, depth)?,
            }
        }
        if is_on_device {
            self.read_chosen(&mut iteration.batch)?;
        }
        self.speculation.observe_draft_time(started.elapsed().div_f64(drafts.len() as f64));
        self.timing.exclude(started.elapsed());
        Ok(())
    }

    fn run_head_step(&mut self, iteration: &mut Iteration, index: usize) -> Result<(), StepError> {
        if let Some(images) = &self.images {
            images.fill(&mut iteration.batch.head_steps[index]);
        }
        iteration.begin_head_step(index, &mut self.backend);
        let launched = self.backend.forward(&iteration.batch.head_steps[index]);
        let own = self.backend.own_mut();
        own.debtor.finish(&mut own.device);
        self.backend.end_step(&[]);
        launched
    }

    /// Logits that are not finite give token 0, which verification then rejects.
    fn choose_on_host(&mut self, batch: &mut Batch, index: usize, depth: usize) -> Result<(), StepError> {
        let items = &batch.head_steps[index].items;
        let vocab = self.backend.own().model.config().vocab;
        let logits = &mut self.outputs.logits;
        logits.resize(logits.len().max(items.len() * vocab), 0.0);
        self.backend.read_draft_logits(items.len(), logits)?;
        let mut tokens = Vec::with_capacity(items.len());
        for (item, row) in items.iter().zip(logits.chunks_exact(vocab)) {
            if let Some(tap) = &mut self.draft_tap {
                let verified = batch.items.iter().find(|it| it.seq == item.seq).expect("the batch verifies each draft");
                tap(item.seq, verified.end(), depth, row);
            }
            tokens.push(greedy(row).unwrap_or(0));
        }
        batch.set_drafts(index, &tokens);
        Ok(())
    }

    fn read_chosen(&mut self, batch: &mut Batch) -> Result<(), StepError> {
        let rows: Vec<_> = batch.draft_steps().map(|index| batch.head_steps[index].items.len()).collect();
        let vocab = self.backend.own().model.config().vocab as u32;
        let mut tokens = self.backend.read_drafts(&rows)?.into_iter().map(|it| if it < vocab { it } else { 0 });
        for (index, rows) in batch.draft_steps().zip(rows) {
            batch.set_drafts(index, &Vec::from_iter(tokens.by_ref().take(rows)));
        }
        Ok(())
    }
}

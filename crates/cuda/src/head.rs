//! The kernels of [`HeadKernels`] on a GPU. Steps of the head are captured as CUDA graphs, as the model's are.

use distkv_compute::device::{DeviceError, HeadKernels, Result};

use super::step::Addresses;
use super::{Buffer, CudaDevice, LOGIT_ROWS, Matrix};

impl HeadKernels for CudaDevice {
    fn reserve_head(&mut self, saved_rows: usize) -> Result<()> {
        self.context.bind()?;
        self.step.reserve_head(saved_rows, &self.stream)?;
        self.graphs.clear();
        self.metadata = self.step.addresses(0, 0);
        Ok(())
    }

    fn embed_next(&mut self, table: &Matrix, first: Option<usize>, out: &mut Buffer) {
        let at = Addresses { tokens: self.metadata.next_tokens, ..self.metadata };
        self.embed_from(at, table, first.map(|first| first as u32), out);
    }

    fn save_rows(&mut self, x: &Buffer, saved: &mut Buffer) {
        assert!(saved.rows() >= self.step.saved_rows(), "the buffer lacks saved rows");
        let rows = self.padded_rows();
        self.try_launch(|d| d.rows.scatter(&d.stream, &d.metadata, rows, x, saved));
    }

    fn load_rows(&mut self, saved: &Buffer, out: &mut Buffer) {
        assert!(saved.rows() >= self.step.saved_rows() && self.is_head_step, "the step has no saved rows to load");
        out.deferred_norm = None;
        let rows = self.padded_rows();
        let at = Addresses { logit_rows: self.metadata.saved, ..self.metadata };
        self.try_launch(|d| d.rows.gather(&d.stream, &at, d.counts(), rows, saved, out));
    }

    fn appends_in_attention(&self) -> bool {
        self.short.is_some()
    }

    fn choose_drafts(&mut self, logits: &Buffer, depth: usize) -> Result<()> {
        self.prepare_sampler(logits)?;
        let sampler = self.sampler.as_mut().expect("it was just prepared");
        let counts = self.metadata.step + LOGIT_ROWS;
        sampler.draft(&self.stream, counts, (logits, self.info.logits), depth, &self.sampled)
    }

    fn read_drafts(&mut self, rows: &[usize]) -> Result<Vec<u32>> {
        let none = || DeviceError::Unsupported("no drafts have been chosen".into());
        let tokens = self.sampler.as_mut().ok_or_else(none)?.read_drafts(rows)?;
        self.check_rank_links().map(|()| tokens)
    }
}

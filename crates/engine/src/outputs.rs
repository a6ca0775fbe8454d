//! Takes from a device what the host wants of a step: sampled tokens, rows of logits and final hidden states.
//!
//! A step's *outputs* are numbered: first its logit rows, then [`Wanted::later_rows`]. The device's buffers hold
//! [`Transformer::max_logits`] of them at a time, so the later ones are computed in further passes.

use std::ops::Range;

use distkv_compute::device::{Device, Result, SampleRequest, SampledToken};
use distkv_kv::pool::KvPool;
use distkv_model::share::Collectives;
use distkv_model::transformer::Transformer;

/// All lists are ascending.
pub struct Wanted<'a> {
    /// Rows of the step whose outputs it has not computed.
    pub later_rows: &'a [u32],
    /// The later rows need no logits.
    pub skips_head: bool,
    /// The outputs whose logits the host reads.
    pub logits: &'a [u32],
    /// The outputs whose final hidden state it reads.
    pub hidden: &'a [u32],
    /// `None` if the device does not sample. The row of a request is an output.
    pub samples: Option<&'a [SampleRequest<'a>]>,
}

/// The numbers of results that were [`Wanted`].
#[derive(Clone, Copy)]
pub struct OutputCounts {
    pub logits: usize,
    pub hidden: usize,
    pub samples: Option<usize>,
}

impl Wanted<'_> {
    pub fn counts(&self) -> OutputCounts {
        OutputCounts { logits: self.logits.len(), hidden: self.hidden.len(), samples: self.samples.map(<[_]>::len) }
    }
}

/// The results, in the order in which they were wanted. `logits` and `hidden` may be longer.
#[derive(Default)]
pub struct StepOutputs {
    pub logits: Vec<f32>,
    pub hidden: Vec<f32>,
    pub tokens: Vec<SampledToken>,
    is_sampling: bool,
}

/// The indices of the `items` whose output is in `pass`.
fn within<T>(items: &[T], output: impl Fn(&T) -> u32, pass: &Range<usize>) -> Range<usize> {
    let before = |end: usize| items.partition_point(|item| (output(item) as usize) < end);
    before(pass.start)..before(pass.end)
}

/// Fills the rows of `to` for the `outputs` that are in `pass`. Adjacent outputs take one `download`.
fn download_runs(
    outputs: &[u32],
    pass: &Range<usize>,
    (to, width): (&mut Vec<f32>, usize),
    mut download: impl FnMut(Range<usize>, &mut [f32]) -> Result<()>,
) -> Result<()> {
    to.resize(to.len().max(outputs.len() * width), 0.0);
    let indices = within(outputs, |output| *output, pass);
    let mut rest = &mut to[indices.start * width..];
    outputs[indices].chunk_by(|a, b| a + 1 == *b).try_for_each(|run| {
        let first = run[0] as usize - pass.start;
        download(first..first + run.len(), rest.split_off_mut(..run.len() * width).expect("it was resized"))
    })
}

impl StepOutputs {
    /// Call this after the step's forward pass, on every rank of the last stage. The last pass's sampling may still be
    /// running afterwards.
    pub fn start<D: Device>(
        &mut self,
        (device, model, pool): (&mut D, &mut Transformer<D>, &KvPool),
        mut collectives: Option<&mut dyn Collectives<D>>,
        wanted: &Wanted<'_>,
    ) -> Result<()> {
        self.tokens.clear();
        self.is_sampling = false;
        if wanted.samples.is_none() && wanted.logits.is_empty() && wanted.hidden.is_empty() {
            // Nothing else would wait for the step.
            model.logits(device, 0, &mut [])?;
        }
        let mut pass = 0..model.logit_rows();
        self.take((device, model), wanted, &pass)?;
        for rows in wanted.later_rows.chunks(model.max_logits()) {
            self.finish(device)?;
            model.finish_rows(device, pool, rows, !wanted.skips_head, collectives.as_mut().map(|it| &mut **it as _))?;
            pass = pass.end..pass.end + rows.len();
            self.take((device, model), wanted, &pass)?;
        }
        Ok(())
    }

    /// Takes the results of the outputs that the device holds now.
    fn take<D: Device>(
        &mut self,
        (device, model): (&mut D, &mut Transformer<D>),
        wanted: &Wanted<'_>,
        pass: &Range<usize>,
    ) -> Result<()> {
        // Sampling overwrites logits, so it comes last.
        let logits = (&mut self.logits, model.logit_columns());
        let hidden = (&mut self.hidden, model.config().hidden);
        download_runs(wanted.logits, pass, logits, |rows, to| model.logits_of(device, rows, to))?;
        download_runs(wanted.hidden, pass, hidden, |rows, to| model.hidden(device, rows, to))?;
        let Some(samples) = wanted.samples else { return Ok(()) };
        let own = &samples[within(samples, |request| request.row, pass)];
        let renumbered = |request: &SampleRequest<'_>| request.row - pass.start as u32;
        self.is_sampling = match pass.start {
            0 => model.sample(device, own)?,
            _ => model
                .sample(device, &Vec::from_iter(own.iter().map(|it| SampleRequest { row: renumbered(it), ..*it })))?,
        };
        Ok(())
    }

    /// Waits for the tokens that are being sampled.
    pub fn finish(&mut self, device: &mut impl Device) -> Result<()> {
        if std::mem::take(&mut self.is_sampling) { device.read_sampled(&mut self.tokens) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_wanted_rows_of_a_pass_are_downloaded() {
        let mut values = Vec::new();
        let mut downloads = Vec::new();
        for pass in [0..4, 4..8] {
            let download = |rows: Range<usize>, to: &mut [f32]| {
                to.fill((pass.start + rows.start) as f32);
                downloads.push(rows);
                Ok(())
            };
            download_runs(&[0, 2, 3, 4, 7], &pass, (&mut values, 2), download).unwrap();
        }
        assert_eq!(downloads, [0..1, 2..4, 0..1, 3..4]);
        assert_eq!(values, [0., 0., 2., 2., 2., 2., 4., 4., 7., 7.]);
    }
}

//! The device traits of a [`Probe`] for several residual streams and their n-grams.

use distkv_compute::device::prelude::*;
use distkv_compute::device::{Balancing, LoadedTable, NgramBuffers, NgramState, NgramTable, Norm, Result, StreamWrite};
use distkv_kv::pool::KvPool;

use super::{Probe, Probed, Shared, Stage};

/// Each of these kernels ends a stage, because a GPU launches its queued GEMMs before it anyway.
impl<D: Probed> StreamKernels for Probe<D> {
    fn norm_streams(
        &mut self,
        streams: &Self::Buffer,
        rows: usize,
        count: usize,
        norm: Norm<'_, D::Vector>,
        out: &mut Self::Buffer,
    ) {
        self.device.norm_streams(&streams.lock(), rows, count, norm, &mut out.lock());
        self.attempt(|probe| probe.check_and_force(Stage::Norm, out, out.cols));
    }

    fn scaled_silu(&mut self, x: &mut Self::Buffer, rows: usize, factor: f32) {
        self.attempt(|probe| {
            probe.check_and_force(Stage::Qkv, x, x.cols)?;
            probe.device.scaled_silu(&mut x.lock(), rows, factor);
            probe.check_and_force(Stage::Elementwise, x, x.cols)
        });
    }

    fn mix_streams(&mut self, gates: &Self::Buffer, normed: &Self::Buffer, rows: usize, out: &mut Self::Buffer) {
        self.attempt(|probe| {
            probe.check_and_force(Stage::Qkv, gates, gates.cols)?;
            probe.device.mix_streams(&gates.lock(), &normed.lock(), rows, &mut out.lock());
            probe.check_and_force(Stage::Elementwise, out, out.cols)
        });
    }

    fn balance_streams(&mut self, balancing: &Balancing<D::Vector>, rows: usize, scores: &mut Self::Buffer) {
        self.attempt(|probe| {
            probe.check_and_force(Stage::Qkv, scores, scores.cols)?;
            probe.device.balance_streams(balancing, rows, &mut scores.lock());
            probe.check_and_force(Stage::Elementwise, scores, scores.cols)
        });
    }

    fn sum_streams(
        &mut self,
        streams: &Self::Buffer,
        rows: usize,
        weights: Option<&Self::Buffer>,
        out: &mut Self::Buffer,
    ) {
        self.device.sum_streams(&streams.lock(), rows, weights.map(Shared::lock).as_deref(), &mut out.lock());
        self.attempt(|probe| probe.check_and_force(Stage::Elementwise, out, out.cols));
    }

    fn write_streams(
        &mut self,
        x: &Self::Buffer,
        rows: usize,
        how: StreamWrite<'_, Self::Buffer>,
        streams: &mut Self::Buffer,
    ) {
        self.attempt(|probe| {
            probe.check_and_force(Stage::Residual, x, x.cols)?;
            let mut write =
                |how: StreamWrite<'_, _>| probe.device.write_streams(&x.lock(), rows, how, &mut streams.lock());
            match how {
                StreamWrite::Gated(gates) => write(StreamWrite::Gated(&*gates.lock())),
                StreamWrite::Weighted(weights) => write(StreamWrite::Weighted(&*weights.lock())),
                StreamWrite::AddTo(stream) => write(StreamWrite::AddTo(stream)),
                StreamWrite::Fill => {
                    write(StreamWrite::Fill);
                    probe.residual = Some(streams.share());
                    probe.residual_before = Vec::new();
                }
            }
            probe.check_residual(Stage::Residual)
        });
    }
}

impl<D: Probed> NgramKernels for Probe<D> {
    fn load_table(&mut self, table: NgramTable) -> Result<LoadedTable> {
        self.device.load_table(table)
    }

    fn embed_ngrams(&mut self, table: &LoadedTable, state: &NgramState, pool: &KvPool, out: &mut Self::Buffer) {
        self.device.embed_ngrams(table, state, pool, &mut out.lock());
        self.attempt(|probe| probe.check_and_force(Stage::Embedding, out, out.cols));
    }

    fn gate_ngrams(&mut self, rows: usize, norms: [Norm<'_, D::Vector>; 3], buffers: NgramBuffers<'_, Self::Buffer>) {
        let NgramBuffers { keys, value, streams, gated } = buffers;
        self.attempt(|probe| {
            probe.check_and_force(Stage::Qkv, keys, keys.cols)?;
            probe.check_and_force(Stage::Qkv, value, value.cols)?;
            let keys = &*keys.lock();
            let value = &*value.lock();
            probe.device.gate_ngrams(
                rows,
                norms,
                NgramBuffers { keys, value, streams: &mut *streams.lock(), gated: &mut *gated.lock() },
            );
            probe.check_residual(Stage::Residual)?;
            probe.check_and_force(Stage::Norm, gated, gated.cols)
        });
    }

    fn convolve_ngrams(
        &mut self,
        weights: &D::Vector,
        state: &NgramState,
        pool: &KvPool,
        gated: &Self::Buffer,
        streams: &mut Self::Buffer,
    ) {
        self.device.convolve_ngrams(weights, state, pool, &gated.lock(), &mut streams.lock());
        self.attempt(|probe| probe.check_residual(Stage::Residual));
    }
}

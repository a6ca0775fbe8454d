//! The device traits of a [`Probe`]: each call goes to the wrapped device, and some end a stage.

use std::ops::Range;

use distkv_compute::device::adapters::{AdapterLimits, SiteShape, SiteUpdate};
use distkv_compute::device::experts::{Experts, Gating};
use distkv_compute::device::mailbox::LanePort;
use distkv_compute::device::prelude::*;
use distkv_compute::device::tensor::RawTensor;
use distkv_compute::device::{
    AttentionShape, DeltaBuffers, DeltaNet, Gelu, HeadNorms, IndexShape, KvLayer, LaneRows, LatentBuffers, LatentOf,
    Norm, PartOrder, Pass, Pooling, PositionEncoding, Result, StateLayer, StepImages, StepInput, Window,
};
use distkv_cuda::driver::launch_log;
use distkv_kv::exchange::QueryDtype;
use distkv_kv::index::IndexLayer;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, KvDtype};
use distkv_kv::step::TokenPart;

use super::{Probe, Probed, Shared, Stage};

/// Implements `Device` methods by calling the wrapped device. An argument's `[...]` says how to unwrap it, and
/// `=> Stage(buffers)` names the outputs to [check](Probe::check_output).
macro_rules! forward {
    ($(fn $name:ident($($arg:ident: $type:ty $([$access:ident])?),*) -> $result:ty;)*) => {$(
        fn $name(&mut self, $($arg: $type),*) -> $result {
            self.device.$name($(forward!(@ $arg $($access)?)),*)
        }
    )*};
    ($(fn $name:ident($($arg:ident: $type:ty $([$access:ident])?),*) $(=> $stage:ident($($out:ident),*))?;)*) => {$(
        fn $name(&mut self, $($arg: $type),*) {
            self.device.$name($(forward!(@ $arg $($access)?)),*);
            $($(self.check_output(Stage::$stage, $out);)*)?
        }
    )*};
    (@ $arg:ident) => { $arg };
    (@ $arg:ident read) => { &$arg.lock() };
    (@ $arg:ident write) => { &mut $arg.lock() };
}

impl<D: Probed> Storage for Probe<D> {
    type Matrix = D::Matrix;
    type Vector = D::Vector;
    type Buffer = Shared<D::Buffer>;
    type HeadMatrices = D::HeadMatrices;

    forward! {
        fn load_matrix(parts: &[RawTensor<'_>]) -> Result<D::Matrix>;
        fn load_vector(parts: &[RawTensor<'_>]) -> Result<D::Vector>;
        fn upload(src: &[f32], rows: usize, x: &mut Self::Buffer [write]) -> Result<()>;
    }

    fn row_bytes(x: &Self::Buffer) -> usize {
        D::row_bytes(&x.lock())
    }

    fn describe(&self) -> String {
        self.device.describe()
    }

    fn buffer(&mut self, rows: usize, cols: usize) -> Result<Self::Buffer> {
        Ok(Shared::new(self.device.buffer(rows, cols)?, cols, self.rules.activations()))
    }

    fn buffer_f32(&mut self, rows: usize, cols: usize) -> Result<Self::Buffer> {
        Ok(Shared::new(self.device.buffer_f32(rows, cols)?, cols, KvDtype::F32))
    }

    /// The `Transformer` downloads only its logits.
    fn download_rows(&mut self, x: &Self::Buffer, rows: Range<usize>, dst: &mut [f32]) -> Result<()> {
        self.attempt(|probe| {
            probe.device.download_rows(&x.lock(), rows, dst)?;
            probe.measure(Stage::Logits, (dst, KvDtype::F32), &[], x.cols, x.cols).map(drop)
        });
        self.failure.take().map_or(Ok(()), Err)
    }
}

impl<D: Probed> Steps for Probe<D> {
    fn begin_step(
        &mut self,
        positions: &PositionEncoding,
        step: &StepInput<'_>,
        pool: &KvPool,
        lanes: &[LaneRows<'_>],
    ) -> Result<Pass> {
        self.slots = step.groups().map(|group| group.slots.to_vec()).collect();
        self.rows = step.slots.len();
        self.residual = None;
        self.residual_before.clear();
        self.step_start = self.tape.len();
        let pass = self.device.begin_step(positions, step, pool, lanes);
        let new: Vec<_> = launch_log::take().into_iter().filter(|name| !self.setup_kernels.contains(name)).collect();
        self.launched.extend(&new);
        self.setup_kernels.extend(new);
        pass
    }

    fn end_step(&mut self) -> Result<()> {
        let ended = self.device.end_step();
        self.failure.take().map_or(ended, Err)
    }
}

impl<D: Probed> LayerKernels for Probe<D> {
    fn embed(&mut self, table: &D::Matrix, out: &mut Self::Buffer) {
        // A later lookup in the same step is for Gemma's per-layer inputs.
        self.residual.get_or_insert_with(|| out.share());
        self.device.embed(table, &mut out.lock());
        self.check_output(Stage::Embedding, out);
    }

    fn embed_part(&mut self, table: &D::Matrix, first: usize, out: &mut Self::Buffer) {
        self.residual.get_or_insert_with(|| out.share());
        self.device.embed_part(table, first, &mut out.lock());
        self.check_output(Stage::Embedding, out);
    }

    fn rms_norm(&mut self, x: &Self::Buffer, rows: usize, norm: Norm<'_, D::Vector>, out: &mut Self::Buffer) {
        self.attempt(|probe| probe.check_residual(Stage::Residual));
        self.device.rms_norm(&x.lock(), rows, norm, &mut out.lock());
        self.check_output(Stage::Norm, out);
    }

    fn reduces_in_compute_dtype(&self) -> bool {
        self.rules.reduces_in_compute_dtype
    }

    fn add_reduced(
        &mut self,
        x: &mut Self::Buffer,
        _: usize,
        residual: &mut Self::Buffer,
        norm: Option<Norm<'_, D::Vector>>,
    ) {
        self.attempt(|probe| probe.run_add_reduced(x, residual, norm));
    }

    fn gather(&mut self, x: &Self::Buffer, rows: &[u32], out: &mut Self::Buffer) {
        assert!(self.residual.as_ref().is_some_and(|residual| residual.is(x)), "only the residual stream is gathered");
        self.attempt(|probe| {
            probe.check_residual(Stage::Residual)?;
            let row = |&row: &u32| &probe.residual_before[row as usize * x.cols..][..x.cols];
            probe.residual_before = rows.iter().flat_map(row).copied().collect();
            Ok(())
        });
        self.device.gather(&x.lock(), rows, &mut out.lock());
        self.rows = rows.len();
        self.residual = Some(out.share());
    }

    forward! {
        fn linear(x: &Self::Buffer [read], rows: usize, weight: &D::Matrix, bias: Option<&D::Vector>,
            out: &mut Self::Buffer [write]) => Linear(out);
        fn linear_add(x: &Self::Buffer [read], rows: usize, weight: &D::Matrix, bias: Option<&D::Vector>,
            out: &mut Self::Buffer [write]) => Linear(out);
        fn linear_swiglu(x: &Self::Buffer [read], rows: usize, weight: &D::Matrix, bias: Option<&D::Vector>,
            gate_up: &mut Self::Buffer [write], out: &mut Self::Buffer [write]) => Linear(out);
        fn linear_add_norm(x: &Self::Buffer [read], rows: usize, weight: &D::Matrix, bias: Option<&D::Vector>,
            out: &mut Self::Buffer [write], norm: Norm<'_, D::Vector>, normed: &mut Self::Buffer [write])
            => Linear(out, normed);
        fn glu(gate_up: &Self::Buffer [read], rows: usize, gating: Gating, out: &mut Self::Buffer [write])
            => Elementwise(out);
        fn copy(x: &Self::Buffer [read], rows: usize, out: &mut Self::Buffer [write]) => Elementwise(out);
        fn gelu_mul(gate: &Self::Buffer [read], rows: usize, up: &Self::Buffer [read], part: usize,
            out: &mut Self::Buffer [write]) => Elementwise(out);
        fn copy_slice(x: &Self::Buffer [read], rows: usize, first: usize, out: &mut Self::Buffer [write])
            => Elementwise(out);
        fn place_columns(x: &Self::Buffer [read], rows: usize, first: usize, out: &mut Self::Buffer [write]);
        fn reorder_parts(x: &Self::Buffer [read], rows: usize, parts: usize, order: PartOrder,
            out: &mut Self::Buffer [write]) => Elementwise(out);
        fn scale(x: &mut Self::Buffer [write], rows: usize, factor: f32) => Elementwise(x);
        fn softcap(x: &mut Self::Buffer [write], rows: usize, limit: f32) => Elementwise(x);
        fn add_normed(x: &Self::Buffer [read], rows: usize, norm: Norm<'_, D::Vector>, out: &mut Self::Buffer [write])
            => Norm(out);
        fn sigmoid_gate(gate: &Self::Buffer [read], rows: usize, x: &mut Self::Buffer [write]) => Elementwise(x);
    }
}

impl<D: Probed> MixerKernels for Probe<D> {
    fn qk_norm(
        &mut self,
        shape: &AttentionShape,
        rows: usize,
        norms: [Norm<'_, D::Vector>; 2],
        mean_squares: Option<&Self::Buffer>,
        qkv: &mut Self::Buffer,
    ) {
        self.attempt(|probe| {
            probe.check_residual(Stage::Residual)?;
            probe.check_and_force(Stage::Qkv, qkv, qkv.cols)?;
            probe.device.qk_norm(shape, rows, norms, mean_squares.map(Shared::lock).as_deref(), &mut qkv.lock());
            probe.check_and_force(Stage::Queries, qkv, qkv.cols)
        });
    }

    fn rope_append(
        &mut self,
        shape: &AttentionShape,
        rope: usize,
        norms: Option<HeadNorms<'_, D::Vector>>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &mut Self::Buffer,
    ) {
        self.attempt(|probe| {
            probe.check_residual(Stage::Residual)?;
            probe.check_and_force(Stage::Qkv, qkv, qkv.cols)?;
            probe.device.rope_append(shape, rope, norms, layer, pool, &mut qkv.lock());
            if probe.device.fuses_rope_into_attention() {
                // The rotated queries never reach memory: skip their entry on the tape.
                probe.expected(&[], KvDtype::F32);
                probe.pending_append = Some(*shape);
                return Ok(());
            }
            probe.check_and_force(Stage::Queries, qkv, shape.q_width())?;
            probe.check_kv(shape, layer, (pool, false))
        });
    }

    fn attention(
        &mut self,
        shape: &AttentionShape,
        window: Option<Window>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &Self::Buffer,
        o: &mut Self::Buffer,
        lse: &mut Self::Buffer,
    ) {
        self.attempt(|probe| {
            probe.device.attention(shape, window, layer, pool, &qkv.lock(), &mut o.lock(), &mut lse.lock());
            probe.pending_append.take().map_or(Ok(()), |heads| probe.check_kv(&heads, layer, (pool, false)))
        });
        // Only group 0 has partials to merge first.
        if layer.group > 0 {
            self.check_attention(o);
        }
    }

    forward! {
        fn qk_mean_squares(shape: &AttentionShape, qkv: &Self::Buffer [read], rows: usize, factor: f32,
            out: &mut Self::Buffer [write]) => Elementwise(out);
        fn apply_sinks(rows: usize, sinks: &D::Vector, lse: &Self::Buffer [read], o: &mut Self::Buffer [write])
            => Elementwise(o);
        fn weigh_partial(lse: &Self::Buffer [read], rows: usize, part: TokenPart, sinks: Option<&D::Vector>,
            o: &mut Self::Buffer [write]) => Elementwise(o);
    }
}

impl<D: Probed> BlockKernels for Probe<D> {
    distkv_compute::provide_kernels! {
        find_mixture: ExpertKernels,
        find_latent: LatentKernels,
        find_recurrent: DeltaKernels,
        find_sparse: SparseKernels,
        find_compressed: CompressedKernels,
        find_streams: StreamKernels,
        find_ngrams: NgramKernels,
    }
}

impl<D: Probed> LatentKernels for Probe<D> {
    forward! {
        fn load_heads(heads: usize, tensor: RawTensor<'_>) -> Result<D::HeadMatrices>;
        fn reserve_latent(rows: usize, layer: &LatentOf<D>) -> Result<()>;
    }

    fn scale_heads(&mut self, slope: &D::Vector, bias: &D::Vector, q: &mut Self::Buffer) {
        self.attempt(|probe| {
            probe.check_and_force(Stage::Qkv, q, q.cols)?;
            probe.device.scale_heads(slope, bias, &mut q.lock());
            probe.check_and_force(Stage::Queries, q, q.cols)
        });
    }

    fn latent_append(
        &mut self,
        latent: &LatentOf<D>,
        rope: usize,
        layer: KvLayer,
        pool: &KvPool,
        q: &mut Self::Buffer,
        kv: &mut Self::Buffer,
    ) {
        self.attempt(|probe| {
            probe.check_residual(Stage::Residual)?;
            probe.check_and_force(Stage::Qkv, q, q.cols)?;
            probe.check_and_force(Stage::Qkv, kv, kv.cols)?;
            probe.device.latent_append(latent, rope, layer, pool, &mut q.lock(), &mut kv.lock());
            probe.check_and_force(Stage::Queries, q, q.cols)?;
            probe.check_kv(&latent.shape.absorbed(), layer, (pool, false))
        });
    }

    fn absorb_queries(&mut self, latent: &LatentOf<D>, q: &Self::Buffer, rows: usize, absorbed: &mut Self::Buffer) {
        self.attempt(|probe| {
            probe.device.absorb_queries(latent, &q.lock(), rows, &mut absorbed.lock());
            probe.check_and_force(Stage::Queries, absorbed, absorbed.cols)
        });
    }

    /// Tests the form that the device chooses, and then the absorbed form kernel by kernel.
    fn latent_attention(
        &mut self,
        latent: &LatentOf<D>,
        layer: KvLayer,
        pool: &KvPool,
        q: &Self::Buffer,
        rows: usize,
        buffers: LatentBuffers<'_, Self::Buffer>,
    ) {
        let LatentBuffers { absorbed, o, lse, values } = buffers;
        self.attempt(|probe| {
            // A later step may be local in only one of the two runs.
            if probe.slots[0][0].position > 0 {
                return Ok(());
            }
            probe.device.latent_attention(
                latent,
                layer,
                pool,
                &q.lock(),
                rows,
                LatentBuffers {
                    absorbed: &mut *absorbed.lock(),
                    o: &mut *o.lock(),
                    lse: &mut *lse.lock(),
                    values: &mut *values.lock(),
                },
            );
            probe.check_and_force(Stage::Attention, values, values.cols)
        });
        self.attend_absorbed(latent, layer, pool, q, rows, LatentBuffers { absorbed, o, lse, values });
    }

    // `project_values` ends no stage: it precedes the attention stage's end in a local step, and follows it in others.
    forward! {
        fn project_values(latent: &LatentOf<D>, o: &Self::Buffer [read], rows: usize,
            values: &mut Self::Buffer [write]);
    }
}

impl<D: Probed> DeltaKernels for Probe<D> {
    forward! {
        fn reserve_delta(rows: usize, shape: &distkv_compute::device::DeltaShape) -> Result<()>;
    }

    fn gated_delta(
        &mut self,
        net: &DeltaNet<D::Vector>,
        layer: StateLayer,
        pool: &KvPool,
        buffers: DeltaBuffers<'_, Self::Buffer>,
    ) {
        let DeltaBuffers { qkvz, gates, by_channel, convolved, out } = buffers;
        self.attempt(|probe| {
            probe.check_residual(Stage::Residual)?;
            probe.check_and_force(Stage::Qkv, qkvz, qkvz.cols)?;
            probe.check_and_force(Stage::Qkv, gates, gates.cols)?;
            by_channel.iter().flatten().try_for_each(|x| probe.check_and_force(Stage::Qkv, x, x.cols))?;
            let by_channel = by_channel.map(|buffers| buffers.map(Shared::lock));
            probe.device.gated_delta(
                net,
                layer,
                pool,
                DeltaBuffers {
                    qkvz: &mut *qkvz.lock(),
                    gates: &mut *gates.lock(),
                    by_channel: by_channel.as_ref().map(|[a, z]| [&**a, &**z]),
                    convolved: &mut *convolved.lock(),
                    out: &mut *out.lock(),
                },
            );
            drop(by_channel);
            probe.check_and_force(Stage::Recurrence, out, out.cols)
        });
    }
}

impl<D: Probed> ExpertKernels for Probe<D> {
    forward! {
        fn load_expert(layer: usize, experts: usize, parts: &[RawTensor<'_>]) -> Result<D::Matrix>;
        fn reserve_experts(rows: usize, layer: &Experts<D::Matrix, D::Vector>) -> Result<()>;
    }

    forward! {
        fn weigh_by_best(scores: &Self::Buffer [read], x: &Self::Buffer [read], rows: usize,
            out: &mut Self::Buffer [write]) => Elementwise(out);
    }

    fn experts(
        &mut self,
        x: &Self::Buffer,
        routed: &Self::Buffer,
        _: usize,
        layer: &Experts<D::Matrix, D::Vector>,
        out: &mut Self::Buffer,
    ) {
        self.attempt(|probe| probe.run_experts(x, routed, layer, out));
        self.check_output(Stage::Experts, out);
    }
}

impl<D: Probed> SparseKernels for Probe<D> {
    fn index_append(
        &mut self,
        shape: &IndexShape,
        rope: usize,
        layer: &IndexLayer,
        pool: &KvPool,
        q: &mut Self::Buffer,
        k: &Self::Buffer,
    ) {
        self.attempt(|probe| {
            probe.check_and_force(Stage::Qkv, q, q.cols)?;
            probe.check_and_force(Stage::Qkv, k, k.cols)?;
            probe.device.index_append(shape, rope, layer, &probe.index_view(pool), &mut q.lock(), &k.lock());
            probe.check_and_force(Stage::Queries, q, q.cols)
        });
    }

    fn select_keys(
        &mut self,
        shape: &IndexShape,
        layer: &IndexLayer,
        pool: &KvPool,
        q: &Self::Buffer,
        weights: Option<&Self::Buffer>,
        selection: &mut Self::Buffer,
    ) {
        self.attempt(|probe| {
            weights.map_or(Ok(()), |weights| probe.check_and_force(Stage::Qkv, weights, weights.cols))?;
            probe.device.select_keys(
                shape,
                layer,
                &probe.index_view(pool),
                &q.lock(),
                weights.map(Shared::lock).as_deref(),
                &mut selection.lock(),
            );
            probe.check_selection(selection)
        });
    }

    fn append_pooled(
        &mut self,
        shape: &IndexShape,
        pooling: Pooling<'_, D::Vector, Self::Buffer>,
        layer: &IndexLayer,
        pool: &KvPool,
        k: &Self::Buffer,
    ) {
        self.attempt(|probe| {
            probe.check_and_force(Stage::Qkv, k, k.cols)?;
            let pool = &probe.index_view(pool);
            match pooling {
                Pooling::Mean { rope, norm } => {
                    probe.device.append_pooled(shape, Pooling::Mean { rope, norm }, layer, pool, &k.lock());
                }
                Pooling::Compressed => probe.device.append_pooled(shape, Pooling::Compressed, layer, pool, &k.lock()),
                Pooling::Gated { gates, bias } => {
                    probe.check_and_force(Stage::Qkv, gates, gates.cols)?;
                    let gates = &*gates.lock();
                    probe.device.append_pooled(shape, Pooling::Gated { gates, bias }, layer, pool, &k.lock());
                }
            }
            Ok(())
        });
    }

    fn expand_selection(
        &mut self,
        shape: &IndexShape,
        layer: &IndexLayer,
        groups: &Self::Buffer,
        selection: &mut Self::Buffer,
    ) {
        self.attempt(|probe| {
            probe.device.expand_selection(shape, layer, &groups.lock(), &mut selection.lock());
            probe.check_selection(selection)
        });
    }

    fn append_by_token(
        &mut self,
        shape: &AttentionShape,
        rope: usize,
        norms: Option<HeadNorms<'_, D::Vector>>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &mut Self::Buffer,
    ) {
        self.attempt(|probe| {
            probe.check_and_force(Stage::Qkv, qkv, qkv.cols)?;
            probe.device.append_by_token(shape, rope, norms, layer, pool, &mut qkv.lock());
            probe.check_and_force(Stage::Queries, qkv, shape.q_width())?;
            probe.check_kv(shape, layer, (pool, true))
        });
    }

    fn merge_selections(&mut self, layer: &IndexLayer, all: &Self::Buffer, rows: usize, selection: &mut Self::Buffer) {
        self.attempt(|probe| {
            probe.device.merge_selections(layer, &all.lock(), rows, &mut selection.lock());
            probe.check_selection(selection)
        });
    }

    forward! {
        fn reserve_index(rows: usize, shape: &IndexShape) -> Result<()>;
    }

    forward! {
        fn attend_selected(shape: &AttentionShape, layer: KvLayer, pool: &KvPool, q: &Self::Buffer [read],
            selection: &Self::Buffer [read], o: &mut Self::Buffer [write], lse: &mut Self::Buffer [write]);
    }
}

impl<D: Probed> ImageKernels for Probe<D> {
    forward! {
        fn place_images(images: &StepImages, level: usize, residual: &mut Self::Buffer [write]) => Elementwise(residual);
        fn attend_ahead(shape: &AttentionShape, span: Range<u32>, layer: KvLayer, pool: &KvPool,
            qkv: &Self::Buffer [read], o: &mut Self::Buffer [write], lse: &mut Self::Buffer [write]) => Elementwise(o);
        fn layer_norm(x: &Self::Buffer [read], rows: usize, norm: Norm<'_, D::Vector>, bias: &D::Vector,
            out: &mut Self::Buffer [write]) => Norm(out);
        fn gelu(x: &mut Self::Buffer [write], rows: usize, kind: Gelu) => Elementwise(x);
        fn clamp(x: &Self::Buffer [read], rows: usize, limits: [f32; 2], first: usize, out: &mut Self::Buffer [write])
            => Elementwise(out);
    }

    forward! {
        fn tower_pool(heads: &AttentionShape, patches: usize) -> Result<KvPool>;
    }
}

impl<D: Probed> AdapterKernels for Probe<D> {
    forward! {
        fn reserve_adapters(sites: Vec<SiteShape>, limits: AdapterLimits) -> Result<()>;
        fn load_adapter(slot: usize, updates: Vec<SiteUpdate>) -> Result<()>;
    }

    fn has_adapters(&self) -> bool {
        self.device.has_adapters()
    }

    forward! {
        fn add_low_rank(site: usize, x: &Self::Buffer [read], rows: usize, out: &mut Self::Buffer [write]) => Linear(out);
    }
}

impl<D: Probed> Exchange for Probe<D> {
    fn query_dtype(&self) -> QueryDtype {
        self.device.query_dtype()
    }

    forward! {
        fn open_lane(creditor: InstanceId, port: LanePort) -> Result<()>;
    }

    forward! {
        fn close_lane(creditor: InstanceId);
        fn send_queries(shape: &AttentionShape, creditor: InstanceId, layer: usize, qkv: &Self::Buffer [read]);
        fn merge_partials(shape: &AttentionShape, creditor: InstanceId, layer: usize, o: &mut Self::Buffer [write],
            lse: &mut Self::Buffer [write]);
    }
}

impl<D: Probed> HeadKernels for Probe<D> {}

impl<D: Probed> Sampling for Probe<D> {}

//! A CPU device whose steps a test can pause or fail, so that an event falls into a known step.

use std::cell::Cell;
use std::ops::Range;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use distkv_compute::device::adapters::{AdapterLimits, SiteShape, SiteUpdate};
use distkv_compute::device::cpu::{Buffer, CpuDevice, Matrix, Vector};
use distkv_compute::device::experts::Gating;
use distkv_compute::device::mailbox::LanePort;
use distkv_compute::device::prelude::*;
use distkv_compute::device::tensor::RawTensor;
use distkv_compute::device::{
    AttentionShape, Gelu, HeadNorms, KvLayer, LaneRows, Norm, PartOrder, Pass, PositionEncoding, Result, StepImages,
    StepInput, Window,
};
use distkv_engine::node::device::EngineDevice;
use distkv_engine::node::{Instance, ModelParts, StartError};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, KvShape};
use distkv_kv::step::TokenPart;
use distkv_model::load::ModelFiles;

use super::cluster::{Cluster, Setup};

type Hook = Box<dyn FnMut() -> Result<()> + Send>;

thread_local! {
    /// Passes the hook to [`EngineDevice::create`], which has no argument for it.
    static NEXT_HOOK: Cell<Option<Hook>> = const { Cell::new(None) };
}

/// Starts a cluster whose node 0 calls `hook` after the layers of each step. An error fails the step.
pub fn start(setup: &Setup, files: &ModelFiles, hook: impl FnMut() -> Result<()> + Send + 'static) -> Cluster {
    NEXT_HOOK.set(Some(Box::new(hook)));
    setup.start_by(files, Instance::engine_on::<Hooked>).unwrap()
}

/// Holds node 0 at the end of each step. Once this is dropped, the node runs freely.
pub struct Stepper {
    paused: Receiver<()>,
    results: Sender<Result<()>>,
}

impl Stepper {
    pub fn start(setup: &Setup, files: &ModelFiles) -> (Cluster, Self) {
        let (pause, paused) = channel();
        let (results, result) = channel();
        let hook = move || pause.send(()).ok().and_then(|()| result.recv().ok()).unwrap_or(Ok(()));
        (start(setup, files, hook), Self { paused, results })
    }

    /// Waits for the next step, calls `during` while it is held, and ends it with the result.
    pub fn step(&self, during: impl FnOnce() -> Result<()>) {
        self.paused.recv_timeout(Duration::from_secs(60)).expect("the engine computes a step");
        self.results.send(during()).unwrap();
    }
}

struct Hooked {
    cpu: CpuDevice,
    hook: Hook,
}

impl EngineDevice for Hooked {
    fn create(pin: bool, model: &ModelParts) -> std::result::Result<Self, StartError> {
        Ok(Self { cpu: CpuDevice::create(pin, model)?, hook: NEXT_HOOK.take().expect("`start` has set a hook") })
    }

    fn pool(&mut self, shape: KvShape, blocks: usize) -> std::result::Result<KvPool, StartError> {
        EngineDevice::pool(&mut self.cpu, shape, blocks)
    }
}

/// Implements methods by calling the CPU's.
macro_rules! forward {
    ($(fn $name:ident($($arg:ident: $type:ty),*) $(-> $result:ty)?;)*) => {$(
        fn $name(&mut self, $($arg: $type),*) $(-> $result)? {
            self.cpu.$name($($arg),*)
        }
    )*};
}

impl Storage for Hooked {
    type Matrix = Matrix;
    type Vector = Vector;
    type Buffer = Buffer;
    type HeadMatrices = Vec<Matrix>;

    fn row_bytes(x: &Buffer) -> usize {
        CpuDevice::row_bytes(x)
    }

    fn describe(&self) -> String {
        "hooked cpu".into()
    }

    forward! {
        fn load_matrix(parts: &[RawTensor<'_>]) -> Result<Matrix>;
        fn load_vector(parts: &[RawTensor<'_>]) -> Result<Vector>;
        fn buffer(rows: usize, cols: usize) -> Result<Buffer>;
        fn download_rows(x: &Buffer, rows: Range<usize>, dst: &mut [f32]) -> Result<()>;
        fn upload(src: &[f32], rows: usize, x: &mut Buffer) -> Result<()>;
    }
}

impl Steps for Hooked {
    forward! {
        fn begin_step(positions: &PositionEncoding, step: &StepInput<'_>, pool: &KvPool, lanes: &[LaneRows<'_>])
            -> Result<Pass>;
    }

    fn end_step(&mut self) -> Result<()> {
        (self.hook)()?;
        self.cpu.end_step()
    }
}

impl LayerKernels for Hooked {
    forward! {
        fn embed(table: &Matrix, out: &mut Buffer);
        fn embed_part(table: &Matrix, first: usize, out: &mut Buffer);
        fn gather(x: &Buffer, rows: &[u32], out: &mut Buffer);
        fn rms_norm(x: &Buffer, rows: usize, norm: Norm<'_, Vector>, out: &mut Buffer);
        fn add_normed(x: &Buffer, rows: usize, norm: Norm<'_, Vector>, out: &mut Buffer);
        fn linear(x: &Buffer, rows: usize, weight: &Matrix, bias: Option<&Vector>, out: &mut Buffer);
        fn linear_add(x: &Buffer, rows: usize, weight: &Matrix, bias: Option<&Vector>, out: &mut Buffer);
        fn glu(gate_up: &Buffer, rows: usize, gating: Gating, out: &mut Buffer);
        fn gelu_mul(gate: &Buffer, rows: usize, up: &Buffer, part: usize, out: &mut Buffer);
        fn copy_slice(x: &Buffer, rows: usize, first: usize, out: &mut Buffer);
        fn reorder_parts(x: &Buffer, rows: usize, parts: usize, order: PartOrder, out: &mut Buffer);
        fn sigmoid_gate(gate: &Buffer, rows: usize, x: &mut Buffer);
        fn copy(x: &Buffer, rows: usize, out: &mut Buffer);
        fn scale(x: &mut Buffer, rows: usize, factor: f32);
        fn place_columns(x: &Buffer, rows: usize, first: usize, out: &mut Buffer);
        fn softcap(x: &mut Buffer, rows: usize, limit: f32);
    }
}

impl MixerKernels for Hooked {
    forward! {
        fn rope_append(shape: &AttentionShape, rope: usize, norms: Option<HeadNorms<'_, Vector>>, layer: KvLayer,
            pool: &KvPool, qkv: &mut Buffer);
        fn attention(shape: &AttentionShape, window: Option<Window>, layer: KvLayer, pool: &KvPool, qkv: &Buffer,
            o: &mut Buffer, lse: &mut Buffer);
        fn qk_mean_squares(shape: &AttentionShape, qkv: &Buffer, rows: usize, factor: f32, out: &mut Buffer);
        fn qk_norm(shape: &AttentionShape, rows: usize, norms: [Norm<'_, Vector>; 2], mean_squares: Option<&Buffer>,
            qkv: &mut Buffer);
        fn apply_sinks(rows: usize, sinks: &Vector, lse: &Buffer, o: &mut Buffer);
        fn weigh_partial(lse: &Buffer, rows: usize, part: TokenPart, sinks: Option<&Vector>, o: &mut Buffer);
    }
}

impl BlockKernels for Hooked {
    distkv_compute::provide_kernels! {
        find_mixture: ExpertKernels in cpu,
        find_latent: LatentKernels in cpu,
        find_recurrent: DeltaKernels in cpu,
        find_sparse: SparseKernels in cpu,
        find_compressed: CompressedKernels in cpu,
        find_streams: StreamKernels in cpu,
        find_ngrams: NgramKernels in cpu,
    }
}

impl ImageKernels for Hooked {
    forward! {
        fn place_images(images: &StepImages, level: usize, residual: &mut Buffer);
        fn attend_ahead(shape: &AttentionShape, span: std::ops::Range<u32>, layer: KvLayer, pool: &KvPool, qkv: &Buffer,
            o: &mut Buffer, lse: &mut Buffer);
        fn layer_norm(x: &Buffer, rows: usize, norm: Norm<'_, Vector>, bias: &Vector, out: &mut Buffer);
        fn gelu(x: &mut Buffer, rows: usize, kind: Gelu);
        fn clamp(x: &Buffer, rows: usize, limits: [f32; 2], first: usize, out: &mut Buffer);
        fn tower_pool(heads: &AttentionShape, patches: usize) -> Result<KvPool>;
    }
}

impl AdapterKernels for Hooked {
    forward! {
        fn reserve_adapters(sites: Vec<SiteShape>, limits: AdapterLimits) -> Result<()>;
        fn load_adapter(slot: usize, updates: Vec<SiteUpdate>) -> Result<()>;
        fn add_low_rank(site: usize, x: &Buffer, rows: usize, out: &mut Buffer);
    }

    fn has_adapters(&self) -> bool {
        self.cpu.has_adapters()
    }
}

impl Exchange for Hooked {
    forward! {
        fn open_lane(creditor: InstanceId, port: LanePort) -> Result<()>;
        fn close_lane(creditor: InstanceId);
        fn send_queries(shape: &AttentionShape, creditor: InstanceId, layer: usize, qkv: &Buffer);
        fn merge_partials(shape: &AttentionShape, creditor: InstanceId, layer: usize, o: &mut Buffer,
            lse: &mut Buffer);
    }
}

impl HeadKernels for Hooked {}

impl Sampling for Hooked {}

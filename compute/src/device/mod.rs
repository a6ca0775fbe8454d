//! The hardware abstraction. A [`Device`] provides the kernels of a transformer forward pass over its own matrix,
//! vector and activation buffer types; all code above it is generic over the device.
//!
//! A step calls [`Device::begin_step`], the kernels in order, [`Device::end_step`], and then either [`Device::sample`]
//! and [`Device::read_sampled`], or [`Device::download`]. On a GPU the kernels are asynchronous; `read_sampled` and
//! `download` wait for them.
//!
//! Activation buffers are allocated up front. On the CPU, a decode step allocates nothing once a similar step has run
//! (`tests/cpu_allocations.rs`). On CUDA, a step may make small heap allocations, and allocates GPU or pinned memory
//! when it is the first to need a cuBLASLt shape, an attention plan, or a larger scratch or staging buffer.

pub mod cpu;
pub mod cuda;
pub mod disk;
pub mod experts;
pub mod fp8;
pub mod gpudirect;
pub mod inbox;
pub mod mailbox;
pub mod nvtx;
mod sampling;
pub mod tensor;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use distkv_fabric::Memory;

use crate::kv::exchange::{Joins, QueryDtype};
pub use crate::kv::groups::KvLayer;
pub use crate::kv::heads::{AttentionShape, LayerAttention};
use crate::kv::pool::KvPool;
use crate::kv::rblock::{BlockIndex, InstanceId, KvRun};
pub use crate::kv::step::{AttnSeq, RowSlot, StepInput};
use experts::{Experts, Gating};
use inbox::{InboxAllocator, PeerInbox};
use mailbox::{Geometry, LanePort, LaneWords};
pub use sampling::{Logprobs, SampleRequest, SampledToken};
use tensor::RawTensor;

#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// The device does not support this weight type, shape or configuration.
    #[error("unsupported: {0}")]
    Unsupported(String),
    #[error("out of memory: {0}")]
    OutOfMemory(String),
    /// An OS, driver or library call failed; the device is still usable.
    #[error("{0}")]
    System(String),
    /// A fatal error: this process can no longer use the device.
    #[error("the device is lost: {0}")]
    Lost(String),
}

pub type Result<T> = std::result::Result<T, DeviceError>;

/// RMSNorm weights applied to each head of Q and K (QK-norm) and optionally V; `[head_dim]` each.
#[derive(Debug)]
pub struct HeadNorms<'a, V> {
    pub q: &'a V,
    pub k: &'a V,
    pub v: Option<&'a V>,
    pub eps: f32,
}

// Deriving `Clone` and `Copy` would require them of `V` too.
impl<V> Clone for HeadNorms<'_, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<V> Copy for HeadNorms<'_, V> {}

/// Rotary position embedding (RoPE), resolved from the model's configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct Rope {
    /// Radians per position for each pair: `head_dim / 2` entries, or fewer with partial RoPE.
    pub inv_freq: Vec<f32>,
    /// Factor on cos and sin: YaRN's attention factor, otherwise 1.
    pub magnitude: f32,
    /// Pairs are (2i, 2i+1) as in GGUF's llama tensors; otherwise (i, i + n) for n pairs.
    pub interleaved: bool,
}

/// Position-dependent query scaling for long contexts (Llama 4 style).
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct QueryScaling {
    pub beta: f32,
    /// Number of consecutive positions that share a query scaling factor.
    pub interval: u32,
}

impl QueryScaling {
    pub fn factor(&self, position: u32) -> f32 {
        1.0 + self.beta * (1.0 + (position / self.interval) as f32).ln()
    }
}

/// What the caller of [`Device::begin_step`] must do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pass {
    /// Call the kernels with these numbers of rows and logit rows, which exceed the step's if the device pads it.
    Run { rows: usize, logits: usize },
    /// The device has replayed a CUDA graph: call no kernels.
    Replayed,
}

/// The rows of a step that have KV on one creditor.
#[derive(Clone, Copy, Debug)]
pub struct LaneRows<'a> {
    pub creditor: InstanceId,
    /// Ascending, disjoint.
    pub rows: &'a [Range<u32>],
    /// The queries go directly to the creditor's inbox; see [`Device::join_lane`].
    pub peer_mapped: bool,
}

/// The parameters of an RMSNorm.
#[derive(Debug)]
pub struct Norm<'a, V> {
    pub weight: &'a V,
    pub eps: f32,
}

// Deriving `Clone` and `Copy` would require them of `V` too.
impl<V> Clone for Norm<'_, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<V> Copy for Norm<'_, V> {}

/// The kernels of a transformer step.
pub trait Device: Send {
    /// A linear layer's weights `[out, in]`, in a device-specific layout.
    type Matrix: Send + Sync;
    /// A norm's weights or a bias, f32.
    type Vector: Send + Sync;
    /// Activations `[rows, cols]`.
    type Buffer: Send;

    /// A human-readable description, such as `cpu (AVX-512 VNNI, 2 threads)`.
    fn describe(&self) -> String;

    /// Loads a weight matrix by stacking the tensors `parts` along the output features, so that Q, K and V, or the gate
    /// and up projections, take one GEMM. The tensors may differ in dtype.
    fn load_matrix(&mut self, parts: &[RawTensor<'_>]) -> Result<Self::Matrix>;

    /// Announces that the experts of `layer` are loaded next.
    fn begin_experts(&mut self, layer: usize) {
        let _ = layer;
    }

    /// Like [`load_matrix`](Self::load_matrix), for an expert: MoE kernels may need a different weight layout.
    fn load_expert(&mut self, parts: &[RawTensor<'_>]) -> Result<Self::Matrix> {
        self.load_matrix(parts)
    }

    /// Loads `parts`, concatenated, as one f32 vector.
    fn load_vector(&mut self, parts: &[RawTensor<'_>]) -> Result<Self::Vector>;

    /// Allocates activations for up to `rows` rows.
    fn buffer(&mut self, rows: usize, cols: usize) -> Result<Self::Buffer>;

    /// Like [`buffer`](Self::buffer), but always f32: for the residual stream, logits and attention's log-sum-exp.
    fn buffer_f32(&mut self, rows: usize, cols: usize) -> Result<Self::Buffer> {
        self.buffer(rows, cols)
    }

    /// Begins a step with its metadata (positions, KV slots, page lists) and KV pool. `lanes` lists the rows that have
    /// KV on creditors; these lanes must be open.
    fn begin_step(&mut self, rope: &Rope, step: &StepInput<'_>, pool: &KvPool, lanes: &[LaneRows<'_>]) -> Result<Pass>;

    /// Continues a split step with `half` (0 or 1) of its rows, whose metadata is `step` and whose next layer uses
    /// `rope`. That half's exchanges use the mailbox slot of its number. The step must have been begun without logit
    /// rows, so that it is not padded. No fused norm may be pending.
    fn switch_half(
        &mut self,
        half: u8,
        rope: &Rope,
        step: &StepInput<'_>,
        pool: &KvPool,
        lanes: &[LaneRows<'_>],
    ) -> Result<()> {
        let _ = (half, rope, step, pool, lanes);
        Err(DeviceError::Unsupported("this device cannot split a step".into()))
    }

    /// Appends the current half's rows of `second` to the first half's in `first`, both f32, and continues with the
    /// whole `step`. No attention may follow.
    fn join_halves(
        &mut self,
        step: &StepInput<'_>,
        pool: &KvPool,
        second: &Self::Buffer,
        first: &mut Self::Buffer,
    ) -> Result<()> {
        let _ = (step, pool, second, first);
        Err(DeviceError::Unsupported("this device cannot split a step".into()))
    }

    /// Ends the step, after its last kernel call. A kernel's error is returned here, or at the latest by the next call
    /// that waits for the device.
    fn end_step(&mut self) -> Result<()> {
        Ok(())
    }

    /// `out[r] = table[tokens[r]]` for the step's tokens.
    fn embed(&mut self, table: &Self::Matrix, out: &mut Self::Buffer);

    /// `out[r] = x[r] / rms(x[r]) · weight` for `rows` rows.
    fn rms_norm(&mut self, x: &Self::Buffer, rows: usize, norm: Norm<'_, Self::Vector>, out: &mut Self::Buffer);

    /// `out[r] = x[r] · Wᵀ (+ bias)`.
    fn linear(
        &mut self,
        x: &Self::Buffer,
        rows: usize,
        weight: &Self::Matrix,
        bias: Option<&Self::Vector>,
        out: &mut Self::Buffer,
    );

    /// `out[r] += x[r] · Wᵀ (+ bias)`: a projection added to the residual stream.
    fn linear_add(
        &mut self,
        x: &Self::Buffer,
        rows: usize,
        weight: &Self::Matrix,
        bias: Option<&Self::Vector>,
        out: &mut Self::Buffer,
    );

    /// The fused gate/up projection followed by SwiGLU. `gate_up` is scratch space for the projection.
    fn linear_swiglu(
        &mut self,
        x: &Self::Buffer,
        rows: usize,
        weight: &Self::Matrix,
        bias: Option<&Self::Vector>,
        gate_up: &mut Self::Buffer,
        out: &mut Self::Buffer,
    ) {
        self.linear(x, rows, weight, bias, gate_up);
        self.glu(gate_up, rows, Gating::Silu, out);
    }

    /// [`linear_add`](Self::linear_add) into `out`, then RMSNorm of the sum into `normed`. Only a linear layer or MoE
    /// layer may read `normed`: the device may defer part of the norm to it.
    fn linear_add_norm(
        &mut self,
        x: &Self::Buffer,
        rows: usize,
        weight: &Self::Matrix,
        bias: Option<&Self::Vector>,
        out: &mut Self::Buffer,
        norm: Norm<'_, Self::Vector>,
        normed: &mut Self::Buffer,
    ) {
        self.linear_add(x, rows, weight, bias, out);
        self.rms_norm(out, rows, norm, normed);
    }

    /// On the step's fused QKV rows: applies the per-head RMSNorm if `norms` is given, applies RoPE to Q and K in
    /// place, and appends each row's K and V to the KV cache at its slot in `layer` of `pool`. If `shape` has no KV
    /// heads, only the queries are processed.
    fn rope_append(
        &mut self,
        shape: &AttentionShape,
        norms: Option<HeadNorms<'_, Self::Vector>>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &mut Self::Buffer,
    );

    /// Called at load time for models whose steps call [`scale_queries`](Self::scale_queries).
    fn enable_query_scaling(&mut self, scaling: QueryScaling) {
        let _ = scaling;
    }

    /// Multiplies each row's query heads by the [query scaling factor](QueryScaling::factor) for the row's position.
    fn scale_queries(&mut self, shape: &AttentionShape, scaling: QueryScaling, qkv: &mut Self::Buffer);

    /// Causal MicroAttention of the step's rows over their local KV in `layer`, limited to the last `window` positions
    /// if given. Each row gets `[heads · head_dim]` in `o` and `[heads]` natural-log values in `lse`; a row without
    /// keys gets (0, −∞).
    fn attention(
        &mut self,
        shape: &AttentionShape,
        window: Option<u32>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &Self::Buffer,
        o: &mut Self::Buffer,
        lse: &mut Self::Buffer,
    );

    /// True if kernels run asynchronously. Queries are then in the outbox once
    /// [`LaneWords::sent`](mailbox::LaneWords::sent) has advanced, not when [`send_queries`](Self::send_queries)
    /// returns. Partials must have arrived before [`merge_partials`](Self::merge_partials) is called, except while
    /// [capturing](Self::is_capturing): a CUDA graph waits at the layer's [gate](mailbox::LaneWords) instead.
    const IS_ASYNC: bool = false;

    /// True while the current step is being captured as a CUDA graph: nothing runs before [`end_step`](Self::end_step).
    fn is_capturing(&self) -> bool {
        false
    }

    /// False after an error that keeps the enqueued work from completing.
    fn is_healthy(&mut self) -> bool {
        true
    }

    /// Element type of the queries sent to creditors and of the partials that they return.
    fn query_dtype(&self) -> QueryDtype {
        QueryDtype::F32
    }

    /// Registers the memory of a newly opened lane to `creditor`.
    fn open_lane(&mut self, creditor: InstanceId, port: LanePort) -> Result<()>;

    /// The allocator of device-resident inboxes; `None` if peers cannot access this device's memory.
    fn inbox_allocator(&self) -> Option<Arc<dyn InboxAllocator>> {
        None
    }

    /// Joins a lane, i.e. connects the two devices directly: peer-mapped steps then write queries into `peer_inbox` and
    /// signal the creditor's device there. Partials arrive in [this device's inbox](mailbox::LaneWords::device_inbox)
    /// if the creditor has accepted it.
    fn join_lane(&mut self, creditor: InstanceId, peer_inbox: PeerInbox) -> Result<()> {
        let _ = peer_inbox;
        Err(DeviceError::Unsupported(format!("this device cannot exchange directly with the device of {creditor}")))
    }

    /// Forgets the closed lane to `creditor`: the device no longer waits for or merges that creditor's partials.
    fn close_lane(&mut self, creditor: InstanceId);

    /// Writes the queries (after RoPE) of the rows that have KV on `creditor` to outbox slot `layer % SLOTS`, or
    /// to the current [half's](Self::switch_half).
    fn send_queries(&mut self, shape: &AttentionShape, creditor: InstanceId, layer: usize, qkv: &Self::Buffer);

    /// Merges a creditor's partials from the same slot of the inbox into the local attention output and log-sum-exp.
    fn merge_partials(
        &mut self,
        shape: &AttentionShape,
        creditor: InstanceId,
        layer: usize,
        o: &mut Self::Buffer,
        lse: &mut Self::Buffer,
    );

    /// Gated activation (SwiGLU, GeGLU): the gate is the first half of `gate_up[r]`, the up projection the second.
    fn glu(&mut self, gate_up: &Self::Buffer, rows: usize, gating: Gating, out: &mut Self::Buffer);

    /// `out[r] = x[r]`, cast to the device's compute dtype.
    fn copy(&mut self, x: &Self::Buffer, rows: usize, out: &mut Self::Buffer);

    /// `out[r] = gelu(gate[r]) · up[r][part]`, where a row of `up` consists of slices as wide as `gate`.
    fn gelu_mul(&mut self, gate: &Self::Buffer, rows: usize, up: &Self::Buffer, part: usize, out: &mut Self::Buffer);

    /// `x[r] *= factor`. A factor of 0 zeroes `x`, even if it held NaN.
    fn scale(&mut self, x: &mut Self::Buffer, rows: usize, factor: f32);

    /// Logit soft-capping: `x[r] = limit · tanh(x[r] / limit)`.
    fn softcap(&mut self, x: &mut Self::Buffer, rows: usize, limit: f32);

    /// `out[r] += x[r] / rms(x[r]) · weight`. If `weight` is shorter than a row, each slice of that length is
    /// normalized separately.
    fn add_normed(&mut self, x: &Self::Buffer, rows: usize, norm: Norm<'_, Self::Vector>, out: &mut Self::Buffer);

    /// An MoE layer: routes each row by `routed[r]` and adds the weighted expert outputs for `x[r]` to `out[r]`.
    fn experts(
        &mut self,
        x: &Self::Buffer,
        routed: &Self::Buffer,
        rows: usize,
        layer: &Experts<Self::Matrix, Self::Vector>,
        out: &mut Self::Buffer,
    );

    /// Allocates the scratch space that [`experts`](Self::experts) needs for up to `rows` rows of `layer`.
    fn reserve_experts(&mut self, rows: usize, layer: &Experts<Self::Matrix, Self::Vector>) -> Result<()>;

    /// Attention sinks: rescales `o` as if each head had one more key, with the score in `sinks` and a zero value.
    /// `lse` must cover all keys, so remote partials are merged first.
    fn apply_sinks(&mut self, rows: usize, sinks: &Self::Vector, lse: &Self::Buffer, o: &mut Self::Buffer);

    /// Selects the RoPE of the following layers, which must have been [reserved](Self::reserve_rope).
    fn select_rope(&mut self, rope: &Rope);

    /// Allocates the cos/sin table of `rope`, for [`select_rope`](Self::select_rope).
    fn reserve_rope(&mut self, rope: &Rope) -> Result<()> {
        let _ = rope;
        Ok(())
    }

    /// `out[i] = x[rows[i]]`, for the step's logit rows. The rest of the step operates on these rows only.
    fn gather(&mut self, x: &Self::Buffer, rows: &[u32], out: &mut Self::Buffer);

    /// Waits for all earlier kernels and copies `rows` rows to the host.
    fn download(&mut self, x: &Self::Buffer, rows: usize, dst: &mut [f32]) -> Result<()>;

    /// True if the device implements [`sample`](Self::sample).
    const SAMPLES_ON_DEVICE: bool = false;

    /// Starts sampling one token per request from `logits`, which may be overwritten.
    /// [`read_sampled`](Self::read_sampled) returns the tokens; the next step can use them before that, through
    /// [`CHOSEN`](crate::kv::step::CHOSEN) placeholders. Returns false if this device leaves sampling to the host.
    fn sample(&mut self, logits: &mut Self::Buffer, requests: &[SampleRequest<'_>]) -> Result<bool> {
        let _ = (logits, requests);
        Ok(false)
    }

    /// Waits for the tokens of the last [`sample`](Self::sample) call and appends them to `out` in request order. A
    /// step begun since then keeps running.
    fn read_sampled(&mut self, out: &mut Vec<SampledToken>) -> Result<()> {
        let _ = out;
        Ok(())
    }

    /// True if the device has deferred work (frees) that can only run while it is idle. The caller should then wait for
    /// the last sampled tokens before it begins another step.
    fn needs_drain(&self) -> bool {
        false
    }

    /// Timing of the last step that sampled tokens; `None` if the device does not measure it.
    fn step_time(&mut self) -> Result<Option<StepTime>> {
        Ok(None)
    }
}

/// A step's duration, measured by the device's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StepTime {
    /// From the first kernel to the end of sampling, excluding `idle` time.
    pub computed: Duration,
    /// Time spent waiting for the host: since the previous step, and between the logits and sampling.
    pub idle: Duration,
}

/// Copies finished layers of a step's KV out of a device's pool while the device computes later ones.
pub trait LayerCopier: Send {
    /// Marks the kernels enqueued so far. Not while [capturing](Device::is_capturing).
    fn mark(&mut self) -> Result<()>;

    /// Waits until the marked kernels have finished, and their KV is visible to [`copy`](Self::copy) and to NICs.
    fn wait_for_mark(&mut self) -> Result<()>;

    /// Copies `len` bytes for each (destination, source), and waits for the copies but for no kernel. Both are device
    /// addresses, or addresses of host memory that the pool [reaches](KvPool::reach).
    fn copy(&mut self, parts: &mut dyn Iterator<Item = (u64, u64)>, len: usize) -> Result<()>;
}

/// A debtor's step as its creditor sees it: the metadata common to all layers.
#[derive(Clone, Copy, Debug)]
pub struct HeldStep<'a> {
    /// Unique among the steps given to one [`HolderKernel`], which may use it as a cache key.
    pub id: u64,
    /// The debtor's sequences, in row order.
    pub seqs: &'a [AttnSeq],
    /// The sequences' KV in the creditor's pool.
    pub runs: &'a [KvRun],
}

/// The payloads of a query message and of its reply (the partial attention results), without their headers.
pub struct SlotBody<'a> {
    pub dtype: QueryDtype,
    /// `[rows, heads · head_dim]`.
    pub queries: &'a [u8],
    /// Receives the attention output, shaped like `queries`, followed by the log-sum-exp, f32 `[rows, heads]`.
    pub partials: &'a mut [u8],
}

/// The memory through which a creditor's device exchanges queries and partials directly with a debtor's.
pub struct DirectEndpoints {
    /// The layers of the debtor's model.
    pub layers: Arc<[LayerAttention]>,
    pub geometry: Geometry,
    /// Receives queries, unless the debtor has accepted the [device inbox](LaneWords::device_inbox). Already
    /// [registered](HolderKernel::register_memory).
    pub inbox: Arc<Memory>,
    /// The per-layer gates (ready flags) that the debtor sets, unless it has accepted the inbox in GPU memory.
    pub words: Arc<LaneWords>,
    /// The debtor's inbox, which receives partials.
    pub peer_inbox: PeerInbox,
}

/// The attention backend of a creditor, which holds lent rBlocks. Computes the same MicroAttention as
/// [`Device::attention`], for queries received from a debtor.
pub trait HolderKernel: Send {
    /// True if this backend can read KV from `pool`.
    fn supports_pool(&self, pool: &KvPool) -> bool {
        pool.on_host().is_some()
    }

    /// Makes a lane's host memory accessible to the device, until it is [unregistered](Self::unregister_memory).
    fn register_memory(&mut self, memory: &Arc<Memory>) -> Result<()> {
        let _ = memory;
        Ok(())
    }

    fn unregister_memory(&mut self, memory: &Arc<Memory>) {
        let _ = memory;
    }

    /// Computes one layer's partials and waits for them. The caller has checked that the step's sequences are within
    /// the query rows and its KV ranges within the pool.
    fn micro_attention(
        &mut self,
        layer: &LayerAttention,
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
        body: SlotBody<'_>,
    ) -> Result<()>;

    /// True if [`attend_in_place`](Self::attend_in_place) supports queries of `dtype`.
    fn supports_in_place(&self, dtype: QueryDtype) -> bool {
        let _ = dtype;
        false
    }

    /// Like [`micro_attention`](Self::micro_attention), with queries and partials at device addresses.
    fn attend_in_place(
        &mut self,
        layer: &LayerAttention,
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
        (queries, partials): (u64, u64),
    ) -> Result<()> {
        let _ = (layer, pool, step);
        Err(DeviceError::System(format!("this backend cannot access device addresses {queries:#x}, {partials:#x}")))
    }

    /// The kinds of steps in which `debtor`'s device may [exchange directly](Self::join) with this one, if any.
    fn joins(&self, debtor: InstanceId) -> Option<Joins> {
        let _ = debtor;
        None
    }

    /// See [`Device::inbox_allocator`].
    fn inbox_allocator(&self) -> Option<Arc<dyn InboxAllocator>> {
        None
    }

    /// Joins a lane, i.e. connects its two devices so that they access each other's mailboxes. `lane` is its id.
    fn join(&mut self, lane: u64, endpoints: DirectEndpoints) -> Result<()> {
        let _ = endpoints;
        Err(DeviceError::Unsupported(format!("lane {lane}: this backend cannot reply directly to a device")))
    }

    /// Like [`micro_attention`](Self::micro_attention), for a joined lane: reads the queries where the debtor's device
    /// wrote them, and writes the partials to the same `slot` of that device's inbox.
    fn attend_joined(
        &mut self,
        lane: u64,
        (slot, layer): (usize, &LayerAttention),
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
    ) -> Result<()> {
        let _ = (layer, pool, step);
        Err(DeviceError::System(format!("lane {lane} has no direct device connection (slot {slot})")))
    }

    /// Enqueues all layers of a step on a direct GPU-to-GPU lane and returns. Each layer runs when its queries arrive.
    fn enqueue_step(&mut self, lane: u64, pool: &Arc<KvPool>, step: &HeldStep<'_>) -> Result<()> {
        let _ = (pool, step);
        Err(DeviceError::System(format!("lane {lane} has no direct device connection")))
    }

    /// Undoes [`join`](Self::join). The caller has set all of the lane's ready flags, so that enqueued work can finish.
    fn leave(&mut self, lane: u64) {
        let _ = lane;
    }

    /// Copies one layer of `blocks` into the pool. The debtor wrote them contiguously at offset `at` of `from`, which
    /// is [registered](Self::register_memory). The import may be [unfinished](Self::unfinished_imports) on return.
    fn import_layer(
        &mut self,
        pool: &Arc<KvPool>,
        layer: usize,
        blocks: &[BlockIndex],
        from: &Memory,
        at: usize,
    ) -> Result<()> {
        let bytes = pool.shape().layer_bytes();
        let copy = |(i, &block)| pool.copy_layer_from(layer, block, from, at + i * bytes);
        blocks.iter().enumerate().try_for_each(copy).map_err(|e| DeviceError::System(e.to_string()))
    }

    /// Like [`import_layer`](Self::import_layer), from a device address.
    fn import_layer_from_device(
        &mut self,
        pool: &Arc<KvPool>,
        layer: usize,
        blocks: &[BlockIndex],
        from: u64,
    ) -> Result<()> {
        let _ = (pool, layer, from);
        Err(DeviceError::System(format!("this backend cannot copy {} rBlocks from device memory", blocks.len())))
    }

    /// The number of imports that are still running. They finish in order. Until then, their source must stay unchanged
    /// and registered, and nothing may read their rBlocks.
    fn unfinished_imports(&mut self) -> Result<usize> {
        Ok(0)
    }

    fn wait_for_imports(&mut self) -> Result<()> {
        Ok(())
    }

    /// Like [`export_block`](Self::export_block), to a device address.
    fn export_block_to_device(&mut self, pool: &Arc<KvPool>, block: BlockIndex, to: u64) -> Result<()> {
        let _ = (pool, to);
        Err(DeviceError::System(format!("cannot copy rBlock {block} to device memory: the pool is not on a GPU")))
    }

    /// Copies all layers of an rBlock, contiguously, to offset `at` of `to`.
    fn export_block(&mut self, pool: &Arc<KvPool>, block: BlockIndex, to: &Memory, at: usize) -> Result<()> {
        let bytes = pool.shape().layer_bytes();
        let copy = |layer| pool.copy_layer_to(layer, block, to, at + layer * bytes);
        (0..pool.shape().layers as usize).try_for_each(copy).map_err(|e| DeviceError::System(e.to_string()))
    }
}

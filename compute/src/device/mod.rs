//! What runs on the hardware. A [`Device`] offers the kernels of a transformer
//! step over its own matrices, vectors and activation buffers; everything above
//! is written once for all devices.
//!
//! A step is: [`Device::begin_step`] with the step's metadata, then kernels in
//! order, then [`Device::end_step`], then [`Device::choose`] or
//! [`Device::download`]. Kernels are asynchronous where the hardware is; those
//! two wait. Nothing in a step allocates.

mod choice;
pub mod cpu;
pub mod cuda;
pub mod disk;
pub mod experts;
pub mod fp8;
pub mod inbox;
pub mod mailbox;
pub mod nvtx;
pub mod room;
pub mod tensor;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use distkv_fabric::Memory;

use crate::kv::exchange::{Joins, QueryDtype};
pub use crate::kv::heads::{AttentionShape, LayerAttention};
use crate::kv::pool::KvPool;
use crate::kv::rblock::{BlockIndex, InstanceId, KvRun};
pub use crate::kv::step::{AttnSeq, RowSlot, StepInput};
pub use choice::{Choice, Chosen, Logprobs};
use experts::{Experts, Gating};
use inbox::{InboxMaker, PeerInbox};
use mailbox::{Geometry, LanePort, LaneWords};
use tensor::RawTensor;

/// A device refused something.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// The weights are of a kind or shape that this device cannot hold.
    #[error("unsupported: {0}")]
    Unsupported(String),
    /// Memory is short.
    #[error("out of memory: {0}")]
    OutOfMemory(String),
    /// The system refused.
    #[error("{0}")]
    System(String),
    /// The device broke down: nothing can be done with it any more, in this process.
    #[error("the device is lost: {0}")]
    Lost(String),
}

/// Result of a device call.
pub type Result<T> = std::result::Result<T, DeviceError>;

/// Weights of the norms of each query and key head, and of each value head where those
/// are normed too.
#[derive(Debug)]
pub struct HeadNorms<'a, V> {
    /// Of queries `[head_dim]`.
    pub q: &'a V,
    /// Of keys.
    pub k: &'a V,
    /// Of values.
    pub v: Option<&'a V>,
    /// What is added to the mean square.
    pub eps: f32,
}

// Derived, they would ask the same of the vector.
impl<V> Clone for HeadNorms<'_, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<V> Copy for HeadNorms<'_, V> {}

/// Rotary embedding, resolved from the model's configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct Rope {
    /// Angle a position, for each pair; `head_dim / 2` of them, or fewer where the rest
    /// of each head is not turned.
    pub inv_freq: Vec<f32>,
    /// Factor on cos and sin (yarn's attention factor; 1 otherwise).
    pub magnitude: f32,
    /// Pairs are (2i, 2i+1) as in GGUF's llama tensors; otherwise (i, i + n) for n pairs.
    pub interleaved: bool,
}

/// Queries that are longer the further on they stand, for contexts beyond the one that a
/// model was first trained for.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Growth {
    /// How much longer.
    pub by: f32,
    /// Positions that are alike.
    pub every: u32,
}

impl Growth {
    /// Factor on the queries at `position`.
    pub fn at(&self, position: u32) -> f32 {
        1.0 + self.by * (1.0 + (position / self.every) as f32).ln()
    }
}

/// What is to be done for a step that a device has taken in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pass {
    /// Call its kernels, for this many rows and rows of logits: those of the step,
    /// or more where the device pads it.
    Run {
        /// Rows.
        rows: usize,
        /// Rows of logits.
        logits: usize,
    },
    /// The device repeats kernels that it has recorded: call none.
    Replayed,
}

/// The rows of a step that have keys with one creditor.
#[derive(Clone, Copy, Debug)]
pub struct LaneRows<'a> {
    /// Which.
    pub creditor: InstanceId,
    /// Ascending, disjoint.
    pub rows: &'a [Range<u32>],
    /// They go to the inbox that the lane has [joined](Device::join_lane).
    pub near: bool,
}

/// An RMS norm.
#[derive(Debug)]
pub struct Norm<'a, V> {
    /// Its weights.
    pub weight: &'a V,
    /// What is added to the mean square.
    pub eps: f32,
}

// Derived, they would ask the same of the vector.
impl<V> Clone for Norm<'_, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<V> Copy for Norm<'_, V> {}

/// The kernels of a transformer step.
pub trait Device: Send {
    /// A linear layer's weights `[out, in]`, in the device's own packing.
    type Matrix: Send + Sync;
    /// A norm's weights or a bias, f32.
    type Vector: Send + Sync;
    /// Activations `[rows, cols]`.
    type Buffer: Send;

    /// For people: `cpu (AVX-512 VNNI, 2 threads)`.
    fn describe(&self) -> String;

    /// Loads weights, stacking `parts` along the output features (so Q, K and
    /// V, or gate and up, become one product). Parts may differ in dtype.
    fn load_matrix(&mut self, parts: &[RawTensor<'_>]) -> Result<Self::Matrix>;

    /// The experts of this layer of the model are loaded next.
    fn begin_experts(&mut self, layer: usize) {
        let _ = layer;
    }

    /// As [`load_matrix`](Self::load_matrix), for an expert: a device's kernels for those
    /// may want weights in another form.
    fn load_expert(&mut self, parts: &[RawTensor<'_>]) -> Result<Self::Matrix> {
        self.load_matrix(parts)
    }

    /// Loads one vector, or several end to end, as f32.
    fn load_vector(&mut self, parts: &[RawTensor<'_>]) -> Result<Self::Vector>;

    /// Allocates activations for up to `rows` rows.
    fn buffer(&mut self, rows: usize, cols: usize) -> Result<Self::Buffer>;

    /// As [`buffer`](Self::buffer), in single precision whatever precision the
    /// device computes in: the residual stream, logits, lse.
    fn buffer_f32(&mut self, rows: usize, cols: usize) -> Result<Self::Buffer> {
        self.buffer(rows, cols)
    }

    /// Takes in a step's metadata: positions, KV slots, attention lists, the pool of
    /// its KV, and which rows have keys with creditors, whose lanes are open.
    fn begin_step(&mut self, rope: &Rope, step: &StepInput<'_>, pool: &KvPool, lanes: &[LaneRows<'_>]) -> Result<Pass>;

    /// All kernels of the step were called. An error of any of them comes out
    /// here, at the latest with what waits for them.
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

    /// `out[r] += x[r] · Wᵀ (+ bias)`: a projection into the residual stream.
    fn linear_add(
        &mut self,
        x: &Self::Buffer,
        rows: usize,
        weight: &Self::Matrix,
        bias: Option<&Self::Vector>,
        out: &mut Self::Buffer,
    );

    /// A linear layer of stacked gate and up features, and SwiGLU of them;
    /// `gate_up` is scratch for what lies between.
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

    /// As [`linear_add`](Self::linear_add) into `out`, and the norm of the sum
    /// into `normed`, for the linear layer that comes next.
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

    /// On the step's fused QKV rows: RMS-norm of each head where weights are given,
    /// rotary embedding of Q and K in place, then K and V of every row into `pool` at its
    /// slot of `layer`. Without KV heads that is all of queries alone.
    fn rope_append(
        &mut self,
        shape: &AttentionShape,
        norms: Option<HeadNorms<'_, Self::Vector>>,
        layer: usize,
        pool: &KvPool,
        qkv: &mut Self::Buffer,
    );

    /// The queries of all steps will grow so: told when a model is loaded that needs it.
    fn expect_growth(&mut self, growth: Growth) {
        let _ = growth;
    }

    /// Multiplies the query heads of each of the step's rows by what `growth` says of its
    /// position.
    fn grow_queries(&mut self, shape: &AttentionShape, growth: Growth, qkv: &mut Self::Buffer);

    /// MicroAttention of the step's rows over their local KV in `layer`:
    /// causal, and limited to the last `window` positions where given. Rows
    /// `[heads · head_dim]` of `o`, natural-log `lse` `[heads]`; (0, −∞) for a
    /// row that sees no key.
    fn attention(
        &mut self,
        shape: &AttentionShape,
        window: Option<u32>,
        layer: usize,
        pool: &KvPool,
        qkv: &Self::Buffer,
        o: &mut Self::Buffer,
        lse: &mut Self::Buffer,
    );

    /// Whether the device is given work ahead of what it does: queries are then in the outbox
    /// once [`LaneWords::sent`](mailbox::LaneWords::sent) says so, not when
    /// [`send_queries`](Self::send_queries) returns. Partials are there before
    /// [`merge_partials`](Self::merge_partials) is called, but for a step that is
    /// [recorded](Self::is_recording): it waits for the gate of their layer.
    const AHEAD: bool = false;

    /// Whether the step at hand is only recorded: nothing of it happens before
    /// [`end_step`](Self::end_step).
    fn is_recording(&self) -> bool {
        false
    }

    /// Whether what was given to the device can still happen.
    fn is_well(&mut self) -> bool {
        true
    }

    /// Type in which queries leave and partials come.
    fn query_dtype(&self) -> QueryDtype {
        QueryDtype::F32
    }

    /// A lane to a creditor is open.
    fn open_lane(&mut self, creditor: InstanceId, port: LanePort) -> Result<()>;

    /// What makes inboxes in the device's own memory; `None`: nobody else would reach them.
    fn inboxes(&self) -> Option<Arc<dyn InboxMaker>> {
        None
    }

    /// From now on queries of its rows are put into the creditor's own inbox, and its
    /// device is told there. Its answers come into
    /// [our device's](mailbox::LaneWords::device_inbox) where it has taken that.
    fn join_lane(&mut self, creditor: InstanceId, theirs: PeerInbox) -> Result<()> {
        let _ = theirs;
        Err(DeviceError::Unsupported(format!("an exchange with the device of {creditor}")))
    }

    /// It is closed: its gates are open for good, and nothing it brings is merged.
    fn close_lane(&mut self, creditor: InstanceId);

    /// Puts the query heads (after rotary embedding) of the rows with keys at
    /// `creditor` into slot `layer % SLOTS` of its outbox.
    fn send_queries(&mut self, shape: &AttentionShape, creditor: InstanceId, layer: usize, qkv: &Self::Buffer);

    /// Merges the partials in that slot of the inbox into `o` and `lse` of these rows.
    fn merge_partials(
        &mut self,
        shape: &AttentionShape,
        creditor: InstanceId,
        layer: usize,
        o: &mut Self::Buffer,
        lse: &mut Self::Buffer,
    );

    /// `out[r]` = what the gates, the first half of `gate_up[r]`, leave of the second half.
    fn glu(&mut self, gate_up: &Self::Buffer, rows: usize, gating: Gating, out: &mut Self::Buffer);

    /// `out[r] = x[r]`, in the precision of what is computed with.
    fn copy(&mut self, x: &Self::Buffer, rows: usize, out: &mut Self::Buffer);

    /// `out[r] = gelu(gate[r]) · up[r]`, of whose parts, each as wide as a gate, the one of
    /// this number is taken.
    fn gate_by(&mut self, gate: &Self::Buffer, rows: usize, up: &Self::Buffer, part: usize, out: &mut Self::Buffer);

    /// `x[r] *= factor`; with 0 it is 0 whatever it was.
    fn scale(&mut self, x: &mut Self::Buffer, rows: usize, factor: f32);

    /// `x[r]` = `limit` · tanh(`x[r]` / `limit`).
    fn cap(&mut self, x: &mut Self::Buffer, rows: usize, limit: f32);

    /// `out[r] += x[r] / rms(x[r]) · weight`. Where there are fewer weights than a row has
    /// elements, each part of so many is normed alone.
    fn add_normed(&mut self, x: &Self::Buffer, rows: usize, norm: Norm<'_, Self::Vector>, out: &mut Self::Buffer);

    /// `out[r] += ` what the experts that are chosen by `routed[r]` make of `x[r]`.
    fn experts(
        &mut self,
        x: &Self::Buffer,
        routed: &Self::Buffer,
        rows: usize,
        layer: &Experts<Self::Matrix, Self::Vector>,
        out: &mut Self::Buffer,
    );

    /// Makes room for steps of up to `rows` rows through such a layer.
    fn reserve_experts(&mut self, rows: usize, layer: &Experts<Self::Matrix, Self::Vector>) -> Result<()>;

    /// As if each head had seen one key more, whose score is in `sinks` and whose value is
    /// zero: scales `o`, whose `lse` are over all its keys, wherever they are.
    fn sink(&mut self, rows: usize, sinks: &Self::Vector, lse: &Self::Buffer, o: &mut Self::Buffer);

    /// The layers from here on turn queries and keys by another rotary embedding, for which
    /// room was [made](Self::reserve_rope).
    fn turn_by(&mut self, rope: &Rope);

    /// Makes ready for layers that [turn by](Self::turn_by) this.
    fn reserve_rope(&mut self, rope: &Rope) -> Result<()> {
        let _ = rope;
        Ok(())
    }

    /// `out[i] = x[rows[i]]`, for the step's logit rows. All that follows in the step is of these.
    fn gather(&mut self, x: &Self::Buffer, rows: &[u32], out: &mut Self::Buffer);

    /// Waits for everything before it and copies `rows` rows to the host.
    fn download(&mut self, x: &Self::Buffer, rows: usize, dst: &mut [f32]) -> Result<()>;

    /// Whether [`choose`](Self::choose) does.
    const CHOOSES: bool = false;

    /// Has a token chosen by each of `choices` from its row of `logits`, which may be
    /// changed. [`chosen`](Self::chosen) tells which; the next step may have them before,
    /// as [`CHOSEN`](crate::kv::step::CHOSEN). False where this device leaves that to the
    /// host.
    fn choose(&mut self, logits: &mut Self::Buffer, choices: &[Choice<'_>]) -> Result<bool> {
        let _ = (logits, choices);
        Ok(false)
    }

    /// Waits for the tokens that were chosen last, and adds them to `chosen` in the
    /// order of their choices. A step that was begun since goes on meanwhile.
    fn chosen(&mut self, chosen: &mut Vec<Chosen>) -> Result<()> {
        let _ = chosen;
        Ok(())
    }

    /// Whether there is something that can be done only while it computes nothing: so the
    /// tokens that were chosen last are to be awaited before it is given another step.
    fn needs_rest(&self) -> bool {
        false
    }

    /// How long the step took whose tokens came last; `None`: this device has no clock.
    fn step_time(&mut self) -> Result<Option<StepTime>> {
        Ok(None)
    }
}

/// A step by a device's own clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StepTime {
    /// From its first kernel to the choice of its tokens, but for what is `idle`.
    pub computed: Duration,
    /// Waiting for the host: since the step before, and between its logits and that choice.
    pub idle: Duration,
}

/// A debtor's step over lent rBlocks: what is the same in all its layers.
#[derive(Clone, Copy, Debug)]
pub struct HeldStep<'a> {
    /// No other step that the kernel is given has it.
    pub id: u64,
    /// The debtor's sequences, in the order of their rows.
    pub seqs: &'a [AttnSeq],
    /// Their KV here.
    pub runs: &'a [KvRun],
}

/// What lies in a lane's slots, behind their headers.
pub struct SlotBody<'a> {
    /// Type of the elements.
    pub dtype: QueryDtype,
    /// `[rows, heads · head_dim]`.
    pub queries: &'a [u8],
    /// Room for `o`, alike, then `lse`, f32 `[rows, heads]`.
    pub partials: &'a mut [u8],
}

/// The memory by which a creditor's device and a debtor's exchange queries and partials.
pub struct DirectEnds {
    /// The layers of the debtor's model.
    pub layers: Arc<[LayerAttention]>,
    /// Sizes of the mailboxes.
    pub geometry: Geometry,
    /// Where queries are put, unless the debtor has taken [our device's
    /// inbox](LaneWords::device_inbox); within [reach](HolderKernel::reach) already.
    pub inbox: Arc<Memory>,
    /// Whose gates the debtor opens, likewise.
    pub words: Arc<LaneWords>,
    /// Where the debtor takes partials.
    pub theirs: PeerInbox,
}

/// MicroAttention over lent rBlocks, for a creditor: the same mathematics as
/// [`Device::attention`], over queries that came from a peer.
pub trait HolderKernel: Send {
    /// Whether it attends to keys in this pool.
    fn holds(&self, pool: &KvPool) -> bool {
        pool.on_host().is_some()
    }

    /// Has a lane's memory within reach, until it is [released](Self::release).
    fn reach(&mut self, memory: &Arc<Memory>) -> Result<()> {
        let _ = memory;
        Ok(())
    }

    /// A lane's memory is not used any more.
    fn release(&mut self, memory: &Arc<Memory>) {
        let _ = memory;
    }

    /// Attends over one layer, and returns once the partials are there. All of the
    /// step's sequences lie inside the rows, and all its runs inside the pool (the
    /// caller has checked).
    fn micro_attention(
        &mut self,
        layer: &LayerAttention,
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
        body: SlotBody<'_>,
    ) -> Result<()>;

    /// Whether it takes queries of this type where they lie in its device's memory: see
    /// [`attend_in_place`](Self::attend_in_place).
    fn takes_in_place(&self, dtype: QueryDtype) -> bool {
        let _ = dtype;
        false
    }

    /// As [`micro_attention`](Self::micro_attention), with queries at one address of the device's
    /// and partials at another.
    fn attend_in_place(
        &mut self,
        layer: &LayerAttention,
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
        (queries, partials): (u64, u64),
    ) -> Result<()> {
        let _ = (layer, pool, step);
        Err(DeviceError::System(format!("queries at {queries:#x} and partials at {partials:#x} of no device")))
    }

    /// Whether it takes queries from this debtor's device, and when: see [`join`](Self::join).
    fn joins(&self, debtor: InstanceId) -> Option<Joins> {
        let _ = debtor;
        None
    }

    /// As [`Device::inboxes`].
    fn inboxes(&self) -> Option<Arc<dyn InboxMaker>> {
        None
    }

    /// A lane's devices reach each other's mailboxes. `lane` names it from now on.
    fn join(&mut self, lane: u64, ends: DirectEnds) -> Result<()> {
        let _ = ends;
        Err(DeviceError::Unsupported(format!("lane {lane}: answers to a debtor's device")))
    }

    /// As [`micro_attention`](Self::micro_attention), of the layer's queries where that lane's
    /// debtor has put them, with partials where its device looks for them.
    fn attend_joined(
        &mut self,
        lane: u64,
        (index, layer): (usize, &LayerAttention),
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
    ) -> Result<()> {
        let _ = (layer, pool, step);
        Err(DeviceError::System(format!("lane {lane} was not joined: layer {index}")))
    }

    /// Answers all layers of a step of that lane, each as soon as its queries are there;
    /// returns at once.
    fn answer_ahead(&mut self, lane: u64, pool: &Arc<KvPool>, step: &HeldStep<'_>) -> Result<()> {
        let _ = (pool, step);
        Err(DeviceError::System(format!("lane {lane} was not joined")))
    }

    /// That lane is over; its gates are open for good.
    fn part(&mut self, lane: u64) {
        let _ = lane;
    }

    /// Copies one layer of rBlocks that a debtor wrote, one behind the other from `at`
    /// on, to their places in the pool.
    fn take_in(
        &mut self,
        pool: &Arc<KvPool>,
        layer: usize,
        blocks: &[BlockIndex],
        from: &Memory,
        at: usize,
    ) -> Result<()> {
        let bytes = pool.shape().layer_bytes();
        let copied = |(i, &block)| pool.copy_layer_from(layer, block, from, at + i * bytes);
        blocks.iter().enumerate().try_for_each(copied).map_err(|e| DeviceError::System(e.to_string()))
    }

    /// As [`take_in`](Self::take_in), from an address of the device's, where the debtor's device
    /// has put them.
    fn take_over(&mut self, pool: &Arc<KvPool>, layer: usize, blocks: &[BlockIndex], from: u64) -> Result<()> {
        let _ = (pool, layer, from);
        Err(DeviceError::System(format!("{} rBlocks in a ring on no device", blocks.len())))
    }

    /// As [`give_back`](Self::give_back), to an address that the device reaches.
    fn give_over(&mut self, pool: &Arc<KvPool>, block: BlockIndex, to: u64) -> Result<()> {
        let _ = (pool, to);
        Err(DeviceError::System(format!("rBlock {block} for a device, from none")))
    }

    /// Copies an rBlock, layer after layer, to `at` of `to`.
    fn give_back(&mut self, pool: &Arc<KvPool>, block: BlockIndex, to: &Memory, at: usize) -> Result<()> {
        let bytes = pool.shape().layer_bytes();
        let copied = |layer| pool.copy_layer_to(layer, block, to, at + layer * bytes);
        (0..pool.shape().layers as usize).try_for_each(copied).map_err(|e| DeviceError::System(e.to_string()))
    }
}

//! What travels on a lane, the connection from a debtor's engine to a
//! creditor: the lane's opening, one plan a step, and the headers of queries
//! and partials. Everything decoded here is untrusted.

use std::collections::BTreeSet;
use std::ops::Range;

use distkv_fabric::Notify;
use distkv_fabric::RemoteKey;
use distkv_kv::heads::{AttentionShape, LayerAttention};

use crate::codec::{DecodeError, Reader, Result, WriteExt};
use crate::control::row::{MAX_ADDRESS, MAX_ADDRESSES};
use crate::kv::exchange::QueryDtype;
use crate::kv::name::BlockName;
use crate::kv::rblock::{BlockIndex, InstanceId, KvShape, LoanId};
use crate::kv::step::TokenPart;

/// Version of everything in this file; lanes of another version are refused.
pub const VERSION: u32 = 9;
/// That of a hello whose layers have heads of several kinds, or share keys: who does not
/// know it refuses the lane.
const MIXED: u32 = 10;
/// The version of a hello for latent attention, which earlier releases refuse.
const LATENT: u32 = 11;
/// rBlocks of a lane that may be on their way home at once, each to a landing
/// slot of its own.
pub const LANDING_SLOTS: usize = 4;
const HELLO_MAGIC: u32 = 0x4c76_4b44; // "DKvL"
const MAX_LAYERS: usize = 4096;
const MAX_HEAD: u32 = 1024;
/// Kinds of heads in a model's layers: a creditor's GPU keeps kernels ready for each, and may
/// not have to make room for one while it waits for a debtor.
const MAX_KINDS: usize = 4;
const MAX_KEY: usize = 64;
/// Most sequences in one plan.
pub const MAX_ENTRIES: usize = 1 << 14;
/// Most loans of one sequence at one creditor.
pub const MAX_ENTRY_LOANS: usize = 1 << 12;
/// Most rBlocks in one [`LaneMessage::Place`].
pub const MAX_PLACEMENTS: usize = 1 << 14;
/// Most slots of a creditor's ring.
pub const MAX_RING: usize = 1 << 12;
const MAX_REASON: usize = 1 << 10;

/// The debtor's first words, carried by the connection's hello.
#[derive(Clone, Debug, PartialEq)]
pub struct LaneHello {
    /// Who borrows.
    pub debtor: InstanceId,
    /// Shape of its KV; the creditor's pool must have the same.
    pub shape: KvShape,
    /// Query heads.
    pub heads: u32,
    /// Factor on the scores.
    pub scale: f32,
    /// Sliding window by layer, 0 for none; empty where no layer has one.
    pub windows: Vec<u32>,
    /// The layers' keys, where they are not those of `shape`, one layer after the other.
    pub keys: Vec<LayerKeys>,
    /// See [`AttentionShape::latent`]. If set, `keys` is empty.
    pub latent: Option<u32>,
    /// Most query rows of one exchange.
    pub max_rows: u32,
    /// Type of queries and partials.
    pub queries: QueryDtype,
    /// Where the creditor writes partials.
    pub partial_key: RemoteKey,
    /// Where the creditor writes rBlocks that come home.
    pub landing_key: RemoteKey,
    /// Of the debtor's device what the creditor may write: where they share memory, the words at
    /// which it waits for partials; else its room.
    pub device_key: Option<RemoteKey>,
    /// Set if the debtor is one rank of its instance. Earlier releases refuse such a hello.
    pub part: Option<BlockPart>,
}

/// The part of an rBlock that one rank of an instance holds. The instance's rBlock has the pool layers of all ranks, one
/// rank after the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockPart {
    pub first_layer: u32,
    /// Of the instance's rBlock.
    pub total_layers: u32,
    pub tokens: TokenPart,
}

/// Which keys a layer of the debtor's model attends to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LayerKeys {
    /// Its KV heads.
    pub kv_heads: u32,
    /// Elements of each head.
    pub head_dim: u32,
    /// The layer of the KV that they are in.
    pub kv: u32,
}

/// A message on an open lane.
#[derive(Clone, Debug, PartialEq)]
pub enum LaneMessage {
    /// Creditor → debtor: the lane is open.
    Accept {
        /// Where the debtor writes queries.
        query_key: RemoteKey,
        /// Where the debtor writes KV: the pool, at the blocks it was granted, or a
        /// ring before it.
        pool_key: RemoteKey,
        /// Blocks of the creditor's pool; fixes the layer stride.
        blocks: u32,
        /// Slots of the ring, each for one layer of an rBlock; 0: there is none.
        ring: u32,
        /// The same of the creditor's device, if the debtor offered that of its own. With a room,
        /// its first bytes are the ring.
        device_key: Option<RemoteKey>,
        /// The layer of the creditor's pool that holds the first of the debtor's [part](BlockPart).
        first_layer: u32,
    },
    /// Creditor → debtor: another rank of this instance holds the debtor's [part](BlockPart), and listens at these
    /// addresses.
    Redirect(Vec<String>),
    /// Creditor → debtor: the lane cannot be opened.
    Refuse {
        /// Why, for people.
        reason: String,
    },
    /// Debtor → creditor: rBlocks whose bytes were all written on this lane before this message.
    Place(Vec<Placement>),
    /// Creditor → debtor: the oldest unacknowledged `Place` has taken effect.
    Placed,
    /// Debtor → creditor: what the coming exchanges are about.
    Plan(StepPlan),
    /// Each to the other, the debtor first: its device reaches the other's mailbox and
    /// words, so that steps may be [direct](StepPlan::direct).
    Reached,
    /// A host tier → the engine of its own process, in the place of that: no step is direct, but the rows of
    /// those with many queries a key may be [near](SlotHeader::near).
    ReachedForPrompts,
    /// Debtor → creditor: rBlocks that lie in the ring.
    Store(Store),
    /// Creditor → debtor: so many slots of the ring are free again, the first ones
    /// filled.
    Stored(u32),
    /// Debtor → creditor: an rBlock that is to come home.
    Fetch(Fetch),
    /// Creditor → debtor: the rBlock of this ticket will not come.
    FetchRefused {
        /// Names the fetch.
        ticket: u64,
        /// Why, for people.
        reason: String,
    },
    /// Creditor → debtor: a step's plan or query was not honoured; no partial
    /// of this step will come.
    StepRefused {
        /// The step.
        step: u64,
        /// Why, for people.
        reason: String,
    },
}

/// Everything about a step that is the same in all its layers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StepPlan {
    /// The debtor's step number; grows by at least one.
    pub step: u64,
    /// The devices exchange its queries and partials by themselves, a layer after the
    /// other: nobody else is told of them.
    pub direct: bool,
    /// Sequences in the order of their rows in the query slot.
    pub entries: Vec<PlanEntry>,
}

/// A full rBlock that the debtor has written to the next block of a loan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placement {
    pub loan: LoanId,
    /// Physical block at the creditor.
    pub block: BlockIndex,
    /// Position in the sequence of its first token.
    pub position: u32,
    /// The creditor caches the block under this name.
    pub name: BlockName,
}

/// One layer of rBlocks, each in a slot of the creditor's ring, one behind the other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Store {
    /// The layer.
    pub layer: u32,
    /// The first one's slot.
    pub first: u32,
    /// Physical blocks at the creditor that they are for.
    pub blocks: Vec<BlockIndex>,
}

/// An rBlock that a debtor wants back, and the landing slot that waits for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fetch {
    /// Names it; comes back in the slot's header.
    pub ticket: u64,
    /// Under which loan it lies.
    pub loan: LoanId,
    /// The loan's epoch as granted.
    pub epoch: u32,
    /// Physical block at the creditor.
    pub block: BlockIndex,
    /// The debtor's landing slot.
    pub slot: u8,
}

/// One sequence's part of a step.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PlanEntry {
    /// Query rows, of consecutive positions.
    pub rows: u32,
    /// Position of the first.
    pub position: u32,
    /// The loans that hold its KV here.
    pub loans: Vec<LoanView>,
}

/// How much of a loan a step attends to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoanView {
    /// The loan.
    pub loan: LoanId,
    /// Its epoch as granted.
    pub epoch: u32,
    /// rBlocks placed under it, counted from the first placement.
    pub visible: u32,
}

impl LaneHello {
    /// Appends the encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(HELLO_MAGIC);
        out.put_u32(match self.latent {
            Some(_) => LATENT,
            None if self.keys.is_empty() => VERSION,
            None => MIXED,
        });
        out.put_u64(self.debtor.0);
        out.put_shape(&self.shape);
        out.put_u32(self.heads);
        out.put_f32(self.scale);
        out.put_count(self.windows.len());
        for &window in &self.windows {
            out.put_u32(window);
        }
        out.put_u32(self.max_rows);
        out.put_u8(match self.queries {
            QueryDtype::F32 => 0,
            QueryDtype::Bf16 => 1,
            QueryDtype::F16 => 2,
        });
        out.put_bytes(&self.partial_key.0);
        out.put_bytes(&self.landing_key.0);
        out.put_option(&self.device_key, |out, key| out.put_bytes(&key.0));
        if let Some(rank) = self.latent {
            out.put_u32(rank);
        } else if !self.keys.is_empty() {
            out.put_count(self.keys.len());
            self.keys.iter().for_each(|of| [of.kv_heads, of.head_dim, of.kv].into_iter().for_each(|n| out.put_u32(n)));
        }
        if let Some(part) = self.part {
            [part.first_layer, part.total_layers, part.tokens.index, part.tokens.count]
                .into_iter()
                .for_each(|n| out.put_u32(n));
        }
    }

    /// The shape of the rBlocks that the debtor's instance borrows.
    pub fn instance_shape(&self) -> KvShape {
        self.part.map_or(self.shape, |part| self.shape.joined(part.total_layers, part.tokens.count))
    }

    /// The position of the debtor's first token of the block that begins at `position`.
    pub fn first_position(&self, position: u32) -> u32 {
        position.saturating_add(self.part.map_or(0, |part| part.tokens.index * self.shape.block_tokens))
    }

    /// The debtor's layers of those rBlocks.
    pub fn pool_layers(&self) -> Range<u32> {
        let first = self.part.map_or(0, |part| part.first_layer);
        first..first.saturating_add(self.shape.layers)
    }

    /// For a model of these layers, whose KV has this shape: heads, scale, windows and keys.
    pub fn describe(layers: &[LayerAttention], shape: &KvShape) -> (u32, f32, Vec<u32>, Vec<LayerKeys>) {
        let (heads, scale) = layers.first().map_or((0, 0.0), |first| (first.heads.heads as u32, first.heads.scale));
        let windows = layers.iter().map(|layer| layer.window.unwrap_or(0));
        let windows = if layers.iter().any(|layer| layer.window.is_some()) { windows.collect() } else { Vec::new() };
        let keys = layers.iter().map(|LayerAttention { heads, kv, .. }| LayerKeys {
            kv_heads: heads.kv_heads as u32,
            head_dim: heads.stored_head_dim() as u32,
            kv: *kv as u32,
        });
        let plain = |(layer, of): (u32, LayerKeys)| {
            of == LayerKeys { kv_heads: shape.kv_heads, head_dim: shape.head_dim, kv: layer }
        };
        let all_plain = layers.len() == shape.layers as usize && (0..).zip(keys.clone()).all(plain);
        (heads, scale, windows, if all_plain { Vec::new() } else { keys.collect() })
    }

    /// The layers of the debtor's model.
    pub fn layers(&self) -> Vec<LayerAttention> {
        let count = if self.keys.is_empty() { self.shape.layers } else { self.keys.len() as u32 };
        let layer = |index: u32| {
            let plain = LayerKeys { kv_heads: self.shape.kv_heads, head_dim: self.shape.head_dim, kv: index };
            let LayerKeys { kv_heads, head_dim, kv } = self.keys.get(index as usize).copied().unwrap_or(plain);
            LayerAttention {
                heads: AttentionShape {
                    heads: self.heads as usize,
                    kv_heads: kv_heads as usize,
                    head_dim: head_dim as usize * if self.latent.is_some() { 2 } else { 1 },
                    scale: self.scale,
                    latent: self.latent.map(|rank| rank as usize),
                },
                window: self.windows.get(index as usize).copied().filter(|window| *window > 0),
                kv: kv as usize,
            }
        };
        (0..count).map(layer).collect()
    }

    /// Decodes and checks what can be checked without knowing the pool.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let mut r = Reader::new(bytes);
        if r.u32()? != HELLO_MAGIC {
            return Err(DecodeError::Invalid("not a lane hello"));
        }
        let version = r.u32()?;
        if ![VERSION, MIXED, LATENT].contains(&version) {
            return Err(DecodeError::Invalid("a lane hello of another version"));
        }
        let mut hello = Self {
            debtor: InstanceId(r.u64()?),
            shape: r.shape()?,
            heads: r.u32()?,
            scale: r.f32()?,
            windows: r.list("windows", MAX_LAYERS, 4, Reader::u32)?,
            max_rows: r.u32()?,
            queries: match r.u8()? {
                0 => QueryDtype::F32,
                1 => QueryDtype::Bf16,
                2 => QueryDtype::F16,
                _ => return Err(DecodeError::Invalid("an unknown type of queries")),
            },
            partial_key: get_key(&mut r)?,
            landing_key: get_key(&mut r)?,
            device_key: r.option(get_key)?,
            keys: Vec::new(),
            part: None,
            latent: (version == LATENT).then(|| r.u32()).transpose()?,
        };
        if version == MIXED {
            hello.keys = r.list("layers", MAX_LAYERS, 12, |r| {
                Ok(LayerKeys { kv_heads: r.u32()?, head_dim: r.u32()?, kv: r.u32()? })
            })?;
            if hello.keys.is_empty() {
                return Err(DecodeError::Invalid("a model without layers"));
            }
        }
        if !r.is_empty() {
            let (first_layer, total_layers, tokens) =
                (r.u32()?, r.u32()?, TokenPart { index: r.u32()?, count: r.u32()? });
            if tokens.index >= tokens.count || !hello.shape.head_dim.is_multiple_of(tokens.count) {
                return Err(DecodeError::Invalid("a part of the tokens that does not exist"));
            }
            hello.part = Some(BlockPart { first_layer, total_layers, tokens });
        }
        r.finish()?;
        hello.check().map(|()| hello)
    }

    fn check(&self) -> Result<()> {
        let (heads, shape) = (self.heads, self.shape);
        if self.pool_layers().end > self.instance_shape().layers {
            return Err(DecodeError::Invalid("a part that is outside its rBlock"));
        }
        let divides = |kv_heads: u32| kv_heads > 0 && heads.is_multiple_of(kv_heads);
        if heads == 0 || heads > 4096 || !divides(shape.kv_heads) && self.keys.is_empty() {
            return Err(DecodeError::Invalid("query heads that KV heads do not divide"));
        }
        let is_latent = |rank: u32| shape.kv_heads == 1 && shape.head_dim <= MAX_HEAD / 2 && rank <= 2 * shape.head_dim;
        if self.latent.is_some_and(|rank| rank == 0 || !is_latent(rank)) {
            return Err(DecodeError::Invalid("a latent that does not fit the KV shape"));
        }
        let fits = |of: &LayerKeys| {
            let packed = shape.with_heads(of.kv_heads as usize, of.head_dim as usize);
            let held = packed.is_some_and(|(_, packed)| of.kv / packed < shape.layers);
            held && of.head_dim <= MAX_HEAD && divides(of.kv_heads)
        };
        if !self.keys.iter().all(fits) {
            return Err(DecodeError::Invalid("a layer whose keys are not of this KV"));
        }
        let kinds: BTreeSet<_> = self.keys.iter().map(|of| (of.kv_heads, of.head_dim)).collect();
        if kinds.len() > MAX_KINDS {
            return Err(DecodeError::Invalid("layers with too many kinds of heads"));
        }
        if !(self.scale.is_finite() && self.scale > 0.0) {
            return Err(DecodeError::Invalid("a score factor that is not a positive number"));
        }
        let layers = if self.keys.is_empty() { self.shape.layers as usize } else { self.keys.len() };
        if !self.windows.is_empty() && self.windows.len() != layers {
            return Err(DecodeError::Invalid("a list of windows that does not fit the layers"));
        }
        if self.max_rows == 0 || self.max_rows > 1 << 16 {
            return Err(DecodeError::Invalid("a row limit of 0 or over 65,536"));
        }
        Ok(())
    }
}

impl LaneMessage {
    /// Appends the encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Accept { query_key, pool_key, blocks, ring, device_key, first_layer } => {
                // Only a debtor with a part, which no earlier release is, gets the longer form.
                out.put_u8(if *first_layer > 0 { 14 } else { 1 });
                out.put_bytes(&query_key.0);
                out.put_bytes(&pool_key.0);
                out.put_u32(*blocks);
                out.put_u32(*ring);
                out.put_option(device_key, |out, key| out.put_bytes(&key.0));
                if *first_layer > 0 {
                    out.put_u32(*first_layer);
                }
            }
            Self::Redirect(addresses) => {
                out.put_u8(13);
                out.put_list(addresses, |out, address| out.put_bytes(address.as_bytes()));
            }
            Self::Refuse { reason } => {
                out.put_u8(2);
                out.put_bytes(clip(reason));
            }
            Self::Plan(plan) => put_plan(out, plan.step, plan.direct, &plan.entries),
            Self::Place(placements) => {
                out.put_u8(11);
                out.put_list(placements, |out, placement| placement.encode(out));
            }
            Self::Placed => out.put_u8(12),
            Self::StepRefused { step, reason } => {
                out.put_u8(4);
                out.put_u64(*step);
                out.put_bytes(clip(reason));
            }
            Self::Fetch(fetch) => {
                out.put_u8(5);
                out.put_u64(fetch.ticket);
                out.put_u32(fetch.loan.0);
                out.put_u32(fetch.epoch);
                out.put_u32(fetch.block);
                out.put_u8(fetch.slot);
            }
            Self::FetchRefused { ticket, reason } => {
                out.put_u8(6);
                out.put_u64(*ticket);
                out.put_bytes(clip(reason));
            }
            Self::Store(store) => {
                out.put_u8(7);
                out.put_u32(store.layer);
                out.put_u32(store.first);
                out.put_count(store.blocks.len());
                store.blocks.iter().for_each(|block| out.put_u32(*block));
            }
            Self::Stored(slots) => {
                out.put_u8(8);
                out.put_u32(*slots);
            }
            Self::Reached => out.put_u8(9),
            Self::ReachedForPrompts => out.put_u8(10),
        }
    }

    /// Decodes a message.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let mut r = Reader::new(bytes);
        let message = match r.u8()? {
            kind @ (1 | 14) => Self::Accept {
                query_key: get_key(&mut r)?,
                pool_key: get_key(&mut r)?,
                blocks: r.u32()?,
                ring: match r.u32()? {
                    slots if slots as usize > MAX_RING => {
                        return Err(DecodeError::Invalid("a ring out of all proportion"));
                    }
                    slots => slots,
                },
                device_key: r.option(get_key)?,
                first_layer: match (kind == 14).then(|| r.u32()).transpose()? {
                    Some(first) if first == 0 || first as usize > MAX_LAYERS => {
                        return Err(DecodeError::Invalid("a first layer that is out of range"));
                    }
                    first => first.unwrap_or(0),
                },
            },
            2 => Self::Refuse { reason: r.text("reason", MAX_REASON)? },
            3 => Self::Plan(StepPlan::decode_body(&mut r)?),
            4 => Self::StepRefused { step: r.u64()?, reason: r.text("reason", MAX_REASON)? },
            5 => Self::Fetch(Fetch {
                ticket: r.u64()?,
                loan: LoanId(r.u32()?),
                epoch: r.u32()?,
                block: r.u32()?,
                slot: r.u8()?,
            }),
            6 => Self::FetchRefused { ticket: r.u64()?, reason: r.text("reason", MAX_REASON)? },
            7 => Self::Store(Store {
                layer: r.u32()?,
                first: r.u32()?,
                blocks: r.list("rBlocks", MAX_RING, 4, Reader::u32)?,
            }),
            8 => Self::Stored(r.u32()?),
            9 => Self::Reached,
            10 => Self::ReachedForPrompts,
            11 => Self::Place(r.list("placements", MAX_PLACEMENTS, Placement::BYTES, Placement::decode)?),
            12 => Self::Placed,
            13 => Self::Redirect(r.list("addresses", MAX_ADDRESSES, 4, |r| r.text("address", MAX_ADDRESS))?),
            _ => return Err(DecodeError::Invalid("an unknown lane message")),
        };
        r.finish()?;
        Ok(message)
    }
}

/// Appends the encoding of a [`LaneMessage::Plan`] of these parts.
pub fn put_plan(out: &mut Vec<u8>, step: u64, direct: bool, entries: &[PlanEntry]) {
    out.put_u8(3);
    out.put_u64(step);
    out.put_u8(direct.into());
    out.put_list(entries, |out, entry| entry.encode(out));
}

impl Placement {
    pub const BYTES: usize = 12 + BlockName::BYTES;

    pub fn encode(&self, out: &mut Vec<u8>) {
        [self.loan.0, self.block, self.position].into_iter().for_each(|n| out.put_u32(n));
        out.put(&self.name.to_bytes());
    }

    pub fn decode(r: &mut Reader<'_>) -> Result<Self> {
        Ok(Self {
            loan: LoanId(r.u32()?),
            block: r.u32()?,
            position: r.u32()?,
            name: BlockName::from_bytes(r.array()?),
        })
    }
}

impl PlanEntry {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.rows);
        out.put_u32(self.position);
        out.put_list(&self.loans, |out, l| [l.loan.0, l.epoch, l.visible].into_iter().for_each(|n| out.put_u32(n)));
    }

    pub fn decode(r: &mut Reader<'_>) -> Result<Self> {
        let view = |r: &mut Reader<'_>| Ok(LoanView { loan: LoanId(r.u32()?), epoch: r.u32()?, visible: r.u32()? });
        Ok(Self { rows: r.u32()?, position: r.u32()?, loans: r.list("loans", MAX_ENTRY_LOANS, 12, view)? })
    }
}

impl StepPlan {
    fn decode_body(r: &mut Reader<'_>) -> Result<Self> {
        Ok(Self { step: r.u64()?, direct: r.bool()?, entries: r.list("entries", MAX_ENTRIES, 12, PlanEntry::decode)? })
    }

    /// Query rows of all entries.
    pub fn rows(&self) -> usize {
        self.entries.iter().map(|e| e.rows as usize).sum()
    }
}

fn get_key(r: &mut Reader<'_>) -> Result<RemoteKey> {
    r.bytes("remote key", MAX_KEY).map(|k| RemoteKey(k.to_vec()))
}

fn clip(reason: &str) -> &[u8] {
    let mut end = reason.len().min(MAX_REASON);
    while !reason.is_char_boundary(end) {
        end -= 1;
    }
    &reason.as_bytes()[..end]
}

/// What a notification on a lane says: a slot was filled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotNotify {
    /// Queries lie in the creditor's slot.
    Query(u8),
    /// Partials lie in the debtor's slot.
    Partial(u8),
    /// An rBlock lies in the debtor's landing slot.
    Landed(u8),
}

impl SlotNotify {
    /// As the 32 bits that travel with the write.
    pub fn encode(self) -> Notify {
        Notify(match self {
            Self::Query(slot) => 0x5100 | u32::from(slot),
            Self::Partial(slot) => 0x5200 | u32::from(slot),
            Self::Landed(slot) => 0x5300 | u32::from(slot),
        })
    }

    /// From those bits, if they are ours.
    pub fn decode(notify: Notify) -> Option<Self> {
        let slot = (notify.0 & 0xff) as u8;
        match notify.0 & !0xff {
            0x5100 => Some(Self::Query(slot)),
            0x5200 => Some(Self::Partial(slot)),
            0x5300 => Some(Self::Landed(slot)),
            _ => None,
        }
    }
}

/// The first bytes of a filled slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotHeader {
    /// The debtor's step.
    pub step: u64,
    /// Layer of the exchange.
    pub layer: u32,
    /// Query rows that follow.
    pub rows: u32,
    /// They do not follow: they lie where the devices that have [met](LaneMessage::Reached) look
    /// for them.
    pub near: bool,
    /// In a partial: when the creditor took the query up, its monotonic clock
    /// in nanoseconds.
    pub taken_ns: u64,
    /// In a partial: when it posted the answer, same clock.
    pub answered_ns: u64,
}

impl SlotHeader {
    /// Bytes it takes; what follows is aligned for any vector width.
    pub const BYTES: usize = 64;
    const MAGIC: u32 = 0x536b_7644;

    /// As bytes.
    pub fn encode(&self) -> [u8; Self::BYTES] {
        let mut out = [0; Self::BYTES];
        out[0..4].copy_from_slice(&Self::MAGIC.to_le_bytes());
        out[4..8].copy_from_slice(&self.layer.to_le_bytes());
        out[8..16].copy_from_slice(&self.step.to_le_bytes());
        out[16..20].copy_from_slice(&self.rows.to_le_bytes());
        out[20] = self.near.into();
        out[24..32].copy_from_slice(&self.taken_ns.to_le_bytes());
        out[32..40].copy_from_slice(&self.answered_ns.to_le_bytes());
        out
    }

    /// From bytes.
    pub fn decode(bytes: &[u8; Self::BYTES]) -> Result<Self> {
        let mut r = Reader::new(bytes);
        if r.u32()? != Self::MAGIC {
            return Err(DecodeError::Invalid("not a slot header"));
        }
        let (layer, step, rows) = (r.u32()?, r.u64()?, r.u32()?);
        let near = r.u32()? != 0;
        Ok(Self { step, layer, rows, near, taken_ns: r.u64()?, answered_ns: r.u64()? })
    }
}

#[cfg(test)]
mod tests;

//! A lane's fixed buffers for queries and partials, and the flag words that synchronize a device with the host thread
//! that drives the lane.
//!
//! A lane has [`SLOTS`] query slots on the creditor and as many partial slots on the debtor. In one exchange, the
//! debtor's device fills an outbox slot, which is written with a notification to the same slot of the creditor's inbox.
//! The creditor computes from its inbox into its outbox and writes the result to the debtor's inbox, which also frees
//! the slot. Layer l+1 cannot start before layer l's partials are merged, so a lane has one exchange in flight, or
//! one for each half of a split step, and two slots are enough.
//!
//! Transports write this memory and devices read it. A GPU pins the pages and accesses them at their host address.
#![allow(unsafe_code)]

use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use distkv_fabric::Memory;
use distkv_kv::exchange::{QueryDtype, SLOTS};

use super::gpudirect::GpuDirectBuffer;
use super::inbox::DeviceInbox;

/// Size of a message slot's header in bytes.
pub const HEADER: usize = 64;

/// The dimensions that determine the size of a mailbox's message slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Geometry {
    /// Query heads.
    pub heads: usize,
    /// The largest head dimension of any layer.
    pub head_dim: usize,
    /// Maximum query rows per exchange.
    pub max_rows: usize,
    /// Element type of queries and of the partial attention output `o`; the log-sum-exp (`lse`) is f32.
    pub dtype: QueryDtype,
}

impl Geometry {
    /// The geometry that fits the queries of all `layers`, which have the same number of heads.
    pub fn of(layers: &[super::LayerAttention], max_rows: usize, dtype: QueryDtype) -> Self {
        let most =
            |size: fn(&super::AttentionShape) -> usize| layers.iter().map(|it| size(&it.heads)).max().unwrap_or(0);
        Self { heads: most(|it| it.heads), head_dim: most(|it| it.head_dim), max_rows, dtype }
    }

    /// The row layout of a layer with this head dimension.
    pub const fn row_layout(&self, head_dim: usize) -> RowLayout {
        RowLayout { heads: self.heads, width: self.heads * head_dim, dtype: self.dtype }
    }

    /// Elements per row of queries, or of the attention output.
    pub const fn width(&self) -> usize {
        self.heads * self.head_dim
    }

    /// Size in bytes of `rows` rows of queries, or of the attention output.
    pub const fn rows_bytes(&self, rows: usize) -> usize {
        self.row_layout(self.head_dim).bytes(rows)
    }

    /// Message size for `rows` queries, including the header.
    pub const fn query_bytes(&self, rows: usize) -> usize {
        self.row_layout(self.head_dim).query_bytes(rows)
    }

    /// Message size for the partial results of `rows` queries: header, attention output, log-sum-exp.
    pub const fn partial_bytes(&self, rows: usize) -> usize {
        self.row_layout(self.head_dim).partial_bytes(rows)
    }

    /// Distance between message slots in bytes; the same for queries and partials.
    pub const fn stride(&self) -> usize {
        self.partial_bytes(self.max_rows).next_multiple_of(4096)
    }

    /// Byte offset of a message slot in its mailbox.
    pub const fn offset(&self, slot: u8) -> usize {
        slot as usize * self.stride()
    }
}

/// The row sizes of one layer's exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowLayout {
    /// Query heads.
    pub heads: usize,
    /// Elements per row of queries, or of the attention output.
    pub width: usize,
    /// Element type of queries and of the attention output.
    pub dtype: QueryDtype,
}

impl RowLayout {
    /// Size in bytes of `rows` rows of queries, or of the attention output.
    pub const fn bytes(&self, rows: usize) -> usize {
        rows * self.width * self.dtype.size()
    }

    /// Message size for `rows` queries, including the header.
    pub const fn query_bytes(&self, rows: usize) -> usize {
        HEADER + self.bytes(rows)
    }

    /// Message size for the partial results of `rows` queries: header, attention output, log-sum-exp.
    pub const fn partial_bytes(&self, rows: usize) -> usize {
        HEADER + self.bytes(rows) + rows * self.heads * 4
    }
}

/// An inbox or outbox: the message slots for one direction at one end of a debtor-creditor connection (lane).
pub struct Mailbox {
    memory: Arc<Memory>,
    geometry: Geometry,
}

impl Mailbox {
    /// Allocates [`SLOTS`] slots.
    pub fn new(geometry: Geometry) -> distkv_fabric::Result<Self> {
        Ok(Self { memory: Memory::new(SLOTS * geometry.stride())?, geometry })
    }

    /// The memory, for registration with a transport or device.
    pub fn memory(&self) -> &Arc<Memory> {
        &self.memory
    }

    pub fn geometry(&self) -> &Geometry {
        &self.geometry
    }

    /// Copies out a slot's header, so that the peer cannot change it during validation.
    ///
    /// # Panics
    ///
    /// If `slot` is out of range.
    pub fn header(&self, slot: u8) -> [u8; HEADER] {
        let mut raw = [0; HEADER];
        self.memory.read(self.at(slot, 0), &mut raw).expect("slots are within the mailbox");
        raw
    }

    pub fn set_header(&self, slot: u8, header: &[u8; HEADER]) {
        self.memory.write(self.at(slot, 0), header).expect("slots are within the mailbox");
    }

    /// Writes row number `row` of queries or attention output to a message slot. Every row is `bytes.len()` long.
    pub fn write_row(&self, slot: u8, row: usize, bytes: &[u8]) {
        let at = row * bytes.len();
        let start = self.at(slot, HEADER + at + bytes.len()) + HEADER + at;
        self.memory.write(start, bytes).expect("slots are within the mailbox");
    }

    /// The first `len` bytes of a slot's payload.
    ///
    /// The peer writes an inbox. The protocol forbids it to do so between its notification and our reply. A peer that
    /// writes anyway only corrupts values that it supplied and that only its own sequences use, and every bit pattern
    /// is a valid float.
    pub fn body(&self, slot: u8, len: usize) -> &[u8] {
        let at = self.at(slot, HEADER + len) + HEADER;
        // SAFETY: `Self::at` checked the range; the doc comment explains why concurrent writes are harmless.
        unsafe { std::slice::from_raw_parts(self.memory.as_ptr().add(at), len) }
    }

    /// Like [`body`](Self::body), for filling an outbox. Outbox memory is never exported, and the transport reads it
    /// only between posting a write and its delivery.
    pub fn body_mut(&mut self, slot: u8, len: usize) -> &mut [u8] {
        let at = self.at(slot, HEADER + len) + HEADER;
        // SAFETY: in range, as `at` checks; `&mut self` gives exclusive access.
        unsafe { std::slice::from_raw_parts_mut(self.memory.as_ptr().add(at), len) }
    }

    /// Returns a slot's offset, after checking that the slot exists and holds `len` bytes.
    fn at(&self, slot: u8, len: usize) -> usize {
        assert!((slot as usize) < SLOTS && len <= self.geometry.stride(), "slot {slot} does not hold {len} bytes");
        self.geometry.offset(slot)
    }
}

/// The debtor's end of a lane: the memory that its device accesses.
#[derive(Clone)]
pub struct LanePort {
    /// Holds outgoing queries.
    pub outbox: Arc<Mailbox>,
    /// Receives partials.
    pub inbox: Arc<Mailbox>,
    pub words: Arc<LaneWords>,
    /// With GPUDirect RDMA, this GPU buffer holds the message payloads instead of `outbox` and `inbox`.
    pub gpudirect: Option<Arc<GpuDirectBuffer>>,
}

/// A lane's synchronization words, in host memory that the device can access. An asynchronous device increments
/// [`sent`](Self::sent) when a layer's queries are in the outbox, and waits at that layer's gate before it merges the
/// partials.
///
/// A *gate* is a 32-bit word that a GPU stream or kernel waits on: 0 is closed, anything else is open.
pub struct LaneWords {
    memory: Arc<Memory>,
    layers: usize,
    /// The device-resident inbox offered to the peer.
    device: OnceLock<Arc<dyn DeviceInbox>>,
}

impl LaneWords {
    /// Byte offsets of the flags. Flags written by different parties are in different cache lines.
    const SENT: usize = 0;
    const PASSED: usize = 128;
    const GATES: usize = 192;
    /// Set by the peer when it accepts the device inbox.
    const ACCEPTED: usize = 64;
    /// The token that the peer claims to have written to the device inbox, or 0.
    const CLAIM: usize = Self::ACCEPTED + 4;
    /// 0 until the owner has checked that claim, and then [`Self::ARRIVED`] or [`Self::LOST`].
    const PROOF: usize = Self::SENT + 4;
    const ARRIVED: u32 = 1;
    const LOST: u32 = 2;
    /// A length byte (0: no offer), followed by the key of the device inbox.
    const OFFER: usize = Self::PASSED + 4;

    /// Allocates the flags, with all counters at zero and all per-layer gates closed.
    pub fn new(layers: usize) -> distkv_fabric::Result<Self> {
        let memory = Memory::new(Self::timestamps_at(layers) + layers * 2 * size_of::<u32>())?;
        Ok(Self { memory, layers, device: OnceLock::new() })
    }

    /// The memory, for registration with a device or transport.
    pub fn memory(&self) -> &Arc<Memory> {
        &self.memory
    }

    /// Number of model layers; each has one gate (ready flag).
    pub fn layers(&self) -> usize {
        self.layers
    }

    /// True if `memory`, which a peer claims holds its `LaneWords`, is large enough for the flags of `layers` layers.
    pub fn has_gates_for(memory: &Memory, layers: usize) -> bool {
        memory.len() >= Self::GATES + layers * 4
    }

    /// Offers a device inbox, whose file descriptor the peer can obtain with `key`. Returns false if the key is too
    /// long or an inbox was already offered.
    pub fn offer(&self, inbox: Arc<dyn DeviceInbox>, key: &[u8]) -> bool {
        let fits = Self::OFFER + 1 + key.len() <= Self::GATES && self.device.set(inbox).is_ok();
        if fits {
            let encoded = [&[key.len() as u8], key].concat();
            self.memory.write(Self::OFFER, &encoded).expect("the offer ends before the gates");
        }
        fits
    }

    /// Reads the key of the device inbox that a peer offers. The value is untrusted.
    pub fn offered(peer_words: &Memory) -> Option<Vec<u8>> {
        let mut encoded = [0; Self::GATES - Self::OFFER];
        peer_words.read(Self::OFFER, &mut encoded).ok()?;
        encoded[1..].get(..encoded[0] as usize).filter(|key| !key.is_empty()).map(<[u8]>::to_vec)
    }

    /// Tells a peer which token has been written to its device inbox.
    pub fn claim(peer_words: &Memory, token: NonZeroU32) {
        peer_words.write(Self::CLAIM, &token.get().to_ne_bytes()).expect("memory has at least a page");
    }

    /// Answers the peer's [`claim`](Self::claim), if it has made one. Returns what [`proof`](Self::proof) gives the peer.
    pub fn check_claim(&self) -> Option<bool> {
        let [claim, proof] = [Self::CLAIM, Self::PROOF].map(|at| self.word(at).load(Ordering::Acquire));
        if let (Some(inbox), 1.., 0) = (self.device.get(), claim, proof) {
            let has_arrived = inbox.take_token().is_ok_and(|token| token == claim);
            self.word(Self::PROOF).store(if has_arrived { Self::ARRIVED } else { Self::LOST }, Ordering::Release);
        }
        Self::proof(&self.memory)
    }

    /// Whether the claimed token has arrived in a peer's device inbox; `None` until the peer has checked.
    pub fn proof(peer_words: &Memory) -> Option<bool> {
        let mut word = [0; 4];
        peer_words.read(Self::PROOF, &mut word).expect("memory has at least a page");
        Some(u32::from_ne_bytes(word)).filter(|word| *word != 0).map(|word| word == Self::ARRIVED)
    }

    /// Marks a peer's offer as accepted: our device writes to its device inbox from now on.
    pub fn accept_offer(peer_words: &Memory) {
        peer_words.write(Self::ACCEPTED, &1u32.to_ne_bytes()).expect("memory has at least a page");
    }

    /// The inbox in local GPU memory, if the peer has accepted it. Its gates (ready flags) then replace the host's.
    pub fn device_inbox(&self) -> Option<&Arc<dyn DeviceInbox>> {
        self.device.get().filter(|_| self.word(Self::ACCEPTED).load(Ordering::Acquire) != 0)
    }

    /// Number of times that a layer's queries were written to the outbox, modulo 2³².
    pub fn sent(&self) -> u32 {
        self.word(Self::SENT).load(Ordering::Acquire)
    }

    /// Increments [`sent`](Self::sent) on behalf of a device that runs on the host.
    pub fn increment_sent(&self) {
        self.word(Self::SENT).fetch_add(1, Ordering::Release);
    }

    /// Resets [`is_passed`](Self::is_passed) before a step in which the GPUs exchange partials without the hosts.
    pub fn begin_direct(&self) {
        self.word(Self::PASSED).store(0, Ordering::Release);
    }

    /// True once the GPU has received the last layer's partials, in a step whose exchanges bypass the hosts.
    pub fn is_passed(&self) -> bool {
        self.word(Self::PASSED).load(Ordering::Acquire) != 0
    }

    /// Opens a layer's gate (ready flag) because the layer's partials have arrived. The device closes it again.
    pub fn open(&self, layer: usize) {
        assert!(layer < self.layers, "gate {layer} is out of range for {} layers", self.layers);
        self.word(Self::GATES + layer * 4).store(1, Ordering::Release);
    }

    /// Closes a gate at which the host waits. Returns true if the device had opened it.
    pub fn pass(&self, layer: usize) -> bool {
        assert!(layer < self.layers, "gate {layer} is out of range for {} layers", self.layers);
        let gate = self.word(Self::gate_at(layer));
        let is_open = gate.load(Ordering::Acquire) != 0;
        if is_open {
            gate.store(0, Ordering::Release);
        }
        is_open
    }

    /// Sets every layer's ready flag, so that the device stops waiting for a lost or closed lane's partials.
    pub fn open_all_gates(&self) {
        (0..self.layers).for_each(|layer| self.open(layer));
        if let Some(inbox) = self.device.get() {
            inbox.open_gates();
        }
    }

    /// Offset of the [`sent`](Self::sent) counter.
    pub const fn sent_at() -> usize {
        Self::SENT
    }

    /// Offset of the [`is_passed`](Self::is_passed) flag.
    pub const fn passed_at() -> usize {
        Self::PASSED
    }

    /// Offset of the timestamps, which follow the ready flags: two per layer, in device nanoseconds modulo 2³².
    const fn timestamps_at(layers: usize) -> usize {
        (Self::GATES + layers * size_of::<u32>()).next_multiple_of(64)
    }

    /// Offset of the time at which a layer's queries were sent.
    pub const fn send_time_at(&self, layer: usize) -> usize {
        Self::timestamps_at(self.layers) + layer * 2 * size_of::<u32>()
    }

    /// Offset of the time at which the merge of a layer's partials began.
    pub const fn merge_time_at(&self, layer: usize) -> usize {
        self.send_time_at(layer) + size_of::<u32>()
    }

    /// Nanoseconds from sending a layer's queries to merging its partials; `None` if the latest exchange does not have
    /// both timestamps yet.
    pub fn exchange_ns(&self, layer: usize) -> Option<u64> {
        let [sent_time, merged] =
            [self.send_time_at(layer), self.merge_time_at(layer)].map(|at| self.word(at).load(Ordering::Acquire));
        let elapsed = merged.wrapping_sub(sent_time);
        (sent_time != 0 && elapsed < 1 << 31).then_some(elapsed.into())
    }

    /// Byte offset of a layer's gate (ready flag).
    pub const fn gate_at(layer: usize) -> usize {
        Self::GATES + layer * 4
    }

    fn word(&self, at: usize) -> &AtomicU32 {
        // SAFETY: in bounds, because `new` allocated all words, and aligned, because the memory is page-aligned. All
        // parties access the word atomically.
        unsafe { AtomicU32::from_ptr(self.memory.as_ptr().add(at).cast()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_disjoint_and_bounds_checked() {
        let geometry = Geometry { heads: 3, head_dim: 8, max_rows: 5, dtype: QueryDtype::Bf16 };
        assert_eq!(geometry.partial_bytes(5), 64 + 5 * 24 * 2 + 5 * 3 * 4);
        let mut mailbox = Mailbox::new(geometry).unwrap();
        let len = geometry.partial_bytes(5) - HEADER;
        mailbox.body_mut(0, len).fill(1);
        mailbox.body_mut(1, len).fill(2);
        mailbox.set_header(1, &[3; HEADER]);
        mailbox.write_row(1, 4, &[7; 48]);
        assert!(mailbox.body(0, len).iter().all(|&b| b == 1));
        assert_eq!(mailbox.header(0), [0; HEADER]);
        let second = mailbox.body(1, len);
        assert!(second[..4 * 48].iter().chain(&second[5 * 48..]).all(|&b| b == 2));
        assert!(second[4 * 48..5 * 48].iter().all(|&b| b == 7));
        let outside = std::panic::AssertUnwindSafe(|| mailbox.body(2, 1).len());
        assert!(std::panic::catch_unwind(outside).is_err());
    }

    /// A fake inbox with the number of calls to `open_gates`, and its token.
    #[derive(Default)]
    struct Inbox(AtomicU32, AtomicU32);

    impl DeviceInbox for Inbox {
        fn address(&self) -> u64 {
            4096
        }

        fn file(&self) -> Option<std::os::fd::BorrowedFd<'_>> {
            None
        }

        fn open_gates(&self) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }

        fn write_token(&self, token: u32) -> crate::device::Result<()> {
            self.1.store(token, Ordering::Relaxed);
            Ok(())
        }

        fn take_token(&self) -> crate::device::Result<u32> {
            Ok(self.1.swap(0, Ordering::Relaxed))
        }
    }

    #[test]
    fn the_owner_confirms_only_a_token_that_has_arrived() {
        for (written, has_arrived) in [(77, true), (0, false), (78, false)] {
            let words = LaneWords::new(2).unwrap();
            let inbox = Arc::new(Inbox::default());
            assert!(words.offer(inbox.clone(), b"key"));
            inbox.write_token(written).unwrap();
            assert_eq!((words.check_claim(), LaneWords::proof(words.memory())), (None, None));
            LaneWords::claim(words.memory(), NonZeroU32::new(77).unwrap());
            assert_eq!([words.check_claim(), words.check_claim()], [Some(has_arrived); 2]);
            assert_eq!(LaneWords::proof(words.memory()), Some(has_arrived));
        }
    }

    #[test]
    fn peer_reads_and_accepts_a_device_inbox_offer() {
        let words = LaneWords::new(1000).unwrap();
        let inbox = Arc::new(Inbox::default());
        let peer_words = words.memory();
        assert_eq!(LaneWords::offered(peer_words), None);
        LaneWords::accept_offer(peer_words);
        assert!(words.device_inbox().is_none(), "no inbox was offered");
        let key: Vec<u8> = (1..=59).collect();
        assert!(!words.offer(inbox.clone(), &[1; 60]));
        let words = LaneWords::new(1000).unwrap();
        let peer_words = words.memory();
        assert!(words.offer(inbox.clone(), &key));
        assert_eq!((LaneWords::offered(peer_words), words.sent(), words.is_passed()), (Some(key), 0, false));
        assert!(words.device_inbox().is_none(), "the peer has not accepted the offer yet");
        LaneWords::accept_offer(peer_words);
        assert!(words.device_inbox().is_some());
        words.open_all_gates();
        assert_eq!(inbox.0.load(Ordering::Relaxed), 1);
        // A malformed offer is ignored.
        peer_words.write(LaneWords::OFFER, &[255; 60]).unwrap();
        assert_eq!(LaneWords::offered(peer_words), None);
    }

    #[test]
    fn a_lost_lane_opens_every_gate() {
        let words = LaneWords::new(3).unwrap();
        let gates = |words: &LaneWords| [0, 1, 2].map(|l| words.word(LaneWords::gate_at(l)).load(Ordering::Relaxed));
        words.increment_sent();
        words.open(1);
        assert_eq!((words.sent(), gates(&words)), (1, [0, 1, 0]));
        words.open_all_gates();
        assert_eq!((words.sent(), gates(&words)), (1, [1, 1, 1]));
        assert_eq!(words.exchange_ns(2), None);
        for (at, time) in [(words.send_time_at(2), 500u32), (words.merge_time_at(2), 730)] {
            words.memory().write(at, &time.to_ne_bytes()).unwrap();
        }
        assert_eq!((words.exchange_ns(1), words.exchange_ns(2)), (None, Some(230)));
        words.memory().write(words.send_time_at(2), &900u32.to_ne_bytes()).unwrap();
        assert_eq!(words.exchange_ns(2), None, "the next step has only its send time");
        assert_eq!(gates(&words), [1, 1, 1]);
    }
}

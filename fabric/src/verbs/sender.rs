//! The sending half of a connection. Messages and writes are posted while there are receive credits, staging slots and
//! send queue entries; the rest are queued in order.

use std::collections::VecDeque;
use std::sync::Arc;

use super::credit::Owed;
use super::device::{Mr, MrAccess, Pd};
use super::objects::CHAIN;
use super::queue::{Batch, Failed, Holds, SendQueue};
use super::receives::BUFFER;
use super::request::{LocalData, Work};
use super::staging::RemoteStaging;
use super::wire::{MAX_IMMEDIATE_NOTIFY, SendImmediate, StagedWrite, Target, WriteImmediate};
use crate::key::{self, Issuer, Key, Token};
use crate::{Error, Memory, Notify, PeerId, QUEUE_LIMIT, Result, Violation, Write};

/// Slots of the send ring, the registered buffer that holds non-inline SEND payloads while they are in flight.
const RING: usize = 32;

/// Send queue entries reserved for credit returns and memory window binds.
const RESERVED_REQUESTS: usize = 8;

/// Maximum bytes per RDMA WRITE. Longer writes are split, so that other connections get a share of the link.
const MAX_WRITE: u64 = 1 << 20;

/// Bytes that a queued message or write counts toward [`QUEUE_LIMIT`] in addition to its payload.
pub const POST_COST: usize = 64;

/// A write that has passed the sender's range checks.
#[derive(Clone, Copy)]
pub struct Outgoing {
    pub offset: u64,
    pub len: u64,
    pub region: u32,
    pub token: Token,
    /// The size in bytes of the peer's region, as encoded in the remote key.
    pub region_size: u64,
    pub remote_offset: u64,
    pub notify: Option<Notify>,
}

impl Outgoing {
    /// Checks the write's key and its range in the peer's region.
    pub fn of(write: &Write<'_>) -> Result<Self> {
        let key = Key::decode(&write.remote.0, Issuer::Verbs)?;
        key.check(write.remote_offset, write.len)?;
        let Write { local_offset: offset, len, remote_offset, notify, .. } = *write;
        Ok(Self { offset, len, region: key.region, token: key.token, region_size: key.size, remote_offset, notify })
    }
}

enum Post {
    Message { payload: Vec<u8>, sent: usize },
    Write { source: Arc<Mr>, write: Outgoing, sent: u64 },
}

/// The result of trying to post a message or write.
enum Progress<N> {
    Done,
    /// Blocked by flow control or a full send queue; resume at this byte offset.
    At(N),
}

/// A region of the peer for which access was requested. `target` is set once access is granted.
struct RemoteRegion {
    /// The region's encoded remote key, as the peer exported it.
    key: [u8; key::LEN],
    region: u32,
    token: Token,
    target: Option<Destination>,
}

#[derive(Clone, Copy)]
enum Destination {
    Region { address: u64, rkey: u32, size: u64 },
    Staging,
}

/// The sending half of a connection.
pub struct Sender {
    pub queue: SendQueue,
    ring: Arc<Memory>,
    ring_mr: Mr,
    ring_next: usize,
    ring_used: usize,
    /// The number of the peer's receive buffers that this side may still consume.
    credits: u32,
    /// The peer's total grant of receive credits.
    max_credits: u32,
    /// Maximum payload per SEND in bytes.
    buffer: usize,
    /// Flow control credits to return to the peer.
    pub owed: Owed,
    max_write: u64,
    remote_regions: Vec<RemoteRegion>,
    staging: Option<RemoteStaging>,
    outbox: VecDeque<Post>,
    /// Bytes queued in `outbox`, counted toward [`QUEUE_LIMIT`].
    bytes: usize,
    queued_writes: usize,
    writes_in_flight: usize,
    /// Total SENDs and WRITEs WITH IMMEDIATE posted; each consumes a receive buffer at the peer.
    pub posts: u64,
    /// The peer's regions for which write access must still be requested with an `Open` control message.
    pub open_requests: Vec<(u32, Token)>,
    /// Local regions whose memory window binds have completed.
    pub bound: Vec<u32>,
}

impl Sender {
    /// The sender posts nothing until [`grant`](Self::grant) has given it receive credits.
    pub fn new(queue: SendQueue, pd: &Arc<Pd>, max_message: u64) -> Result<Self> {
        let ring = Memory::new(RING * BUFFER)?;
        let ring_mr = Mr::register(pd, &ring, MrAccess::Local)?;
        Ok(Self {
            queue,
            ring,
            ring_mr,
            ring_next: 0,
            ring_used: 0,
            credits: 0,
            max_credits: 0,
            buffer: 0,
            owed: Owed::default(),
            max_write: MAX_WRITE.min(max_message.max(4096)),
            remote_regions: Vec::new(),
            staging: None,
            outbox: VecDeque::new(),
            bytes: 0,
            queued_writes: 0,
            writes_in_flight: 0,
            posts: 0,
            open_requests: Vec::new(),
            bound: Vec::new(),
        })
    }

    /// Records the peer's initial credits and receive buffer size.
    pub fn grant(&mut self, credits: u16, buffer: u32) {
        self.credits = u32::from(credits);
        self.max_credits = self.credits;
        self.buffer = (buffer as usize).min(BUFFER);
    }

    /// Adds receive credits and staging slots that the peer has returned.
    #[inline]
    pub fn add_credits(&mut self, receives: u16, slots: u16) -> std::result::Result<(), Violation> {
        self.credits += u32::from(receives);
        if self.credits > self.max_credits {
            return Err(Violation("more receive credits were returned than were spent"));
        }
        match &mut self.staging {
            Some(staging) => staging.release(slots),
            None if slots == 0 => Ok(()),
            None => Err(Violation("staging slots were returned, but there is no staging buffer")),
        }
    }

    /// Handles the peer's `Opened` reply, which grants write access to one of its regions.
    pub fn opened(&mut self, region: u32, target: Target) -> std::result::Result<(), Violation> {
        let destination = match target {
            Target::Region { address, rkey, size } => Destination::Region { address, rkey, size },
            Target::Staging { address, rkey, slot, slots } => {
                self.staging.get_or_insert_with(|| RemoteStaging::new(address, rkey, slot, slots));
                Destination::Staging
            }
        };
        // A reply belongs to the oldest outstanding request for its region.
        let requested = self.remote_regions.iter_mut().find(|o| o.region == region && o.target.is_none());
        requested.ok_or(Violation("region access was granted without a request"))?.target = Some(destination);
        Ok(())
    }

    /// The number of writes whose source bytes are still in use.
    pub fn pending(&self) -> usize {
        self.queued_writes + self.writes_in_flight
    }

    /// Returns true if messages or writes are queued and not posted yet.
    #[inline]
    pub fn has_output(&self) -> bool {
        !self.outbox.is_empty()
    }

    /// Drops the queued messages and writes after a local disconnect.
    pub fn drop_queued(&mut self) {
        self.outbox.clear();
        self.bytes = 0;
        self.queued_writes = 0;
    }

    /// Polls the send completion queue and releases the resources of completed work requests.
    pub fn reap(&mut self) -> Result<std::result::Result<(), Failed>> {
        let in_flight = &mut self.writes_in_flight;
        let used = &mut self.ring_used;
        let bound = &mut self.bound;
        self.queue.reap(|holds| {
            *in_flight -= usize::from(holds.write);
            *used -= usize::from(holds.slot);
            bound.extend(holds.window);
        })
    }

    /// Fails with [`Error::Full`] if the outbox cannot take `cost` more bytes, even after a flush.
    fn reserve(&mut self, peer: PeerId, cost: usize) -> Result<()> {
        if self.outbox.is_empty() || self.bytes + cost <= QUEUE_LIMIT {
            return Ok(());
        }
        self.flush()?;
        match self.bytes {
            queued if !self.outbox.is_empty() && queued + cost > QUEUE_LIMIT => Err(Error::Full { peer, queued }),
            _ => Ok(()),
        }
    }

    /// Posts a message and queues any part that cannot be posted yet.
    pub fn send(&mut self, peer: PeerId, payload: &[u8]) -> Result<()> {
        let mut from = 0;
        if self.outbox.is_empty() {
            match self.post_message(payload, 0)? {
                Progress::Done => return Ok(()),
                Progress::At(sent) => from = sent,
            }
        }
        self.reserve(peer, POST_COST + payload.len() - from)?;
        self.bytes += POST_COST + payload.len() - from;
        self.outbox.push_back(Post::Message { payload: payload[from..].to_vec(), sent: 0 });
        Ok(())
    }

    /// Fast path: posts a write as one work request if the peer's region is directly writable and nothing blocks the
    /// write. Returns false, having posted nothing, if the caller must use [`write`](Self::write).
    #[inline]
    pub fn try_write_fast(&mut self, mr: &Mr, write: &Write<'_>) -> Result<bool> {
        let Ok(key) = <&[u8; key::LEN]>::try_from(&write.remote.0[..]) else { return Ok(false) };
        let Some(remote) = self.remote_regions.iter().find(|o| o.key == *key) else { return Ok(false) };
        let Some(Destination::Region { address, rkey, size }) = remote.target else { return Ok(false) };
        let len = write.len;
        let credits = u32::from(write.notify.is_some());
        let fits = write.remote_offset.checked_add(len).is_some_and(|end| end <= size) && len <= self.max_write;
        let has_effect = len > 0 || credits > 0;
        if !fits || !has_effect || !self.outbox.is_empty() || self.credits < credits || self.free_requests() == 0 {
            return Ok(false);
        }
        let immediate = match write.notify {
            Some(Notify(notify)) if notify <= MAX_IMMEDIATE_NOTIFY => Some(self.write_immediate(notify)),
            Some(_) => return Ok(false),
            None => None,
        };
        self.credits -= credits;
        self.posts += u64::from(credits);
        let offset = write.local_offset;
        let len32 = len as u32;
        let inline = self.can_inline(mr, len);
        self.writes_in_flight += usize::from(!inline);
        let work = Work::Write { address: address + write.remote_offset, rkey, immediate };
        let holds = Holds { write: !inline, ..Holds::default() };
        let source = match len {
            0 => LocalData::Nothing,
            _ if inline => LocalData::InlineFrom { mr, offset, len: len32 },
            _ => LocalData::Registered { mr, offset, len: len32 },
        };
        self.queue.post_one(work, source, holds)?;
        Ok(true)
    }

    /// Posts a write and queues any part that cannot be posted yet.
    pub fn write(&mut self, peer: PeerId, source: &Arc<Mr>, write: Outgoing) -> Result<()> {
        let mut sent = 0;
        if self.outbox.is_empty() {
            match self.post_write(source, &write, 0)? {
                Progress::Done => return Ok(()),
                Progress::At(at) => sent = at,
            }
        }
        self.reserve(peer, POST_COST)?;
        self.bytes += POST_COST;
        self.queued_writes += 1;
        self.outbox.push_back(Post::Write { source: Arc::clone(source), write, sent });
        Ok(())
    }

    /// Posts from the outbox until it is empty or blocked.
    pub fn flush(&mut self) -> Result<()> {
        while let Some(post) = self.outbox.pop_front() {
            match post {
                Post::Message { payload, sent } => match self.post_message(&payload, sent)? {
                    Progress::Done => self.bytes -= POST_COST + payload.len(),
                    Progress::At(sent) => {
                        self.outbox.push_front(Post::Message { payload, sent });
                        return Ok(());
                    }
                },
                Post::Write { source, write, sent } => match self.post_write(&source, &write, sent)? {
                    Progress::Done => {
                        self.bytes -= POST_COST;
                        self.queued_writes -= 1;
                    }
                    Progress::At(sent) => {
                        self.outbox.push_front(Post::Write { source, write, sent });
                        return Ok(());
                    }
                },
            }
        }
        Ok(())
    }

    /// The number of work requests that may be posted now. Reaps completions only when the send queue or send ring runs
    /// low; a failure found here is reported by the next [`reap`](Self::reap).
    #[inline(always)]
    fn free_requests(&mut self) -> usize {
        if self.queue.free_entries() < RESERVED_REQUESTS + CHAIN || self.ring_used == RING {
            let _ = self.reap();
        }
        self.queue.free_entries().saturating_sub(RESERVED_REQUESTS)
    }

    /// Returns true if there is something to post or report, or the caller is waiting for a write to complete.
    #[inline]
    pub fn needs_attention(&self) -> bool {
        let waits = self.writes_in_flight > 0 || !self.open_requests.is_empty() || !self.bound.is_empty();
        waits || self.has_output() || self.owed.is_due() || self.queue.has_failed()
    }

    fn post_message(&mut self, payload: &[u8], mut at: usize) -> Result<Progress<usize>> {
        let short = payload.len() <= self.queue.inline().min(self.buffer);
        if at == 0 && short && self.credits > 0 && self.free_requests() > 0 {
            self.credits -= 1;
            self.posts += 1;
            let work =
                Work::Send { immediate: SendImmediate::Fragment { rest: 0, receives: self.owed.piggyback() }.encode() };
            self.queue.post_one(work, LocalData::Inline(payload), Holds::default())?;
            return Ok(Progress::Done);
        }
        let mut is_last = false;
        while !is_last {
            let mut batch = Batch::new();
            let limit = self.free_requests().min(CHAIN).min(self.credits as usize);
            while batch.len() < limit && !is_last {
                let fragment = &payload[at..][..(payload.len() - at).min(self.buffer)];
                let rest = (payload.len() - at - fragment.len()) as u32;
                let is_inline = fragment.len() <= self.queue.inline();
                if !is_inline && self.ring_used == RING {
                    break;
                }
                let work = Work::Send {
                    immediate: SendImmediate::Fragment { rest, receives: self.owed.piggyback() }.encode(),
                };
                if is_inline {
                    batch.push(work, LocalData::Inline(fragment), Holds::default());
                } else {
                    let offset = self.ring_next * BUFFER;
                    self.ring.write(offset, fragment)?;
                    self.ring_next = (self.ring_next + 1) % RING;
                    self.ring_used += 1;
                    let source =
                        LocalData::Registered { mr: &self.ring_mr, offset: offset as u64, len: fragment.len() as u32 };
                    batch.push(work, source, Holds { slot: true, ..Holds::default() });
                }
                at += fragment.len();
                is_last = rest == 0;
            }
            if batch.len() == 0 {
                return Ok(Progress::At(at));
            }
            self.credits -= batch.len() as u32;
            self.posts += batch.len() as u64;
            self.queue.post(&mut batch)?;
        }
        Ok(Progress::Done)
    }

    fn post_write(&mut self, source: &Mr, write: &Outgoing, at: u64) -> Result<Progress<u64>> {
        if write.len == 0 && write.notify.is_none() {
            return Ok(Progress::Done);
        }
        let known = self.remote_regions.iter().find(|o| o.region == write.region && o.token == write.token);
        let Some(remote) = known else {
            let key = Key { region: write.region, size: write.region_size, token: write.token }.bytes(Issuer::Verbs);
            self.remote_regions.push(RemoteRegion { key, region: write.region, token: write.token, target: None });
            self.open_requests.push((write.region, write.token));
            return Ok(Progress::At(at));
        };
        match remote.target {
            None => Ok(Progress::At(at)),
            Some(Destination::Region { address, rkey, size }) => {
                if write.remote_offset.checked_add(write.len).is_none_or(|end| end > size) {
                    return Err(Error::Protocol("region is smaller than the size in its key".into()));
                }
                self.write_direct(source, write, at, (address + write.remote_offset, rkey))
            }
            Some(Destination::Staging) => self.write_staged(source, write, at),
        }
    }

    /// Writes directly into the peer's region.
    fn write_direct(
        &mut self,
        mr: &Mr,
        write: &Outgoing,
        mut at: u64,
        (address, rkey): (u64, u32),
    ) -> Result<Progress<u64>> {
        let separate_notify = write.notify.filter(|notify| notify.0 > MAX_IMMEDIATE_NOTIFY);
        loop {
            if at == write.len
                && let Some(Notify(notify)) = separate_notify
            {
                return Ok(if self.notify(notify)? { Progress::Done } else { Progress::At(at) });
            }
            let mut batch = Batch::new();
            let limit = self.free_requests().min(CHAIN);
            let mut is_last = false;
            let mut starved = limit == 0;
            while batch.len() < limit && !is_last {
                let len = (write.len - at).min(self.max_write);
                is_last = at + len == write.len;
                if is_last && write.notify.is_some() && separate_notify.is_none() && self.credits == 0 {
                    is_last = false;
                    starved = true;
                    break;
                }
                let (immediate, source, holds) = self.write_fragment(mr, write, at, len);
                batch.push(Work::Write { address: address + at, rkey, immediate }, source, holds);
                at += len;
            }
            if batch.len() > 0 {
                self.queue.post(&mut batch)?;
            }
            if is_last && separate_notify.is_none() {
                return Ok(Progress::Done);
            }
            if starved {
                return Ok(Progress::At(at));
            }
        }
    }

    /// Returns true if the bytes can be sent inline: they are few enough and in host memory.
    #[inline]
    fn can_inline(&self, mr: &Mr, len: u64) -> bool {
        len <= self.queue.inline() as u64 && !mr.is_on_gpu()
    }

    /// Builds the immediate data, source and held resources for one fragment of a write. The last fragment spends a
    /// receive credit if it carries the write's notification.
    fn write_fragment<'a>(
        &mut self,
        mr: &'a Mr,
        write: &Outgoing,
        at: u64,
        len: u64,
    ) -> (Option<u32>, LocalData<'a>, Holds) {
        let is_last = at + len == write.len;
        let immediate = match write.notify {
            Some(Notify(notify)) if is_last && notify <= MAX_IMMEDIATE_NOTIFY => {
                self.credits -= 1;
                self.posts += 1;
                Some(self.write_immediate(notify))
            }
            _ => None,
        };
        let offset = write.offset + at;
        let len32 = len as u32;
        let inline = self.can_inline(mr, len);
        let source = match len {
            0 => LocalData::Nothing,
            _ if inline => LocalData::InlineFrom { mr, offset, len: len32 },
            _ => LocalData::Registered { mr, offset, len: len32 },
        };
        let holds = Holds { write: is_last && !(inline && at == 0), ..Holds::default() };
        self.writes_in_flight += usize::from(holds.write);
        (immediate, source, holds)
    }

    /// Copies `bytes` into the next slot of the send ring, which must be free, and returns its offset. Returns `None`
    /// if they can be sent inline.
    fn copy_to_ring(&mut self, bytes: &[u8]) -> Result<Option<u64>> {
        if bytes.len() <= self.queue.inline() {
            return Ok(None);
        }
        let offset = self.ring_next * BUFFER;
        self.ring.write(offset, bytes)?;
        self.ring_next = (self.ring_next + 1) % RING;
        self.ring_used += 1;
        Ok(Some(offset as u64))
    }

    /// Encodes the immediate data of an RDMA WRITE: its notification value and piggybacked receive credits.
    #[inline]
    fn write_immediate(&mut self, notify: u32) -> u32 {
        WriteImmediate { notify, receives: self.owed.piggyback() }.encode()
    }

    /// Sends a write's notification as a separate SEND. Returns false if credits or send queue space are lacking.
    fn notify(&mut self, notify: u32) -> Result<bool> {
        if self.free_requests() == 0 || self.credits == 0 || self.ring_used == RING {
            return Ok(false);
        }
        let bytes = notify.to_le_bytes();
        let at = self.copy_to_ring(&bytes)?;
        let (source, holds) = send_source(&self.ring_mr, &bytes, at);
        let work = Work::Send { immediate: SendImmediate::Notified { receives: self.owed.piggyback() }.encode() };
        self.credits -= 1;
        self.posts += 1;
        self.queue.post_one(work, source, holds)?;
        Ok(true)
    }

    /// Writes through the peer's staging buffer: per buffer slot, one RDMA WRITE with the data and one SEND to announce
    /// it.
    fn write_staged(&mut self, mr: &Mr, write: &Outgoing, mut at: u64) -> Result<Progress<u64>> {
        loop {
            if self.free_requests() < 2 || self.credits == 0 || self.ring_used == RING {
                return Ok(Progress::At(at));
            }
            let Some(staging) = &mut self.staging else { return Ok(Progress::At(at)) };
            let Some(address) = staging.take() else { return Ok(Progress::At(at)) };
            let rkey = staging.rkey;
            let slot = staging.slot;
            let len = (write.len - at).min(u64::from(slot)) as u32;
            let is_last = at + u64::from(len) == write.len;
            let notify = if is_last { write.notify.map(|n| n.0) } else { None };
            let descriptor =
                StagedWrite { region: write.region, offset: write.remote_offset + at, len, notify }.encode();
            let at_slot = self.copy_to_ring(&descriptor)?;
            let mut batch = Batch::new();
            if len > 0 {
                let source = LocalData::Registered { mr, offset: write.offset + at, len };
                let work = Work::Write { address, rkey, immediate: None };
                batch.push(work, source, Holds { write: is_last, ..Holds::default() });
                self.writes_in_flight += usize::from(is_last);
            }
            let work = Work::Send { immediate: SendImmediate::Landed { receives: self.owed.piggyback() }.encode() };
            let (source, holds) = send_source(&self.ring_mr, &descriptor, at_slot);
            batch.push(work, source, holds);
            self.credits -= 1;
            self.posts += 1;
            self.queue.post(&mut batch)?;
            at += u64::from(len);
            if is_last {
                return Ok(Progress::Done);
            }
        }
    }

    /// Sends an explicit credit return if one is due and the send queue is not full.
    pub fn return_credits(&mut self) -> Result<()> {
        if let Some((receives, slots)) = self.owed.message()
            && self.queue.free_entries() > 0
        {
            let work = Work::Send { immediate: SendImmediate::Credits { receives, slots }.encode() };
            self.queue.post_one(work, LocalData::Nothing, Holds::default())?;
            self.posts += 1;
            self.owed.returned((receives, slots));
        }
        Ok(())
    }

    /// Posts the bind of the memory window for `region`. Returns false if the send queue is full.
    pub fn bind(&mut self, window: &super::objects::Window, region: u32) -> Result<bool> {
        if self.queue.free_entries() == 0 {
            return Ok(false);
        }
        let holds = Holds { window: Some(region), ..Holds::default() };
        self.queue.post_one(Work::Bind(window), LocalData::Nothing, holds)?;
        Ok(true)
    }
}

/// The source and held resources for a SEND payload: inline, or at offset `at` of the send ring.
fn send_source<'a>(ring: &'a Mr, bytes: &'a [u8], at: Option<u64>) -> (LocalData<'a>, Holds) {
    match at {
        None => (LocalData::Inline(bytes), Holds::default()),
        Some(offset) => {
            let source = LocalData::Registered { mr: ring, offset, len: bytes.len() as u32 };
            (source, Holds { slot: true, ..Holds::default() })
        }
    }
}

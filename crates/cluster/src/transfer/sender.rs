//! Serves peers' requests. Blocks are gathered in a send slot, unless the transport can read them from their pool.
//!
//! The sender holds no references, so blocks may be evicted meanwhile. As with a seqlock, the reply names only the
//! blocks that were unchanged after being read.

use std::collections::BTreeMap;
use std::time::Duration;

use distkv_fabric::RemoteKey;

use super::Config;
use super::actions::{BlockCopy, Outbox, Place, Slot, TransferAction, Write};
use super::links::{Adapter, LinkError, LinkId};
use super::locations::{Locations, Part};
use super::wire::{Get, MAX_GETS, Message, Selection, block_bytes, chunk_blocks};
use distkv_schedule::planted::{Bug, planted};

/// The most requests of one link that are being gathered or written.
const MAX_ACTIVE: usize = 4;
/// The most requests of one link that are being written. A reply that is sent after its write has finished queues
/// behind the writes of the others.
const MAX_WRITING: usize = 2;

/// The number of send slots: enough for one link on each adapter, and for three more.
pub(super) fn slots(adapters: usize) -> usize {
    if adapters == 0 { 0 } else { (adapters + 3) * MAX_ACTIVE }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// For a slot, or for the step that computes its blocks.
    Waiting,
    /// This many copies into the slot have not finished.
    Gathering(usize),
    Writing {
        deadline: Duration,
    },
}

struct Request {
    /// `None` once the link has closed, while copies into the slot are in progress.
    link: Option<LinkId>,
    get: Get,
    stage: Stage,
    slot: Option<usize>,
    /// Blocks that the transport reads from their pools.
    direct: Vec<Part>,
    found: Vec<bool>,
}

pub(super) struct Sender {
    adapters: Vec<Adapter>,
    timeout: Duration,
    chunk_bytes: usize,
    free: Vec<usize>,
    /// In order of arrival.
    requests: BTreeMap<u64, Request>,
    last_request: u64,
    /// For each copy into a slot: its request and its source.
    copies: BTreeMap<u64, (u64, Part)>,
}

impl Sender {
    pub fn new(config: &Config) -> Self {
        let &Config { timeout, chunk_bytes, .. } = config;
        let adapters = config.adapters.clone();
        let free = (0..slots(adapters.len())).rev().collect();
        Self {
            adapters,
            timeout,
            chunk_bytes,
            free,
            requests: Default::default(),
            last_request: 0,
            copies: Default::default(),
        }
    }

    pub fn handle_get(&mut self, link: LinkId, get: Get) -> Result<(), LinkError> {
        let blocks = get.selection.blocks();
        if blocks > chunk_blocks(self.chunk_bytes, &get.shape, get.layer) {
            return Err(LinkError::Violation("a request for more than one chunk"));
        }
        // A request that is being written may have been answered already.
        if self.count(link, |stage| !matches!(stage, Stage::Writing { .. })) >= MAX_GETS {
            return Err(LinkError::Violation("too many requests in flight"));
        }
        self.last_request += 1;
        let link = Some(link);
        let stage = Stage::Waiting;
        let found = vec![false; blocks];
        self.requests.insert(self.last_request, Request { link, get, stage, slot: None, direct: Vec::new(), found });
        Ok(())
    }

    /// Moves each request as far as it can go, oldest first.
    pub fn advance(&mut self, now: Duration, locations: &Locations, out: &mut Outbox) {
        for id in self.requests.keys().copied().collect::<Vec<_>>() {
            let mut request = self.requests.remove(&id).expect("the id was just listed");
            let mut has_ended = request.stage == Stage::Gathering(0) && request.link.is_none();
            if let Some(link) = request.link {
                let may_start = || !self.free.is_empty() && self.count(link, |it| it != Stage::Waiting) < MAX_ACTIVE;
                if request.stage == Stage::Waiting
                    && may_start()
                    && let Some(parts) = locations.find(&request.get)
                {
                    self.gather(id, &mut request, link, parts, out);
                }
                let writing = || self.count(link, |stage| matches!(stage, Stage::Writing { .. }));
                if request.stage == Stage::Gathering(0) && writing() < MAX_WRITING {
                    request.stage = Stage::Writing { deadline: now + self.timeout };
                    has_ended = !request.write(id, link, locations, out);
                }
            }
            match has_ended {
                true => self.free.extend(request.slot),
                false => drop(self.requests.insert(id, request)),
            }
        }
    }

    /// Starts copying into a slot the `parts` that the link's transport cannot read directly.
    fn gather(&mut self, id: u64, request: &mut Request, link: LinkId, parts: Vec<Part>, out: &mut Outbox) {
        let Get { shape, layer, ref selection, .. } = request.get;
        if let Selection::Cached { names, .. } = selection {
            out.stats.requested_blocks += names.len() as u64;
        }
        let is_large = shape.layer_bytes() >= self.adapters[link.adapter].direct_bytes;
        let is_direct =
            |(place, _): &Part| is_large && matches!(place, Place::Pool(pool, _) if pool.on_host().is_some());
        let (direct, staged): (Vec<_>, Vec<_>) = parts.into_iter().partition(is_direct);
        request.direct = direct;
        request.stage = Stage::Gathering(staged.len());
        for (from, positions) in staged {
            let slot = *request.slot.get_or_insert_with(|| self.free.pop().expect("a slot is free"));
            let to = Place::Slot(Slot::Send(slot), positions.clone());
            let blocks = positions.len();
            let copy = BlockCopy { id: out.next_id(), from: from.clone(), to, blocks, shape, layer };
            self.copies.insert(copy.id, (id, (from, positions)));
            out.actions.push_back(TransferAction::Copy(copy));
        }
    }

    /// Ignores a copy that is not the sender's.
    pub fn handle_copied(&mut self, id: u64, copied: &[bool]) {
        let Some((request, part)) = self.copies.remove(&id) else { return };
        let request = self.requests.get_mut(&request).expect("a request outlives its copies");
        let Stage::Gathering(copies @ 1..) = &mut request.stage else { panic!("a copy for a request without any") };
        *copies -= 1;
        mark_unchanged(&part, |at| copied[at], &mut request.found);
    }

    pub fn handle_written(&mut self, id: u64, locations: &Locations, out: &mut Outbox) {
        let Some(mut request) = self.requests.remove(&id) else { return };
        assert!(matches!(request.stage, Stage::Writing { .. }), "request {id} was not being written");
        self.free.extend(request.slot);
        if let Some(link) = request.link.filter(|_| !request.direct.is_empty()) {
            request.direct.iter().for_each(|part| mark_unchanged(part, |_| true, &mut request.found));
            request.reply(link, locations, out);
        }
    }

    /// Drops the requests of `link`, and returns the slots that its transport may still be reading.
    pub fn handle_closed(&mut self, link: LinkId) -> Vec<Slot> {
        let mut slots = Vec::new();
        self.requests.retain(|_, request| {
            let is_gathering = matches!(request.stage, Stage::Gathering(_));
            let has_ended = request.link.take_if(|own| *own == link).is_some() && !is_gathering;
            slots.extend(request.slot.filter(|_| has_ended).map(Slot::Send));
            !has_ended
        });
        slots
    }

    pub fn release(&mut self, slot: usize) {
        assert!(!self.free.contains(&slot), "send slot {slot} was not in use");
        self.free.push(slot);
    }

    /// The links whose peer has not read a write within the timeout.
    pub fn stalled(&self, now: Duration) -> impl Iterator<Item = LinkId> {
        let is_late = move |request: &&Request| matches!(request.stage, Stage::Writing { deadline } if deadline <= now);
        self.requests.values().filter(is_late).filter_map(|request| request.link)
    }

    pub fn is_writing(&self) -> bool {
        self.requests.values().any(|request| matches!(request.stage, Stage::Writing { .. }))
    }

    fn count(&self, link: LinkId, matches: impl Fn(Stage) -> bool) -> usize {
        self.requests.values().filter(|request| request.link == Some(link) && matches(request.stage)).count()
    }
}

impl Request {
    /// Orders the write of the gathered and the direct blocks. Returns false if there are none.
    fn write(&mut self, id: u64, link: LinkId, locations: &Locations, out: &mut Outbox) -> bool {
        let staged: Vec<u32> = (0..).zip(&self.found).filter_map(|(at, found)| found.then_some(at)).collect();
        let slot = self.slot.filter(|_| !staged.is_empty());
        let mut sources = self.direct.clone();
        sources.extend(slot.map(|slot| (Place::Slot(Slot::Send(slot), staged.clone()), staged)));
        let &Get { shape, layer, ref key, .. } = &self.get;
        let has_blocks = !sources.is_empty();
        if has_blocks {
            out.actions.push_back(TransferAction::Write(Write {
                id,
                link,
                key: RemoteKey(key.clone()),
                sources,
                shape,
                layer,
            }));
        }
        // Gathered blocks have been validated, so the reply can follow the write at once.
        if self.direct.is_empty() {
            self.reply(link, locations, out);
        }
        has_blocks
    }

    fn reply(&mut self, link: LinkId, locations: &Locations, out: &mut Outbox) {
        let Get { id, shape, layer, selection, .. } = &self.get;
        let mut found = std::mem::take(&mut self.found);
        if locations.was_cleared(selection) {
            found.fill(false);
        }
        let count = found.iter().filter(|found| **found).count();
        if !matches!(selection, Selection::Lent(_)) {
            out.stats.served_bytes += (count * block_bytes(shape, *layer)) as u64;
        }
        if let Selection::Cached { names, .. } = selection {
            let sent = || names.iter().zip(&found).filter(|(_, found)| **found).map(|(name, _)| name.hash);
            locations.pools_of(shape).iter().for_each(|pool| pool.cache().mark_duplicates(sent()));
        }
        out.send(link, &Message::Found { id: *id, found });
    }
}

/// Call after reading a part: marks its blocks as `found` if they were read and have not been freed since the lookup.
fn mark_unchanged((place, positions): &Part, was_read: impl Fn(usize) -> bool, found: &mut [bool]) {
    for (at, &position) in positions.iter().enumerate() {
        let is_freed = matches!(place, Place::Pool(pool, blocks) if !pool.table().is_unchanged(blocks[at]));
        found[position as usize] = was_read(at) && (!is_freed || planted(Bug::UnvalidatedSource));
    }
}

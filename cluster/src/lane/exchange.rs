//! One lane as its debtor sees it: a plan a step, then a query and a partial a layer.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use distkv_fabric::Address;
use distkv_fabric::RemoteKey;

use super::fetches::Fetches;
use super::ring::Ring;
use super::wire::{PlanEntry, SlotHeader, put_plan};
use crate::kv::exchange::{Joins, MANY_QUERIES, SLOTS};

/// A query to be written to the creditor's slot of the same number.
pub struct Post<'a, L> {
    /// By what the creditor is reached.
    pub link: &'a mut L,
    /// Where its query slots are.
    pub key: &'a RemoteKey,
    /// The slot.
    pub slot: u8,
    /// Goes before the queries.
    pub header: SlotHeader,
    /// Rows of the step whose queries follow.
    pub rows: &'a [Range<u32>],
}

/// How a creditor is reached, kept while its lane lasts.
#[derive(Clone)]
pub(super) struct Way {
    pub transport: usize,
    pub addresses: Vec<Address>,
    pub same_host: bool,
}

/// What a creditor has exported; nothing before it has accepted.
pub(super) struct Exports {
    pub queries: RemoteKey,
    pub pool: RemoteKey,
    pub blocks: u32,
    pub device: Option<RemoteKey>,
}

impl Exports {
    const NONE: Self = Self { queries: RemoteKey(Vec::new()), pool: RemoteKey(Vec::new()), blocks: 0, device: None };
}

#[derive(Clone, Copy)]
pub(super) struct Awaiting {
    layer: u32,
    posted_ns: u64,
}

/// A lane to a creditor.
pub struct Lane<L> {
    /// By what its driver reaches the creditor.
    pub link: L,
    pub(super) way: Way,
    /// Since when it has been opening; `None`: it is open.
    pub(super) opening: Option<Duration>,
    pub(super) exports: Exports,
    pub(super) ring: Ring,
    pub(super) fetches: Fetches,
    /// Serial numbers of the placement messages that the creditor has not acknowledged.
    pub(super) unacknowledged: VecDeque<u64>,
    step: u64,
    entries: Vec<PlanEntry>,
    rows: Vec<Range<u32>>,
    row_count: u32,
    slot: u8,
    /// Both devices reach the other's mailbox, from the next step on.
    pub(super) agreed: Option<Joins>,
    /// What of that holds in this step.
    joins: Option<Joins>,
    /// In this step the devices exchange queries and partials by themselves.
    direct: bool,
    /// Set by a query's post, cleared by its partial's arrival.
    pub(super) awaiting: Option<Awaiting>,
}

impl<L> Lane<L> {
    pub(super) fn new(now: Duration, way: Way, link: L) -> Self {
        Self {
            link,
            way,
            opening: Some(now),
            exports: Exports::NONE,
            ring: Ring::default(),
            fetches: Fetches::default(),
            unacknowledged: VecDeque::new(),
            step: 0,
            entries: Vec::new(),
            rows: Vec::new(),
            row_count: 0,
            slot: 0,
            agreed: None,
            joins: None,
            direct: false,
            awaiting: None,
        }
    }

    /// Forgets what the last step attended to there.
    pub(super) fn clear(&mut self) {
        self.entries.clear();
        self.rows.clear();
        self.row_count = 0;
        (self.joins, self.direct) = (self.agreed, self.agreed == Some(Joins::Always));
    }

    /// The step's queries and partials go by way of the hosts, whatever the devices have agreed
    /// on.
    pub(super) fn forgo_direct(&mut self, forgo: bool) {
        self.direct &= !forgo;
    }

    /// The step attends to this as well.
    pub(super) fn add(&mut self, rows: Range<u32>, entry: PlanEntry) {
        self.row_count += entry.rows;
        self.rows.push(rows);
        self.entries.push(entry);
    }

    /// Sends the plan of `step`, if the step attends to anything on this lane.
    pub(super) fn send_plan(
        &mut self,
        step: u64,
        scratch: &mut Vec<u8>,
        send: &mut impl FnMut(&mut L, &[u8]) -> Result<(), String>,
    ) -> Result<(), String> {
        self.step = step;
        if self.entries.is_empty() {
            return Ok(());
        }
        scratch.clear();
        put_plan(scratch, step, self.direct, &self.entries);
        send(&mut self.link, scratch)
    }

    /// The query of a layer of the step, to be posted now.
    pub fn post(&mut self, layer: u32, posted_ns: u64) -> Post<'_, L> {
        self.slot = (layer as usize % SLOTS) as u8;
        self.awaiting = Some(Awaiting { layer, posted_ns });
        let header = SlotHeader {
            step: self.step,
            layer,
            rows: self.row_count,
            near: self.is_near(),
            taken_ns: 0,
            answered_ns: 0,
        };
        Post { link: &mut self.link, key: &self.exports.queries, slot: self.slot, header, rows: &self.rows }
    }

    /// A partial lies in `slot`, under `header` if that can be read: may it be
    /// merged? Then it is the awaited one; when its query was posted. If not, tell
    /// [`Debtor::unasked`](super::debtor::Debtor::unasked).
    pub fn arrived(&mut self, slot: u8, header: Option<&SlotHeader>) -> Option<u64> {
        let awaited = self.awaiting?;
        let fits = slot == self.slot
            && header.is_some_and(|h| h.step == self.step && h.layer == awaited.layer && h.rows == self.row_count);
        fits.then(|| {
            self.awaiting = None;
            awaited.posted_ns
        })
    }

    /// Where the creditor's device takes queries, and where it is told of them; `None`
    /// where it is not, or where that is agreed on already.
    pub fn offer(&self) -> Option<(&RemoteKey, &RemoteKey)> {
        if self.agreed.is_some() {
            None
        } else {
            self.exports.device.as_ref().map(|words| (&self.exports.queries, words))
        }
    }

    /// The creditor's room, where the two sides share no memory and it has agreed to use rooms.
    pub fn room(&self) -> Option<&RemoteKey> {
        self.exports.device.as_ref()
    }

    /// Slots of the ring before the creditor's pool; 0: there is none.
    pub fn ring_slots(&self) -> usize {
        self.ring.slots() as usize
    }

    /// Whether the devices exchange the step's queries and partials by themselves.
    pub fn is_direct(&self) -> bool {
        self.direct
    }

    /// Whether the step's rows lie where the devices look for them, and do not travel with their header.
    pub fn is_near(&self) -> bool {
        match self.joins {
            Some(Joins::Prompts) => u64::from(self.row_count) >= MANY_QUERIES * self.entries.len() as u64,
            joins => joins.is_some(),
        }
    }

    /// Rows of the step whose queries travel.
    pub fn rows(&self) -> &[Range<u32>] {
        &self.rows
    }

    /// How many these are.
    pub fn row_count(&self) -> usize {
        self.row_count as usize
    }

    /// The slot in which the layer's partial is, once it has arrived.
    pub fn slot(&self) -> u8 {
        self.slot
    }

    /// Is the creditor's clock ours?
    pub fn same_host(&self) -> bool {
        self.way.same_host
    }
}

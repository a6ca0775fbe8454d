//! One lane as its debtor sees it: a plan for each step, then a query and a partial for each layer.
//!
//! In a [split step](crate::schedule::halves), each half has its own plan and mailbox slot, and both may have a query in
//! flight. A creditor keeps only the last plan, so the debtor sends a half's plan again whenever the other one has
//! replaced it. That is safe because the creditor handles a lane's messages in order.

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
    /// True if the creditor has redirected this lane to another of its ranks.
    pub is_redirected: bool,
}

/// What a creditor has exported; nothing before it has accepted.
pub(super) struct Exports {
    pub queries: RemoteKey,
    pub pool: RemoteKey,
    pub blocks: u32,
    pub device: Option<RemoteKey>,
    pub first_layer: u32,
}

impl Exports {
    const NONE: Self =
        Self { queries: RemoteKey(Vec::new()), pool: RemoteKey(Vec::new()), blocks: 0, device: None, first_layer: 0 };
}

/// A query whose partial has not arrived.
#[derive(Clone, Copy)]
struct Awaiting {
    step: u64,
    layer: u32,
    posted_ns: u64,
}

/// What a step, or one half of it, attends to on a lane.
#[derive(Default)]
struct Part {
    entries: Vec<PlanEntry>,
    rows: Vec<Range<u32>>,
    row_count: u32,
    slot: u8,
    awaiting: Option<Awaiting>,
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
    /// The number of the last plan that was sent.
    step: u64,
    /// The second is empty unless the step is split.
    parts: [Part; 2],
    /// The half that the driver is working on, if the step is split.
    pub(super) half: Option<u8>,
    /// The part whose plan the creditor has.
    planned: Option<usize>,
    /// Both devices reach the other's mailbox, from the next step on.
    pub(super) agreed: Option<Joins>,
    /// What of that holds in this step.
    joins: Option<Joins>,
    /// In this step the devices exchange queries and partials by themselves.
    direct: bool,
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
            parts: Default::default(),
            half: None,
            planned: None,
            agreed: None,
            joins: None,
            direct: false,
        }
    }

    /// Forgets what the last step attended to there.
    pub(super) fn clear(&mut self) {
        for part in &mut self.parts {
            part.entries.clear();
            part.rows.clear();
            part.row_count = 0;
        }
        (self.half, self.planned) = (None, None);
        (self.joins, self.direct) = (self.agreed, self.agreed == Some(Joins::Always));
    }

    fn index(&self) -> usize {
        self.half.map_or(0, usize::from)
    }

    fn part(&self) -> &Part {
        &self.parts[self.index()]
    }

    /// The step's queries and partials go by way of the hosts, whatever the devices have agreed
    /// on.
    pub(super) fn forgo_direct(&mut self, forgo: bool) {
        self.direct &= !forgo;
    }

    /// The step attends to this as well.
    pub(super) fn add(&mut self, half: u8, rows: Range<u32>, entry: PlanEntry) {
        let part = &mut self.parts[usize::from(half)];
        part.row_count += entry.rows;
        part.rows.push(rows);
        part.entries.push(entry);
    }

    /// Sends the current half's plan under the number `step`, unless it is empty or the creditor has it.
    pub(super) fn send_plan(
        &mut self,
        step: u64,
        scratch: &mut Vec<u8>,
        send: &mut impl FnMut(&mut L, &[u8]) -> Result<(), String>,
    ) -> Result<(), String> {
        if self.part().entries.is_empty() || self.planned == Some(self.index()) {
            return Ok(());
        }
        (self.step, self.planned) = (step, Some(self.index()));
        scratch.clear();
        put_plan(scratch, step, self.direct, &self.part().entries);
        send(&mut self.link, scratch)
    }

    /// The query of a layer of the step, to be posted now.
    pub fn post(&mut self, layer: u32, posted_ns: u64) -> Post<'_, L> {
        let (step, near, slot) = (self.step, self.is_near(), self.half.unwrap_or((layer as usize % SLOTS) as u8));
        let part = &mut self.parts[self.half.map_or(0, usize::from)];
        (part.slot, part.awaiting) = (slot, Some(Awaiting { step, layer, posted_ns }));
        let header = SlotHeader { step, layer, rows: part.row_count, near, taken_ns: 0, answered_ns: 0 };
        Post { link: &mut self.link, key: &self.exports.queries, slot, header, rows: &part.rows }
    }

    /// A partial has arrived in `slot`, with `header` if that is readable. If it is an awaited one, it may be merged,
    /// and this returns when its query was posted. Otherwise call [`Debtor::unasked`](super::debtor::Debtor::unasked).
    pub fn arrived(&mut self, slot: u8, header: Option<&SlotHeader>) -> Option<u64> {
        let part = self.parts.iter_mut().find(|part| part.slot == slot && part.awaiting.is_some())?;
        let rows = part.row_count;
        let fits = |awaited: &mut Awaiting| {
            header.is_some_and(|h| h.step == awaited.step && h.layer == awaited.layer && h.rows == rows)
        };
        part.awaiting.take_if(fits).map(|awaited| awaited.posted_ns)
    }

    /// True if the current half's partial is still to come.
    pub(super) fn awaits(&self) -> bool {
        self.part().awaiting.is_some()
    }

    /// True if a partial of either half is still to come.
    pub(super) fn has_query_in_flight(&self) -> bool {
        self.parts.iter().any(|part| part.awaiting.is_some())
    }

    pub(super) fn forget_queries(&mut self) {
        self.parts.iter_mut().for_each(|part| part.awaiting = None);
    }

    /// True if either half of the step attends to something on this lane.
    pub fn is_used(&self) -> bool {
        self.parts.iter().any(|part| part.row_count > 0)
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
            Some(Joins::Prompts) => {
                let [first, second] = &self.parts;
                let sequences = (first.entries.len() + second.entries.len()) as u64;
                u64::from(first.row_count + second.row_count) >= MANY_QUERIES * sequences
            }
            joins => joins.is_some(),
        }
    }

    /// The current half's rows whose queries travel.
    pub fn rows(&self) -> &[Range<u32>] {
        &self.part().rows
    }

    /// How many these are.
    pub fn row_count(&self) -> usize {
        self.part().row_count as usize
    }

    /// The slot in which the layer's partial is, once it has arrived.
    pub fn slot(&self) -> u8 {
        self.part().slot
    }

    /// Is the creditor's clock ours?
    pub fn same_host(&self) -> bool {
        self.way.same_host
    }
}

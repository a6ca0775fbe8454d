//! One open lane as its debtor sees it: a plan for each step, then a query and a partial for each layer.
//!
//! In a [split step](distkv_schedule::halves), each half has its own plan and mailbox slot, and both may have a query in
//! flight. A creditor keeps only the last plan, so the debtor sends a half's plan again whenever the other one has
//! replaced it. That is safe because the creditor handles a lane's messages in order.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use distkv_fabric::RemoteKey;
use distkv_kv::exchange::{Joins, MANY_QUERIES, SLOTS};

use super::debtor::RemotePart;
use super::paths::Route;
use super::selection::HeldSelection;
use super::staging::StagingRing;
use super::wire::{Accept, LaneMessage, PlanEntry, SlotHeader, StepPlan};

/// A query that the driver writes to `slot` of the creditor's inbox.
pub struct Post<'a, L> {
    pub link: &'a mut L,
    /// Opens the creditor's inbox.
    pub key: &'a RemoteKey,
    pub slot: u8,
    pub header: SlotHeader,
}

/// The creditor's memory that the debtor may write to; see [`Accept`].
pub struct Exports {
    pub queries: RemoteKey,
    pub pool: RemoteKey,
    pub device: Option<RemoteKey>,
    pub(super) blocks: u32,
    pub(super) first_layer: u32,
    pub(super) ring: Option<StagingRing>,
}

impl Exports {
    pub(super) fn new(accept: Accept) -> Self {
        let Accept { query_key, pool_key, blocks, ring_slots, device_key, first_layer } = accept;
        let device = device_key.map(Into::into);
        let ring = StagingRing::new(ring_slots);
        Self { queries: query_key.into(), pool: pool_key.into(), device, blocks, first_layer, ring }
    }

    /// The number of slots in the creditor's staging ring; 0 if it has none.
    pub fn ring_slots(&self) -> usize {
        self.ring.as_ref().map_or(0, |ring| ring.slots() as usize)
    }
}

/// A query whose partial has not arrived.
#[derive(Clone, Copy)]
struct InFlight {
    step: u64,
    layer: u32,
    posted_ns: u64,
}

/// What a step, or one half of a split step, attends to at the creditor.
#[derive(Default)]
struct Half {
    entries: Vec<PlanEntry>,
    /// For each entry, its rows in the batch.
    rows: Vec<Range<u32>>,
    row_count: u32,
    /// For sparse attention: each entry's [held positions](RemotePart::held), and the selected ones among them.
    held: Vec<Vec<Range<u32>>>,
    selection: HeldSelection,
    /// The creditor has `selection`.
    has_sent_selection: bool,
    /// See [`Lane::set_gathers`].
    gathers: Option<bool>,
    /// The mailbox slot of the last query.
    slot: u8,
    query: Option<InFlight>,
}

/// A lane to a creditor. `L` is the driver's connection.
pub struct Lane<L> {
    pub link: L,
    /// Empty until the creditor has accepted the lane.
    pub exports: Exports,
    pub(super) route: Route,
    /// When the hello was sent; `None` once the creditor has accepted it.
    pub(super) opening_since: Option<Duration>,
    /// The serial numbers of the placement messages that the creditor has not acknowledged.
    pub(super) unacknowledged: VecDeque<u64>,
    /// A step has written blocks since the last placement message.
    pub(super) has_unplaced_writes: bool,
    /// Set once both GPUs have mapped each other's inbox: the kinds of steps that use the mapping.
    pub(super) mapped: Option<Joins>,
    /// The value of `mapped` when the step began. A step never changes its path midway.
    mapped_in_step: Option<Joins>,
    is_direct: bool,
    /// The number of the last plan that was sent.
    step: u64,
    /// The second is empty unless the step is split.
    halves: [Half; 2],
    /// The half that the driver is working on, if the step is split.
    selected: Option<u8>,
    /// The half whose plan the creditor has.
    planned: Option<usize>,
    /// The time from this step's queries to their partials so far.
    reply_ns: u64,
}

impl<L> Lane<L> {
    pub(super) fn new(now: Duration, route: Route, link: L) -> Self {
        Self {
            link,
            exports: Exports::new(Accept::default()),
            route,
            opening_since: Some(now),
            unacknowledged: VecDeque::new(),
            has_unplaced_writes: false,
            mapped: None,
            mapped_in_step: None,
            is_direct: false,
            step: 0,
            halves: Default::default(),
            selected: None,
            planned: None,
            reply_ns: 0,
        }
    }

    pub fn is_open(&self) -> bool {
        self.opening_since.is_none()
    }

    /// True if the creditor runs on this host, so that its timestamps are comparable with the debtor's.
    pub fn same_host(&self) -> bool {
        self.route.same_host
    }

    // ---- planning a step --------------------------------------------------------------

    pub(super) fn begin_step(&mut self) {
        for half in &mut self.halves {
            half.entries.clear();
            half.rows.clear();
            half.held.clear();
            half.selection.clear();
            half.row_count = 0;
            half.gathers = None;
        }
        self.selected = None;
        self.planned = None;
        self.reply_ns = 0;
        self.mapped_in_step = self.mapped;
        self.is_direct = self.mapped == Some(Joins::Always);
    }

    pub(super) fn add(&mut self, RemotePart { half, rows, entry, held, .. }: RemotePart) {
        let half = &mut self.halves[usize::from(half)];
        assert!(self.planned.is_none(), "the plan has been sent already");
        assert_eq!(rows.len(), entry.rows as usize, "an entry has one query per row");
        assert!(half.rows.last().is_none_or(|last| last.end <= rows.start), "a row has one query per creditor");
        half.row_count += entry.rows;
        half.rows.push(rows);
        half.entries.push(entry);
        half.held.extend((!held.is_empty()).then_some(held));
    }

    /// The hosts relay all exchanges of a split step.
    pub(super) fn select_half(&mut self, half: u8) {
        self.selected = Some(half);
        self.is_direct = false;
    }

    /// The encoded plan of the selected half, with the number `step`, unless it is empty or the creditor has it.
    pub(super) fn take_plan(&mut self, step: u64, is_graph: bool) -> Option<Vec<u8>> {
        self.is_direct &= is_graph;
        let index = self.index();
        if !self.has_keys() || self.planned.replace(index) == Some(index) {
            return None;
        }
        assert!(std::mem::replace(&mut self.step, step) < step, "the numbers of plans increase");
        self.halves[index].has_sent_selection = false;
        let entries = self.halves[index].entries.clone();
        let relayed_graph = is_graph && !self.is_direct && self.selected.is_none() && !self.is_sparse();
        Some(LaneMessage::Plan(StepPlan { step, direct: self.is_direct, relayed_graph, entries }).encode())
    }

    // ---- one layer --------------------------------------------------------------------

    /// Keeps the keys that the creditor holds of those that are `selected` for each row of the batch.
    pub fn select<P: Iterator<Item = u32>>(&mut self, selected: impl Fn(u32) -> P) {
        let half = &mut self.halves[self.index()];
        half.selection.clear();
        half.has_sent_selection = false;
        for (rows, held) in half.rows.iter().zip(&half.held) {
            rows.clone().for_each(|row| half.selection.add_row(selected(row), held));
        }
    }

    pub fn selection(&self) -> &HeldSelection {
        &self.half().selection
    }

    /// The messages with the selected keys, unless there are none or the creditor has them.
    pub(super) fn take_selection(&mut self) -> Vec<Vec<u8>> {
        let half = &mut self.halves[self.index()];
        let is_due = half.selection.keys() > 0 && !std::mem::replace(&mut half.has_sent_selection, true);
        if is_due { half.selection.messages(self.step) } else { Vec::new() }
    }

    /// Sets [`SlotHeader::gathers`] for the next query; `None` if there is no choice, and the creditor attends.
    pub fn set_gathers(&mut self, gathers: Option<bool>) {
        self.halves[self.index()].gathers = gathers;
    }

    pub fn gathers(&self) -> Option<bool> {
        self.half().gathers
    }

    /// Records that the query of `layer` is being sent. Consecutive layers use different mailbox slots, so that a query
    /// never overwrites one whose transmission may not have finished.
    pub fn post(&mut self, layer: u32, posted_ns: u64) -> Post<'_, L> {
        assert_eq!(self.planned, Some(self.index()), "a query follows its plan");
        let step = self.step;
        let peer_mapped = self.is_peer_mapped();
        let half = &mut self.halves[self.index()];
        half.slot = self.selected.unwrap_or((layer as usize % SLOTS) as u8);
        half.query = Some(InFlight { step, layer, posted_ns });
        let rows = half.row_count;
        let gathers = half.gathers == Some(true);
        let header = SlotHeader { step, layer, rows, peer_mapped, gathers, received_ns: 0, replied_ns: 0 };
        Post { link: &mut self.link, key: &self.exports.queries, slot: half.slot, header }
    }

    /// A partial has arrived in `slot`. If it answers a query in flight, it may be merged, and this returns when that
    /// query was posted. Otherwise call [`Debtor::reject_partial`](super::debtor::Debtor::reject_partial).
    pub fn accept_partial(&mut self, slot: u8, header: &SlotHeader) -> Option<u64> {
        let half = self.halves.iter_mut().find(|half| half.slot == slot && half.query.is_some())?;
        let rows = half.row_count;
        let matches =
            |query: &mut InFlight| (header.step, header.layer, header.rows) == (query.step, query.layer, rows);
        half.query.take_if(matches).map(|query| query.posted_ns)
    }

    /// Records how long an accepted partial has taken since its query was posted.
    pub fn record_reply(&mut self, ns: u64) {
        self.reply_ns += ns;
    }

    /// The rows and rBlocks of a decode step, and the time that its replies took. `None` for other steps, whose times are
    /// less predictable, and for direct ones, which the host does not see.
    pub(super) fn timed_step(&self) -> Option<(u64, u64, u64)> {
        let Half { entries, row_count, .. } = &self.halves[0];
        let is_decode = self.selected.is_none() && entries.iter().all(|entry| u64::from(entry.rows) < MANY_QUERIES);
        let blocks = entries.iter().flat_map(|entry| &entry.loans).map(|view| u64::from(view.visible)).sum();
        (is_decode && self.reply_ns > 0).then_some((u64::from(*row_count), blocks, self.reply_ns))
    }

    /// True if the selected half waits for a partial.
    pub(super) fn awaits_partial(&self) -> bool {
        self.half().query.is_some()
    }

    /// True if either half waits for a partial.
    pub(super) fn has_query_in_flight(&self) -> bool {
        self.halves.iter().any(|half| half.query.is_some())
    }

    pub(super) fn forget_queries(&mut self) {
        self.halves.iter_mut().for_each(|half| half.query = None);
    }

    // ---- the current step -------------------------------------------------------------

    /// True if either half of the step attends to keys at this creditor.
    pub fn is_used(&self) -> bool {
        self.halves.iter().any(|half| half.row_count > 0)
    }

    /// True if the step attends only to selected keys at this creditor.
    pub fn is_sparse(&self) -> bool {
        self.halves.iter().any(|half| !half.held.is_empty())
    }

    /// True if the selected half attends to keys at this creditor, in the current layer.
    pub(super) fn has_keys(&self) -> bool {
        let half = self.half();
        if half.held.is_empty() { half.row_count > 0 } else { half.selection.keys() > 0 }
    }

    /// See [`StepPlan::direct`].
    pub fn is_direct(&self) -> bool {
        self.is_direct
    }

    /// See [`SlotHeader::peer_mapped`].
    pub fn is_peer_mapped(&self) -> bool {
        let [first, second] = &self.halves;
        let rows = first.row_count + second.row_count;
        let sequences = first.entries.len() + second.entries.len();
        match self.mapped_in_step {
            Some(Joins::Always) => true,
            Some(Joins::Prompts) => u64::from(rows) >= MANY_QUERIES * sequences as u64,
            None => false,
        }
    }

    /// The rows of the selected half whose queries go to this creditor.
    pub fn rows(&self) -> &[Range<u32>] {
        &self.half().rows
    }

    /// The inbox slot that receives the partial of the selected half's last query.
    pub fn slot(&self) -> u8 {
        self.half().slot
    }

    fn index(&self) -> usize {
        self.selected.map_or(0, usize::from)
    }

    fn half(&self) -> &Half {
        &self.halves[self.index()]
    }
}

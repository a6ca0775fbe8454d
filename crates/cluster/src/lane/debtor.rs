//! The debtor's end of its lanes, one to each creditor.
//!
//! # Driving it
//!
//! After any call, execute each [`LaneAction`] of [`poll_action`](Debtor::poll_action). Call [`tick`](Debtor::tick) no later
//! than the [`deadline`](Debtor::deadline). Messages go to the `send` closure of the call that produces them. `L` is the
//! driver's connection, which is stored with its lane and handed back when the lane closes.
//!
//! A step is [`begin_step`](Debtor::begin_step) and [`send_plans`](Debtor::send_plans). Then, in each layer, call
//! [`Lane::post`] on the [`queried`](Debtor::queried) lanes, and pass each partial that arrives to
//! [`Lane::accept_partial`] until no lane is [`awaited`](Debtor::awaited). With sparse attention, call [`Lane::select`]
//! and `send_plans` before that.
//!
//! # Failures
//!
//! A creditor that disconnects, misses a deadline, refuses a step or violates the protocol is *lost*. Its lane closes at
//! once, so that a late partial can never be merged, and [`take_lost`](Debtor::take_lost) reports it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use distkv_fabric::{Address, RemoteKey};
use distkv_kv::exchange::Joins;
use distkv_kv::rblock::{BlockIndex, InstanceId, KvShape};
use serde::{Deserialize, Serialize};

use super::error::LaneError;
use super::exchange::{Exports, Lane};
use super::paths::{Paths, Route};
use super::wire::{LaneMessage, MAX_PLACEMENTS, Placement, PlanEntry};
use distkv_schedule::planted::{Bug, planted};

#[derive(Clone, Debug)]
pub struct Config {
    pub instance: InstanceId,
    /// The shape of the debtor's rBlocks, or of this rank's part of them.
    pub shape: KvShape,
    /// The names of the driver's transports, in order of preference.
    pub transports: Vec<&'static str>,
    /// How long a lane may take to open.
    pub open_timeout: Duration,
}

#[derive(Debug)]
pub enum LaneAction<L> {
    /// Start connecting and send the hello, then call [`Debtor::handle_dialed`].
    Connect {
        creditor: InstanceId,
        /// An index into [`Config::transports`].
        transport: usize,
        address: Address,
        /// If this is a fallback: the transport over which the lane has just failed to open, and why.
        failed: Option<(usize, String)>,
    },
    /// Disconnect, and free the connection's buffers.
    Close(L),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LaneState {
    Absent,
    /// Connecting, or waiting for the reply to the hello.
    Opening,
    Open,
}

/// A full rBlock that the debtor writes to a creditor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockMove {
    pub creditor: InstanceId,
    /// The source in the debtor's pool, which must stay unchanged until the transport has read it.
    pub local: BlockIndex,
    /// Sent to the creditor once all layers have been written.
    pub placement: Placement,
}

/// The keys of one sequence at one creditor, for one step.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RemotePart {
    pub creditor: InstanceId,
    /// The half of the step that has the sequence's rows; 0 if the step is not split.
    pub half: u8,
    /// The sequence's rows in that half.
    pub rows: Range<u32>,
    pub entry: PlanEntry,
    /// For sparse attention: the positions that the creditor holds, ascending. Otherwise empty.
    pub held: Vec<Range<u32>>,
}

/// The destination of one layer of an rBlock.
pub struct Target<'a, L> {
    pub link: &'a mut L,
    /// Opens the creditor's pool or staging ring.
    pub key: &'a RemoteKey,
    /// The offset in bytes within that memory.
    pub offset: u64,
}

pub struct Debtor<L> {
    pub config: Config,
    lanes: BTreeMap<InstanceId, Lane<L>>,
    /// Lanes whose [`LaneAction::Connect`] has not been executed.
    dialing: BTreeMap<InstanceId, Route>,
    paths: Paths,
    /// Creditors to which the last attempt opened no lane over any transport.
    out_of_reach: BTreeSet<InstanceId>,
    /// For each creditor, a time until which its loans are certainly valid.
    leases: BTreeMap<InstanceId, Duration>,
    /// The epoch of each creditor's pool, according to its latest grant.
    epochs: BTreeMap<InstanceId, u32>,
    /// The number of the last plan.
    step: u64,
    has_sent_plans: bool,
    /// Which half of the batch is being exchanged, if the step is split in two to overlap with its creditors.
    half: Option<u8>,
    /// The number of placement messages sent so far, on all lanes.
    placements: u64,
    orders: VecDeque<LaneAction<L>>,
    lost: Vec<(InstanceId, LaneError)>,
    rejected: u64,
}

impl<L> Debtor<L> {
    pub fn new(config: Config) -> Self {
        Self {
            config,
            lanes: BTreeMap::new(),
            dialing: BTreeMap::new(),
            paths: Paths::default(),
            out_of_reach: BTreeSet::new(),
            leases: BTreeMap::new(),
            epochs: BTreeMap::new(),
            step: 0,
            has_sent_plans: true,
            half: None,
            placements: 0,
            orders: VecDeque::new(),
            lost: Vec::new(),
            rejected: 0,
        }
    }

    pub fn poll_action(&mut self) -> Option<LaneAction<L>> {
        self.orders.pop_front()
    }

    /// The creditors lost since the last call. The current step's results are invalid for every sequence with KV there.
    pub fn take_lost(&mut self) -> Vec<(InstanceId, LaneError)> {
        std::mem::take(&mut self.lost)
    }

    /// The number of partials so far that were late, unexpected or malformed.
    pub fn rejected(&self) -> u64 {
        self.rejected
    }

    /// All lanes, including those that are opening.
    pub fn lanes(&self) -> impl Iterator<Item = (InstanceId, &Lane<L>)> {
        self.lanes.iter().map(|(&creditor, lane)| (creditor, lane))
    }

    pub fn lanes_mut(&mut self) -> impl Iterator<Item = (InstanceId, &mut Lane<L>)> {
        self.lanes.iter_mut().map(|(&creditor, lane)| (creditor, lane))
    }

    pub fn lane(&self, creditor: InstanceId) -> Option<&Lane<L>> {
        self.lanes.get(&creditor)
    }

    /// The lane whose connection `matches`.
    pub fn find(&mut self, matches: impl Fn(&L) -> bool) -> Option<(InstanceId, &mut Lane<L>)> {
        self.lanes_mut().find(|(_, lane)| matches(&lane.link))
    }

    // ---- opening and closing ----------------------------------------------------------

    pub fn state(&self, creditor: InstanceId) -> LaneState {
        match self.lanes.get(&creditor) {
            Some(lane) if lane.is_open() => LaneState::Open,
            None if !self.dialing.contains_key(&creditor) => LaneState::Absent,
            _ => LaneState::Opening,
        }
    }

    /// Records the epoch of a grant; call it before [`open`](Self::open). A lane is bound to the pool that its creditor
    /// had when it opened. If the creditor has since ended its guest pool for this shape and begun another, this closes
    /// the lane. No KV is lost, because such a pool ends only while it has no loans.
    pub fn set_epoch(&mut self, creditor: InstanceId, epoch: u32) {
        if self.epochs.insert(creditor, epoch).is_some_and(|before| before != epoch) {
            self.close(creditor);
        }
    }

    /// Starts opening a lane to a creditor that listens at `addresses`, unless there is one.
    pub fn open(&mut self, now: Duration, creditor: InstanceId, addresses: &[Address], same_host: bool) {
        if self.state(creditor) == LaneState::Absent {
            self.dial(now, creditor, Route::new(addresses.to_vec(), same_host), None);
        }
    }

    /// Records the round-trip time of a query to `creditor` over a transport, or with `None` that it does not connect.
    /// Lanes that open later prefer a transport that connects, and one that is clearly faster.
    pub fn set_round_trip(&mut self, creditor: InstanceId, transport: usize, time: Option<Duration>) {
        self.paths.set_round_trip(creditor, transport, time);
    }

    /// Closes an idle lane if a better transport has been measured since it opened, so that [`open`](Self::open) uses
    /// that one. Call this only while nothing is borrowed from `creditor`.
    pub fn close_if_slower(&mut self, now: Duration, creditor: InstanceId, addresses: &[Address]) {
        let Some(lane) = self.lanes.get(&creditor) else { return };
        let is_idle = lane.is_open() && !lane.has_query_in_flight() && lane.unacknowledged.is_empty();
        let best = self.paths.choose(creditor, &self.config.transports, addresses, now).map(|(best, _)| best);
        if is_idle && best.is_some_and(|best| best != lane.route.transport && self.paths.is_measured(creditor, best)) {
            self.close(creditor);
        }
    }

    fn dial(&mut self, now: Duration, creditor: InstanceId, route: Route, failed: Option<(usize, String)>) {
        let Some((transport, address)) = self.paths.choose(creditor, &self.config.transports, &route.addresses, now)
        else {
            return self.give_up_opening(creditor, "no transport in common".into());
        };
        self.orders.push_back(LaneAction::Connect { creditor, transport, address: address.clone(), failed });
        self.dialing.insert(creditor, Route { transport, ..route });
    }

    /// The result of an [`LaneAction::Connect`]: the new connection, or why none could be started.
    pub fn handle_dialed(&mut self, now: Duration, creditor: InstanceId, link: Result<L, LaneError>) {
        match (self.dialing.remove(&creditor), link) {
            (Some(route), Err(error)) => self.try_next_transport(now, creditor, route, &error),
            (Some(route), Ok(link)) => match self.lanes.get_mut(&creditor) {
                Some(lane) => {
                    assert!(planted(Bug::Epoch), "a creditor has one lane at a time");
                    self.orders.push_back(LaneAction::Close(std::mem::replace(&mut lane.link, link)));
                }
                None => drop(self.lanes.insert(creditor, Lane::new(now, route, link))),
            },
            (None, link) => self.orders.extend(link.map(LaneAction::Close)),
        }
    }

    /// A lane's connection has failed. If the lane was still opening, the next transport is tried.
    pub fn handle_failed(&mut self, now: Duration, creditor: InstanceId, error: LaneError) {
        let Some(lane) = self.lanes.get(&creditor) else { return };
        let route = lane.route.clone();
        if !lane.is_open() {
            self.close(creditor);
            self.try_next_transport(now, creditor, route, &error);
        } else if planted(Bug::Epoch) && !lane.has_query_in_flight() {
            self.dial(now, creditor, route, None);
        } else {
            self.lose(creditor, error);
        }
    }

    fn try_next_transport(&mut self, now: Duration, creditor: InstanceId, route: Route, error: &LaneError) {
        let is_first_failure = self.paths.record_failure(creditor, route.transport, now);
        let address = route.address(&self.config.transports);
        let reason = address.map_or_else(|| error.to_string(), |address| format!("{address}: {error}"));
        if self.paths.has_untried(creditor, &self.config.transports, &route.addresses, now) {
            let failed = is_first_failure.then_some((route.transport, reason));
            self.dial(now, creditor, route, failed);
        } else {
            self.give_up_opening(creditor, reason);
        }
    }

    fn give_up_opening(&mut self, creditor: InstanceId, reason: String) {
        self.mark_out_of_reach(creditor);
        self.lost.push((creditor, LaneError::Unreachable(reason)));
    }

    /// True if the last attempt opened no lane to `creditor`. If gossip still arrives from it, a firewall is the likely
    /// cause.
    pub fn is_out_of_reach(&self, creditor: InstanceId) -> bool {
        self.out_of_reach.contains(&creditor)
    }

    /// Records that this rank, or another rank of its instance, could not open a lane to `creditor`.
    pub fn mark_out_of_reach(&mut self, creditor: InstanceId) {
        self.out_of_reach.insert(creditor);
    }

    /// Closes the lane to a creditor, if there is one, without reporting a loss.
    pub fn close(&mut self, creditor: InstanceId) {
        self.dialing.remove(&creditor);
        self.out_of_reach.remove(&creditor);
        self.orders.extend(self.lanes.remove(&creditor).map(|lane| LaneAction::Close(lane.link)));
    }

    /// Closes the lane to a creditor, if there is one, and reports the creditor as lost.
    pub fn lose(&mut self, creditor: InstanceId, error: LaneError) {
        if self.lanes.contains_key(&creditor) {
            self.close(creditor);
            self.lost.push((creditor, error));
        }
    }

    /// Loses the creditors of all lanes that `matches` selects.
    pub fn lose_all(&mut self, matches: impl Fn(&Lane<L>) -> bool, error: &LaneError) {
        self.creditors(matches).into_iter().for_each(|creditor| self.lose(creditor, error.clone()));
    }

    /// The creditors of the lanes that `matches` selects.
    pub fn creditors(&self, matches: impl Fn(&Lane<L>) -> bool) -> Vec<InstanceId> {
        self.lanes().filter(|(_, lane)| matches(lane)).map(|(creditor, _)| creditor).collect()
    }

    /// Fails the lanes that have not opened in time.
    pub fn tick(&mut self, now: Duration) {
        let is_late = |lane: &Lane<L>| lane.opening_since.is_some_and(|since| since + self.config.open_timeout <= now);
        for creditor in self.creditors(is_late) {
            self.handle_failed(now, creditor, LaneError::TimedOut("the lane to open"));
        }
    }

    pub fn deadline(&self) -> Option<Duration> {
        self.lanes.values().filter_map(|lane| Some(lane.opening_since? + self.config.open_timeout)).min()
    }

    /// Handles an untrusted message from a creditor.
    pub fn handle_message(&mut self, now: Duration, creditor: InstanceId, bytes: &[u8]) {
        let Some(lane) = self.lanes.get_mut(&creditor) else { return };
        let is_opening = !lane.is_open();
        let has_device_path = lane.exports.device.is_some();
        match LaneMessage::decode(bytes) {
            Ok(LaneMessage::Accept(accept)) if is_opening || planted(Bug::Epoch) => {
                lane.exports = Exports::new(accept);
                lane.opening_since = None;
                self.out_of_reach.remove(&creditor);
            }
            Ok(LaneMessage::Redirect(addresses)) if is_opening && !lane.route.is_redirected => {
                let route = lane.route.redirected(addresses, &self.config.transports);
                self.close(creditor);
                self.dial(now, creditor, route, None);
            }
            // The reason may be specific to this transport, so an opening lane tries the next one.
            Ok(LaneMessage::Refuse { reason }) => self.handle_failed(now, creditor, LaneError::Refused(reason)),
            Ok(LaneMessage::StepRefused { step, reason }) => {
                self.lose(creditor, LaneError::StepRefused { step, reason })
            }
            Ok(LaneMessage::Mapped) if has_device_path => lane.mapped = Some(Joins::Always),
            Ok(LaneMessage::MappedForPrefill) if has_device_path => lane.mapped = Some(Joins::Prompts),
            Ok(LaneMessage::Placed) if lane.unacknowledged.pop_front().is_some() => {}
            Ok(LaneMessage::Stored(slots)) if lane.exports.ring.as_mut().is_some_and(|ring| ring.release(slots)) => {}
            Ok(_) => self.lose(creditor, LaneError::Violation("an unexpected message")),
            Err(error) => self.lose(creditor, error.into()),
        }
    }

    // ---- leases -----------------------------------------------------------------------

    /// Records that the loans from `creditor` are valid at least until this time.
    pub fn set_lease(&mut self, creditor: InstanceId, until: Duration) {
        self.leases.insert(creditor, until);
    }

    /// Loses a creditor whose lease may have expired. Otherwise a process that was paused for longer than a lease would
    /// read and write blocks that belong to another request by now. On shared memory the creditor cannot reject a
    /// write, so this check before each one is the only protection.
    fn check_lease(&mut self, now: Duration, creditor: InstanceId) {
        if self.leases.get(&creditor).is_some_and(|until| *until <= now) && !planted(Bug::Lease) {
            self.lose(creditor, LaneError::LeaseExpired);
        }
    }

    /// Checks the leases of the lanes that `matches` selects. Call it after a direct step, whose queries the creditor's
    /// host has not validated.
    pub fn check_leases(&mut self, now: Duration, matches: impl Fn(&Lane<L>) -> bool) {
        self.creditors(matches).into_iter().for_each(|creditor| self.check_lease(now, creditor));
    }

    // ---- a step -----------------------------------------------------------------------

    /// Begins a step that attends to `parts`. Creditors without an open lane or a valid lease are lost.
    pub fn begin_step(&mut self, now: Duration, parts: impl IntoIterator<Item = RemotePart>, writes: &[BlockMove]) {
        self.has_sent_plans = false;
        self.half = None;
        for (creditor, lane) in &mut self.lanes {
            lane.begin_step();
            lane.has_unplaced_writes |= writes.iter().any(|write| write.creditor == *creditor);
        }
        for part in parts {
            match self.lanes.get_mut(&part.creditor).filter(|lane| lane.is_open()) {
                Some(lane) => lane.add(part),
                None => self.lost.push((part.creditor, LaneError::NotOpen)),
            }
        }
        self.check_leases(now, Lane::is_used);
    }

    /// Makes the calls that follow apply to one half of a split step.
    pub fn select_half(&mut self, half: u8) {
        self.half = Some(half);
        self.lanes.values_mut().for_each(|lane| lane.select_half(half));
    }

    /// The selected half; `None` if the step is not split.
    pub fn half(&self) -> Option<u8> {
        self.half
    }

    /// Sends each creditor the plan of the step or of the selected half, and its selected keys, unless it has them.
    /// Returns true on the step's first call. A step that `is_graph` is direct on the lanes whose GPUs have mapped each
    /// other's inbox, and [relayed](super::wire::StepPlan::relayed_graph) on the others.
    pub fn send_plans(&mut self, is_graph: bool, send: impl FnMut(&mut L, &[u8]) -> Result<(), LaneError>) -> bool {
        let is_first = !std::mem::replace(&mut self.has_sent_plans, true);
        if is_first || self.half.is_some() || self.lanes.values().any(Lane::is_sparse) {
            self.step += 1;
            let step = self.step;
            self.send_to_each(|_, lane| lane.take_plan(step, is_graph).into_iter().chain(lane.take_selection()), send);
        }
        is_first
    }

    /// The lanes that get queries in this step, or in its selected half. With sparse attention, in the current layer.
    pub fn queried(&mut self) -> impl Iterator<Item = (InstanceId, &mut Lane<L>)> {
        self.lanes_mut().filter(|(_, lane)| lane.has_keys())
    }

    /// True if the step attends only to local keys.
    pub fn is_local(&self) -> bool {
        self.lanes.values().all(|lane| !lane.is_used())
    }

    /// A lane whose partial has not arrived, with its creditor.
    pub fn awaited(&self) -> Option<(InstanceId, &Lane<L>)> {
        self.lanes().find(|(_, lane)| lane.awaits_partial())
    }

    /// Loses a creditor whose partial [`Lane::accept_partial`] has not accepted.
    pub fn reject_partial(&mut self, creditor: InstanceId) {
        if !planted(Bug::LatePartial) {
            self.rejected += 1;
            self.lose(creditor, LaneError::Violation("a partial that answers no query"));
        }
    }

    /// Loses every creditor whose partial is still [`awaited`](Self::awaited).
    pub fn time_out_partials(&mut self) {
        if planted(Bug::LatePartial) {
            return self.lanes.values_mut().for_each(Lane::forget_queries);
        }
        self.rejected += self.creditors(Lane::awaits_partial).len() as u64;
        self.lose_all(Lane::awaits_partial, &LaneError::TimedOut("a partial"));
    }

    // ---- writing KV to creditors ------------------------------------------------------

    /// True if the creditor's staging ring has no free slot. It frees some after [`announce`](Self::announce).
    pub fn is_ring_full(&self, creditor: InstanceId) -> bool {
        self.lanes.get(&creditor).and_then(|lane| lane.exports.ring.as_ref()).is_some_and(|ring| ring.is_full())
    }

    /// The destination of one layer of an rBlock, or `None` if its creditor is lost. Call this right before the write,
    /// because it checks the lease.
    pub fn target(&mut self, now: Duration, moved: &BlockMove, layer: usize) -> Option<Target<'_, L>> {
        let BlockMove { creditor, placement: Placement { block, .. }, .. } = *moved;
        assert!(layer < self.config.shape.layers as usize, "layer {layer} is outside the rBlock");
        self.check_lease(now, creditor);
        if block >= self.lanes.get(&creditor).filter(|lane| lane.is_open())?.exports.blocks {
            self.lose(creditor, LaneError::Violation("a loan of a block outside its pool"));
        }
        let Lane { link, exports, .. } = self.lanes.get_mut(&creditor)?;
        let layer = layer as u32 + exports.first_layer;
        let index = match &mut exports.ring {
            Some(ring) => u64::from(ring.push(layer, block)),
            None => u64::from(layer) * u64::from(exports.blocks) + u64::from(block),
        };
        Some(Target { link, key: &exports.pool, offset: index * self.config.shape.layer_bytes() as u64 })
    }

    /// Tells the creditors which slots of their staging rings have been written since the last call.
    pub fn announce(&mut self, send: impl FnMut(&mut L, &[u8]) -> Result<(), LaneError>) {
        let stores = |_, lane: &mut Lane<L>| {
            let stores = lane.exports.ring.as_mut().map(|ring| ring.take_unannounced()).unwrap_or_default();
            stores.into_iter().map(|store| LaneMessage::Store(store).encode())
        };
        self.send_to_each(stores, send);
    }

    /// Tells the creditors that all layers of `moves` have been written, so that later steps may attend to them.
    ///
    /// A creditor that the step has written to gets a message even if none of those blocks is wanted any more, for
    /// example because their sequence has ended. Its acknowledgment keeps the repayment from overtaking the writes.
    pub fn place(&mut self, moves: &[BlockMove], send: impl FnMut(&mut L, &[u8]) -> Result<(), LaneError>) {
        let mut count = self.placements;
        let messages = |creditor, lane: &mut Lane<L>| {
            let placements: Vec<_> = moves.iter().filter(|it| it.creditor == creditor).map(|it| it.placement).collect();
            let is_empty = std::mem::take(&mut lane.has_unplaced_writes) && placements.is_empty();
            let message = |part: &[Placement]| {
                count += 1;
                lane.unacknowledged.push_back(count);
                LaneMessage::Place(part.to_vec()).encode()
            };
            placements.chunks(MAX_PLACEMENTS).chain(is_empty.then_some(&[][..])).map(message).collect::<Vec<_>>()
        };
        self.send_to_each(messages, send);
        self.placements = count;
    }

    pub fn has_unplaced_writes(&self) -> bool {
        self.lanes.values().any(|lane| lane.has_unplaced_writes)
    }

    /// The number of placement messages sent so far.
    pub fn placements(&self) -> u64 {
        self.placements
    }

    /// True if each of the first `placements` messages has been acknowledged, or its lane is closed.
    pub fn is_acknowledged(&self, placements: u64) -> bool {
        self.lanes.values().all(|lane| lane.unacknowledged.front().is_none_or(|oldest| *oldest > placements))
    }

    /// Sends each lane's `messages`, and marks a creditor as lost if that fails.
    fn send_to_each<M: IntoIterator<Item = Vec<u8>>>(
        &mut self,
        mut messages: impl FnMut(InstanceId, &mut Lane<L>) -> M,
        mut send: impl FnMut(&mut L, &[u8]) -> Result<(), LaneError>,
    ) {
        let mut failed = Vec::new();
        for (creditor, lane) in self.lanes_mut() {
            let sent = messages(creditor, lane).into_iter().try_for_each(|bytes| send(&mut lane.link, &bytes));
            failed.extend(sent.err().map(|error| (creditor, error)));
        }
        failed.into_iter().for_each(|(creditor, error)| self.lose(creditor, error));
    }
}

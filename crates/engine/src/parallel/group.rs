//! A rank's connections to the rest of its instance.

use std::ops::Range;
use std::sync::{Arc, Mutex};

use distkv_model::share::Layout;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::carrier::Carrier;
use super::formation::{Assignment, Greeting, Listeners, Member};
use super::links::{Links, Patience, Queue};
use super::shm_exchange::ShmExchange;
use super::watch::{Ending, Watch};
use crate::attention::fallback::{Cause, Fallback};
use crate::updates::lock;

/// The leader's index in its instance.
pub(super) const LEADER: usize = 0;

pub struct Group {
    pub layout: Layout,
    /// This rank's index in `members`.
    pub index: usize,
    /// The instance's ranks, stage by stage.
    pub members: Vec<Member>,
    /// The transport that carries the ranks' messages.
    pub transport: &'static str,
    /// Size of the residual stream; see [`set_hidden`](Self::set_hidden).
    pub(super) hidden: usize,
    // Dropped before `shm`, so that peers learn why this rank leaves before they miss it.
    pub(super) links: Links,
    /// Set if the stage has several ranks, all on one host.
    pub(super) shm: Option<Arc<Mutex<ShmExchange>>>,
    /// What a collective sends, and what it receives.
    pub(super) values: [Vec<f32>; 2],
}

impl Group {
    pub fn connect(listeners: Listeners, assignment: Assignment, patience: Patience) -> Result<Self, Ending> {
        let Assignment { instance, index, members, .. } = assignment;
        let layout = members[index].layout();
        let greeting = Greeting { instance, index };
        let common = listeners.choose(&members).map_err(|error| Ending::Failed(error.0))?;
        let transport = common.links.name();
        let others = || members.iter().enumerate().filter(|(other, _)| *other != index);
        let in_stage = |other: usize| layout.stage(other) == layout.stage(index);
        let spans_hosts = others().any(|(other, member)| in_stage(other) && member.host_id != members[index].host_id);
        let is_neighbor = |other: usize| index.min(other) == LEADER || index.abs_diff(other) == layout.tensor;
        let linked: Vec<_> =
            others().filter(|(other, _)| is_neighbor(*other) || spans_hosts && in_stage(*other)).collect();
        let peers_on = |transport: &str| -> Vec<_> {
            let peer = |&(other, member): &(usize, &Member)| match transport {
                "tcp" => member.peer(other, member.management_address()),
                _ => member.peer(other, member.link_address(transport)),
            };
            linked.iter().map(peer).collect()
        };
        let (links, inboxes) =
            Links::start(common.links, &members[index].name(), greeting, peers_on(transport), patience)
                .map_err(|error| Ending::Failed(error.0))?;
        let candidates: Vec<_> = common.rdma.into_iter().map(|rdma| (peers_on(rdma.name()), rdma)).collect();
        let stage = others().filter(|(other, _)| in_stage(*other));
        let peers = stage.map(|(other, member)| member.peer(other, member.all_reduce.as_deref())).collect();
        let shm = common.all_reduce.filter(|_| !spans_hosts);
        let shm = shm.map(|shm| ShmExchange::connect(shm, greeting, peers, links.watch().clone())).transpose()?;
        let shm = shm.map(|shm| Arc::new(Mutex::new(shm)));
        let mut group = Self { layout, index, members, transport, hidden: 0, links, shm, values: Default::default() };
        // A rank that fails from now on can tell the leader why.
        group.agree((), |_| Ok(()))?;
        let mut failures = Vec::new();
        for (peers, rdma) in candidates {
            let name = rdma.name();
            let peers = peers.into_iter().zip(inboxes.iter().cloned()).collect();
            let carrier = Carrier::start(rdma, greeting, group.watch(), peers, patience.silence)?;
            let first_failure = |proofs: Vec<Result<(), String>>| Ok(proofs.into_iter().find_map(Result::err));
            match group.agree_in(Queue::Choice, carrier.await_proof(), first_failure)? {
                Some(failure) => failures.push((name, failure.replace(char::is_control, " "))),
                None => {
                    group.links.switch_to(carrier);
                    group.transport = name;
                    break;
                }
            }
        }
        if let Some((name, failure)) =
            failures.first().filter(|_| group.transport == transport && !common.may_fall_back)
        {
            let remedy = Cause::NotConnected(name).remedy();
            let reason = format!("{name} does not connect the ranks, and TCP is not allowed ({failure}); {remedy}");
            return Err(group.watch().end(Ending::Failed(reason)));
        }
        for (name, failure) in failures.into_iter().filter(|_| group.is_leader()) {
            Fallback::new(Cause::NotConnected(name), failure).log();
        }
        tracing::info!(transport = group.transport, "the ranks of the instance are connected");
        Ok(group)
    }

    pub fn is_leader(&self) -> bool {
        self.index == LEADER
    }

    pub(super) fn followers(&self) -> Range<usize> {
        LEADER + 1..self.members.len()
    }

    pub fn watch(&self) -> &Watch {
        self.links.watch()
    }

    /// Must be called before the first step.
    pub fn set_hidden(&mut self, hidden: usize) {
        self.hidden = hidden;
    }

    /// Collects one value from every rank at the leader, and returns what it decides on all ranks.
    pub fn agree<T, U>(
        &self,
        own: T,
        decide: impl FnOnce(Vec<T>) -> Result<U, Box<dyn std::error::Error>>,
    ) -> Result<U, Ending>
    where
        T: Serialize + DeserializeOwned,
        U: Serialize + DeserializeOwned,
    {
        self.agree_in(Queue::Data, own, decide)
    }

    fn agree_in<T: Serialize + DeserializeOwned, U: Serialize + DeserializeOwned>(
        &self,
        queue: Queue,
        own: T,
        decide: impl FnOnce(Vec<T>) -> Result<U, Box<dyn std::error::Error>>,
    ) -> Result<U, Ending> {
        if !self.is_leader() {
            self.send_json(LEADER, queue, &own)?;
            return self.receive_json(LEADER, queue);
        }
        let others = self.followers().map(|from| self.receive_json(from, queue));
        let all = std::iter::once(Ok(own)).chain(others).collect::<Result<_, _>>()?;
        let decision = decide(all).map_err(|reason| self.watch().end(Ending::Failed(reason.to_string())))?;
        self.followers().try_for_each(|to| self.send_json(to, queue, &decision)).map(|()| decision)
    }

    /// Returns the bits that are set on all ranks. Like [`agree`](Self::agree), it waits for as long as they are alive.
    pub fn common_bits(&self, own: u32) -> Result<u32, Ending> {
        self.agree(own, |all| Ok(all.into_iter().fold(own, |common, bits| common & bits)))
    }

    /// The parent's side of the `exchange` of [`check_nccl`](distkv_model::share::check_nccl). All ranks call it once:
    /// with their check's bytes, or with `None` if it has failed before that. Returns the leader's bytes, unless one has.
    pub fn exchange_nccl_id(&self, own: Option<Vec<u8>>) -> Result<Option<Vec<u8>>, Ending> {
        self.agree(own, |all| Ok(all.into_iter().collect::<Option<Vec<_>>>().map(|mut all| all.swap_remove(LEADER))))
    }

    fn send_json(&self, to: usize, queue: Queue, value: &impl Serialize) -> Result<(), Ending> {
        self.links.send(to, queue, serde_json::to_vec(value).map_err(|error| self.watch().fail(error))?);
        Ok(())
    }

    fn receive_json<T: DeserializeOwned>(&self, from: usize, queue: Queue) -> Result<T, Ending> {
        serde_json::from_slice(&self.links.receive(from, queue)?).map_err(|error| self.malformed(from, error))
    }

    pub(super) fn send_values(&self, to: usize, queue: Queue, values: &[f32]) {
        self.links.send(to, queue, encode_values(values));
    }

    /// Receives exactly `count` values.
    pub(super) fn receive_values(
        &self,
        from: usize,
        queue: Queue,
        count: usize,
        to: &mut Vec<f32>,
    ) -> Result<(), Ending> {
        let bytes = self.links.receive(from, queue)?;
        if bytes.len() != count * size_of::<f32>() {
            return Err(self.malformed(from, format_args!("{} bytes instead of {count} values", bytes.len())));
        }
        to.clear();
        to.extend(bytes.as_chunks().0.iter().copied().map(f32::from_le_bytes));
        Ok(())
    }

    /// See [`ShmExchange::exchange`]. A stage that spans hosts uses the links.
    pub(super) fn exchange<'a>(
        &mut self,
        ranks: Range<usize>,
        to: impl Fn(usize) -> &'a [f32],
        mut take: impl FnMut(usize, usize, &[f32]),
    ) -> Result<(), Ending> {
        if let Some(shm) = &self.shm {
            return lock(shm).exchange(ranks, to, take);
        }
        let others = ranks.clone().filter(|other| *other != self.index);
        others.for_each(|other| self.links.send(other, Queue::Sums, encode_values(to(other))));
        let own = to(self.index);
        let mut received = Vec::new();
        for rank in ranks {
            if rank != self.index {
                self.receive_values(rank, Queue::Sums, own.len(), &mut received)?;
            }
            take(rank, 0, if rank == self.index { own } else { &received });
        }
        Ok(())
    }

    pub(super) fn malformed(&self, from: usize, problem: impl std::fmt::Display) -> Ending {
        self.watch().end(Ending::Failed(format!("{} sent a malformed message: {problem}", self.members[from].name())))
    }
}

fn encode_values(values: &[f32]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_le_bytes()).collect()
}

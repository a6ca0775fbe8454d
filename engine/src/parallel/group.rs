//! A rank's connections to the rest of its instance.

use std::ops::Range;
use std::time::Duration;

use distkv_compute::device::Device;
use distkv_model::share::{Collectives, Layout};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::all_reduce::AllReduce;
use super::formation::{Assignment, Greeting, Listeners, Member};
use super::links::{Ending, Links, Queue, Watch};

/// The leader's index in its instance.
pub(super) const LEADER: usize = 0;

pub struct Group {
    pub layout: Layout,
    /// This rank's index in `members`.
    pub index: usize,
    /// The instance's ranks, stage by stage.
    pub members: Vec<Member>,
    /// The transport between stages.
    pub transport: &'static str,
    /// Size of the residual stream; see [`set_hidden`](Self::set_hidden).
    hidden: usize,
    // Dropped before `all_reduce`, so that peers learn why this rank leaves before they miss it.
    pub(super) links: Links,
    /// Set if the stage has several ranks, all on one host.
    all_reduce: Option<AllReduce>,
    values: Vec<f32>,
}

impl Group {
    /// A rank that sends nothing for `silence` has failed.
    pub fn connect(listeners: Listeners, assignment: Assignment, silence: Duration) -> Result<Self, Ending> {
        let Assignment { instance, index, members, .. } = assignment;
        let (layout, greeting) = (members[index].layout(), Greeting { instance, index });
        let (for_links, for_all_reduce) = listeners.choose(&members).map_err(|error| Ending::Failed(error.0))?;
        let transport = for_links.name();
        let others = || members.iter().enumerate().filter(|(other, _)| *other != index);
        let in_stage = |other: usize| layout.stage(other) == layout.stage(index);
        let spans_hosts = others().any(|(other, member)| in_stage(other) && member.host_id != members[index].host_id);
        let is_neighbor = |other: usize| index.min(other) == LEADER || index.abs_diff(other) == layout.tensor;
        let linked = others().filter(|(other, _)| is_neighbor(*other) || spans_hosts && in_stage(*other));
        let peers = linked.map(|(other, member)| member.peer(other, member.link_address(transport))).collect();
        let links = Links::start(for_links, (&members[index].name(), greeting), peers, silence)
            .map_err(|error| Ending::Failed(error.0))?;
        let stage = others().filter(|(other, _)| in_stage(*other));
        let peers = stage.map(|(other, member)| member.peer(other, member.all_reduce.as_deref())).collect();
        let shm = for_all_reduce.filter(|_| !spans_hosts);
        let all_reduce = shm.map(|shm| AllReduce::connect(shm, greeting, peers, links.watch().clone()));
        let all_reduce = all_reduce.transpose()?;
        let group = Self { layout, index, members, transport, hidden: 0, links, all_reduce, values: Vec::new() };
        // A rank that fails from now on can tell the leader why.
        group.agree((), |_| Ok(())).map(|()| group)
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
        if !self.is_leader() {
            self.send_json(LEADER, &own)?;
            return self.receive_json(LEADER);
        }
        let others = self.followers().map(|from| self.receive_json(from));
        let all = std::iter::once(Ok(own)).chain(others).collect::<Result<_, _>>()?;
        let decision = decide(all).map_err(|reason| self.watch().end(Ending::Failed(reason.to_string())))?;
        self.followers().try_for_each(|to| self.send_json(to, &decision)).map(|()| decision)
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

    fn send_json(&self, to: usize, value: &impl Serialize) -> Result<(), Ending> {
        self.links.send(to, Queue::Data, serde_json::to_vec(value).map_err(|error| self.watch().fail(error))?);
        Ok(())
    }

    fn receive_json<T: DeserializeOwned>(&self, from: usize) -> Result<T, Ending> {
        serde_json::from_slice(&self.links.receive(from, Queue::Data)?).map_err(|error| self.malformed(from, error))
    }

    pub(super) fn send_values(&self, to: usize, values: &[f32]) {
        self.links.send(to, Queue::Data, encode_values(values));
    }

    /// Receives exactly `count` values.
    pub(super) fn receive_values(&self, from: usize, count: usize, to: &mut Vec<f32>) -> Result<(), Ending> {
        self.receive_in(Queue::Data, from, count, to)
    }

    fn receive_in(&self, queue: Queue, from: usize, count: usize, to: &mut Vec<f32>) -> Result<(), Ending> {
        let bytes = self.links.receive(from, queue)?;
        if bytes.len() != count * size_of::<f32>() {
            return Err(self.malformed(from, format_args!("{} bytes instead of {count} values", bytes.len())));
        }
        to.clear();
        to.extend(bytes.as_chunks().0.iter().copied().map(f32::from_le_bytes));
        Ok(())
    }

    /// The all-reduce of a stage that spans hosts. It adds in the order of the ranks, as [`AllReduce`] does.
    fn sum_over_links(&self, values: &mut Vec<f32>) -> Result<(), Ending> {
        let first = self.index - self.layout.tensor_rank(self.index);
        let (stage, bytes) = (first..first + self.layout.tensor, encode_values(values));
        stage
            .clone()
            .filter(|other| *other != self.index)
            .for_each(|other| self.links.send(other, Queue::Sums, bytes.clone()));
        let (own, mut received) = (std::mem::take(values), Vec::new());
        for rank in stage {
            if rank != self.index {
                self.receive_in(Queue::Sums, rank, own.len(), &mut received)?;
            }
            let term = if rank == self.index { &own } else { &received };
            match rank == first {
                true => values.clone_from(term),
                false => values.iter_mut().zip(term).for_each(|(sum, x)| *sum += x),
            }
        }
        Ok(())
    }

    pub(super) fn malformed(&self, from: usize, problem: impl std::fmt::Display) -> Ending {
        self.watch().end(Ending::Failed(format!("{} sent a malformed message: {problem}", self.members[from].name())))
    }

    /// Runs `operation` on a buffer of `len` values, unless the instance has ended. Its failure ends the instance.
    fn with_values(&mut self, len: usize, operation: impl FnOnce(&mut Self, &mut Vec<f32>) -> anyhow::Result<()>) {
        if self.watch().ending().is_none() {
            let mut values = std::mem::take(&mut self.values);
            values.resize(len, 0.0);
            let _ = operation(self, &mut values).map_err(|error| self.watch().fail(error));
            self.values = values;
        }
    }
}

fn encode_values(values: &[f32]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_le_bytes()).collect()
}

/// Through host memory. After a step, [`Watch::ending`] tells whether its results are valid.
impl<D: Device> Collectives<D> for Group {
    fn all_reduce(&mut self, device: &mut D, x: &mut D::Buffer, rows: usize, cols: Option<usize>) {
        self.with_values(rows * cols.unwrap_or(self.hidden), |group, values| {
            device.download(x, rows, values)?;
            match &mut group.all_reduce {
                Some(all_reduce) => all_reduce.sum(values)?,
                None => group.sum_over_links(values)?,
            }
            Ok(device.upload(values, rows, x)?)
        });
    }

    fn receive_hidden(&mut self, device: &mut D, x: &mut D::Buffer, rows: usize) {
        self.with_values(rows * self.hidden, |group, values| {
            group.receive_values(group.index - group.layout.tensor, values.len(), values)?;
            Ok(device.upload(values, rows, x)?)
        });
    }

    fn send_hidden(&mut self, device: &mut D, x: &D::Buffer, rows: usize) {
        self.with_values(rows * self.hidden, |group, values| {
            device.download(x, rows, values)?;
            group.send_values(group.index + group.layout.tensor, values);
            Ok(())
        });
    }
}

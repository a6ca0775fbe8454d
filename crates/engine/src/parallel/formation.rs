//! Divides the ranks of a job into instances. Each rank introduces itself to the job's rank 0, the [`Coordinator`], which
//! tells it the members of its instance.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use distkv_error::Problem;
use distkv_fabric::call::{Incoming, Messenger};
use distkv_fabric::{Address, PeerId, Transport};
use distkv_model::share::Layout;
use serde::{Deserialize, Serialize};

use super::agreement::{self, Agreement, Party, Terms};
use super::watch::Ending;

/// Ranks must be of one release, whatever this is; it tells releases apart before they parse each other's messages.
const PROTOCOL: &[u8] = concat!("distkv ranks 13 ", env!("CARGO_PKG_VERSION"), "\n").as_bytes();
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_ASSIGNMENT_BYTES: usize = 16 << 20;
/// How long the coordinator waits for the ranks to take their assignments.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// A rank, as it introduces itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// In the job.
    pub rank: u32,
    pub tensor_size: usize,
    pub pipeline_size: usize,
    /// The number of its instance, if a layout has given it one.
    pub instance: Option<u32>,
    /// Equal for ranks that can share memory.
    pub host_id: u64,
    pub host: String,
    pub pid: u32,
    /// Bytes of memory that it may use.
    pub memory: u64,
    /// The addresses of its [`Listeners`].
    pub links: Vec<String>,
    pub management: Option<String>,
    pub all_reduce: Option<String>,
    /// Where it serves weights to other ranks, the preferred transport first.
    pub loader: Vec<String>,
}

/// What a rank sends to the coordinator.
#[derive(Serialize, Deserialize)]
pub struct Introduction {
    pub member: Member,
    pub terms: Terms,
}

/// A rank that takes part in reading the weights.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Loader {
    pub rank: u32,
    pub host_id: u64,
    pub address: String,
}

/// The `members` that serve weights, with their addresses of the first transport that all have.
pub fn loaders(members: &[&Member]) -> Vec<Loader> {
    let members: Vec<_> = members.iter().filter(|member| !member.loader.is_empty()).collect();
    let with_transport_of = |first: &String| {
        let loader = |Member { rank, host_id, loader, .. }: &Member| {
            let address = loader.iter().find(|address| address.split("://").next() == first.split("://").next())?;
            Some(Loader { rank: *rank, host_id: *host_id, address: address.clone() })
        };
        members.iter().map(|member| loader(member)).collect()
    };
    members.first().and_then(|first| first.loader.iter().find_map(with_transport_of)).unwrap_or_default()
}

impl Member {
    pub fn layout(&self) -> Layout {
        Layout { tensor: self.tensor_size, pipeline: self.pipeline_size }
    }

    pub fn name(&self) -> String {
        format!("rank {} on {}", self.rank, self.host.escape_debug())
    }

    pub(super) fn link_address(&self, transport: &str) -> Option<&str> {
        self.links.iter().map(String::as_str).find(|address| address.split("://").next() == Some(transport))
    }

    /// Where its links listen if a carrier takes the messages.
    pub(super) fn management_address(&self) -> Option<&str> {
        self.management.as_deref().or_else(|| self.link_address("tcp"))
    }

    pub(super) fn peer(&self, index: usize, address: Option<&str>) -> Peer {
        Peer { index, name: self.name(), address: Address(address.unwrap_or_default().into()) }
    }
}

/// Another rank of the instance.
pub(super) struct Peer {
    pub index: usize,
    pub name: String,
    pub address: Address,
}

impl Peer {
    pub fn failed(&self, problem: impl std::fmt::Display) -> Ending {
        Ending::Failed(format!("{} {problem}", self.name))
    }
}

/// Identifies a rank when it connects to another of its instance.
#[derive(Clone, Copy)]
pub(super) struct Greeting {
    pub instance: u64,
    pub index: usize,
}

impl Greeting {
    /// The later rank connects to the earlier one; `None` if that is the peer's part.
    pub fn connect(
        self,
        peer: &Peer,
        connect: impl FnOnce(&Address, &[u8]) -> distkv_fabric::Result<PeerId>,
    ) -> Result<Option<PeerId>, Problem> {
        let connecting = (peer.index < self.index).then(|| connect(&peer.address, &self.hello()));
        connecting.transpose().map_err(|error| Problem(format!("cannot connect to {}: {error}", peer.name)))
    }

    pub fn hello(self) -> Vec<u8> {
        [self.instance, self.index as u64].map(u64::to_le_bytes).concat()
    }

    /// The index of the rank that sent `hello`.
    pub fn accept(self, hello: &[u8]) -> Option<usize> {
        let index = hello.strip_prefix(&self.instance.to_le_bytes())?.try_into().ok()?;
        usize::try_from(u64::from_le_bytes(index)).ok().filter(|index| *index > self.index)
    }
}

/// The transports at which a rank can be reached.
pub struct Listeners {
    /// For steps, hidden states and logits; the preferred one first.
    pub links: Vec<Box<dyn Transport>>,
    /// TCP, if `links` has RDMA but must not fall back to TCP. It carries only the ranks' heartbeats.
    pub management: Option<Box<dyn Transport>>,
    /// Shared memory, with tensor parallelism. A stage that spans hosts uses its links instead.
    pub all_reduce: Option<Box<dyn Transport>>,
}

/// The transports that all ranks of an instance have.
pub(super) struct Common {
    /// The RDMA transports, the preferred one first. The ranks use the first that proves to connect them.
    pub rdma: Vec<Box<dyn Transport>>,
    /// The transport of the links, which is TCP if there is an RDMA transport.
    pub links: Box<dyn Transport>,
    /// The links may carry the messages themselves.
    pub may_fall_back: bool,
    pub all_reduce: Option<Box<dyn Transport>>,
}

impl Listeners {
    pub fn link_addresses(&self) -> Vec<String> {
        self.links.iter().filter(|transport| transport.is_up()).map(|transport| transport.address().0).collect()
    }

    /// Keeps the transports that all `members` have, in the leader's order.
    pub(super) fn choose(self, members: &[Member]) -> Result<Common, Problem> {
        let reaches = |name: &str, member: &Member| {
            member.link_address(name).is_some() && (name != "shm" || member.host_id == members[0].host_id)
        };
        let names = members[0].links.iter().filter_map(|address| address.split("://").next());
        let Self { links: mut own, management, all_reduce } = self;
        let mut rdma = Vec::new();
        let mut take = |name: &str| Some(own.remove(own.iter().position(|transport| transport.name() == name)?));
        for transport in names.filter(|name| members.iter().all(|member| reaches(name, member))).filter_map(&mut take) {
            match transport.name() {
                "verbs" | "ofi" => rdma.push(transport),
                _ => return Ok(Common { rdma, links: transport, may_fall_back: true, all_reduce }),
            }
        }
        let links = management.or_else(|| take("tcp")).filter(|_| !rdma.is_empty());
        let links = links.ok_or("the ranks of the instance have no transport in common (--fabric)")?;
        Ok(Common { rdma, links, may_fall_back: false, all_reduce })
    }
}

/// A rank's place in the job.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Assignment {
    /// A random number that all ranks of the job share.
    pub job: u64,
    /// A random number that the ranks of one instance share.
    pub instance: u64,
    /// The number of instances in the job.
    pub instances: usize,
    /// The instance's ranks, stage by stage, and this rank's index among them.
    pub members: Vec<Member>,
    pub index: usize,
    /// The fabric address of rank 0's node, which the other instances join.
    pub seed: Option<SocketAddr>,
    /// Of the whole job.
    pub loaders: Vec<Loader>,
    pub agreement: Agreement,
}

/// The divisors of `number`, as a list for a message.
pub fn divisors(number: usize) -> String {
    let divisors = (1..=number).filter(|divisor| number.is_multiple_of(*divisor));
    divisors.map(|divisor| divisor.to_string()).collect::<Vec<_>>().join(", ")
}

/// Returns the members of each instance. Stages and instances take consecutive ranks, host by host, so that they span
/// few hosts however the launcher has numbered the ranks.
fn divide(mut members: Vec<Member>) -> Result<Vec<Vec<Member>>, Problem> {
    members.sort_by_key(|member| member.rank);
    if members.iter().any(|member| member.instance.is_some()) {
        return divide_as_laid_out(&members);
    }
    let layout = members[0].layout();
    if let Some(other) = members.iter().find(|member| member.layout() != layout) {
        let name = other.name();
        let theirs = other.layout();
        return Err(Problem(format!("{name} has the tensor and pipeline sizes {theirs}, but rank 0 has {layout}")));
    }
    let hosts: Vec<_> = members.iter().map(|member| member.host_id).collect();
    members.sort_by_key(|member| hosts.iter().position(|host| *host == member.host_id));
    Ok(members.chunks(layout.ranks()).map(<[_]>::to_vec).collect())
}

/// A layout has given its instances consecutive ranks. Tensor parallelism across hosts is far slower than it was planned
/// to be, so that is refused unless no host has room for the stage.
fn divide_as_laid_out(members: &[Member]) -> Result<Vec<Vec<Member>>, Problem> {
    let on_host = |host_id| members.iter().filter(|member| member.host_id == host_id).count();
    let checked = |ranks: &[Member]| {
        let first = &ranks[0];
        let layout = ranks[0].layout();
        if first.instance.is_none() || ranks.len() != layout.ranks() || ranks.iter().any(|it| it.layout() != layout) {
            return Err(Problem(format!("{} and its neighbors have read different layouts", first.name())));
        }
        for stage in ranks.chunks(layout.tensor) {
            let elsewhere = stage.iter().find(|member| member.host_id != stage[0].host_id);
            if let Some(other) = elsewhere.filter(|_| stage.iter().any(|it| on_host(it.host_id) >= layout.tensor)) {
                return Err(Problem(format!(
                    "{} and {} are tensor-parallel ranks of one instance, but on different hosts; fill each host with \
                     consecutive ranks (`srun --ntasks-per-node N -m block`, `mpirun --map-by ppr:N:node`), and order the \
                     layout so that no entry crosses a host",
                    stage[0].name(),
                    other.name()
                )));
            }
        }
        Ok(ranks.to_vec())
    };
    members.chunk_by(|a, b| a.instance == b.instance).map(checked).collect()
}

type Reply = Result<Assignment, Problem>;

fn encode(value: &impl Serialize) -> Vec<u8> {
    [PROTOCOL, &serde_json::to_vec(value).expect("the value has only string keys")].concat()
}

fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, Problem> {
    let json = bytes.strip_prefix(PROTOCOL).ok_or("the ranks of a job must run the same release")?;
    serde_json::from_slice(json).map_err(|error| Problem(format!("a rank sent a malformed message: {error}")))
}

/// Rank 0's part.
pub struct Coordinator {
    messenger: Messenger,
    size: usize,
    /// The ranks so far, with their connections.
    members: Vec<(Member, Option<PeerId>)>,
    /// By rank.
    terms: BTreeMap<u32, Terms>,
    failure: Option<Problem>,
}

impl Coordinator {
    /// `size`, the number of ranks, must be a multiple of the ranks of an instance.
    pub fn new(transport: Box<dyn Transport>, own: Introduction, size: usize) -> Self {
        let terms = [(own.member.rank, own.terms)].into();
        Self { messenger: Messenger::new(transport, 0), size, members: vec![(own.member, None)], terms, failure: None }
    }

    pub fn address(&self) -> Address {
        self.messenger.address()
    }

    /// Takes in the ranks that have connected. Returns true if there is no point in waiting for more.
    pub fn admit(&mut self) -> bool {
        self.failure = self.failure.take().or(self.poll(Duration::ZERO).err());
        self.failure.is_some() || self.members.len() == self.size
    }

    /// Returns the first failure.
    fn poll(&mut self, timeout: Duration) -> Result<(), Problem> {
        let events = self.messenger.poll(timeout).map_err(|error| error.to_string())?;
        let mut result = Ok(());
        events.into_iter().for_each(|(peer, event)| result = result.clone().and(self.on_event(peer, event)));
        result
    }

    fn on_event(&mut self, peer: PeerId, event: Incoming) -> Result<(), Problem> {
        match (event, self.members.iter().position(|(_, id)| *id == Some(peer))) {
            (Incoming::Accepted(hello), _) => {
                let Introduction { member: new, terms } = decode(&hello)?;
                if new.rank as usize >= self.size || self.members.iter().any(|(known, _)| known.rank == new.rank) {
                    return Err(Problem(format!("{} is not a new rank of this job of {}", new.name(), self.size)));
                }
                self.terms.insert(new.rank, terms);
                self.members.push((new, Some(peer)));
            }
            (Incoming::Closed(reason), Some(index)) => {
                self.members[index].1 = None;
                return Err(Problem(format!("{} is lost: {reason}", self.members[index].0.name())));
            }
            _ => {}
        }
        Ok(())
    }

    /// Tells every rank its assignment, or why there is none, and returns rank 0's.
    pub fn assign(mut self, seed: Option<SocketAddr>) -> Reply {
        let decided = self.instances().and_then(|instances| Ok((self.agreements(&instances)?, instances)));
        let first_id: u64 = rand::random();
        let job = rand::random();
        let loaders = loaders(&self.members.iter().map(|(member, _)| member).collect::<Vec<_>>());
        let reply = |rank: u32| -> Reply {
            let (agreements, instances) = decided.as_ref().map_err(Problem::clone)?;
            let place = |(members, number): (&Vec<Member>, u64)| {
                let index = members.iter().position(|m| m.rank == rank)?;
                let instance = first_id.wrapping_add(number);
                let instances = instances.len();
                let members = members.clone();
                let loaders = loaders.clone();
                let agreement = agreements[rank as usize].clone();
                Some(Assignment { job, instance, instances, members, index, seed, loaders, agreement })
            };
            Ok(instances.iter().zip(0..).find_map(place).expect("every rank is in an instance"))
        };
        for (rank, peer) in self.members.iter().filter_map(|(member, peer)| Some((member.rank, (*peer)?))) {
            self.messenger.send(peer, encode(&reply(rank)));
        }
        // A rank closes its connection when it has the reply. One that gets none fails, and its instance notices.
        let deadline = Instant::now() + DELIVERY_TIMEOUT;
        while self.members.iter().any(|(_, id)| id.is_some()) && Instant::now() < deadline {
            _ = self.poll(POLL_INTERVAL);
        }
        reply(0)
    }

    fn instances(&mut self) -> Result<Vec<Vec<Member>>, Problem> {
        self.failure.take().map_or(Ok(()), Err)?;
        let is_missing = |rank: &usize| self.members.iter().all(|(member, _)| member.rank as usize != *rank);
        if let Some(first) = (0..self.size).find(is_missing) {
            let count = self.members.len();
            return Err(Problem(format!("only {count} of {} ranks have joined, and rank {first} has not", self.size)));
        }
        divide(self.members.iter().map(|(member, _)| member.clone()).collect())
    }

    /// By rank.
    fn agreements(&self, instances: &[Vec<Member>]) -> Result<Vec<Agreement>, Problem> {
        let leaders = BTreeSet::from_iter(instances.iter().map(|members| members[0].rank));
        let mut parties = Vec::from_iter(instances.iter().flatten().map(|member| Party {
            member,
            terms: &self.terms[&member.rank],
            is_leader: leaders.contains(&member.rank),
        }));
        parties.sort_by_key(|party| party.member.rank);
        agreement::decide(&parties)
    }
}

/// The part of the other ranks: waits for the assignment from the coordinator at `address`.
pub fn introduce(transport: Box<dyn Transport>, address: &Address, own: &Introduction, timeout: Duration) -> Reply {
    let reply = Messenger::new(transport, MAX_ASSIGNMENT_BYTES).ask(address, &encode(own), timeout);
    let assignment = decode::<Reply>(&reply.map_err(|error| format!("cannot reach rank 0 at {address}: {error}"))?)??;
    let Assignment { members, index, .. } = &assignment;
    match members.get(*index) == Some(&own.member) && members.len() == own.member.layout().ranks() {
        true => Ok(assignment),
        false => Err("rank 0 sent a malformed assignment".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One rank per entry of `hosts`.
    fn job(hosts: &[u64], tensor_size: usize, pipeline_size: usize) -> Vec<Member> {
        let member = |(&host_id, rank): (&u64, u32)| Member {
            rank,
            tensor_size,
            pipeline_size,
            host_id,
            host: format!("n{host_id}"),
            ..Member::default()
        };
        hosts.iter().zip(0..hosts.len() as u32).map(member).rev().collect()
    }

    fn ranks(members: Vec<Member>) -> Vec<Vec<u32>> {
        divide(members).unwrap().iter().map(|members| members.iter().map(|member| member.rank).collect()).collect()
    }

    #[test]
    fn a_stage_stays_on_one_host_however_ranks_are_numbered() {
        assert_eq!(ranks(job(&[9, 9, 9, 9, 4, 4, 4, 4], 2, 2)), [[0, 1, 2, 3], [4, 5, 6, 7]]);
        assert_eq!(ranks(job(&[9, 4, 9, 4, 9, 4, 9, 4], 2, 2)), [[0, 2, 4, 6], [1, 3, 5, 7]]);
        assert_eq!(ranks(job(&[9, 4, 9, 4], 2, 2)), [[0, 2, 1, 3]]);
        assert_eq!(ranks(job(&[1, 2, 3], 1, 3)), [[0, 1, 2]]);
    }

    #[test]
    fn a_stage_spans_hosts_only_if_it_has_to() {
        assert_eq!(ranks(job(&[1, 2, 1, 2], 4, 1)), [[0, 2, 1, 3]]);
        assert_eq!(ranks(job(&[1, 2, 1, 1], 2, 1)), [[0, 2], [3, 1]]);
    }

    #[test]
    fn a_layout_keeps_its_instances_and_its_stages_on_one_host() {
        let laid_out = |hosts: &[u64]| {
            let mut members = job(hosts, 1, 1);
            for member in &mut members {
                let (instance, size) = [(0, 2), (0, 2), (1, 1), (2, 1)][member.rank as usize];
                member.instance = Some(instance);
                member.tensor_size = size;
            }
            members
        };
        assert_eq!(ranks(laid_out(&[1, 1, 2, 2])), [vec![0, 1], vec![2], vec![3]]);
        assert_eq!(ranks(laid_out(&[1, 2, 3, 4])).len(), 3);
        assert!(divide(laid_out(&[1, 2, 1, 2])).unwrap_err().0.contains("rank 0 on n1 and rank 1 on n2 are tensor"));
        let mut members = laid_out(&[1; 4]);
        members[0].instance = None;
        assert!(divide(members).unwrap_err().0.contains("different layouts"));
    }

    #[test]
    fn the_loaders_use_a_transport_that_all_have() {
        let mut members = job(&[1, 2, 3], 1, 1);
        members[0].loader = vec!["verbs://a".into(), "tcp://a".into()];
        members[2].loader = vec!["tcp://c".into()];
        let chosen = loaders(&members.iter().collect::<Vec<_>>());
        assert_eq!(
            chosen.iter().map(|it| (it.rank, &*it.address)).collect::<Vec<_>>(),
            [(2, "tcp://a"), (0, "tcp://c")]
        );
    }

    #[test]
    fn ranks_with_other_sizes_or_releases_are_named() {
        let mut members = job(&[1, 1], 2, 1);
        members.iter_mut().filter(|member| member.rank == 1).for_each(|member| member.pipeline_size = 2);
        assert!(
            divide(members)
                .unwrap_err()
                .to_string()
                .starts_with("rank 1 on n1 has the tensor and pipeline sizes 2 × 2")
        );
        assert!(decode::<Member>(b"distkv ranks 0\n{}").unwrap_err().to_string().contains("same release"));
    }
}

//! The protocol between the HTTP servers of nodes.
//!
//! A node opens a [`channel`] to another's HTTP port for a link or for a call. A *link* carries the requests of its
//! [dispatcher](crate::dispatch). A [`PeerCall`] asks for one thing that only the other node has, such as a description.

mod calls;
pub mod channel;

pub use calls::{CallError, PeerCall, Question, ask, ask_any, call, decode, serve, serve_call};
use channel::{ChannelHello, ChannelPurpose, ChannelReceiver, ChannelSender};
use distkv_cluster::control::directory::Directory;
use distkv_cluster::control::row::ListingRow;
use distkv_cluster::dispatch::Loss;
use distkv_kv::rblock::{InstanceId, NodeId};

/// The most bytes of a message. A request's body is limited to half of that.
pub const MAX_MESSAGE_BYTES: usize = 256 << 20;

/// A node's place in its cluster.
pub struct Membership {
    pub directory: Directory,
    /// Only nodes with the same key list each other's models and run each other's requests.
    pub key: [u8; 32],
    /// Its row has an address at which other nodes open channels.
    pub takes_links: bool,
    /// The requests for its own models run only here.
    pub places_locally: bool,
    /// The node has `--batch-invariant`. In a list, each model has its own setting too.
    pub is_batch_invariant: bool,
    /// Changes its row.
    pub publish: Box<dyn Fn(ListingRow) + Send + Sync>,
}

impl Default for Membership {
    /// A node without a cluster.
    fn default() -> Self {
        let directory = Directory::new(InstanceId::from_bits(rand::random()));
        let key = rand::random();
        Self {
            directory,
            key,
            takes_links: false,
            places_locally: false,
            is_batch_invariant: false,
            publish: Box::new(drop),
        }
    }
}

impl Membership {
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        self.directory.read().ledger.name_of(node)
    }

    pub fn id(&self) -> NodeId {
        self.directory.read().own.node()
    }

    /// See [`ListingRow::authority`].
    pub(crate) fn authority(&self) -> [u8; 4] {
        let hash = blake3::derive_key("distkv authority v1", &self.key);
        std::array::from_fn(|at| hash[at])
    }

    /// Whether it takes a channel that another node has opened.
    pub fn admits(&self, hello: &ChannelHello) -> Result<(), &'static str> {
        match hello.purpose {
            _ if hello.to != self.id() => Err("the connection is meant for another node"),
            ChannelPurpose::Link if self.places_locally => Err("this node runs only its own requests"),
            _ => Ok(()),
        }
    }

    pub async fn connect(&self, to: NodeId, purpose: ChannelPurpose) -> Result<(ChannelSender, ChannelReceiver), Loss> {
        let address = self.directory.read().ledger.node(to).and_then(|row| row.profile.peers.clone());
        let hello = ChannelHello { from: self.id(), to, purpose };
        channel::connect(&address.ok_or(Loss::Down)?, &self.key, hello).await
    }
}

//! The protocol between the HTTP servers of nodes.
//!
//! A node opens a [`channel`] to another's HTTP port for one of two purposes. A *link* carries the requests of its
//! [dispatcher](crate::dispatch). A [`Call`] asks for one thing that only the other node has, such as a description.

mod calls;
pub mod channel;

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use distkv_cluster::control::directory::Directory;
use distkv_cluster::control::row::ListingRow;
use distkv_cluster::dispatch::Loss;
use distkv_kv::rblock::{InstanceId, NodeId};
use hyper_util::rt::TokioIo;

use crate::dispatch;
use crate::error::ApiError;
use crate::state::ServerState;
use channel::{HELLO_HEADER, Hello, HelloError, NONCE_HEADER, Purpose, Receiver, Sender};

pub use calls::{Call, CallError};
pub(crate) use calls::{ask, ask_any, call, decode};

/// The most bytes of a message. A request's body is limited to half of that.
pub(crate) const MAX_MESSAGE_BYTES: usize = 256 << 20;

/// A server's place in its cluster.
pub struct Member {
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

impl Default for Member {
    /// A server without a cluster.
    fn default() -> Self {
        let (directory, key) = (Directory::new(InstanceId::from_bits(rand::random())), rand::random());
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

impl Member {
    pub(crate) fn id(&self) -> NodeId {
        self.directory.read().own.node()
    }

    /// See [`ListingRow::authority`].
    pub(crate) fn authority(&self) -> [u8; 4] {
        let hash = blake3::derive_key("distkv authority v1", &self.key);
        std::array::from_fn(|at| hash[at])
    }

    pub(crate) async fn connect(&self, to: NodeId, purpose: Purpose) -> Result<(Sender, Receiver), Loss> {
        let address = self.directory.read().ledger.node(to).and_then(|row| row.profile.peers.clone());
        let hello = Hello { from: self.id(), to, purpose, nonce: rand::random() };
        channel::connect(&address.ok_or(Loss::Down)?, &self.key, hello).await
    }
}

/// The route at which other nodes open channels. It needs no API key, because the channel's key covers that.
pub(crate) async fn upgrade(State(state): State<Arc<ServerState>>, mut request: Request) -> Result<Response, ApiError> {
    let header = request.headers().get(HELLO_HEADER).map_or(&[][..], |value| value.as_bytes());
    let hello = Hello::from_header(header, &state.member.key).map_err(|error| {
        state.requests.refused.inc();
        if let HelloError::Malformed(error) = error {
            tracing::warn!(%error, "refused a connection from another node");
        }
        ApiError::forbidden(&error.to_string())
    })?;
    if hello.to != state.member.id() {
        let error = ApiError::invalid("the connection is meant for another node");
        return Err(ApiError { status: StatusCode::MISDIRECTED_REQUEST, ..error });
    }
    if hello.purpose == Purpose::Link && state.member.places_locally {
        return Err(ApiError::forbidden("this node runs only its own requests"));
    }
    let (upgraded, nonce) = (hyper::upgrade::on(&mut request), rand::random());
    tokio::spawn(async move {
        let Ok(socket) = upgraded.await else { return };
        let (sender, receiver) = channel::accept(TokioIo::new(socket), &state.member.key, &hello, nonce);
        let ended = match hello.purpose {
            Purpose::Link => dispatch::serve_link(&state, hello.from, sender, receiver).await,
            Purpose::Call => calls::serve(&state, sender, receiver).await,
        };
        if let Err(Loss::Garbage(problem)) = ended {
            state.requests.refused.inc();
            tracing::debug!(from = %hello.from, problem, "closed the connection of another node");
        }
    });
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, channel::UPGRADE)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers, [(NONCE_HEADER, channel::nonce_to_header(nonce))]).into_response())
}

//! Connects a node to the [updates](distkv_cluster::updates) of its model: a [`worker`] thread drives the state machine,
//! and the server uses it through a [`handle`].

mod handle;
mod tasks;
mod wire;
mod worker;

use std::sync::Arc;

use distkv_cluster::control::row::UpdateGroup;
use distkv_cluster::updates::state::{Hash, Reader, short_hash};
use distkv_fabric::select::Kind;

use self::wire::Codec;
use super::identity::{fingerprint, host_id};
use super::weights::{self, Loaders};
use super::{ModelParts, NodeConfig, StartError, transports};
use crate::engine::Intake;
use crate::parallel::formation::{self, Member};
use crate::parallel::reload::{Reloader, ShareReads};
use crate::updates::{AdapterStore, Fit, UpdateError};

pub use self::handle::{Snapshot, Updates};
pub(super) use self::worker::Start;

/// `hash` is the hash of the weights that have been loaded.
pub(super) fn reloader(parts: &ModelParts, config: &NodeConfig, hash: Hash) -> Option<Reloader> {
    let fit = Fit::new(parts.updates.as_ref()?, &parts.weights, parts.vision.is_some())?;
    let config = config.clone();
    Some(Reloader::new(Box::new(move || listen(&config)), Arc::new(fit), (parts.weights.clone(), hash)))
}

/// `hash` is the hash of the model's weights. Unlike its fingerprint, that is the same on all kinds of devices.
pub(super) fn prepare(
    parts: &mut ModelParts,
    node: &NodeConfig,
    hash: Hash,
) -> Result<Option<(Start, Intake)>, StartError> {
    let slots = parts.adapter_limits().map_or(0, |it| it.slots);
    let reloader = reloader(parts, node, hash);
    let Some(config) = parts.updates.take() else { return Ok(None) };
    let fit = reloader.as_ref().map(|it| it.fit.clone());
    // Weights that can be replaced do not identify a model: a node may restart on any of its checkpoints.
    let model = fit.as_ref().map_or(hash, |fit| fit.identity);
    let mut hasher = blake3::Hasher::new_derive_key("distkv update group key v3");
    hasher.update(&node.authority_key()).update(&model).update(&[config.adapters.is_some().into()]);
    let key = *hasher.finalize().as_bytes();
    let transport = transports::bind(Kind::Tcp, node.fabric_listen.ip(), node.ports, &node.security().into())?;
    let id = short_hash(&blake3::derive_key("distkv update group id v1", &key));
    let group = UpdateGroup { id, address: transport.address().0, runs: fingerprint(parts, Hash::default()) };
    let store = AdapterStore::default();
    let intake = Intake::new(slots, store.clone(), reloader);
    Ok(Some((Start::new(config, group, transport, Codec(key), fit, hash, store, node), intake)))
}

/// Opens the transports over which this rank shares the reading of a checkpoint.
fn listen(config: &NodeConfig) -> Result<(Reader, ShareReads), UpdateError> {
    let listeners = weights::listen(config).map_err(|error| UpdateError::Failed(error.to_string()))?;
    let own = Reader { host: host_id(), addresses: listeners.iter().map(|listener| listener.address().0).collect() };
    let reader = own.clone();
    let share: ShareReads = Box::new(move |readers, files| {
        let rank = readers.iter().position(|reader| *reader == own)? as u32;
        let member = |(it, rank): (&Reader, u32)| Member {
            rank,
            host_id: it.host,
            loader: it.addresses.clone(),
            ..Member::default()
        };
        let members: Vec<_> = readers.iter().zip(0..).map(member).collect();
        // The other ranks read the chunks of one that cannot serve them.
        let chunks = Loaders::new(listeners, formation::loaders(&Vec::from_iter(&members)), rank)?.share(files);
        chunks.inspect_err(|error| tracing::warn!(%error, "this rank reads all of the new weights itself")).ok()?
    });
    Ok((reader, share))
}

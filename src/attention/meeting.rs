//! How the devices of a lane's two sides come to reach each other's inboxes: the same steps at
//! either side.

use std::sync::Arc;

use distkv_fabric::{PeerId, RegionId, RemoteKey, Transport};

use crate::device::inbox::{InboxAllocator, InboxSize, PeerInbox};
use crate::device::mailbox::LaneWords;

/// Offers the peer's device an inbox in the memory of ours: its key is in `words` from then on.
/// Returns the region that is to be forgotten with the lane; `None` where there is no such
/// memory, so that the host's is used.
pub fn offer(
    transport: &mut dyn Transport,
    inboxes: &dyn InboxAllocator,
    words: &LaneWords,
    size: InboxSize,
) -> Option<RegionId> {
    let mut offer = || -> Result<Option<RegionId>, String> {
        let inbox = inboxes.allocate(size).map_err(|e| e.to_string())?;
        let Some(file) = inbox.file() else { return Ok(None) };
        let file = file.try_clone_to_owned().map_err(|e| e.to_string())?;
        let region = transport.offer(file).map_err(|e| e.to_string())?;
        let key = transport.remote_key(region).map_err(|e| e.to_string())?;
        Ok(words.offer(inbox, &key.0).then_some(region))
    };
    offer().unwrap_or_else(|error| {
        tracing::info!(error, "a peer's queries and results come by way of the host's memory");
        None
    })
}

/// Reaches the inbox of a peer's device, whose slots and words in the host's memory have these
/// keys: there, or in the device's own memory if it offers that and `inboxes` can open it.
/// `None`: it is on its way.
pub fn reach(
    transport: &mut dyn Transport,
    peer: PeerId,
    [slots, words]: [&RemoteKey; 2],
    inboxes: Option<&Arc<dyn InboxAllocator>>,
    size: InboxSize,
) -> distkv_fabric::Result<Option<PeerInbox>> {
    // Both are asked for before either is waited for.
    let (slots, words) = (transport.map(peer, slots)?, transport.map(peer, words)?);
    let Some((slots, words)) = slots.zip(words) else { return Ok(None) };
    if let Some((inboxes, key)) = inboxes.zip(LaneWords::offered(&words)) {
        let opened = match transport.take(peer, &RemoteKey(key)) {
            Ok(None) => return Ok(None),
            Ok(Some(file)) => inboxes.import(file, size).map_err(|e| e.to_string()),
            Err(error) => Err(error.to_string()),
        };
        match opened {
            Ok(inbox) => {
                LaneWords::accept_offer(&words);
                return Ok(Some(PeerInbox::Device(inbox)));
            }
            Err(error) => tracing::info!(error, "our device does not reach the memory of a peer's"),
        }
    }
    Ok(Some(PeerInbox::Host { slots, words }))
}

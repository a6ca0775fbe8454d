//! Gives the two GPUs of a lane access to each other's inboxes. Debtor and creditor take the same steps.

use std::num::NonZeroU32;
use std::sync::Arc;

use distkv_compute::device::inbox::{DeviceInbox, InboxAllocator, InboxSize, PeerInbox};
use distkv_compute::device::mailbox::LaneWords;
use distkv_fabric::{Error, PeerId, RegionId, RemoteKey, Transport};

use super::fallback::{Cause, Fallback};

/// Allocates an inbox in GPU memory and publishes its key in `words`. Returns the region to deregister when the lane
/// closes; without one, the peer writes to host memory.
pub fn offer(
    transport: &mut dyn Transport,
    inboxes: &dyn InboxAllocator,
    words: &LaneWords,
    size: InboxSize,
    report: impl FnOnce(Fallback),
) -> Option<RegionId> {
    let mut offer = || -> anyhow::Result<Option<RegionId>> {
        let inbox = inboxes.allocate(size)?;
        let Some(file) = inbox.file() else { return Ok(None) };
        let file = file.try_clone_to_owned()?;
        let region = transport.offer(file)?;
        let key = transport.remote_key(region)?;
        Ok(words.offer(inbox, &key.0).then_some(region))
    };
    offer().unwrap_or_else(|error| {
        report(Fallback::new(Cause::NoGpuInbox, error));
        None
    })
}

/// The progress of [`map`].
pub enum Mapping {
    /// The peer has yet to send its file descriptors, or to check the token; call again after polling.
    Pending,
    Mapped(PeerInbox),
    /// Host threads have to relay this lane's exchanges.
    Failed,
}

/// Keeps a peer's inbox between the calls of [`map`], once it is imported.
pub type Imported = Option<Arc<dyn DeviceInbox>>;

/// Maps a peer's inbox: the one in its GPU memory if it offers one that `inboxes` can import and write to, otherwise the
/// one in its host memory, through the remote keys of its `slots` and of the `words` that signal a new message.
pub fn map(
    transport: &mut dyn Transport,
    peer: PeerId,
    [slots, words]: [&RemoteKey; 2],
    inboxes: Option<&Arc<dyn InboxAllocator>>,
    imported: &mut Imported,
    size: InboxSize,
    report: impl FnOnce(Fallback),
) -> Mapping {
    // Request both before waiting for either.
    let (slots, words) = match (transport.map(peer, slots), transport.map(peer, words)) {
        (Ok(Some(slots)), Ok(Some(words))) => (slots, words),
        (Ok(_), Ok(_)) => return Mapping::Pending,
        (Err(error), _) | (_, Err(error)) => {
            if !is_disconnect(&error) {
                report(Fallback::new(Cause::NoDirectExchange, error));
            }
            return Mapping::Failed;
        }
    };
    let fallback = match (&*imported, inboxes.zip(LaneWords::offered(&words))) {
        (Some(inbox), _) => match LaneWords::proof(&words) {
            None => return Mapping::Pending,
            Some(true) => {
                LaneWords::accept_offer(&words);
                return Mapping::Mapped(PeerInbox::Device(inbox.clone()));
            }
            Some(false) => Some(Fallback::new(Cause::LostPeerWrites, "a test value did not arrive")),
        },
        (None, Some((inboxes, key))) => {
            let token: NonZeroU32 = rand::random();
            let import = |file| inboxes.import(file, size).and_then(|it| it.write_token(token.get()).map(|()| it));
            match transport.take(peer, &RemoteKey(key)).map(|file| file.map(import)) {
                Ok(None) => return Mapping::Pending,
                Ok(Some(Ok(inbox))) => {
                    LaneWords::claim(&words, token);
                    *imported = Some(inbox);
                    return Mapping::Pending;
                }
                Ok(Some(Err(error))) => Some(Fallback::new(Cause::of_import(&error), error)),
                Err(error) if is_disconnect(&error) => return Mapping::Failed,
                Err(error) => Some(Fallback::new(Cause::NoGpuInbox, error)),
            }
        }
        (None, None) => None,
    };
    if let Some(fallback) = fallback {
        report(fallback);
    }
    Mapping::Mapped(PeerInbox::Host { slots, words })
}

/// True if the error only shows that the connection has closed.
fn is_disconnect(error: &Error) -> bool {
    matches!(error, Error::UnknownPeer(_) | Error::PeerGone | Error::Lost(_))
}

//! The posts that a caller makes before the handshake has ended, when the connection has no port and no queue pair yet.

use super::rail::Rail;
use super::sender::{Outgoing, POST_COST, Sender};
use crate::{Error, PeerId, QUEUE_LIMIT, RegionId, Result};

enum Post {
    Message(Vec<u8>),
    Write(RegionId, Outgoing),
}

#[derive(Default)]
pub struct EarlyPosts {
    posts: Vec<Post>,
    /// Counted toward [`QUEUE_LIMIT`] as the sender counts them, so that it can take them all.
    bytes: usize,
    pub writes: usize,
}

impl EarlyPosts {
    pub fn send(&mut self, peer: PeerId, payload: &[u8]) -> Result<()> {
        self.reserve(peer, POST_COST + payload.len())?;
        self.posts.push(Post::Message(payload.to_vec()));
        Ok(())
    }

    pub fn write(&mut self, peer: PeerId, source: RegionId, write: Outgoing) -> Result<()> {
        self.reserve(peer, POST_COST)?;
        self.posts.push(Post::Write(source, write));
        self.writes += 1;
        Ok(())
    }

    fn reserve(&mut self, peer: PeerId, cost: usize) -> Result<()> {
        if !self.posts.is_empty() && self.bytes + cost > QUEUE_LIMIT {
            return Err(Error::Full { peer, queued: self.bytes });
        }
        self.bytes += cost;
        Ok(())
    }

    /// Hands the posts to the connection's sender, in order.
    pub fn post(self, peer: PeerId, sender: &mut Sender, rail: &Rail) -> Result<()> {
        self.posts.into_iter().try_for_each(|post| match post {
            Post::Message(payload) => sender.send(peer, &payload),
            Post::Write(source, write) => sender.write(peer, rail.source(source, write.offset, write.len)?, write),
        })
    }
}

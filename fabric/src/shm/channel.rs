//! The two ends of a channel (one direction of an shm connection): the sender fills the entry ring and the payload byte
//! ring, and the receiver drains them. Neither end makes a system call, takes a lock or allocates.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use super::entry::{self, Entry, INLINE, MAX_PART, Part};
use super::ring::{BYTES, ENTRIES, LinkMemory};
use crate::{Error, Result};

/// The receiver publishes its ring head (read position) after consuming this many entries.
const HEAD_UPDATE_INTERVAL: u32 = ENTRIES / 4;

pub(super) struct Sender {
    link: LinkMemory,
    channel: usize,
    /// Ring entries published (`tail`) and ring entries known to be consumed (`head`).
    tail: u32,
    head: u32,
    /// Total bytes reserved and freed in the payload byte ring. Taken modulo the ring size, these are offsets.
    bytes_tail: u64,
    bytes_head: u64,
    /// The value of `bytes_tail` when each entry was published.
    ends: Box<[u64]>,
}

impl Sender {
    pub fn new(link: LinkMemory, channel: usize) -> Self {
        let ends = vec![0; ENTRIES as usize].into();
        Self { link, channel, tail: 0, head: 0, bytes_tail: 0, bytes_head: 0, ends }
    }

    /// Reads the receiver's ring head (read position) and frees the ring space that it has consumed.
    fn refresh(&mut self) -> Result<()> {
        let head = self.link.head(self.channel).load(Acquire) as u32;
        let consumed = head.wrapping_sub(self.head);
        if consumed > self.tail.wrapping_sub(self.head) {
            return Err(Error::Protocol("ring head is beyond the tail".into()));
        }
        if consumed > 0 {
            self.head = head;
            // `max`, because an entry published before `reserve` skipped to the byte ring's start has an older end.
            self.bytes_head = self.bytes_head.max(self.ends[(head.wrapping_sub(1) % ENTRIES) as usize]);
        }
        Ok(())
    }

    /// Returns true if the receiver has consumed entries since the last `refresh`.
    pub fn has_freed_space(&self) -> bool {
        self.link.head(self.channel).load(Acquire) as u32 != self.head
    }

    fn has_free_entry(&mut self) -> Result<bool> {
        if self.tail.wrapping_sub(self.head) < ENTRIES {
            return Ok(true);
        }
        self.refresh()?;
        Ok(self.tail.wrapping_sub(self.head) < ENTRIES)
    }

    /// Publishes an entry without a payload. Returns false if the ring is full.
    pub fn push(&mut self, entry: &Entry) -> Result<bool> {
        if !self.has_free_entry()? {
            return Ok(false);
        }
        self.publish(entry, &[]);
        Ok(true)
    }

    /// Publishes as much of `payload[done..]` as fits. Returns `None` if the payload is complete, otherwise the offset
    /// to resume from. An empty payload also needs an entry, so it can return `Some(0)`.
    pub fn push_payload(&mut self, hello: bool, payload: &[u8], mut done: usize) -> Result<Option<usize>> {
        let wrap = if hello { Entry::Hello } else { Entry::Message };
        loop {
            if !self.has_free_entry()? {
                return Ok(Some(done));
            }
            let rest = &payload[done..];
            if rest.len() <= INLINE {
                self.publish(&wrap(Part { last: true, len: rest.len(), at: None }), rest);
                return Ok(None);
            }
            let len = rest.len().min(MAX_PART);
            let Some(at) = self.reserve(len)? else { return Ok(Some(done)) };
            self.link.write_bytes(self.channel, at, &rest[..len])?;
            let last = len == rest.len();
            self.publish(&wrap(Part { last, len, at: Some(at) }), &[]);
            if last {
                return Ok(None);
            }
            done += len;
        }
    }

    /// Reserves `len` contiguous bytes in the byte ring and returns their offset.
    fn reserve(&mut self, len: usize) -> Result<Option<usize>> {
        const SIZE: u64 = BYTES as u64;
        let place = |tail: u64, head: u64| {
            let wraps = tail % SIZE + len as u64 > SIZE;
            // If the ring is empty, skip to its start, which is likely to be in cache.
            let start = if wraps || tail == head { tail.next_multiple_of(SIZE) } else { tail };
            let head = if tail == head { start } else { head };
            (start + len as u64 - head <= SIZE).then_some((start, head))
        };
        if self.bytes_tail - self.bytes_head >= SIZE / 4 {
            self.refresh()?;
        }
        let mut found = place(self.bytes_tail, self.bytes_head);
        if found.is_none() {
            self.refresh()?;
            found = place(self.bytes_tail, self.bytes_head);
        }
        let Some((start, head)) = found else { return Ok(None) };
        self.bytes_head = head;
        self.bytes_tail = start + len as u64;
        Ok(Some((start % SIZE) as usize))
    }

    /// Writes an entry to the ring and makes it visible. The caller has checked that the ring has a free entry.
    fn publish(&mut self, entry: &Entry, inline: &[u8]) {
        let (control, payload) = entry::encode(entry, inline);
        let used = match entry {
            Entry::Hello(Part { at: None, len, .. }) | Entry::Message(Part { at: None, len, .. }) => len.div_ceil(8),
            Entry::RequestRegion(_) => 4,
            _ => 1,
        };
        for (i, word) in payload.as_chunks::<8>().0.iter().enumerate().take(used) {
            self.link.entry(self.channel, self.tail, i + 1).store(u64::from_le_bytes(*word), Relaxed);
        }
        let sequence = u64::from(self.tail.wrapping_add(1));
        // Release: a receiver that sees the sequence number also sees the payload and all earlier region writes.
        self.link.entry(self.channel, self.tail, 0).store(u64::from(control) << 32 | sequence, Release);
        self.ends[(self.tail % ENTRIES) as usize] = self.bytes_tail;
        self.tail = self.tail.wrapping_add(1);
    }
}

pub(super) struct Receiver {
    link: LinkMemory,
    channel: usize,
    /// Ring entries consumed, and the last value of `head` published to the sender.
    head: u32,
    published_head: u32,
}

impl Receiver {
    pub fn new(link: LinkMemory, channel: usize) -> Self {
        Self { link, channel, head: 0, published_head: 0 }
    }

    pub fn is_ready(&self) -> bool {
        let word = self.link.entry(self.channel, self.head, 0).load(Acquire);
        word as u32 == self.head.wrapping_add(1)
    }

    /// Consumes the next ring entry. Returns the validated entry and a copy of its inline payload bytes.
    pub fn next(&mut self) -> Result<Option<(Entry, [u8; INLINE])>> {
        let word = self.link.entry(self.channel, self.head, 0).load(Acquire);
        if word as u32 != self.head.wrapping_add(1) {
            return Ok(None);
        }
        let mut payload = [0; INLINE];
        for (i, chunk) in payload.as_chunks_mut::<8>().0.iter_mut().enumerate() {
            *chunk = self.link.entry(self.channel, self.head, i + 1).load(Relaxed).to_le_bytes();
        }
        let entry = entry::decode((word >> 32) as u32, &payload)?;
        self.head = self.head.wrapping_add(1);
        Ok(Some((entry, payload)))
    }

    /// Copies a payload fragment out of the byte ring.
    pub fn read_bytes(&self, at: usize, into: &mut [u8]) -> Result<()> {
        self.link.read_bytes(self.channel, at, into)
    }

    /// Publishes the ring head if enough entries were consumed or `now` is set. Returns true if it was published.
    pub fn publish_head(&mut self, now: bool) -> bool {
        let unpublished = self.head.wrapping_sub(self.published_head);
        if unpublished == 0 || (!now && unpublished < HEAD_UPDATE_INTERVAL) {
            return false;
        }
        self.link.head(self.channel).store(u64::from(self.head), Release);
        self.published_head = self.head;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::super::ring::LINK;
    use super::*;
    use crate::Memory;
    use proptest::prelude::*;

    fn channel() -> (Sender, Receiver, LinkMemory) {
        let link = LinkMemory::new(Memory::new(LINK).unwrap()).unwrap();
        (Sender::new(link.clone(), 0), Receiver::new(link.clone(), 0), link)
    }

    fn receive(receiver: &mut Receiver, got: &mut Vec<Vec<u8>>, partial: &mut Vec<u8>) -> bool {
        let Some((entry, words)) = receiver.next().unwrap() else { return false };
        let Entry::Message(part) = entry else { panic!("{entry:?}") };
        let mut bytes = vec![0; part.len];
        match part.at {
            Some(at) => receiver.read_bytes(at, &mut bytes).unwrap(),
            None => bytes.copy_from_slice(&words[..part.len]),
        }
        partial.extend(bytes);
        if part.last {
            got.push(std::mem::take(partial));
        }
        true
    }

    proptest! {
        #[test]
        fn payloads_arrive_intact_and_in_order(steps in prop::collection::vec((0usize..100_000, 0usize..4), 1..400)) {
            let (mut sender, mut receiver, _) = channel();
            let (mut sent, mut got, mut partial) = (Vec::new(), Vec::new(), Vec::new());
            for (i, (len, reads)) in steps.into_iter().enumerate() {
                // Mostly small payloads; otherwise only the byte ring would wrap, and never the entry ring.
                let payload: Vec<u8> = (0..if i % 3 == 0 { len } else { len % 300 }).map(|b| (b ^ i) as u8).collect();
                let mut done = Some(0);
                while let Some(at) = done {
                    done = sender.push_payload(false, &payload, at).unwrap();
                    if done.is_some() {
                        // If the ring is full, the receiver must have an entry to read or a head position to publish.
                        let read = receive(&mut receiver, &mut got, &mut partial);
                        prop_assert!(receiver.publish_head(true) || read);
                    }
                }
                sent.push(payload);
                for _ in 0..reads {
                    receive(&mut receiver, &mut got, &mut partial);
                    receiver.publish_head(false);
                }
            }
            while receive(&mut receiver, &mut got, &mut partial) {}
            prop_assert!(sent == got);
        }
    }

    #[test]
    fn head_beyond_the_tail_is_an_error() {
        let (mut sender, _, link) = channel();
        for _ in 0..ENTRIES {
            assert!(sender.push(&Entry::Revoke(1)).unwrap());
        }
        assert!(!sender.push(&Entry::Revoke(1)).unwrap());
        link.head(0).store(u64::from(ENTRIES) + 1, Release);
        assert!(sender.push(&Entry::Revoke(1)).is_err());
    }

    #[test]
    fn indices_wrap() {
        let (mut sender, mut receiver, link) = channel();
        let start = u32::MAX - 2 * ENTRIES;
        sender.tail = start;
        sender.head = start;
        receiver.head = start;
        receiver.published_head = start;
        link.head(0).store(u64::from(start), Release);
        for i in 0..4 * ENTRIES {
            assert!(!receiver.is_ready());
            assert!(sender.push(&Entry::Revoke(i)).unwrap());
            assert!(receiver.is_ready());
            assert_eq!(receiver.next().unwrap().unwrap().0, Entry::Revoke(i));
            receiver.publish_head(true);
        }
    }
}

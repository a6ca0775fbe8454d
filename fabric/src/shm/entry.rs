//! The ring entry format: 64 bytes, as eight u64 words. Storing word 0 publishes the entry.
//!
//! | bits of word 0 | field |
//! |---|---|
//! | 0..32 | sequence number: the entry's index + 1, which distinguishes new from stale slot contents |
//! | 32..40 | kind |
//! | 40..48 | flags: bit 0, last part of the payload; bit 1, the payload is in the byte ring |
//! | 48..56 | length of an inline payload |
//! | 56..64 | 0 |
//!
//! Words 1 to 7 hold an inline payload, the u32 offset and u32 length of a payload in the byte ring, a notification, a
//! region id or a key.

use crate::key;
use crate::{Notify, Violation};

/// Maximum payload stored inline in a ring entry, in bytes.
pub const INLINE: usize = 56;
/// Maximum payload of one ring entry, in bytes. Longer payloads are split across entries.
pub const MAX_PART: usize = super::ring::BYTES / 4;

const HELLO: u8 = 1;
const WELCOME: u8 = 2;
const MESSAGE: u8 = 3;
const NOTIFY: u8 = 4;
const REQUEST_REGION: u8 = 5;
const REVOKE: u8 = 6;

const LAST: u8 = 1;
const IN_RING: u8 = 2;

/// A decoded ring entry, not yet validated against any region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry {
    /// A fragment of the hello: the payload of `connect`, which the connecting side sends first.
    Hello(Part),
    /// The accepting side's first ring entry, which completes the handshake.
    Welcome,
    /// A fragment of a message.
    Message(Part),
    /// A write notification: all earlier writes are complete.
    Notify(Notify),
    /// Requests the file descriptor of the region with this key.
    RequestRegion([u8; key::LEN]),
    /// A region was deregistered.
    Revoke(u32),
}

/// The location of a payload, or of one fragment of a payload that spans several ring entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// True for the final part of the payload.
    pub last: bool,
    pub len: usize,
    /// Offset in the payload byte ring; `None` if the payload is inline in the ring entry.
    pub at: Option<usize>,
}

/// Encodes a ring entry as its control field (kind, flags, length) and its payload bytes. `inline` may be empty.
pub fn encode(entry: &Entry, inline: &[u8]) -> (u32, [u8; INLINE]) {
    let mut payload = [0; INLINE];
    let control = |kind: u8, flags: u8, len: usize| u32::from_le_bytes([kind, flags, len as u8, 0]);
    let control = match entry {
        Entry::Hello(part) | Entry::Message(part) => {
            let kind = if matches!(entry, Entry::Hello(_)) { HELLO } else { MESSAGE };
            let last = if part.last { LAST } else { 0 };
            match part.at {
                Some(at) => {
                    payload[..4].copy_from_slice(&(at as u32).to_le_bytes());
                    payload[4..8].copy_from_slice(&(part.len as u32).to_le_bytes());
                    control(kind, last | IN_RING, 0)
                }
                None => {
                    payload[..inline.len()].copy_from_slice(inline);
                    control(kind, last, part.len)
                }
            }
        }
        Entry::Welcome => control(WELCOME, 0, 0),
        Entry::Notify(notify) => {
            payload[..4].copy_from_slice(&notify.0.to_le_bytes());
            control(NOTIFY, 0, 0)
        }
        Entry::RequestRegion(key) => {
            payload[..key::LEN].copy_from_slice(key);
            control(REQUEST_REGION, 0, 0)
        }
        Entry::Revoke(region) => {
            payload[..4].copy_from_slice(&region.to_le_bytes());
            control(REVOKE, 0, 0)
        }
    };
    (control, payload)
}

/// Decodes a ring entry's control field (kind, flags, length) and payload bytes, which the caller has copied out of
/// shared memory. The error describes how the entry is malformed.
pub fn decode(control: u32, payload: &[u8; INLINE]) -> Result<Entry, Violation> {
    let [kind, flags, len, zero] = control.to_le_bytes();
    if zero != 0 {
        return Err(Violation("reserved bits of a ring entry are set"));
    }
    let word = |at: usize| u32::from_le_bytes([payload[at], payload[at + 1], payload[at + 2], payload[at + 3]]);
    if kind == HELLO || kind == MESSAGE {
        let part = part(flags, len, word(0), word(4))?;
        return Ok(if kind == HELLO { Entry::Hello(part) } else { Entry::Message(part) });
    }
    if flags != 0 || len != 0 {
        return Err(Violation("ring entry has flags that are invalid for its kind"));
    }
    match kind {
        WELCOME => Ok(Entry::Welcome),
        NOTIFY => Ok(Entry::Notify(Notify(word(0)))),
        REQUEST_REGION => {
            let mut key = [0; key::LEN];
            key.copy_from_slice(&payload[..key::LEN]);
            Ok(Entry::RequestRegion(key))
        }
        REVOKE => Ok(Entry::Revoke(word(0))),
        _ => Err(Violation("unknown kind of ring entry")),
    }
}

fn part(flags: u8, len: u8, at: u32, ring_len: u32) -> Result<Part, Violation> {
    let last = flags & LAST != 0;
    match flags & !LAST {
        0 if usize::from(len) <= INLINE => Ok(Part { last, len: len.into(), at: None }),
        0 => Err(Violation("inline payload is longer than a ring entry")),
        IN_RING if len != 0 => Err(Violation("ring entry has both an inline and a byte ring payload")),
        IN_RING => {
            let at = at as usize;
            let len = ring_len as usize;
            if len > MAX_PART || at > super::ring::BYTES - len {
                return Err(Violation("payload is outside the byte ring"));
            }
            Ok(Part { last, len, at: Some(at) })
        }
        _ => Err(Violation("ring entry has unknown flags")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn decoded_entries_round_trip(control: u32, small in 0u32..8, payload: [u8; 32]) {
            let mut words = [0; INLINE];
            words[..32].copy_from_slice(&payload);
            for control in [control, control & 0x0000_0307, small | (control & 0x003f_0100)] {
                let Ok(entry) = decode(control, &words) else { continue };
                let inline = match entry {
                    Entry::Hello(Part { at: None, len, .. }) | Entry::Message(Part { at: None, len, .. }) => &words[..len],
                    _ => &[][..],
                };
                if let Entry::Hello(part) | Entry::Message(part) = entry {
                    prop_assert!(part.at.is_none_or(|at| at + part.len <= super::super::ring::BYTES));
                }
                let (again, payload) = encode(&entry, inline);
                prop_assert_eq!(again, control);
                prop_assert_eq!(decode(again, &payload), Ok(entry));
            }
        }
    }

    #[test]
    fn payload_outside_the_byte_ring_is_rejected() {
        let at = super::super::ring::BYTES - 100;
        let place = |len| encode(&Entry::Message(Part { last: true, len, at: Some(at) }), &[]);
        let (control, payload) = place(100);
        assert!(decode(control, &payload).is_ok());
        let (control, payload) = place(101);
        assert_eq!(decode(control, &payload), Err(Violation("payload is outside the byte ring")));
    }
}

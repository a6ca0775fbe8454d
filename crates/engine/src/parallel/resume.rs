//! A stream of messages between two ranks that outlives its connections. Makes no system call.
//!
//! Each side keeps what it has sent until the other acknowledges it. On a new connection both say how many messages they
//! have received, and the rest is sent again. A frame is the message, that count as a little-endian u64, and a tag.

use std::collections::VecDeque;
use std::sync::Arc;

const MESSAGE: u8 = 0;
const ACKNOWLEDGMENT: u8 = 1;
/// The first frame of a connection. The accepting side's answers the other's, which proves both directions.
const RESUME: u8 = 2;
/// The padding of that frame, which exceeds any MTU. A path that loses only full packets must not count as working.
const RESUME_BYTES: usize = 16 << 10;
const TRAILER: usize = 9;

/// Once this many received bytes are not acknowledged, that does not wait for the next message or heartbeat.
const ACKNOWLEDGE_AFTER_BYTES: usize = 4 << 20;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    Message(Vec<u8>),
    /// The connection carries messages from now on.
    Resumed,
    Acknowledgment,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Malformed;

#[derive(Default)]
pub(super) struct Stream {
    /// The frames from number `acknowledged` on.
    kept: VecDeque<Arc<Vec<u8>>>,
    acknowledged: u64,
    /// How many of `kept` the connection has taken; `None` until it has resumed.
    posted: Option<usize>,
    owes_resume: bool,
    has_sent_resume: bool,
    received: u64,
    /// The bytes that have arrived since `received` was last sent.
    unreported: usize,
}

impl Stream {
    pub fn push(&mut self, message: Vec<u8>) {
        let frame = self.frame(message, MESSAGE);
        self.kept.push_back(frame);
    }

    /// A new connection replaces the last. `is_outgoing` if this side has opened it.
    pub fn reconnect(&mut self, is_outgoing: bool) {
        self.posted = None;
        self.owes_resume = is_outgoing;
        self.has_sent_resume = false;
    }

    /// The next frame for the connection. `is_heartbeat` allows one that only acknowledges a few bytes.
    pub fn next_frame(&mut self, is_heartbeat: bool) -> Option<Arc<Vec<u8>>> {
        if std::mem::take(&mut self.owes_resume) {
            self.has_sent_resume = true;
            return Some(self.frame(vec![0; RESUME_BYTES], RESUME));
        }
        let posted = self.posted.as_mut()?;
        if let Some(frame) = self.kept.get(*posted) {
            *posted += 1;
            return Some(frame.clone());
        }
        let is_due = self.unreported > if is_heartbeat { 0 } else { ACKNOWLEDGE_AFTER_BYTES };
        is_due.then(|| self.frame(Vec::new(), ACKNOWLEDGMENT))
    }

    fn frame(&mut self, mut bytes: Vec<u8>, tag: u8) -> Arc<Vec<u8>> {
        bytes.extend(self.received.to_le_bytes());
        bytes.push(tag);
        self.unreported = 0;
        Arc::new(bytes)
    }

    pub fn receive(&mut self, mut frame: Vec<u8>) -> Result<Arrival, Malformed> {
        let &[count @ .., tag] = frame.last_chunk::<TRAILER>().ok_or(Malformed)?;
        // A frame that is sent again has an old count.
        let count = u64::from_le_bytes(count);
        let new = usize::try_from(count.saturating_sub(self.acknowledged)).map_err(|_| Malformed)?;
        let is_valid = match (tag, self.posted) {
            (RESUME, None) => count >= self.acknowledged && new <= self.kept.len(),
            (MESSAGE | ACKNOWLEDGMENT, Some(posted)) => new <= posted,
            _ => false,
        };
        if !is_valid {
            return Err(Malformed);
        }
        self.kept.drain(..new);
        self.acknowledged += new as u64;
        self.posted = Some(self.posted.map_or(0, |posted| posted - new));
        Ok(match tag {
            MESSAGE => {
                self.received += 1;
                self.unreported += frame.len();
                frame.truncate(frame.len() - TRAILER);
                Arrival::Message(frame)
            }
            RESUME => {
                self.owes_resume = !self.has_sent_resume;
                Arrival::Resumed
            }
            _ => Arrival::Acknowledgment,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Two ranks, of which the first connects, and the frames on the way from each.
    #[derive(Default)]
    struct Pair {
        streams: [Stream; 2],
        wires: [VecDeque<Arc<Vec<u8>>>; 2],
        pushed: [u32; 2],
        delivered: [Vec<u32>; 2],
    }

    impl Pair {
        fn reconnect(&mut self) {
            self.wires = Default::default();
            self.streams.iter_mut().zip([true, false]).for_each(|(stream, is_outgoing)| stream.reconnect(is_outgoing));
        }

        fn post(&mut self, side: usize, is_heartbeat: bool) {
            self.wires[side].extend(self.streams[side].next_frame(is_heartbeat));
        }

        fn deliver(&mut self, side: usize) {
            let arrival = self.wires[side].pop_front().map(|frame| self.streams[1 - side].receive(frame.to_vec()));
            if let Some(Arrival::Message(bytes)) = arrival.transpose().unwrap() {
                self.delivered[side].push(u32::from_le_bytes(bytes.try_into().unwrap()));
            }
        }
    }

    proptest! {
        #[test]
        fn messages_arrive_once_and_in_order_whenever_connections_break(
            steps in prop::collection::vec((0..16u8, 0..2usize), 0..300),
        ) {
            let mut pair = Pair::default();
            pair.reconnect();
            for &(action, side) in &steps {
                match action {
                    0 => pair.reconnect(),
                    1..=4 => {
                        pair.streams[side].push(pair.pushed[side].to_le_bytes().to_vec());
                        pair.pushed[side] += 1;
                    }
                    5..=10 => pair.post(side, action == 5),
                    _ => pair.deliver(side),
                }
            }
            for side in (0..2 * steps.len() + 8).map(|turn| turn % 2) {
                pair.post(side, true);
                pair.deliver(side);
            }
            for side in 0..2 {
                prop_assert_eq!(&pair.delivered[side], &Vec::from_iter(0..pair.pushed[side]));
                prop_assert!(pair.streams[side].kept.is_empty());
            }
        }
    }

    #[test]
    fn a_peer_cannot_acknowledge_what_was_not_sent_or_skip_the_resume() {
        let frame = |count: u64, tag| [&count.to_le_bytes()[..], &[tag]].concat();
        let mut stream = Stream::default();
        stream.push(vec![1]);
        for bad in [Vec::new(), frame(0, MESSAGE), frame(2, RESUME), frame(u64::MAX, RESUME), frame(0, 9)] {
            assert_eq!(stream.receive(bad), Err(Malformed));
        }
        assert_eq!(stream.receive(frame(0, RESUME)), Ok(Arrival::Resumed));
        assert!(stream.receive(frame(1, ACKNOWLEDGMENT)).is_err() && stream.receive(frame(0, RESUME)).is_err());
    }

    #[test]
    fn a_rank_that_only_receives_acknowledges_large_messages_at_once() {
        let mut pair = Pair::default();
        pair.reconnect();
        for side in [0, 1] {
            pair.post(side, false);
            pair.deliver(side);
        }
        for (bytes, is_acknowledged) in [(100, false), (ACKNOWLEDGE_AFTER_BYTES, true)] {
            pair.streams[0].push(vec![0; bytes]);
            let frame = pair.streams[0].next_frame(false).unwrap();
            pair.streams[1].receive(frame.to_vec()).unwrap();
            assert_eq!(pair.streams[1].next_frame(false).is_some(), is_acknowledged);
        }
    }
}

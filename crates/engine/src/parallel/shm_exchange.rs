//! The exchange of values between a stage's ranks, over shared memory and on their own threads.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

use distkv_error::Problem;
use distkv_fabric::{Event, PeerId, Transport};

use super::formation::{Greeting, Peer};
use super::watch::{Ending, Watch};

/// Values per message. A rank is at most one piece ahead of another, and two pieces fit in the transport's ring, so no
/// message waits for its sender's next poll.
const PIECE: usize = 16 << 10;
/// Ranks arrive at nearly the same time, and waking a thread would take longer than most waits.
const SPIN: Duration = Duration::from_micros(200);
/// Interval at which a sleeping rank checks whether the instance has ended.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// How long a rank that has lost a peer waits to be told the cause.
const CAUSE_TIMEOUT: Duration = Duration::from_millis(500);

struct Partner {
    peer: Peer,
    id: Option<PeerId>,
    pieces: VecDeque<Vec<f32>>,
}

pub(super) struct ShmExchange {
    transport: Box<dyn Transport>,
    greeting: Greeting,
    /// In the order of the ranks.
    partners: Vec<Partner>,
    watch: Watch,
    /// Buffers of pieces, for reuse.
    spare: Vec<Vec<f32>>,
}

impl ShmExchange {
    /// Returns when the stage's other ranks, `peers`, are connected.
    pub fn connect(
        mut transport: Box<dyn Transport>,
        greeting: Greeting,
        peers: Vec<Peer>,
        watch: Watch,
    ) -> Result<Self, Ending> {
        let partner = |peer| {
            Ok(Partner {
                id: greeting.connect(&peer, |address, hello| transport.connect(address, hello))?,
                peer,
                pieces: VecDeque::new(),
            })
        };
        let partners = peers.into_iter().map(partner).collect::<Result<_, Problem>>().map_err(|e| watch.fail(e))?;
        let mut this = Self { transport, greeting, partners, watch, spare: Vec::new() };
        this.wait_until(|partner| partner.id.is_some())?;
        this.exchange(0..usize::MAX, |_| &[0.0], |_, _, _| {})?;
        Ok(this)
    }

    /// Sends `to(rank)` to each of the other `ranks`, which all do the same, with slices of one length. Calls `take` with a
    /// rank, an offset, and the values from there on that the rank has for this one. For each offset it goes through
    /// `ranks` in order, this one included.
    pub fn exchange<'a>(
        &mut self,
        ranks: Range<usize>,
        to: impl Fn(usize) -> &'a [f32],
        mut take: impl FnMut(usize, usize, &[f32]),
    ) -> Result<(), Ending> {
        let own = self.greeting.index;
        let before = |rank| self.partners.partition_point(|it| it.peer.index < rank);
        let [first, later, end] = [ranks.start, own, ranks.end].map(before);
        for (offset, own_piece) in (0..).step_by(PIECE).zip(to(own).chunks(PIECE)) {
            for index in first..end {
                let Partner { id, peer, .. } = &self.partners[index];
                let piece = bytemuck::cast_slice(&to(peer.index)[offset..][..own_piece.len()]);
                let sent = self.transport.send(id.expect("the ranks are connected"), piece);
                sent.map_err(|error| self.lost(index, error))?;
            }
            self.wait_until(|partner| !ranks.contains(&partner.peer.index) || !partner.pieces.is_empty())?;
            for index in first..=end {
                if index == later {
                    take(own, offset, own_piece);
                }
                let Some(partner) = self.partners[..end].get_mut(index) else { break };
                let piece = partner.pieces.pop_front().filter(|piece| piece.len() == own_piece.len());
                let piece = piece.ok_or_else(|| self.lost(index, "it computes a different step"))?;
                take(self.partners[index].peer.index, offset, &piece);
                self.spare.push(piece);
            }
        }
        Ok(())
    }

    fn wait_until(&mut self, is_ready: impl Fn(&Partner) -> bool) -> Result<(), Ending> {
        let started = Instant::now();
        loop {
            self.poll()?;
            if self.partners.iter().all(&is_ready) {
                return Ok(());
            }
            self.watch.check()?;
            match started.elapsed() < SPIN {
                true => std::thread::yield_now(),
                false => self.transport.wait(CHECK_INTERVAL).map_err(|error| self.watch.fail(error))?,
            }
        }
    }

    fn poll(&mut self) -> Result<(), Ending> {
        let Self { transport, greeting, partners, spare, .. } = &mut *self;
        let mut lost = None;
        let mut unknown_peers = Vec::new();
        let polled = transport.poll(&mut |event| match event {
            Event::Accepted { peer, hello } => {
                let index = greeting.accept(hello);
                match partners.iter_mut().find(|partner| partner.id.is_none() && Some(partner.peer.index) == index) {
                    Some(partner) => partner.id = Some(peer),
                    None => unknown_peers.push(peer),
                }
            }
            Event::Message { peer, payload } => {
                let Some(index) = partners.iter().position(|partner| partner.id == Some(peer)) else { return };
                let (values, rest) = payload.as_chunks();
                if !rest.is_empty() || partners[index].pieces.len() >= 2 {
                    return lost = Some((index, "it sent a malformed message".to_string()));
                }
                let mut piece = spare.pop().unwrap_or_default();
                piece.clear();
                piece.extend(values.iter().copied().map(f32::from_ne_bytes));
                partners[index].pieces.push_back(piece);
            }
            Event::Closed { peer, reason } => {
                let index = partners.iter().position(|partner| partner.id == Some(peer));
                lost = lost.take().or(index.map(|index| (index, reason.to_string())));
            }
            Event::Connected { .. } | Event::Notified { .. } => {}
        });
        unknown_peers.into_iter().for_each(|peer| transport.disconnect(peer));
        polled.map_err(|error| self.watch.fail(error))?;
        lost.map_or(Ok(()), |(index, reason)| Err(self.lost(index, reason)))
    }

    /// A partner may only have left because of another rank, which the links then name.
    fn lost(&self, index: usize, reason: impl std::fmt::Display) -> Ending {
        let deadline = Instant::now() + CAUSE_TIMEOUT;
        while self.watch.ending().is_none() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.watch.end(Ending::Failed(format!("{} is lost: {reason}", self.partners[index].peer.name)))
    }
}

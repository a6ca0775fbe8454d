//! The all-reduce of a stage's CPU ranks, over shared memory and on their own threads.
//!
//! Each rank sends its values to all others, piece by piece, and adds them up in the order of the ranks. All ranks
//! therefore get the same bits, and route rows to the same experts.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use distkv_fabric::{Event, PeerId, Transport};

use super::formation::{FormationError, Greeting, Peer};
use super::links::{Ending, Watch};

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

pub(super) struct AllReduce {
    transport: Box<dyn Transport>,
    greeting: Greeting,
    /// In the order of the ranks.
    partners: Vec<Partner>,
    watch: Watch,
    /// Buffers of pieces, for reuse.
    spare: Vec<Vec<f32>>,
}

impl AllReduce {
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
        let partners =
            peers.into_iter().map(partner).collect::<Result<_, FormationError>>().map_err(|e| watch.fail(e))?;
        let mut this = Self { transport, greeting, partners, watch, spare: Vec::new() };
        this.wait_until(|partner| partner.id.is_some())?;
        this.sum(&mut [0.0])?;
        Ok(this)
    }

    pub fn sum(&mut self, values: &mut [f32]) -> Result<(), Ending> {
        for piece in values.chunks_mut(PIECE) {
            for index in 0..self.partners.len() {
                let id = self.partners[index].id.expect("the ranks are connected");
                self.transport.send(id, bytemuck::cast_slice(piece)).map_err(|error| self.lost(index, error))?;
            }
            self.wait_until(|partner| !partner.pieces.is_empty())?;
            self.add_up(piece)?;
        }
        Ok(())
    }

    fn add_up(&mut self, own: &mut [f32]) -> Result<(), Ending> {
        let first = self.spare.len();
        for index in 0..self.partners.len() {
            let piece = self.partners[index].pieces.pop_front().filter(|piece| piece.len() == own.len());
            let piece = piece.ok_or_else(|| self.lost(index, "it computes a different step"))?;
            self.spare.push(piece);
        }
        let add = |sum: &mut [f32], piece: &[f32]| sum.iter_mut().zip(piece).for_each(|(sum, x)| *sum += x);
        let earlier = self.partners.partition_point(|partner| partner.peer.index < self.greeting.index);
        let (earlier, later) = self.spare[first..].split_at_mut(earlier);
        if let Some((sum, rest)) = earlier.split_first_mut() {
            rest.iter().for_each(|piece| add(sum, piece));
            add(own, sum);
        }
        later.iter().for_each(|piece| add(own, piece));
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
        let (Self { transport, greeting, partners, spare, .. }, mut lost, mut unknown_peers) =
            (&mut *self, None, Vec::new());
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

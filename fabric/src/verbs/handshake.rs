//! The handshake of a verbs connection, which finds two ports that reach each other and connects a queue pair on each.
//!
//! 1. *Hello*: the connecting side sends the caller's hello.
//! 2. *Ports*: the accepting side lists its ports, and the connecting side [orders the pairs](super::pairing).
//! 3. *Offer*: the connecting side creates a queue pair, and names the port that the other side is to use.
//! 4. *Reply*: the accepting side has created and connected its own queue pair. Otherwise it *declines*.
//! 5. The connecting side connects its queue pair, and probes the path with an empty RDMA WRITE. After a failure here or
//!    in step 4, it returns to step 3 with the next pair.
//! 6. *Ready*: the probe was acknowledged. The accepting side emits `Accepted` and may post.
//! 7. *Ready-ack*: the connecting side emits `Connected` and starts posting.
//!
//! Connecting a RoCE queue pair resolves the peer's MAC address, for which the kernel waits up to a second, so that
//! step is a [`VerbsJob`].

use std::time::{Duration, Instant};

use super::connection::{failure_reason, unexpected_message};
use super::early::EarlyPosts;
use super::job::VerbsJob;
use super::pairing::{self, AFTER_FAILED_TRIAL, History, MAX_TRIALS, OfferedPort, Pair};
use super::ports::Ports;
use super::rail::{Connected, Rail};
use super::sender::Sender;
use super::wire::{Control, Endpoint};
use crate::key::Token;
use crate::link::Link;
use crate::poller::Poller;
use crate::regions::Regions;
use crate::{Address, Error, PeerId, Result};

/// A trial that the caller or the deadline ends after this long counts as failed.
const SLOW_TRIAL: Duration = Duration::from_millis(250);

/// The parts of the transport that a connection uses.
pub struct Shared<'a> {
    pub ports: &'a mut Ports,
    pub regions: &'a Regions,
    pub poller: &'a Poller,
    pub history: &'a mut History,
}

enum Stage {
    AwaitingHello,
    AwaitingPorts,
    AwaitingOffer,
    /// The port may still be registering memory. The accepting side has the peer's queue pair already.
    Opening(Option<Endpoint>),
    AwaitingReply(Sender),
    Connecting(VerbsJob<Connected>),
    Probing(Sender),
    AwaitingReady(Sender),
    AwaitingAck(Sender),
}

/// The connecting side's search for a pair of ports.
struct Search {
    target: Address,
    /// The local ports and the peer's.
    ports: [Vec<OfferedPort>; 2],
    /// The pair on trial, and when its trial began.
    trial: Option<(Pair, Instant)>,
    /// The pairs that have failed, with the reasons.
    failed: Vec<(Pair, String)>,
}

/// The result of a handshake.
pub struct Established {
    pub rail: usize,
    pub sender: Sender,
    /// The accepting side has the peer's hello, and the connecting side the ports that it chose.
    pub hello: Vec<u8>,
    pub pair: Option<Pair>,
}

pub struct Handshake {
    stage: Stage,
    /// `None` on the accepting side.
    search: Option<Search>,
    hello: Vec<u8>,
    /// The offers that the accepting side has received.
    offers: usize,
    /// The index of the port on trial.
    rail: usize,
    /// The local queue pair, and `Rail::changes` at its creation, which detects a port change during the handshake.
    local: Option<(Endpoint, u32)>,
    pub early: EarlyPosts,
}

impl Handshake {
    pub fn accept() -> Self {
        Self {
            stage: Stage::AwaitingHello,
            search: None,
            hello: Default::default(),
            offers: 0,
            rail: 0,
            local: None,
            early: Default::default(),
        }
    }

    pub fn connect(link: &mut Link<Control>, target: Address, hello: &[u8]) -> Result<Self> {
        link.send(&Control::Hello(hello.to_vec()))?;
        let search = Search { target, ports: Default::default(), trial: None, failed: Vec::new() };
        Ok(Self { stage: Stage::AwaitingPorts, search: Some(search), ..Self::accept() })
    }

    /// Returns true if it waits for something other than a message.
    pub fn needs_attention(&self) -> bool {
        matches!(self.stage, Stage::Opening(_) | Stage::Connecting(_) | Stage::Probing(_))
    }

    /// Prepares for the transport's sleep. Returns true if [`advance`](Self::advance) would make progress now.
    pub fn arm(&mut self, rails: &[Rail]) -> Result<bool> {
        Ok(match &mut self.stage {
            Stage::Opening(_) => rails[self.rail].is_complete(),
            Stage::Connecting(job) => job.is_done(),
            Stage::Probing(sender) => {
                sender.queue.arm()?;
                sender.reap()?.is_err() || !sender.queue.busy()
            }
            _ => false,
        })
    }

    fn take_stage(&mut self) -> Stage {
        std::mem::replace(&mut self.stage, Stage::AwaitingOffer)
    }

    /// An error is the reason to close the connection.
    pub fn handle(
        &mut self,
        message: Control,
        link: &mut Link<Control>,
        shared: &mut Shared<'_>,
    ) -> Result<Option<Established>> {
        match (message, self.take_stage()) {
            (Control::Hello(hello), Stage::AwaitingHello) => {
                self.hello = hello;
                link.send(&Control::Ports(shared.ports.offered()))?;
            }
            (Control::Ports(remote), Stage::AwaitingPorts) => {
                self.search.as_mut().ok_or_else(unexpected_message)?.ports = [shared.ports.offered(), remote];
                self.try_next_pair(shared)?;
            }
            (Control::Offer { endpoint, port }, stage @ (Stage::AwaitingOffer | Stage::AwaitingReady(_)))
                if self.offers < MAX_TRIALS =>
            {
                self.offers += 1;
                self.release_stage(stage, &mut shared.ports.rails);
                match shared.ports.rail(&port, shared.poller, shared.regions) {
                    Ok(rail) => (self.rail, self.stage) = (rail, Stage::Opening(Some(endpoint))),
                    Err(error @ Error::Protocol(_)) => return Err(error),
                    Err(error) => self.fail_trial(error, link, shared)?,
                }
            }
            (Control::Reply(remote), Stage::AwaitingReply(sender)) => {
                self.start_connecting(sender, remote, shared).or_else(|error| self.fail_trial(error, link, shared))?;
            }
            (Control::Decline(reason), stage @ Stage::AwaitingReply(_)) => {
                self.release_stage(stage, &mut shared.ports.rails);
                self.fail_trial(Error::Lost(format!("at the peer, {reason}")), link, shared)?;
            }
            (Control::Ready, Stage::AwaitingReady(sender)) => return Ok(Some(self.finish(sender))),
            (Control::ReadyAck, Stage::AwaitingAck(sender)) => return Ok(Some(self.finish(sender))),
            (_, stage) => {
                self.stage = stage;
                return Err(unexpected_message());
            }
        }
        Ok(None)
    }

    /// Ends the handshake if the peer's first post has overtaken its `ReadyAck`, which it sends only after `Ready`.
    pub fn handle_post(&mut self) -> Result<Established> {
        match self.take_stage() {
            Stage::AwaitingAck(sender) => Ok(self.finish(sender)),
            stage => {
                self.stage = stage;
                Err(Error::Protocol("a post arrived during the handshake".into()))
            }
        }
    }

    fn finish(&mut self, sender: Sender) -> Established {
        let pair = self.search.as_mut().and_then(|search| search.trial.take()).map(|(pair, _)| pair);
        Established { rail: self.rail, sender, hello: std::mem::take(&mut self.hello), pair }
    }

    /// Continues after the registration of memory, the connection of the queue pair or the probe.
    pub fn advance(&mut self, peer: PeerId, link: &mut Link<Control>, shared: &mut Shared<'_>) -> Result<()> {
        match self.step(peer, shared) {
            Ok(message) => message.map_or(Ok(()), |message| link.send(&message)),
            Err(error) => self.fail_trial(error, link, shared),
        }
    }

    /// Returns the message to send. An error ends the trial.
    fn step(&mut self, peer: PeerId, shared: &mut Shared<'_>) -> Result<Option<Control>> {
        let Some(rail) = shared.ports.rails.get_mut(self.rail) else { return Ok(None) };
        match self.take_stage() {
            Stage::Opening(remote) if rail.is_complete() => {
                if !rail.is_usable() {
                    return Err(Error::Lost(format!("{}: {}", rail.name, rail.fault())));
                }
                let (sender, endpoint) = rail.create_sender(random_psn()?)?;
                self.local = Some((endpoint, rail.changes));
                if let Some(remote) = remote {
                    return self.start_connecting(sender, remote, shared).map(|()| None);
                }
                self.stage = Stage::AwaitingReply(sender);
                let trial = self.search.as_ref().and_then(|search| search.trial.as_ref());
                return Ok(trial.map(|(pair, _)| Control::Offer { endpoint, port: pair.remote.clone() }));
            }
            Stage::Connecting(job) if job.is_done() => {
                let mut sender = rail.finish_connecting(&job)?;
                if self.search.is_none() {
                    rail.add_peer(sender.queue.number(), peer);
                    self.stage = Stage::AwaitingReady(sender);
                    return Ok(self.local.map(|(endpoint, _)| Control::Reply(endpoint)));
                }
                let posted = sender.queue.probe();
                self.stage = Stage::Probing(sender);
                posted?;
            }
            Stage::Probing(mut sender) => {
                let reaped = sender.reap().and_then(|reaped| reaped.map_err(|failed| failure_reason(failed, rail)));
                if reaped.is_ok() && !sender.queue.busy() {
                    // Until now the device's events for the queue pair were ignored, since they end only a trial.
                    rail.add_peer(sender.queue.number(), peer);
                    self.stage = Stage::AwaitingAck(sender);
                    return Ok(Some(Control::Ready));
                }
                self.stage = Stage::Probing(sender);
                reaped?;
            }
            stage => self.stage = stage,
        }
        Ok(None)
    }

    fn start_connecting(&mut self, sender: Sender, remote: Endpoint, shared: &mut Shared<'_>) -> Result<()> {
        let rail = &mut shared.ports.rails[self.rail];
        let local = self.local;
        let Some((local, _)) = local.filter(|(_, changes)| rail.is_usable() && rail.changes == *changes) else {
            rail.release(sender);
            return Err(Error::Lost(format!("{}: the port changed during the handshake", rail.name)));
        };
        self.stage = Stage::Connecting(rail.connect(sender, remote, local.first_psn, shared.poller.waker())?);
        Ok(())
    }

    /// The accepting side declines the offer, and the connecting side goes on to the next pair.
    fn fail_trial(&mut self, error: Error, link: &mut Link<Control>, shared: &mut Shared<'_>) -> Result<()> {
        let stage = self.take_stage();
        self.release_stage(stage, &mut shared.ports.rails);
        match &mut self.search {
            Some(search) => search.fail(error, shared.history),
            None => return link.send(&Control::Decline(describe(error))),
        }
        self.try_next_pair(shared)
    }

    fn try_next_pair(&mut self, shared: &mut Shared<'_>) -> Result<()> {
        let search = self.search.as_mut().ok_or_else(unexpected_message)?;
        loop {
            let port = search.next(shared.history)?;
            match shared.ports.rail(&port, shared.poller, shared.regions) {
                Ok(rail) => {
                    self.rail = rail;
                    self.stage = Stage::Opening(None);
                    return Ok(());
                }
                Err(error) => search.fail(error, shared.history),
            }
        }
    }

    fn release_stage(&self, stage: Stage, rails: &mut [Rail]) {
        match stage {
            Stage::AwaitingReply(sender)
            | Stage::Probing(sender)
            | Stage::AwaitingReady(sender)
            | Stage::AwaitingAck(sender) => rails[self.rail].release(sender),
            Stage::Connecting(job) => rails[self.rail].abandon(job),
            Stage::AwaitingHello | Stage::AwaitingPorts | Stage::AwaitingOffer | Stage::Opening(_) => {}
        }
    }

    /// Frees the queue pair of a handshake that has not ended.
    pub fn release(mut self, rails: &mut [Rail], history: &mut History) {
        let stage = self.take_stage();
        let now = Instant::now();
        if let Some(Search { target, trial: Some((pair, began)), .. }) = self.search.take()
            && now > began + SLOW_TRIAL
            && !matches!(stage, Stage::Opening(_))
        {
            history.record(&target, pair, now, AFTER_FAILED_TRIAL);
        }
        self.release_stage(stage, rails);
    }
}

impl Search {
    fn fail(&mut self, error: Error, history: &mut History) {
        if let Some((pair, _)) = self.trial.take() {
            history.record(&self.target, pair.clone(), Instant::now(), AFTER_FAILED_TRIAL);
            self.failed.push((pair, describe(error)));
        }
    }

    /// Begins the next trial, and returns its local port. Fails with the reasons if no pair is left.
    fn next(&mut self, history: &History) -> Result<String> {
        let [local, remote] = &self.ports;
        let now = Instant::now();
        let candidates = pairing::candidates(local, remote, &history.failures(&self.target, now));
        let is_untried = |pair: &Pair| self.failed.iter().all(|(failed, _)| failed != pair);
        if let Some(pair) = candidates.pairs.into_iter().find(is_untried).filter(|_| self.failed.len() < MAX_TRIALS) {
            return Ok(self.trial.insert((pair, now)).0.local.clone());
        }
        let list = |ports: &[OfferedPort]| Vec::from_iter(ports.iter().map(OfferedPort::to_string)).join(", ");
        let reasons = self.failed.iter().map(|(pair, reason)| format!("{} to {}: {reason}", pair.local, pair.remote));
        Err(match (local.is_empty(), remote.is_empty()) {
            (true, _) => Error::Lost("no local RDMA port is up".into()),
            (_, true) => Error::Lost("none of the peer's RDMA ports is up".into()),
            _ if candidates.are_ruled_out => Error::NoCommonRail { local: list(local), remote: list(remote) },
            _ => Error::Lost(Vec::from_iter(reasons).join("; ")),
        })
    }
}

fn describe(error: Error) -> String {
    if let Error::Lost(reason) = error { reason } else { error.to_string() }
}

/// A random 24-bit packet sequence number.
fn random_psn() -> Result<u32> {
    let [a, b, c, ..] = Token::random()?.0;
    Ok(u32::from_le_bytes([a, b, c, 0]))
}

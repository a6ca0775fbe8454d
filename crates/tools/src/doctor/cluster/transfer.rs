//! Sends pseudorandom bytes over one transport, times their echo, and compares every byte of it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use distkv_engine::event::OwnedEvent;
use distkv_fabric::{Access, Address, Memory, Notify, PeerId, RegionId, RemoteKey, Transport, Write};
use rand::Rng;

use super::agent::Partner;
use super::protocol::Signal;

pub struct Series {
    pub name: &'static str,
    pub bytes: usize,
}

/// A control message, the queries of one token in one layer, and a chunk of cached KV.
pub const SERIES: [Series; 3] = [
    Series { name: "message of 64 B", bytes: 64 },
    Series { name: "write of 16 KiB", bytes: 16 << 10 },
    Series { name: "write of 4 MiB", bytes: 4 << 20 },
];
/// Indices into [`SERIES`].
const MESSAGE: usize = 0;
pub const EXCHANGE: usize = 1;
pub const BULK: usize = 2;

/// A series ends after this many round trips or this time, but not before the minimum.
const MAX_ROUNDS: usize = 2000;
const MAX_TIME: Duration = Duration::from_millis(300);
const MIN_ROUNDS: usize = 3;
/// Both ends spin for this long after an event, so that wake-ups do not count as latency.
const SPIN: Duration = Duration::from_millis(20);

/// One end of the connection.
struct End<'a> {
    transport: &'a mut dyn Transport,
    inbox: Arc<Memory>,
    region: RegionId,
    key: RemoteKey,
    events: VecDeque<OwnedEvent>,
}

impl<'a> End<'a> {
    fn new(transport: &'a mut dyn Transport) -> Result<Self> {
        let inbox = Memory::new(SERIES[BULK].bytes)?;
        let region = transport.register(&inbox, Access::RemoteWrite)?;
        Ok(Self { key: transport.remote_key(region)?, transport, inbox, region, events: VecDeque::new() })
    }

    /// The next event, or `None` once the other rank has ended. Fails if the connection closes.
    fn next(&mut self, partner: &mut Partner<'_>) -> Result<Option<OwnedEvent>> {
        let started = Instant::now();
        loop {
            if self.events.is_empty() {
                self.transport.poll(&mut |event| self.events.push_back(event.into()))?;
            }
            match self.events.pop_front() {
                Some(OwnedEvent::Closed(_, reason)) => bail!(reason),
                Some(event) => return Ok(Some(event)),
                None if started.elapsed() < SPIN => std::thread::yield_now(),
                None if Instant::now() > partner.deadline => bail!("no data arrived in time"),
                None if partner.next(Duration::ZERO)? == Some(Signal::End) => return Ok(None),
                None => self.transport.wait(Duration::from_millis(5))?,
            }
        }
    }

    fn write(&mut self, peer: PeerId, local: RegionId, remote: &RemoteKey, series: usize) -> Result<()> {
        let len = SERIES[series].bytes as u64;
        let notify = Some(Notify(series as u32));
        Ok(self.transport.write(peer, Write { local, local_offset: 0, len, remote, remote_offset: 0, notify })?)
    }
}

/// Sends back what arrives, until the sender has finished. An error matters only if the sender failed too.
pub fn echo(transport: &mut dyn Transport, partner: &mut Partner<'_>) -> Result<()> {
    let mut end = End::new(transport)?;
    partner.send(Signal::Listening(end.transport.address().0))?;
    let mut remote = RemoteKey(Vec::new());
    while let Some(event) = end.next(partner)? {
        match event {
            OwnedEvent::Accepted(peer, key) => {
                remote = RemoteKey(key);
                end.transport.send(peer, &end.key.0)?;
            }
            OwnedEvent::Message(peer, bytes) => end.transport.send(peer, &bytes)?,
            OwnedEvent::Notified(peer, Notify(series)) if (series as usize) < SERIES.len() => {
                end.write(peer, end.region, &remote, series as usize)?;
            }
            event => bail!("unexpected {event:?}"),
        }
    }
    Ok(())
}

/// Returns the round trip times of each series, in nanoseconds.
pub fn send(transport: &mut dyn Transport, partner: &mut Partner<'_>) -> Result<[Vec<u64>; 3]> {
    let mut end = End::new(transport)?;
    let outbox = Memory::new(SERIES[BULK].bytes)?;
    let source = end.transport.register(&outbox, Access::LocalOnly)?;
    let peer = end.transport.connect(&Address(partner.address()?), &end.key.0)?;
    let remote = loop {
        match end.next(partner)? {
            Some(OwnedEvent::Connected(_)) => {}
            Some(OwnedEvent::Message(_, key)) => break RemoteKey(key),
            _ => bail!("the connection was not established"),
        }
    };
    let mut all: [Vec<u64>; 3] = Default::default();
    for (series, times) in all.iter_mut().enumerate() {
        let Series { name, bytes } = SERIES[series];
        let mut sent = vec![0; bytes];
        let mut echoed = vec![0; bytes];
        let begun = Instant::now();
        while times.len() <= MIN_ROUNDS || times.len() <= MAX_ROUNDS && begun.elapsed() < MAX_TIME {
            rand::rng().fill_bytes(&mut sent);
            outbox.write(0, &sent)?;
            let started = Instant::now();
            match series {
                MESSAGE => end.transport.send(peer, &sent)?,
                _ => end.write(peer, source, &remote, series)?,
            }
            let event = end.next(partner)?;
            times.push(started.elapsed().as_nanos() as u64);
            match event {
                Some(OwnedEvent::Message(_, bytes)) if series == MESSAGE => echoed = bytes,
                Some(OwnedEvent::Notified(_, Notify(notify))) if notify as usize == series => {
                    end.inbox.read(0, &mut echoed)?;
                }
                _ => bail!("a {name} was not echoed"),
            }
            compare(name, &sent, &echoed)?;
        }
        // The first round trip faults pages in and exchanges keys.
        times.remove(0);
    }
    Ok(all)
}

fn compare(name: &str, sent: &[u8], echoed: &[u8]) -> Result<()> {
    if sent == echoed {
        return Ok(());
    }
    ensure!(sent.len() == echoed.len(), "corrupted data: a {name} came back with {} bytes", echoed.len());
    let wrong: Vec<usize> = (0..sent.len()).filter(|&at| sent[at] != echoed[at]).collect();
    bail!(
        "corrupted data: {} byte(s) of a {name} changed on the way, the first at offset {} from {:#04x} to {:#04x}",
        wrong.len(),
        wrong[0],
        sent[wrong[0]],
        echoed[wrong[0]]
    )
}

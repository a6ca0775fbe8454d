//! Calls of any size over a transport. Each has a connection of its own, which carries one message in each direction.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use distkv_fabric::{Address, Error, Event, PeerId, Transport, Waker};

/// Payload bytes per frame. The byte before them is 1 in the last frame of a message.
const FRAME_BYTES: usize = 256 << 10;
/// Incoming calls beyond this are refused. Each has a thread.
const MAX_CONNECTIONS: usize = 4096;
/// Interval at which a caller checks whether it still wants the reply.
const PATIENCE: Duration = Duration::from_millis(100);

/// Answers a call on a thread of its own. `None` closes the connection instead.
pub type Service = Arc<dyn Fn(Vec<u8>) -> Option<Vec<u8>> + Send + Sync>;
type Outcome = Result<Vec<u8>, String>;

/// The maximum sizes of received messages.
#[derive(Clone, Copy)]
pub struct Limits {
    pub call: usize,
    pub reply: usize,
}

enum Command {
    Call(Address, Vec<u8>, Caller),
    Reply(PeerId, Option<Vec<u8>>),
}

struct Caller {
    outcome: SyncSender<Outcome>,
    /// Gone once the caller has given up.
    waiting: Weak<()>,
}

#[derive(Default)]
struct Connection {
    /// Set for an outgoing call.
    caller: Option<Caller>,
    incoming: Vec<u8>,
    has_received: bool,
    /// The message, and the number of its bytes that have been posted.
    outgoing: Option<(Vec<u8>, usize)>,
}

/// The handle of a [`Worker`].
#[derive(Clone)]
pub struct Endpoint {
    /// The transport's name, which is the scheme of its addresses.
    pub name: &'static str,
    commands: Sender<Command>,
    pub waker: Waker,
}

impl Endpoint {
    pub fn new(transport: Box<dyn Transport>, limits: Limits) -> (Self, Worker) {
        let (commands, inbox) = channel();
        let endpoint = Self { name: transport.name(), commands, waker: transport.waker() };
        (endpoint.clone(), Worker { transport, endpoint, inbox, limits, connections: HashMap::new() })
    }

    /// Waits for the reply for as long as it `is_wanted`.
    pub fn call(&self, address: &str, message: Vec<u8>, is_wanted: impl Fn() -> bool) -> Outcome {
        let ((outcome, outcomes), waiting) = (sync_channel(1), Arc::new(()));
        self.send(Command::Call(
            Address(address.into()),
            message,
            Caller { outcome, waiting: Arc::downgrade(&waiting) },
        ));
        loop {
            match outcomes.recv_timeout(PATIENCE) {
                Ok(outcome) => return outcome,
                Err(RecvTimeoutError::Timeout) if is_wanted() => {}
                Err(_) => return Err("there was no reply".into()),
            }
        }
    }

    fn send(&self, command: Command) {
        // If the worker has ended, dropping the command ends the caller's wait.
        let _ = self.commands.send(command);
        self.waker.wake();
    }
}

/// Owns a transport.
pub struct Worker {
    transport: Box<dyn Transport>,
    endpoint: Endpoint,
    inbox: Receiver<Command>,
    limits: Limits,
    connections: HashMap<PeerId, Connection>,
}

impl Worker {
    pub fn run(mut self, service: &Service, stop: &AtomicBool) {
        while !stop.load(Ordering::Acquire) {
            if let Err(error) = self.iterate(service) {
                return tracing::error!(%error, transport = self.endpoint.name, "cannot exchange updates any more");
            }
        }
    }

    fn iterate(&mut self, service: &Service) -> distkv_fabric::Result<()> {
        while let Ok(command) = self.inbox.try_recv() {
            self.execute(command);
        }
        let events = self.receive(service)?;
        let failed = self.connections.iter_mut().filter_map(|(&peer, connection)| {
            let is_abandoned = connection.caller.as_ref().is_some_and(|caller| caller.waiting.strong_count() == 0);
            let posted = if is_abandoned { Err(String::new()) } else { connection.post(&mut *self.transport, peer) };
            Some((peer, posted.err()?))
        });
        failed.collect::<Vec<_>>().into_iter().for_each(|(peer, problem)| self.close(peer, Err(problem)));
        if events > 0 {
            return Ok(());
        }
        // A transport does not signal that its queue has space again.
        let is_blocked = self.connections.values().any(|connection| connection.outgoing.is_some());
        self.transport.wait(if is_blocked { Duration::from_micros(200) } else { 10 * PATIENCE })
    }

    fn execute(&mut self, command: Command) {
        match command {
            Command::Call(address, message, caller) => match self.transport.connect(&address, &[]) {
                Ok(peer) => {
                    let (caller, outgoing) = (Some(caller), Some((message, 0)));
                    self.connections.insert(peer, Connection { caller, outgoing, ..Connection::default() });
                }
                Err(error) => drop(caller.outcome.send(Err(error.to_string()))),
            },
            Command::Reply(peer, Some(message)) => {
                self.connections.entry(peer).and_modify(|connection| connection.outgoing = Some((message, 0)));
            }
            Command::Reply(peer, None) => self.close(peer, Err(String::new())),
        }
    }

    /// Returns the number of events.
    fn receive(&mut self, service: &Service) -> distkv_fabric::Result<usize> {
        let (Self { transport, connections, limits, .. }, mut ended) = (&mut *self, Vec::new());
        let events = transport.poll(&mut |event| match event {
            Event::Accepted { peer, .. } if connections.len() >= MAX_CONNECTIONS => {
                ended.push((peer, Err(String::new())))
            }
            Event::Accepted { peer, .. } => drop(connections.insert(peer, Connection::default())),
            Event::Message { peer, payload } => {
                let message = connections.get_mut(&peer).and_then(|connection| connection.on_frame(payload, *limits));
                ended.extend(message.map(|message| (peer, message)));
            }
            Event::Closed { peer, reason } => ended.push((peer, Err(reason.to_string()))),
            Event::Connected { .. } | Event::Notified { .. } => {}
        })?;
        for (peer, outcome) in ended {
            match outcome {
                Ok(call) if self.connections.get(&peer).is_some_and(|connection| connection.caller.is_none()) => {
                    let (service, endpoint) = (service.clone(), self.endpoint.clone());
                    let answer = move || endpoint.send(Command::Reply(peer, service(call)));
                    if let Err(error) = std::thread::Builder::new().name("update".into()).spawn(answer) {
                        self.close(peer, Err(error.to_string()));
                    }
                }
                outcome => self.close(peer, outcome),
            }
        }
        Ok(events)
    }

    fn close(&mut self, peer: PeerId, outcome: Outcome) {
        self.transport.disconnect(peer);
        if let Some(caller) = self.connections.remove(&peer).and_then(|connection| connection.caller) {
            // The caller may have given up.
            let _ = caller.outcome.send(outcome);
        }
    }
}

impl Connection {
    /// Returns the message once it is complete.
    fn on_frame(&mut self, frame: &[u8], limits: Limits) -> Option<Outcome> {
        let limit = if self.caller.is_some() { limits.reply } else { limits.call };
        match frame.split_first() {
            Some((&is_last @ 0..=1, part)) if !self.has_received && self.incoming.len() + part.len() <= limit => {
                self.incoming.extend_from_slice(part);
                self.has_received = is_last == 1;
                self.has_received.then(|| Ok(std::mem::take(&mut self.incoming)))
            }
            _ => Some(Err(TOO_LARGE.into())),
        }
    }

    /// Posts as much of the outgoing message as the transport's queue takes.
    fn post(&mut self, transport: &mut dyn Transport, peer: PeerId) -> Result<(), String> {
        while let Some((message, posted)) = &mut self.outgoing {
            let end = message.len().min(*posted + FRAME_BYTES);
            match transport.send(peer, &[&[u8::from(end == message.len())], &message[*posted..end]].concat()) {
                Ok(()) if end == message.len() => self.outgoing = None,
                Ok(()) => *posted = end,
                Err(Error::Full { .. }) => break,
                Err(error) => return Err(error.to_string()),
            }
        }
        Ok(())
    }
}

/// The problem with a message that exceeds its [limit](Limits).
pub const TOO_LARGE: &str = "the message is malformed or too large";

#[cfg(test)]
mod tests {
    use distkv_fabric::secure::Security;
    use distkv_fabric::select::{Kind, Options};

    use super::*;
    use crate::node::transports::bind;

    /// Runs an endpoint that repeats each call `first byte` times, and refuses an empty one.
    fn start(stop: &Arc<AtomicBool>) -> (Endpoint, String) {
        let options = Options { security: Security::Insecure, rdma: Default::default(), ofi: Default::default() };
        let transport = bind(Kind::Tcp, [127, 0, 0, 1].into(), None, &options).unwrap();
        let (address, stop) = (transport.address().0, stop.clone());
        let (endpoint, worker) = Endpoint::new(transport, Limits { call: 1 << 20, reply: 30 << 20 });
        let service: Service = Arc::new(|call: Vec<u8>| call.first().map(|times| call.repeat(usize::from(*times))));
        std::thread::spawn(move || worker.run(&service, &stop));
        (endpoint, address)
    }

    #[test]
    fn messages_arrive_whole_within_their_limits() {
        let stop = Arc::default();
        let ((caller, _), (_, address)) = (start(&stop), start(&stop));
        let message =
            |first: u8, len: usize| (0..len).map(|index| first.wrapping_add((index % 251) as u8)).collect::<Vec<_>>();
        let call = |message| caller.call(&address, message, || true);
        // The reply exceeds the transport's queue.
        assert!(call(message(30, 1 << 20)) == Ok(message(30, 1 << 20).repeat(30)));
        assert_eq!(call(message(0, 1)), Ok(Vec::new()));
        assert_eq!(call(message(31, 1 << 20)).unwrap_err(), TOO_LARGE);
        assert!(call(message(1, (1 << 20) + 1)).is_err() && call(Vec::new()).is_err());
        assert_eq!(call(message(2, 2)), Ok(vec![2, 3, 2, 3]));
        stop.store(true, Ordering::Release);
    }
}

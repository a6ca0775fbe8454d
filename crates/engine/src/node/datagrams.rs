//! The UDP socket for gossip, on the same address and port as the control plane's TCP listener.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use distkv_fabric::Waker;

/// Maximum datagram size in bytes; longer ones are truncated and then fail authentication.
const MAX_DATAGRAM: usize = 16_384;
/// Capacity of the queue to the control loop; further datagrams are dropped, like any packet loss.
const QUEUE: usize = 4096;
/// Datagrams that the control loop handles before it turns to its connections and commands. A starved node misses
/// probes, which draws still more datagrams, so the queue may never empty.
const BATCH: usize = 16;
/// Interval at which the receive thread checks `stop`, in case its wakeup datagram is lost.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Source address and payload.
pub(super) type Datagram = (SocketAddr, Vec<u8>);

/// The socket and its queue of received datagrams.
pub(super) struct Datagrams {
    socket: Arc<UdpSocket>,
    inbox: Receiver<Datagram>,
    waker: Waker,
}

impl Datagrams {
    /// Starts a thread that receives from `socket` and wakes the control loop through `waker`, until `stop` is set.
    pub(super) fn start(
        socket: UdpSocket,
        waker: Waker,
        stop: Arc<AtomicBool>,
    ) -> std::io::Result<(Self, JoinHandle<()>)> {
        socket.set_read_timeout(Some(STOP_CHECK_INTERVAL))?;
        let socket = Arc::new(socket);
        let (sender, inbox) = sync_channel(QUEUE);
        let receiving = socket.clone();
        let wakes = waker.clone();
        let thread = std::thread::Builder::new()
            .name("gossip".into())
            .spawn(move || receive(&receiving, &sender, &wakes, &stop))?;
        Ok((Self { socket, inbox, waker }, thread))
    }

    /// Returns the next queued datagrams without blocking. If more may be queued, the control loop is woken again.
    pub(super) fn receive(&self) -> Vec<Datagram> {
        let batch: Vec<_> = self.inbox.try_iter().take(BATCH).collect();
        if batch.len() == BATCH {
            self.waker.wake();
        }
        batch
    }

    /// Sends a datagram. Errors are only logged, as gossip tolerates loss.
    pub(super) fn send(&self, to: SocketAddr, bytes: &[u8]) {
        if let Err(error) = self.socket.send_to(bytes, to) {
            tracing::debug!(%to, %error, "cannot send a datagram");
        }
    }
}

impl Drop for Datagrams {
    /// Wakes the receive thread with an empty datagram so that it exits.
    fn drop(&mut self) {
        if let Ok(own) = self.socket.local_addr() {
            self.send(own, &[]);
        }
    }
}

fn receive(socket: &UdpSocket, sender: &SyncSender<Datagram>, waker: &Waker, stop: &AtomicBool) {
    let mut buffer = [0; MAX_DATAGRAM];
    while !stop.load(Ordering::Acquire) {
        // Errors are timeouts or ICMP responses to earlier sends; either way there is nothing to read.
        let Ok((bytes, from)) = socket.recv_from(&mut buffer) else { continue };
        match sender.try_send((from, buffer[..bytes].to_vec())) {
            Ok(()) => waker.wake(),
            Err(TrySendError::Full(_)) => {}
            Err(TrySendError::Disconnected(_)) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backlog_is_returned_in_batches_and_keeps_the_loop_awake() {
        let (sender, inbox) = sync_channel(QUEUE);
        let (wake, woken) = sync_channel(QUEUE);
        let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").unwrap());
        (0..2 * BATCH + 1).for_each(|_| sender.send((socket.local_addr().unwrap(), Vec::new())).unwrap());
        let datagrams = Datagrams { socket, inbox, waker: Waker::new(move || wake.send(()).unwrap()) };
        let turns = [(); 3].map(|()| (datagrams.receive().len(), woken.try_recv().is_ok()));
        assert_eq!(turns, [(BATCH, true), (BATCH, true), (1, false)]);
    }
}

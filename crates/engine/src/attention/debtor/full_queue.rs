//! Waits for room in a lane's send queue. The positions that a sparse prefill selects in one layer can exceed its limit.

use std::time::{Duration, Instant};

use distkv_fabric::{Error, Result, Transport};

use crate::event::OwnedEvent;

const SLEEP: Duration = Duration::from_millis(1);

/// Calls `post` until it finds room, or for at most `patience`. The events that arrive meanwhile go to `defer`.
pub(super) fn post_with_patience(
    transport: &mut dyn Transport,
    patience: Duration,
    mut defer: impl FnMut(OwnedEvent),
    mut post: impl FnMut(&mut dyn Transport) -> Result<()>,
) -> Result<()> {
    let mut full_since = None;
    loop {
        match post(transport) {
            Err(Error::Full { .. }) if full_since.get_or_insert_with(Instant::now).elapsed() < patience => {
                distkv_compute::progress::note();
                transport.wait(SLEEP)?;
                transport.poll(&mut |event| defer(event.into()))?;
            }
            posted => return posted,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use distkv_fabric::loopback::LoopbackTransport;
    use distkv_fabric::{Event, MAX_SEND, QUEUE_LIMIT};

    use super::*;

    #[test]
    fn a_full_queue_fails_a_message_only_if_the_peer_does_not_read() {
        let [mut debtor, mut creditor] = [(); 2].map(|()| LoopbackTransport::bind());
        let peer = debtor.connect(&creditor.address(), b"").unwrap();
        let message = vec![7; MAX_SEND / 2];
        let mut is_connected = false;
        let count = 4 * QUEUE_LIMIT / message.len();
        let mut send_all = |patience| {
            let mut defer = |event| is_connected |= matches!(event, OwnedEvent::Connected(_));
            (0..count)
                .try_for_each(|_| post_with_patience(&mut debtor, patience, &mut defer, |it| it.send(peer, &message)))
        };
        assert!(matches!(send_all(Duration::from_millis(10)), Err(Error::Full { .. })));
        let is_sent = AtomicBool::new(false);
        let mut received = 0;
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_sent.load(Ordering::Relaxed) {
                    creditor.wait(SLEEP).unwrap();
                    creditor
                        .poll(&mut |event| received += usize::from(matches!(event, Event::Message { .. })))
                        .unwrap();
                }
            });
            let sent = send_all(Duration::from_secs(60));
            is_sent.store(true, Ordering::Relaxed);
            sent.unwrap();
        });
        // The debtor has not polled if the creditor was always ahead of it. The event must then still be there.
        debtor.poll(&mut |event| is_connected |= matches!(event, Event::Connected { .. })).unwrap();
        assert!(is_connected, "an event was lost during the wait");
        assert!(received > 0);
    }
}

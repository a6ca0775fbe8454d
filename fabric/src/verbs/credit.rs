//! Credit-based flow control: tracks the receive buffers and staging buffer slots that the peer has used.
//!
//! Receive credits are piggybacked on the next post to the peer, so request-reply traffic needs no extra messages. An
//! explicit credit message is sent only when traffic is one-way and the peer could run out, or to return staging slots.

use super::receives::{CREDITS, MAX_DEFERRED, SPARE};
use super::staging::{SLOT_RETURN_THRESHOLD, SLOTS};
use crate::Violation;

/// A credit message is due once this many receive credits can be returned to the peer.
const RECEIVE_RETURN_THRESHOLD: u16 = CREDITS / 2;

/// The flow control credits that one connection owes its peer.
#[derive(Debug, Default)]
pub struct Owed {
    receives: u16,
    slots: u16,
    /// A receive completion has been handled since the last call of `message`.
    delivered: bool,
    /// A credit message is due but deferred to the next poll.
    deferred: bool,
}

impl Owed {
    /// Records that the peer consumed a receive buffer, which costs it one credit.
    #[inline]
    pub fn receive(&mut self) -> Result<(), Violation> {
        self.receives += 1;
        self.delivered = true;
        // Owed credits have not been returned yet, so the peer cannot have spent more than its grant.
        if self.receives > CREDITS { Err(Violation("peer exceeded its receive credits")) } else { Ok(()) }
    }

    /// Records that a staging buffer slot has been copied to its destination and can be returned to the peer.
    pub fn slot(&mut self) {
        self.slots += 1;
    }

    /// The owed credits whose receive buffers are certainly back in the shared receive queue; up to [`MAX_DEFERRED`]
    /// buffers may not be reposted yet.
    #[inline]
    fn free(&self) -> u16 {
        self.receives.saturating_sub(MAX_DEFERRED as u16)
    }

    /// Takes the receive credits to piggyback on an outgoing SEND or WRITE WITH IMMEDIATE.
    #[inline]
    pub fn piggyback(&mut self) -> u16 {
        let free = self.free();
        self.receives -= free;
        free
    }

    /// Returns true if enough receive credits or staging buffer slots are owed to justify a credit message.
    #[inline]
    pub fn is_due(&self) -> bool {
        self.free() >= RECEIVE_RETURN_THRESHOLD || self.slots >= SLOT_RETURN_THRESHOLD
    }

    /// Returns true if the next poll will send a deferred credit message.
    pub fn is_deferred(&self) -> bool {
        self.deferred
    }

    /// Returns the receive credits and staging buffer slots to send in a credit message now, if any. Right after a
    /// receive the message is deferred by one poll, because a latency-critical reply may piggyback the credits.
    pub fn message(&mut self) -> Option<(u16, u16)> {
        let delivered = std::mem::take(&mut self.delivered);
        let due = self.is_due();
        self.deferred = due && delivered && !self.deferred;
        (due && !self.deferred).then(|| (self.free(), self.slots))
    }

    /// Records that the credit message was posted.
    pub fn returned(&mut self, (receives, slots): (u16, u16)) {
        self.receives -= receives;
        self.slots -= slots;
    }
}

const _: () = assert!(SLOT_RETURN_THRESHOLD <= SLOTS / 2, "staging slots must be returned before the peer runs out");
const _: () = assert!(
    RECEIVE_RETURN_THRESHOLD + MAX_DEFERRED as u16 <= CREDITS * 3 / 4,
    "credits must be returned before the peer runs out"
);
// The `SPARE` receive buffers must cover every credit message in flight, plus the buffers not reposted yet. Each
// message returns at least a threshold of credits or staging slots, which the peer cannot reuse before processing it.
const _: () =
    assert!(CREDITS / RECEIVE_RETURN_THRESHOLD + SLOTS / SLOT_RETURN_THRESHOLD + MAX_DEFERRED as u16 <= SPARE);

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn request_reply_traffic_needs_no_credit_messages() {
        let mut owed = Owed::default();
        let mut returned = 0;
        for round in 1..1000 {
            owed.receive().unwrap();
            assert_eq!((owed.message(), owed.is_due(), owed.is_deferred()), (None, false, false));
            returned += owed.piggyback();
            assert!(returned + MAX_DEFERRED as u16 >= round);
        }
    }

    #[test]
    fn credit_message_is_deferred_for_one_poll() {
        let mut owed = Owed::default();
        (0..RECEIVE_RETURN_THRESHOLD + MAX_DEFERRED as u16).for_each(|_| owed.receive().unwrap());
        assert_eq!((owed.message(), owed.is_deferred()), (None, true));
        // The reply piggybacks all returnable credits.
        assert_eq!(owed.piggyback(), RECEIVE_RETURN_THRESHOLD);
        assert_eq!((owed.message(), owed.is_deferred()), (None, false));
        (0..RECEIVE_RETURN_THRESHOLD).for_each(|_| owed.receive().unwrap());
        assert_eq!((owed.message(), owed.is_deferred()), (None, true));
        // No reply follows, and another receive is delivered.
        owed.receive().unwrap();
        assert_eq!((owed.message(), owed.is_deferred()), (Some((RECEIVE_RETURN_THRESHOLD + 1, 0)), false));
    }

    proptest! {
        /// A peer that stays within its credits is never rejected, never starves, and is never credited a receive that
        /// may not be reposted yet.
        #[test]
        fn peer_within_its_credits_always_makes_progress(acts in prop::collection::vec(0u8..4, 0..400)) {
            let (mut owed, mut credits, mut slots) = (Owed::default(), CREDITS, SLOTS);
            for act in acts {
                match act {
                    0 | 1 if credits > 0 => {
                        credits -= 1;
                        prop_assert!(owed.receive().is_ok());
                        if act == 1 && slots > 0 {
                            slots -= 1;
                            owed.slot();
                        }
                    }
                    2 => credits += owed.piggyback(),
                    // Two polls, since the first may defer the message.
                    3 => for _ in 0..2 {
                        if let Some(message) = owed.message() {
                            prop_assert!(message != (0, 0));
                            owed.returned(message);
                            (credits, slots) = (credits + message.0, slots + message.1);
                        }
                        prop_assert!(!owed.is_deferred() || owed.is_due());
                    },
                    _ => {}
                }
                prop_assert_eq!(credits + owed.receives, CREDITS);
                prop_assert_eq!(slots + owed.slots, SLOTS);
                prop_assert!(owed.is_due() || (credits > 0 && slots > 0));
            }
        }

        #[test]
        fn exceeding_the_credits_is_detected(rides in prop::collection::vec(any::<bool>(), 200)) {
            let (mut owed, mut credits) = (Owed::default(), i32::from(CREDITS));
            for ride in rides {
                if ride {
                    credits += i32::from(owed.piggyback());
                }
                credits -= 1;
                prop_assert_eq!(owed.receive().is_ok(), credits >= 0);
                if credits < 0 {
                    return Ok(());
                }
            }
        }
    }
}

//! A lock that serves its callers in their order of arrival. The engines that share a device take turns by it, so that one
//! which has much to do cannot keep another waiting for more than one step.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

#[derive(Default)]
pub struct Turns {
    tickets: Mutex<Tickets>,
    advanced: Condvar,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Tickets {
    /// The next ticket to issue, and the ticket that holds the lock.
    next: u64,
    serving: u64,
}

/// The turn ends when this is dropped.
pub struct TurnGuard {
    turns: Arc<Turns>,
    ticket: u64,
}

impl Turns {
    pub fn take(self: &Arc<Self>) -> TurnGuard {
        let mut tickets = self.lock();
        let ticket = tickets.draw();
        drop(self.advanced.wait_while(tickets, |it| it.serving < ticket).unwrap_or_else(PoisonError::into_inner));
        TurnGuard { turns: self.clone(), ticket }
    }

    /// Like [`take`](Self::take), for turns that exclude nothing by themselves. A holder loses its turn to the next caller if
    /// nobody has used `work` for the time of `patience`.
    pub fn take_from_idle(self: &Arc<Self>, work: &Self, patience: Duration) -> TurnGuard {
        let mut tickets = self.lock();
        let ticket = tickets.draw();
        while tickets.serving < ticket {
            let holder = tickets.serving;
            let before = *work.lock();
            let waited = self.advanced.wait_timeout_while(tickets, patience, |it| it.serving == holder);
            tickets = waited.unwrap_or_else(PoisonError::into_inner).0;
            // If the holder hangs, its own thread shows that.
            crate::progress::note();
            if tickets.serving == holder
                && holder + 1 == ticket
                && before.next == before.serving
                && *work.lock() == before
            {
                tickets.serving = ticket;
                self.advanced.notify_all();
            }
        }
        TurnGuard { turns: self.clone(), ticket }
    }

    /// True if another caller has come since the turn with this [`ticket`](TurnGuard::ticket) began.
    pub fn has_been_wanted_since(&self, ticket: u64) -> bool {
        self.lock().next > ticket + 1
    }

    fn lock(&self) -> MutexGuard<'_, Tickets> {
        self.tickets.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Tickets {
    fn draw(&mut self) -> u64 {
        self.next += 1;
        self.next - 1
    }
}

impl TurnGuard {
    pub fn ticket(&self) -> u64 {
        self.ticket
    }
}

impl Drop for TurnGuard {
    fn drop(&mut self) {
        let mut tickets = self.turns.lock();
        if tickets.serving == self.ticket {
            tickets.serving += 1;
            if tickets.next > tickets.serving {
                self.turns.advanced.notify_all();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    fn await_callers(turns: &Turns, count: u64) {
        while turns.lock().next < count {
            thread::yield_now();
        }
    }

    #[test]
    fn a_holder_that_comes_back_at_once_waits_for_those_who_came_before() {
        let turns = Arc::<Turns>::default();
        let order = Mutex::new(Vec::new());
        let first = turns.take();
        assert!(!turns.has_been_wanted_since(first.ticket()));
        thread::scope(|scope| {
            for caller in 1..=3 {
                let turns = &turns;
                let order = &order;
                scope.spawn(move || (turns.take(), order.lock().unwrap().push(caller)));
                await_callers(turns, caller + 1);
            }
            assert!(turns.has_been_wanted_since(first.ticket()));
            drop(first);
            let _again = turns.take();
            assert_eq!(*order.lock().unwrap(), [1, 2, 3]);
        });
    }

    #[test]
    fn a_holder_keeps_its_turn_while_it_works_and_loses_it_when_it_only_waits() {
        let turns = Arc::<Turns>::default();
        let work = Arc::<Turns>::default();
        let patience = Duration::from_micros(100);
        let first = turns.take();
        let working = work.take();
        thread::scope(|scope| {
            let second = scope.spawn(|| turns.take_from_idle(&work, patience));
            await_callers(&turns, 2);
            thread::sleep(100 * patience);
            assert!(!second.is_finished());
            drop(working);
            let second = second.join().unwrap();
            drop(first);
            assert_eq!(turns.lock().serving, second.ticket());
        });
    }
}

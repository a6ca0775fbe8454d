//! The limit on waiting requests, applied so that a tenant that fills the queue does not lock the others out.

use std::collections::VecDeque;

use distkv_schedule::fairness::has_share;

use super::Rejected;

/// Counts the waiting requests by tenant.
#[derive(Default)]
pub(super) struct QueueLimit {
    limit: usize,
    /// As last published by the scheduler.
    scheduled: Vec<(u64, usize)>,
    /// The tenants of the requests that `scheduled` does not count yet, oldest first.
    submitted: VecDeque<u64>,
}

impl QueueLimit {
    pub fn new(limit: usize) -> Self {
        Self { limit, ..Self::default() }
    }

    fn waiting(&self) -> usize {
        self.scheduled.iter().map(|(_, count)| count).sum::<usize>() + self.submitted.len()
    }

    /// Requests that the scheduler has not seen yet.
    pub fn submitted(&self) -> usize {
        self.submitted.len()
    }

    /// Calls `send` for a request of `tenant`, unless the queue is full. One that `is_resumed` is exempt from the limit.
    /// `send` returns false if it fails.
    pub fn send(&mut self, tenant: u64, is_resumed: bool, send: impl FnOnce() -> bool) -> Result<(), Rejected> {
        let is_admitted = is_resumed || self.admits(tenant);
        if !is_admitted || !send() {
            return Err(Rejected::Overloaded { waiting: self.waiting() });
        }
        self.add(tenant);
        Ok(())
    }

    fn admits(&self, tenant: u64) -> bool {
        let waiting = self.scheduled.iter().copied().chain(self.submitted.iter().map(|tenant| (*tenant, 1)));
        has_share(self.limit, waiting, tenant)
    }

    /// Must be called in the order in which the engine receives the requests.
    fn add(&mut self, tenant: u64) {
        self.submitted.push_back(tenant);
    }

    /// The scheduler has `received` more requests, and these are waiting.
    pub fn publish(&mut self, received: usize, scheduled: impl Iterator<Item = (u64, usize)>) {
        self.submitted.drain(..received);
        self.scheduled.clear();
        self.scheduled.extend(scheduled);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flood(queue: &mut QueueLimit, tenant: u64) -> usize {
        let before = queue.waiting();
        while queue.admits(tenant) && queue.waiting() < 100 {
            queue.add(tenant);
        }
        queue.waiting() - before
    }

    #[test]
    fn a_flood_leaves_other_tenants_their_share() {
        let mut queue = QueueLimit::new(12);
        assert_eq!([1, 2, 3, 1].map(|tenant| flood(&mut queue, tenant)), [12, 6, 4, 0]);
        // The scheduler has seen the first two tenants, and admitted 2 requests of the second.
        queue.publish(18, [(1, 12), (2, 4)].into_iter());
        assert_eq!((queue.waiting(), queue.submitted(), flood(&mut queue, 2)), (20, 4, 0));
        queue.publish(4, [(1, 12), (2, 1)].into_iter());
        assert_eq!([1, 2].map(|tenant| flood(&mut queue, tenant)), [0, 5]);
        assert_eq!(flood(&mut QueueLimit::new(0), 1), 0);
    }
}

//! The debtor's bookkeeping: pending loan requests and held loans, per inference request. A borrow is all or nothing:
//! if it cannot be completed, the loans already granted for it are repaid.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use distkv_kv::rblock::{BlockIndex, InstanceId, LoanId};
use distkv_schedule::tuning::creditors::SPEED_CLASS_RATIO;

use super::message::{BlockRange, Renewal};

/// A loan that this instance holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loan {
    pub creditor: InstanceId,
    /// Loan id, unique per creditor.
    pub loan: LoanId,
    /// Epoch (generation number) of the creditor's KV pool; the block indices are valid only in this epoch.
    pub epoch: u32,
    pub request: u64,
    /// Block indices in the creditor's KV pool; ascending unless they are pinned.
    pub blocks: Vec<BlockIndex>,
    /// For a loan of pinned cached blocks, each block's index in the sequence, ascending. Empty for reserved blocks.
    pub pinned_at: Vec<u32>,
}

/// A request for a loan from one creditor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoanRequest {
    /// Id that matches the creditor's reply to this loan request.
    pub ticket: u64,
    pub creditor: InstanceId,
    /// The inference request that needs the blocks.
    pub request: u64,
    pub blocks: u32,
    /// Reply deadline; a timeout counts as a refusal.
    pub until: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BorrowError {
    /// The creditors together do not have enough lendable blocks.
    #[error("{wanted} rBlocks are needed and the cluster can lend {lendable} now")]
    Short {
        wanted: u32,
        /// Estimated blocks available from the creditors that have not refused.
        lendable: u32,
    },
    /// The request already has a borrow in progress.
    #[error("the request is already borrowing")]
    Busy,
    #[error("cannot borrow KV memory: this instance runs no model")]
    NoShape,
}

/// The state of a borrow after a creditor's reply.
#[derive(Debug, PartialEq, Eq)]
pub enum Progress {
    /// More replies are pending, or the reply matched no loan request.
    Waiting,
    Done {
        request: u64,
        /// Loans that add up to the requested number of blocks.
        loans: Vec<Loan>,
    },
    Failed {
        request: u64,
        error: BorrowError,
        /// Loans already granted for this borrow, which the caller must repay.
        repay: Vec<Loan>,
    },
}

#[derive(Default)]
struct Borrowing {
    wanted: u32,
    granted: Vec<(InstanceId, LoanId)>,
    outstanding: BTreeSet<u64>,
    refused: BTreeSet<InstanceId>,
    host_tiers: bool,
}

impl Borrowing {
    /// Returns `lendable` without the creditors that have refused or are not allowed.
    fn others(&self, lendable: &Lenders) -> Lenders {
        let allowed = |id: &InstanceId| !self.refused.contains(id) && (self.host_tiers || !id.is_host_tier());
        lendable.iter().filter(|(i, _)| allowed(i)).map(|(i, n)| (*i, *n)).collect()
    }
}

/// This instance's held loans and pending loan requests.
#[derive(Default)]
pub struct Debts {
    next_ticket: u64,
    tickets: BTreeMap<u64, LoanRequest>,
    borrowings: BTreeMap<u64, Borrowing>,
    loans: BTreeMap<(InstanceId, LoanId), Loan>,
}

impl Debts {
    /// Held loans, ordered by creditor and id.
    pub fn loans(&self) -> impl Iterator<Item = &Loan> {
        self.loans.values()
    }

    /// Total number of borrowed blocks.
    pub fn borrowed(&self) -> u32 {
        self.loans.values().map(|loan| loan.blocks.len() as u32).sum()
    }

    /// Number of borrowed blocks per creditor.
    pub fn by_creditor(&self) -> BTreeMap<InstanceId, u32> {
        let mut owed = BTreeMap::new();
        self.loans.values().for_each(|loan| *owed.entry(loan.creditor).or_default() += loan.blocks.len() as u32);
        owed
    }

    /// The distinct creditors of the held loans.
    pub fn creditors(&self) -> impl Iterator<Item = InstanceId> + '_ {
        let mut last = None;
        self.loans.keys().map(|(creditor, _)| *creditor).filter(move |c| last.replace(*c) != Some(*c))
    }

    /// Returns true if any loan from `creditor` is held.
    pub fn owes(&self, creditor: InstanceId) -> bool {
        self.loans.range((creditor, LoanId(0))..).next().is_some_and(|((c, _), _)| *c == creditor)
    }

    /// Returns true if any loan from either pool of `instance` is held.
    pub fn owes_instance(&self, instance: InstanceId) -> bool {
        self.owes(instance) || self.owes(instance.host_tier())
    }

    pub fn renewals(&self, creditor: InstanceId) -> Vec<Renewal> {
        let range = (creditor, LoanId(0))..=(creditor, LoanId(u32::MAX));
        let renewal = |loan: &Loan| Renewal { loan: loan.loan, epoch: loan.epoch, blocks: loan.blocks.len() as u32 };
        self.loans.range(range).map(|(_, loan)| renewal(loan)).collect()
    }

    /// Total blocks in the pending loan requests to `creditor`.
    pub fn outstanding(&self, creditor: InstanceId) -> u32 {
        self.tickets.values().filter(|pending| pending.creditor == creditor).map(|pending| pending.blocks).sum()
    }

    /// Looks up a pending loan request.
    pub fn pending_request(&self, creditor: InstanceId, ticket: u64) -> Option<&LoanRequest> {
        self.tickets.get(&ticket).filter(|pending| pending.creditor == creditor)
    }

    /// Returns true if no loan is held or requested.
    pub fn is_empty(&self) -> bool {
        self.loans.is_empty() && self.tickets.is_empty()
    }

    /// Starts borrowing `wanted` blocks for `request` from the creditors in `lendable`, excluding `avoid`. Returns the
    /// loan requests to send; their replies are due by `until`.
    pub fn borrow(
        &mut self,
        until: Duration,
        request: u64,
        wanted: u32,
        lendable: &Lenders,
        avoid: &[InstanceId],
        host_tiers: bool,
    ) -> Result<Vec<LoanRequest>, BorrowError> {
        if self.borrowings.contains_key(&request) {
            return Err(BorrowError::Busy);
        }
        // Treat the creditors to avoid as if they had already refused.
        let borrowing =
            Borrowing { wanted, host_tiers, refused: avoid.iter().copied().collect(), ..Borrowing::default() };
        let others = borrowing.others(lendable);
        let shares = select_creditors(wanted, &others).map_err(|lendable| BorrowError::Short { wanted, lendable })?;
        self.borrowings.insert(request, borrowing);
        Ok(self.create_loan_requests(until, request, shares))
    }

    /// Records a grant. If the loan is not held afterwards, no borrow wants it, and the caller must repay it.
    pub fn granted(
        &mut self,
        creditor: InstanceId,
        ticket: u64,
        loan: LoanId,
        epoch: u32,
        ranges: &[BlockRange],
    ) -> Progress {
        let Some(pending) = self.take_pending(creditor, ticket) else { return Progress::Waiting };
        let mut blocks = Vec::with_capacity(pending.blocks as usize);
        let granted: u64 = ranges.iter().map(|r| u64::from(r.count)).sum();
        let key = (creditor, loan);
        // A grant of the wrong size, or of a loan that is already held, is a creditor bug. Treat it as a refusal.
        if granted != u64::from(pending.blocks) || self.loans.contains_key(&key) {
            return self.refuse(pending.until, pending, &BTreeMap::new()).0;
        }
        ranges.iter().for_each(|r| blocks.extend(r.start..r.start + r.count));
        self.loans.insert(key, Loan { creditor, loan, epoch, request: pending.request, blocks, pinned_at: Vec::new() });
        let borrowing = self.borrowings.get_mut(&pending.request).expect("a loan request belongs to a borrow");
        borrowing.granted.push(key);
        if !borrowing.outstanding.is_empty() {
            return Progress::Waiting;
        }
        let granted = self.borrowings.remove(&pending.request).map(|b| b.granted).unwrap_or_default();
        let loans = granted.iter().filter_map(|key| self.loans.get(key).cloned()).collect();
        Progress::Done { request: pending.request, loans }
    }

    /// Records a refusal or timeout, and requests the missing blocks from the creditors in `lendable` that have not
    /// refused yet.
    pub fn refused(
        &mut self,
        until: Duration,
        creditor: InstanceId,
        ticket: u64,
        lendable: &Lenders,
    ) -> (Progress, Vec<LoanRequest>) {
        match self.take_pending(creditor, ticket) {
            Some(pending) => self.refuse(until, pending, lendable),
            None => (Progress::Waiting, Vec::new()),
        }
    }

    /// Cancels a borrow in progress and returns the loans to repay, or `None` if there is no such borrow.
    pub fn cancel(&mut self, request: u64) -> Option<Vec<Loan>> {
        let borrowing = self.borrowings.remove(&request)?;
        borrowing.outstanding.iter().for_each(|ticket| {
            self.tickets.remove(ticket);
        });
        Some(borrowing.granted.iter().filter_map(|key| self.loans.remove(key)).collect())
    }

    /// Removes and returns one loan, for the caller to repay.
    pub fn repay_loan(&mut self, creditor: InstanceId, loan: LoanId) -> Option<Loan> {
        self.loans.remove(&(creditor, loan))
    }

    /// Truncates a loan to its first `keep` blocks. Returns false if the loan is unknown or is left unchanged.
    pub fn shrink(&mut self, creditor: InstanceId, loan: LoanId, keep: u32) -> bool {
        match self.loans.get_mut(&(creditor, loan)) {
            Some(held) if (1..held.blocks.len()).contains(&(keep as usize)) => {
                held.blocks.truncate(keep as usize);
                held.pinned_at.truncate(keep as usize);
                true
            }
            _ => false,
        }
    }

    /// Removes a loan that its creditor reported as ended, provided that the KV pool's epoch matches the loan's.
    pub fn lapsed(&mut self, creditor: InstanceId, loan: LoanId, epoch: u32) -> Option<Loan> {
        let key = (creditor, loan);
        if self.loans.get(&key)?.epoch != epoch {
            return None;
        }
        self.loans.remove(&key)
    }

    /// Removes and returns the loans from a dead creditor, along with the ids of the loan requests that it never
    /// replied to.
    pub fn creditor_lost(&mut self, creditor: InstanceId) -> (Vec<Loan>, Vec<u64>) {
        let lost = self.loans.values().filter(|loan| loan.creditor == creditor).cloned().collect();
        self.loans.retain(|_, loan| loan.creditor != creditor);
        let pending = self.tickets.values().filter(|pending| pending.creditor == creditor);
        (lost, pending.map(|pending| pending.ticket).collect())
    }

    /// Records a loan of pinned blocks.
    pub(super) fn insert(&mut self, loan: Loan) {
        assert_eq!(loan.pinned_at.len(), loan.blocks.len(), "each pinned block has a position");
        let replaced = self.loans.insert((loan.creditor, loan.loan), loan);
        assert!(replaced.is_none(), "a loan is recorded twice");
    }

    pub fn get(&self, creditor: InstanceId, loan: LoanId) -> Option<&Loan> {
        self.loans.get(&(creditor, loan))
    }

    pub fn holds(&self, creditor: InstanceId, loan: LoanId) -> bool {
        self.loans.contains_key(&(creditor, loan))
    }

    /// Returns true if the lost `loan` belongs to a borrow in progress, which the caller must then cancel.
    pub fn is_in_pending_borrow(&self, loan: &Loan) -> bool {
        let key = (loan.creditor, loan.loan);
        self.borrowings.get(&loan.request).is_some_and(|b| b.granted.contains(&key))
    }

    /// Size in blocks of the borrow in progress for `request`.
    pub fn wanted(&self, request: u64) -> Option<u32> {
        self.borrowings.get(&request).map(|b| b.wanted)
    }

    /// Loan requests that have timed out.
    pub fn overdue(&self, now: Duration) -> Vec<LoanRequest> {
        self.tickets.values().filter(|pending| pending.until <= now).copied().collect()
    }

    /// The earliest reply deadline.
    pub fn next_overdue(&self) -> Option<Duration> {
        self.tickets.values().map(|pending| pending.until).min()
    }

    /// Every pending loan request belongs to a borrow, and every borrow waits for at least one, so it has a deadline.
    pub(super) fn assert_invariants(&self) {
        for (request, borrowing) in &self.borrowings {
            assert!(!borrowing.outstanding.is_empty(), "the borrow of request {request} waits for nothing");
            let is_pending = |ticket| self.tickets.get(ticket).is_some_and(|pending| pending.request == *request);
            assert!(borrowing.outstanding.iter().all(is_pending), "request {request} waits for an unknown ticket");
        }
        let awaited: usize = self.borrowings.values().map(|borrowing| borrowing.outstanding.len()).sum();
        assert_eq!(awaited, self.tickets.len(), "a loan request belongs to no borrow");
    }

    fn take_pending(&mut self, creditor: InstanceId, ticket: u64) -> Option<LoanRequest> {
        let pending = *self.pending_request(creditor, ticket)?;
        self.tickets.remove(&ticket);
        if let Some(borrowing) = self.borrowings.get_mut(&pending.request) {
            borrowing.outstanding.remove(&ticket);
        }
        Some(pending)
    }

    fn refuse(&mut self, until: Duration, pending: LoanRequest, lendable: &Lenders) -> (Progress, Vec<LoanRequest>) {
        let borrowing = self.borrowings.get_mut(&pending.request).expect("a loan request belongs to a borrow");
        borrowing.refused.insert(pending.creditor);
        let others = borrowing.others(lendable);
        match select_creditors(pending.blocks, &others) {
            Ok(shares) => (Progress::Waiting, self.create_loan_requests(until, pending.request, shares)),
            Err(lendable) => {
                let wanted = borrowing.wanted;
                let repay = self.cancel(pending.request).unwrap_or_default();
                let error = BorrowError::Short { wanted, lendable };
                (Progress::Failed { request: pending.request, error, repay }, Vec::new())
            }
        }
    }

    fn create_loan_requests(
        &mut self,
        until: Duration,
        request: u64,
        shares: Vec<(InstanceId, u32)>,
    ) -> Vec<LoanRequest> {
        let mut loan_requests = Vec::with_capacity(shares.len());
        for (creditor, blocks) in shares {
            self.next_ticket += 1;
            let pending = LoanRequest { ticket: self.next_ticket, creditor, request, blocks, until };
            self.tickets.insert(pending.ticket, pending);
            if let Some(borrowing) = self.borrowings.get_mut(&request) {
                borrowing.outstanding.insert(pending.ticket);
            }
            loan_requests.push(pending);
        }
        loan_requests
    }
}

/// A debtor's estimate of a potential creditor.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Lender {
    /// Lendable rBlocks.
    pub blocks: u32,
    pub same_host: bool,
    /// Time per engine step in ns for sending queries and partials, and for waiting for the creditor's own kernels.
    pub step_ns: f64,
    /// Attention time per rBlock, in ns.
    pub block_ns: f64,
    /// Fewest rBlocks for this creditor when a borrow that one could satisfy is split among several.
    pub min_share: u32,
}

pub type Lenders = BTreeMap<InstanceId, Lender>;

/// Splits a borrow of `wanted` blocks among creditors, or returns the total lendable blocks if they are too few.
///
/// Creditors are ranked by speed class (estimated as if each held the whole loan), then same host first, then most free
/// blocks. A large loan is spread over the fastest creditors in proportion to their free blocks, so that they attend in
/// parallel and none is exhausted. One on another host joins them only if attending to its share takes longer than
/// reaching it. Of the remaining creditors, as few as possible are used.
pub fn select_creditors(wanted: u32, lendable: &Lenders) -> Result<Vec<(InstanceId, u32)>, u32> {
    let time = |of: &Lender| (of.step_ns + of.block_ns * f64::from(wanted)).max(1.0);
    let mut creditors: Vec<_> = lendable.iter().filter(|(_, of)| of.blocks > 0).collect();
    let fastest = creditors.iter().map(|(_, of)| time(of)).fold(f64::INFINITY, f64::min);
    let class = |of: &Lender| (time(of) / fastest).log(SPEED_CLASS_RATIO) as u32;
    creditors.sort_by_key(|(instance, of)| (class(of), !of.same_host, std::cmp::Reverse(of.blocks), **instance));
    let pays = |of: &Lender, share: u32| of.same_host || of.block_ns * f64::from(share) > 2.0 * of.step_ns;
    let together: Vec<_> = creditors
        .iter()
        .zip(1..)
        .take_while(|((_, of), count)| class(of) == 0 && wanted / count >= of.min_share && pays(of, wanted / count))
        .map(|((_, of), _)| u64::from(of.blocks))
        .collect();
    let mut free: u64 = together.iter().sum();
    let mut shared = u64::from(wanted).min(free);
    let mut left = wanted;
    let mut shares = Vec::new();
    for (index, (instance, of)) in creditors.into_iter().enumerate() {
        let share = match together.get(index) {
            // The share never exceeds this creditor's blocks, because `shared <= free`.
            Some(available) => {
                let share = (shared * available).div_ceil(free);
                shared -= share;
                free -= available;
                share as u32
            }
            None => of.blocks.min(left),
        };
        if share > 0 {
            shares.push((*instance, share));
        }
        left -= share;
    }
    if left == 0 { Ok(shares) } else { Err(wanted - left) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lender(blocks: u32, same_host: bool) -> Lender {
        Lender { blocks, same_host, min_share: 512, ..Lender::default() }
    }

    #[test]
    fn avoided_creditor_is_not_used_even_after_a_refusal() {
        let lendable = [(1, 50), (2, 20), (3, 10)].map(|(i, n)| (InstanceId(i), lender(n, false))).into();
        let until = Duration::from_secs(1);
        let mut debts = Debts::default();
        let loan_requests = debts.borrow(until, 7, 15, &lendable, &[InstanceId(1)], false).unwrap();
        assert_eq!(loan_requests.iter().map(|a| (a.creditor.0, a.blocks)).collect::<Vec<_>>(), [(2, 15)]);
        let (progress, loan_requests) = debts.refused(until, InstanceId(2), loan_requests[0].ticket, &lendable);
        let error = BorrowError::Short { wanted: 15, lendable: 10 };
        assert_eq!(progress, Progress::Failed { request: 7, error, repay: Vec::new() });
        assert!(loan_requests.is_empty());
        // The failed borrow leaves no state behind, so the next one may use any creditor.
        let loan_requests = debts.borrow(until, 7, 15, &lendable, &[], false).unwrap();
        assert_eq!(loan_requests[0].creditor, InstanceId(1));
        let short = BorrowError::Short { wanted: 31, lendable: 30 };
        assert_eq!(debts.borrow(until, 8, 31, &lendable, &[InstanceId(1)], false), Err(short));
    }

    #[test]
    fn only_large_loans_are_spread_over_same_host_creditors() {
        let lendable =
            [(1, 9000), (2, 2000), (3, 4000), (4, 8000)].map(|(i, n)| (InstanceId(i), lender(n, i > 1))).into();
        let choose = |wanted| select_creditors(wanted, &lendable).map(|s| s.iter().map(|(i, n)| (i.0, *n)).collect());
        assert_eq!(choose(300), Ok(vec![(4, 300)]));
        assert_eq!(choose(7000), Ok(vec![(4, 4000), (3, 2000), (2, 1000)]));
        assert_eq!(choose(14_100), Ok(vec![(4, 8000), (3, 4000), (2, 2000), (1, 100)]));
        assert_eq!(choose(30_000), Err(23_000));
    }
    #[test]
    fn gpu_creditors_are_preferred_unless_latency_dominates() {
        // An rBlock of an 8B model is 2 MiB: 0.5 µs to read from GPU memory, 40 µs from host memory.
        let gpu = |blocks, same_host| Lender {
            block_ns: 500.0,
            step_ns: if same_host { 3e5 } else { 2e6 },
            ..lender(blocks, same_host)
        };
        let cores = Lender { block_ns: 4e4, step_ns: 1e5, ..lender(100_000, true) };
        let lendable =
            [(1, cores), (2, gpu(4000, true)), (3, gpu(3000, false))].map(|(i, of)| (InstanceId(i), of)).into();
        let selected =
            |wanted| select_creditors(wanted, &lendable).unwrap().into_iter().map(|(i, _)| i.0).collect::<Vec<_>>();
        assert_eq!(selected(4), [1], "latency dominates for a small loan");
        assert_eq!(selected(3000), [2]);
        assert_eq!(selected(6000), [2, 3]);
        assert_eq!(selected(9000), [2, 3, 1]);
    }
}

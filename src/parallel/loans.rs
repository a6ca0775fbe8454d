//! Keeps the followers informed of what the leader's control plane knows: the loans that it has granted, and the leases
//! of those that it holds.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::group::{Group, LEADER};
use super::links::{Caller, Ending};
use super::step::ensure;
use crate::codec::{Reader, Result as Decoded, WriteExt};
use crate::control::rmanager::{LentPool, LoanRecord, Propagate};
use crate::kv::leases::Leases;
use crate::kv::pool::KvPool;
use crate::kv::rblock::{InstanceId, LoanId};
use crate::kv::table::BlockRef;

const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Group {
    /// On the leader: the function for [`RankPools::propagate`](crate::control::rmanager::RankPools::propagate). If a
    /// follower cannot be told, the instance has ended, and its blocks are not used again.
    pub fn loan_propagation(&self) -> Propagate {
        let (caller, followers) = (self.links.caller.clone(), self.followers());
        Box::new(move |loan, record| {
            let mut out = Vec::new();
            out.put_u32(loan.0);
            out.put_option(&record, |out, record| {
                out.put_u32(record.epoch);
                out.put_u64(record.debtor.0);
                out.put_list(&record.blocks, |out, block| out.put_u32(block.index));
            });
            drop(caller.call(followers.clone(), &out));
        })
    }

    /// On a follower: applies the leader's loans to `mirror`, the view of `pool`.
    pub fn mirror_loans(&self, mirror: Arc<LentPool>, pool: Arc<KvPool>) {
        self.links.serve(Box::new(move |request| {
            let (loan, record) = decode_loan(request, &pool).map_err(|error| error.to_string())?;
            mirror.apply(loan, record);
            Ok(Vec::new())
        }));
    }

    /// On the leader: tells the followers that ask how long the `leases` have left.
    pub fn share_leases(&self, leases: Leases) {
        self.links.serve(Box::new(move |_| {
            let mut out = Vec::new();
            leases.each(|creditor, until| {
                out.put_u64(creditor.0);
                out.put_u64(until.saturating_duration_since(Instant::now()).as_micros() as u64);
            });
            Ok(out)
        }));
    }

    /// On a follower: keeps a copy of the leader's leases until the instance ends.
    pub fn follow_leases(&self) -> std::io::Result<LeaseCopy> {
        let copy = LeaseCopy { leases: Leases::default(), caller: self.links.caller.clone(), updating: Arc::default() };
        let polled = copy.clone();
        std::thread::Builder::new().name("leases".into()).spawn(move || {
            while polled.refresh().is_ok() {
                std::thread::sleep(LEASE_POLL_INTERVAL);
            }
        })?;
        Ok(copy)
    }
}

fn decode_loan(bytes: &[u8], pool: &Arc<KvPool>) -> Decoded<(LoanId, Option<LoanRecord>)> {
    let mut r = Reader::new(bytes);
    let loan = LoanId(r.u32()?);
    let record = r.option(|r| {
        let (epoch, debtor) = (r.u32()?, InstanceId(r.u64()?));
        let blocks =
            r.list("blocks", pool.blocks() as usize, 4, |r| Ok(BlockRef { index: r.u32()?, generation: 0 }))?;
        ensure(blocks.iter().all(|block| block.index < pool.blocks()), "a lent block is outside the pool")?;
        Ok(LoanRecord { loan, epoch, debtor, request: 0, blocks, pinned_at: Vec::new(), pool: pool.clone() })
    })?;
    r.finish().map(|()| (loan, record))
}

#[derive(Clone)]
pub struct LeaseCopy {
    pub leases: Leases,
    caller: Caller,
    /// Keeps an older reply from overwriting a newer one.
    updating: Arc<std::sync::Mutex<()>>,
}

impl LeaseCopy {
    /// The remaining times count from the question, so no lease ends later here than at the leader, whatever the clocks.
    pub(super) fn refresh(&self) -> Result<(), Ending> {
        let (_updating, asked) = (self.updating.lock(), Instant::now());
        let reply = self.caller.call(LEADER..LEADER + 1, &[])?.concat();
        let words: Vec<_> = reply.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
        let lease = |&[creditor, left]: &[u64; 2]| {
            Some((InstanceId(creditor), asked.checked_add(Duration::from_micros(left))?))
        };
        self.leases.replace(words.as_chunks().0.iter().filter_map(lease).collect());
        Ok(())
    }
}

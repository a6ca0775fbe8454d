//! Keeps the followers informed of what the leader's control plane knows: the loans that it has granted, and the leases
//! of those that it holds. The followers report the blocks that debtors have written to them.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::group::{Group, LEADER};
use super::links::{Caller, Ending, Topic};
use super::step::ensure;
use crate::codec::{Reader, Result as Decoded, WriteExt};
use crate::control::rmanager::{LentPool, LoanRecord, Placed, Propagate, RankPools};
use crate::kv::leases::Leases;
use crate::kv::pool::KvPool;
use crate::kv::rblock::{InstanceId, LoanId};
use crate::kv::table::BlockRef;
use crate::lane::wire::Placement;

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
                out.put_list(&record.pinned_at, |out, index| out.put_u32(*index));
            });
            drop(caller.call(Topic::Loans, followers.clone().map(|to| (to, out.clone()))));
        })
    }

    /// On a follower: returns the view of `pool` to which the leader's loans are applied.
    pub fn mirror_loans(&self, pool: Arc<KvPool>, pools: RankPools) -> std::io::Result<Arc<LentPool>> {
        let caller = self.links.caller.clone();
        let report = move |layers: Range<u32>, placements: &[Placed]| {
            let mut out = Vec::new();
            [layers.start, layers.end].into_iter().for_each(|layer| out.put_u32(layer));
            out.put_list(placements, |out, &(loan, block, name)| {
                Placement { loan, block, position: 0, name }.encode(out)
            });
            drop(caller.call(Topic::Loans, [(LEADER, out)]));
        };
        let mirror = Arc::new(LentPool::mirror(pool.clone(), pools, Box::new(report)));
        let (view, end) = (mirror.clone(), u32::MAX / mirror.instance_shape(&pool).block_tokens);
        self.links.serve(Topic::Loans, move |request| {
            let (loan, record) = decode_loan(request, &pool, end)?;
            mirror.apply(loan, record);
            Ok(Vec::new())
        })?;
        Ok(view)
    }

    /// On the leader: answers an empty call with the time that the `leases` have left, and applies the followers'
    /// placements to `loans`.
    pub fn answer_followers(&self, leases: Leases, loans: Arc<LentPool>) -> std::io::Result<()> {
        self.links.serve(Topic::Loans, move |request| {
            let (mut r, mut out) = (Reader::new(request), Vec::new());
            if request.is_empty() {
                leases.each(|creditor, until| {
                    out.put_u64(creditor.0);
                    out.put_u64(until.saturating_duration_since(Instant::now()).as_micros() as u64);
                });
            } else {
                let layers = r.u32()?..r.u32()?;
                let placed = |r: &mut Reader<'_>| Placement::decode(r).map(|it| (it.loan, it.block, it.name));
                loans.place_part(layers, &r.list("placements", usize::MAX, Placement::BYTES, placed)?);
            }
            Ok(r.finish().map(|()| out)?)
        })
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

/// A sequence has fewer than `end` blocks.
fn decode_loan(bytes: &[u8], pool: &Arc<KvPool>, end: u32) -> Decoded<(LoanId, Option<LoanRecord>)> {
    let mut r = Reader::new(bytes);
    let loan = LoanId(r.u32()?);
    let record = r.option(|r| {
        let (epoch, debtor) = (r.u32()?, InstanceId(r.u64()?));
        let blocks =
            r.list("blocks", pool.blocks() as usize, 4, |r| Ok(BlockRef { index: r.u32()?, generation: 0 }))?;
        ensure(blocks.iter().all(|block| block.index < pool.blocks()), "a lent block is outside the pool")?;
        let pinned_at = r.list("pins", blocks.len(), 4, Reader::u32)?;
        ensure(pinned_at.iter().all(|index| *index < end), "a pinned block's position is out of range")?;
        Ok(LoanRecord { loan, epoch, debtor, request: 0, blocks, pinned_at, pool: pool.clone() })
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
        let reply = self.caller.call(Topic::Loans, [(LEADER, Vec::new())])?.concat();
        let words: Vec<_> = reply.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
        let lease = |&[creditor, left]: &[u64; 2]| {
            Some((InstanceId(creditor), asked.checked_add(Duration::from_micros(left))?))
        };
        self.leases.replace(words.as_chunks().0.iter().filter_map(lease).collect());
        Ok(())
    }
}

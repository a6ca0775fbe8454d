//! Keeps the followers informed of what the leader's control plane knows: the loans that it has granted, and the leases
//! of those that it holds. The followers report the blocks that debtors have written to them.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use distkv_cluster::control::rmanager::{LentPool, LoanRecord, Placed, Propagate, RankPools};
use distkv_codec::{Result as Decoded, ensure};
use distkv_kv::leases::Leases;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{BlockIndex, InstanceId, LoanId};
use distkv_kv::table::BlockRef;

use super::group::{Group, LEADER};
use super::links::{RankCaller, Topic};
use super::watch::Ending;

const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A loan's epoch, debtor, blocks and [`pinned_at`](LoanRecord::pinned_at).
type Terms = (u32, InstanceId, Vec<BlockIndex>, Vec<u32>);

impl Group {
    /// On the leader: the function for
    /// [`RankPools::propagate`](distkv_cluster::control::rmanager::RankPools::propagate). If a follower cannot be told,
    /// the instance has ended, and its blocks are not used again.
    pub fn loan_propagation(&self) -> Propagate {
        let caller = self.links.caller.clone();
        let followers = self.followers();
        Box::new(move |loan, record| {
            let terms = record.map(|it| (it.epoch, it.debtor, it.indices(), it.pinned_at.clone()));
            let mut out = Vec::new();
            distkv_codec::encode::<(LoanId, Option<Terms>)>(&(loan, terms), &mut out);
            drop(caller.call(Topic::Loans, followers.clone().map(|to| (to, out.clone()))));
        })
    }

    /// On a follower: returns the view of `pool` to which the leader's loans are applied.
    pub fn mirror_loans(&self, pool: Arc<KvPool>, pools: RankPools) -> std::io::Result<Arc<LentPool>> {
        let caller = self.links.caller.clone();
        let report = move |layers: Range<u32>, placements: &[Placed]| {
            drop(caller.call(Topic::Loans, [(LEADER, distkv_codec::to_vec(&(layers, placements)))]));
        };
        let mirror = Arc::new(LentPool::mirror(pool.clone(), pools, Box::new(report)));
        let view = mirror.clone();
        let end = u32::MAX / mirror.instance_shape(&pool).block_tokens;
        self.links.serve(Topic::Loans, move |request| {
            let (loan, record) = decode_loan(request, &pool, end)?;
            mirror.apply(loan, record);
            Ok(Vec::new())
        })?;
        Ok(view)
    }

    /// On the leader: replies to an empty call with the time that the `leases` have left, and applies the followers'
    /// placements to `loans`.
    pub fn serve_followers(&self, leases: Leases, loans: Arc<LentPool>) -> std::io::Result<()> {
        self.links.serve(Topic::Loans, move |request| {
            let mut out = Vec::new();
            if request.is_empty() {
                let mut left = Vec::new();
                leases.each(|creditor, until| left.push((creditor, until.saturating_duration_since(Instant::now()))));
                distkv_codec::encode(&left, &mut out);
            } else {
                let (layers, placements): (Range<u32>, Vec<Placed>) = distkv_codec::decode(request)?;
                loans.place_part(layers, &placements);
            }
            Ok(out)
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
    let (loan, terms): (LoanId, Option<Terms>) = distkv_codec::decode(bytes)?;
    let Some((epoch, debtor, indices, pinned_at)) = terms else { return Ok((loan, None)) };
    ensure(indices.iter().all(|index| *index < pool.blocks()), "a lent block is outside the pool")?;
    ensure(pinned_at.len() <= indices.len() && pinned_at.iter().all(|index| *index < end), "a pin is out of range")?;
    let blocks = indices.into_iter().map(|index| BlockRef { index, generation: 0 }).collect();
    Ok((loan, Some(LoanRecord { loan, epoch, debtor, request: 0, blocks, pinned_at, pool: pool.clone() })))
}

#[derive(Clone)]
pub struct LeaseCopy {
    pub leases: Leases,
    caller: RankCaller,
    /// Keeps an older reply from overwriting a newer one.
    updating: Arc<std::sync::Mutex<()>>,
}

impl LeaseCopy {
    /// The remaining times count from the call, so no lease ends later here than at the leader, whatever the clocks.
    pub(super) fn refresh(&self) -> Result<(), Ending> {
        let _updating = self.updating.lock();
        let asked = Instant::now();
        let reply = self.caller.call(Topic::Loans, [(LEADER, Vec::new())])?.concat();
        // A reply that does not decode renews nothing.
        let left: Vec<(InstanceId, Duration)> = distkv_codec::decode(&reply).unwrap_or_default();
        self.leases.replace(
            left.into_iter().filter_map(|(creditor, left)| Some((creditor, asked.checked_add(left)?))).collect(),
        );
        Ok(())
    }
}

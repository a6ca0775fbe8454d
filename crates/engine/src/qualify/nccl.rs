//! The check of NCCL, which the children of all ranks of an instance run together.

use std::collections::{BTreeMap, BTreeSet};

use distkv_cuda::Feature;
use distkv_model::share::NcclHandle;

use super::cache::Cache;
use super::protocol::Task;
use super::{Error, FeatureRequest, Mode, Qualified, Session, Subject, Verdict};
use crate::parallel::Group;

/// The ranks vote with these bits, which hold only if they do on every rank.
const IS_CACHED: u32 = 1;
const MAY_CHECK: u32 = 2;

/// Adds [`Feature::Nccl`] to `qualified`, or fails. All ranks of `group` call this together.
pub fn check_nccl(
    ordinal: usize,
    subject: &Subject,
    request: &FeatureRequest,
    group: &Group,
    qualified: &mut Qualified,
) -> Result<(), Error> {
    let mut session = Session::new(ordinal, subject, request)?;
    let task = Task::Nccl { index: group.index };
    let hosts: BTreeSet<_> = group.members.iter().map(|member| &member.host_id).collect();
    let variables: BTreeMap<_, _> =
        std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"NCCL_")).collect();
    let cache =
        Cache::open(&session.gpu, subject, &format!("{:?} {} {variables:?}", NcclHandle::version()?, hosts.len()))?;
    let mut verdict = cache.get(&task).filter(|_| request.mode == Mode::Auto);
    let own = if verdict.is_some() { IS_CACHED } else { 0 } | if request.mode == Mode::Off { 0 } else { MAY_CHECK };
    if group.common_bits(own)? == MAY_CHECK {
        let checked = run(&mut session, &task, group)?;
        Qualified { verdicts: [(Feature::Nccl, checked.clone())].into(), ..Qualified::default() }.report()?;
        // A pass counts once all ranks have passed.
        group.common_bits(0)?;
        cache.put(&task, verdict.insert(checked));
    }
    qualified.on = qualified.on.with(Feature::Nccl);
    qualified.verdicts.extend(verdict.map(|verdict| (Feature::Nccl, verdict)));
    Ok(())
}

fn run(session: &mut Session<'_>, task: &Task, group: &Group) -> Result<Verdict, Error> {
    let mut exchanged = None;
    let relay = |own| exchanged.insert(group.exchange_nccl_id(Some(own))).clone().ok().flatten();
    let verdict = session.checker.run_with(task, relay);
    match exchanged {
        // The other ranks wait for this one.
        None => drop(group.exchange_nccl_id(None)?),
        // The rank that has failed knows why, and ends the instance.
        Some(Ok(None)) => drop(group.common_bits(0)?),
        Some(id) => drop(id?),
    }
    verdict
}

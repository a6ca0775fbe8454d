//! Derives what is wrong from the results: failures, fallbacks to slower paths, and outliers.

use std::collections::BTreeMap;

use distkv_engine::attention::fallback::Cause;
use distkv_fabric::select::Kind;
use serde::Serialize;

use super::coordinator::{PathResult, Results};
use super::protocol::RankInfo;
use super::transfer::{BULK, EXCHANGE, SERIES};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Failure,
    Fallback,
    Outlier,
}

#[derive(Debug, PartialEq, Serialize)]
pub struct Finding {
    pub kind: Severity,
    /// The ranks or pairs of ranks that share the cause.
    pub ranks: Vec<Vec<u32>>,
    pub path: Option<String>,
    pub cause: String,
}

/// Findings with one cause are merged.
#[derive(Default)]
struct Findings(BTreeMap<(Severity, Option<String>, String), Vec<Vec<u32>>>);

impl Findings {
    fn add(&mut self, kind: Severity, ranks: &[u32], path: Option<String>, cause: impl Into<String>) {
        self.0.entry((kind, path, cause.into())).or_default().push(ranks.to_vec());
    }
}

/// All findings, the most severe first.
pub fn find(results: &Results, outlier_factor: f64) -> Vec<Finding> {
    let mut found = Findings::default();
    of_ranks(results, &mut found);
    let mut by_pair: BTreeMap<_, Vec<_>> = results.pairs.iter().map(|pair| (*pair, Vec::new())).collect();
    results.paths.iter().for_each(|result| by_pair.entry(result.ranks).or_default().push(result));
    by_pair.iter().for_each(|(pair, paths)| of_pair(pair.map(|rank| &results.ranks[&rank]), paths, &mut found));
    for (at, cause) in outliers(results, outlier_factor) {
        let result = &results.paths[at];
        found.add(Severity::Outlier, &result.ranks, Some(result.path.to_string()), cause);
    }
    found.0.into_iter().map(|((kind, path, cause), ranks)| Finding { kind, ranks, path, cause }).collect()
}

fn of_ranks(results: &Results, found: &mut Findings) {
    for rank in (0..results.size).filter(|rank| !results.ranks.contains_key(rank)) {
        let cause = "did not join in time; it did not start, cannot reach rank 0 over TCP and UDP, or has another \
             cluster key (copy ~/.config/distkv/cluster.key to hosts that do not share it)";
        found.add(Severity::Failure, &[rank], None, cause);
    }
    for (rank, reason) in &results.lost {
        found.add(Severity::Failure, &[*rank], None, format!("dropped out: {reason}"));
    }
    let is_rdma = |transport: &str| [Kind::Verbs, Kind::Ofi].iter().any(|kind| kind.name() == transport);
    let has_rdma = |info: &RankInfo| info.ports.iter().any(|port| is_rdma(&port.path.transport));
    let others_have_rdma = results.ranks.values().any(has_rdma);
    for info in results.ranks.values() {
        if let Some(error) = &info.device_error {
            found.add(Severity::Failure, &[info.rank], None, format!("cannot run a model: {error}"));
        }
        for skipped in &info.skipped {
            let is_missed = if is_rdma(&skipped.transport) { others_have_rdma && !has_rdma(info) } else { true };
            if skipped.is_fault || is_missed {
                let kind = if info.ports.is_empty() { Severity::Failure } else { Severity::Fallback };
                found.add(kind, &[info.rank], Some(skipped.transport.clone()), &skipped.reason);
            }
        }
    }
}

fn of_pair([a, b]: [&RankInfo; 2], paths: &[&PathResult], found: &mut Findings) {
    let pair = [a.rank, b.rank];
    if paths.is_empty() && !a.ports.is_empty() && !b.ports.is_empty() {
        found.add(Severity::Failure, &pair, None, "no transport connects them; check --fabric");
    }
    if a.shares_machine(b) && !a.shares_memory(b) && a.ports.iter().any(|port| port.path.is(Kind::Shm)) {
        let cause = format!("{}; {}", Cause::NoSharedMemory, Cause::NoSharedMemory.remedy());
        found.add(Severity::Fallback, &pair, Some(Kind::Shm.to_string()), cause);
    }
    let used = paths.iter().find(|result| result.path.adapter == 0 && result.works());
    for result in paths {
        let Some(error) = result.error() else {
            of_ports([a, b], result, found);
            continue;
        };
        let instead = used.map_or(String::new(), |used| format!(" ({} works)", used.path));
        let has_timed_out = !result.path.is(Kind::Shm) && error.contains("handshake timed out");
        let advice = if has_timed_out { "; allow --fabric-ports through firewalls" } else { "" };
        found.add(Severity::Failure, &pair, Some(result.path.to_string()), format!("{error}{instead}{advice}"));
    }
    if let Some(PathResult { path, attention: Some(Ok(attention)), .. }) = used
        && let Some(cause) = &attention.fallback
    {
        found.add(Severity::Fallback, &pair, Some(path.to_string()), cause);
    }
}

/// A path that works may avoid a port that one of its ranks prefers.
fn of_ports(ranks: [&RankInfo; 2], result: &PathResult, found: &mut Findings) {
    let mut add = |cause: String| found.add(Severity::Fallback, &result.ranks, Some(result.path.to_string()), cause);
    let pairs = match &result.reach {
        Some(Ok(pairs)) => pairs,
        Some(Err(error)) => return add(format!("the ports could not be checked one by one: {error}")),
        None => return,
    };
    for (side, info) in ranks.into_iter().enumerate() {
        let preferred = info.ports.iter().filter(|port| port.path.is(Kind::Verbs));
        for name in preferred.filter_map(|port| port.description.as_ref()?.split(',').next()) {
            if !pairs.iter().any(|pair| pair.ports[side] == name && pair.error.is_none()) {
                add(format!(
                    "{name} of rank {} reaches no port of the other host, so a farther port takes its place; check its \
                     cable, address and routes, or leave it out with --verbs-devices",
                    info.rank
                ));
            }
        }
    }
}

impl PathResult {
    pub fn error(&self) -> Option<String> {
        match (&self.transfer, &self.attention) {
            (Some(Err(error)), _) => Some(error.to_string()),
            (_, Some(Err(error))) => Some(format!("remote attention: {error}")),
            _ => None,
        }
    }

    fn works(&self) -> bool {
        self.transfer.is_some() && self.error().is_none()
    }

    /// The median round trip of a series, in seconds.
    pub fn median(&self, series: usize) -> Option<f64> {
        Some(self.transfer.as_ref()?.as_ref().ok()?[series].value_at_quantile(0.5) as f64 / 1e9)
    }

    /// Bytes per second in one direction.
    pub fn bandwidth(&self) -> Option<f64> {
        Some(2.0 * SERIES[BULK].bytes as f64 / self.median(BULK)?)
    }
}

/// Paths are comparable if they have the same transport and either all or none stay within a machine.
pub fn class<'a>(results: &Results, result: &'a PathResult) -> (&'a str, bool) {
    let [a, b] = result.ranks.map(|rank| &results.ranks[&rank]);
    (&result.path.transport, a.shares_machine(b))
}

/// The paths, by index, that take `factor` times as long as the fastest quarter of their class, with a description.
pub fn outliers(results: &Results, factor: f64) -> Vec<(usize, String)> {
    let mut classes: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for (at, result) in results.paths.iter().enumerate().filter(|(_, result)| result.median(BULK).is_some()) {
        classes.entry(class(results, result)).or_default().push(at);
    }
    let mut outliers = Vec::new();
    for members in classes.values() {
        let time = |at: usize, series| results.paths[at].median(series).unwrap_or_default();
        let usual = [EXCHANGE, BULK].map(|series| {
            let mut times: Vec<f64> = members.iter().map(|&at| time(at, series)).collect();
            times.sort_by(f64::total_cmp);
            (series, times[times.len() / 4])
        });
        let slowest = |&at: &usize| {
            let ratios = usual.map(|(series, usual)| (time(at, series) / usual, series));
            let (ratio, series) = ratios.into_iter().max_by(|a, b| a.0.total_cmp(&b.0))?;
            (ratio > factor).then_some((at, ratio, series))
        };
        let slow: Vec<_> = members.iter().filter_map(slowest).collect();
        for &(at, ratio, series) in &slow {
            let PathResult { ranks, path, .. } = &results.paths[at];
            let mut text = format!("a {} takes {ratio:.1} times as long as between other ranks", SERIES[series].name);
            for rank in ranks {
                let uses_it =
                    |&&other: &&usize| results.paths[other].ranks.contains(rank) && results.paths[other].path == *path;
                let own: Vec<_> = members.iter().filter(uses_it).collect();
                if own.len() > 1 && own.iter().all(|&&other| slow.iter().any(|&(at, ..)| at == other)) {
                    text += &format!("; all such paths of rank {rank} are slow, so suspect its host, adapter or cable");
                }
                if let Some(adapter) = results.ranks[rank].port(path).and_then(|port| port.description.as_ref()) {
                    text += &format!("; rank {rank} uses {adapter}");
                }
            }
            outliers.push((at, text));
        }
    }
    outliers
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::plan;
    use super::super::protocol::{Path, Port, PortPair, Skipped};
    use super::*;
    use crate::bench::report::histogram;

    /// A job with each rank on its own machine, in which a round trip of `series` between two ranks takes `micros`.
    pub fn job(size: u32, micros: impl Fn([u32; 2], usize) -> u64) -> Results {
        let path = Path { transport: "verbs".into(), adapter: 0 };
        let mut results = Results { size, ..Results::default() };
        for rank in 0..size {
            let ports = vec![Port { path: path.clone(), description: Some("mlx5_0:1".into()) }];
            let host = format!("n{rank}");
            let boot_id = Some(rank.to_string());
            results.ranks.insert(rank, RankInfo { rank, host, boot_id, ports, ..RankInfo::default() });
        }
        for ranks in plan::pairs(size as usize).into_iter().map(|(a, b)| [a as u32, b as u32]) {
            let times = [0, 1, 2].map(|series| {
                let mut times = histogram();
                times.saturating_record(micros(ranks, series) * 1000);
                times
            });
            results.pairs.push(ranks);
            results.paths.push(PathResult {
                ranks,
                path: path.clone(),
                transfer: Some(Ok(times)),
                attention: None,
                reach: None,
            });
        }
        results
    }

    #[test]
    fn a_rank_with_a_slow_link_is_named_even_if_it_has_most_paths() {
        for size in [3, 8, 40] {
            let results = job(size, |ranks, series| if ranks.contains(&2) && series == BULK { 800 } else { 200 });
            let found = find(&results, 2.0);
            assert_eq!(found.len(), results.pairs.iter().filter(|pair| pair.contains(&2)).count());
            for Finding { kind, ranks, cause, .. } in found {
                assert!(kind == Severity::Outlier && ranks[0].contains(&2), "{kind:?} {ranks:?}");
                assert!(cause.starts_with("a write of 4 MiB takes 4.0 times as long"), "{cause}");
                assert_eq!(cause.matches("are slow").count(), 1, "{cause}");
                assert!(cause.contains("paths of rank 2 are slow") && cause.contains("uses mlx5_0:1"), "{cause}");
            }
            assert_eq!(find(&results, 4.5), []);
        }
    }

    #[test]
    fn isolated_rails_are_no_finding_but_a_preferred_port_that_reaches_nothing_is() {
        let causes = |working: &[[u32; 2]]| {
            let pair = |ports: [u32; 2]| PortPair {
                ports: ports.map(|port| format!("mlx5_{port}:1")),
                error: (!working.contains(&ports)).then(|| "no".into()),
            };
            let mut results = job(2, |_, _| 10);
            results.paths[0].reach = Some(Ok([[0, 0], [0, 1], [1, 0], [1, 1]].map(pair).into()));
            Vec::from_iter(find(&results, 2.0).into_iter().map(|found| found.cause))
        };
        assert_eq!(causes(&[[0, 0], [1, 1]]), [""; 0]);
        let found = causes(&[[0, 1], [1, 1]]);
        assert!(found.len() == 1 && found[0].starts_with("mlx5_0:1 of rank 1 reaches no port"), "{found:?}");
    }

    #[test]
    fn paths_within_a_machine_are_not_compared_with_those_between_machines() {
        let mut results = job(4, |[a, b], _| if a / 2 == b / 2 { 2 } else { 20 });
        results.ranks.values_mut().for_each(|info| info.boot_id = Some((info.rank / 2).to_string()));
        assert_eq!(find(&results, 2.0), []);
    }

    #[test]
    fn missing_rdma_is_a_fallback_only_if_other_ranks_have_it() {
        let lacking = |ranks: &[u32]| {
            let mut results = job(3, |_, _| 10);
            for info in results.ranks.values_mut().filter(|info| ranks.contains(&info.rank)) {
                info.ports[0].path.transport = "tcp".into();
                info.skipped.push(Skipped { transport: "verbs".into(), reason: "no device".into(), is_fault: false });
            }
            find(&results, 2.0)
        };
        let ranks = vec![vec![0], vec![2]];
        let path = Some("verbs".into());
        let cause = "no device".into();
        assert_eq!(lacking(&[0, 2]), [Finding { kind: Severity::Fallback, ranks, path, cause }]);
        assert_eq!(lacking(&[0, 1, 2]), []);
    }
}

//! The results as text and as JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use hdrhistogram::Histogram;
use serde::Serialize;
use serde_json::{Value, json};

use super::coordinator::{PathResult, Results};
use super::findings::{self, Finding, Severity};
use super::plan::ALL_PAIRS;
use super::protocol::{PortPair, RELEASE, RankInfo};
use super::transfer::{BULK, EXCHANGE, SERIES};
use crate::bench::report::{self as table, histogram};

/// Ranks or pairs that a line of text names.
const MAX_NAMED: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Ok,
    /// Everything works, but there are fallbacks or outliers.
    Slow,
    Failed,
}

#[derive(Serialize)]
pub struct Report<'a> {
    version: &'static str,
    pub verdict: Verdict,
    findings: Vec<Finding>,
    paths: Vec<Value>,
    ranks: Vec<&'a RankInfo>,
    #[serde(skip)]
    results: &'a Results,
}

impl<'a> Report<'a> {
    pub fn new(results: &'a Results, outlier_factor: f64) -> Self {
        let findings = findings::find(results, outlier_factor);
        let verdict = match findings.first() {
            None => Verdict::Ok,
            Some(Finding { kind: Severity::Failure, .. }) => Verdict::Failed,
            Some(_) => Verdict::Slow,
        };
        let paths = results.paths.iter().map(path_json).collect();
        let ranks = results.ranks.values().collect();
        Self { version: RELEASE, verdict, findings, paths, ranks, results }
    }

    pub fn render(&self) -> String {
        let Results { size, pairs, .. } = self.results;
        let possible = *size as usize * (*size as usize - 1) / 2;
        let mut out = format!("distkv {RELEASE}: {size} ranks, {} of {possible} pairs\n", pairs.len());
        if self.ranks.len() <= ALL_PAIRS {
            self.render_ranks(&mut out);
            self.render_matrices(&mut out);
        }
        self.render_reach(&mut out);
        self.render_percentiles(&mut out);
        self.render_attention(&mut out);
        out += if self.findings.is_empty() { "" } else { "\nFINDINGS\n" };
        for Finding { kind, ranks, path, cause } in &self.findings {
            let names = names(ranks);
            let noun = if ranks.concat().len() == 1 { "rank" } else { "ranks" };
            let path = path.as_ref().map_or(String::new(), |path| format!(", {path}"));
            let _ = writeln!(out, "  {:<10}{noun} {names}{path}: {cause}", format!("{kind:?}").to_lowercase());
        }
        out + match self.verdict {
            Verdict::Ok => "\nAll checks passed.\n",
            Verdict::Slow => "\nEverything works, but some paths are slower than they should be.\n",
            Verdict::Failed => "\nSome checks failed.\n",
        }
    }

    fn render_ranks(&self, out: &mut String) {
        *out += "\nRANKS\n";
        let width = self.ranks.iter().map(|info| info.host.len()).max().unwrap_or(0);
        for info in &self.ranks {
            let ports = info.ports.iter().map(|port| match &port.description {
                Some(adapter) => format!("{} ({adapter})", port.path.transport),
                None => port.path.to_string(),
            });
            let device = if info.has_gpu { "GPU" } else { "CPU" };
            let ports = ports.collect::<Vec<_>>().join(", ");
            let _ = writeln!(out, "  {:>4}  {:width$}  {device}  {ports}", info.rank, info.host);
        }
    }

    fn render_matrices(&self, out: &mut String) {
        let mut matrices: BTreeMap<_, BTreeMap<[u32; 2], String>> = BTreeMap::new();
        for result in &self.results.paths {
            let name = result.path.to_string();
            let names_it =
                |found: &&Finding| found.path.as_ref() == Some(&name) && found.ranks.contains(&result.ranks.into());
            let mark = if self.findings.iter().any(|found| names_it(&found)) { "!" } else { " " };
            let cell = |value: Option<f64>, decimals: usize| match value {
                _ if result.error().is_some() => "FAIL ".to_string(),
                Some(value) => format!("{value:.decimals$}{mark}"),
                None => "? ".to_string(),
            };
            let [a, b] = result.ranks;
            let cells = matrices.entry(&result.path).or_default();
            cells.insert([a.min(b), a.max(b)], cell(result.median(EXCHANGE).map(|seconds| seconds * 1e6), 1));
            cells.insert([a.max(b), a.min(b)], cell(result.bandwidth().map(|bytes| bytes / 1e9), 2));
        }
        for (path, cells) in matrices {
            let legend = "µs for a round trip of 16 KiB above the diagonal, GB/s below; ! marks a finding";
            let header: String = self.ranks.iter().map(|info| format!("{:>8} ", info.rank)).collect();
            let _ = writeln!(out, "\n{}: {legend}\n      {}", path.to_string().to_uppercase(), header.trim_end());
            for row in &self.ranks {
                let cell = |column: &&RankInfo| {
                    format!("{:>9}", cells.get(&[row.rank, column.rank]).map_or(". ", |cell| cell))
                };
                let _ =
                    writeln!(out, "  {:>4}{}", row.rank, self.ranks.iter().map(cell).collect::<String>().trim_end());
            }
        }
    }

    /// Pairs of hosts with the same result share a table.
    fn render_reach(&self, out: &mut String) {
        let mut tables: BTreeMap<BTreeMap<&str, BTreeSet<&str>>, Vec<Vec<u32>>> = BTreeMap::new();
        for result in &self.results.paths {
            let Some(Ok(pairs)) = &result.reach else { continue };
            let mut table: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
            for PortPair { ports: [from, to], error } in pairs {
                table.entry(&**from).or_default().extend(error.is_none().then_some(&**to));
            }
            tables.entry(table).or_default().push(result.ranks.into());
        }
        for (table, ranks) in tables {
            let _ = writeln!(out, "\nPORTS of the hosts of ranks {}", names(&ranks));
            for (from, to) in table {
                let to = if to.is_empty() { "none".into() } else { Vec::from_iter(to).join(", ") };
                let _ = writeln!(out, "  {from} reaches {to}");
            }
        }
        // These are no finding, because many hosts have ports without a cable.
        let mut standby: BTreeMap<_, Vec<Vec<u32>>> = BTreeMap::new();
        for info in self.results.ranks.values() {
            info.standby_ports.iter().for_each(|port| standby.entry(port).or_default().push(vec![info.rank]));
        }
        if !standby.is_empty() {
            let _ = writeln!(out, "\nUNUSABLE PORTS");
        }
        for ((port, reason), ranks) in standby {
            let _ = writeln!(out, "  {port} of ranks {}: {reason}", names(&ranks));
        }
    }

    fn render_percentiles(&self, out: &mut String) {
        let mut classes: BTreeMap<_, [Histogram<u64>; 3]> = BTreeMap::new();
        for result in &self.results.paths {
            let Some(Ok(series)) = &result.transfer else { continue };
            let sums =
                classes.entry(findings::class(self.results, result)).or_insert_with(|| [(); 3].map(|()| histogram()));
            sums.iter_mut().zip(series).for_each(|(sum, times)| *sum += times);
        }
        if classes.is_empty() {
            return;
        }
        let mut table = table::Report::new("\nROUND TRIPS of all pairs");
        for ((transport, within), all) in classes {
            let place = if within { "within a host" } else { "between hosts" };
            for (series, times) in all.into_iter().enumerate() {
                let name = format!("{transport} {place}, {}", SERIES[series].name);
                match series {
                    BULK => table.transfer(name, times, 2 * SERIES[BULK].bytes as u64),
                    _ => table.latency(name, times),
                }
            }
        }
        *out += &table.table();
    }

    fn render_attention(&self, out: &mut String) {
        let checked: Vec<_> = self.results.paths.iter().filter_map(|result| result.attention.as_ref()).collect();
        let passed: Vec<_> = checked.iter().filter_map(|result| result.as_ref().ok()).collect();
        let error = passed.iter().map(|attention| attention.error).reduce(f64::max);
        let _ = writeln!(
            out,
            "\nREMOTE ATTENTION\n  {} of {} paths gave the logits of a local run, also after the creditor had stopped{}",
            passed.len(),
            checked.len(),
            error.map_or(String::new(), |error| format!(" (greatest error {error:.0e})"))
        );
        let has_unused_gpu = |info: &&RankInfo| !info.has_gpu && info.machine["gpus"]["devices"].get(0).is_some();
        if self.ranks.iter().any(|info| info.has_gpu) {
            let direct = passed.iter().filter(|attention| attention.device_memory).count();
            let _ = writeln!(out, "  {direct} of them went from GPU memory to GPU memory");
        } else if self.ranks.iter().any(has_unused_gpu) {
            *out += "  the GPUs were not checked; add --device cuda\n";
        }
    }
}

/// Lists ranks or pairs of ranks.
fn names(ranks: &[Vec<u32>]) -> String {
    let name = |ranks: &Vec<u32>| ranks.iter().map(u32::to_string).collect::<Vec<_>>().join("-");
    let mut names = ranks.iter().take(MAX_NAMED).map(name).collect::<Vec<_>>().join(", ");
    if ranks.len() > MAX_NAMED {
        let _ = write!(names, " and {} more", ranks.len() - MAX_NAMED);
    }
    names
}

fn path_json(result: &PathResult) -> Value {
    let percentiles = |times: &Histogram<u64>| {
        let at = |quantile| times.value_at_quantile(quantile) as f64 / 1e3;
        json!({"samples": times.len(), "min": at(0.0), "p50": at(0.5), "p90": at(0.9), "p99": at(0.99), "max": at(1.0)})
    };
    let series = result.transfer.iter().flatten().flatten().zip(&SERIES);
    let series = series.map(|(times, series)| json!({"bytes": series.bytes, "round_trip_us": percentiles(times)}));
    json!({
        "ranks": result.ranks,
        "transport": result.path.transport,
        "adapter": result.path.adapter,
        "error": result.error(),
        "ports": result.reach.as_ref().and_then(|pairs| pairs.as_ref().ok()),
        "transfers": series.collect::<Vec<_>>(),
        "bytes_per_s": result.bandwidth(),
        "attention": result.attention.as_ref().and_then(|attention| attention.as_ref().ok()),
    })
}

#[cfg(test)]
mod tests {
    use super::super::findings::tests::job;
    use super::*;

    #[test]
    fn the_matrix_marks_outliers_and_failures() {
        let mut results = job(3, |ranks, series| [1, 5, 400][series] * if ranks == [1, 2] { 4 } else { 1 });
        assert_eq!(Report::new(&results, 2.0).verdict, Verdict::Slow);
        assert_eq!(Report::new(&results, f64::INFINITY).verdict, Verdict::Ok);
        results.paths[2].transfer = Some(Err("unreachable".into()));
        let report = Report::new(&results, 2.0);
        let text = report.render();
        let matrix = [
            "     0       .      5.0     FAIL",
            "     1   20.96        .     20.0!",
            "     2    FAIL     5.24!       .",
        ];
        assert!(text.contains(&matrix.join("\n")), "{text}");
        assert!(text.contains("  failure   ranks 2-0, verbs: unreachable\n  outlier   ranks 1-2, verbs: "), "{text}");
        assert_eq!(report.verdict, Verdict::Failed);
    }
}

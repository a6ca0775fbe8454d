//! The requests that a plan is made for.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use distkv_command::args::requests::token_count;
use distkv_command::usage;
use distkv_support::log::status_line;
use distkv_support::text_file;
use distkv_workload::{Job, Synthetic, trace};

use super::{Named, of_model};

/// Of a longer record, only the shortest stretch with this many requests is planned for.
const MAX_REQUESTS: usize = 50_000;
/// Without a record, the busiest model gets this many requests.
const DRAWN_REQUESTS: f64 = 5000.0;
/// A model without requests gets a place for this rate and these mean lengths.
const UNUSED: Rate = Rate { requests_s: 1.0 / 600.0, lengths: [1000, 300] };

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
pub struct LoadArgs {
    /// The load: a file or a directory of --usage-log, or a CSV file with BurstGPT's columns Timestamp, Model, Request
    /// tokens and Response tokens.
    #[arg(long, value_name = "PATH")]
    trace: Option<PathBuf>,
    /// A model's rough load: its requests per second, and their mean prompt and output tokens. It adds to --trace.
    #[arg(long, value_name = "NAME=RATE,PROMPT,OUTPUT")]
    rate: Vec<String>,
}

struct Rate {
    requests_s: f64,
    lengths: [u32; 2],
}

impl Rate {
    fn parse(text: &str) -> anyhow::Result<Self> {
        let [rate, prompt, output] = Vec::from_iter(text.split(',').map(str::trim))[..] else {
            bail!("give three numbers, as in 0.5,2000,400")
        };
        let requests_s = rate.parse().ok().filter(|rate| (1e-6..=1e6).contains(rate));
        let lengths = [token_count(prompt).map_err(|it| anyhow!(it))?, token_count(output).map_err(|it| anyhow!(it))?];
        ensure!(lengths.iter().all(|tokens| (1..1 << 24).contains(tokens)), "a length must be from 1 to 16M tokens");
        Ok(Self { requests_s: requests_s.context("the rate must be from 0.000001 to 1000000")?, lengths })
    }

    /// At least one request. Arrivals are random, and lengths log-uniform over a factor of four.
    fn jobs(&self, span: Duration, seed: usize) -> anyhow::Result<Vec<Job>> {
        let requests = (self.requests_s * span.as_secs_f64()).round().max(1.0) as usize;
        ensure!(
            requests <= 20 * MAX_REQUESTS,
            "--rate: that is {requests} requests in the time of --trace; shorten it"
        );
        let around = |mean: u32| f64::from(mean) * 4f64.ln() / 3.0;
        let [prompt, output] =
            self.lengths.map(|mean| (around(mean).ceil() as u32, (4.0 * around(mean)).ceil() as u32));
        let mut jobs = Synthetic { requests: requests + 1, rate: 1.0, prompt, output, long_share: 0.0, long: prompt }
            .jobs(seed as u64);
        let end = jobs.pop().map_or(Duration::MAX, |last| last.at);
        jobs.iter_mut().for_each(|job| job.at = span.mul_f64(job.at.div_duration_f64(end)));
        Ok(jobs)
    }
}

/// The interactive requests of usage records, by the names of their models.
fn recorded(path: &PathBuf) -> anyhow::Result<BTreeMap<String, Vec<Job>>> {
    let mut records = BTreeMap::<_, Vec<_>>::new();
    usage::files::read(std::slice::from_ref(path), |record| {
        let counts = !record.background && record.prompt_tokens > 0 && record.output_tokens > 0;
        if let Some(model) = record.model.clone().filter(|_| counts) {
            records.entry(model).or_default().push(record);
        }
    })?;
    let first = |records: &[usage::UsageRecord]| records.iter().map(|record| record.time).min();
    let start =
        records.values().filter_map(|records| first(records)).min().context("no request has generated tokens")?;
    let jobs = |(model, records): (String, Vec<_>)| {
        let later = first(&records).and_then(|time| time.duration_since(start).ok()).unwrap_or_default();
        (model, usage::jobs(records, usize::MAX).into_iter().map(|job| Job { at: job.at + later, ..job }).collect())
    };
    Ok(records.into_iter().map(jobs).collect())
}

/// Returns the length of the shortest stretch with [`MAX_REQUESTS`]. Each model keeps its own busiest stretch of that length,
/// because a layout must carry each model's peak.
fn keep_busiest(loads: &mut [Vec<Job>]) -> anyhow::Result<Duration> {
    let mut times = Vec::from_iter(loads.iter().flatten().map(|job| job.at));
    times.sort_unstable();
    let count = times.len().min(MAX_REQUESTS);
    let stretches = times.windows(count.max(1)).map(|times| (times[0], times[count - 1]));
    let stretch = stretches.min_by_key(|(first, last)| *last - *first).filter(|(first, last)| first < last);
    let (first, last) = stretch.context("its requests all have the same time, so they have no rate")?;
    if count < times.len() {
        let minutes = (last - first).as_secs_f64() / 60.0;
        status_line(format_args!("planning for the busiest {minutes:.0} minutes of each model"));
        for jobs in loads {
            let stretch = |from: usize| from..jobs.partition_point(|job| job.at <= jobs[from].at + (last - first));
            let Some(busiest) = (0..jobs.len()).map(stretch).max_by_key(ExactSizeIterator::len) else { continue };
            let start = jobs[busiest.start].at;
            *jobs = jobs.drain(busiest).map(|job| Job { at: job.at - start, ..job }).collect();
        }
    }
    Ok((last - first).mul_f64(count as f64 / (count - 1) as f64))
}

/// Shortens the requests that exceed a model's `context`. Drawn lengths may, and so may a record that sums several choices.
pub(super) fn fit(jobs: &mut [Job], name: &str, context: usize) -> anyhow::Result<()> {
    let context = context.clamp(2, 1 << 30) as u32;
    let is_long = |job: &Job| job.prompt.saturating_add(job.output) > context;
    let count = jobs.iter().filter(|job| is_long(job)).count();
    ensure!(
        count <= 1 || 2 * count <= jobs.len(),
        "{name}: most of its requests exceed its context of {context} tokens"
    );
    if count > 0 {
        status_line(format_args!("{name}: {count} of {} requests are shortened to its context", jobs.len()));
    }
    for job in jobs.iter_mut().filter(|job| is_long(job)) {
        job.output = job.output.min((context / 2).max(context.saturating_sub(job.prompt)));
        job.prompt = job.prompt.min(context - job.output);
    }
    Ok(())
}

impl LoadArgs {
    /// The same rates, with another trace.
    pub(super) fn with_trace(&self, path: PathBuf) -> Self {
        Self { trace: Some(path), rate: self.rate.clone() }
    }

    /// Adds the requests of `--trace` to `loads`, and returns their span.
    fn add_trace(path: &PathBuf, models: &[Named], loads: &mut [Vec<Job>]) -> anyhow::Result<Duration> {
        let by_name = match usage::files::has_records(path) {
            true => recorded(path)?,
            false => trace::read_by_model(&text_file::read(path)?)?,
        };
        let mut unknown = Vec::new();
        for (name, jobs) in by_name {
            match models.iter().position(|model| model.name() == name || model.other_names.contains(&name)) {
                Some(index) => loads[index].extend(jobs),
                None => unknown.push(name),
            }
        }
        let unknown = unknown.join(", ");
        ensure!(
            unknown.is_empty(),
            "it has requests for other models: {unknown}; add each as NAME=MODEL, or an adapter as NAME,ADAPTER=MODEL"
        );
        loads.iter_mut().for_each(|jobs| jobs.sort_by_key(|job| job.at));
        keep_busiest(loads)
    }

    /// The sorted requests of each model, of which there is at least one, and the time in which all arrive.
    pub(super) fn read(&self, models: &[Named]) -> anyhow::Result<(Vec<Vec<Job>>, Duration)> {
        let rate = |value: &String| {
            let (index, text) = of_model(models, "--rate", value)?;
            anyhow::Ok((index, Rate::parse(text).with_context(|| format!("--rate {value}"))?))
        };
        let rates = self.rate.iter().map(rate).collect::<anyhow::Result<Vec<_>>>()?;
        let mut loads = vec![Vec::new(); models.len()];
        let span = match &self.trace {
            Some(path) => {
                Self::add_trace(path, models, &mut loads).with_context(|| format!("--trace {}", path.display()))?
            }
            None => {
                Duration::from_secs_f64(DRAWN_REQUESTS / rates.iter().map(|(_, it)| it.requests_s).fold(0.0, f64::max))
            }
        };
        for (seed, (index, rate)) in rates.iter().enumerate() {
            loads[*index].extend(rate.jobs(span, seed)?);
            loads[*index].sort_by_key(|job| job.at);
        }
        for (index, jobs) in loads.iter_mut().enumerate().filter(|(_, jobs)| jobs.is_empty()) {
            status_line(format_args!("{} has no requests, and gets a place for a light load", models[index].name()));
            let requests_s = UNUSED.requests_s.min(DRAWN_REQUESTS / 100.0 / span.as_secs_f64());
            *jobs = Rate { requests_s, ..UNUSED }.jobs(span, index)?;
        }
        Ok((loads, span))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_record_is_cut_to_each_models_busiest_stretch() {
        let jobs = |start_ms: usize, count: usize, gap_ms: usize| {
            (0..count)
                .map(move |at| Job { at: Duration::from_millis((start_ms + at * gap_ms) as u64), ..Job::default() })
        };
        let quiet = jobs(100_000, 100, 60_000).chain(jobs(9_000_000, 30, 1000));
        let mut loads = [jobs(0, MAX_REQUESTS, 1).collect(), quiet.collect()];
        assert_eq!(keep_busiest(&mut loads).unwrap().as_secs_f64().round(), 50.0);
        assert_eq!(loads.map(|jobs: Vec<_>| (jobs.len(), jobs[0].at)), [MAX_REQUESTS, 30].map(|n| (n, Duration::ZERO)));
    }
}

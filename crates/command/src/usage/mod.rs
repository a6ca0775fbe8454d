//! The records of `--usage-log`: one JSON line for each request. Later releases may add fields.

pub mod files;

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use distkv_workload::{Job, mix};
use jiff::tz::TimeZone;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

/// The tokens that one prefix id of a job stands for.
const SHARED_TOKENS: u32 = 256;
/// A cached prefix is looked for among this many of its key's earlier requests.
const EARLIER_REQUESTS: usize = 64;
/// No model has a longer context.
const MAX_TOKENS: u64 = 1 << 24;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UsageRecord {
    /// Of its arrival.
    #[serde(serialize_with = "write_time", deserialize_with = "read_time")]
    pub time: SystemTime,
    pub request_id: String,
    /// The name of its API key.
    pub key: String,
    pub user: Option<String>,
    pub client: Option<String>,
    /// The header `X-Forwarded-For`.
    pub forwarded_for: Option<String>,
    pub route: String,
    pub model: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub background: bool,
    /// For a stream that fails, that of its error. 499 if the client has left.
    pub status: u16,
    /// The error's code.
    pub error: Option<String>,
    /// The last node that has computed it.
    pub runner: Option<String>,
    pub prompt_tokens: u64,
    /// Those of `prompt_tokens` that were in the cache.
    pub cached_tokens: u64,
    pub output_tokens: u64,
    /// From the arrival to its first step, its first token and its end.
    pub queue_ms: Option<u64>,
    pub first_token_ms: Option<u64>,
    pub total_ms: u64,
}

fn write_time<S: Serializer>(time: &SystemTime, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&humantime::format_rfc3339_millis(*time))
}

fn read_time<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SystemTime, D::Error> {
    let time: jiff::Timestamp = String::deserialize(deserializer)?.parse().map_err(D::Error::custom)?;
    // Earlier times cannot be written.
    (time.as_second() >= 0).then(|| time.into()).ok_or_else(|| D::Error::custom("the time is before 1970"))
}

impl UsageRecord {
    pub fn parse(line: &str) -> serde_json::Result<Self> {
        serde_json::from_str(line)
    }

    /// As in 2027-01-31.
    pub fn day(&self, zone: &TimeZone) -> String {
        let time = jiff::Timestamp::try_from(self.time).unwrap_or_default();
        zone.to_datetime(time).date().to_string()
    }
}

/// The first `limit` requests that have generated tokens, as a trace.
///
/// The records do not say which prompts have a prefix in common. A cached prefix is taken to come from the same key's
/// earlier prompt whose length is closest above it.
pub fn jobs(mut records: Vec<UsageRecord>, limit: usize) -> Vec<Job> {
    records.retain(|record| record.prompt_tokens > 0 && record.output_tokens > 0);
    records.sort_by_key(|record| record.time);
    let mut jobs = Vec::<Job>::new();
    let mut of_key = BTreeMap::<&str, Vec<usize>>::new();
    for (index, record) in records.iter().take(limit).enumerate() {
        let [prompt, cached, output] = [record.prompt_tokens, record.cached_tokens, record.output_tokens]
            .map(|tokens| tokens.min(MAX_TOKENS) as u32);
        let earlier = of_key.entry(&record.key).or_default();
        let reused = (cached.min(prompt) / SHARED_TOKENS) as usize;
        let prefixes = earlier.iter().rev().take(EARLIER_REQUESTS).map(|at| &jobs[*at].shared[..]);
        let prefix = prefixes.min_by_key(|ids| (ids.len() < reused, ids.len().abs_diff(reused))).unwrap_or_default();
        let mut shared = Vec::from_iter(prefix.iter().copied().take(reused));
        shared.extend((shared.len() as u64..(prompt / SHARED_TOKENS).into()).map(|at| mix(index as u64, at)));
        let at = record.time.duration_since(records[0].time).unwrap_or(Duration::ZERO);
        jobs.push(Job {
            at,
            prompt,
            output,
            shared,
            shared_tokens: SHARED_TOKENS,
            is_background: record.background,
            ..Job::default()
        });
        earlier.push(index);
    }
    jobs
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As release 0.4.0 writes it.
    const LINE: &str = r#"{"time":"2027-01-31T23:59:58.250Z","request_id":"r","key":"a","user":null,"client":"10.0.0.7","forwarded_for":null,"route":"/v1/completions","model":"m","status":200,"error":null,"runner":"gpu1 (4c13)","prompt_tokens":1100,"cached_tokens":0,"output_tokens":5,"queue_ms":1,"first_token_ms":20,"total_ms":90}"#;

    #[test]
    fn the_format_stays_the_same() {
        let record = UsageRecord::parse(LINE).unwrap();
        assert_eq!(
            (serde_json::to_string(&record).unwrap(), record.day(&TimeZone::UTC)),
            (LINE.into(), "2027-01-31".into())
        );
        let local = LINE.replace("2027-01-31T23:59:58.250Z", "2027-02-01T05:29:58.250+05:30");
        assert_eq!(UsageRecord::parse(&local).unwrap(), record);
    }

    #[test]
    fn a_trace_has_the_recorded_cache_hits() {
        let first = UsageRecord::parse(LINE).unwrap();
        let later = |seconds, key: &str, [prompt_tokens, cached_tokens, output_tokens]: [u64; 3]| {
            let time = first.time + Duration::from_secs(seconds);
            let key = key.into();
            UsageRecord { time, key, prompt_tokens, cached_tokens, output_tokens, ..first.clone() }
        };
        let others = [later(3, "a", [2000, 1088, 9]), later(1, "a", [600, 0, 9]), later(2, "b", [2000, 1088, 9])];
        let records = others.into_iter().chain([later(4, "a", [0, 0, 0]), first.clone()]).collect();
        let [first, short, other, next] = jobs(records, usize::MAX).try_into().unwrap();
        let common = |a: &Job, b: &Job| a.shared.iter().zip(&b.shared).take_while(|(a, b)| a == b).count();
        assert_eq!([&short, &other, &next].map(|job| common(&first, job)), [0, 0, 4]);
        assert_eq!((next.at, next.prompt, next.shared.len()), (Duration::from_secs(3), 2000, 7));
    }
}

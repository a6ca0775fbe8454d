//! Workload arguments: token count ranges and request traces.

use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use clap::ValueEnum;
use distkv_support::text_file;
use distkv_workload::Job;
use distkv_workload::trace::{self, Format};

use crate::usage;

/// Parses a number of tokens such as `0`, `4000`, `4K` or `2M`.
pub fn token_count(text: &str) -> Result<u32, String> {
    let (digits, factor) = match text.strip_suffix(['k', 'K']) {
        Some(digits) => (digits, 1000),
        None => text.strip_suffix(['m', 'M']).map_or((text, 1), |digits| (digits, 1_000_000)),
    };
    let number = digits.parse::<u32>().ok().and_then(|n| n.checked_mul(factor));
    number.ok_or(format!("`{text}` is not a token count; use e.g. 4000, 4K or 2M"))
}

/// A range of token counts: `1000-60000`, or one number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tokens(pub u32, pub u32);

impl std::str::FromStr for Tokens {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |text: &str| {
            token_count(text)
                .ok()
                .filter(|n| *n > 0)
                .ok_or(format!("`{text}` is not a token count; use e.g. 4000, 4K or 1K-2M"))
        };
        let (min, max) = text.split_once('-').unwrap_or((text, text));
        let range = Self(number(min)?, number(max)?);
        if range.0 > range.1 { Err(format!("the range `{text}` starts above its end")) } else { Ok(range) }
    }
}

/// Trace file formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum TraceFormat {
    /// CSV: TIMESTAMP,ContextTokens,GeneratedTokens
    Azure,
    /// JSON lines: timestamp, input_length, output_length, hash_ids
    Mooncake,
    /// CSV: Timestamp,Model,Request tokens,Response tokens,Total tokens,Log Type
    Burstgpt,
}

/// Reads up to `limit` requests from the trace at `path` and divides their arrival times by `speed`.
pub fn read_trace(path: &Path, format: Option<TraceFormat>, limit: usize, speed: f64) -> anyhow::Result<Vec<Job>> {
    let shown = path.display();
    let mut jobs = if format.is_none() && usage::files::has_records(path) {
        let mut records = Vec::new();
        usage::files::read(&[path.into()], |record| records.push(record)).context("--trace")?;
        usage::jobs(records, limit)
    } else {
        read_table(path, format, limit)?
    };
    ensure!(!jobs.is_empty(), "--trace {shown}: no request has generated tokens");
    jobs.iter_mut().for_each(|job| job.at = job.at.div_f64(speed));
    Ok(jobs)
}

fn read_table(path: &Path, format: Option<TraceFormat>, limit: usize) -> anyhow::Result<Vec<Job>> {
    let shown = path.display();
    let text = text_file::read(path).with_context(|| format!("--trace {shown}"))?;
    let format = match format {
        Some(TraceFormat::Azure) => Format::Azure,
        Some(TraceFormat::Mooncake) => Format::Mooncake,
        Some(TraceFormat::Burstgpt) => Format::BurstGpt,
        None => Format::of(&text)
            .ok_or_else(|| anyhow!("--trace {shown}: cannot detect the format from the first line; set --format"))?,
    };
    trace::read(format, &text, limit).map_err(|error| anyhow!("--trace {shown}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_ranges_parse() {
        assert_eq!("1K-2M".parse(), Ok(Tokens(1000, 2_000_000)));
        assert_eq!("50".parse(), Ok(Tokens(50, 50)));
        assert!("9-1".parse::<Tokens>().is_err() && "0".parse::<Tokens>().is_err() && "x".parse::<Tokens>().is_err());
    }
}

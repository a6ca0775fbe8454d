//! `--interval-us`: the latency that waiting in the transport adds to round trips with pauses between them. A sleep
//! that outlasts the pause delays every layer of a decode step, which back-to-back round trips do not reveal.

use std::time::{Duration, Instant};

use anyhow::Result;
use hdrhistogram::Histogram;

use super::side::Side;
use super::subject::Verb;
use super::{Args, MIN_BATCHES, slots};
use crate::bench::report::{Report, histogram};

/// Round trips per batch: the layers of one step. The two variants alternate by batch.
const ROUNDS: usize = 32;

pub(super) fn measure(
    side: &mut Side,
    name: &str,
    verb: Verb,
    size: usize,
    args: &Args,
    report: &mut Report,
) -> Result<()> {
    eprintln!("{name}");
    let interval = Duration::from_micros(args.interval_us.unwrap_or_default().into());
    let batch = Batch { verb, size, interval };
    side.prepare(verb, size);
    for link in 0..side.links.len() {
        batch.ping(side, link, false, &mut histogram())?;
    }
    let mut waiting = histogram();
    let mut spinning = histogram();
    let start = Instant::now();
    let mut batches = 0;
    while batches < MIN_BATCHES || start.elapsed().as_secs_f64() < args.seconds {
        let link = batches as usize % side.links.len();
        batch.ping(side, link, true, &mut waiting)?;
        batch.ping(side, link, false, &mut spinning)?;
        batches += 1;
    }
    for (label, quantile) in [("p50", 0.5), ("p90", 0.9)] {
        let ratio = waiting.value_at_quantile(quantile) as f64 / spinning.value_at_quantile(quantile).max(1) as f64;
        report.figure(format!("{name}, waiting / spinning, {label}"), ratio, "×");
    }
    report.latency(format!("{name}, waiting"), waiting);
    report.latency(format!("{name}, spinning"), spinning);
    Ok(())
}

struct Batch {
    verb: Verb,
    size: usize,
    interval: Duration,
}

impl Batch {
    fn ping(&self, side: &mut Side, link: usize, waits: bool, into: &mut Histogram<u64>) -> Result<()> {
        let Self { verb, size, interval } = *self;
        side.send_command(link, &format!("paced {} {size} {ROUNDS} {waits}", verb.name()))?;
        let mut start = Instant::now();
        for round in 0..ROUNDS {
            // Stands for the layer's computation; a sleep would be too coarse.
            while start.elapsed() < interval {
                std::hint::spin_loop();
            }
            start = Instant::now();
            side.post(link, verb, round, slots(size), size)?;
            receive(side, link, waits)?;
            into.saturating_record(start.elapsed().as_nanos() as u64);
        }
        Ok(())
    }
}

/// The peer's side of one batch.
pub(super) fn pong(side: &mut Side, verb: Verb, size: usize, rounds: usize, waits: bool) -> Result<()> {
    side.prepare(verb, size);
    (0..rounds).try_for_each(|round| {
        receive(side, 0, waits)?;
        side.post(0, verb, round, slots(size), size)
    })
}

fn receive(side: &mut Side, link: usize, waits: bool) -> Result<()> {
    if waits { side.wait_for_arrival(link) } else { side.await_arrival(link) }
}

//! The throughput test: posts to all peers at once for a fixed time, limited by a window of unacknowledged transfers.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::side::Side;
use super::subject::Verb;

/// Limits on unacknowledged transfers per peer, by count and by bytes. One ack covers an eighth of the window.
const WINDOW: usize = 256;
const WINDOW_BYTES: usize = 64 << 20;

/// Result of one throughput test.
pub(super) struct StreamResult {
    /// Transfers acknowledged by each peer when posting stopped.
    pub acknowledged: Vec<u64>,
    /// Seconds from the start until posting stopped.
    pub measured: f64,
    /// Total transfers posted; all have arrived.
    pub posted: u64,
    /// Seconds from the start until the last transfer arrived.
    pub seconds: f64,
}

impl StreamResult {
    /// Transfers per second.
    pub fn rate(&self) -> f64 {
        self.posted as f64 / self.seconds
    }

    /// Rates of the slowest and the fastest peer during the posting phase.
    pub fn extremes(&self) -> (f64, f64) {
        let of = |count: Option<&u64>| count.map_or(0.0, |count| *count as f64 / self.measured);
        (of(self.acknowledged.iter().min()), of(self.acknowledged.iter().max()))
    }
}

/// Posts to every peer of `side` for `budget`; writes cycle through `places` offsets.
pub(super) fn stream(
    side: &mut Side,
    verb: Verb,
    size: usize,
    places: usize,
    budget: Duration,
) -> Result<StreamResult> {
    let peers = side.links.len();
    let window = (WINDOW_BYTES / size).clamp(1, WINDOW) as u64;
    let acknowledge = (window / 8).max(1);
    side.prepare(verb, size);
    let before: Vec<_> = side.links.iter().map(|link| link.arrived).collect();
    for link in 0..peers {
        side.send_command(link, &format!("drain {acknowledge}"))?;
    }
    let start = Instant::now();
    let mut posted = vec![0u64; peers];
    let acknowledged = |side: &Side, link: usize| (side.links[link].arrived - before[link]) * acknowledge;
    for iteration in 1u32.. {
        let mut busy = false;
        for link in 0..peers {
            if posted[link] < acknowledged(side, link) + window
                && side.try_post(link, verb, posted[link] as usize, places, size)?
            {
                posted[link] += 1;
                busy = true;
            }
        }
        if busy && !iteration.is_multiple_of(16) {
            continue;
        }
        if start.elapsed() >= budget {
            break;
        }
        if busy {
            side.poll()?;
        } else {
            let seen: u64 = side.links.iter().map(|link| link.arrived).sum();
            // Bound the wait: no event signals that a full send queue has drained.
            let mut polls = 0;
            side.spin(|side| {
                polls += 1;
                polls > 1024 || side.links.iter().map(|link| link.arrived).sum::<u64>() > seen
            })?;
        }
    }
    let measured = start.elapsed().as_secs_f64();
    let acknowledged: Vec<_> = (0..peers).map(|link| acknowledged(side, link)).collect();
    for link in 0..peers {
        side.send_command(link, "end")?;
    }
    for link in 0..peers {
        let received: u64 = side.recv_command(link)?.parse().context("the peer's reply is not a transfer count")?;
        ensure!(received == posted[link], "the peer received {received} of {} transfers", posted[link]);
        side.consume_all(link);
    }
    let seconds = start.elapsed().as_secs_f64();
    Ok(StreamResult { acknowledged, measured, posted: posted.iter().sum(), seconds })
}

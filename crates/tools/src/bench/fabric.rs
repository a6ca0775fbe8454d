//! `distkv bench fabric`: latency, bandwidth and message rate of the transports, compared with a baseline (a bare
//! socket or bare NCCL) measured in the same run.
//!
//! Each side is a busy-polling process or thread. The ping-pong test posts a write with notification, or a message, and
//! waits for the peer's reply. The stream test posts as fast as its window of unacknowledged operations allows. With
//! several peers, the measuring side pings them round-robin and streams to all at once. TCP is measured both encrypted,
//! as nodes use it, and unencrypted.

mod backoff;
mod baseline;
mod nccl;
mod paced;
mod peer;
mod side;
mod socket;
mod stream;
pub(super) mod subject;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use distkv_command::args::options::RdmaOptions;
use distkv_engine::node::device::DeviceName;
use distkv_fabric::select::Kind;
use distkv_fabric::{Address, MAX_SEND};
use hdrhistogram::Histogram;

use super::report::{Output, Report, histogram};
use baseline::Baseline;
use peer::{Peer, serve};
use side::Side;
use socket::Socket;
use stream::stream;
use subject::{Subject, Verb};

/// Measures latency, bandwidth and message rate of the fabric's transports.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  distkv bench fabric\n  distkv bench fabric --transport shm --size 64,4096 \
                        --plot shm.svg\n  distkv bench fabric --transport tcp --verb send --peers 4\n  \
                        distkv bench fabric --json - --seconds 1")]
pub struct Args {
    /// Transports to measure.
    #[arg(
        long,
        env = "DISTKV_BENCH_TRANSPORT",
        value_delimiter = ',',
        default_value = "loopback,shm,tcp,tcp-insecure"
    )]
    pub transport: Vec<Subject>,
    /// Operations to measure: one-sided writes with notification, or messages (at most 1 MiB).
    #[arg(long, env = "DISTKV_BENCH_VERB", value_enum, value_delimiter = ',', default_value = "write,send")]
    pub verb: Vec<Verb>,
    /// Write or message sizes, in bytes, up to 16 MiB.
    #[arg(
        long,
        env = "DISTKV_BENCH_SIZE",
        value_delimiter = ',',
        default_value = "8,64,512,4096,65536,1048576,16777216"
    )]
    pub size: Vec<usize>,
    /// Number of peers that the measuring side talks to.
    #[arg(long, env = "DISTKV_BENCH_PEERS", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=8))]
    pub peers: u8,
    /// Duration of each measurement, in seconds.
    #[arg(long, env = "DISTKV_BENCH_SECONDS", default_value_t = 0.5)]
    pub seconds: f64,
    /// Number of buffer offsets that streamed writes cycle through [default: as many as fit in 64 MiB]. Use 1 to match
    /// perftest, whose single buffer stays in cache.
    #[arg(long, env = "DISTKV_BENCH_PLACES", value_parser = clap::value_parser!(u32).range(1..))]
    pub places: Option<u32>,
    /// Start a round trip every N microseconds, as decode does for each layer (about 110), and compare sides that wait
    /// in the transport with sides that spin. Replaces the other measurements.
    #[arg(long, env = "DISTKV_BENCH_INTERVAL_US", value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub interval_us: Option<u32>,
    /// Run all sides as threads of one process (always the case for loopback).
    #[arg(long, env = "DISTKV_BENCH_THREADS")]
    pub threads: bool,
    /// Write from GPU memory to GPU memory: `cuda:0` for both sides, or one GPU per side (`cuda:0,cuda:1`). Requires
    /// the verbs or nccl transport.
    #[arg(long, env = "DISTKV_BENCH_DEVICE", value_delimiter = ',')]
    pub device: Vec<DeviceName>,
    /// If two RDMA devices are given, each side uses one.
    #[command(flatten)]
    pub rdma: RdmaOptions,
    #[command(flatten)]
    pub output: Output,
    /// Internal, for peer processes: the address to connect to.
    #[arg(long, hide = true, requires = "subject")]
    pub peer: Option<String>,
    /// Internal, for peer processes: the transport to measure.
    #[arg(long, hide = true)]
    pub subject: Option<Subject>,
}

/// Size in bytes of each side's receive buffer; writes cycle through it.
const REGION: usize = 64 << 20;
/// Maximum transfer size, which leaves several offsets to cycle through.
const MAX_SIZE: usize = 16 << 20;
/// Number of buffer offsets that a ping-pong cycles through, to mimic a creditor's mailbox of query buffers.
const SLOTS: usize = 8;
/// Round trips per batch. Transport and baseline alternate in short batches so that noise affects both equally.
const BATCH_ROUNDS: u32 = 200;
const MIN_BATCHES: u32 = 5;
/// Warmup round trips.
const WARMUP_ROUNDS: u32 = 200;

pub fn run(args: Args) -> Result<()> {
    if let (Some(address), Some(subject)) = (&args.peer, args.subject) {
        return serve(subject, &args, Address(address.clone()));
    }
    ensure!(args.size.iter().all(|s| *s > 0), "--size must be at least 1 byte");
    ensure!(args.size.iter().all(|s| *s <= MAX_SIZE), "--size must be at most {MAX_SIZE} bytes");
    ensure!(args.device.len() <= 2, "--device takes at most two GPUs, one per side");
    ensure!(args.seconds > 0.0 && args.seconds <= 600.0, "--seconds must be between 0 and 600");
    let mut report = Report::new(format!(
        "fabric: round trips; {} spinning {}, {} cores",
        args.peers + 1,
        if args.threads { "threads" } else { "processes" },
        std::thread::available_parallelism().map_or(1, usize::from),
    ));
    if let Some(places) = args.places {
        report.note(format!("streamed writes cycle through at most {places} offsets"));
    }
    for subject in &args.transport {
        measure(*subject, &args, &mut report).with_context(|| format!("cannot benchmark {subject}"))?;
    }
    report.emit(&args.output)
}

fn measure(subject: Subject, args: &Args, report: &mut Report) -> Result<()> {
    let mut side = Side::new(subject, args, true)?;
    let peers = usize::from(args.peers);
    let peer_sides: Vec<_> = (0..peers).map(|_| Peer::start(subject, &side.address(), args)).collect::<Result<_>>()?;
    side.accept_peers(peers)?;
    let mut baselines = Vec::new();
    for link in 0..peers {
        match subject.kind {
            Kind::Tcp => {
                let socket = Socket::open(|port| side.send_command(link, &format!("socket {port}")))?;
                baselines.push(Box::new(socket) as Box<dyn Baseline>);
            }
            Kind::Nccl if side.gpu().is_some() => baselines.push(Box::new(nccl::open(&mut side, link)?)),
            _ => {}
        }
    }
    for verb in &args.verb {
        for &size in &args.size {
            let name = format!("{subject} {} {}", verb.name(), format_bytes(size));
            if *verb == Verb::Send && size > MAX_SEND {
                report.note(format!("{name}: not measured, a send carries at most {}", format_bytes(MAX_SEND)));
            } else if args.interval_us.is_some() {
                paced::measure(&mut side, &name, *verb, size, args, report)?;
            } else {
                measure_size(&mut side, &mut baselines, &name, *verb, size, args, report)?;
            }
        }
    }
    (0..peers).try_for_each(|link| side.send_command(link, "quit"))?;
    peer_sides.into_iter().try_for_each(Peer::join)
}

fn measure_size(
    side: &mut Side,
    baselines: &mut [Box<dyn Baseline>],
    name: &str,
    verb: Verb,
    size: usize,
    args: &Args,
    report: &mut Report,
) -> Result<()> {
    eprintln!("{name}");
    let budget = Duration::from_secs_f64(args.seconds);
    let peers = side.links.len();
    let rounds = match size {
        0..=0x1_0000 => BATCH_ROUNDS,
        0x1_0001..=0x10_0000 => BATCH_ROUNDS / 10,
        _ => BATCH_ROUNDS / 100,
    };
    side.prepare(verb, size);
    for link in 0..peers {
        side.ping(link, verb, size, WARMUP_ROUNDS.min(rounds * 2), &mut histogram())?;
    }
    let mut own = histogram();
    let mut bare = histogram();
    // Bound by time rather than count: on a busy machine a polling thread is scheduled only occasionally.
    let start = Instant::now();
    let mut batches = 0;
    while batches < MIN_BATCHES.max(args.peers.into()) || start.elapsed() < budget {
        let link = batches as usize % peers;
        batches += 1;
        side.ping(link, verb, size, rounds, &mut own)?;
        if let Some(baseline) = baselines.get_mut(link) {
            side.send_command(link, &format!("floor-ping {size} {rounds}"))?;
            baseline.ping(size, rounds, &mut bare)?;
        }
    }
    if let Some(baseline) = baselines.first().map(|baseline| baseline.name()) {
        let ratio = |q: f64| own.value_at_quantile(q) as f64 / bare.value_at_quantile(q).max(1) as f64;
        report.figure(format!("{name} / {baseline}, min"), ratio(0.0), "×");
        report.figure(format!("{name} / {baseline}, p50"), ratio(0.5), "×");
        report.latency(format!("{baseline} beside {name}"), bare);
    }
    report.latency(name, own);
    // The first, short stream is a warmup.
    let places = args.places.map_or(REGION / size, |places| (REGION / size).min(places as usize));
    stream(side, verb, size, places, budget / 10)?;
    let flow = stream(side, verb, size, places, budget)?;
    let to = if peers > 1 { format!(" to {peers}") } else { String::new() };
    report.figure(format!("{name} stream{to}"), flow.rate() * size as f64 / 1e9, "GB/s");
    report.figure(format!("{name} stream{to}"), flow.rate(), format!("{}s/s", verb.name()));
    if peers > 1 {
        let (slowest, fastest) = flow.extremes();
        report.figure(format!("{name} stream{to}, slowest peer"), slowest * size as f64 / 1e9, "GB/s");
        report.figure(format!("{name} stream{to}, fastest peer"), fastest * size as f64 / 1e9, "GB/s");
        report.figure(format!("{name} stream{to}, slowest / fastest"), slowest / fastest.max(1.0), "×");
    }
    Ok(())
}

/// Number of offsets that a ping-pong cycles through: `SLOTS`, or fewer if they do not fit.
fn slots(size: usize) -> usize {
    SLOTS.min(REGION / size)
}

fn format_bytes(bytes: usize) -> String {
    match bytes {
        b if b >= 1 << 20 && b.is_multiple_of(1 << 20) => format!("{} MiB", b >> 20),
        b if b >= 1 << 10 && b.is_multiple_of(1 << 10) => format!("{} KiB", b >> 10),
        b => format!("{b} B"),
    }
}

/// Stopwatch for consecutive round trips.
struct Lap {
    start: Instant,
    /// Duration of the last round trip, if not yet recorded.
    took: Option<Duration>,
}

impl Lap {
    fn new() -> Self {
        Self { start: Instant::now(), took: None }
    }

    /// Ends the current round trip and starts the next.
    fn end(&mut self) {
        let now = Instant::now();
        self.took = Some(now - self.start);
        self.start = now;
    }

    /// Records the last finished round trip, if any.
    fn record(&mut self, into: &mut Histogram<u64>) {
        if let Some(took) = self.took.take() {
            into.saturating_record(took.as_nanos() as u64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(peers: u8) -> Args {
        Args {
            transport: Vec::new(),
            verb: vec![Verb::Write, Verb::Send],
            size: vec![8, 4096],
            peers,
            seconds: 0.002,
            places: None,
            interval_us: None,
            threads: true,
            device: Vec::new(),
            rdma: RdmaOptions::default(),
            output: Output::default(),
            peer: None,
            subject: None,
        }
    }

    fn table(subjects: &[&str], args: &Args) -> String {
        let mut report = Report::new("test");
        for name in subjects {
            let subject: Subject = name.parse().unwrap();
            assert_eq!(subject.to_string().parse(), Ok(subject));
            measure(subject, args, &mut report).unwrap();
        }
        report.table()
    }

    fn must_have(table: &str, lines: &[&str]) {
        for line in lines {
            assert!(table.contains(line), "{line} is missing in\n{table}");
        }
    }

    #[test]
    fn every_transport_is_measured_in_one_process() {
        let table = table(&["loopback", "shm", "tcp", "tcp-insecure"], &args(1));
        must_have(
            &table,
            &[
                "loopback write 4 KiB",
                "shm send 8 B",
                "tcp write 4 KiB",
                "bare socket beside tcp-insecure send 8 B",
                "tcp write 8 B / bare socket, min",
                " sends/s",
                " writes/s",
            ],
        );
        assert!(!table.contains("slowest"), "a single peer has no slowest-peer row:\n{table}");
    }

    #[test]
    fn several_peers_are_streamed_to_at_once() {
        let table = table(&["loopback", "shm", "tcp"], &args(3));
        must_have(
            &table,
            &[
                "loopback write 8 B stream to 3, slowest / fastest",
                "shm send 4 KiB stream to 3, slowest peer",
                "tcp send 4 KiB stream to 3",
            ],
        );
    }

    #[test]
    fn paced_round_trips_compare_waiting_with_spinning() {
        let table = table(&["shm"], &Args { interval_us: Some(110), size: vec![8], ..args(1) });
        must_have(
            &table,
            &["shm write 8 B, waiting / spinning, p50", "shm send 8 B, spinning", "shm send 8 B, waiting"],
        );
    }

    #[test]
    fn a_finished_round_trip_is_recorded_once() {
        let mut lap = Lap::new();
        let mut into = histogram();
        lap.record(&mut into);
        assert_eq!(into.len(), 0);
        lap.end();
        lap.record(&mut into);
        lap.record(&mut into);
        assert_eq!(into.len(), 1);
    }

    #[test]
    fn oversized_sends_are_skipped_but_writes_are_measured() {
        let args = Args { size: vec![MAX_SIZE], places: Some(1), ..args(1) };
        let table = table(&["shm"], &args);
        must_have(&table, &["shm send 16 MiB: not measured, a send carries at most 1 MiB", "shm write 16 MiB stream"]);
        assert!(!table.contains(" sends/s"), "{table}");
    }
}

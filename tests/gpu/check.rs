//! Checks of the CUDA device that need a GPU; `scripts/gpu-check` runs them all.
//!
//!     gpu_check [--device cuda:0] [--seconds 60] [--models qwen2,qwen3] [NAME...]
//!
//! `--models` are those of `tests/golden/models` that whole models are checked with; else all.
//! Each check prints what it found; the exit code is 0 only if all held.
#![allow(unsafe_code)]

#[path = "../common/cluster.rs"]
mod cluster;
#[path = "../common/crowd.rs"]
mod crowd;
#[allow(dead_code)] // each program uses its own part
#[path = "../common/golden.rs"]
mod golden;
#[allow(dead_code)] // as above
#[path = "../common/smollm2.rs"]
mod smollm2;

mod circle;
mod crossing;
mod decode;
mod dense;
mod exchange;
mod experts;
mod export;
mod fp8;
mod goldens;
mod help;
mod home;
mod idle;
mod invariant;
mod kernels;
mod large;
mod memory;
mod packed;
mod partials;
mod products;
mod soak;
mod together;

use std::time::Instant;

use distkv::node::device::DeviceName;

/// What a check is told.
pub struct Settings {
    /// The GPU.
    pub device: DeviceName,
    /// How long a check that goes on may go on.
    pub seconds: u64,
    /// The golden models that are looked at; all where it is empty.
    pub models: Vec<String>,
}

/// Before the reason why there was nothing to check.
pub const SKIPPED: &str = "skipped: ";

type Check = fn(&Settings) -> Result<String, String>;

const CHECKS: &[(&str, Check)] = &[
    ("attention", kernels::attention),
    ("rows", kernels::rows),
    ("experts", experts::experts),
    ("partials", partials::partials),
    ("held", partials::held),
    ("exchange", exchange::exchange),
    ("dense", dense::dense),
    ("fp8", fp8::fp8),
    ("packed", packed::packed),
    ("handed", decode::handed),
    ("short", decode::short),
    ("choices", kernels::choices),
    ("idle", idle::idle),
    ("goldens", goldens::all_local),
    ("borrowed", goldens::most_elsewhere),
    ("lent", goldens::most_at_gpus),
    ("tier", goldens::most_in_host_tier),
    ("large", large::large),
    ("circle", circle::circle),
    ("home", home::home),
    ("shared", help::shared),
    ("rdma", home::rdma),
    ("nccl", home::nccl),
    ("together", together::together),
    ("bereft", together::bereft),
    ("preempted", together::preempted),
    ("f16", goldens::half_precision),
    ("fp8_kv", goldens::fp8_kv),
    ("repeat", goldens::repeats),
    ("invariant", invariant::invariant),
    ("smollm2", goldens::smollm2_answers),
    ("dmabuf", export::memory_for_a_nic),
    ("memory", memory::is_taken),
    ("soak", soak::many_requests),
];

fn main() {
    // SAFETY: the process has begun just now.
    unsafe { distkv::device::cuda::driver::set_max_connections() };
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_max_level(tracing::Level::WARN).init();
    let mut settings = Settings { device: DeviceName::Cuda(0), seconds: 60, models: Vec::new() };
    let mut wanted = Vec::new();
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--device" => settings.device = arguments.next().and_then(|v| v.parse().ok()).expect("--device cuda:N"),
            "--seconds" => settings.seconds = arguments.next().and_then(|v| v.parse().ok()).expect("--seconds N"),
            "--models" => {
                let models = arguments.next().expect("--models NAME,NAME");
                settings.models = models.split(',').map(str::to_owned).collect();
            }
            name if CHECKS.iter().any(|(n, _)| *n == name) => wanted.push(name.to_owned()),
            other => {
                let names: Vec<&str> = CHECKS.iter().map(|(name, _)| *name).collect();
                println!("gpu_check [--device cuda:0] [--seconds 60] [--models qwen2,qwen3] [NAME...]");
                println!("checks: {}", names.join(", "));
                if !matches!(other, "-h" | "--help") {
                    eprintln!("gpu_check: no check or option is called {other:?}");
                    std::process::exit(2);
                }
                return;
            }
        }
    }
    let (mut passed, mut failed, mut skipped) = (0, 0, 0);
    for (name, check) in CHECKS.iter().filter(|(name, _)| wanted.is_empty() || wanted.iter().any(|w| w == name)) {
        let started = Instant::now();
        let outcome = std::panic::catch_unwind(|| check(&settings)).unwrap_or_else(|_| Err("it panicked".into()));
        let seconds = started.elapsed().as_secs_f64();
        match outcome {
            Ok(found) if found.starts_with(SKIPPED) => {
                skipped += 1;
                println!("{name}: {found}");
            }
            Ok(found) => {
                passed += 1;
                println!("{name}: holds ({seconds:.1} s): {found}");
            }
            Err(found) => {
                failed += 1;
                println!("{name}: FAILED ({seconds:.1} s): {found}");
            }
        }
    }
    println!("{passed} passed, {failed} failed, {skipped} skipped");
    std::process::exit(i32::from(failed > 0));
}

//! Checks of the CUDA device that need a GPU; `scripts/gpu-check` runs them all.
//!
//!     gpu_check [--device cuda:0] [--seconds 60] [--models qwen2,qwen3] [--part 1/4] [NAME...]
//!
//! `--models` limits the whole-model checks to these models (`tests/golden/models`, or `fused`) and shortens the
//! other checks. `--part` selects an equal part of the models, at full length, so that processes can share a check.
//! Each check prints what it measured, or the failures of all its models; the exit code is 0 only if none failed.
//! `GPU_CHECK_ROOT` names the folder that holds `tests/golden`, on a machine that lacks the tree in which the program was built.
#![allow(unsafe_code)]

#[path = "../common/cluster.rs"]
mod cluster;
#[path = "../common/crowd.rs"]
mod crowd;
#[allow(dead_code)] // the integration tests use the rest
#[path = "../common/golden.rs"]
mod golden;
#[allow(dead_code)] // the integration tests use the rest
#[path = "../common/smollm2.rs"]
mod smollm2;
#[path = "../common/tiers.rs"]
mod tiers;
#[path = "../common/vision.rs"]
mod vision;

mod ahead;
mod cases;
mod circle;
mod copies;
mod crossing;
mod decode;
mod dense;
mod dmabuf;
mod exchange;
mod experts;
mod faults;
mod features;
mod fp8;
mod gemm;
mod goldens;
mod halves;
mod home;
mod host_loads;
mod idle;
mod images;
mod invariant;
mod kernels;
mod large;
mod layers;
mod longest;
mod memory;
mod mixers;
mod models;
mod overlap;
mod partials;
mod quantized;
mod queues;
mod reference;
mod shared_prefill;
mod shares;
mod soak;
mod together;

use std::time::Instant;

use distkv_engine::node::device::DeviceName;

pub struct Settings {
    pub device: DeviceName,
    /// Duration of the soak test.
    pub seconds: u64,
    /// Names of the models to check; empty means all.
    pub models: Vec<String>,
    /// Only every nth of those is checked: the index of the first, and n.
    pub part: (usize, usize),
}

impl Settings {
    /// With `--models`, checks run a sample of their cases, which is quick enough for the software GPU.
    pub fn is_short(&self) -> bool {
        !self.models.is_empty()
    }

    pub fn part_of<T>(&self, models: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
        models.into_iter().skip(self.part.0).step_by(self.part.1)
    }
}

/// A check that cannot run on this machine returns this prefix and the reason.
pub const SKIPPED: &str = "skipped: ";

pub fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

type Check = fn(&Settings) -> Result<String, String>;

const CHECKS: &[(&str, Check)] = &[
    ("attention", kernels::attention),
    ("rows", kernels::rows),
    ("latent", mixers::latent),
    ("delta", mixers::delta),
    ("experts", experts::experts),
    ("fp8_experts", experts::fp8_experts),
    ("expert_memory", experts::memory),
    ("partials", partials::partials),
    ("held", partials::creditor_attention),
    ("exchange", exchange::exchange),
    ("dense", dense::dense),
    ("fp8", fp8::fp8),
    ("packed", quantized::quantized),
    ("quantized_gemm", quantized::quantized_with_features),
    ("quantized_experts", experts::quantized_experts),
    ("repack", quantized::repack),
    ("handed", decode::chain),
    ("short", decode::short_context),
    ("choices", kernels::sampling),
    ("idle", idle::idle),
    ("faults", faults::faults),
    ("self_test", features::whole_kernels),
    ("rank_kernels", features::rank_kernels),
    ("graphs", features::graphs),
    ("goldens", goldens::bf16),
    ("borrowed", goldens::cpu_creditors),
    ("lent", goldens::gpu_creditors),
    ("tier", goldens::host_tier),
    ("prefix_hits", goldens::prefix_hits),
    ("images", images::whole),
    ("image_check", images::qualification),
    ("pooled_images", images::pooled),
    ("copies", features::copies),
    ("copy_rates", copies::copy_rates),
    ("host_loads", host_loads::host_loads),
    ("two_engines", features::two_engines),
    ("queues", queues::queues),
    ("ahead", ahead::launches),
    ("ahead_stalls", ahead::stalls),
    ("ahead_tokens", ahead::tokens),
    ("ahead_check", features::launch_ahead),
    ("overlap", overlap::overlap),
    ("halves", halves::halves),
    ("busy", features::busy),
    ("longest", longest::longest),
    ("large", large::large),
    ("circle", circle::circle),
    ("home", home::home),
    ("shared", shared_prefill::shared),
    ("rdma", home::rdma),
    ("nccl", home::nccl),
    ("split_kv", features::split_kv),
    ("verification", features::verification),
    ("adapters", features::adapters),
    ("shared_prefixes", features::shared_prefixes),
    ("collectives", shares::collectives),
    ("shares", shares::shares),
    ("share_formats", shares::formats),
    ("share_failures", shares::failures),
    ("together", together::together),
    ("bereft", together::lost_creditor),
    ("preempted", together::preempted),
    ("f16", goldens::f16),
    ("fp8_kv", goldens::fp8_kv),
    ("repeat", goldens::repeat),
    ("invariant", invariant::invariant),
    ("smollm2", goldens::smollm2),
    ("dmabuf", dmabuf::export),
    ("memory", memory::pool_fills_the_gpu),
    ("soak", soak::many_requests),
];

fn main() {
    // SAFETY: no other thread exists yet.
    unsafe { distkv_cuda::driver::environment::repair() };
    // The checks ask for tiny pools on purpose, and each that is enlarged would cause a warning.
    let filter = std::env::var("DISTKV_LOG").unwrap_or_else(|_| "warn,distkv_engine::node::model_parts=error".into());
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_env_filter(filter).init();
    let mut settings = Settings { device: DeviceName::Cuda(0), seconds: 60, models: Vec::new(), part: (0, 1) };
    let mut wanted = Vec::new();
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--device" => settings.device = arguments.next().and_then(|v| v.parse().ok()).expect("--device cuda:N"),
            "--seconds" => settings.seconds = arguments.next().and_then(|v| v.parse().ok()).expect("--seconds N"),
            "--models" => {
                let models = arguments.next().expect("--models NAME,NAME");
                settings.models = models.split(',').map(str::to_owned).collect();
                let known = models::Model::all();
                let is_known = |name: &str| known.iter().any(|it| it.name == name) || vision::MODELS.contains(&name);
                if let Some(name) = settings.models.iter().find(|name| !is_known(name)) {
                    eprintln!("gpu_check: unknown model {name:?}");
                    std::process::exit(2);
                }
            }
            "--part" => {
                let parse = |(part, parts): (&str, &str)| Some((part.parse().ok()?, parts.parse().ok()?));
                let part = arguments.next().and_then(|value| value.split_once('/').and_then(parse));
                let (part, parts) = part.filter(|(part, parts)| (1..=*parts).contains(part)).expect("--part I/N");
                settings.part = (part - 1, parts);
            }
            shares::rank::OPTION => return shares::rank::main(),
            name if CHECKS.iter().any(|(n, _)| *n == name) => wanted.push(name.to_owned()),
            other => {
                let names: Vec<&str> = CHECKS.iter().map(|(name, _)| *name).collect();
                println!("gpu_check [--device cuda:0] [--seconds 60] [--models qwen2,qwen3] [--part 1/4] [NAME...]");
                println!("checks: {}", names.join(", "));
                if !matches!(other, "-h" | "--help") {
                    eprintln!("gpu_check: unknown check or option {other:?}");
                    std::process::exit(2);
                }
                return;
            }
        }
    }
    let mut passed = 0;
    let mut failed = 0;
    let mut skipped = 0;
    for (name, check) in CHECKS.iter().filter(|(name, _)| wanted.is_empty() || wanted.iter().any(|w| w == name)) {
        let started = Instant::now();
        let outcome = cases::with_progress(name, || check(&settings));
        let seconds = started.elapsed().as_secs_f64();
        match outcome {
            Ok(summary) if summary.starts_with(SKIPPED) => {
                skipped += 1;
                println!("{name}: {summary}");
            }
            Ok(summary) => {
                passed += 1;
                println!("{name}: ok ({seconds:.1} s): {summary}");
            }
            Err(summary) => {
                failed += 1;
                println!("{name}: FAILED ({seconds:.1} s): {}", summary.replace('\n', "\n    "));
            }
        }
    }
    println!("{passed} passed, {failed} failed, {skipped} skipped");
    std::process::exit(i32::from(failed > 0));
}

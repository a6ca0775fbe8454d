//! Tensor and pipeline parallelism over NCCL, with one process per rank, all on one GPU.
//!
//! Each rank reports a different host ID, because NCCL otherwise refuses two ranks on one GPU. They then communicate
//! over the loopback interface and their kernels are time-sliced, so this checks results, not timing.

pub mod rank;

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use distkv_compute::device::tensor::DType;
use distkv_fabric::nccl::library::Lib;
use distkv_kv::rblock::KvDtype;
use distkv_model::synth::{self, Scaling};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cases::{all, each_model, named};
use crate::kernels::{ordinal, relative_error};
use crate::models::Model;
use crate::reference::limit;
use crate::{SKIPPED, Settings, text};
use rank::{Job, Task};

/// Tensor-parallel and pipeline-parallel sizes, and [`Job::most_token_ranks`].
const LAYOUTS: [(usize, usize, usize); 4] = [(2, 1, 1), (1, 2, 1), (2, 2, 1), (2, 1, 2)];
/// Dense, with experts and the kernels of real models, hybrid, with latent attention, and with norms after the sums.
const MODELS: [&str; 5] = ["llama-biases", "fused", "qwen3-next", "deepseek-v3", "gemma4-moe"];
/// A rank that takes longer to answer is taken to hang.
const TIMEOUT: Duration = Duration::from_secs(300);

/// A rank's process, which is killed on drop.
struct Process {
    child: Child,
    answers: Receiver<String>,
}

impl Process {
    fn start(job: &Job) -> Result<Self, String> {
        let mut command = Command::new(std::env::current_exe().map_err(text)?);
        command.arg(rank::OPTION).stdin(Stdio::piped()).stdout(Stdio::piped());
        command.envs([("NCCL_NET", "Socket"), ("NCCL_SOCKET_IFNAME", "lo")]);
        let mut child = command.env("NCCL_HOSTID", format!("distkv-rank-{}", job.index)).spawn().map_err(text)?;
        let output = BufReader::new(child.stdout.take().expect("piped"));
        let (sender, answers) = channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                // NCCL logs to standard output too.
                match line.strip_prefix(rank::ANSWER) {
                    Some(answer) => drop(sender.send(answer.to_owned())),
                    None => eprintln!("{line}"),
                }
            }
        });
        let mut process = Self { child, answers };
        process.send(job).map(|()| process)
    }

    fn send(&mut self, value: &impl Serialize) -> Result<(), String> {
        let line = serde_json::to_string(value).map_err(text)?;
        writeln!(self.child.stdin.as_mut().expect("piped"), "{line}").map_err(text)
    }

    fn receive<T: DeserializeOwned>(&self) -> Result<T, String> {
        let line = self.answers.recv_timeout(TIMEOUT).map_err(|error| format!("a rank did not answer: {error}"))?;
        serde_json::from_str::<Result<T, String>>(&line).map_err(text)?
    }

    /// A rank keeps its communicators until its input is closed.
    fn finish(mut self) -> Result<(), String> {
        drop(self.child.stdin.take());
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            match self.child.try_wait().map_err(text)? {
                Some(status) if status.success() => return Ok(()),
                Some(status) => return Err(format!("a rank ended with {status}")),
                None => std::thread::sleep(Duration::from_millis(5)),
            }
        }
        Err(format!("a rank did not exit within {TIMEOUT:?}"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts a rank for each of `tasks`, and passes them the first one's NCCL id.
fn start(job: &Job, tasks: &[Task]) -> Result<Vec<Process>, String> {
    let start = |(index, &task)| Process::start(&Job { index, task, ..job.clone() });
    let mut ranks = tasks.iter().enumerate().map(start).collect::<Result<Vec<_>, _>>()?;
    let id: Vec<u8> = ranks[0].receive()?;
    ranks.iter_mut().try_for_each(|rank| rank.send(&id))?;
    Ok(ranks)
}

fn job(settings: &Settings, folder: &Path, kv: KvDtype) -> Result<Job, String> {
    let gpu = ordinal(settings)?;
    let is_f16 = kv == KvDtype::F16;
    Ok(Job { gpu, folder: folder.into(), is_f16, layout: (1, 1), most_token_ranks: 1, index: 0, task: Task::Logits })
}

/// The rows of logits of an instance.
fn logits(job: &Job) -> Result<Vec<Vec<f32>>, String> {
    let ranks = start(job, &vec![Task::Logits; job.layout.0 * job.layout.1])?;
    let mut rows = Vec::new();
    for rank in &ranks {
        let columns: Vec<Vec<f32>> = rank.receive()?;
        rows.resize(rows.len().max(columns.len()), Vec::new());
        rows.iter_mut().zip(columns).for_each(|(row, columns)| row.extend(columns));
    }
    ranks.into_iter().try_for_each(Process::finish).map(|()| rows)
}

/// Compares the model that `write` creates in each of `layouts` with one device, and returns the largest error.
fn compare<T>(
    settings: &Settings,
    kv: KvDtype,
    layouts: &[(usize, usize, usize)],
    write: impl FnOnce(&Path) -> distkv_error::model::Result<T>,
) -> Result<f64, String> {
    let folder = tempfile::tempdir().map_err(text)?;
    write(folder.path()).map_err(text)?;
    let job = job(settings, folder.path(), kv)?;
    let want = rank::logits_of_one_device(&job).map_err(text)?;
    let mut worst = 0f64;
    for layout @ &(tensor, pipeline, most_token_ranks) in layouts {
        let got = logits(&Job { layout: (tensor, pipeline), most_token_ranks, ..job.clone() })
            .map_err(|error| format!("as {layout:?}: {error}"))?;
        if got.len() != want.len() {
            return Err(format!("as {layout:?}: {} rows of logits instead of {}", got.len(), want.len()));
        }
        let errors: Vec<f64> = got.iter().zip(&want).map(|(got, want)| relative_error(got, want)).collect();
        if !errors.iter().all(|error| *error <= limit(kv)) {
            return Err(format!("as {layout:?}: the rows of logits differ by {errors:.3?} (limit {})", limit(kv)));
        }
        worst = errors.into_iter().fold(worst, f64::max);
    }
    Ok(worst)
}

/// The check of NCCL that an instance runs at its first start.
pub fn collectives(settings: &Settings) -> Result<String, String> {
    if let Err(reason) = Lib::get() {
        return Ok(format!("{SKIPPED}{reason}"));
    }
    let job = job(settings, Path::new(""), KvDtype::Bf16)?;
    for layout in [(3, 1), (1, 3), (2, 2)] {
        let ranks = start(&Job { layout, ..job.clone() }, &vec![Task::Check; layout.0 * layout.1])?;
        ranks.iter().try_for_each(Process::receive::<()>).map_err(|error| format!("as {layout:?}: {error}"))?;
        ranks.into_iter().try_for_each(Process::finish)?;
    }
    Ok(format!("NCCL {} gives the host's results", Lib::get().map_err(|error| error.0)?.version))
}

/// Instances give the logits of one device.
pub fn shares(settings: &Settings) -> Result<String, String> {
    if let Err(reason) = Lib::get() {
        return Ok(format!("{SKIPPED}{reason}"));
    }
    let models = if settings.is_short() { Model::selected(settings) } else { MODELS.map(Model::named).into() };
    let errors = each_model(&models, |Model { name, config, seed }| {
        let error = compare(settings, KvDtype::Bf16, &LAYOUTS, |to| synth::synth_to(to, config, *seed, DType::Bf16))?;
        Ok(format!("{name} {error:.4}"))
    })?;
    Ok(format!("{LAYOUTS:?} differ from one device by: {} (limit {})", errors.join(", "), limit(KvDtype::Bf16)))
}

/// Likewise with f16 activations, and with FP8 and INT4 weights.
pub fn formats(settings: &Settings) -> Result<String, String> {
    if let Err(reason) = Lib::get() {
        return Ok(format!("{SKIPPED}{reason}"));
    }
    let Model { config, seed, .. } = Model::first_or_fused(settings);
    let layouts = [(2, 2, 1)];
    let fp8 =
        |scaling| compare(settings, KvDtype::Bf16, &layouts, |to| synth::synth_fp8_to(to, &config, seed, scaling));
    let errors = [
        ("f16", compare(settings, KvDtype::F16, &layouts, |to| synth::synth_to(to, &config, seed, DType::F16))),
        ("FP8 by channel", fp8(Scaling::Channel)),
        ("FP8 by block", fp8(Scaling::Block)),
        ("INT4", compare(settings, KvDtype::Bf16, &layouts, |to| synth::synth_int4_to(to, &config, seed))),
    ];
    let errors = all(errors.map(|(format, error)| named(format, || Ok(format!("{format} {:.4}", error?)))))?;
    Ok(format!("{layouts:?} differs from one device by: {}", errors.join(", ")))
}

/// A rank gets away from a peer that hangs, or that would capture other CUDA graphs.
pub fn failures(settings: &Settings) -> Result<String, String> {
    if let Err(reason) = Lib::get() {
        return Ok(format!("{SKIPPED}{reason}"));
    }
    let folder = tempfile::tempdir().map_err(text)?;
    let Model { config, seed, .. } = Model::fused();
    synth::synth_to(folder.path(), &config, seed, DType::Bf16).map_err(text)?;
    let job = job(settings, folder.path(), KvDtype::Bf16)?;
    let mut slowest = Duration::ZERO;
    for layout in [(2, 1), (1, 2)] {
        let mut ranks = start(&Job { layout, ..job.clone() }, &[Task::Hang, Task::Abort])?;
        ranks[0].receive::<()>()?;
        slowest = slowest.max(ranks[1].receive().map_err(|error| format!("as {layout:?}: {error}"))?);
        ranks.drain(..).rev().try_for_each(Process::finish)?;
    }
    let ranks = start(&Job { layout: (2, 1), ..job }, &[Task::Logits, Task::Eager])?;
    for rank in &ranks {
        match rank.receive::<serde_json::Value>() {
            Err(error) if error.contains("use of CUDA graphs") => {}
            other => return Err(format!("ranks with and without CUDA graphs should fail, but gave {other:?}")),
        }
    }
    ranks.into_iter().try_for_each(Process::finish)?;
    Ok(format!("an abort ended the wait for a hung rank within {slowest:.1?}; a bad connection was refused"))
}

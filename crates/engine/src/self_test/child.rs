//! The child process that runs the checks for a node; see [`protocol`](crate::qualify::protocol).

use std::io::{self, Write};
use std::sync::mpsc;

use anyhow::{Context, Result};
use distkv_error::Problem;

use super::Rig;
use crate::qualify::protocol::{CheckJob, MARKER, Reply, Task};

/// Runs the tasks that arrive on standard input.
pub fn run() -> Result<()> {
    let (sender, lines) = mpsc::channel();
    // A check may hang, and must not hold the GPU after the node has gone.
    std::thread::Builder::new().name("input".into()).spawn(move || {
        let _ = io::stdin().lines().map_while(io::Result::ok).try_for_each(|line| sender.send(line));
        let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
    })?;
    let CheckJob { ordinal, subject } = serde_json::from_str(&lines.recv()?).context("invalid job")?;
    let rig = Rig::open(ordinal, subject);
    reply(&Reply::Opened(rig.as_ref().map(drop).map_err(|error| Problem(error.to_string()))))?;
    let rig = rig?;
    while let Ok(line) = lines.recv() {
        reply(&Reply::Done(match serde_json::from_str(&line).context("invalid task")? {
            Task::Check { feature, base } => rig.check(feature, base),
            Task::Nccl { index } => rig.check_nccl(index, |own| {
                reply(&Reply::NcclId(own))?;
                Ok(serde_json::from_str(&lines.recv()?)?)
            }),
            Task::Benchmark { features } => rig.benchmark(features),
        }))?;
    }
    Ok(())
}

fn reply(reply: &Reply) -> Result<()> {
    let line = format!("{MARKER}{}\n", serde_json::to_string(reply)?);
    Ok(io::stdout().lock().write_all(line.as_bytes())?)
}

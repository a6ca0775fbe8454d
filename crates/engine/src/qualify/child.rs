//! The node's end of the child process that runs the checks.

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use distkv_support::log::status_line;
use rustix::process::Signal;
use serde::Serialize;

use super::protocol::{CheckJob, MARKER, Reply, SUBCOMMAND, Task};
use super::{Error, Subject, Verdict};

/// The driver may have to compile all kernels from PTX.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1800);
/// A process that is stuck in the driver may never end.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Runs tasks in a child process, which it starts when needed.
pub struct Checker<'a> {
    ordinal: usize,
    subject: &'a Subject,
    time_limit: Duration,
    process: Option<Process>,
}

impl<'a> Checker<'a> {
    pub fn new(ordinal: usize, subject: &'a Subject, time_limit: Duration) -> Self {
        Self { ordinal, subject, time_limit, process: None }
    }

    /// Fails only if no child can open the GPU.
    pub fn run(&mut self, task: &Task) -> Result<Verdict, Error> {
        self.run_with(task, |_| None)
    }

    /// As [`run`](Self::run). `relay` answers a [`Reply::NcclId`], or abandons the task.
    pub fn run_with(
        &mut self,
        task: &Task,
        mut relay: impl FnMut(Vec<u8>) -> Option<Vec<u8>>,
    ) -> Result<Verdict, Error> {
        let mut process = self.process.take().map_or_else(|| self.start(), Ok)?;
        let started = Instant::now();
        process.send(task);
        let verdict = loop {
            match process.receive(self.time_limit) {
                Ok(Reply::NcclId(own)) => match relay(own) {
                    Some(id) => process.send(&id),
                    None => break Verdict::Inconclusive("another rank has failed".into()),
                },
                Ok(Reply::Done(verdict)) | Err(verdict) => break verdict,
                Ok(reply @ Reply::Opened(_)) => break Verdict::Inconclusive(format!("the check sent {reply:?}")),
            }
        };
        tracing::info!(check = task.name(), ?verdict, took = ?started.elapsed(), "a GPU check has ended");
        // A failure may have left the CUDA context unusable.
        self.process = verdict.problem().is_none().then_some(process);
        Ok(verdict)
    }

    fn start(&self) -> Result<Process, Error> {
        static ANNOUNCED: std::sync::Once = std::sync::Once::new();
        ANNOUNCED.call_once(|| status_line(format_args!("checking the features of cuda:{}", self.ordinal)));
        let cannot_start = |error| Error::Unusable(format!("cannot start the process that checks the GPU: {error}"));
        let mut process = Process::start().map_err(cannot_start)?;
        process.send(&CheckJob { ordinal: self.ordinal, subject: self.subject.clone() });
        match process.receive(OPEN_TIMEOUT) {
            Ok(Reply::Opened(opened)) => opened.map(|()| process).map_err(|error| Error::Unusable(error.0)),
            Ok(reply) => Err(Error::Unusable(format!("the check sent {reply:?}"))),
            Err(verdict) => Err(Error::Unusable(verdict.problem().unwrap_or_default().into())),
        }
    }
}

/// Killed when dropped.
struct Process {
    child: Child,
    /// Its standard output and error.
    lines: Receiver<String>,
    /// The last line that was not a reply.
    last_line: String,
}

impl Process {
    fn start() -> io::Result<Self> {
        let (output, writer) = io::pipe()?;
        let (sender, lines) = mpsc::channel();
        // This path stays valid if the program's file is replaced.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("distkv").args([SUBCOMMAND, "--log", "warn"]).env("RUST_BACKTRACE", "0");
        let child = command.stdin(Stdio::piped()).stdout(writer.try_clone()?).stderr(writer).spawn()?;
        let process = Self { child, lines, last_line: String::new() };
        let forward = move || {
            let mut lines = BufReader::new(output).split(b'\n').map_while(Result::ok);
            lines.try_for_each(|line| sender.send(String::from_utf8_lossy(&line).into_owned()))
        };
        std::thread::Builder::new().name("gpu-checks".into()).spawn(forward)?;
        Ok(process)
    }

    fn send(&mut self, message: &impl Serialize) {
        let line = serde_json::to_string(message).expect("a message is valid JSON") + "\n";
        // If the child has ended, `receive` says how.
        let _ = self.child.stdin.as_mut().expect("the input is a pipe").write_all(line.as_bytes());
    }

    /// The next reply, or the verdict for a child that gives none.
    fn receive(&mut self, time_limit: Duration) -> Result<Reply, Verdict> {
        let deadline = Instant::now() + time_limit;
        loop {
            let line = match self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(line) => line,
                Err(RecvTimeoutError::Disconnected) => return Err(self.ending()),
                Err(RecvTimeoutError::Timeout) => {
                    let seconds = time_limit.as_secs();
                    return Err(Verdict::TimedOut(format!(
                        "the check did not end in {seconds} s (--gpu-check-seconds)"
                    )));
                }
            };
            if let Some((_, reply)) = line.split_once(MARKER) {
                return serde_json::from_str(reply).map_err(|error| Verdict::Inconclusive(error.to_string()));
            }
            tracing::debug!("{line}");
            if !line.trim().is_empty() && !line.starts_with("note: ") {
                self.last_line = line;
            }
        }
    }

    fn ending(&mut self) -> Verdict {
        let Some(status) = self.wait() else { return Verdict::Failed("the check closed its output".into()) };
        let problem = format!("the check's process ended ({status}) {}", self.last_line).trim_end().to_owned();
        // These come from outside: a terminal, a scheduler or the out-of-memory killer.
        let was_killed = [Signal::HUP, Signal::INT, Signal::KILL, Signal::TERM].map(|signal| Some(signal.as_raw()));
        // Rust prints this before it aborts.
        let had_no_memory = self.last_line.starts_with("memory allocation of ");
        if had_no_memory || was_killed.contains(&status.signal()) {
            Verdict::Inconclusive(problem)
        } else {
            Verdict::Failed(problem)
        }
    }

    fn wait(&mut self) -> Option<ExitStatus> {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        loop {
            match self.child.try_wait() {
                Ok(None) if Instant::now() < deadline => std::thread::sleep(POLL_INTERVAL),
                status => return status.ok().flatten(),
            }
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // This fails only if the process is gone.
        let _ = self.child.kill();
        if self.wait().is_none() {
            tracing::warn!(
                pid = self.child.id(),
                "the process that checked the GPU does not end, and may still hold it"
            );
        }
    }
}

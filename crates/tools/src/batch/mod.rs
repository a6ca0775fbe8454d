//! Runs a file of requests in OpenAI's batch format.
//!
//! [`plan`] compares the `input` with the `output` of earlier runs, and sorts the remaining lines by `prefix`.
//! [`driver`] sends them to a backend, which is a [`remote`] server or the program's own node, and appends a `record`
//! for each, with its `provenance`. The output file is the only state, and what would grow with the input is kept on disk
//! (`sort`).

pub mod driver;
mod input;
mod json;
mod lines;
mod output;
pub mod plan;
mod prefix;
mod progress;
mod provenance;
mod record;
pub mod remote;
mod response;
pub mod served;
mod sort;

use std::process::ExitCode;

use anyhow::ensure;
use distkv_command::signals;
use distkv_support::log::status_line;
use tokio::signal::unix::SignalKind;

use self::plan::BatchPlan;

/// How a run ended, if not with an error.
pub enum Ending {
    /// Every remaining line was attempted.
    Finished,
    Signal(SignalKind),
}

impl BatchPlan {
    /// False if every line has a record, and no record says which weights to compare the model with.
    pub fn needs_model(&self) -> bool {
        self.progress.remaining() > 0 || !self.provenances.is_empty()
    }

    /// Syncs and unlocks the output, prints the summary, and returns the exit code.
    pub fn finish(mut self, ending: anyhow::Result<Ending>) -> anyhow::Result<ExitCode> {
        if !self.needs_model() {
            self.repair_output()?;
        }
        let Self { mut output, progress, .. } = self;
        let synced = output.sync();
        drop(output);
        let missing = progress.remaining();
        let have_all_failed = progress.have_all_failed();
        progress.summarize();
        let ending = ending?;
        synced?;
        match ending {
            Ending::Finished => {
                ensure!(missing == 0, "{missing} requests have no result; run the same command again to retry them");
                ensure!(!have_all_failed, "every request has failed; --retry-failed runs them again");
                Ok(ExitCode::SUCCESS)
            }
            Ending::Signal(signal) => Ok(interrupted(signal)),
        }
    }
}

/// Says how to resume, and returns the exit code for `signal`.
pub fn interrupted(signal: SignalKind) -> ExitCode {
    status_line(format_args!("interrupted; run the same command again to resume"));
    signals::exit_code(signal).into()
}

//! The arguments of closed-loop agent sessions, which `distkv sim` and `distkv bench serve` share.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use distkv_support::text_file;
use distkv_workload::Job;
use distkv_workload::sessions::{ClosedLoop, RecordedConversation};

/// The default duration of a measurement.
pub const SESSION_TIME: Duration = Duration::from_mins(20);
pub const MAX_USERS: u32 = 4096;
/// No model has a longer context.
const DEFAULT_MAX_TOKENS: u32 = 1 << 24;

#[derive(Clone, Debug, clap::Args)]
pub struct SessionArgs {
    /// Replay recorded conversations of agents in a closed loop, with their pauses and sub-agents. DIR is a clone of
    /// github.com/callanjfox/kv-cache-tester, or has *.json files in its format.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["trace", "rate", "requests", "prompt", "answer", "warm_up"])]
    pub sessions: Option<PathBuf>,
    /// Number of users of --sessions. A list runs one measurement each. `sim --capacity` starts its search there.
    #[arg(long, value_delimiter = ',', default_value = "16", requires = "sessions")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=MAX_USERS as i64))]
    pub users: Vec<u32>,
}

/// The files of `--sessions`, which are read when a user first needs them.
pub struct Recordings {
    files: Vec<PathBuf>,
    read: BTreeMap<usize, RecordedConversation>,
    max_tokens: u32,
}

impl SessionArgs {
    /// A conversation ends before its first turn with more than `max_tokens` tokens.
    pub fn recordings(&self, max_tokens: Option<u32>) -> anyhow::Result<Option<Recordings>> {
        let Some(dir) = &self.sessions else { return Ok(None) };
        let traces = Some(dir.join("traces")).filter(|it| it.is_dir()).unwrap_or(dir.clone());
        let listed = traces.read_dir().and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        let mut files: Vec<PathBuf> = listed.with_context(|| format!("--sessions {}", dir.display()))?;
        files.retain(|file| file.extension().is_some_and(|it| it == "json") && !is_hidden(file));
        files.sort();
        ensure!(!files.is_empty(), "--sessions {}: there is no *.json file", dir.display());
        Ok(Some(Recordings { files, read: BTreeMap::new(), max_tokens: max_tokens.unwrap_or(DEFAULT_MAX_TOKENS) }))
    }
}

/// Such as the `._*` files in archives from macOS.
fn is_hidden(file: &Path) -> bool {
    file.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

impl Recordings {
    pub fn jobs(&mut self, load: ClosedLoop) -> anyhow::Result<Vec<Job>> {
        let conversation = |index| {
            if !self.read.contains_key(&index) {
                let file: &PathBuf = &self.files[index];
                let parse = || anyhow::Ok(RecordedConversation::parse(&text_file::read(file)?, self.max_tokens)?);
                let conversation = parse().with_context(|| file.display().to_string())?;
                self.read.insert(index, conversation);
            }
            anyhow::Ok(self.read[&index].clone())
        };
        load.jobs(self.files.len(), conversation).context("--sessions")
    }
}

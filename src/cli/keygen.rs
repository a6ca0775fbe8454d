//! `distkv keygen`: creates key files.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use distkv_command::cluster_key;

/// Arguments of `distkv keygen`.
#[derive(clap::Args)]
#[command(after_help = "Example:
  distkv keygen cluster.key api.key

Each file gets its own random key, and only its owner can read it. An existing file is never replaced.")]
pub struct Args {
    /// The files to create, for --cluster-key-file or as API keys.
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
}

pub fn run(args: &Args) -> Result<()> {
    for path in &args.files {
        ensure!(path.symlink_metadata().is_err(), "{} exists; remove it to replace the key", path.display());
    }
    for path in &args.files {
        cluster_key::create(path).with_context(|| format!("cannot create {}", path.display()))?;
    }
    Ok(())
}

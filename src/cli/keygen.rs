//! `distkv keygen`: creates key files.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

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
        // This generator is cryptographically secure, and seeded by the operating system.
        let key = blake3::Hash::from_bytes(rand::random()).to_hex();
        let file = File::options().write(true).create_new(true).mode(0o600).open(path);
        let written = file.and_then(|mut file| writeln!(file, "{key}").and_then(|()| file.sync_all()));
        written.with_context(|| format!("cannot create {}", path.display()))?;
    }
    Ok(())
}

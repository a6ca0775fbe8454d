//! Finds the commit for `distkv --version`. Outside a Git checkout, `DISTKV_COMMIT` may name it.

use std::path::Path;
use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    // A source tree that was unpacked inside another repository is not that repository's commit.
    Path::new(".git").exists().then_some(())?;
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().into())
}

fn main() {
    println!("cargo::rerun-if-env-changed=DISTKV_COMMIT");
    // The reflog changes with every commit and checkout.
    if let Some(reflog) = git(&["rev-parse", "--git-path", "logs/HEAD"]).filter(|path| Path::new(path).exists()) {
        println!("cargo::rerun-if-changed={reflog}");
    }
    let given = std::env::var("DISTKV_COMMIT").ok().filter(|commit| !commit.is_empty());
    let commit = given.or_else(|| git(&["rev-parse", "--short=7", "HEAD"])).unwrap_or_else(|| "unknown commit".into());
    println!("cargo::rustc-env=DISTKV_VERSION={} ({commit})", env!("CARGO_PKG_VERSION"));
}

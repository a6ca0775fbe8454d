//! The output directory of `model synth`. A list in it says which files the command has written, because nothing else
//! tells random weights from trained ones.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, ensure};

const LIST: &str = ".distkv-synth.json";

/// Each file's size, and the seconds and nanoseconds of its last modification.
type Stamps = BTreeMap<String, (u64, i64, i64)>;

/// Calls `write`, which creates a configuration, weights and the files named `others` in `dir`. It first removes the
/// model of an earlier call. It fails, and changes nothing, if one of those files has another origin or was modified.
pub fn replace<T>(dir: &Path, others: &[&str], write: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let list = dir.join(LIST);
    let context = || format!("--out {}", dir.display());
    fs::create_dir_all(dir).with_context(context)?;
    let is_written = |name: &String| is_of_model(name) || others.contains(&name.as_str());
    let own: Stamps = fs::read(&list).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
    let (earlier, foreign): (Stamps, Stamps) =
        stamps(dir).with_context(context)?.into_iter().partition(|(name, stamp)| own.get(name) == Some(stamp));
    let endangered = Vec::from_iter(foreign.into_keys().filter(is_written));
    ensure!(
        endangered.is_empty(),
        "{} has files that `distkv model synth` has not written ({}); remove them or choose another directory",
        context(),
        endangered.join(", ")
    );
    earlier.keys().try_for_each(|name| fs::remove_file(dir.join(name))).with_context(context)?;
    let result = write();
    // The files of a failed attempt are listed too, so that the next one may replace them.
    let written = stamps(dir).and_then(|mut all| {
        all.retain(|name, _| is_written(name));
        fs::write(&list, serde_json::to_vec(&all)?)
    });
    result.and_then(|value| written.with_context(context).map(|()| value))
}

/// Other weights count too, because the new configuration would not fit them.
fn is_of_model(name: &str) -> bool {
    name == "config.json" || name.starts_with("model") && name.contains(".safetensors")
}

fn stamps(dir: &Path) -> std::io::Result<Stamps> {
    let stamp = |entry: std::io::Result<fs::DirEntry>| {
        let (name, file) = entry.and_then(|entry| Ok((entry.file_name(), entry.metadata()?)))?;
        Ok((name.to_string_lossy().into_owned(), (file.len(), file.mtime(), file.mtime_nsec())))
    };
    fs::read_dir(dir)?.map(stamp).collect()
}

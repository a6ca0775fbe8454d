//! Finds NVIDIA's libraries in the Python environment whose `bin` has this program, where pip installs them.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The files with this `name`, such as `libnccl.so.2`.
pub fn libraries(name: &str) -> Vec<PathBuf> {
    std::env::current_exe().map(|program| beside(&program, name)).unwrap_or_default()
}

fn beside(program: &Path, name: &str) -> Vec<PathBuf> {
    let Some(prefix) = program.parent().filter(|it| it.ends_with("bin")).and_then(Path::parent) else {
        return Vec::new();
    };
    let entries = |dir: PathBuf| dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    // Debian's own Python has the second name.
    let sites = entries(prefix.join("lib")).flat_map(|it| ["site-packages", "dist-packages"].map(|site| it.join(site)));
    let files = sites.flat_map(|site| entries(site.join("nvidia"))).map(|package| package.join("lib").join(name));
    // The program may be in a shared directory, in which other accounts can create files.
    let owner = |path: &Path| path.symlink_metadata().ok().map(|meta| meta.uid());
    let is_own = |path: &Path| owner(path).is_some() && owner(path) == owner(program);
    let mut found = Vec::from_iter(files.filter(|file| file.ancestors().take_while(|it| *it != prefix).all(is_own)));
    found.sort();
    found
}

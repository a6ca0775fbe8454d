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
    // The program may be in a shared directory, in which another account can create `lib`.
    let owner = |path: &Path| path.symlink_metadata().ok().map(|meta| meta.uid());
    let entries = |dir: PathBuf| dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    let lib = Some(prefix.join("lib")).filter(|lib| owner(lib) == owner(program));
    let packages = lib.into_iter().flat_map(entries).flat_map(|python| entries(python.join("site-packages/nvidia")));
    let mut found = Vec::from_iter(packages.map(|package| package.join("lib").join(name)).filter(|it| it.is_file()));
    found.sort();
    found
}

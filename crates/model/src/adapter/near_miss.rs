//! Recognizes paths that are nearly an adapter, and says what to give instead.

use std::io::Read;
use std::path::Path;

use super::{PEFT_FILES, peft_weights};

const MLX: &str = "unsupported: this is an adapter in MLX's format; fuse it into the model with mlx_lm.fuse";
const LFS_POINTER: &[u8] = b"version https://git-lfs";
/// The most subdirectories that a message names.
const LISTED: usize = 3;

/// `None` if nothing is known to be wrong with `path`.
pub(super) fn explain(path: &Path) -> Option<String> {
    let weights = if path.is_dir() { peft_weights(path) } else { path.into() };
    if starts_with(&weights, LFS_POINTER) {
        return Some("the weights are a Git LFS pointer; fetch them with `git lfs pull`".into());
    }
    match path.is_dir() {
        true => explain_directory(path),
        false => explain_file(path).filter(|_| !starts_with(path, b"GGUF")),
    }
}

fn starts_with(path: &Path, magic: &[u8]) -> bool {
    let mut start = vec![0; magic.len()];
    path.is_file() && std::fs::File::open(path).and_then(|mut it| it.read_exact(&mut start)).is_ok() && start == magic
}

fn explain_file(path: &Path) -> Option<String> {
    Some(match path.extension()?.to_str()? {
        "safetensors" | "json" | "bin" => format!("give the directory that has {}, not a file in it", PEFT_FILES[0]),
        "pt" | "pth" => "this is a PyTorch checkpoint; give a directory that PEFT's save_pretrained has written".into(),
        "zip" | "tar" | "gz" | "tgz" => "unpack the archive, and give the adapter's directory".into(),
        _ => return None,
    })
}

fn explain_directory(dir: &Path) -> Option<String> {
    let has = |name: &str| dir.join(name).exists();
    if has(PEFT_FILES[0]) && peft_weights(dir).exists() {
        return None;
    }
    let entries = std::fs::read_dir(dir).ok()?.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    let mut adapters: Vec<_> =
        entries.filter(|name| name.ends_with(".gguf") || dir.join(name).join(PEFT_FILES[0]).exists()).collect();
    adapters.sort_unstable();
    Some(if has("adapters.safetensors") {
        MLX.into()
    } else if !adapters.is_empty() && !has(PEFT_FILES[0]) {
        adapters.truncate(LISTED);
        format!("the directory is not an adapter; give the path of one in it, such as {}", adapters.join(" or "))
    } else if has("config.json") && !has(PEFT_FILES[0]) {
        "this is a whole model, not an adapter; serve it as the model, or load it with /update_weights".into()
    } else {
        return None;
    })
}

//! GGUF models on the Hub: selects one by its tag, and checks its header before the weights are downloaded.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Result, bail};

use super::HubModel;
use super::cache::create;
use super::client::{Client, RemoteFile, Transient, with_retries};
use distkv_model::hf::Overrides;
use distkv_model::load::{self, ModelFiles};
use distkv_model::{gguf, mapping::Mapping};

/// The header's length is unknown until it parses, so longer and longer prefixes are tried.
const HEADER_LENGTHS: [u64; 4] = [1 << 20, 8 << 20, 32 << 20, 128 << 20];
/// Tensors of RoPE factors are part of the configuration.
const ROPE_PREFIX: &str = "rope_";
const MAX_ROPE_BYTES: usize = 1 << 20;
/// Words in the names of draft models and prediction heads.
const DRAFT_WORDS: [&str; 5] = ["mtp", "eagle3", "dflash", "dspark", "draft"];

/// False for other files, including the vision projectors and importance matrices that are stored as GGUF.
pub(super) fn is_model(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path).to_lowercase();
    name.ends_with(".gguf")
        && !name.contains("mmproj")
        && !name.contains("projector")
        && !name.starts_with("imatrix")
        && !name.ends_with("imatrix.gguf")
}

/// True for a file that accompanies a model for speculative decoding. A word of the repository's name does not count,
/// unless the file starts with it: `Qwen-MTP-GGUF` holds whole models such as `Qwen-MTP-Q4_0.gguf`.
fn is_draft(path: &str, repository: &str) -> bool {
    let path = path.to_lowercase();
    let repository = repository.to_lowercase();
    let has_word = |text: &str, word: &str| text.split(['-', '_', '.', '/']).any(|part| part == word);
    let starts_with = |word: &str| path.split('/').any(|name| name.split(['-', '_', '.']).next() == Some(word));
    DRAFT_WORDS.iter().any(|word| starts_with(word) || (has_word(&path, word) && !has_word(&repository, word)))
}

/// Returns the parts of the only model among `files` that matches the tag.
pub(super) fn choose(files: &[&str], model: &HubModel) -> Result<Vec<String>> {
    let parts = |file: &str| load::gguf_parts(Path::new(file)).into_iter().map(|part| part.display().to_string());
    // A split model is known by its first part.
    let all: BTreeSet<String> =
        files.iter().filter(|file| is_model(file)).filter_map(|file| parts(file).next()).collect();
    let tag = model.tag.as_deref();
    let matching: Vec<&str> = match tag.and_then(|tag| all.get(tag)) {
        Some(exact) => vec![exact.as_str()],
        None => {
            let models = all.iter().map(String::as_str).filter(|file| !is_draft(file, &model.repository));
            models.filter(|file| tag.is_none_or(|tag| has_tag(file, tag))).collect()
        }
    };
    match matching[..] {
        [file] => Ok(parts(file).collect()),
        [] if all.is_empty() => bail!("the repository has no .gguf file; omit :{}", tag.unwrap_or_default()),
        [] if tag.is_none() => bail!(
            "select a model with {}:FILE; the repository has {}",
            model.repository,
            Vec::from_iter(all).join(", ")
        ),
        [] => bail!(
            "no .gguf file matches {}; the repository has {}",
            tag.unwrap_or_default(),
            Vec::from_iter(all).join(", ")
        ),
        _ => bail!(
            "select a model with {0}:TYPE, such as Q4_K_M, or {0}:FILE; the candidates are {1}",
            model.repository,
            matching.join(", ")
        ),
    }
}

/// True if `tag` is a whole word of `path`: `F16` is not in `BF16`, and `Q4_K` is not in `Q4_K_M`.
fn has_tag(path: &str, tag: &str) -> bool {
    let path = format!("/{}/", path.to_lowercase());
    let tag = tag.to_lowercase();
    path.match_indices(&tag).any(|(at, _)| {
        path[..at].ends_with(['-', '.', '_', '/']) && path[at + tag.len()..].starts_with(['-', '.', '/'])
    })
}

/// Opens the model without its weights, from sparse copies of its files that hold only the headers.
pub(super) fn preview(client: &Client, parts: &[&RemoteFile], wants_head: bool) -> Result<ModelFiles> {
    let folder = tempfile::tempdir()?;
    for part in parts {
        copy_header(client, part, &folder.path().join(&part.path))?;
    }
    let mut overrides = Overrides::default();
    overrides.wants_head = wants_head;
    Ok(load::open_without_weights(&folder.path().join(&parts[0].path), &overrides)?)
}

pub(super) fn copy_header(client: &Client, part: &RemoteFile, path: &Path) -> Result<()> {
    let output = create(path, |path| File::create(path).and_then(|file| file.set_len(part.size).map(|()| file)))?;
    let copy = |range: Range<u64>| -> Result<()> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        let read = || -> Result<()> {
            let read = client.read(part, range.clone())?.read_exact(&mut bytes);
            Ok(read.map_err(|error| Transient(error.to_string()))?)
        };
        if !range.is_empty() {
            with_retries(|| 0, read)?;
        }
        Ok(output.write_all_at(&bytes, range.start)?)
    };
    let mut copied = 0;
    for length in HEADER_LENGTHS.map(|length| length.min(part.size)) {
        copy(copied..length)?;
        copied = length;
        let mapping = Mapping::open(path)?;
        let Ok(header) = gguf::parse(&part.path, mapping.bytes()) else { continue };
        // The zeros after a cut header may parse too.
        if copied == part.size || header.tensors.iter().any(|tensor| tensor.start as u64 <= copied) {
            let factors = header.tensors.iter().filter(|tensor| tensor.name.starts_with(ROPE_PREFIX)).take(4);
            let range = |tensor: &gguf::Tensor<'_>| {
                tensor.start as u64..(tensor.start + tensor.len.unwrap_or(0).min(MAX_ROPE_BYTES)) as u64
            };
            let ranges: Vec<_> = factors.map(range).collect();
            return ranges.into_iter().try_for_each(copy);
        }
    }
    // Opening the copy reports why its header is invalid.
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_selects_one_model() {
        let files = [
            "m-BF16.gguf",
            "m.f16.gguf",
            "mmproj-F16.gguf",
            "m-Q4_K_M.gguf",
            "m-Q2_K.gguf",
            "m-UD-Q2_K.gguf",
            "Q8_0/m-Q8_0-00002-of-00002.gguf",
            "README.md",
            "mtp-m-Q4_K_M.gguf",
            "dflash-m-Q5_0.gguf",
            "mtp/m-Q4_K_M.gguf",
            "m-MTP-Q6_K.gguf",
            "m-projector-F16.gguf",
        ];
        let choose = |name: &str| {
            let model = HubModel::parse(Path::new(name), None).unwrap().unwrap();
            choose(&files, &model).map_or_else(|error| error.to_string(), |parts| parts.join(" "))
        };
        assert_eq!(choose("a/b:F16"), "m.f16.gguf");
        assert_eq!(choose("a/b:q4_k_m"), "m-Q4_K_M.gguf");
        assert_eq!(choose("a/b:m-Q2_K.gguf"), "m-Q2_K.gguf");
        assert_eq!(choose("a/b:Q8_0"), "Q8_0/m-Q8_0-00001-of-00002.gguf Q8_0/m-Q8_0-00002-of-00002.gguf");
        assert!(choose("a/b:Q4_K").starts_with("no .gguf file matches Q4_K; the repository has Q8_0/"));
        assert!(choose("a/b:Q2_K").ends_with("the candidates are m-Q2_K.gguf, m-UD-Q2_K.gguf"));
        assert!(choose("a/b:Q5_0").starts_with("no .gguf file matches"));
        assert!(choose("a/b:Q6_K").starts_with("no .gguf file matches"));
        assert_eq!(choose("a/m-MTP-GGUF:Q6_K"), "m-MTP-Q6_K.gguf");
        assert_eq!(choose("a/m-MTP-GGUF:Q4_K_M"), "m-Q4_K_M.gguf");
        assert_eq!(choose("a/b:mtp-m-Q4_K_M.gguf"), "mtp-m-Q4_K_M.gguf");
        assert!(choose("a/b").starts_with("select a model with a/b:TYPE"));
    }
}

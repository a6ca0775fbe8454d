//! Names on the Hub: `org/name`, `org/name:TAG`, revisions and file paths.

use std::fmt;
use std::path::Path;

use anyhow::{Result, ensure};

use distkv_model::hf::Overrides;

const DEFAULT_REVISION: &str = "main";

/// A model on the Hub.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HubModel {
    /// `org/name`.
    pub(super) repository: String,
    /// Selects a GGUF model by its quantization type or file name.
    pub(super) tag: Option<String>,
    /// A branch, tag or commit hash.
    pub(super) revision: String,
    /// They apply before the download checks that the model is supported.
    pub overrides: Overrides,
}

impl HubModel {
    /// Returns `None` if `given` is an existing path, or does not have the form `org/name[:TAG]`.
    pub fn parse(given: &Path, revision: Option<&str>) -> Result<Option<Self>> {
        let Some((repository, tag)) = split(given).filter(|_| matches!(given.try_exists(), Ok(false))) else {
            ensure!(revision.is_none(), "--revision applies only to a model given as org/name, not to a path");
            return Ok(None);
        };
        let revision = revision.unwrap_or(DEFAULT_REVISION);
        ensure!(is_safe_path(revision), "--revision {revision:?} is not a branch, tag or commit hash");
        let tag = tag.map(Into::into);
        let overrides = Overrides::default();
        Ok(Some(Self { repository: repository.into(), tag, revision: revision.into(), overrides }))
    }

    pub(super) fn download_command(&self) -> String {
        match self.revision.as_str() {
            DEFAULT_REVISION => format!("distkv model download {self}"),
            revision => format!("distkv model download {self} --revision {revision}"),
        }
    }
}

impl fmt::Display for HubModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.repository)?;
        self.tag.iter().try_for_each(|tag| write!(f, ":{tag}"))
    }
}

fn split(given: &Path) -> Option<(&str, Option<&str>)> {
    let text = given.to_str()?;
    let (repository, tag) = text.split_once(':').map_or((text, None), |(repository, tag)| (repository, Some(tag)));
    let is_word = |word: &str| {
        word.starts_with(|c: char| c.is_ascii_alphanumeric())
            && word.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    let (org, name) = repository.split_once('/')?;
    let is_file = tag.is_none() && Path::new(name).extension().is_some_and(|e| e.eq_ignore_ascii_case("gguf"));
    (is_word(org) && is_word(name) && !is_file && tag.is_none_or(is_safe_path)).then_some((repository, tag))
}

/// True for a relative path that stays inside its directory and is safe to print.
pub(super) fn is_safe_path(path: &str) -> bool {
    !path.contains(|c: char| c.is_control() || c == '\\')
        && path.split('/').all(|part| !["", ".", ".."].contains(&part))
}

/// True for the ID of a commit or a blob, in a repository that uses SHA-1 or SHA-256.
pub(super) fn is_git_id(text: &str) -> bool {
    is_hash(text, 40) || is_sha256(text)
}

pub(super) fn is_sha256(text: &str) -> bool {
    is_hash(text, 64)
}

/// True for a hash of `digits` lowercase hexadecimal digits.
fn is_hash(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hub_names_are_distinguished_from_paths() {
        let parse = |given: &str, revision| HubModel::parse(Path::new(given), revision);
        for name in ["HuggingFaceTB/SmolLM2-135M", "a/b:Q4_K_M", "a/b:Q8_0/b.gguf"] {
            assert_eq!(parse(name, None).unwrap().unwrap().to_string(), name);
        }
        for path in ["src/name.rs", "/a/b", "./a", "../a", "a/b/c", "a", "models/a.gguf", "a/", "a/b:", "a/b:../c"] {
            assert_eq!(parse(path, None).unwrap(), None, "{path}");
        }
        let command = parse("a/b", Some("refs/pr/1")).unwrap().unwrap().download_command();
        assert_eq!(command, "distkv model download a/b --revision refs/pr/1");
        assert!(parse("a/b", Some("../x")).is_err() && parse("src/name.rs", Some("main")).is_err());
    }
}

//! Models by name: finds `org/name` in the Hugging Face cache, and downloads what is missing from the Hub.
//!
//! The Hub is contacted only if the cache lacks a file, so a cached revision is never updated.
//!
//! The `hf-hub` crate is not used. Version 1 restarts an interrupted download and links aws-lc; version 0.5 has no
//! timeouts and uses the server's strings as paths. Both give up on a lock that another rank holds for a long download.

mod cache;
mod client;
mod download;
mod gguf;
mod name;
mod settings;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};

use crate::model::load::{self, ModelFiles};
use crate::model::safetensors::weight_files;
use cache::Repository;
use client::{Client, Listing, RemoteFile, Unreachable};
pub use name::HubModel;
use settings::Settings;

const CONFIG: &str = "config.json";
const SAFETENSORS: [&str; 2] = ["model.safetensors", "model.safetensors.index.json"];
/// Sanity limit on a file that is not weights, since it is read into memory.
const MAX_METADATA_BYTES: u64 = 256 << 20;

/// Returns the path of the complete model in the cache.
pub fn download(model: &HubModel) -> Result<PathBuf> {
    let settings = Settings::read(|name| std::env::var_os(name))?;
    let repository = Repository::new(&settings.cache, &model.repository);
    let cached = Cached::find(&repository, model).filter(|cached| cached.has_weights);
    if let Some(cached) = cached.as_ref().filter(|cached| cached.has_tokenizer) {
        return Ok(cached.path.clone());
    }
    match (Remote::connect(&settings, &repository, model), cached) {
        (Ok(remote), _) => {
            remote.configuration()?;
            remote.weights()
        }
        (Err(error), Some(cached)) => {
            tracing::warn!("the cached model has no tokenizer, and downloading it failed: {error:#}");
            Ok(cached.path)
        }
        (Err(error), None) => Err(error),
    }
}

/// Opens the model for inspection. Weights are included only if they are cached.
pub fn preview(model: &HubModel) -> Result<ModelFiles> {
    let settings = Settings::read(|name| std::env::var_os(name))?;
    let repository = Repository::new(&settings.cache, &model.repository);
    match Cached::find(&repository, model) {
        Some(cached) if cached.has_weights => Ok(load::open(&cached.path)?),
        Some(cached) if cached.has_tokenizer && cached.path.is_dir() => Ok(load::open_without_weights(&cached.path)?),
        _ => Remote::connect(&settings, &repository, model)?.configuration(),
    }
}

/// Chooses among a revision's files: the parts of a GGUF model, or `None` for the Hugging Face format.
fn choose(files: &[&str], model: &HubModel) -> Result<Option<Vec<String>>> {
    let has_safetensors = files.contains(&CONFIG) && SAFETENSORS.iter().any(|name| files.contains(name));
    if model.tag.is_none() && (has_safetensors || !files.iter().any(|file| gguf::is_model(file))) {
        return Ok(None);
    }
    gguf::choose(files, model).map(Some)
}

/// What the cache has of a model.
struct Cached {
    /// The snapshot directory, or the first GGUF file.
    path: PathBuf,
    has_weights: bool,
    /// False if another client has downloaded only the weights.
    has_tokenizer: bool,
}

impl Cached {
    fn find(repository: &Repository, model: &HubModel) -> Option<Self> {
        let commit = repository.commit(&model.revision)?;
        let (snapshot, files) = (repository.snapshot(&commit), repository.files(&commit));
        let files: Vec<&str> = files.iter().map(String::as_str).collect();
        if let Some(parts) = choose(&files, model).ok()? {
            let has_weights = parts.iter().all(|part| files.contains(&part.as_str()));
            return Some(Self { path: snapshot.join(&parts[0]), has_weights, has_tokenizer: true });
        }
        files.contains(&CONFIG).then(|| Self {
            has_weights: weight_files(&snapshot).is_ok_and(|shards| shards.iter().all(|shard| shard.exists())),
            has_tokenizer: load::TOKENIZER_FILES.iter().any(|name| files.contains(name))
                || repository.is_known_absent(&commit, load::TOKENIZER_FILES[0]),
            path: snapshot,
        })
    }
}

/// A revision of a model on the Hub.
struct Remote<'a> {
    client: Client,
    repository: &'a Repository,
    model: &'a HubModel,
    listing: Listing,
    /// `None` for the Hugging Face format.
    gguf_parts: Option<Vec<String>>,
}

impl<'a> Remote<'a> {
    fn connect(settings: &Settings, repository: &'a Repository, model: &'a HubModel) -> Result<Self> {
        let not_cached = format!("no such path, and the model is not in the cache {}", settings.cache.display());
        let without_network = |reason: &dyn std::fmt::Display| {
            anyhow!(
                "{not_cached}; {reason}. On a machine with network access that shares this cache, such as the login \
                 node, run: {}",
                model.download_command()
            )
        };
        if settings.offline {
            return Err(without_network(&"HF_HUB_OFFLINE is set"));
        }
        let client = Client::new(settings, &model.repository)?;
        let listing = client.list(&model.revision).map_err(|error| match error.downcast_ref::<Unreachable>() {
            Some(reason) => without_network(reason),
            None => error.context(not_cached.clone()),
        })?;
        let paths: Vec<&str> = listing.files.iter().map(|file| file.path.as_str()).collect();
        let gguf_parts = choose(&paths, model)?;
        Ok(Self { client, repository, model, listing, gguf_parts })
    }

    fn file(&self, path: &str) -> Result<&RemoteFile> {
        let found = self.listing.files.iter().find(|file| file.path == path);
        found.with_context(|| format!("the repository has no file {path:?}"))
    }

    fn fetch(&self, files: &[&RemoteFile]) -> Result<()> {
        download::fetch(&self.client, self.repository, &self.listing.commit, files)
    }

    /// Downloads everything except the weights, and checks that the model is supported.
    fn configuration(&self) -> Result<ModelFiles> {
        if let Some(parts) = &self.gguf_parts {
            let parts = parts.iter().map(|part| self.file(part)).collect::<Result<Vec<_>>>()?;
            return gguf::preview(&self.client, &parts);
        }
        self.file(CONFIG)?;
        if SAFETENSORS.iter().all(|name| self.file(name).is_err()) {
            bail!("the repository has neither {} nor a .gguf file", SAFETENSORS.join(" nor "));
        }
        // The tokenizer comes last, because its presence marks the metadata as complete.
        let metadata: Vec<_> = load::METADATA_FILES.iter().filter_map(|name| self.file(name).ok()).collect();
        let tokenizer = load::TOKENIZER_FILES.iter().find_map(|name| self.file(name).ok());
        if let Some(file) = metadata.iter().chain(&tokenizer).find(|file| file.size > MAX_METADATA_BYTES) {
            bail!("{} has {} bytes; the limit is {MAX_METADATA_BYTES}", file.path, file.size);
        }
        self.fetch(&metadata)?;
        match tokenizer {
            Some(tokenizer) => self.fetch(&[tokenizer])?,
            None => self.repository.mark_absent(&self.listing.commit, load::TOKENIZER_FILES[0])?,
        }
        let files = load::open_without_weights(&self.repository.snapshot(&self.listing.commit))?;
        self.repository.set_revision(&self.model.revision, &self.listing)?;
        Ok(files)
    }

    /// Downloads the weights after [`configuration`](Self::configuration), and returns the model's path.
    fn weights(&self) -> Result<PathBuf> {
        let snapshot = self.repository.snapshot(&self.listing.commit);
        let file_name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let (names, path) = match &self.gguf_parts {
            Some(parts) => (parts.clone(), snapshot.join(&parts[0])),
            None if self.file(SAFETENSORS[0]).is_ok() => (vec![SAFETENSORS[0].to_owned()], snapshot),
            None => (weight_files(&snapshot)?.iter().map(|shard| file_name(shard)).collect(), snapshot),
        };
        let files = names.iter().map(|name| self.file(name)).collect::<Result<Vec<_>>>()?;
        download::announce(self.model, self.repository, &files)?;
        self.fetch(&files)?;
        self.repository.set_revision(&self.model.revision, &self.listing)?;
        Ok(path)
    }
}

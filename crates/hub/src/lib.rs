//! Models by name: finds `org/name` in the Hugging Face cache, and downloads what is missing from the Hub.
//!
//! The cache is compared with the stored listing of its commit. The Hub is contacted only if the listing or a file is
//! missing or damaged, so a cached revision is never updated.
//!
//! The `hf-hub` crate is not used. Version 1 restarts an interrupted download and links aws-lc; version 0.5 has no
//! timeouts and uses the server's strings as paths. Both give up on a lock that another rank holds for a long download.

mod adapter;
mod cache;
mod client;
mod download;
mod gguf;
mod name;
mod partial;
mod settings;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use distkv_support::log::status_line;
use distkv_text::tokenizer::TOKENIZER_FILES;

use cache::{Check, Repository};
use client::{Client, Listing, RemoteFile, Unreachable};
use distkv_model::load::{self, ModelFiles};
use distkv_model::safetensors::{HEAD_FILES, WEIGHT_FILES, weight_files};
use distkv_model::vision::preferred_mmproj;
use settings::Settings;

pub use adapter::locate_adapter;
pub use name::HubModel;

const CONFIG: &str = "config.json";
/// Sanity limit on a file that is not weights, since it is read into memory.
const MAX_METADATA_BYTES: u64 = 256 << 20;

/// Returns the path of the complete model in the cache. Cached files are verified against their hashes.
pub fn download(model: &HubModel) -> Result<PathBuf> {
    complete(model, Check::Hash)
}

/// Like [`download`], but compares only the sizes of cached files, so that a start reads the weights once.
pub fn locate(model: &HubModel) -> Result<PathBuf> {
    complete(model, Check::Size)
}

/// The bytes that the cache has of the model's repository. They grow while any process downloads from it.
pub fn cached_bytes(model: &HubModel) -> u64 {
    let Ok(settings) = Settings::read(|name| std::env::var_os(name)) else { return 0 };
    let blobs = Repository::new(&settings.cache, &model.repository).root.join("blobs").read_dir();
    blobs.into_iter().flatten().filter_map(|entry| entry.ok()?.metadata().ok()).map(|file| file.len()).sum()
}

fn complete(model: &HubModel, check: Check) -> Result<PathBuf> {
    let settings = Settings::read(|name| std::env::var_os(name))?;
    let repository = Repository::new(&settings.cache, &model.repository);
    let mut cached = Cached::find(&repository, model, check);
    if let Some(cached) = cached.as_ref().filter(|cached| cached.is_complete()) {
        return Ok(cached.accept());
    }
    let has_weights = |cached: &&Cached| cached.has_weights;
    let revision = cached.as_ref().filter(has_weights).map_or(&model.revision, |cached| &cached.commit).clone();
    let downloaded = Remote::connect(&settings, &repository, model, &revision).and_then(|remote| {
        cached = Cached::compare(&repository, model, &remote.listing, check);
        if let Some(cached) = cached.as_ref().filter(|cached| cached.is_complete()) {
            repository.set_revision(&model.revision, &remote.listing)?;
            return Ok(cached.accept());
        }
        remote.configuration(check == Check::Hash)?;
        remote.weights(check)
    });
    let (Err(error), Some(cached)) = (&downloaded, &cached) else { return downloaded };
    if !cached.damaged.is_empty() {
        return downloaded.with_context(|| format!("cannot replace the damaged {}", cached.damaged.join(", ")));
    }
    // Compute nodes often have no network, and shared caches are often read-only.
    match (cached.has_weights, &cached.missing[..]) {
        (true, []) if !cached.is_listed => {
            status_line(format_args!("cannot check that the cached model is complete: {error:#}"));
        }
        (true, missing) if missing.iter().any(|file| changes_results(file)) => {
            return downloaded.with_context(|| format!("the cached model lacks {}", missing.join(", ")));
        }
        (true, missing @ [_, ..]) if check == Check::Size => {
            tracing::warn!("the cached model lacks {}, and downloading failed: {error:#}", missing.join(", "));
        }
        _ => return downloaded,
    }
    Ok(cached.accept())
}

/// True for the files without which a model would load, but give other results.
fn changes_results(file: &str) -> bool {
    file.contains("chat_template")
        || file.ends_with("modules.json")
        || file.ends_with("config.json") && !file.contains("processor")
}

/// Returns the vision tower that accompanies a cached GGUF model, if its repository has one. It is downloaded unless it
/// is cached.
pub fn locate_mmproj(model: &HubModel) -> Result<Option<PathBuf>> {
    let settings = Settings::read(|name| std::env::var_os(name))?;
    let repository = Repository::new(&settings.cache, &model.repository);
    let Some(commit) = repository.commit(&model.revision) else { return Ok(None) };
    let Some(listing) = repository.listing(&commit) else {
        return Ok(preferred_mmproj(repository.files(&commit)).map(|path| repository.snapshot(&commit).join(path)));
    };
    let Some(path) = preferred_mmproj(listing.files.iter().map(|file| &file.path)) else { return Ok(None) };
    let file = listing.file(path)?;
    if !repository.has(file, Check::Size) {
        let Remote { client, .. } = Remote::connect(&settings, &repository, model, &commit)?;
        download::announce(model, &repository, &[file])?;
        download::fetch(&client, &repository, &[file], Check::Size)?;
    }
    Ok(Some(repository.in_snapshot(file)))
}

/// Like [`locate_mmproj`], but downloads no weights. The file that `read` gets may have only its header.
pub fn preview_mmproj<T>(model: &HubModel, read: impl FnOnce(Option<&Path>) -> Result<T>) -> Result<T> {
    let settings = Settings::read(|name| std::env::var_os(name))?;
    let repository = Repository::new(&settings.cache, &model.repository);
    let folder = tempfile::tempdir()?;
    let commit = repository.commit(&model.revision);
    let tower = |listing: &Listing| preferred_mmproj(listing.files.iter().map(|file| file.path.clone()));
    let is_missing = |listing: Listing| {
        tower(&listing).is_some_and(|path| listing.file(&path).is_ok_and(|file| !repository.has(file, Check::Size)))
    };
    if commit.as_ref().is_some_and(|commit| !repository.listing(commit).is_some_and(is_missing)) {
        return read(locate_mmproj(model)?.as_deref());
    }
    let (client, listing) = Remote::list(&settings, &repository, model, commit.as_ref().unwrap_or(&model.revision))?;
    let (Some(path), copy) = (tower(&listing), folder.path().join("mmproj.gguf")) else { return read(None) };
    gguf::copy_header(&client, listing.file(&path)?, &copy)?;
    read(Some(&copy))
}

/// Opens the model for inspection. Weights are included only if they are cached.
pub fn preview(model: &HubModel) -> Result<ModelFiles> {
    let settings = Settings::read(|name| std::env::var_os(name))?;
    let repository = Repository::new(&settings.cache, &model.repository);
    match Cached::find(&repository, model, Check::Size).filter(|cached| cached.damaged.is_empty()) {
        Some(cached) if cached.has_weights => Ok(load::open_with(&cached.path, &model.overrides)?),
        Some(cached) if cached.missing.is_empty() && cached.path.is_dir() => {
            Ok(load::open_without_weights(&cached.path, &model.overrides)?)
        }
        _ => Remote::connect(&settings, &repository, model, &model.revision)?.configuration(false),
    }
}

/// Chooses among a revision's files: the parts of a GGUF model, or `None` for the Hugging Face format.
fn choose(files: &[&str], model: &HubModel) -> Result<Option<Vec<String>>> {
    let has_safetensors = files.contains(&CONFIG) && WEIGHT_FILES.iter().any(|name| files.contains(name));
    if model.tag.is_none() && (has_safetensors || !files.iter().any(|file| gguf::is_model(file))) {
        return Ok(None);
    }
    gguf::choose(files, model).map(Some)
}

impl Listing {
    fn file(&self, path: &str) -> Result<&RemoteFile> {
        let found = self.files.iter().find(|file| file.path == path);
        found.with_context(|| format!("the repository has no file {path:?}"))
    }

    fn choose(&self, model: &HubModel) -> Result<Option<Vec<String>>> {
        choose(&self.files.iter().map(|file| file.path.as_str()).collect::<Vec<_>>(), model)
    }

    /// The files that a model in the Hugging Face format needs, other than the weights.
    fn metadata(&self) -> Vec<&RemoteFile> {
        let tokenizer = TOKENIZER_FILES.iter().find_map(|name| self.file(name).ok());
        let files = load::METADATA_FILES.iter().filter_map(|name| self.file(name).ok());
        // Mistral's older repositories have both indexes, and caches of them lack the one that is not needed.
        let index = WEIGHT_FILES.iter().find_map(|name| self.file(name).ok()).filter(|it| it.path == WEIGHT_FILES[2]);
        files.chain(tokenizer).chain(index).chain(self.of_dense_modules(CONFIG)).collect()
    }

    /// The files with this name in the folders of sentence-transformers' `Dense` modules.
    fn of_dense_modules(&self, name: &'static str) -> impl Iterator<Item = &RemoteFile> {
        let is_wanted = move |(folder, file): (&str, &str)| load::is_dense_folder(folder) && file == name;
        self.files.iter().filter(move |file| file.path.split_once('/').is_some_and(is_wanted))
    }

    /// The files of a prediction head that no index lists, if `model` is wanted with its head.
    fn head(&self, model: &HubModel) -> Vec<&RemoteFile> {
        HEAD_FILES.iter().filter(|_| model.overrides.wants_head).filter_map(|name| self.file(name).ok()).collect()
    }

    /// The weights of the chosen model. The shards of the Hugging Face format are known once `snapshot` has the index.
    fn weights(&self, gguf_parts: Option<&[String]>, snapshot: &Path) -> Result<Vec<&RemoteFile>> {
        let file_name = |path: &PathBuf| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let names = match gguf_parts {
            Some(parts) => parts.to_vec(),
            None if self.file(WEIGHT_FILES[0]).is_ok() => vec![WEIGHT_FILES[0].to_owned()],
            None => weight_files(snapshot)?.iter().map(file_name).collect(),
        };
        let dense = self.of_dense_modules(WEIGHT_FILES[0]).filter(|_| gguf_parts.is_none());
        names.iter().map(|name| self.file(name)).chain(dense.map(Ok)).collect()
    }
}

/// What the cache has of a model.
#[derive(Default)]
struct Cached {
    commit: String,
    /// The snapshot directory, or the first GGUF file.
    path: PathBuf,
    /// False if the cache has no listing of the commit. Most missing and damaged files are then unknown.
    is_listed: bool,
    has_weights: bool,
    /// The metadata and prediction head files that the cache lacks.
    missing: Vec<String>,
    damaged: Vec<String>,
    edited: Vec<PathBuf>,
}

impl Cached {
    fn find(repository: &Repository, model: &HubModel, check: Check) -> Option<Self> {
        let commit = repository.commit(&model.revision)?;
        if let Some(listing) = repository.listing(&commit) {
            return Self::compare(repository, model, &listing, check);
        }
        let snapshot = repository.snapshot(&commit);
        let files = repository.files(&commit);
        let files: Vec<&str> = files.iter().map(String::as_str).collect();
        if let Some(parts) = choose(&files, model).ok()? {
            let has_weights = parts.iter().all(|part| files.contains(&part.as_str()));
            return Some(Self { commit, path: snapshot.join(&parts[0]), has_weights, ..Self::default() });
        }
        let has_tokenizer = TOKENIZER_FILES.iter().any(|name| files.contains(name));
        files.contains(&CONFIG).then(|| Self {
            commit,
            has_weights: weight_files(&snapshot).is_ok_and(|shards| shards.iter().all(|shard| shard.exists())),
            missing: Vec::from_iter((!has_tokenizer).then(|| TOKENIZER_FILES[0].to_owned())),
            path: snapshot,
            ..Self::default()
        })
    }

    fn compare(repository: &Repository, model: &HubModel, listing: &Listing, check: Check) -> Option<Self> {
        let parts = listing.choose(model).ok()?;
        let snapshot = repository.snapshot(&listing.commit);
        let weights = listing.weights(parts.as_deref(), &snapshot).unwrap_or_default();
        let (path, metadata) = match parts {
            Some(parts) => (snapshot.join(&parts[0]), Vec::new()),
            None => {
                listing.file(CONFIG).ok().map(|_| (snapshot, [listing.metadata(), listing.head(model)].concat()))?
            }
        };
        let exists = |file: &RemoteFile| repository.in_snapshot(file).exists();
        let paths = |files: &[&RemoteFile], test: &dyn Fn(&RemoteFile) -> bool| -> Vec<String> {
            files.iter().filter(|file| test(file)).map(|file| file.path.clone()).collect()
        };
        let edited = metadata.iter().filter(|file| repository.is_edited(file, check));
        Some(Self {
            commit: listing.commit.clone(),
            path,
            is_listed: true,
            has_weights: !weights.is_empty() && weights.iter().all(|file| exists(file)),
            missing: paths(&metadata, &|file| !exists(file)),
            damaged: paths(&[&metadata[..], &weights[..]].concat(), &|file| {
                exists(file) && !repository.has(file, check)
            }),
            edited: edited.map(|file| repository.in_snapshot(file)).collect(),
        })
    }

    fn is_complete(&self) -> bool {
        self.is_listed && self.has_weights && self.missing.is_empty() && self.damaged.is_empty()
    }

    /// Returns the model's path, and reports the edited files.
    fn accept(&self) -> PathBuf {
        for path in &self.edited {
            tracing::warn!("{} differs from the published file; remove it to download it again", path.display());
        }
        self.path.clone()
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
    fn connect(settings: &Settings, repository: &'a Repository, model: &'a HubModel, revision: &str) -> Result<Self> {
        let (client, listing) = Self::list(settings, repository, model, revision)?;
        Ok(Self { gguf_parts: listing.choose(model)?, client, repository, model, listing })
    }

    fn list(
        settings: &Settings,
        repository: &Repository,
        model: &HubModel,
        revision: &str,
    ) -> Result<(Client, Listing)> {
        let cache = settings.cache.display();
        let not_cached = format!("no such path, and the model is not in the cache {cache}, or is incomplete there");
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
        let listing = client.list(revision).map_err(|error| match error.downcast_ref::<Unreachable>() {
            Some(reason) => without_network(reason),
            None => error.context(not_cached.clone()),
        })?;
        // A read-only cache works without the listing, at the cost of these requests at each start.
        if let Err(error) = repository.store_listing(&listing) {
            tracing::debug!("cannot store the listing: {error:#}");
        }
        Ok((client, listing))
    }

    /// Downloads everything except the weights, and checks that the model is supported. With
    /// `accepts_assistant`, it may also be an assistant that was not asked for as one.
    fn configuration(&self, accepts_assistant: bool) -> Result<ModelFiles> {
        let Self { client, repository, listing, .. } = self;
        let snapshot = repository.snapshot(&listing.commit);
        if let Some(parts) = self.gguf_parts.as_deref() {
            if self.model.overrides.is_assistant {
                bail!("{}", load::NO_GGUF_ASSISTANT);
            }
            return gguf::preview(client, &listing.weights(Some(parts), &snapshot)?, self.model.overrides.wants_head);
        }
        listing.file(CONFIG)?;
        if WEIGHT_FILES.iter().all(|name| listing.file(name).is_err()) {
            bail!("the repository has neither {} nor a .gguf file", WEIGHT_FILES[..2].join(" nor "));
        }
        let metadata = listing.metadata();
        if let Some(file) = metadata.iter().find(|file| file.size > MAX_METADATA_BYTES) {
            bail!("{} has {} bytes; the limit is {MAX_METADATA_BYTES}", file.path, file.size);
        }
        download::fetch(client, repository, &metadata, Check::Hash)?;
        let mut overrides = self.model.overrides.clone();
        overrides.is_assistant |= accepts_assistant && load::is_assistant(&snapshot);
        let files = load::open_without_weights(&snapshot, &overrides)?;
        repository.set_revision(&self.model.revision, listing)?;
        Ok(files)
    }

    /// Downloads the weights after [`configuration`](Self::configuration), and returns the model's path.
    fn weights(&self, check: Check) -> Result<PathBuf> {
        let Self { client, repository, model, listing, gguf_parts } = self;
        let mut files = listing.weights(gguf_parts.as_deref(), &repository.snapshot(&listing.commit))?;
        for file in listing.head(model).into_iter().filter(|_| gguf_parts.is_none()) {
            files.retain(|listed| listed.path != file.path);
            files.push(file);
        }
        download::announce(model, repository, &files)?;
        download::fetch(client, repository, &files, check)?;
        repository.set_revision(&model.revision, listing)?;
        let cached = Cached::compare(repository, model, listing, Check::Size).filter(Cached::is_complete);
        Ok(cached.context("another program removed files from the cache during the download")?.accept())
    }
}

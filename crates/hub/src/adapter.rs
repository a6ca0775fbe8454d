//! LoRA adapters by name.

use std::path::PathBuf;

use anyhow::{Result, ensure};

use super::cache::{Check, Repository};
use super::client::{Listing, RemoteFile};
use super::settings::Settings;
use super::{HubModel, Remote, download, gguf};
use distkv_model::adapter::{PEFT_FILES, PEFT_PICKLE, peft_weights};

/// Returns the PEFT directory or the GGUF file in the cache. It is downloaded unless it is cached.
pub fn locate_adapter(adapter: &HubModel) -> Result<PathBuf> {
    let settings = Settings::read(|name| std::env::var_os(name))?;
    let repository = Repository::new(&settings.cache, &adapter.repository);
    let path = |listing: &Listing, files: &[&RemoteFile]| match files {
        [gguf] => repository.in_snapshot(gguf),
        _ => repository.snapshot(&listing.commit),
    };
    if let Some(commit) = repository.commit(&adapter.revision) {
        let listing = repository.listing(&commit);
        let snapshot = repository.snapshot(&commit);
        // Another program has filled the cache.
        let is_complete = snapshot.join(PEFT_FILES[0]).exists() && peft_weights(&snapshot).exists();
        if listing.is_none() && adapter.tag.is_none() && is_complete {
            return Ok(snapshot);
        }
        if let Some(listing) = &listing
            && let Ok(files) = choose(listing, adapter)
            && files.iter().all(|file| repository.has(file, Check::Size))
        {
            return Ok(path(listing, &files));
        }
    }
    let (client, listing) = Remote::list(&settings, &repository, adapter, &adapter.revision)?;
    let files = choose(&listing, adapter)?;
    download::announce(adapter, &repository, &files)?;
    download::fetch(&client, &repository, &files, Check::Size)?;
    repository.set_revision(&adapter.revision, &listing)?;
    Ok(path(&listing, &files))
}

fn choose<'a>(listing: &'a Listing, adapter: &HubModel) -> Result<Vec<&'a RemoteFile>> {
    let names: Vec<_> = listing.files.iter().map(|file| file.path.as_str()).collect();
    if adapter.tag.is_none() && (names.contains(&PEFT_FILES[1]) || !names.iter().any(|name| gguf::is_model(name))) {
        let weights = [PEFT_FILES[1], PEFT_PICKLE].into_iter().find(|name| names.contains(name));
        return [PEFT_FILES[0], weights.unwrap_or(PEFT_FILES[1])].iter().map(|name| listing.file(name)).collect();
    }
    let parts = gguf::choose(&names, adapter)?;
    ensure!(parts.len() == 1, "a GGUF adapter is a single file");
    Ok(vec![listing.file(&parts[0])?])
}

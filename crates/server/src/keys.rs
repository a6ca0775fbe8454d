//! API key authentication, and what a key entitles its caller to.

use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use axum::http::{HeaderMap, header};
use distkv_engine::engine::Flow;
use distkv_kv::name::Salt;
use serde::{Deserialize, Serialize};

use super::error::ApiError;
use super::fields::Fields;

/// Keys are stored as hashes, which compare in constant time.
type Hashes = Vec<blake3::Hash>;

/// The accepted API keys. With none configured, all requests are allowed.
#[derive(Default)]
pub(super) struct ApiKeys {
    key_hash: Option<blake3::Hash>,
    file: Option<KeyFile>,
    separate_caches: bool,
}

/// An authenticated client.
#[derive(Clone, Copy)]
pub(super) struct Caller {
    pub key: Presented,
    /// Those from which a request's `cache_salt` derives its own.
    pub salts: Salts,
    /// Identifies the key in the scheduler and in the response store.
    pub tenant: u64,
    /// False for the keys in the key file, which belong to tenants and must not affect each other.
    pub is_operator: bool,
}

/// The salts of a request, of which its runner chooses one. They are equal if its ingress separates the keys' caches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Salts {
    shared: Salt,
    of_key: Salt,
}

impl Salts {
    pub(crate) fn with(self, secret: &[u8]) -> Self {
        Self { shared: self.shared.with(secret), of_key: self.of_key.with(secret) }
    }

    /// The salt at a node that gives each API key its own cache, or at one that does not.
    pub(crate) fn of(self, isolates_keys: bool) -> Salt {
        if isolates_keys { self.of_key } else { self.shared }
    }
}

impl Caller {
    pub(super) const EXEMPT: Self = Self {
        key: Presented::Exempt,
        salts: Salts { shared: Salt::NONE, of_key: Salt::NONE },
        tenant: 0,
        is_operator: true,
    };

    /// The flow of a new request, with vLLM's `priority` field.
    pub(super) fn flow(self, fields: &Fields) -> Result<Flow, ApiError> {
        let priority = fields.i64("priority")?.unwrap_or(0);
        let arrived_us = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros() as u64);
        Ok(Flow { tenant: self.tenant, priority, request: rand::random(), arrived_us })
    }
}

/// A file with one key per line, reloaded when it changes.
struct KeyFile {
    path: PathBuf,
    cache: Mutex<(Option<(SystemTime, u64)>, Hashes)>,
}

impl ApiKeys {
    pub(super) fn set(&mut self, key: Option<&str>) {
        self.key_hash = key.map(|key| blake3::hash(key.as_bytes()));
    }

    /// Fails if the file cannot be read or contains no key.
    pub(super) fn set_file(&mut self, path: PathBuf) -> std::io::Result<()> {
        let file = KeyFile { path, cache: Mutex::default() };
        let (stamp, hashes) = file.load()?;
        if hashes.is_empty() {
            return Err(std::io::Error::other("the file contains no API key; write one key per line"));
        }
        *file.cache.lock().unwrap_or_else(PoisonError::into_inner) = (Some(stamp), hashes);
        self.file = Some(file);
        Ok(())
    }

    /// Gives each key its own prefix cache. Returns false if there are no keys.
    pub(super) fn separate_caches(&mut self) -> bool {
        self.separate_caches = true;
        self.are_required()
    }

    pub(super) fn separates_caches(&self) -> bool {
        self.separate_caches
    }

    pub(super) fn has_file(&self) -> bool {
        self.file.is_some()
    }

    fn are_required(&self) -> bool {
        self.key_hash.is_some() || self.has_file()
    }

    /// `None` if a request with this key is not authorized.
    pub(super) fn caller(&self, key: Presented) -> Option<Caller> {
        let given = match key {
            Presented::Key(hash) if self.are_required() => blake3::Hash::from(hash),
            Presented::Nothing if self.are_required() => return None,
            _ => return Some(Caller::EXEMPT),
        };
        let is_operator = self.key_hash == Some(given);
        // Two derivations, so that no `cache_salt` sent to a node without separate caches yields a key's salt.
        let of_key = Salt::NONE.with(b"API key").with(given.as_bytes());
        let [tenant, ..]: [[u8; 8]; 4] = bytemuck::cast(blake3::derive_key("distkv tenant v1", given.as_bytes()));
        (is_operator || self.file.as_ref().is_some_and(|file| file.contains(given))).then_some(Caller {
            key,
            salts: Salts { shared: if self.separate_caches { of_key } else { Salt::NONE }, of_key },
            tenant: u64::from_le_bytes(tenant),
            is_operator,
        })
    }
}

/// What a request has shown to be authorized. The key itself never leaves the node that has received it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Presented {
    Nothing,
    /// The hash of a key.
    Key([u8; 32]),
    /// The request comes from a node's own process, or from a node that needs no key. Other nodes take its word, because
    /// their channels show that they have the same `--api-key`.
    Exempt,
}

impl Presented {
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        let bearer = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()).and_then(|value| {
            let (scheme, key) = value.split_once(' ')?;
            scheme.eq_ignore_ascii_case("bearer").then_some(key)
        });
        // Anthropic clients use `x-api-key` instead.
        let key = bearer.or_else(|| headers.get("x-api-key")?.to_str().ok());
        key.map_or(Self::Nothing, |key| Self::Key(blake3::hash(key.trim().as_bytes()).into()))
    }
}

impl KeyFile {
    fn load(&self) -> std::io::Result<((SystemTime, u64), Hashes)> {
        let meta = std::fs::metadata(&self.path)?;
        let text = distkv_support::text_file::read(&self.path)?;
        let keys = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        Ok(((meta.modified()?, meta.len()), keys.map(|key| blake3::hash(key.as_bytes())).collect()))
    }

    fn contains(&self, given: blake3::Hash) -> bool {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        let _watched = distkv_engine::watchdog::watching("reading the API key file");
        let stamp = std::fs::metadata(&self.path).and_then(|meta| Ok((meta.modified()?, meta.len()))).ok();
        // While the file is missing, the last loaded keys stay valid.
        if stamp.is_some() && stamp != cache.0 {
            match self.load() {
                Ok((stamp, hashes)) => {
                    tracing::info!(keys = hashes.len(), "reloaded the API key file");
                    *cache = (Some(stamp), hashes);
                }
                Err(error) => tracing::warn!(%error, "cannot reload the API key file; keeping the old keys"),
            }
        }
        // Compare with every key hash, without an early exit, so that timing does not reveal which key matched.
        cache.1.iter().fold(false, |found, hash| found | (*hash == given))
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn key_file_is_reloaded_when_it_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys");
        let mut keys = ApiKeys::default();
        assert!(keys.caller(Presented::Nothing).is_some());
        assert!(keys.set_file(path.clone()).is_err());
        std::fs::write(&path, "# nobody\n\n").unwrap();
        assert!(keys.set_file(path.clone()).is_err());
        std::fs::write(&path, "# two\nalpha\n beta \n").unwrap();
        keys.set_file(path.clone()).unwrap();
        keys.set(Some("first"));
        let accepts = |name: &'static str, value: &str| {
            let headers = HeaderMap::from_iter([(name.parse().unwrap(), HeaderValue::from_str(value).unwrap())]);
            keys.caller(Presented::of(&headers)).is_some()
        };
        assert!(
            accepts("authorization", "Bearer alpha") && accepts("x-api-key", "beta") && accepts("x-api-key", "first")
        );
        assert!(!accepts("authorization", "Bearer gamma") && !accepts("authorization", "alpha"));
        assert!(keys.caller(Presented::Nothing).is_none());
        std::fs::write(&path, "\u{feff}gamma delta\r\n").unwrap();
        assert!(accepts("x-api-key", "gamma delta") && !accepts("x-api-key", "alpha"));
        std::fs::remove_file(&path).unwrap();
        assert!(accepts("x-api-key", "gamma delta"));
    }
}

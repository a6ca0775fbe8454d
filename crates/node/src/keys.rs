//! API key authentication, and what a key entitles its caller to.

use std::sync::Arc;
use std::time::SystemTime;

use distkv_command::key_line::{KeyGrant, KeyLimits};
use distkv_engine::engine::Flow;
use distkv_kv::name::Salt;
use distkv_schedule::fairness::BACKGROUND;
use serde::{Deserialize, Serialize};

use crate::accounts::allowance::RateLimits;
use crate::catalog::NameTarget;
use crate::error::NodeError;
use crate::key_file::KeyFile;

/// The accepted API keys, as hashes, which compare in constant time. By default there are none, and only the node's own
/// account is admitted.
#[derive(Default)]
pub struct ApiKeys {
    pub operator: Option<blake3::Hash>,
    pub file: Option<Arc<KeyFile>>,
    /// A client's key that is not in the file.
    pub default: Option<blake3::Hash>,
    /// The node's own account needs that key too.
    pub binds_owner: bool,
    /// Anyone is an operator.
    pub is_open: bool,
    pub separation: CacheSeparation,
    /// For the clients' keys, where their lines have none.
    pub limits: KeyLimits,
}

/// Which API keys have a prefix cache of their own. Of the nodes that handle a request, the strictest decides.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CacheSeparation {
    None,
    /// All but the operator's.
    #[default]
    ClientKeys,
    AllKeys,
}

/// An authenticated client.
#[derive(Clone, Copy)]
pub struct Caller {
    pub key: Presented,
    /// Those from which a request's `cache_salt` derives its own.
    pub salts: Salts,
    /// Identifies the key in the scheduler and in the response store.
    pub tenant: u64,
    /// False for the default key and those in the key file, whose holders must not affect each other.
    pub is_operator: bool,
}

/// The salts of a request, of which its runner chooses one. They are equal if its ingress separates the keys' caches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Salts {
    shared: Salt,
    of_key: Salt,
    is_client_key: bool,
}

impl Salts {
    pub fn with(self, secret: &[u8]) -> Self {
        Self { shared: self.shared.with(secret), of_key: self.of_key.with(secret), ..self }
    }

    pub fn of(self, separation: CacheSeparation) -> Salt {
        match separation {
            CacheSeparation::AllKeys => self.of_key,
            CacheSeparation::ClientKeys if self.is_client_key => self.of_key,
            _ => self.shared,
        }
    }
}

impl Caller {
    pub const EXEMPT: Self = Self {
        key: Presented::Exempt,
        salts: Salts { shared: Salt::NONE, of_key: Salt::NONE, is_client_key: false },
        tenant: 0,
        is_operator: true,
    };

    /// The flow of a new request.
    pub fn flow(self, priority: i64, is_background: bool) -> Flow {
        let arrived_us = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros() as u64);
        let tenant = if is_background { self.tenant | BACKGROUND } else { self.tenant & !BACKGROUND };
        Flow { tenant, priority, request: rand::random(), arrived_us }
    }
}

impl ApiKeys {
    /// Whether the node's own account needs no key.
    pub fn admits_owner(&self) -> bool {
        self.operator.is_none() && self.file.is_none() && !self.binds_owner
    }

    pub fn is_operators(&self, key: Presented) -> bool {
        matches!(key, Presented::Key(hash) if self.operator == Some(hash.into()))
    }

    /// Fails unless a request with this key is authorized. Blocks on the file system.
    pub fn holder(&self, key: Presented) -> Result<KeyHolder, NodeError> {
        let given = match key {
            Presented::Key(hash) if !self.is_open => blake3::Hash::from(hash),
            Presented::Nothing if !self.is_open => return Err(NodeError::Unauthorized),
            _ => return Ok(KeyHolder::exempt(if self.is_open { "anonymous" } else { "owner" })),
        };
        let is_operator = self.operator == Some(given);
        let (grant, unnamed) = match is_operator || self.default == Some(given) {
            true => (Arc::default(), Some(if is_operator { "operator" } else { "default" })),
            false => (self.file.as_ref().and_then(|file| file.find(given)).ok_or(NodeError::Unauthorized)?, None),
        };
        if grant.expires.is_some_and(|expiry| expiry <= SystemTime::now()) {
            return Err(NodeError::KeyEnded("has expired"));
        }
        // Two derivations, so that no `cache_salt` sent to a node without separate caches yields a key's salt.
        let of_key = match &grant.group {
            Some(group) => Salt::NONE.with(b"API key group").with(group.as_bytes()),
            None => Salt::NONE.with(b"API key").with(given.as_bytes()),
        };
        let salts = Salts { shared: Salt::NONE, of_key, is_client_key: !is_operator };
        let [tenant, ..]: [[u8; 8]; 4] = bytemuck::cast(blake3::derive_key("distkv tenant v1", given.as_bytes()));
        let salts = Salts { shared: salts.of(self.separation), ..salts };
        let tenant = u64::from_le_bytes(tenant);
        Ok(KeyHolder {
            caller: Caller { key, salts, tenant, is_operator },
            name: grant.name.as_deref().or(unnamed).map_or_else(|| format!("key-{:08x}", tenant >> 32), Into::into),
            limits: if is_operator { RateLimits::default() } else { grant.limits.or(self.limits).into() },
            grant,
        })
    }

    /// Resolves once a key that has been accepted is taken out of the file.
    pub async fn revoked(&self, key: Presented) -> NodeError {
        match (key, &self.file) {
            (Presented::Key(hash), Some(file)) if ![self.operator, self.default].contains(&Some(hash.into())) => {
                file.revoked(hash.into()).await
            }
            _ => std::future::pending().await,
        }
        NodeError::KeyEnded("has been revoked")
    }
}

/// A caller with what only its ingress needs.
pub struct KeyHolder {
    pub caller: Caller,
    /// In usage records and metrics.
    pub name: String,
    pub limits: RateLimits,
    grant: Arc<KeyGrant>,
}

impl KeyHolder {
    /// True if all requests of the key run in the background.
    pub fn is_background(&self) -> bool {
        self.grant.is_background
    }

    pub fn exempt(name: &str) -> Self {
        Self { caller: Caller::EXEMPT, name: name.into(), limits: RateLimits::default(), grant: Arc::default() }
    }

    /// `None` if it may use all models.
    pub fn models(&self) -> Option<&[String]> {
        self.grant.models.as_deref()
    }

    /// Any name of a model allows all of them, but none of its adapters.
    pub fn may_use(&self, name: Option<&str>, target: &NameTarget) -> bool {
        let Some(allowed) = &self.grant.models else { return true };
        let names = target.adapter.as_ref().map_or(&target.site.names[..], |it| std::slice::from_ref(&it.name));
        allowed.iter().any(|it| Some(it.as_str()) == name || names.contains(it))
    }
}

/// What a request has shown to be authorized. The key itself never leaves the node that has received it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Presented {
    Nothing,
    /// The hash of a key.
    Key([u8; 32]),
    /// The request comes from a node's own process, or has needed no key there. Other nodes take its word, because
    /// their channels show that they have the same authority.
    Exempt,
}

impl Presented {
    pub fn of(key: Option<&str>) -> Self {
        key.map_or(Self::Nothing, |key| Self::Key(blake3::hash(key.trim().as_bytes()).into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LISTED: &str = "listed-0123456789abcdef";

    #[test]
    fn only_the_keys_of_clients_have_their_own_block_names_by_default() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, LISTED).unwrap();
        let hash = |key: &str| blake3::hash(key.as_bytes());
        let file = KeyFile::open(file.path().into()).unwrap();
        let operator = Some(hash("operator"));
        let default = Some(hash("default"));
        let file = Some(Arc::new(file));
        let mut keys = ApiKeys { operator, default, file, ..ApiKeys::default() };
        let all = [CacheSeparation::None, CacheSeparation::ClientKeys, CacheSeparation::AllKeys];
        for (ingress, runner) in all.into_iter().flat_map(|ingress| all.map(|runner| (ingress, runner))) {
            keys.separation = ingress;
            for (key, own_from) in [("operator", all[2]), ("default", all[1]), (LISTED, all[1])] {
                let caller = keys.holder(Presented::Key(hash(key).into())).unwrap().caller;
                // The names of stored blocks depend on this derivation.
                let own = Salt::NONE.with(b"API key").with(hash(key).as_bytes());
                let expected = if ingress.max(runner) >= own_from { own } else { Salt::NONE };
                assert_eq!((caller.salts.of(runner), caller.is_operator), (expected, key == "operator"));
            }
        }
        assert!(keys.holder(Presented::Nothing).is_err() && keys.holder(Presented::Key([0; 32])).is_err());
    }

    #[test]
    fn a_group_shares_its_cache_but_not_its_limits_or_responses() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let lines = ["a group=g name=A", "b group=g", "c group=h", "d expires=2020-01-01"];
        std::fs::write(&file, lines.map(|line| format!("{LISTED}{line}\n")).concat()).unwrap();
        let keys = ApiKeys { file: Some(KeyFile::open(file.path().into()).unwrap().into()), ..ApiKeys::default() };
        let holder = |key| keys.holder(Presented::of(Some(&format!("{LISTED}{key}"))));
        let [a, b, c] = ["a", "b", "c"].map(|key| holder(key).unwrap());
        assert!(a.caller.salts == b.caller.salts && a.caller.salts != c.caller.salts);
        assert!(a.caller.tenant != b.caller.tenant && a.name == "A" && b.name.starts_with("key-") && b.name != c.name);
        assert!(matches!(holder("d"), Err(NodeError::KeyEnded("has expired"))));
    }
}

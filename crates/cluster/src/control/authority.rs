//! Who may change a node: update its models, or clear its cache.
//!
//! A ledger row reaches every member, whatever its API keys. The request to clear the cache that it carries therefore has
//! a proof, which only the nodes with the same keys can compute.

/// Shows that a request to clear the cache at some time comes from a node with some authority.
pub type Proof = [u8; 8];

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Authority {
    /// The node has no API key, so anyone may change it.
    #[default]
    Open,
    /// Derived from its cluster key and its API keys, of which at least one is a secret that its peers can share.
    Secret([u8; 32]),
    /// It has only a file of clients' keys, and no cluster key. No peer can prove anything to it.
    Unprovable,
}

impl Authority {
    pub(super) fn prove_clear(&self, at_ms: u64) -> Option<Proof> {
        let Self::Secret(key) = self else { return None };
        blake3::keyed_hash(key, &[&b"clear"[..], &at_ms.to_le_bytes()].concat()).as_bytes().first_chunk().copied()
    }

    pub(super) fn accepts_clear(&self, at_ms: u64, proof: Option<Proof>) -> bool {
        *self == Self::Open || proof.is_some() && proof == self.prove_clear(at_ms)
    }
}

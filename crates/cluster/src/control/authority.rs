//! Who may change a node: update its models, or clear its cache.
//!
//! A ledger row reaches every member, whatever its API keys. The request to clear the cache that it carries therefore has
//! a proof, which only the nodes with the same keys can compute.

/// Shows that a request to clear the cache at some time comes from a node with some authority.
pub type Proof = [u8; 8];

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Authority {
    /// Anyone may change the node, so its requests have no proof.
    #[default]
    Open,
    /// The node has no API key of its own, and follows every member that is not open.
    Account([u8; 32]),
    /// Derived from its cluster key and its API keys.
    Secret([u8; 32]),
}

impl Authority {
    pub(super) fn prove_clear(&self, at_ms: u64) -> Option<Proof> {
        let (Self::Account(key) | Self::Secret(key)) = self else { return None };
        blake3::keyed_hash(key, &[&b"clear"[..], &at_ms.to_le_bytes()].concat()).as_bytes().first_chunk().copied()
    }

    pub(super) fn accepts_clear(&self, at_ms: u64, proof: Option<Proof>) -> bool {
        match self {
            Self::Open => true,
            Self::Account(_) => proof.is_some(),
            Self::Secret(_) => proof == self.prove_clear(at_ms),
        }
    }
}

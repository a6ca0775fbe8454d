//! Why an access to a pool's memory has failed.

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemoryError {
    /// Memory could not be allocated or pinned. Nothing has changed.
    #[error("out of memory: {0}")]
    OutOfMemory(String),
    /// This kind of memory has no such operation. Nothing has changed.
    #[error("unsupported: {0}")]
    Unsupported(&'static str),
    /// A copy has failed, and may have written a part of its destination.
    #[error("{0}")]
    Failed(String),
}

impl From<distkv_fabric::Error> for MemoryError {
    fn from(error: distkv_fabric::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

impl From<MemoryError> for distkv_fabric::Error {
    fn from(error: MemoryError) -> Self {
        Self::Device(error.to_string())
    }
}

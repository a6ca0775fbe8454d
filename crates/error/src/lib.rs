//! The error types that several crates share. Any other error that a caller acts on is an enum in its own module.

pub mod model;

/// What is wrong, in words for the user.
///
/// Unlike an `anyhow::Error`, it can be cloned, compared and sent to another node, as the inputs of state machines must be.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize, thiserror::Error)]
#[error("{0}")]
pub struct Problem(pub String);

impl<S: Into<String>> From<S> for Problem {
    fn from(message: S) -> Self {
        Self(message.into())
    }
}

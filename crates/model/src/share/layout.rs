//! The arrangement of an instance's ranks.

use std::fmt;

use serde::{Deserialize, Serialize};

/// An instance has `pipeline` stages of `tensor` ranks each. Ranks are numbered `stage * tensor + tensor_rank`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    pub tensor: usize,
    pub pipeline: usize,
}

impl Layout {
    pub const SINGLE: Self = Self { tensor: 1, pipeline: 1 };

    pub const fn ranks(self) -> usize {
        self.tensor * self.pipeline
    }

    pub const fn stage(self, rank: usize) -> usize {
        rank / self.tensor
    }

    pub const fn tensor_rank(self, rank: usize) -> usize {
        rank % self.tensor
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} × {}", self.tensor, self.pipeline)
    }
}

/// A model cannot be divided as a [`Layout`] asks.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LayoutError {
    #[error("unsupported: tensor-parallel size {size}, because {reason}; sizes that work: {}", list(sizes))]
    Tensor { size: usize, reason: String, sizes: Vec<usize> },
    #[error("unsupported: pipeline-parallel size {size}, because {reason}; sizes that work: {}", up_to(*max))]
    Pipeline { size: usize, reason: String, max: usize },
    #[error("unsupported: decode-context-parallel size {size}, because {reason}; sizes that work: {}", list(sizes))]
    Tokens { size: usize, reason: String, sizes: Vec<usize> },
}

fn list(sizes: &[usize]) -> String {
    sizes.iter().map(usize::to_string).collect::<Vec<_>>().join(", ")
}

fn up_to(max: usize) -> String {
    if max == 1 { "1".into() } else { format!("1 to {max}") }
}

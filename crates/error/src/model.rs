//! Errors from reading model files, tokenizing and rendering chat templates.

use std::path::{Path, PathBuf};

/// A model could not be read or used. Errors about a file name the file and, where known, the field or tensor.
#[derive(Debug, thiserror::Error)]
pub enum ModelError {
    /// Reading or mapping a file failed.
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: std::io::Error },
    /// A configuration field is missing, malformed, or requires a feature that this engine does not implement.
    #[error("{file}: `{field}`: {problem}")]
    Field {
        file: String,
        /// Field path, with dots for nesting: `rope_scaling.rope_type`.
        field: String,
        problem: String,
    },
    /// A tensor is missing, unexpected, or has the wrong shape or dtype.
    #[error("{file}: tensor `{tensor}`: {problem}")]
    Tensor { file: String, tensor: String, problem: String },
    /// A file is corrupt or has the wrong format.
    #[error("{file}: {problem}")]
    File { file: String, problem: String },
    /// Encoding or decoding failed.
    #[error("tokenizer: {0}")]
    Tokenizer(String),
    /// Tokenizing stopped early, because the text is far longer than the context.
    #[error("the text has about {estimate} tokens, and the context is {context}")]
    TooManyTokens { estimate: usize, context: usize },
    /// A part of the text can only be tokenized as a whole, which would take too much memory.
    #[error("the text has {bytes} bytes in a row without a word boundary; the limit is {limit}")]
    UnbrokenText { bytes: usize, limit: usize },
    /// An image of a prompt is damaged, too large or of an unsupported format.
    #[error("could not process image: {0}")]
    Image(String),
    /// The chat template is missing or failed to render.
    #[error("chat template: {0}")]
    Chat(String),
}

pub type Result<T> = std::result::Result<T, ModelError>;

impl ModelError {
    pub fn io(path: &Path, source: std::io::Error) -> Self {
        Self::Io { path: path.to_owned(), source }
    }

    pub fn path(path: &Path, problem: impl Into<String>) -> Self {
        Self::file(&path.display().to_string(), problem)
    }

    pub fn field(file: &str, field: impl Into<String>, problem: impl Into<String>) -> Self {
        Self::Field { file: file.to_owned(), field: field.into(), problem: problem.into() }
    }

    pub fn tensor(file: &str, tensor: impl Into<String>, problem: impl Into<String>) -> Self {
        Self::Tensor { file: file.to_owned(), tensor: tensor.into(), problem: problem.into() }
    }

    pub fn file(file: &str, problem: impl Into<String>) -> Self {
        Self::File { file: file.to_owned(), problem: problem.into() }
    }
}

//! Input and output that several crates share: the log, progress bars, sizes, files and the HTTP client.

mod bytes;
pub mod json;
pub mod log;
mod own_file;
pub mod terminal;
pub mod text_file;
pub mod web;

use indicatif::ProgressStyle;

pub use bytes::Bytes;
pub use own_file::OwnFile;

/// The style with this template, or the default style if the template is invalid.
pub fn progress_style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}

/// See [`terminal::write`]. Unlike `print!`, it does not panic if stdout is a closed pipe.
pub fn write_stdout(text: &str) -> std::io::Result<()> {
    terminal::write(&mut std::io::stdout().lock(), text.as_bytes())
}

/// Joins an error chain into one line, skipping causes that an outer message already includes.
pub fn error_line(error: &anyhow::Error) -> String {
    let mut line = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if !line.contains(&cause) {
            line += if line.is_empty() { "" } else { ": " };
            line += &cause;
        }
    }
    line
}

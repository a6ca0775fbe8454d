//! Command-line arguments that the subcommands and the benchmarks share.

mod gpu;
pub mod hub;
pub mod model;
pub mod options;
pub mod requests;
mod speculation;
pub mod text_file;
pub mod tower;
pub mod web;

use indicatif::ProgressStyle;
use serde_json::{Map, Value};

/// Base URL of the OpenAI API of the server at `url`, which may be given with or without `/v1`.
pub fn api_base(url: &str) -> String {
    let bare = url.trim_end_matches('/');
    let bare = bare.strip_suffix("/v1").unwrap_or(bare);
    if bare.contains("://") { format!("{bare}/v1") } else { format!("http://{bare}/v1") }
}

/// The style with this template, or the default style if the template is invalid.
pub fn progress_style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}

/// Parses the value of an option that takes a JSON object.
pub fn json_object(text: &str) -> Result<Map<String, Value>, String> {
    serde_json::from_str(text).map_err(|error| format!("the value is not a JSON object: {error}"))
}

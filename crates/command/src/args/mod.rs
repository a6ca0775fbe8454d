//! Command-line arguments that several subcommands share.

mod gpu;
pub mod model;
pub mod options;
pub mod requests;
pub mod sessions;
pub mod speculation;
pub mod tower;

use serde_json::{Map, Value};

/// Parses the value of an option that takes a JSON object.
pub fn json_object(text: &str) -> Result<Map<String, Value>, String> {
    serde_json::from_str(text).map_err(|error| format!("the value is not a JSON object: {error}"))
}

//! Output on stderr: the log, and the status lines that scripts wait for (`distkv: ready`). Write errors are ignored,
//! so a full disk or a closed pipe never stops a node. Control characters are escaped even in a file, which a user
//! may print later.

use std::fmt;
use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::json;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

use crate::terminal::printable;

/// Log output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line with `timestamp`, `level`, `target`, `message` and the event's own fields.
    Json,
}

static IN_JSON: AtomicBool = AtomicBool::new(false);

/// Parses the value of `--log`, whose targets are module paths. The manual's example, `distkv::attention`, is an alias.
pub fn filter(directives: &str) -> Result<EnvFilter, ParseError> {
    EnvFilter::try_new(directives.replace("distkv::attention", "distkv_engine::attention"))
}

/// Installs the global log subscriber.
pub fn init(filter: EnvFilter, format: LogFormat) {
    let log = tracing_subscriber::fmt().with_env_filter(filter).log_internal_errors(false);
    match format {
        LogFormat::Text => {
            let plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
            let log = log.with_target(false).with_ansi(std::io::stderr().is_terminal() && !plain);
            // Only the fields are escaped, so that the level keeps its color.
            log.fmt_fields(PrintableFields).with_writer(std::io::stderr).init();
        }
        LogFormat::Json => {
            IN_JSON.store(true, Ordering::Relaxed);
            log.json().flatten_event(true).with_current_span(false).with_span_list(false).with_writer(|| Stderr).init();
        }
    }
}

/// Prints a status line, `distkv: …`, regardless of the log filter.
pub fn status_line(message: fmt::Arguments<'_>) {
    let line = match IN_JSON.load(Ordering::Relaxed) {
        false => format!("distkv: {message}\n"),
        true => {
            let object =
                json!({"timestamp": now(), "level": "INFO", "target": "distkv", "message": message.to_string()});
            format!("{object}\n")
        }
    };
    let _ = Stderr.write_all(line.as_bytes());
}

struct PrintableFields;

impl<'writer> FormatFields<'writer> for PrintableFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&printable(&text))
    }
}

/// Writes whole lines to stderr as [`printable`] text, and ignores errors.
struct Stderr;

impl Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let _ = std::io::stderr().write_all(printable(&String::from_utf8_lossy(bytes)).as_bytes());
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn now() -> String {
    let mut time = String::new();
    // Writing to a string does not fail.
    let _ = SystemTime.format_time(&mut Writer::new(&mut time));
    time
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manuals_filter_selects_the_attention_module() {
        assert_eq!(filter("distkv::attention=debug").unwrap().to_string(), "distkv_engine::attention=debug");
    }
}

//! Output on stderr: the log, and the status lines that scripts wait for (`distkv: ready`). Write errors are ignored,
//! so a full disk or a closed pipe never stops a node.

use std::fmt;
use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Map, Value, json};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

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

/// The names that filters and JSON logs use for modules, each with the module's path in its crate. The names do not
/// depend on how the program is divided into crates.
const TARGETS: [(&str, &str); 21] = [
    ("distkv::args::hub", "distkv_model::hub"),
    ("distkv::args::web", "distkv_support::web"),
    ("distkv::args", "distkv_command::args"),
    ("distkv::attention", "distkv_engine::attention"),
    ("distkv::bench", "distkv_tools::bench"),
    ("distkv::cache", "distkv_engine::transfer"),
    ("distkv::cli::join", "distkv_command::join"),
    ("distkv::cli::pmi", "distkv_command::pmi"),
    ("distkv::cli::serve::node", "distkv_lifecycle"),
    ("distkv::cli::signals", "distkv_command::signals"),
    ("distkv::engine::step_loop", "distkv_cluster::step_loop"),
    ("distkv::engine", "distkv_engine::engine"),
    ("distkv::node", "distkv_engine::node"),
    ("distkv::parallel", "distkv_engine::parallel"),
    ("distkv::qualify", "distkv_engine::qualify"),
    ("distkv::ingress", "distkv_server::ingress"),
    ("distkv::server", "distkv_server"),
    ("distkv::model", "distkv_model"),
    ("distkv_cluster::prefix::write_back", "distkv_cluster::transfer::write_back"),
    ("distkv_cluster::prefix", "distkv_cluster::policy"),
    ("distkv_cluster::schedule", "distkv_schedule"),
];

/// Parses the value of `--log`, such as `info,distkv::attention=debug`.
pub fn filter(directives: &str) -> Result<EnvFilter, ParseError> {
    EnvFilter::try_new(directives.split(',').flat_map(with_paths).collect::<Vec<_>>().join(","))
}

/// The directives that apply `directive` to the modules that it names, in whichever crates they are.
fn with_paths(directive: &str) -> Vec<String> {
    let (target, level) = directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()));
    let renamed = TARGETS.iter().find_map(|(name, path)| Some(format!("{path}{}", directive.strip_prefix(name)?)));
    let submodules = TARGETS.iter().filter(|(name, _)| target != "distkv" && name.starts_with(&format!("{target}::")));
    let submodules = submodules.map(|(_, path)| format!("{path}{level}"));
    submodules.chain([renamed.unwrap_or_else(|| directive.into())]).collect()
}

/// The name under which the events of the module `path` are logged.
fn target(path: &str) -> String {
    let renamed = TARGETS.iter().find_map(|(name, prefix)| Some(format!("{name}{}", path.strip_prefix(prefix)?)));
    renamed.unwrap_or_else(|| path.into())
}

/// Installs the global log subscriber.
pub fn init(filter: EnvFilter, format: LogFormat) {
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| Stderr).log_internal_errors(false);
    match format {
        LogFormat::Text => {
            let plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
            log.with_target(false).with_ansi(std::io::stderr().is_terminal() && !plain).init();
        }
        LogFormat::Json => {
            IN_JSON.store(true, Ordering::Relaxed);
            log.event_format(Json).init();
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

/// Stderr, ignoring write errors.
struct Stderr;

impl Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let _ = std::io::stderr().write_all(bytes);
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

struct Json;

impl<S, N> FormatEvent<S, N> for Json
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, _: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut fields = Fields(Map::new());
        event.record(&mut fields);
        let meta = event.metadata();
        let standard = [("timestamp", now()), ("level", meta.level().to_string()), ("target", target(meta.target()))];
        fields.0.extend(standard.map(|(name, value)| (name.to_string(), Value::String(value))));
        writeln!(writer, "{}", Value::Object(fields.0))
    }
}

struct Fields(Map<String, Value>);

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.0.insert(field.name().to_string(), Value::String(format!("{value:?}")));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name().to_string(), value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.0.insert(field.name().to_string(), value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.0.insert(field.name().to_string(), value.into());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.0.insert(field.name().to_string(), value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.0.insert(field.name().to_string(), value.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_targets_do_not_show_the_crates() {
        assert_eq!(filter("distkv::attention=debug").unwrap().to_string(), "distkv_engine::attention=debug");
        assert_eq!(target("distkv_engine::attention::debtor"), "distkv::attention::debtor");
        assert_eq!(target("distkv_server::ingress::runner"), "distkv::ingress::runner");
        assert_eq!(target("distkv_server::access_log"), "distkv::server::access_log");
        assert_eq!(target("distkv_cluster::control"), "distkv_cluster::control");
        assert_eq!(target("distkv_schedule::admission"), "distkv_cluster::schedule::admission");
        assert!(filter("distkv_cluster=debug").unwrap().to_string().contains("distkv_schedule=debug"));
        assert_eq!(target("distkv_model::hub::client"), "distkv::args::hub::client");
    }

    #[test]
    fn a_directive_covers_submodules_in_other_crates() {
        let covered = [
            "distkv_command::join",
            "distkv_command::pmi",
            "distkv_lifecycle",
            "distkv_command::signals",
            "distkv::cli",
        ];
        assert_eq!(with_paths("distkv::cli=info"), covered.map(|path| format!("{path}=info")));
        assert_eq!(with_paths("distkv::args::hub"), ["distkv_model::hub"]);
        assert_eq!(with_paths("distkv=info"), ["distkv=info"]);
    }
}

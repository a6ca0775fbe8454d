//! Checks the documentation against the program: links resolve, the options, defaults and metrics that it lists are
//! exactly those that exist, and the README stays short.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{Arg, Command};
use distkv_engine::engine::EngineStats;
use distkv_node::Metrics;
use serde_json::json;

use crate::ingress::cluster::{self, Node};

/// The README's limit, in words as `wc -w` counts them.
const README_WORDS: usize = 600;

/// Options of scripts and other programs that the pages mention without their command.
const FOREIGN_OPTIONS: &[&str] = &[
    "enable-recovery",
    "gpus-per-node",
    "gpus-per-task",
    "gres-flags",
    "load-format",
    "netns",
    "profile",
    "release",
    "tokens",
];

fn read(file: impl AsRef<Path>) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).unwrap()
}

/// The files with this extension in `folder` and its subfolders. Paths are relative to the repository root.
fn files(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(folder)).unwrap().map(Result::unwrap) {
        let path = folder.join(entry.file_name());
        if entry.path().is_dir() {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|kind| kind == extension) {
            found.push(path);
        }
    }
    found
}

/// Returns the path (relative to the repository root) and text of every page.
fn pages() -> Vec<(PathBuf, String)> {
    let mut pages = files(Path::new("docs"), "md");
    pages.extend(["README.md", "cuda/README.md", "tests/golden/README.md"].map(PathBuf::from));
    pages.sort();
    assert!(pages.len() > 10, "too few documentation pages were found");
    pages.into_iter().map(|page| (page.clone(), read(page))).collect()
}

/// The Markdown anchor of a heading.
fn anchor(heading: &str) -> String {
    let kept = heading.trim().to_lowercase();
    let kept = kept.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

fn has_heading(page: &str, name: &str) -> bool {
    page.lines().filter(|line| line.starts_with('#')).any(|line| anchor(line.trim_start_matches('#')) == name)
}

fn report(errors: Vec<String>) {
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
}

/// The parts of `text` between backticks.
fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// The cells of every table row in `text`, without the rules under the headers.
fn rows(text: &str) -> impl Iterator<Item = Vec<&str>> {
    let lines = text.lines().filter_map(|line| line.strip_prefix("| ")?.strip_suffix('|'));
    lines.map(|line| line.split('|').map(str::trim).collect())
}

/// Fails unless `page` lists exactly what the program has.
fn report_differences(page: &str, documented: &BTreeSet<String>, existing: &BTreeSet<String>) {
    let missing = existing.difference(documented).map(|item| format!("{page} lacks {item}"));
    let stale = documented.difference(existing).map(|item| format!("{page} has {item}, but the program does not"));
    report(missing.chain(stale).collect());
}

#[test]
fn the_readme_stays_short() {
    let words = read("README.md").split_whitespace().count();
    assert!(words <= README_WORDS, "README.md has {words} words, the limit is {README_WORDS}");
}

#[test]
fn links_resolve() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut errors = Vec::new();
    for (path, text) in pages() {
        for (at, _) in text.match_indices("](") {
            let target = text[at + 2..].split(')').next().unwrap();
            if target.contains("://") {
                continue;
            }
            let (file, heading) = target.split_once('#').unwrap_or((target, ""));
            let file = if file.is_empty() { root.join(&path) } else { root.join(&path).parent().unwrap().join(file) };
            let found = match heading {
                "" => file.exists(),
                heading => fs::read_to_string(&file).is_ok_and(|page| has_heading(&page, heading)),
            };
            if !found {
                errors.push(format!("{}: broken link to {target}", path.display()));
            }
        }
    }
    report(errors);
}

/// The subcommand, up to two levels deep, that `words` begin with.
fn subcommand<'a>(program: &'a Command, words: &[&str]) -> Option<&'a Command> {
    let first = program.find_subcommand(words.first()?)?;
    Some(words.get(1).and_then(|second| first.find_subcommand(second)).unwrap_or(first))
}

fn accepts_option(command: &Command, program: &Command, option: &str) -> bool {
    // It is read before clap parses the line.
    if option.trim_start_matches('-') == "config" && ["serve", "batch"].contains(&command.get_name()) {
        return true;
    }
    let known = |argument: &Arg| {
        let others = argument.get_all_aliases().unwrap_or_default();
        argument.get_long() == Some(option) || others.contains(&option)
    };
    ["help", "version"].contains(&option) || command.get_arguments().chain(program.get_arguments()).any(known)
}

#[test]
fn example_commands_use_existing_options() {
    let program = distkv::cli::command();
    let (mut errors, mut seen) = (Vec::new(), 0);
    for (path, text) in pages() {
        let inline = code_spans(&text).filter(|span| span.starts_with("distkv "));
        for line in text.lines().filter(|line| line.starts_with("    ")).chain(inline) {
            let typed = line.split(" # ").next().unwrap();
            let words: Vec<&str> = typed.split_whitespace().collect();
            let Some(at) = words.iter().position(|word| *word == "distkv" || word.ends_with("/distkv")) else {
                continue;
            };
            // Diagrams and directory trees mention `distkv` too.
            let Some(command) = subcommand(&program, &words[at + 1..]) else { continue };
            seen += 1;
            let own = words[at + 1..].iter().take_while(|word| !["|", "&&", ";", "--"].contains(word));
            for option in own.filter_map(|word| word.strip_prefix("--")) {
                let option = option.split('=').next().unwrap();
                if !accepts_option(command, &program, option) {
                    errors.push(format!(
                        "{}: {} has no --{option}: {}",
                        path.display(),
                        command.get_name(),
                        typed.trim()
                    ));
                }
            }
        }
    }
    assert!(seen > 20, "only {seen} example commands were found");
    report(errors);
}

#[test]
fn mentioned_scripts_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut errors = BTreeSet::new();
    for (path, text) in pages() {
        for (at, _) in text.match_indices("scripts/") {
            let part = |c: char| c.is_alphanumeric() || "-_./".contains(c);
            let name = text[at..].split(|c| !part(c)).next().unwrap().trim_end_matches('.');
            if !root.join(name).exists() {
                errors.insert(format!("{}: {name} does not exist", path.display()));
            }
        }
    }
    report(errors.into_iter().collect());
}

/// The subcommands that `--help` shows, by their full names, such as `bench model`.
fn commands(program: &Command) -> BTreeMap<String, &Command> {
    let mut all = BTreeMap::new();
    for command in program.get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = command.get_name();
        all.insert(name.to_owned(), command);
        all.extend(commands(command).into_iter().map(|(inner, command)| (format!("{name} {inner}"), command)));
    }
    all
}

/// The options that `--help` shows for `command` itself, by their names with the dashes.
fn options(command: &Command) -> BTreeMap<String, &Arg> {
    let shown = command.get_arguments().filter(|argument| !argument.is_hide_set());
    shown.filter_map(|argument| Some((format!("--{}", argument.get_long()?), argument))).collect()
}

/// The options of `serve`, including the global ones.
fn serve_options(program: &Command) -> BTreeMap<String, &Arg> {
    options(program).into_iter().chain(options(program.find_subcommand("serve").unwrap())).collect()
}

/// The default as `--help` shows it: a value, or the help text's own `[default: …]` if it depends on other things.
fn shown_default(option: &Arg) -> String {
    if let Some(value) = option.get_default_values().first().filter(|_| option.get_action().takes_values()) {
        return value.to_string_lossy().into_owned();
    }
    let help = option.get_long_help().or(option.get_help()).map(ToString::to_string).unwrap_or_default();
    let described = help.split_once("[default: ").and_then(|(_, rest)| rest.split_once(']'));
    described.map_or("", |(value, _)| value).to_owned()
}

/// The two parts of the options' reference: the tables for `serve`, and the table for the other commands.
fn option_reference() -> (String, String) {
    let page = read("docs/options.md");
    let (serve, others) = page.split_once("\n## Other commands\n").unwrap();
    (serve.to_owned(), others.to_owned())
}

#[test]
fn reference_has_the_options_and_defaults_of_serve() {
    let entry = |option: &str, value: &str| format!("{option} with the default {value:?}");
    let mut documented = BTreeSet::new();
    for cells in rows(&option_reference().0) {
        documented.extend(code_spans(cells[0]).map(|option| entry(option, cells[1])));
    }
    let program = distkv::cli::command();
    let serve = serve_options(&program);
    let existing: BTreeSet<String> = serve.iter().map(|(name, option)| entry(name, &shown_default(option))).collect();
    report_differences("docs/options.md", &documented, &existing);
}

#[test]
fn reference_has_the_options_of_the_other_commands() {
    let mut documented = BTreeSet::new();
    for cells in rows(&option_reference().1) {
        documented.extend(code_spans(cells[1]).map(|option| format!("{} {option}", cells[0].trim_matches('`'))));
    }
    let program = distkv::cli::command();
    let shared = serve_options(&program);
    let mut existing = BTreeSet::new();
    for (name, command) in commands(&program) {
        let own = options(command).into_keys().filter(|option| !shared.contains_key(option));
        existing.extend(own.map(|option| format!("{name} {option}")));
    }
    report_differences("docs/options.md", &documented, &existing);
}

#[test]
fn mentioned_options_exist() {
    let program = distkv::cli::command();
    let commands = commands(&program);
    let exists = |option: &str| commands.values().any(|command| accepts_option(command, &program, option));
    let mut errors = Vec::new();
    // `cli::vllm` has its own test of the page that lists vLLM's options.
    for path in files(Path::new("docs"), "md").into_iter().filter(|path| !path.ends_with("vllm.md")) {
        let text = read(&path);
        let words = code_spans(&text).filter(|span| span.starts_with("--")).flat_map(str::split_whitespace);
        for option in words.filter_map(|word| word.strip_prefix("--")?.split('=').next()) {
            if !exists(option) && !FOREIGN_OPTIONS.contains(&option) {
                errors.push(format!("{}: no command has --{option}", path.display()));
            }
        }
    }
    report(errors);
}

/// The metrics that have samples in Prometheus or OpenMetrics `text`, written as in the reference: `name{label,label}`.
fn exported_metrics(text: &str) -> BTreeSet<String> {
    let mut metrics = BTreeSet::new();
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (series, _value) = line.rsplit_once(' ').unwrap();
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        // A histogram is represented by its buckets.
        if name.ends_with("_sum") || name.ends_with("_count") {
            continue;
        }
        let labels = labels.split(',').filter_map(|label| label.split_once('=')).map(|(label, _)| label);
        let labels: Vec<&str> = labels.filter(|label| !["le", "model_name"].contains(label)).collect();
        let name = name.trim_end_matches("_bucket");
        metrics.insert(if labels.is_empty() { name.to_owned() } else { format!("{name}{{{}}}", labels.join(",")) });
    }
    metrics
}

#[test]
fn reference_has_the_metrics() {
    let dir = tempfile::tempdir().unwrap();
    cluster::model(dir.path());
    // Some metrics appear only with several ranks, on a node that can sleep, or after a request.
    let node = Node::start(dir.path(), &cluster::name(), 256, None, &["-tp", "2", "--enable-sleep-mode"]);
    assert_eq!(node.post(&json!({"prompt": [1, 2, 3], "max_tokens": 2})).0, 200);
    cluster::until("the request to be counted", || node.get("/metrics").contains("request_success_total{"));
    let mut existing = exported_metrics(&node.get("/metrics"));
    // Others appear only once a GPU has computed.
    let on_gpu = Metrics::new(Arc::new(|| EngineStats { device_ns: (1, 1), ..Default::default() }));
    existing.extend(exported_metrics(&on_gpu.encode().unwrap()));
    // These have no sample before a failover or a move.
    let source = read("crates/node/src/dispatch/stats.rs");
    for name in ["requests_continued", "requests_moved"].iter().filter(|name| source.contains(&format!("(\"{name}\"")))
    {
        existing.insert(format!("{name}_total{{reason}}"));
    }

    let page = read("docs/metrics.md");
    let documented: BTreeSet<String> = rows(&page).flat_map(|cells| code_spans(cells[1])).map(str::to_owned).collect();
    // The page does not repeat a metric under its vLLM name.
    existing.retain(|metric| metric.strip_prefix("vllm:").is_none_or(|own| !documented.contains(own)));
    report_differences("docs/metrics.md", &documented, &existing);
}

#[test]
fn every_model_family_is_documented() {
    let (_, page) = pages().into_iter().find(|(path, _)| path.ends_with("models.md")).unwrap();
    let mut names = distkv_model::gguf::supported();
    names.extend(distkv_model::hf::supported().map(|(model_type, _)| *model_type));
    report(names.into_iter().filter(|name| !page.contains(&format!("`{name}`"))).map(String::from).collect());
}

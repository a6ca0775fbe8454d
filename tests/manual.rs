//! Checks the documentation against the program: links resolve, the options that it mentions exist, the table of
//! metrics is current, and the README stays short.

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
    "network",
    "nv",
    "profile",
    "release",
    "tokens",
    "ulimit",
    "userns",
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
    pages.extend(
        ["README.md", "CONTRIBUTING.md", "SECURITY.md", "cuda/README.md", "tests/README.md", "tests/golden/README.md"]
            .map(PathBuf::from),
    );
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

#[test]
fn the_readme_stays_short() {
    let words = read("README.md").split_whitespace().count();
    assert!(words <= README_WORDS, "README.md has {words} words, the limit is {README_WORDS}");
}

#[test]
fn links_resolve() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut errors = Vec::new();
    for (path, text) in pages().into_iter().chain([("CHANGELOG.md".into(), read("CHANGELOG.md"))]) {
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
    let mut errors = Vec::new();
    let mut seen = 0;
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

/// The table row of each metric that has samples in OpenMetrics `text`, by its name.
fn metric_rows(text: &str) -> BTreeMap<String, String> {
    let mut rows = BTreeMap::new();
    for family in text.split("# HELP ").skip(1) {
        let (family_name, help) = family.lines().next().unwrap().split_once(' ').unwrap();
        let kind = family.lines().find_map(|line| line.strip_prefix("# TYPE ")?.split(' ').nth(1)).unwrap();
        let Some(sample) = family.lines().skip(1).find(|line| line.starts_with(family_name)) else { continue };
        let labels = sample.split_once('{').map_or("", |(_, labels)| labels).split(',');
        let labels = labels.filter_map(|label| Some(label.split_once('=')?.0));
        let labels = Vec::from_iter(labels.filter(|label| !["le", "model_name"].contains(label))).join(",");
        let name = if kind == "histogram" { family_name } else { sample.split(['{', ' ']).next().unwrap() };
        let labels = if labels.is_empty() { labels } else { format!("{{{labels}}}") };
        rows.insert(name.to_owned(), format!("| `{name}{labels}` | {kind} | {help} |\n"));
    }
    rows
}

/// `UPDATE_EXPECT=1` makes it rewrite the table.
#[test]
fn the_page_of_metrics_is_current() {
    let dir = tempfile::tempdir().unwrap();
    cluster::model(dir.path());
    // Some metrics appear only with several ranks, on a node that can sleep, or after a request.
    let node = Node::start(dir.path(), &cluster::name(), 256, None, &["-tp", "2", "--enable-sleep-mode"]);
    assert_eq!(node.post(&json!({"prompt": [1, 2, 3], "max_tokens": 2})).0, 200);
    cluster::until("the request to be counted", || node.get("/metrics").contains("request_success_total{"));
    let mut rows = metric_rows(&node.get("/metrics"));
    // Others appear only once a GPU has computed.
    let on_gpu = Metrics::new(Arc::new(|| EngineStats { device_ns: (1, 1), ..Default::default() }));
    rows.extend(metric_rows(&on_gpu.encode().unwrap()));
    // These have no sample before a failover or a move.
    let source = read("crates/node/src/dispatch/stats.rs");
    for name in ["requests_continued", "requests_moved"] {
        let help = source.split_once(&format!("\"{name}\",")).unwrap().1.split('"').nth(1).unwrap();
        let help = Vec::from_iter(help.split_whitespace().filter(|word| *word != "\\")).join(" ");
        rows.insert(name.to_owned(), format!("| `{name}_total{{reason}}` | counter | {help}. |\n"));
    }
    // The page does not repeat a metric under its vLLM name.
    let own = rows.iter().filter(|(name, _)| name.strip_prefix("vllm:").is_none_or(|own| !rows.contains_key(own)));
    let page = read("docs/metrics.md");
    let head = "-->\n\n| metric | type | meaning |\n|---|---|---|\n";
    let current =
        String::from_iter([page.split_once("-->").unwrap().0, head].into_iter().chain(own.map(|it| &it.1[..])));
    expect_test::expect_file![Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/metrics.md")].assert_eq(&current);
}

#[test]
fn every_model_family_is_documented() {
    let (_, page) = pages().into_iter().find(|(path, _)| path.ends_with("models.md")).unwrap();
    let mut names = distkv_model::gguf::supported();
    names.extend(distkv_model::hf::supported().map(|(model_type, _)| *model_type));
    report(names.into_iter().filter(|name| !page.contains(&format!("`{name}`"))).map(String::from).collect());
}

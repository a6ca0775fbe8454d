//! Enforces the repository's rules by scanning the source text: module layering, purity of the control plane, and
//! where unsafe code is allowed.

mod homes;
mod layers;
mod unsafe_files;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use self::unsafe_files::UNSAFE;

/// The crates whose modules each have an entry in `layers::IMPORTS`.
const LAYERED_CRATES: &[&str] = &["cluster", "compute", "engine"];
/// The crates that are a single entry. `error` has none, because every module may import it.
const WHOLE_CRATES: &[&str] = &[
    "codec", "command", "cuda", "hub", "kv", "model", "node", "schedule", "server", "sim", "support", "text", "tools",
    "workload",
];
/// Identifiers that would make the control plane impure, each with the reason.
const IMPURE: &[(&str, &str)] = &[
    ("std::net", "a socket"),
    ("std::os::", "system calls"),
    ("std::fs", "the file system"),
    ("std::io", "input or output"),
    ("std::env", "the environment"),
    ("std::thread", "a thread"),
    ("std::process", "a process"),
    ("tokio", "a runtime"),
    ("rustix", "system calls"),
    ("libc", "system calls"),
    ("Instant", "a clock"),
    ("SystemTime", "a clock"),
    ("HashMap", "nondeterministic iteration order"),
    ("HashSet", "nondeterministic iteration order"),
    ("RandomState", "unseeded randomness"),
    ("thread_rng", "unseeded randomness"),
    ("rand::rng(", "unseeded randomness"),
    ("rand::random", "unseeded randomness"),
    ("from_os_rng", "unseeded randomness"),
    ("from_entropy", "unseeded randomness"),
    ("OsRng", "unseeded randomness"),
];

struct File {
    /// Relative to `crates/` for the files there, and otherwise to the repository's root.
    path: String,
    text: String,
    /// `text` without comments.
    code: String,
}

fn tree() -> Vec<File> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut paths = Vec::new();
    let others = ["src", "fabric/src", "fabric/tests", "tests", "benches", "crates/fuzz/fuzz_targets"];
    let crates = [LAYERED_CRATES, WHOLE_CRATES].concat().into_iter().map(|name| format!("crates/{name}"));
    for folder in crates.chain(others.map(String::from)) {
        collect(&root.join(folder), &mut paths);
    }
    paths.sort();
    assert!(paths.len() > 20, "too few source files were found");
    let file = |path: &PathBuf| {
        let text = fs::read_to_string(path).unwrap();
        let path = path.strip_prefix(root).unwrap().to_str().unwrap().trim_start_matches("crates/").to_owned();
        File { path, code: without_comments(&text), text }
    };
    paths.iter().map(file).collect()
}

fn collect(folder: &Path, into: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).into_iter().flatten() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect(&path, into);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            into.push(path);
        }
    }
}

fn without_comments(text: &str) -> String {
    let code = |line: &str| line.find("//").map_or(line, |at| &line[..at]).to_owned() + "\n";
    // A `//` inside a string (a URL) also truncates the line. That can hide a violation but never causes a false one.
    text.lines().map(code).collect()
}

/// Returns true if `text` contains `word` other than as part of a longer identifier.
fn contains_word(text: &str, word: &str) -> bool {
    let part = |c: Option<char>| c.is_some_and(|c| c.is_alphanumeric() || c == '_');
    text.match_indices(word).any(|(at, _)| {
        let ends_open = word.ends_with(|c: char| !(c.is_alphanumeric() || c == '_'));
        let before = part(text[..at].chars().next_back()) && word.starts_with(|c: char| c.is_alphanumeric());
        let after = !ends_open && part(text[at + word.len()..].chars().next());
        !before && !after
    })
}

fn report(violations: Vec<String>) {
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}

#[test]
fn the_control_plane_and_its_simulation_are_pure() {
    let mut violations = Vec::new();
    // Tests of these modules are exempt: they may read the environment.
    let pure = |path: &str| {
        let folders = [
            "cluster/src/control/",
            "cluster/src/dispatch/",
            "cluster/src/lane/",
            "cluster/src/policy/",
            "cluster/src/residency/",
            "cluster/src/step_loop.rs",
            "cluster/src/transfer/",
            "cluster/src/updates/",
            "schedule/",
            "sim/",
            "workload/",
        ];
        folders.iter().any(|folder| path.starts_with(folder))
    };
    let is_test = |path: &str| path.contains("tests/") || path.starts_with("schedule/") && path.ends_with("_tests.rs");
    for file in tree().iter().filter(|f| pure(&f.path) && !is_test(&f.path)) {
        for (word, meaning) in IMPURE {
            if contains_word(&file.code, word) {
                violations.push(format!("{}: {word} ({meaning})", file.path));
            }
        }
    }
    report(violations);
}

#[test]
fn unsafe_code_is_only_in_listed_files() {
    let mut violations = Vec::new();
    let mut found = BTreeSet::new();
    for file in tree().iter().filter(|f| f.path != "tests/tidy.rs") {
        let uses =
            ["unsafe {", "unsafe fn", "unsafe impl", "unsafe extern", "unsafe trait", "unsafe(", "allow(unsafe_code)"];
        if uses.iter().any(|word| file.code.contains(word)) {
            let folder = |entry: &str| entry.ends_with('/') && file.path.starts_with(entry);
            if let Some(entry) = UNSAFE.iter().find(|entry| **entry == file.path || folder(entry)) {
                found.insert(*entry);
            } else {
                violations.push(format!("{}: unsafe code outside the list in tests/tidy.rs", file.path));
            }
        }
    }
    let unused = UNSAFE.iter().filter(|path| !found.contains(**path));
    violations.extend(unused.map(|path| format!("{path}: listed in tests/tidy.rs but has no unsafe code")));
    report(violations);
}

#[test]
fn no_todo_markers_or_debug_macros() {
    let mut violations = Vec::new();
    for file in tree().iter().filter(|f| f.path != "tests/tidy.rs") {
        for word in ["todo!", "unimplemented!", "dbg!"] {
            if contains_word(&file.code, word) {
                violations.push(format!("{}: {word}", file.path));
            }
        }
        for word in ["TODO", "FIXME", "XXX", "HACK"] {
            if contains_word(&file.text, word) {
                violations.push(format!("{}: {word}", file.path));
            }
        }
    }
    report(violations);
}

/// A test that binds a fixed port fails when another such test runs concurrently.
#[test]
fn tests_use_ephemeral_ports() {
    let mut violations = Vec::new();
    for file in tree().iter().filter(|f| f.path != "tests/tidy.rs") {
        // Unit tests are at the end of their files.
        let tests = if file.path.contains("tests") { 0 } else { file.text.find("#[cfg(test)]").unwrap_or(usize::MAX) };
        let Some(text) = file.text.get(tests..) else { continue };
        for host in ["127.0.0.1:", "localhost:", "0.0.0.0:", "[::1]:"] {
            for (at, _) in text.match_indices(host) {
                let port: String = text[at + host.len()..].chars().take_while(char::is_ascii_digit).collect();
                let bound = text[..at].lines().last().is_some_and(|line| {
                    ["bind", "listen", "tcp://"].iter().any(|word| line.to_lowercase().contains(word))
                });
                if bound && !["", "0", "1"].contains(&port.as_str()) {
                    violations.push(format!("{}: binds the fixed port {host}{port}", file.path));
                }
            }
        }
    }
    report(violations);
}

#[test]
fn the_source_scanners_work() {
    assert!(
        contains_word("use std::time::Instant;", "Instant")
            && !contains_word("InstantX", "Instant")
            && !contains_word("MyInstant", "Instant")
    );
    assert!(contains_word("let x = rand::rng();", "rand::rng(") && !contains_word("unhappy_tokio_ish", "tokio"));
    assert_eq!(without_comments("a // HashMap\nb"), "a \nb\n");
}

//! Checks the documentation against the program: links resolve, example commands use existing options, and every option
//! is documented.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use clap::Command;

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
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut pages = files(Path::new("docs"), "md");
    pages.extend(["README.md", "cuda/README.md", "tests/golden/README.md"].map(PathBuf::from));
    pages.sort();
    assert!(pages.len() > 10, "too few documentation pages were found");
    pages.into_iter().map(|page| (page.clone(), fs::read_to_string(root.join(page)).unwrap())).collect()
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
    let known = |argument: &clap::Arg| {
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
        for line in text.lines().filter(|line| line.starts_with("    ")) {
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

#[test]
fn every_option_is_documented() {
    fn options(command: &Command, into: &mut BTreeSet<String>) {
        let shown = command.get_arguments().filter(|argument| !argument.is_hide_set());
        into.extend(shown.filter_map(|argument| argument.get_long().map(|name| format!("--{name}"))));
        command.get_subcommands().filter(|command| !command.is_hide_set()).for_each(|command| options(command, into));
    }
    let mut all = BTreeSet::new();
    options(&distkv::cli::command(), &mut all);
    assert!(all.len() > 50, "{all:?}");
    let manual: String = pages().into_iter().map(|(_, text)| text).collect();
    let part = |c: char| c.is_ascii_alphanumeric() || c == '-';
    let documented: BTreeSet<&str> = manual.split(|c| !part(c)).collect();
    report(all.iter().filter(|option| !documented.contains(option.as_str())).cloned().collect());
}

/// Returns the first string of each row, such as `("llama", …`, of the constant `table` in a source file.
fn first_names(file: &str, table: &str) -> Vec<String> {
    let source = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).unwrap();
    let (_, rest) = source.split_once(&format!("const {table}: ")).expect(table);
    let (rows, _) = rest.split_once("];\n").unwrap();
    let names = rows.split("(\"").skip(1).map(|row| row.split('"').next().unwrap().to_owned());
    let names: Vec<String> = names.collect();
    assert!(names.len() > 1, "cannot parse the table {table}");
    names
}

#[test]
fn every_model_family_is_documented() {
    let (_, page) = pages().into_iter().find(|(path, _)| path.ends_with("models.md")).unwrap();
    let mut names = first_names("model/src/gguf/family.rs", "ARCHITECTURES");
    names.extend(distkv::model::hf::supported().map(|(model_type, _)| model_type.to_string()));
    report(names.into_iter().filter(|name| !page.contains(&format!("`{name}`"))).collect());
}

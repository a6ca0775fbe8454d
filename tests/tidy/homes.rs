//! A node's life is in one crate, and the types on a request's path can be found by their names.

use std::collections::BTreeMap;

use super::{contains_word, report, tree};

/// Each folder with the names that its code must not use.
const FOREIGN: [(&str, &[&str]); 2] = [
    // The program neither assembles a node nor prepares a prompt.
    ("src/", &["Instance::", "NodeConfig", "NodeControl", "ModelParts", "Residence", "ChatTemplate", "EngineRequest"]),
    // The server neither has a state machine of the node nor feeds one.
    (
        "server/src/",
        &["residency::", "Residency", "ResidenceOrder", "Dispatcher", "DispatchEvent", "Runner", "Instance::"],
    ),
];
/// No other type of the workspace has the name of one that these folders and files export.
const UNIQUE: [&str; 5] =
    ["node/", "server/", "command/src/serve/", "cluster/src/dispatch/", "engine/src/engine/handle.rs"];

#[test]
fn the_program_and_the_server_leave_the_nodes_life_to_its_crate() {
    let mut violations = Vec::new();
    for file in tree() {
        let words = FOREIGN.iter().filter(|(folder, _)| file.path.starts_with(folder)).flat_map(|(_, words)| *words);
        let used = words.filter(|word| contains_word(&file.code, word));
        violations.extend(used.map(|word| format!("{} uses {word}, which belongs to crates/node", file.path)));
    }
    report(violations);
}

/// The name of the type that a line declares for other modules.
fn exported(line: &str) -> Option<&str> {
    let mut words = line.strip_prefix("pub")?.split(' ').skip(1);
    let kind = words.next()?;
    let name = words.next()?;
    ["struct", "enum", "trait", "type"].contains(&kind).then(|| name.split(|c: char| !c.is_alphanumeric()).next())?
}

#[test]
fn the_types_of_a_node_and_of_its_requests_have_unique_names() {
    let files = tree();
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for file in files.iter().filter(|file| !file.path.contains("test") && !file.path.starts_with("benches/")) {
        file.code.lines().filter_map(exported).for_each(|name| by_name.entry(name).or_default().push(&file.path));
    }
    assert!(by_name.len() > 1000, "too few types were found");
    let is_bound = |path: &&String| UNIQUE.iter().any(|start| path.starts_with(start));
    let shared = by_name.iter().filter(|(_, paths)| paths.len() > 1 && paths.iter().any(is_bound));
    report(shared.map(|(name, paths)| format!("{name} is declared in {paths:?}")).collect());
}

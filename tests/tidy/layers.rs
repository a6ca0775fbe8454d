//! Which modules and crates may import each other.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use super::{File, LAYERED_CRATES, WHOLE_CRATES, contains_word, report, tree};

/// The entry `node` is the engine's module.
const NODE_CRATE: &str = "distkv_node";
/// Only the program may depend on these crates, so that a change to one of them rebuilds nothing else.
const LEAVES: &[&str] = &["sim", "tools"];

/// For each module or crate: those that it may import. The program in `src/` may import anything.
const IMPORTS: &[(&str, &[&str])] = &[
    ("codec", &["kv"]),
    ("e2m1", &[]),
    ("e4m3", &[]),
    ("kv", &[]),
    ("support", &[]),
    ("workload", &["kv"]),
    ("progress", &[]),
    ("watchdog", &["progress"]),
    ("unused", &["support"]),
    ("control", &["codec", "kv", "schedule"]),
    ("schedule", &["codec", "kv", "workload"]),
    ("lane", &["codec", "kv", "control", "schedule", "transfer"]),
    ("step_loop", &["schedule", "lane"]),
    ("policy", &["kv", "control", "schedule"]),
    ("residency", &["codec", "kv", "control", "schedule", "policy"]),
    ("dispatch", &["codec", "kv", "control", "schedule", "policy", "residency", "updates"]),
    (
        "sim",
        &[
            "codec",
            "kv",
            "workload",
            "planted",
            "control",
            "schedule",
            "lane",
            "step_loop",
            "policy",
            "residency",
            "dispatch",
            "transfer",
            "updates",
        ],
    ),
    // The state machine in `cluster`, and its driver in `engine`.
    ("transfer", &["codec", "kv", "control", "schedule", "device", "event"]),
    ("event", &[]),
    ("device", &["e4m3", "kv", "progress"]),
    ("cuda", &["e4m3", "kv", "progress", "device"]),
    ("attention", &["codec", "kv", "control", "schedule", "lane", "progress", "device", "event", "model", "unused"]),
    ("text", &["support", "kv"]),
    ("model", &["support", "e2m1", "e4m3", "kv", "progress", "device", "cuda", "text"]),
    ("hub", &["support", "text", "model"]),
    // Also a state machine in `cluster`. The part in `engine` reads the files.
    ("updates", &["codec", "kv", "schedule", "device", "model", "watchdog"]),
    ("qualify", &["support", "kv", "device", "cuda", "model", "parallel"]),
    ("outputs", &["kv", "device", "model"]),
    (
        "parallel",
        &[
            "outputs",
            "codec",
            "kv",
            "control",
            "schedule",
            "lane",
            "device",
            "attention",
            "model",
            "progress",
            "watchdog",
            "updates",
        ],
    ),
    (
        "engine",
        &[
            "outputs",
            "kv",
            "control",
            "policy",
            "schedule",
            "lane",
            "device",
            "attention",
            "model",
            "text",
            "parallel",
            "transfer",
            "updates",
            "unused",
            "step_loop",
            "progress",
            "watchdog",
        ],
    ),
    (
        "node",
        &[
            "codec",
            "updates",
            "residency",
            "watchdog",
            "unused",
            "support",
            "kv",
            "control",
            "policy",
            "transfer",
            "event",
            "schedule",
            "lane",
            "device",
            "cuda",
            "attention",
            "model",
            "qualify",
            "parallel",
            "engine",
        ],
    ),
    (
        "server",
        &[
            "support",
            "codec",
            "e4m3",
            "kv",
            "watchdog",
            "control",
            "schedule",
            "device",
            "attention",
            "model",
            "text",
            "updates",
            "engine",
            "node",
            "dispatch",
            "command",
            NODE_CRATE,
        ],
    ),
    ("self_test", &["e4m3", "kv", "schedule", "device", "cuda", "attention", "model", "qualify", "engine", "node"]),
    (
        "command",
        &[
            "support", "kv", "workload", "control", "schedule", "device", "cuda", "text", "model", "hub", "qualify",
            "parallel", "engine", "node",
        ],
    ),
    (
        NODE_CRATE,
        &[
            "support",
            "codec",
            "kv",
            "watchdog",
            "control",
            "schedule",
            "policy",
            "residency",
            "dispatch",
            "updates",
            "device",
            "cuda",
            "attention",
            "model",
            "text",
            "hub",
            "transfer",
            "qualify",
            "parallel",
            "engine",
            "node",
            "command",
        ],
    ),
    (
        "tools",
        &[
            "support",
            "e4m3",
            "kv",
            "workload",
            "progress",
            "control",
            "transfer",
            "schedule",
            "event",
            "device",
            "cuda",
            "attention",
            "model",
            "qualify",
            "engine",
            "node",
            "command",
        ],
    ),
];

/// Modules that may import the fabric.
const FABRIC_USERS: &[&str] =
    &["attention", "transfer", "event", "parallel", "engine", "node", "self_test", "command", NODE_CRATE, "tools"];
/// The only fabric items that other modules, such as `kv` and `device`, may use: registrable memory, errors, the
/// callback that wakes a thread, NCCL between the GPUs of one instance, and the search for NVIDIA's libraries.
const MEMORY_ONLY: &[&str] = &[
    "distkv_fabric::Memory",
    "distkv_fabric::GpuRange",
    "distkv_fabric::GpuError",
    "distkv_fabric::GpuQueue",
    "distkv_fabric::Dmabuf",
    "distkv_fabric::Waker",
    "distkv_fabric::Result",
    "distkv_fabric::Error",
    "distkv_fabric::nccl::instance",
    "distkv_fabric::wheels",
];

/// The only fabric items that `lane` and `sim` may use: plain values that appear in messages.
const NAMES_ONLY: &[&str] = &["distkv_fabric::Address", "distkv_fabric::Notify", "distkv_fabric::RemoteKey"];

/// The entry of [`IMPORTS`] that a source file belongs to.
fn module(path: &str) -> Option<&str> {
    let (folder, rest) = path.split_once("/src/")?;
    entry(folder, rest.split(['/', '.']).next()?).filter(|name| *name != "lib")
}

/// The entry of [`IMPORTS`] for the top-level module `name` of the crate in `folder`.
fn entry<'a>(folder: &'a str, name: &'a str) -> Option<&'a str> {
    if LAYERED_CRATES.contains(&folder) {
        return Some(name);
    }
    WHOLE_CRATES.contains(&folder).then_some(if folder == "node" { NODE_CRATE } else { folder })
}

/// The entries of [`IMPORTS`] that a source file uses, in its own crate and in others.
fn imported_entries(file: &File) -> BTreeSet<String> {
    let own = file.path.split('/').next().unwrap();
    let crates =
        [LAYERED_CRATES, WHOLE_CRATES].concat().into_iter().map(|folder| (folder, format!("distkv_{folder}::")));
    let mut entries = BTreeSet::new();
    for (folder, prefix) in crates.chain([(own, "crate::".into())]) {
        entries.extend(imported(&file.code, &prefix).iter().filter_map(|name| entry(folder, name)).map(String::from));
    }
    entries
}

/// Returns the segment that follows `prefix` in every path of `code`. Groups are expanded: with the prefix `crate::`,
/// `crate::{kv::x, control}` gives `kv` and `control`.
fn imported(code: &str, prefix: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    // A path at the start of a string is the name of a log target.
    for (at, _) in code.match_indices(prefix).filter(|(at, _)| !code[..*at].ends_with('"')) {
        let rest = &code[at + prefix.len()..];
        match rest.strip_prefix('{') {
            None => names.extend(first_name(rest)),
            Some(group) => {
                let mut depth = 0;
                let mut start = 0;
                for (i, c) in group.char_indices() {
                    match c {
                        '{' => depth += 1,
                        '}' if depth == 0 => {
                            names.extend(first_name(&group[start..i]));
                            break;
                        }
                        '}' => depth -= 1,
                        ',' if depth == 0 => {
                            names.extend(first_name(&group[start..i]));
                            start = i + 1;
                        }
                        _ => {}
                    }
                }
            }
        }
    }
    names
}

fn first_name(path: &str) -> Option<String> {
    let name: String = path.trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
    (!name.is_empty()).then_some(name)
}

#[test]
fn modules_import_downwards_only() {
    let mut violations = Vec::new();
    for file in tree() {
        if let Some(module) = module(&file.path) {
            let Some((_, allowed)) = IMPORTS.iter().find(|(name, _)| *name == module) else {
                violations.push(format!("{}: the module {module} has no entry in IMPORTS", file.path));
                continue;
            };
            for name in imported_entries(&file) {
                let known = IMPORTS.iter().any(|(module, _)| *module == name);
                if known && name != module && !allowed.contains(&name.as_str()) {
                    violations.push(format!("{}: {module} imports {name}, which is not in a lower layer", file.path));
                }
            }
            if !FABRIC_USERS.contains(&module) {
                let mut rest = file.code.clone();
                let known = if ["lane", "sim"].contains(&module) { NAMES_ONLY } else { MEMORY_ONLY };
                // `use distkv_fabric::{A, B};` counts as `distkv_fabric::A` and `distkv_fabric::B`.
                for line in file.code.lines().filter(|line| line.starts_with("use distkv_fabric::{")) {
                    let names = line.trim_end_matches("};").split(['{', ',']).skip(1);
                    rest = rest.replace(
                        line,
                        &names.map(|name| format!("distkv_fabric::{} ", name.trim())).collect::<String>(),
                    );
                }
                known.iter().for_each(|name| rest = rest.replace(name, ""));
                let tests = file.path.contains("tests");
                if rest.contains("distkv_fabric") && !tests {
                    violations.push(format!("{}: {module} uses fabric items outside its allowlist", file.path));
                }
            }
        } else if file.path.starts_with("fabric/") && contains_word(&file.code, "distkv::") {
            violations.push(format!("{}: the fabric must not depend on distkv", file.path));
        }
    }
    report(violations);
}

/// The modules of the model crate, from the lowest layer up. Each may import those before it. `declarations` stands for
/// the files in `blocks/` that declare tensors, which the layers below the other files of a block rely on.
const MODEL_LAYERS: &str = "allocator splitmix generator fields mapping rope owned sampler hook linear config routing weights \
    order naming params spec declarations kv_scales share buffers work fingerprint stream sites loader residual blocks layer forward \
    gguf_file families safetensors hf gguf vision encoder load adapter transformer synth";

#[test]
fn the_modules_of_the_model_form_layers() {
    let rank = |name: &str| MODEL_LAYERS.split(' ').position(|layer| layer == name);
    let mut violations = Vec::new();
    let mut checked = 0;
    for file in tree().into_iter().filter(|file| !file.path.contains("test")) {
        let Some(path) = file.path.strip_prefix("model/src/").filter(|path| *path != "lib.rs") else { continue };
        let path = path.trim_end_matches(".rs").trim_end_matches("/mod");
        let declares = ["blocks", "blocks/memory", "blocks/outer"].contains(&path)
            || path.starts_with("blocks/") && path.ends_with("/tensors");
        let module = if declares { "declarations" } else { path.split('/').next().unwrap() };
        let own = rank(module).unwrap_or_else(|| panic!("{module} is not in MODEL_LAYERS"));
        let code = file.code.split("#[cfg(test)]\nmod tests {").next().unwrap();
        let root = path.split('/').count();
        for name in imported(&code.replace(&"super::".repeat(root), "crate::"), "crate::") {
            checked += 1;
            if rank(&name) > Some(own) && !(declares && name == "blocks") {
                violations.push(format!("{}: {module} imports {name}, which is not in a lower layer", file.path));
            }
        }
    }
    assert!(checked > 300, "too few imports were found");
    report(violations);
}

#[test]
fn only_the_program_depends_on_the_leaves() {
    let mut violations = Vec::new();
    let crates =
        [LAYERED_CRATES, WHOLE_CRATES, &["error", "fuzz"]].concat().into_iter().map(|name| format!("crates/{name}"));
    for folder in crates.chain(["fabric".into()]) {
        let manifest =
            fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(&folder).join("Cargo.toml")).unwrap();
        let used = LEAVES.iter().filter(|leaf| manifest.contains(&format!("\ndistkv-{leaf}")));
        violations.extend(used.map(|leaf| format!("{folder} depends on the leaf {leaf}")));
    }
    report(violations);
}

#[test]
fn no_crate_is_named_through_another() {
    let roots = tree().into_iter().filter(|file| file.path.ends_with("src/lib.rs"));
    let offenders = roots.filter(|file| file.code.contains("pub use distkv_"));
    report(offenders.map(|file| format!("{} re-exports another crate", file.path)).collect());
}

#[test]
fn the_files_of_the_scheduler_import_each_other_without_a_cycle() {
    let files = tree();
    let mut imports = BTreeMap::new();
    for file in files.iter().filter(|file| !file.path.contains("tests") && !file.path.contains("fake_model")) {
        let Some(path) = file.path.strip_prefix("schedule/src/") else { continue };
        let name = path.trim_end_matches(".rs").trim_end_matches("/mod").replace('/', "::");
        let parent = name.rfind("::").map_or("", |at| &name[..at + 2]);
        let mut paths = Vec::new();
        for line in file.code.lines().filter_map(|line| line.trim_start_matches("pub ").strip_prefix("use ")) {
            let path = match (line.strip_prefix("super::"), line.strip_prefix("crate::")) {
                (Some(path), _) => format!("{parent}{path}"),
                (_, Some(path)) => path.to_owned(),
                _ => format!("{name}::{line}"),
            };
            let (prefix, group) = path.split_once('{').unwrap_or(("", &path));
            paths.extend(group.split(',').map(|item| format!("{prefix}{}::", item.trim_matches([' ', '}', ';']))));
        }
        imports.insert(format!("{name}::"), paths);
    }
    assert!(imports.len() > 20, "too few source files were found");
    // A path belongs to the longest module name that it starts with.
    let names: Vec<String> = imports.keys().cloned().collect();
    let owner = |path: &String| names.iter().rfind(|name| path.starts_with(*name));
    // Files that import none of the remaining ones are removed, until only cycles and their users are left.
    let is_leaf = |name: &String, left: &BTreeMap<String, Vec<String>>| {
        left[name].iter().filter_map(owner).all(|other| other == name || !left.contains_key(other))
    };
    while let Some(leaf) = imports.keys().find(|name| is_leaf(name, &imports)).cloned() {
        imports.remove(&leaf);
    }
    report(imports.keys().map(|name| format!("schedule::{name}* is in an import cycle, or depends on one")).collect());
}

#[test]
fn imports_are_found() {
    let code = "use crate::{kv::{pool, table}, control::x};\nuse crate::engine; crate::device::cpu::f()";
    assert_eq!(imported(code, "crate::").into_iter().collect::<Vec<_>>(), ["control", "device", "engine", "kv"]);
    assert_eq!(module("kv/src/table.rs"), Some("kv"));
    assert_eq!(module("engine/src/node/mod.rs"), Some("node"));
    assert_eq!((module("engine/src/lib.rs"), module("src/cli/mod.rs")), (None, None));
    let code = "use distkv_cluster::{lane, control::x}; use distkv_model::load; use distkv_node::y;".into();
    let file = File { path: "server/src/job.rs".into(), text: String::new(), code };
    assert_eq!(imported_entries(&file).into_iter().collect::<Vec<_>>(), ["control", NODE_CRATE, "lane", "model"]);
}

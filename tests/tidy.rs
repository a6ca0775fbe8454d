//! The tree's rules, held by reading it as text: who may import whom, what the
//! control plane may not touch, where unsafe code lives, how long a file is.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The files that may contain unsafe code. A new one needs a reason.
const UNSAFE: &[&str] = &[
    "fabric/src/gpu.rs",                           // who promises that a range of a GPU's memory stays
    "fabric/src/memory.rs",                        // mapping shared memory
    "fabric/src/nccl/library.rs",                  // NCCL, opened at run time
    "fabric/src/nccl/pair.rs",                     // its copies without a transport around them
    "fabric/src/nccl/wires.rs",                    // copies between ranges of GPUs' memory, which it holds
    "fabric/src/nccl/wires/tests.rs",              // a queue of no GPU
    "fabric/src/ofi/endpoint.rs",                  // calls of libfabric, which reads and writes messages
    "fabric/src/ofi/survey.rs",                    // what libfabric lists
    "fabric/src/ofi/sys.rs",                       // libfabric, opened at run time
    "fabric/src/shm/ring.rs",                      // atomics in memory that two processes map
    "fabric/src/tcp/batch.rs",                     // io_uring submissions point into registered regions
    "fabric/src/tcp/io.rs",                        // sending from and receiving into registered regions
    "fabric/src/verbs/device/open.rs",             // calls of libibverbs, freed in order
    "fabric/src/verbs/device/reach.rs",            // registers what it was promised to stay
    "fabric/src/verbs/objects.rs",                 // calls of libibverbs; chains of requests on the stack
    "fabric/src/verbs/request.rs",                 // requests as the library takes them, written in place
    "fabric/src/verbs/sys.rs",                     // libibverbs, opened at run time
    "fabric/src/verbs/sys/types.rs",               // pointers to functions of libibverbs and its drivers
    "fabric/tests/hca_conformance.rs",             // calls the software HCA as C programs do
    "fabric/tests/common/rig.rs",                  // as above
    "fabric/tests/software_hca/",                  // implements the C interface of libibverbs
    "fabric/tests/verbs_device.rs",                // a range that stands for a GPU's
    "fabric/tests/verbs_faults/gpu.rs",            // host memory that stands for a GPU's
    "fabric/tests/verbs_hot_path/rig.rs",          // functions that callgrind finds by name
    "tests/dist/mod.rs",                           // names libibverbs for the process, before it has threads
    "fabric/tests/verbs_hot_path/quiet.rs",        // a seccomp filter that counts system calls
    "compute/src/device/cpu/activations.rs",       // instruction sets
    "compute/src/device/cpu/amx.rs",               // tile instructions; asking the kernel for them
    "compute/src/device/cpu/attention.rs",         // threads write disjoint rows; instruction sets
    "compute/src/device/cpu/attention_few.rs",     // instruction sets
    "compute/src/device/cpu/attention_many.rs",    // instruction sets
    "compute/src/device/cpu/bandwidth.rs",         // instruction sets
    "compute/src/device/cpu/buffer.rs",            // aligned memory that threads share by rows
    "compute/src/device/cpu/dot.rs",               // instruction sets
    "compute/src/device/cpu/experts.rs",           // threads write disjoint rows
    "compute/src/device/cpu/format.rs",            // instruction sets
    "compute/src/device/cpu/format_blocks.rs",     // instruction sets
    "compute/src/device/cpu/format_dots.rs",       // instruction sets
    "compute/src/device/cpu/gemm.rs",              // instruction sets; threads write disjoint columns
    "compute/src/device/cpu/gemv.rs",              // instruction sets; threads write disjoint columns
    "compute/src/device/cpu/gemv_dots.rs",         // instruction sets; threads write disjoint columns
    "compute/src/device/cpu/kv_view.rs",           // the pool's bytes as keys and values
    "compute/src/device/cpu/matrix.rs",            // threads pack disjoint panels
    "compute/src/device/cpu/product.rs",           // instruction sets; threads write disjoint columns
    "compute/src/device/cpu/reference.rs",         // the pool's bytes as keys and values
    "compute/src/device/cpu/row_kernels.rs",       // instruction sets
    "compute/src/device/cpu/rows.rs",              // threads write disjoint rows
    "compute/src/device/cpu/simd.rs",              // instruction sets
    "compute/src/device/cpu/spread.rs",            // instruction sets; threads write disjoint columns
    "compute/src/device/cpu/threads.rs",           // a loop's closure lent to the workers while its caller waits
    "compute/src/device/cuda/attention/paged.rs",  // launches of kernels over addresses
    "compute/src/device/cuda/driver/bandwidth.rs", // as above
    "compute/src/device/cuda/gemm/cublaslt.rs",    // calls of cuBLASLt
    "compute/src/device/cuda/gemm/chain.rs",       // launches of kernels over addresses
    "compute/src/device/cuda/gemm/sm90.rs",        // launches of kernels over addresses
    "compute/src/device/cuda/sampling/sampler.rs", // as above
    "compute/src/device/cuda/exchange/batched_copy.rs", // launches of a kernel over addresses
    "compute/src/device/cuda/driver/mod.rs",       // calls of the CUDA driver
    "compute/src/device/cuda/moe/experts.rs",      // launches of kernels over addresses
    "compute/src/device/cuda/moe/gemv.rs",         // launches of kernels over addresses
    "compute/src/device/cuda/gemm/fp8.rs",         // launches of kernels over addresses
    "compute/src/device/cuda/exchange/holder.rs",  // launches; words that a GPU and its host both write
    "compute/src/device/cuda/exchange/inbox.rs",   // memory of GPUs that several processes map
    "compute/src/device/cuda/driver/kernels.rs",   // launches of kernels; tensor maps
    "compute/src/device/cuda/exchange/lanes.rs",   // launches; words that a GPU and its host both write
    "compute/src/device/cuda/gemm/linear.rs",      // launches of kernels over addresses
    "compute/src/device/cuda/gemm/load.rs",        // as above
    "compute/src/device/cuda/moe/gemm_sm90.rs",    // launches of kernels over addresses
    "compute/src/device/cuda/driver/memory.rs",    // the GPU's memory, and the host's that it reaches
    "compute/src/device/cuda/gemm/quantized.rs",   // launches of kernels over addresses
    "compute/src/device/cuda/driver/deferred_free.rs", // asks after streams of others
    "compute/src/device/cuda/rows.rs",             // launches of kernels over addresses
    "compute/src/device/cuda/attention/short.rs",  // launches of kernels over addresses
    "compute/src/device/cuda/driver/symbols.rs",   // looks functions of libraries up
    "compute/src/device/cuda/exchange/host_tier.rs", // launches of a kernel over addresses
    "compute/src/device/cuda/attention/head512.rs", // likewise
    "compute/src/device/cuda/attention/dequantize_kv.rs", // launches of kernels over addresses
    "compute/src/device/disk/block.rs",            // threads and the kernel write to disjoint memory
    "compute/src/device/disk/cached.rs",           // a system call that no crate has
    "compute/src/device/disk/reader.rs",           // a ring of memory that is read into
    "compute/src/device/disk/tests.rs",            // memory to read into
    "compute/src/device/disk/uring.rs",            // reads that io_uring is given
    "compute/src/device/mailbox.rs",               // slots while the peer does not write them; words that both write
    "compute/src/device/nvtx.rs",                  // a library for profilers, opened at run time
    "src/cli/pmi.rs",                              // a socket of the launcher's, by its number
    "src/main.rs",                                 // sets a variable of the CUDA driver before there are threads
    "src/model/mapping.rs",                        // mapping files of weights
    "tests/gpu/check.rs",                          // as src/main.rs
    "tests/gpu/exchange.rs",                       // holds a stream back until a word is written
    "compute/tests/cpu_allocations.rs",            // an allocator that counts
];

/// For each module of the library: the modules it may import. `main` and `lib`
/// may import anything.
const IMPORTS: &[(&str, &[&str])] = &[
    ("codec", &["kv"]),
    ("e4m3", &[]),
    ("kv", &[]),
    ("log", &[]),
    ("control", &["codec", "kv"]),
    ("schedule", &["kv"]),
    ("lane", &["codec", "kv", "control", "schedule"]),
    ("sim", &["kv", "control", "schedule", "lane"]),
    ("device", &["e4m3", "kv"]),
    ("attention", &["codec", "kv", "control", "schedule", "lane", "device"]),
    ("model", &["e4m3", "kv", "device", "attention"]),
    ("engine", &["kv", "control", "schedule", "lane", "device", "attention", "model"]),
    ("node", &["kv", "control", "schedule", "device", "attention", "model", "engine"]),
    ("ingress", &["codec", "kv", "control", "model", "engine", "node"]),
    ("server", &["kv", "control", "schedule", "device", "attention", "model", "engine", "node", "ingress"]),
    ("args", &["log", "kv", "control", "schedule", "sim", "device", "attention", "model", "engine", "node"]),
    ("bench", &["e4m3", "kv", "control", "schedule", "sim", "device", "model", "engine", "node", "args"]),
    (
        "cli",
        &[
            "log",
            "e4m3",
            "kv",
            "control",
            "schedule",
            "sim",
            "device",
            "attention",
            "model",
            "engine",
            "node",
            "ingress",
            "server",
            "args",
            "bench",
        ],
    ),
];

/// Modules that may import the fabric.
const ON_THE_FABRIC: &[&str] = &["attention", "engine", "node", "server", "args", "bench", "cli"];
/// What `kv` and `device` may know of it: memory to register, and its errors.
const MEMORY_ONLY: &[&str] = &[
    "distkv_fabric::Memory",
    "distkv_fabric::GpuRange",
    "distkv_fabric::GpuQueue",
    "distkv_fabric::Dmabuf",
    "distkv_fabric::Result",
    "distkv_fabric::Error",
];

/// What `lane` and `sim` may know of it: the names of things that travel.
const NAMES_ONLY: &[&str] = &["distkv_fabric::Address", "distkv_fabric::Notify", "distkv_fabric::RemoteKey"];

/// Words that would make the control plane impure, beside what they mean.
const IMPURE: &[(&str, &str)] = &[
    ("std::net", "a socket"),
    ("std::os::", "the system"),
    ("std::fs", "the file system"),
    ("std::io", "input or output"),
    ("std::env", "the environment"),
    ("std::thread", "a thread"),
    ("std::process", "a process"),
    ("tokio", "a runtime"),
    ("rustix", "the system"),
    ("libc", "the system"),
    ("Instant", "a clock"),
    ("SystemTime", "a clock"),
    ("HashMap", "iteration in an order of chance"),
    ("HashSet", "iteration in an order of chance"),
    ("RandomState", "chance without a seed"),
    ("thread_rng", "chance without a seed"),
    ("rand::rng(", "chance without a seed"),
    ("rand::random", "chance without a seed"),
    ("from_os_rng", "chance without a seed"),
    ("from_entropy", "chance without a seed"),
    ("OsRng", "chance without a seed"),
];

const MAX_LINES: usize = 700;
/// Most lines of a function.
const MAX_FUNCTION: usize = 100;
/// Functions that are longer; none is added.
const LONG_FUNCTIONS: &[(&str, &str)] = &[
    ("compute/src/device/cpu/attention.rs", "run"), // two parallel loops and what they share
    ("compute/src/device/cuda/attention/paged.rs", "run"), // the arguments of four kernels
    ("kv/src/tests.rs", "apply"),                   // a match over every operation
    ("fabric/tests/layout/verbs.rs", "constant_values"), // a table
    ("tests/gpu/partials.rs", "partials"),          // a check, step by step
];
/// What may stand before `fn`.
const MODIFIERS: &[&str] = &["const", "async", "unsafe", "extern", "\"C\"", "super)", "crate)"];

struct File {
    path: String,
    /// As it stands.
    text: String,
    /// Without comments.
    code: String,
}

fn tree() -> Vec<File> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut paths = Vec::new();
    for folder in
        ["src", "cluster", "compute", "fabric/src", "fabric/tests", "kv", "tests", "benches", "fuzz/fuzz_targets"]
    {
        collect(&root.join(folder), &mut paths);
    }
    paths.sort();
    assert!(paths.len() > 20, "the tree is here");
    let file = |path: &PathBuf| {
        let text = fs::read_to_string(path).unwrap();
        let path = path.strip_prefix(root).unwrap().to_str().unwrap().to_owned();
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
    // `//` inside a string (an address) cuts the rest of a line off, which may
    // hide a fault but invents none.
    text.lines().map(code).collect()
}

/// The module a file of `src/`, `cluster/src/`, `compute/src/` or `kv/src/` belongs to.
fn module(path: &str) -> Option<&str> {
    if path.starts_with("kv/src/") {
        return Some("kv");
    }
    let rest = path.split_once("src/").filter(|(above, _)| ["", "cluster/", "compute/"].contains(above))?.1;
    let name = rest.split(['/', '.']).next()?;
    (!["main", "lib"].contains(&name)).then_some(name)
}

/// Is `word` in `text` as a whole word at its two ends?
fn has(text: &str, word: &str) -> bool {
    let part = |c: Option<char>| c.is_some_and(|c| c.is_alphanumeric() || c == '_');
    text.match_indices(word).any(|(at, _)| {
        let ends_open = word.ends_with(|c: char| !(c.is_alphanumeric() || c == '_'));
        let before = part(text[..at].chars().next_back()) && word.starts_with(|c: char| c.is_alphanumeric());
        let after = !ends_open && part(text[at + word.len()..].chars().next());
        !before && !after
    })
}

/// Paths that begin with `crate::` in `code`, groups at the first level
/// resolved: `crate::{kv::x, control}` gives `kv` and `control`.
fn imported(code: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (at, _) in code.match_indices("crate::") {
        let rest = &code[at + "crate::".len()..];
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

fn report(faults: Vec<String>) {
    assert!(faults.is_empty(), "\n{}\n", faults.join("\n"));
}

#[test]
fn modules_import_downwards_only() {
    let mut faults = Vec::new();
    for file in tree() {
        if let Some(module) = module(&file.path) {
            let Some((_, allowed)) = IMPORTS.iter().find(|(name, _)| *name == module) else {
                faults.push(format!("{}: the module {module} has no line in IMPORTS", file.path));
                continue;
            };
            for name in imported(&file.code) {
                let known = IMPORTS.iter().any(|(module, _)| *module == name);
                if known && name != module && !allowed.contains(&name.as_str()) {
                    faults.push(format!("{}: {module} imports {name}, which lies above it or beside it", file.path));
                }
            }
            if !ON_THE_FABRIC.contains(&module) {
                let mut rest = file.code.clone();
                let known = if ["lane", "sim"].contains(&module) { NAMES_ONLY } else { MEMORY_ONLY };
                known.iter().for_each(|name| rest = rest.replace(name, ""));
                let tests = file.path.contains("tests");
                if rest.contains("distkv_fabric") && !tests {
                    faults.push(format!("{}: {module} knows of the fabric more than its memory", file.path));
                }
            }
        } else if file.path.starts_with("fabric/") && has(&file.code, "distkv::") {
            faults.push(format!("{}: the fabric knows nothing of the engine", file.path));
        }
    }
    report(faults);
}

#[test]
fn the_control_plane_and_its_simulation_are_pure() {
    let mut faults = Vec::new();
    // Its tests drive it from outside and may read the environment.
    let pure = |path: &str| {
        ["cluster/src/control/", "cluster/src/lane/", "cluster/src/sim/"].iter().any(|folder| path.starts_with(folder))
    };
    for file in tree().iter().filter(|f| pure(&f.path) && !f.path.contains("/tests/")) {
        for (word, meaning) in IMPURE {
            if has(&file.code, word) {
                faults.push(format!("{}: {word} ({meaning})", file.path));
            }
        }
    }
    report(faults);
}

#[test]
fn unsafe_code_lives_where_it_is_named() {
    let mut faults = Vec::new();
    let mut found = BTreeSet::new();
    for file in tree().iter().filter(|f| f.path != "tests/tidy.rs") {
        let uses =
            ["unsafe {", "unsafe fn", "unsafe impl", "unsafe extern", "unsafe trait", "unsafe(", "allow(unsafe_code)"];
        if uses.iter().any(|word| file.code.contains(word)) {
            let folder = |entry: &str| entry.ends_with('/') && file.path.starts_with(entry);
            if let Some(entry) = UNSAFE.iter().find(|entry| **entry == file.path || folder(entry)) {
                found.insert(*entry);
            } else {
                faults.push(format!("{}: unsafe code outside the list in tests/tidy.rs", file.path));
            }
        }
    }
    let unused = UNSAFE.iter().filter(|path| !found.contains(**path));
    faults.extend(unused.map(|path| format!("{path}: listed in tests/tidy.rs, without unsafe code")));
    report(faults);
}

#[test]
fn a_file_is_about_one_noun() {
    let long = tree().into_iter().map(|f| (f.text.lines().count(), f.path)).filter(|(lines, _)| *lines > MAX_LINES);
    report(long.map(|(lines, path)| format!("{path}: {lines} lines, at most {MAX_LINES}")).collect());
}

#[test]
fn a_function_fits_a_screen_or_two() {
    let mut long = Vec::new();
    for file in tree() {
        let lines: Vec<&str> = file.text.lines().collect();
        for (at, line) in lines.iter().enumerate() {
            let Some(name) = function(line) else { continue };
            // As rustfmt writes it, its end is the first brace below its own column.
            let end = format!("{}}}", &line[..line.len() - line.trim_start().len()]);
            let len = lines[at..].iter().position(|line| *line == end).map_or(0, |len| len + 1);
            if len > MAX_FUNCTION && !LONG_FUNCTIONS.contains(&(file.path.as_str(), name)) {
                long.push(format!("{}:{}: `{name}` has {len} lines, at most {MAX_FUNCTION}", file.path, at + 1));
            }
        }
    }
    report(long);
}

/// The name of the function whose body begins on this line or below it.
fn function(line: &str) -> Option<&str> {
    let before = |text: &str| text.split_whitespace().all(|word| word.starts_with("pub") || MODIFIERS.contains(&word));
    let (modifiers, rest) = line.split_once("fn ")?;
    // A macro's functions are as long as what it is given.
    let one_line = line.ends_with([';', '}']) || rest.starts_with('$');
    (before(modifiers) && !one_line).then(|| rest.split(['(', '<']).next()).flatten()
}

#[test]
fn nothing_is_left_undone() {
    let mut faults = Vec::new();
    for file in tree().iter().filter(|f| f.path != "tests/tidy.rs") {
        for word in ["todo!", "unimplemented!", "dbg!"] {
            if has(&file.code, word) {
                faults.push(format!("{}: {word}", file.path));
            }
        }
        for word in ["TODO", "FIXME", "XXX", "HACK"] {
            if has(&file.text, word) {
                faults.push(format!("{}: {word}", file.path));
            }
        }
    }
    report(faults);
}

/// A test that binds a port which it did not ask the system for fails beside
/// another of its kind.
#[test]
fn tests_use_ephemeral_ports() {
    let mut faults = Vec::new();
    for file in tree().iter().filter(|f| f.path != "tests/tidy.rs") {
        // Unit tests stand at the end of their files.
        let tests = if file.path.contains("tests") { 0 } else { file.text.find("#[cfg(test)]").unwrap_or(usize::MAX) };
        let Some(text) = file.text.get(tests..) else { continue };
        for host in ["127.0.0.1:", "localhost:", "0.0.0.0:", "[::1]:"] {
            for (at, _) in text.match_indices(host) {
                let port: String = text[at + host.len()..].chars().take_while(char::is_ascii_digit).collect();
                let bound = text[..at].lines().last().is_some_and(|line| {
                    ["bind", "listen", "tcp://"].iter().any(|word| line.to_lowercase().contains(word))
                });
                if bound && !["", "0", "1"].contains(&port.as_str()) {
                    faults.push(format!("{}: a fixed port, {host}{port}", file.path));
                }
            }
        }
    }
    report(faults);
}

#[test]
fn the_rules_are_read_as_meant() {
    let code = "use crate::{kv::{pool, table}, control::x};\nuse crate::engine; crate::device::cpu::f()";
    assert_eq!(imported(code).into_iter().collect::<Vec<_>>(), ["control", "device", "engine", "kv"]);
    assert_eq!(module("kv/src/table.rs"), Some("kv"));
    assert_eq!(module("src/engine.rs"), Some("engine"));
    assert_eq!(module("src/lib.rs"), None);
    assert!(has("use std::time::Instant;", "Instant") && !has("InstantX", "Instant") && !has("MyInstant", "Instant"));
    assert!(has("let x = rand::rng();", "rand::rng(") && !has("unhappy_tokio_ish", "tokio"));
    assert_eq!(without_comments("a // HashMap\nb"), "a \nb\n");
}

//! Compiles the CUDA kernels and embeds them, and generates the Rust structs of `cuda/api.h`. Without nvcc the
//! build succeeds, and the program reports at run time that it has no kernels.
//!
//! - `DISTKV_NVCC` names the compiler, or is `none`. Otherwise the search order is `CUDA_HOME`, the compiler that
//!   `scripts/setup --cuda` installed, `PATH`, `/usr/local/cuda`.
//! - `DISTKV_CUDA_TARGETS` is a comma-separated subset of `sm_80`, `sm_90a` and `ptx`. The default is all three for a
//!   release build, and only `sm_90a` for a development build, which the tests use.

use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::hash::{Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// Code generation targets by name: machine code for A100 and for H100/H200 (the `a` enables wgmma), and PTX
/// that the driver compiles at startup on newer GPUs.
const TARGETS: &[(&str, &str)] = &[
    ("sm_80", "arch=compute_80,code=sm_80"),
    ("sm_90a", "arch=compute_90a,code=sm_90a"),
    ("ptx", "arch=compute_80,code=compute_80"),
];

/// The oldest nvcc that the search accepts.
const OLDEST: (u32, u32) = (12, 2);

fn main() {
    let package = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").expect("cargo names the package"));
    let root = package.ancestors().nth(2).expect("the package is in crates/").to_path_buf();
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo names the output"));
    println!("cargo::rerun-if-changed=../../cuda");
    println!("cargo::rerun-if-changed=build.rs");
    for name in ["DISTKV_NVCC", "DISTKV_CUDA_TARGETS", "CUDA_HOME"] {
        println!("cargo::rerun-if-env-changed={name}");
    }
    let header = fs::read_to_string(root.join("cuda/api.h")).expect("cuda/api.h is part of the tree");
    fs::write(out.join("cuda_api.rs"), structs(&header)).expect("the output folder can be written");

    let mut images = String::new();
    let mut version = 0;
    let missing = match nvcc(&root) {
        Ok(nvcc) => {
            let (major, minor) = release(&nvcc).expect("it ran before");
            version = 1000 * major + 10 * minor;
            let built = compile(&nvcc, major, &root, &out);
            for (name, image, report) in built {
                writeln!(
                    images,
                    "    Image {{ name: {name:?}, code: include_bytes!({image:?}), report: include_str!({report:?}) }},"
                )
                .expect("a string");
            }
            String::new()
        }
        Err(reason) => reason,
    };
    let targets = targets().iter().map(|(name, _)| *name).collect::<Vec<_>>().join(",");
    let text = format!(
        "/// Why no kernels are embedded; empty where they are.\npub const WITHOUT_KERNELS: &str = {missing:?};\n\n\
         /// The compiler's CUDA version (13.0 is 13000); 0 without kernels.\npub const NVCC: u32 = {version};\n\n\
         /// The targets in every image, as in `DISTKV_CUDA_TARGETS`.\npub const TARGETS: &str = {targets:?};\n\n\
         /// The kernels, one image per source file.\npub static IMAGES: &[Image] = &[\n{images}];\n"
    );
    fs::write(out.join("cuda_images.rs"), text).expect("the output folder can be written");
}

/// Parses the version of a working compiler from "Cuda compilation tools, release 12.8, V12.8.93".
fn release(nvcc: &Path) -> Option<(u32, u32)> {
    let output = Command::new(nvcc).arg("--version").output().ok().filter(|output| output.status.success())?;
    let output = String::from_utf8_lossy(&output.stdout).into_owned();
    let (major, minor) = output.split_once("release ")?.1.split([',', '\n']).next()?.split_once('.')?;
    Some((major.parse().ok()?, minor.trim().parse().ok()?))
}

/// Finds the compiler. The error is the reason that the program reports when a GPU is requested.
fn nvcc(root: &Path) -> Result<PathBuf, String> {
    match env::var("DISTKV_NVCC").ok().filter(|v| !v.is_empty()) {
        Some(none) if none == "none" => return Err("it was built with DISTKV_NVCC=none".into()),
        Some(path) if release(Path::new(&path)).is_some() => return Ok(path.into()),
        Some(path) => panic!("DISTKV_NVCC={path} does not run"),
        None => {}
    }
    let home = env::var_os("CUDA_HOME").map(|home| PathBuf::from(home).join("bin/nvcc"));
    let wheels = fs::read_dir(root.join(".cache/cuda/lib")).into_iter().flatten().flatten();
    let wheels = wheels.map(|python| python.path().join("site-packages/nvidia/cu13/bin/nvcc"));
    let candidates = home.into_iter().chain(wheels).chain(["nvcc".into(), "/usr/local/cuda/bin/nvcc".into()]);
    let mut because = "no nvcc was found when it was built (scripts/setup --cuda brings one)".to_owned();
    for path in candidates.filter(|path| path.components().count() == 1 || path.exists()) {
        match release(&path) {
            Some(release) if release >= OLDEST => return Ok(path),
            Some((major, minor)) => {
                let (first, second) = OLDEST;
                because = format!(
                    "the nvcc found when it was built is {major}.{minor}, and {first}.{second} is needed \
                     (scripts/setup --cuda brings one)"
                );
            }
            None => {}
        }
    }
    println!("cargo::warning=no kernels for GPUs are built: {because}");
    Err(because)
}

/// The entries of [`TARGETS`] that `DISTKV_CUDA_TARGETS` selects.
fn targets() -> Vec<(&'static str, &'static str)> {
    let names = match env::var("DISTKV_CUDA_TARGETS") {
        Ok(names) if !names.is_empty() => names,
        _ if env::var("PROFILE").is_ok_and(|profile| profile == "debug") => "sm_90a".into(),
        _ => return TARGETS.to_vec(),
    };
    let target = |name: &str| match TARGETS.iter().find(|(known, _)| *known == name.trim()) {
        Some(target) => *target,
        None => panic!("DISTKV_CUDA_TARGETS: unknown target {name:?}; the targets are sm_80, sm_90a and ptx"),
    };
    let mut selected: Vec<_> = names.split(',').map(target).collect();
    // The program takes the kernel names from the ptxas reports, which only machine code has.
    if selected.iter().all(|(name, _)| *name == "ptx") {
        selected.push(target("sm_80"));
    }
    selected
}

/// Collects the CUDA files below `folder`, keyed by their include path. Comments and blank lines are stripped,
/// so that editing them recompiles nothing.
fn read_sources(cuda: &Path, folder: &Path, into: &mut BTreeMap<String, String>) {
    for path in fs::read_dir(folder).expect("cuda/ is part of the tree").flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            read_sources(cuda, &path, into);
        } else if path.extension().is_some_and(|e| e == "cu" || e == "cuh" || e == "h") {
            let text = fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
            // The blank lines of api.h separate its declarations; see `dependencies`.
            let keep_blank = path.ends_with("api.h");
            let code = text.lines().filter_map(|line| {
                let code = line.split("//").next().unwrap_or("").trim_end();
                (!code.is_empty() || keep_blank && line.is_empty()).then(|| format!("{code}\n"))
            });
            into.insert(path.strip_prefix(cuda).expect("it is below cuda/").display().to_string(), code.collect());
        }
    }
}

/// Compiles every `.cu` file. Returns the name, the fat binary and the ptxas report of each.
fn compile(nvcc: &Path, major: u32, root: &Path, out: &Path) -> Vec<(String, PathBuf, PathBuf)> {
    let version = Command::new(nvcc).arg("--version").output().expect("it ran before").stdout;
    // Drivers before CUDA 12.4 cannot decompress what `--compress-mode=size` writes.
    let compression = if major >= 13 { "--compress-mode=size" } else { "-Xfatbin=-compress-all" };
    let targets: Vec<&str> = targets().into_iter().map(|(_, gencode)| gencode).collect();
    let cuda = root.join("cuda");
    let mut files = BTreeMap::new();
    read_sources(&cuda, &cuda, &mut files);
    let mut compiler = DefaultHasher::new();
    (version, &targets).hash(&mut compiler);
    let image = |source: &str| out.join(source.replace('/', "_")).with_extension("fatbin");
    let sources: Vec<&String> = files.keys().filter(|path| path.ends_with(".cu")).collect();
    // Debug, release, test and lint builds have separate output folders, but share the compiled kernels.
    let cache = root.join(".cache").is_dir().then(|| root.join(".cache/kernels"));
    let jobs = env::var("NUM_JOBS").ok().and_then(|n| n.parse().ok()).unwrap_or(1usize).clamp(1, sources.len().max(1));
    let next = std::sync::atomic::AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                while let Some(source) = sources.get(next.fetch_add(1, std::sync::atomic::Ordering::Relaxed)) {
                    let mut hasher = compiler.clone();
                    dependencies(&files[*source], &files).hash(&mut hasher);
                    let mut command = Command::new(nvcc);
                    command.args(targets.iter().flat_map(|target| ["-gencode", target]));
                    command.arg(compression).arg("-I").arg(&cuda).arg(cuda.join(source));
                    compile_file(command, hasher.finish(), &image(source), cache.as_deref());
                }
            });
        }
    });
    sources.into_iter().map(|source| (source.clone(), image(source), image(source).with_extension("txt"))).collect()
}

/// The text that a source depends on: itself and the headers that it includes. Of `api.h` only the declarations
/// that it names are included, so that a change there recompiles few kernels.
fn dependencies<'a>(source: &'a str, headers: &'a BTreeMap<String, String>) -> Vec<&'a str> {
    let mut seen = vec![source];
    let mut next = 0;
    while let Some(text) = seen.get(next).copied() {
        next += 1;
        for name in text.lines().filter_map(|line| line.strip_prefix("#include \"")?.split('"').next()) {
            let header = headers.get(name).unwrap_or_else(|| panic!("cuda/{name} does not exist"));
            if name != "api.h" && !seen.contains(&header.as_str()) {
                seen.push(header);
            }
        }
    }
    let words = |text: &'a str| text.split(|c: char| !c.is_alphanumeric() && c != '_');
    let mut known: BTreeSet<&str> = seen.iter().flat_map(|text| words(text)).collect();
    let mut parts: Vec<&str> = headers["api.h"].split("\n\n").collect();
    while let Some(at) = parts.iter().position(|part| {
        let named = |line: &'a str| line.strip_prefix("struct ").or(line.strip_prefix("constexpr uint32_t "));
        let mut names = part.lines().filter_map(named).filter_map(|rest| words(rest).next()).peekable();
        names.peek().is_none() || names.any(|name| known.contains(name))
    }) {
        let part = parts.remove(at);
        known.extend(words(part));
        seen.push(part);
    }
    seen
}

/// Runs `command` to produce `image` and its report, unless `cache` has both under `hash`.
fn compile_file(mut command: Command, hash: u64, image: &Path, cache: Option<&Path>) {
    let name = image.file_stem().expect("a file").to_str().expect("an ASCII name");
    let report = image.with_extension("txt");
    let cached = cache.map(|folder| folder.join(format!("{name}-{hash:016x}.fatbin")));
    if let Some(cached) = &cached
        && fs::copy(cached.with_extension("txt"), &report).is_ok()
        && fs::copy(cached, image).is_ok()
    {
        return;
    }
    command.args(["-fatbin", "-std=c++17", "-O3", "-Xptxas", "-v", "-Werror", "all-warnings"]);
    let done = command.arg("-o").arg(image).output().unwrap_or_else(|e| panic!("cannot run nvcc: {e}"));
    let output = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success(), "nvcc failed on {name}:\n{}{output}", String::from_utf8_lossy(&done.stdout));
    fs::write(&report, output.as_bytes()).expect("the output folder can be written");
    if let Some(cached) = cached {
        // Written by rename, because another build may write the same entry. A failure only costs a recompile.
        let folder = cached.parent().expect("a folder");
        let _ = fs::create_dir_all(folder);
        let part = folder.join(format!("{name}-{}.part", std::process::id()));
        for (from, to) in [(&*report, cached.with_extension("txt")), (image, cached.clone())] {
            if fs::copy(from, &part).is_ok() {
                let _ = fs::rename(&part, to);
            }
        }
    }
}

/// Rustdoc would take a shape such as `[rows]` for a link.
fn escaped(comment: &str) -> String {
    comment.replace('[', "\\[").replace(']', "\\]")
}

/// Translates the structs and constants of the header to Rust. The header documents the supported syntax.
fn structs(header: &str) -> String {
    let mut text = String::new();
    let mut docs: Vec<String> = Vec::new();
    let mut inside = false;
    for line in header.lines() {
        let line = line.trim();
        let fail = || -> ! { panic!("cuda/api.h: {line:?} is not understood") };
        if let Some(comment) = line.strip_prefix("//") {
            docs.push(escaped(comment.trim()));
        } else if let Some(rest) = line.strip_prefix("struct ") {
            let Some(name) = rest.strip_suffix('{').map(str::trim) else { fail() };
            for doc in docs.drain(..) {
                writeln!(text, "/// {doc}").expect("a string");
            }
            writeln!(
                text,
                "#[repr(C)]\n#[derive(Clone, Copy, Debug, bytemuck::Pod, bytemuck::Zeroable)]\npub struct {name} {{"
            )
            .expect("a string");
            inside = true;
        } else if let Some(rest) = line.strip_prefix("constexpr uint32_t ") {
            let Some((value, comment)) = rest.split_once(';') else { fail() };
            let doc = comment
                .trim()
                .strip_prefix("//")
                .map(|comment| format!("///{}\n", escaped(comment)))
                .unwrap_or_default();
            writeln!(text, "{doc}pub const {};\n", value.replacen(" =", ": u32 =", 1)).expect("a string");
            docs.clear();
        } else if line == "};" && inside {
            text.push_str("}\n\n");
            docs.clear();
            inside = false;
        } else if inside && !line.is_empty() {
            let (field, comment) = line.split_once("//").unwrap_or((line, ""));
            let Some(field) = field.trim().strip_suffix(';') else { fail() };
            let Some(at) = field.rfind([' ', '*']) else { fail() };
            let kind = field[..=at].trim();
            let name = field[at + 1..].trim();
            let kind = match kind.strip_prefix("const ").unwrap_or(kind) {
                pointer if pointer.ends_with('*') => "u64",
                "uint32_t" => "u32",
                "int32_t" => "i32",
                "uint64_t" => "u64",
                "float" => "f32",
                "double" => "f64",
                earlier if text.contains(&format!("pub struct {earlier} {{")) => earlier,
                _ => fail(),
            };
            // An array, whose length is a literal or a constant.
            let (name, kind) = match name.strip_suffix(']').and_then(|name| name.split_once('[')) {
                Some((name, count)) if count.parse::<usize>().is_ok() => (name, format!("[{kind}; {count}]")),
                Some((name, count)) => (name, format!("[{kind}; {count} as usize]")),
                None => (name, kind.to_owned()),
            };
            // A field without a comment is documented by its name.
            let comment = if comment.trim().is_empty() { name } else { comment.trim() };
            for doc in docs.drain(..).chain([escaped(comment)]) {
                writeln!(text, "    /// {doc}").expect("a string");
            }
            writeln!(text, "    pub {name}: {kind},").expect("a string");
        } else {
            docs.clear();
        }
    }
    text
}

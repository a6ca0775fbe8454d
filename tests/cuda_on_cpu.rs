//! Runs the CUDA kernels on the CPU (`cuda_on_cpu/`): one on OS threads under the sanitizers, the others on an emulator
//! that schedules fibers in a seeded random order.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The text between two markers, without them.
fn between<'a>(text: &'a str, from: &str, to: &str) -> &'a str {
    let begin = text.find(from).unwrap_or_else(|| panic!("marker {from:?} not found")) + from.len();
    let end = text[begin..].find(to).unwrap_or_else(|| panic!("marker {to:?} not found"));
    &text[begin..begin + end]
}

fn replace(text: &str, from: &str, to: &str) -> String {
    assert_eq!(text.matches(from).count(), 1, "the kernel source must contain {from:?} exactly once");
    text.replacen(from, to, 1)
}

/// Adapts `decode_short.cu` to a host compiler: strips its includes and entry points, and redirects shared memory.
fn host_decode_short(source: &str) -> String {
    let text: String = source.lines().filter(|line| !line.starts_with("#include")).map(|l| format!("{l}\n")).collect();
    let text = replace(
        &text,
        "__shared__ __align__(16) Shared<D, G> shared;",
        "Shared<D, G> &shared = *static_cast<Shared<D, G> *>(shared_memory());",
    );
    let text = replace(
        &text,
        "extern __shared__ __align__(16) float dynamic[];",
        "float *const dynamic = static_cast<float *>(dynamic_memory());",
    );
    text[..text.find("#define SHORT(").expect("the kernel has entry points")].to_owned()
}

/// Adds the relative path and the content of every file below `folder` to `hash`.
fn hash_files(root: &Path, folder: &Path, hash: &mut DefaultHasher) {
    let paths: BTreeSet<_> = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    for path in paths {
        match path.is_dir() {
            true => hash_files(root, &path, hash),
            false => (path.strip_prefix(root).unwrap(), fs::read(&path).unwrap()).hash(hash),
        }
    }
}

/// Compiles the test program `name` against the files in `folder`. Compiling takes longer than running, so the latest
/// build of each program and set of options is cached in the target folder.
fn compile(name: &str, folder: &Path, options: &[&str]) -> PathBuf {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cuda_on_cpu");
    let compiler = std::env::var("CXX").unwrap_or_else(|_| "c++".into());
    let options =
        [&["-std=c++17", "-O1", "-g1", "-w", "-Wno-psabi", "-fno-sanitize-recover=all", "-pthread"], options].concat();
    let mut hash = DefaultHasher::new();
    options.hash(&mut hash);
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{:016x}", hash.finish()));
    Command::new(&compiler).arg("--version").output().unwrap().stdout.hash(&mut hash);
    hash_files(&sources, &sources, &mut hash);
    hash_files(folder, folder, &mut hash);
    let program = cache.join(format!("{:016x}", hash.finish()));
    if !program.exists() {
        let _ = fs::remove_dir_all(&cache);
        fs::create_dir_all(&cache).unwrap();
        let mut command = Command::new(compiler);
        command
            .args(options)
            .arg("-I")
            .arg(folder)
            .arg("-I")
            .arg(&sources)
            .arg(sources.join(name).with_extension("cpp"));
        let compiled = command.arg("-o").arg(cache.join("new")).output().unwrap();
        assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));
        fs::rename(cache.join("new"), &program).unwrap();
    }
    program
}

/// Runs `cases` seeds of the test program `name` under nextest's `long` profile, and otherwise half as many.
/// `DISTKV_CASES` overrides the count.
fn compile_and_run(name: &str, folder: &Path, options: &[&str], cases: u32) {
    let program = compile(name, folder, options);
    let long = std::env::var("NEXTEST_PROFILE").is_ok_and(|profile| profile == "long");
    let cases = if long { cases } else { cases.div_ceil(2) };
    let cases = std::env::var("DISTKV_CASES").unwrap_or_else(|_| cases.to_string());
    let ran = Command::new(&program).arg(cases).output().unwrap();
    let stdout = String::from_utf8_lossy(&ran.stdout);
    print!("{stdout}");
    assert!(ran.status.success(), "{stdout}{}", String::from_utf8_lossy(&ran.stderr));
}

fn write(folder: &Path, name: &str, text: impl AsRef<[u8]>) {
    let path = folder.join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

fn read(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

#[test]
fn short_decode_attention_matches_reference() {
    let folder = tempfile::tempdir().unwrap();
    let header = read("cuda/api.h");
    let structs: String = ["Step", "Slot", "Seq", "Page", "DecodeShort"]
        .map(|name| format!("struct {name} {{{}\n}};\n", between(&header, &format!("struct {name} {{"), "\n};")))
        .concat();
    write(folder.path(), "structs.inc", format!("namespace distkv {{\n{structs}}}\n"));
    write(folder.path(), "kernel.inc", host_decode_short(&read("cuda/attention/decode_short.cu")));
    compile_and_run("decode_short", folder.path(), &["-fsanitize=address,undefined"], 3);
}

/// Copies the kernel sources `files` unchanged, and replaces each header in `stubs` with an include of `emulator`.
fn copy(folder: &Path, files: &[&str], stubs: &[&str], emulator: &str) {
    for name in files {
        write(folder, name, read(&format!("cuda/{name}")));
    }
    for name in stubs {
        write(folder, name, format!("#include \"{emulator}\"\n"));
    }
}

/// Compiler options for the fiber emulator, followed by `more`. Fibers `longjmp` between stacks, which
/// `_FORTIFY_SOURCE` would reject.
fn emulator_options<'a>(more: &[&'a str]) -> Vec<&'a str> {
    [&["-U_FORTIFY_SOURCE", "-fsanitize=undefined", "-include", "gpu.h"], more].concat()
}

/// Start of a thread block's dynamic shared memory in the emulator.
const DYNAMIC: &str = "gpu::my_block().shared.data() + gpu::SHARED_BASE;";
/// The comment in a kernel file that precedes its entry points.
const ENTRY_POINTS: &str = "// Entry points.";

#[test]
fn gemm_chain_matches_reference_under_any_schedule() {
    let folder = tempfile::tempdir().unwrap();
    let files = [
        "gemm/chain.cuh",
        "gemm/chain_launch.cuh",
        "gemm/chain_tile.cuh",
        "gemm/chain_mainloop.cuh",
        "gemm/chain_epilogue.cuh",
        "gemm/chain_relay.cuh",
        "gemm/fp8.cuh",
        "gemm/dequantize.cuh",
        "gemm/quantized.cuh",
        "api.h",
    ];
    let stubs = [
        "driver/half2.cuh",
        "driver/barrier.cuh",
        "driver/cluster.cuh",
        "driver/tma.cuh",
        "driver/e4m3.cuh",
        "driver/wgmma.cuh",
        "driver/atomics.cuh",
        "driver/rows.cuh",
        "cuda.h",
        "cuda_runtime.h",
    ];
    copy(folder.path(), &files, &stubs, "warp.h");
    compile_and_run("chain", folder.path(), &emulator_options(&[]), 24);
}

#[test]
fn hopper_gemm_is_invariant_to_tiling() {
    let folder = tempfile::tempdir().unwrap();
    let stubs = [
        "driver/barrier.cuh",
        "driver/cluster.cuh",
        "driver/tma.cuh",
        "driver/mma.cuh",
        "driver/rows.cuh",
        "driver/wgmma.cuh",
        "driver/half2.cuh",
        "cuda_runtime.h",
    ];
    let files = [
        "driver/quad.cuh",
        "gemm/activation.cuh",
        "gemm/dequantize.cuh",
        "gemm/gemm_sm90.cuh",
        "gemm/quantized.cuh",
        "gemm/split_k.cu",
        "api.h",
    ];
    copy(folder.path(), &files, &stubs, "whole.h");
    let here = format!("uint8_t *const memory = {DYNAMIC}");
    let memory = [("extern __shared__ __align__(1024) uint8_t memory[];", &*here)];
    write(folder.path(), "gemm/gemm_sm90.cu", body("cuda/gemm/gemm_sm90.cu", "#define GEMM(", &memory));
    let quantized = body("cuda/gemm/gemm_sm90_quantized.cu", ENTRY_POINTS, &memory);
    write(folder.path(), "gemm/gemm_sm90_quantized.cu", quantized);
    let whole = ["-include", "whole.h", "-D__CUDA_ARCH_FEAT_SM90_ALL", "-D__CUDA_ARCH__=900"];
    compile_and_run("gemm_sm90", folder.path(), &emulator_options(&whole), 48);
}

#[test]
fn moe_grouped_gemm_matches_reference() {
    let folder = tempfile::tempdir().unwrap();
    let stubs = [
        "driver/barrier.cuh",
        "driver/tma.cuh",
        "driver/e4m3.cuh",
        "driver/mma.cuh",
        "driver/half2.cuh",
        "driver/rows.cuh",
        "driver/shared_memory.cuh",
        "driver/wgmma.cuh",
        "cuda.h",
        "cuda_runtime.h",
    ];
    copy(
        folder.path(),
        &[
            "moe/gemm_sm90.cuh",
            "moe/quantized.cuh",
            "gemm/dequantize.cuh",
            "gemm/quantized.cuh",
            "driver/quad.cuh",
            "gemm/activation.cuh",
            "api.h",
        ],
        &stubs,
        "whole.h",
    );
    let memory = [
        ("extern __shared__ __align__(1024) uint8_t memory[];", &*format!("uint8_t *const memory = {DYNAMIC}")),
        ("__shared__ moe_gemm::Work work;", "moe_gemm::Work &work = gpu::own<moe_gemm::Work>([] {});"),
    ];
    for name in ["moe/gemm_sm90.cu", "moe/gemm_sm90_quantized.cu"] {
        let kernel = body(&format!("cuda/{name}"), ENTRY_POINTS, &memory);
        write(folder.path(), name, kernel);
    }
    let whole = ["-include", "whole.h", "-D__CUDA_ARCH_FEAT_SM90_ALL", "-D__CUDA_ARCH__=900"];
    compile_and_run("moe_gemm", folder.path(), &emulator_options(&whole), 20);
}

#[test]
fn moe_gemv_matches_reference() {
    let folder = tempfile::tempdir().unwrap();
    let stubs = [
        "driver/barrier.cuh",
        "driver/tma.cuh",
        "driver/e4m3.cuh",
        "driver/mma.cuh",
        "driver/half2.cuh",
        "driver/rows.cuh",
        "driver/atomics.cuh",
        "cuda.h",
        "cuda_runtime.h",
    ];
    copy(
        folder.path(),
        &[
            "moe/gemv.cuh",
            "moe/quantized.cuh",
            "gemm/dequantize.cuh",
            "gemm/quantized.cuh",
            "moe/router.cuh",
            "gemm/activation.cuh",
            "api.h",
        ],
        &stubs,
        "whole.h",
    );
    for name in ["moe/gemv.cu", "moe/gemv_fused.cu", "moe/tiled_gemv.cu"] {
        let kernel = read(&format!("cuda/{name}"))
            .replace(
                "extern __shared__ __align__(128) uint8_t memory[];",
                &format!("uint8_t *const memory = {DYNAMIC}"),
            )
            .replace("__shared__ WorkList list;", "WorkList &list = gpu::own<WorkList>([] {});")
            .replace("__shared__ Work work;", "Work &work = gpu::own<Work>([] {});")
            .replace("__shared__ DownList downs;", "DownList &downs = gpu::own<DownList>([] {});");
        write(folder.path(), name, &kernel[..kernel.find(ENTRY_POINTS).expect("the kernel has entry points")]);
    }
    let whole = ["-include", "whole.h", "-D__CUDA_ARCH_FEAT_SM90_ALL", "-D__CUDA_ARCH__=900"];
    compile_and_run("moe_gemv", folder.path(), &emulator_options(&whole), 48);
}

/// A kernel's source up to `until`, with the shared-memory declarations in `memory` replaced.
fn body(path: &str, until: &str, memory: &[(&str, &str)]) -> String {
    let mut text = read(path);
    for (declared, here) in memory {
        text = replace(&text, declared, here);
    }
    text[..text.find(until).expect("the kernel has entry points")].to_owned()
}

/// Makes shared memory static, for a kernel that runs one thread block at a time.
fn with_static_shared(text: &str) -> String {
    text.replace("    __shared__ ", "    static ")
}

/// Runs both the Hopper (TMA) and the sm_80 (cp.async) code paths.
#[test]
fn decode_attention_matches_reference() {
    let folder = tempfile::tempdir().unwrap();
    let files = ["attention/decode.cuh", "attention/paged_kv.cuh", "attention/partial.cuh", "api.h"];
    let stubs =
        ["driver/barrier.cuh", "driver/tma.cuh", "driver/mma.cuh", "driver/e4m3.cuh", "cuda.h", "cuda_runtime.h"];
    copy(folder.path(), &files, &stubs, "warp.h");
    let here = format!("uint8_t *const dynamic = {DYNAMIC}");
    let shared = [("extern __shared__ __align__(1024) uint8_t dynamic[];", &*here)];
    let decode = body("cuda/attention/decode.cu", ENTRY_POINTS, &shared);
    let join = with_static_shared(&body("cuda/attention/decode_merge.cu", "extern \"C\"", &[]));
    let plan = with_static_shared(&read("cuda/attention/decode_plan.cu"));
    for (name, text) in
        [("attention/decode.cu", decode), ("attention/decode_plan.cu", plan), ("attention/decode_merge.cu", join)]
    {
        write(folder.path(), name, text);
    }
    for architecture in ["-D__CUDA_ARCH__=900", "-D__CUDA_ARCH__=800"] {
        compile_and_run("decode", folder.path(), &emulator_options(&[architecture]), 12);
    }
}

/// Runs both the Hopper and the sm_80 kernel.
#[test]
fn prefill_attention_matches_reference() {
    let folder = tempfile::tempdir().unwrap();
    let files = [
        "attention/prefill_plan.cuh",
        "attention/prefill_producer.cuh",
        "driver/quad.cuh",
        "attention/paged_kv.cuh",
        "attention/partial.cuh",
        "api.h",
    ];
    let stubs = [
        "driver/barrier.cuh",
        "driver/tma.cuh",
        "driver/mma.cuh",
        "driver/e4m3.cuh",
        "driver/wgmma.cuh",
        "driver/shared_memory.cuh",
        "cuda.h",
        "cuda_runtime.h",
    ];
    copy(folder.path(), &files, &stubs, "warp.h");
    let here = format!("uint8_t *const memory = {DYNAMIC}");
    let hopper = [
        ("extern __shared__ uint8_t memory[];", &*here),
        ("__shared__ Control<D> control;", "Control<D> &control = *(Control<D> *)(memory + control_at<D>());"),
        (
            "template <class T, uint32_t D> __device__ __forceinline__ void prefill(",
            "template <uint32_t D> constexpr uint32_t control_at() {\n    \
             return Shape<D>::QUERIES * Shape<D>::QUERY_BYTES + 2 * Shape<D>::STAGES * Shape<D>::KEY_BYTES;\n}\n\
             template <class T, uint32_t D> void prefill(",
        ),
    ];
    let any = [
        ("extern __shared__ __align__(16) uint8_t memory[];", &*here),
        (
            "__shared__ Lookup<KEYS> lookup;",
            "Lookup<KEYS> &lookup = *(Lookup<KEYS> *)(memory + ROWS * S::STRIDE * 2 + 4 * KEYS * S::PITCH);",
        ),
        ("__shared__ uint32_t claimed;", "uint32_t &claimed = *(uint32_t *)(&lookup + 1);"),
    ];
    let entries = "#ifdef __CUDA_ARCH_FEAT_SM90_ALL\n#define BODY";
    let hopper = body("cuda/attention/prefill_sm90.cu", entries, &hopper) + "}\n";
    let any = body("cuda/attention/prefill.cu", "#define PREFILL(", &any) + "}\n";
    // The planner and the attention kernel both define THREADS.
    let plan = with_static_shared(&read("cuda/attention/prefill_plan.cu")).replace("THREADS", "PLAN_THREADS");
    for (name, text) in
        [("attention/prefill_sm90.cu", hopper), ("attention/prefill.cu", any), ("attention/prefill_plan.cu", plan)]
    {
        write(folder.path(), name, text);
    }
    compile_and_run("prefill", folder.path(), &emulator_options(&["-DHOPPER", "-D__CUDA_ARCH_FEAT_SM90_ALL"]), 20);
    compile_and_run("prefill", folder.path(), &emulator_options(&[]), 12);
}

#[test]
fn exchange_kernels_pack_queries_and_merge_partials() {
    let folder = tempfile::tempdir().unwrap();
    copy(
        folder.path(),
        &["exchange/gates.cu", "attention/partial.cuh", "api.h"],
        &["driver/rows.cuh", "driver/system_scope.cuh", "cuda.h", "cuda_runtime.h"],
        "gpu.h",
    );
    for name in ["exchange/merge.cu", "exchange/send_queries.cu"] {
        write(folder.path(), name, body(&format!("cuda/{name}"), "DISTKV_KERNELS(", &[]));
    }
    compile_and_run("merge", folder.path(), &emulator_options(&[]), 200);
}

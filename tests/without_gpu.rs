//! The host side of the CUDA device, tested with stub NVIDIA libraries that run no kernels (`fake_cuda/`).

mod libraries;
mod occupancy;
mod plans;
mod real_sizes;

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use distkv_cuda::images::{IMAGES, NVCC, WITHOUT_KERNELS};
use distkv_model::load;
use distkv_model::weights::{LayerParam, Param};
use serde_json::{Value, json};

use crate::common::server::Server;
use crate::software_gpu::{self, static_shared_memory};

/// Long enough that only a hang reaches it.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Compiles a shared library from a C file in `tests/`.
fn compile(source: &str, defined: &[String], library: &Path) {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests").join(source);
    let mut compiler = Command::new(std::env::var("CC").unwrap_or_else(|_| "cc".into()));
    compiler.args(defined.iter().map(|name| format!("-D{name}"))).args(["-shared", "-fPIC"]);
    compiler.arg(format!("-Wl,-soname,{}", library.file_name().unwrap().display()));
    let compiled = compiler.arg(source).arg("-o").arg(library).output().unwrap();
    assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));
}

/// Builds a folder with a stub driver and cuBLASLt that lack the functions in `without`.
fn libraries(folder: &Path, without: &[&str]) -> PathBuf {
    let to = folder.join(format!("libraries-{}", without.concat()));
    std::fs::create_dir_all(&to).unwrap();
    let hidden = to.join("hidden.map");
    let local = if without.is_empty() { String::new() } else { format!("local: {};", without.join("; ")) };
    std::fs::write(&hidden, format!("{{ global: *; {local} }};")).unwrap();
    let mut linker = Command::new(std::env::var("CXX").unwrap_or_else(|_| "c++".into()));
    linker.arg("-shared").arg(format!("-Wl,-z,nodelete,--version-script={}", hidden.display()));
    linker.arg(software_gpu::libraries(&["--no-kernels"]).join("libcuda.o")).arg("-o").arg(to.join("libcuda.so.1"));
    let linked = linker.arg("-lpthread").output().unwrap();
    assert!(linked.status.success(), "{}", text(&linked).1);
    let renamed: Vec<String> = without.iter().map(|function| format!("{function}=gone_{function}")).collect();
    compile("fake_cuda/cublaslt.c", &renamed, &to.join("libcublasLt.so.13"));
    to
}

fn distkv(libraries: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    // These libraries compute nothing, so a self-test would fail.
    command.args(arguments).env("LD_LIBRARY_PATH", libraries).env("DISTKV_GPU_SELF_TEST", "off");
    command
}

/// Runs a command to completion, with a timeout.
fn run(command: &mut Command) -> Output {
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let started = Instant::now();
    while child.try_wait().unwrap().is_none() {
        if started.elapsed() > TIMEOUT {
            child.kill().unwrap();
            panic!("the command timed out: {}", text(&child.wait_with_output().unwrap()).1);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    child.wait_with_output().unwrap()
}

fn text(output: &Output) -> (String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (text(&output.stdout), text(&output.stderr))
}

fn model(folder: &Path, libraries: &Path) -> String {
    model_of(folder, libraries, 128, 320)
}

/// Writes a model of 3 layers.
fn model_of(folder: &Path, libraries: &Path, hidden: usize, vocab: usize) -> String {
    let sizes = json!({
        "hidden_size": hidden, "intermediate_size": 2 * hidden, "num_attention_heads": hidden / 64, "vocab_size": vocab
    });
    model_with(folder, libraries, &sizes)
}

/// Writes a model whose configuration has these `fields`. Fails in a build without CUDA kernels, which cannot load any
/// model onto a GPU.
fn model_with(folder: &Path, libraries: &Path, fields: &Value) -> String {
    assert!(!IMAGES.is_empty(), "this test needs a build with CUDA kernels: {WITHOUT_KERNELS}");
    let mut config = json!({
        "architectures": ["LlamaForCausalLM"], "model_type": "llama", "hidden_act": "silu", "rms_norm_eps": 1e-5,
        "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 3, "num_attention_heads": 2,
        "num_key_value_heads": 1, "head_dim": 64, "vocab_size": 320, "max_position_embeddings": 2048,
        "rope_theta": 10000.0, "tie_word_embeddings": false, "attention_bias": false, "mlp_bias": false
    });
    config.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    let file = folder.join("config.json");
    let out = folder.join("model");
    std::fs::write(&file, config.to_string()).unwrap();
    let mut synth = distkv(libraries, &["model", "synth", "--config"]);
    let output = run(synth.arg(&file).arg("--out").arg(&out));
    assert!(output.status.success(), "{}", text(&output).1);
    out.to_str().unwrap().to_owned()
}

#[test]
fn a_driver_that_lacks_a_function_is_reported_as_too_old() {
    let folder = tempfile::tempdir().unwrap();
    let complete = libraries(folder.path(), &[]);
    let stdout = text(&run(&mut distkv(&complete, &["doctor"]))).0;
    assert!(stdout.contains("cuda:0    Fake GPU, 1 GiB, 4 SMs, compute capability 9.0"), "{stdout}");

    let old = libraries(folder.path(), &["cuGraphLaunch", "cuLaunchKernelEx"]);
    let output = run(&mut distkv(&old, &["doctor"]));
    let (stdout, stderr) = text(&output);
    assert!(output.status.success(), "{stderr}");
    let expected = "CUDA: the driver (CUDA 13.0) is too old: it lacks cuGraphLaunch and cuLaunchKernelEx";
    assert!(stdout.contains(expected), "{stdout}");
    assert!(!stdout.contains("cuda:0"), "{stdout}");

    let old_library = libraries(folder.path(), &["cublasLtMatmul"]);
    let (stdout, _) = text(&run(&mut distkv(&old_library, &["doctor"])));
    assert!(stdout.contains("cuda:0    Fake GPU"), "{stdout}");
    assert!(stdout.contains("libcublasLt.so.13 is too old: it lacks cublasLtMatmul;"), "{stdout}");

    let model = model(folder.path(), &complete);
    for (library, expected) in
        [(&old, expected), (&old_library, "libcublasLt.so.13 is too old: it lacks cublasLtMatmul;")]
    {
        let generate = ["generate", "--model", &model, "--device", "cuda:0", "--prompt", "a", "--max-tokens", "2"];
        let output = run(&mut distkv(library, &generate));
        let (_, stderr) = text(&output);
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains(expected) && !stderr.contains("panicked"), "{stderr}");
    }
}

/// Runs a prefill of about 128 rows and two sampled decode steps, and returns standard error: `Ok` on success.
fn generate_with(libraries: &Path, model: &str, env: &[(&str, &str)]) -> Result<String, String> {
    let mut generate = distkv(libraries, &["generate", model, "--device", "cuda:0", "--prompt", &"!".repeat(125)]);
    generate.args(["--max-tokens", "3", "--ignore-eos", "--temperature", "1", "--chunk-tokens", "128"]);
    generate.args(["--max-sequences", "2", "--kv-tokens-per-node", "256"]);
    let output = generate.env("FAKE_CUDA_STATIC", static_shared_memory()).envs(env.iter().copied()).output().unwrap();
    let stderr = text(&output).1;
    assert!(matches!(output.status.code(), Some(0 | 1)) && !stderr.contains("panicked"), "{env:?}: {stderr}");
    if output.status.success() { Ok(stderr) } else { Err(stderr) }
}

#[test]
fn kernels_are_selected_by_the_code_that_the_driver_loaded() {
    let folder = tempfile::tempdir().unwrap();
    let libraries = libraries(folder.path(), &[]);
    let model = model(folder.path(), &libraries);
    let cases = [
        (("FAKE_CUDA_CAPABILITY", "90"), "machine code for Hopper", false),
        (("FAKE_CUDA_CAPABILITY", "89"), "machine code for compute capability 8.0", false),
        (("FAKE_CUDA_CAPABILITY", "100"), "PTX, compiled", false),
        (("CUDA_FORCE_PTX_JIT", "1"), "PTX, compiled", true),
        (("FAKE_CUDA_TARGETS", "sm_80,ptx"), "PTX, compiled", true),
    ];
    for ((name, value), code, warns) in cases {
        let report = text(&run(distkv(&libraries, &["doctor"]).env(name, value))).0;
        assert!(report.contains(code), "{name}={value}: {report}");
        let trace = generate_with(&libraries, &model, &[(name, value), ("FAKE_CUDA_TRACE", "1")]).unwrap();
        assert_eq!(trace.contains("attention_prefill_sm90_"), code.ends_with("Hopper"), "{name}={value}");
        assert_eq!(trace.contains("slower PTX kernels on a Hopper GPU"), warns, "{name}={value}");
    }
}

#[test]
fn mismatched_gpus_drivers_and_libraries_are_told_what_is_needed() {
    let folder = tempfile::tempdir().unwrap();
    let libraries = libraries(folder.path(), &[]);
    let model = model(folder.path(), &libraries);
    let major = NVCC / 1000;
    let [previous, same, next] = [major * 1000 - 920, major * 1000, major * 1000 + 10].map(|v| v.to_string());
    let newer_cublaslt = ((major + 1) * 10_000).to_string();
    let cases: [(&[(&str, &str)], String); 6] = [
        (&[("FAKE_CUDA_CAPABILITY", "75")], "the kernels need 8.0 (A100) or newer".into()),
        (&[("FAKE_CUDA_TARGETS", "sm_80")], "rebuild without DISTKV_CUDA_TARGETS".into()),
        (
            &[("FAKE_CUDA_DRIVER", &previous)],
            format!("{}.8) is too old for kernels built with nvcc {major}.", major - 1),
        ),
        (
            &[("FAKE_CUDA_CAPABILITY", "120"), ("FAKE_CUDA_DRIVER", &same), ("FAKE_CUDA_NVCC", &next)],
            format!("the driver (CUDA {major}.0) is too old for PTX from nvcc"),
        ),
        (
            &[("FAKE_CUDA_DRIVER", &same), ("FAKE_CUDA_CUBLASLT", &newer_cublaslt)],
            format!("libcublasLt.so.13 needs a driver for CUDA {}", major + 1),
        ),
        (&[("FAKE_CUDA_CUBLASLT", "111103")], "is too old: it is from CUDA 11, not 12 or newer".into()),
    ];
    for (env, expected) in cases {
        let stderr = generate_with(&libraries, &model, env).unwrap_err();
        assert!(stderr.contains(&expected), "{stderr}");
        let report = text(&run(distkv(&libraries, &["doctor"]).envs(env.iter().copied()))).0;
        assert!(report.contains(&expected), "{report}");
    }
    // Machine code runs on an older driver of the same major version.
    generate_with(&libraries, &model, &[("FAKE_CUDA_DRIVER", &same), ("FAKE_CUDA_NVCC", &next)]).unwrap();
}

#[test]
fn launches_stay_within_the_shared_memory_limits() {
    let folder = tempfile::tempdir().unwrap();
    let libraries = libraries(folder.path(), &[]);
    let wide_experts = json!({
        "architectures": ["MixtralForCausalLM"], "model_type": "mixtral", "num_hidden_layers": 1,
        "intermediate_size": 16384, "num_local_experts": 4, "num_experts_per_tok": 4
    });
    // The sampler's dynamic shared memory for this vocabulary is below 48 KiB, but not together with its static part.
    for (capability, fields) in [("89", wide_experts), ("90", json!({"vocab_size": 92_544}))] {
        let folder = tempfile::tempdir().unwrap();
        let model = model_with(folder.path(), &libraries, &fields);
        generate_with(&libraries, &model, &[("FAKE_CUDA_CAPABILITY", capability)]).unwrap();
    }
}

/// Runs a request on three engines on one GPU, two of which lend memory to the first. Returns the number of queries
/// that the host has posted, and standard error.
fn generate_with_creditors(libraries: &Path, model: &str, fabric: &str, env: &[(&str, &Path)]) -> (u64, String) {
    let mut generate = distkv(libraries, &["generate", "--model", model, "--device", "cuda:0", "--json"]);
    generate.args(["--nodes", "3", "--kv-tokens-per-node", "96", "--chunk-tokens", "64", "--ignore-eos"]);
    generate.args(["--fabric", fabric, "--max-tokens", "40", "--prompt", &"long ".repeat(40)]);
    let output = run(generate.envs(env.iter().copied()));
    let (stdout, stderr) = text(&output);
    assert!(output.status.success(), "{stderr}");
    let report: Value = serde_json::from_str(&stdout).unwrap();
    assert!(report["prompt_tokens"].as_u64().unwrap() > 150, "{report}");
    assert_eq!(report["tokens"].as_array().unwrap().len(), 40);
    // The field is absent if nothing was posted.
    (report["exchange"]["post"]["count"].as_u64().unwrap_or(0), stderr)
}

/// The debtor's steps, CUDA graphs included, wait for the creditors' partials and receive them.
#[test]
fn a_step_waits_for_creditors_on_the_same_gpu() {
    let folder = tempfile::tempdir().unwrap();
    let libraries = libraries(folder.path(), &[]);
    let model = model(folder.path(), &libraries);
    // One message per layer, to at least one creditor.
    let (posted, stderr) = generate_with_creditors(&libraries, &model, "tcp", &[]);
    assert!(posted >= 3 * 39, "{posted} queries were posted: {stderr}");
    // With shared mailboxes, the GPUs signal each other without messages.
    let (posted, stderr) = generate_with_creditors(&libraries, &model, "auto", &[]);
    assert!(posted < 39, "{posted} queries were posted: {stderr}");
}

#[test]
fn the_nodes_of_one_process_wait_for_a_starved_thread() {
    let folder = tempfile::tempdir().unwrap();
    let libraries = libraries(folder.path(), &[]);
    let model = model(folder.path(), &libraries);
    let starve = libraries.join("starve.so");
    compile("starved_threads.c", &[], &starve);
    let (posted, stderr) = generate_with_creditors(&libraries, &model, "auto", &[("LD_PRELOAD", &starve)]);
    assert!(posted < 39 && !stderr.contains("WARN"), "{posted} queries were posted: {stderr}");
}

/// cuBLASLt algorithms for prompts of any length are selected before the node is ready.
#[test]
fn no_request_waits_for_gemm_autotuning() {
    let folder = tempfile::tempdir().unwrap();
    let libraries = libraries(folder.path(), &[]);
    let model = model(folder.path(), &libraries);
    let numbers = |text: &str, prefix: &str| -> Vec<usize> {
        let number = |rest: &str| rest.split([' ', ',']).next().unwrap().parse().unwrap();
        text.split(prefix).skip(1).map(number).collect()
    };
    let mut reached_its_chunk = false;
    // Each prompt's GEMMs go to cuBLASLt; those of the longest step do not always.
    for (capability, chunk, tokens) in [(80, "64", 76), (90, "256", 150), (90, "384", 300), (90, "1024", 420)] {
        let mut generate = distkv(&libraries, &["generate", &model, "--device", "cuda:0", "--log", "debug"]);
        generate.env("FAKE_CUDA_CAPABILITY", capability.to_string());
        generate.args(["--max-tokens", "2", "--max-sequences", "4", "--kv-tokens-per-node", "1024"]);
        let output = generate.args(["--chunk-tokens", chunk, "--prompt", &"!".repeat(tokens)]).output().unwrap();
        let (_, said) = text(&output);
        assert!(output.status.success(), "{said}");
        let (_, after) = said.split_once("warmed up").unwrap_or_else(|| panic!("{said}"));
        // A very slow device, such as this one on a busy machine, skips the longer warm-up steps.
        let longest = numbers(after, " tokens=")[0];
        let [all, late] = [&said, after].map(|text| numbers(text, "autotuned a cuBLASLt GEMM gemm=Gemm { rows: "));
        assert!(!all.is_empty() && late.iter().all(|rows| *rows > longest), "{said}");
        reached_its_chunk |= capability == 90 && longest.to_string() == chunk;
    }
    assert!(reached_its_chunk, "no warm-up step was as long as a chunk, so this test proves nothing");
}

#[test]
fn a_vision_tower_is_tuned_before_the_pool_is_sized_unless_results_must_be_batch_invariant() {
    let folder = tempfile::tempdir().unwrap();
    let model = crate::common::vision::VisionModel::write("qwen3-vl");
    let libraries = libraries(folder.path(), &[]);
    let tunes = |options: &[&str]| {
        let mut serve = distkv(&libraries, &["serve", model.dir.path().to_str().unwrap(), "--device", "cuda:0"]);
        serve.args(["--port", "0", "--kv-tokens", "512", "--max-sequences", "2", "--chunk-tokens", "64"]);
        serve.args(["--experimental-gpu-kernels", "--log", "info,distkv_cuda::gemm=debug"]);
        serve.args(options);
        let said = Server::start(serve).kill();
        let (before, _) = said.split_once("the vision tower is warm").unwrap_or_else(|| panic!("{said}"));
        before.contains("autotuned a cuBLASLt GEMM")
    };
    assert_eq!([tunes(&[]), tunes(&["--batch-invariant"])], [true, false]);
}

#[test]
fn device_auto_takes_a_usable_gpu() {
    let folder = tempfile::tempdir().unwrap();
    let usable = libraries(folder.path(), &[]);
    let model = model(folder.path(), &usable);
    let serve = |libraries: &Path, more: &[&str]| {
        let mut command = distkv(libraries, &["serve", &model, "--listen", "127.0.0.1:0", "--kv-tokens", "256"]);
        command.args(["--chunk-tokens", "32", "--threads", "1"]).args(more);
        Server::start(command).kill()
    };
    let said = serve(&usable, &["--device", "auto"]);
    assert!(said.contains("Fake GPU") && !said.contains("runs on the CPU"), "{said}");
    let said = serve(&usable, &[]);
    assert!(!said.contains("Fake GPU") && said.contains("leaves a GPU idle"), "{said}");
    let said = serve(&libraries(folder.path(), &["cuInit"]), &["--device", "auto"]);
    assert!(!said.contains("Fake GPU") && said.contains("no GPU is usable: "), "{said}");
}

/// With one hardware queue, the debtor's step would block the creditors that it waits for.
#[test]
fn driver_variables_that_would_hang_a_node_are_ignored_by_name() {
    let folder = tempfile::tempdir().unwrap();
    let libraries = libraries(folder.path(), &[]);
    let model = model(folder.path(), &libraries);
    let harmful = [
        ("CUDA_DEVICE_MAX_CONNECTIONS", "1"),
        ("CUDA_DEVICE_MAX_COPY_CONNECTIONS", "1"),
        ("CUDA_LAUNCH_BLOCKING", "1"),
        ("CUDA_SCALE_LAUNCH_QUEUES", "0.25x"),
    ];
    let env = harmful.iter().chain(&[("FAKE_CUDA_SEED", "3")]).map(|(name, value)| (*name, Path::new(value)));
    let (posted, stderr) = generate_with_creditors(&libraries, &model, "auto", &Vec::from_iter(env));
    assert!(posted < 39, "{posted} queries were posted: {stderr}");
    for (name, value) in harmful {
        assert_eq!(stderr.matches(&format!("ignoring {name}={value}: ")).count(), 1, "{stderr}");
    }
}

#[test]
fn running_out_of_gpu_memory_is_reported_with_advice() {
    let folder = tempfile::tempdir().unwrap();
    let libraries = libraries(folder.path(), &[]);
    let model = model(folder.path(), &libraries);
    let serve = |mib: &str, more: &[&str]| {
        let mut command = distkv(&libraries, &["serve", "--model", &model, "--device", "cuda:0"]);
        command.args(["--listen", "127.0.0.1:0", "--fabric-listen", "127.0.0.1:0", "--chunk-tokens", "256"]);
        let output = run(command.args(more).env("FAKE_CUDA_MIB", mib));
        let (_, stderr) = text(&output);
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        stderr
    };
    let stderr = serve("1024", &["--kv-memory", "2GiB"]);
    assert!(stderr.contains("cannot allocate 2.00 GiB of GPU memory for the KV pool ("), "{stderr}");
    assert!(stderr.contains(" of 1.00 GiB free); reduce --kv-memory"), "{stderr}");
    let stderr = serve("1024", &["--gpu-memory-utilization", "0.01"]);
    assert!(stderr.contains("0 bytes of KV memory hold 0 rBlocks"), "{stderr}");
    let stderr = serve("260", &[]);
    assert!(stderr.contains("weights and activations leave 0 bytes of GPU memory for the KV"), "{stderr}");
    assert!(stderr.contains("after a reserve of 256.0 MiB"), "{stderr}");
    let stderr = serve("100", &[]);
    assert!(stderr.contains("cannot allocate 128.0 MiB of GPU memory for loading weights ("), "{stderr}");
    assert!(stderr.contains(" of 100.0 MiB free); use a smaller model"), "{stderr}");
}

/// Runs distkv and returns the stub NVTX library's count of ranges by name; `open` counts the unclosed ones.
fn ranges(libraries: &Path, arguments: &[&str]) -> std::collections::BTreeMap<String, i64> {
    let log = libraries.join("ranges");
    let output = run(distkv(libraries, arguments).env("FAKE_NVTX", &log));
    assert!(output.status.success(), "{}", text(&output).1);
    let counted = std::fs::read_to_string(log).unwrap();
    let line = |line: &str| line.rsplit_once(' ').map(|(name, count)| (name.to_owned(), count.parse().unwrap()));
    counted.lines().map(|l| line(l).unwrap()).collect()
}

#[test]
fn nvtx_ranges_are_emitted_if_the_library_is_installed() {
    let folder = tempfile::tempdir().unwrap();
    let gpu = libraries(folder.path(), &[]);
    let model = model(folder.path(), &gpu);
    let generate = ["generate", "--model", &model, "--prompt", "a b c d", "--max-tokens", "8", "--temperature", "0"];
    for (name, device) in [("libnvtx3interop.so", "cuda:0"), ("libnvToolsExt.so.1", "cpu")] {
        let library = gpu.join(name);
        compile("fake_nvtx.c", &[], &library);
        let mut arguments = generate.to_vec();
        arguments.extend(["--device", device]);
        let counted = ranges(&gpu, &arguments);
        let of = |name: &str| counted.get(name).copied().unwrap_or(0);
        assert_eq!((of("load"), of("open")), (1, 0), "{counted:?}");
        assert_eq!(of("step"), of("prefill") + of("decode"), "{counted:?}");
        assert!(of("prefill") > 0 && of("choose") == of("step") && of("exchange") == 0, "{counted:?}");
        // Three layers per step, except in steps that replay a CUDA graph.
        assert!(of("layer") > 0 && of("layer") % 3 == 0 && of("layer") <= 3 * of("step"), "{counted:?}");
        assert_eq!(of("layer"), of("attention"), "{counted:?}");
        assert_eq!(of("metadata"), if device == "cpu" { 0 } else { of("step") }, "{counted:?}");
        std::fs::remove_file(library).unwrap();
    }
    // With KV at creditors in the same process.
    compile("fake_nvtx.c", &[], &gpu.join("libnvtx3interop.so"));
    let mut arguments = generate.to_vec();
    let prompt = "a b c d e f g h ".repeat(20);
    arguments[4] = &prompt;
    arguments[6] = "4";
    arguments.extend(["--nodes", "3", "--kv-tokens-per-node", "128"]);
    let counted = ranges(&gpu, &arguments);
    assert!(counted["exchange"] > 0 && counted["open"] == 0, "{counted:?}");
}

#[test]
fn a_gpu_failure_ends_the_server_with_an_error() {
    let folder = tempfile::tempdir().unwrap();
    let libraries = libraries(folder.path(), &[]);
    let model = model(folder.path(), &libraries);
    let mut command = distkv(&libraries, &["serve", "--model", &model, "--device", "cuda:0", "--log", "info"]);
    command.args(["--listen", "127.0.0.1:0", "--fabric-listen", "127.0.0.1:0", "--kv-tokens", "2048"]);
    command.args(["--chunk-tokens", "256", "--max-sequences", "8"]);
    let mut server = Server::start({
        // More launches than the warm-up has, and fewer than the long request.
        command.env("FAKE_CUDA_BREAKS", "2000");
        command
    });
    // The log reports how the weights were loaded.
    assert!(server.said.contains("weights: 0.00") && server.said.contains(" GB/s"), "{}", server.said);
    let agent: ureq::Agent =
        ureq::Agent::config_builder().http_status_as_error(false).timeout_global(Some(TIMEOUT)).build().into();
    assert_eq!(agent.get(format!("{}/health", server.url)).call().unwrap().status(), 200);
    let ask = |tokens: u32| {
        let body = json!({"prompt": "a b c", "max_tokens": tokens, "temperature": 0, "ignore_eos": true}).to_string();
        let url = format!("{}/v1/completions", server.url);
        let mut response = agent.post(&url).header("content-type", "application/json").send(&body).unwrap();
        (response.status().as_u16(), response.body_mut().read_to_string().unwrap())
    };
    // A short request completes. The request that is running when the GPU fails gets the error.
    let (status, body) = ask(8);
    assert_eq!(status, 200, "{body}");
    let (status, failed) = ask(1500);
    assert_ne!(status, 200, "the GPU never failed");
    assert!(failed.contains("the device is lost: ") && failed.contains("an illegal memory access"), "{failed}");
    assert_eq!(server.end(), Some(1), "{}", server.said);
    let said = &server.said;
    assert!(said.contains("the engine ends") && said.contains("distkv: draining"), "{said}");
    assert!(said.contains("distkv: exiting because the device is lost: "), "{said}");
    assert!(!said.contains("panicked"), "{said}");
}

#[test]
fn graphs_are_measured_with_adapters_if_the_node_takes_them() {
    let folder = tempfile::tempdir().unwrap();
    let libraries = libraries(folder.path(), &[]);
    let model = model(folder.path(), &libraries);
    let graph_bytes = |options: &[&str]| -> usize {
        let mut serve = distkv(&libraries, &["serve", &model, "--device", "cuda:0", "--port", "0", "--log", "info"]);
        serve.args(["--max-sequences", "8", "--chunk-tokens", "64"]).args(options);
        serve.envs([("FAKE_CUDA_GRAPH_KIB", "64"), ("FAKE_CUDA_MIB", "3072")]);
        let said = Server::start(serve).kill();
        said.split("of a CUDA graph bytes=").nth(1).unwrap().split_whitespace().next().unwrap().parse().unwrap()
    };
    let plain = graph_bytes(&[]);
    let adapted = graph_bytes(&["--enable-lora"]);
    assert!(adapted > plain * 3 / 2, "{adapted} bytes with adapters, and {plain} without");
}

/// Thirty graphs of over 10 MiB take more than the reserve of 256 MiB that the pool leaves in any case.
#[test]
fn graphs_have_their_memory_and_are_captured_before_the_node_is_ready() {
    const INSTANTIATED: &str = "a graph is instantiated";
    let folder = tempfile::tempdir().unwrap();
    let libraries = libraries(folder.path(), &[]);
    let mut serve =
        distkv(&libraries, &["serve", &model(folder.path(), &libraries), "--device", "cuda:0", "--port", "0"]);
    serve.args([
        "--fabric-listen",
        "127.0.0.1:0",
        "--max-sequences",
        "16",
        "--chunk-tokens",
        "256",
        "--speculative-tokens",
        "7",
    ]);
    serve.envs([("FAKE_CUDA_GRAPH_KIB", "1024"), ("FAKE_CUDA_MIB", "5120"), ("FAKE_CUDA_TRACE", "1")]);
    // The trace would fill a pipe that nobody reads.
    let log = folder.path().join("log");
    let mut node = serve.stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap();
    let said = || std::fs::read_to_string(&log).unwrap();
    let started = Instant::now();
    while !said().contains("distkv: ready") {
        assert!(node.try_wait().unwrap().is_none() && started.elapsed() < TIMEOUT, "{:?}", said().lines().last());
        std::thread::sleep(Duration::from_millis(50));
    }
    let at_start = said();
    let url =
        format!("http://{}/v1/completions", at_start.split("; http://").nth(1).unwrap().split(' ').next().unwrap());
    let complete =
        |n| ureq::post(&url).send_json(json!({"prompt": "ab".repeat(n), "n": n, "max_tokens": 80, "ignore_eos": true}));
    let responses = [1, 2, 3, 7, 16].map(|n| complete(n).map(drop));
    node.kill().and_then(|()| node.wait()).unwrap();
    assert!(responses.iter().all(Result::is_ok), "{responses:?}");
    assert!(at_start.matches(INSTANTIATED).count() >= 26, "{}", at_start.matches(INSTANTIATED).count());
    assert_eq!(said()[at_start.len()..].matches(INSTANTIATED).count(), 0);
}

mod long {
    use super::*;

    #[test]
    fn all_weights_reach_the_gpu_in_order_from_the_disk_and_from_the_cache() {
        let folder = tempfile::tempdir().unwrap();
        let libraries = libraries(folder.path(), &[]);
        // The weights are larger than the staging buffer.
        let model = model_of(folder.path(), &libraries, 1024, 32_000);
        let path = Path::new(&model).join("model.safetensors");
        let file = std::fs::File::open(&path).unwrap();
        file.sync_all().unwrap();
        // The first third of the file is in the page cache, if the filesystem honors `DontNeed`.
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
        let mut third = vec![0; file.metadata().unwrap().len() as usize / 3];
        std::os::unix::fs::FileExt::read_exact_at(&file, &mut third, 0).unwrap();

        let log = folder.path().join("loaded");
        let arguments = ["--device", "cuda:0", "--max-tokens", "1", "--log", "info"];
        let mut command =
            distkv(&libraries, &["generate", "--model", &model, "--prompt", "a", "--kv-tokens-per-node", "64"]);
        let output = run(command.args(arguments).env("FAKE_CUDA_LOADED", &log));
        let (_, stderr) = text(&output);
        assert!(output.status.success(), "{stderr}");
        let line = stderr.lines().find(|line| line.contains("weights: 0.1")).unwrap_or_else(|| panic!("{stderr}"));
        println!("{line}");

        let files = load::open(Path::new(&model)).unwrap();
        let mut expected = Vec::new();
        let mut add = |param| expected.extend_from_slice(files.weights.get(param).unwrap().bytes);
        [Param::Embedding, Param::LmHead].into_iter().for_each(&mut add);
        for layer in 0..3 {
            use LayerParam as P;
            let params = [P::AttentionNorm, P::Q, P::K, P::V, P::O, P::MlpNorm, P::Gate, P::Up, P::Down];
            params.into_iter().for_each(|param| add(Param::Layer(layer, param)));
        }
        add(Param::FinalNorm);
        let loaded = std::fs::read(log).unwrap();
        assert_eq!(loaded.len(), expected.len());
        let wrong = loaded.iter().zip(&expected).position(|(a, b)| a != b);
        assert_eq!(wrong, None, "offset of the first byte that differs from the file");
    }
}

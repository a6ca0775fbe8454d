//! Starts with the sizes of real GPUs and hosts. The stub driver accounts for their memory, but does not touch it.

use std::path::{Path, PathBuf};
use std::process::Command;

use distkv_support::Bytes;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{distkv, libraries, model_with, run, text};
use crate::common::server::Server;
use crate::ingress::cluster::{name, until};

const GIB: f64 = (1u64 << 30) as f64;
const PINNED: &str = "pinned host memory for the GPU";

/// A host with GPUs of one kind.
pub(super) struct Host {
    pub folder: TempDir,
    libraries: PathBuf,
    gpu: &'static str,
    gpus: usize,
}

impl Host {
    pub fn new(gpu: &'static str, gpus: usize, free_gib: usize) -> Self {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("meminfo"), format!("MemAvailable: {} kB\n", free_gib << 20)).unwrap();
        Self { libraries: libraries(folder.path(), &[]), folder, gpu, gpus }
    }

    /// A model with the queries of Llama-3-8B, but hardly any weights.
    fn thin_model(&self, layers: usize, kv_heads: usize) -> String {
        let fields = json!({
            "num_hidden_layers": layers, "num_attention_heads": 32, "num_key_value_heads": kv_heads, "head_dim": 128,
            "max_position_embeddings": 1 << 20
        });
        model_with(self.folder.path(), &self.libraries, &fields)
    }

    /// Serves `model` in a mount namespace that has this host's memory and no cgroup.
    pub fn serve(&self, model: &str, options: &str) -> Command {
        let mut command = Command::new("unshare");
        command.args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"));
        let script = r#"mount --bind "$0" /proc/meminfo && mount -t tmpfs none /sys/fs/cgroup && exec "$@""#;
        command.args(["--mount", "sh", "-c", script]).arg(self.folder.path().join("meminfo"));
        command.args([env!("CARGO_BIN_EXE_distkv"), "serve", model, "--device", "cuda", "--port", "0"]);
        command.args(["--gpu-self-test", "off", "--cluster", &name()]);
        // No check can pass here, so an option has to turn on the copies that a host tier needs.
        if !options.contains("--host-kv-memory") {
            command.args(["--share-prompts", "100000000"]);
        }
        command.args(options.split_whitespace()).env("LD_LIBRARY_PATH", &self.libraries);
        command.envs([("FAKE_CUDA_GPU", self.gpu), ("FAKE_CUDA_GPUS", &self.gpus.to_string())]);
        command.env("FAKE_CUDA_PIN_MS", "0").env("DISTKV_LOG", "warn,distkv_cuda::driver=info");
        command
    }
}

fn cluster(url: &str) -> Value {
    ureq::get(format!("{url}/cluster")).call().unwrap().into_body().read_json().unwrap()
}

/// No two prompts have a prefix in common, so no node loads KV from another.
fn complete(url: &str, prompt_tokens: usize) -> Result<Value, ureq::Error> {
    let body = json!({"prompt": vec![5; prompt_tokens], "cache_salt": url, "max_tokens": 4, "ignore_eos": true});
    ureq::post(format!("{url}/v1/completions")).send_json(body)?.into_body().read_json()
}

/// The text between `before` and `after` in what the server has said.
fn between<'a>(said: &'a str, before: &str, after: &str) -> &'a str {
    let found = said.split_once(before).and_then(|(_, rest)| rest.split_once(after));
    found.unwrap_or_else(|| panic!("no `{before}` in {said}")).0
}

fn host_tier_gib(server: &Server) -> usize {
    between(&server.said, "(host tier, ", ")").parse::<Bytes>().unwrap().0 >> 30
}

fn wait_until_pinned(server: &mut Server) {
    if !server.said.contains(PINNED) && !server.said.contains("cannot pin") {
        server.wait_for_line(|line| line.contains(PINNED) || line.contains("cannot pin"));
    }
    assert!(!server.said.contains("WARN"), "{}", server.said);
}

/// The tokens in the pool of the node at `url`.
pub(super) fn pool_tokens(url: &str) -> usize {
    let cluster = cluster(url);
    let own = cluster["instances"].as_array().unwrap().iter().find(|it| it["id"] == cluster["self"]);
    let number = |name: &str| own.and_then(|own| own[name].as_u64()).unwrap_or_else(|| panic!("{cluster}")) as usize;
    // A block has more tokens if ranks divide them.
    number("blocks_total") * number("block_tokens")
}

/// The plan that the node has printed, and the tokens of its pool.
pub(super) fn printed_plan(server: &Server) -> (&str, usize) {
    let plan = between(&server.said, "memory plan for ", "\n");
    (plan, between(plan, "KV pool ", " tokens)").split('(').nth(1).unwrap().parse().unwrap())
}

/// The pool takes what the driver has left, so it shows by how much the plan has missed everything else.
fn assert_plan_holds(server: &Server, token_bytes: usize) {
    let (plan, planned) = printed_plan(server);
    let gpu = plan.split(" tokens) of ").nth(1).unwrap().split(';').next().unwrap().parse::<Bytes>().unwrap().0;
    let found = pool_tokens(&server.url);
    let error = (planned as f64 - found as f64) * token_bytes as f64 / gpu as f64;
    println!("{plan}: the pool has {found} tokens, so the plan is off by {:.2}% of the GPU", 100.0 * error);
    assert!(error.abs() < 0.01, "the pool has {found} tokens, but the plan is {plan}");
}

#[test]
fn the_gpu_has_room_for_the_page_tables_of_a_large_default_host_tier() {
    let host = Host::new("h100", 1, 1960);
    let mut server = Server::start(host.serve(&host.thin_model(32, 8), ""));
    wait_until_pinned(&mut server);
    assert_eq!(host_tier_gib(&server), 490);
    complete(&server.url, 5000).unwrap();
    assert_plan_holds(&server, 128 << 10);
}

/// The metadata of a pool that fills the GPU would not fit beside it.
#[test]
fn a_model_with_very_little_kv_starts_with_the_default_pool() {
    let host = Host::new("h100", 1, 64);
    let fields = json!({"num_hidden_layers": 1, "num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 32});
    let server =
        Server::start(host.serve(&model_with(host.folder.path(), &host.libraries, &fields), "--host-kv-memory 0"));
    complete(&server.url, 10).unwrap();
    assert_plan_holds(&server, 128);
}

#[test]
fn a_host_tier_of_more_than_512_gib_is_pinned() {
    let host = Host::new("a100", 1, 1960);
    let options = "--host-kv-memory 600GiB --kv-memory 1GiB";
    wait_until_pinned(&mut Server::start(host.serve(&host.thin_model(32, 8), options)));
}

#[test]
fn a_node_serves_and_stops_while_its_host_tier_is_being_pinned() {
    let host = Host::new("l40s", 1, 1960);
    let mut command = host.serve(&host.thin_model(32, 8), "--host-kv-memory 400GiB --kv-memory 1GiB");
    // A quarter of an hour in all.
    command.env("FAKE_CUDA_PIN_MS", "2000");
    let mut server = Server::start(command);
    complete(&server.url, 100).unwrap();
    assert_eq!(server.terminate(), Some(0), "{}", server.said);
    assert!(!server.said.contains(PINNED) && !server.said.contains("WARN"), "{}", server.said);
}

#[test]
fn a_server_takes_only_the_host_memory_of_its_own_gpu() {
    let host = Host::new("h100", 8, 256);
    assert_eq!(host_tier_gib(&Server::start(host.serve(&host.thin_model(32, 8), ""))), 256 / 4 / 8);
}

/// A node on each GPU in turn borrows from all others. Their pools have all the memory that their plans leave, and `lend`
/// of that is two rBlocks.
fn assert_lanes_are_in_gpu_memory(host: &Host, model: &str, lend: f64) {
    let gpus = host.gpus;
    let mut command = host.serve(model, &format!("--data-parallel-size {gpus} --place local --lend {lend}"));
    command.args(["--suspicion-ms", "120000", "--lost-after-ms", "120000", "--exchange-deadline-ms", "120000"]);
    let mut server = Server::start(command);
    server.wait_for_lines("distkv: ready", gpus);
    let url = |rest: &str| format!("http://{}", rest.split(' ').next().unwrap());
    for url in server.said.split("; http://").skip(1).map(url) {
        let tokens = pool_tokens(&url) + (gpus - 1) * 32 - 24;
        until("the node to know all creditors", || match complete(&url, tokens) {
            Err(ureq::Error::StatusCode(400)) => false,
            response => response.map(|_| true).unwrap_or_else(|error| panic!("{error}: {}", cluster(&url))),
        });
        let paths = cluster(&url)["paths"].take();
        let lanes = Vec::from_iter(paths.as_array().unwrap().iter().filter(|path| path["lane"] == true));
        assert!(lanes.len() == gpus - 1 && lanes.iter().all(|lane| lane["device_memory"] == true), "{lanes:#?}");
    }
    assert_eq!(server.terminate(), Some(0), "{}", server.said);
    assert!(!server.said.contains(" cause="), "{}", server.said);
}

#[test]
fn inspect_plans_the_memory_of_a_gpu_that_is_not_there() {
    let folder = tempfile::tempdir().unwrap();
    let config = distkv_model::synth::shape("llama-3-70b").unwrap();
    std::fs::write(folder.path().join("config.json"), config.to_string()).unwrap();
    let inspect = |options: &str| {
        let mut command = distkv(Path::new(""), &["model", "inspect", "config.json"]);
        text(&run(command.current_dir(folder.path()).args(options.split(' '))))
    };
    assert!(inspect("--gpu h100").0.contains("the model does not fit"));
    assert!(inspect("--gpu h1000").1.contains("name one of gh200, h200, h100"));
    let (report, _) = inspect("--gpu h100 --gpus 8 --tensor-parallel-size 4 --host-memory 2TiB --json");
    let plan = serde_json::from_str::<Value>(&report).unwrap()["memory_plan"].take();
    let bytes = |name: &str| plan[name].as_u64().unwrap();
    let parts = ["context", "weights", "working", "lanes", "page_tables", "reserve", "pool"];
    assert_eq!(parts.map(bytes).iter().sum::<u64>(), bytes("gpu"));
    // Each rank has a quarter of the 141 GB of weights, and of the 320 KiB of KV per token.
    assert_eq!((bytes("weights") / 1_000_000_000, bytes("host_tier")), (35, 4 * (64 << 30)));
    assert_eq!(bytes("pool_tokens"), bytes("pool") / (80 << 10) / 16 * 16);
}

#[test]
fn inspect_counts_quantization_and_recommends_layouts() {
    let folder = tempfile::tempdir().unwrap();
    let inspect = |shape: &str, quantization: Value, options: &str| {
        let mut config = distkv_model::synth::shape(shape).unwrap();
        config["quantization_config"] = quantization;
        std::fs::write(folder.path().join("config.json"), config.to_string()).unwrap();
        let mut command =
            distkv(Path::new(""), &["model", "inspect", folder.path().to_str().unwrap(), "--gpu", "h200"]);
        text(&run(command.args(options.split(' ')))).0
    };
    let fp8 = json!({"quant_method": "fp8", "fmt": "e4m3", "weight_block_size": [128, 128]});
    let report: Value = serde_json::from_str(&inspect("deepseek-v3", fp8, "--tensor-parallel-size 8 --json")).unwrap();
    // 78.2 GiB of the files, the experts' scales, and the copied projections of attention.
    assert!((83.0..86.0).contains(&(report["memory_plan"]["weights"].as_f64().unwrap() / GIB)), "{report}");
    assert!(report["memory_plan"]["pool_tokens"].as_u64().unwrap() > 4_000_000, "{report}");
    assert_eq!(report["layouts"][0]["gpus"], 6, "{report}");
    for (tokens, expected) in
        [("262144", "needs 4 GPUs\n           -tp 4: "), ("3400000", "-tp 8 -dcp 2: "), ("4000000000", "none holds")]
    {
        let report = inspect("qwen3-235b-a22b", Value::Null, &format!("--max-model-len {tokens}"));
        assert!(report.contains(expected), "{report}");
    }
    let report = inspect("glm5.3-flash", Value::Null, "--tensor-parallel-size 8 --json");
    let report: Value = serde_json::from_str(&report).unwrap();
    let share = report["longest_context"].as_f64().unwrap() / report["memory_plan"]["pool_tokens"].as_f64().unwrap();
    // Its index blocks take half as much as its latents.
    assert!((0.65..0.67).contains(&share), "{report}");
    let fp8 = json!({"quant_method": "fp8", "fmt": "e4m3", "scale_fmt": "ue8m0", "weight_block_size": [128, 128]});
    let report = inspect("deepseek-v4-pro", fp8, "--tensor-parallel-size 8 --json");
    let report: Value = serde_json::from_str(&report).unwrap();
    // Its 1.55 trillion weights of experts take 4.25 bits each on a GPU, which is 96 GiB per rank.
    assert!((96.0..103.0).contains(&(report["memory_plan"]["weights"].as_f64().unwrap() / GIB)), "{report}");
    assert!((3_400_000..3_650_000).contains(&report["memory_plan"]["pool_tokens"].as_u64().unwrap()), "{report}");
    assert!(report["layouts"][0]["gpus"] == 7 && report["layouts"][0]["pipeline_parallel_size"] == 7, "{report}");
    let report = inspect("qwen3.8-flash-next", Value::Null, "--tensor-parallel-size 2 --host-memory 64GiB");
    assert!(report.contains("the n-gram table takes 95.") && report.contains("more than one host has"), "{report}");
}

/// For `scripts/test --long`.
mod long {
    use distkv_compute::device::tensor::DType;
    use distkv_cuda::{Feature as F, Features};
    use distkv_engine::qualify::subject::Format;
    use distkv_engine::qualify::{Subject, Verdict};
    use distkv_engine::self_test::Rig;
    use distkv_model::synth::{self, Quantization, Scaling};

    use super::*;
    use crate::software_gpu::static_shared_memory;

    /// A model with this built-in shape. Its weights are holes in their files.
    fn hollow_model(host: &Host, shape: &str) -> String {
        hollow_with(host, shape, None, json!({"max_position_embeddings": 1 << 20}))
    }

    fn hollow_with(host: &Host, shape: &str, format: Option<Quantization>, changes: Value) -> String {
        let model = host.folder.path().join(shape);
        let mut config = synth::shape(shape).unwrap();
        config.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        synth::synth_hollow_to(&model, &config, format).unwrap();
        synth::write_tokenizer(&model, config["vocab_size"].as_u64().unwrap() as usize).unwrap();
        model.to_str().unwrap().into()
    }

    fn with_nccl(host: Host) -> Host {
        let mut compiler = Command::new(std::env::var("CC").unwrap_or_else(|_| "cc".into()));
        compiler.args(["-shared", "-fPIC", "-w", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake_nccl.c")]);
        compiler.current_dir(&host.libraries).args([
            "-o",
            "libnccl.so.2",
            "-Wl,--no-as-needed",
            "-L.",
            "-l:libcuda.so.1",
        ]);
        assert!(compiler.status().unwrap().success());
        host
    }

    /// The plan from `config.json` alone has what the node takes before its pool, within 3%.
    fn assert_planned_from_the_config(shape: &str, format: Option<Quantization>, ranks: usize, changes: Value) {
        let host = with_nccl(Host::new("h100", ranks, 250));
        let has_few_layers = changes.get("num_hidden_layers").is_some();
        let model = hollow_with(&host, shape, format, changes);
        let mut serve = host.serve(&model, &format!("-tp {ranks} --step-timeout-ms 0 --experimental-gpu-kernels"));
        if has_few_layers {
            // On a whole GPU, their pool could reach the most blocks that a default pool has.
            serve.env("FAKE_CUDA_MIB", "16000");
        }
        let server = Server::start(serve);
        let own = cluster(&server.url)["instances"][0].take();
        let tokens = own["blocks_total"].as_f64().unwrap() * own["block_tokens"].as_f64().unwrap();
        let gpu = between(&server.said, " tokens) of ", ";");
        let mut command = distkv(Path::new(""), &["model", "inspect", &format!("{model}/config.json"), "--json"]);
        command.args(["--gpu", gpu, "--host-memory", "250GiB", "--tensor-parallel-size", &ranks.to_string()]);
        let report: Value = serde_json::from_str(&text(&run(&mut command)).0).unwrap();
        assert_eq!(report["weight_bytes"], 0);
        let plan = |name: &str| report["memory_plan"][name].as_f64().unwrap();
        let planned = plan("context") + plan("weights") + plan("working");
        let left = plan("gpu") - planned - plan("lanes") - plan("page_tables") - plan("reserve");
        assert_eq!(plan("pool"), left, "a pool that does not take all that is left shows no error");
        let taken = planned + plan("pool") * (1.0 - tokens / plan("pool_tokens"));
        println!("{shape} {format:?} on {ranks}: planned {:.2} GiB, taken {:.2} GiB", planned / GIB, taken / GIB);
        assert!((planned / taken - 1.0).abs() < 0.03, "{report}");
    }

    #[test]
    fn a_config_gives_the_plan_of_bf16_weights() {
        assert_planned_from_the_config("llama-3-8b", None, 1, json!({}));
    }

    #[test]
    fn a_config_gives_the_plan_of_fp8_weights() {
        assert_planned_from_the_config("deepseek-v2-lite", Some(Quantization::Fp8(Scaling::Block)), 2, json!({}));
    }

    #[test]
    fn a_config_gives_the_plan_of_the_activations_of_deepseek_v3() {
        // The host packs every expert, which takes minutes for a few layers.
        let fp8 = Some(Quantization::Fp8(Scaling::Block));
        assert_planned_from_the_config("deepseek-v3", fp8, 8, json!({"num_hidden_layers": 4}));
    }

    #[test]
    fn a_config_gives_the_plan_of_the_activations_of_glm_5_3_flash() {
        let fewer = json!({"num_hidden_layers": 4, "n_routed_experts": 16});
        assert_planned_from_the_config("glm5.3-flash", Some(Quantization::Fp8(Scaling::Block)), 4, fewer);
    }

    #[test]
    fn a_config_gives_the_plan_of_the_activations_of_mistral_large_4() {
        let fewer = json!({
            "num_hidden_layers": 8, "n_routed_experts": 16, "index_topk_pattern": "FFFFFSSF",
            "kv_source_layers": [0, 1, 2, 3, 4, 5, 6, 3]
        });
        assert_planned_from_the_config("mistral-large-4", Some(Quantization::Fp8(Scaling::Block)), 8, fewer);
    }

    #[test]
    fn a_config_gives_the_plan_of_the_activations_of_deepseek_v4() {
        let fewer = json!({"num_hidden_layers": 4, "n_routed_experts": 16});
        assert_planned_from_the_config("deepseek-v4-flash", Some(Quantization::Fp8(Scaling::Block)), 4, fewer);
    }

    /// What each of its layers takes besides its weights adds up to a tenth of the whole model's pool.
    #[test]
    fn a_config_gives_the_plan_of_many_layers_of_deepseek_v4_pro() {
        let ratios = Vec::from_iter([128, 128].into_iter().chain([4, 128].repeat(11)));
        let fewer = json!({"num_hidden_layers": 24, "n_routed_experts": 8, "compress_ratios": ratios});
        assert_planned_from_the_config("deepseek-v4-pro", Some(Quantization::Fp8(Scaling::Block)), 8, fewer);
    }

    #[test]
    fn a_config_gives_the_plan_of_4_bit_weights() {
        assert_planned_from_the_config("qwen3-30b-a3b", Some(Quantization::Int4), 1, json!({}));
    }

    /// A real GPU's checks take larger sizes than those of the software GPU. `gpu` is this process's.
    fn rehearse_checks(gpu: &str) {
        let format = |dtype, scale_block| Format { dtype, scale_block };
        let four_bits = format(DType::Q4K, None);
        let fp8 = format(DType::F8E4m3, Some((128, 128)));
        let common = [F::Kernels, F::SharedPrefixes];
        let dense = [F::Kernels, F::SharedPrefixes, F::ReservedSms];
        let mut cases = vec![("qwen3.5-9b", Format::BF16, &[F::ChunkedDelta][..])];
        cases.extend(
            ["llama-3-8b", "llama-3-70b"]
                .map(|it| (it, Format::BF16, if gpu == "h100" { &dense[..] } else { &common })),
        );
        if gpu == "h100" {
            cases.push(("llama-3-8b", four_bits, &[F::QuantizedGemm]));
            cases.push(("qwen3-30b-a3b", fp8, &[F::TiledExperts, F::Fp8ExpertGemm]));
        }
        let base = Features::of(&[F::Graphs, F::DirectExchanges, F::Fp8Experts]);
        for (shape, format, features) in cases {
            let rig = Rig::open(0, Subject::of_shape(shape, format)).unwrap().rehearsal();
            for verdict in features.iter().map(|feature| rig.check(*feature, base)).chain([rig.benchmark(base)]) {
                println!("{gpu}, {shape}, {}: {verdict:?}", format.dtype);
                assert!(matches!(verdict, Verdict::Passed(_) | Verdict::Slower(_)), "{gpu}, {shape}: {verdict:?}");
            }
        }
    }

    #[test]
    fn the_checks_run_at_their_full_sizes() {
        if let Ok(gpu) = std::env::var("FAKE_CUDA_GPU") {
            return rehearse_checks(&gpu);
        }
        let folder = tempfile::tempdir().unwrap();
        for gpu in ["h100", "a100", "l40s"] {
            let mut command = Command::new(std::env::current_exe().unwrap());
            command.args([
                "--exact",
                "without_gpu::real_sizes::long::the_checks_run_at_their_full_sizes",
                "--nocapture",
            ]);
            command
                .env("LD_LIBRARY_PATH", libraries(folder.path(), &[]))
                .env("FAKE_CUDA_STATIC", static_shared_memory());
            let output = command.envs([("FAKE_CUDA_GPU", gpu), ("FAKE_CUDA_CUBLASLT", "130800")]).output().unwrap();
            let (stdout, stderr) = text(&output);
            print!("{stdout}");
            assert!(output.status.success() && stdout.contains("1 passed"), "{stderr}");
        }
    }

    #[test]
    fn llama_3_8b_starts_as_planned() {
        for (gpu, free_gib) in [("h100", 2000), ("a100", 250), ("l40s", 250)] {
            let host = Host::new(gpu, 1, free_gib);
            let mut server = Server::start(host.serve(&hollow_model(&host, "llama-3-8b"), ""));
            wait_until_pinned(&mut server);
            complete(&server.url, 5000).unwrap();
            assert_plan_holds(&server, 128 << 10);
        }
    }

    #[test]
    fn eight_gpus_with_llama_3_8b_have_room_for_their_lanes() {
        let host = Host::new("h100", 8, 2000);
        assert_lanes_are_in_gpu_memory(&host, &hollow_model(&host, "llama-3-8b"), 0.00008);
    }

    #[test]
    fn apertus_1_5_starts_as_planned() {
        let host = Host::new("h200", 1, 250);
        let server = Server::start(host.serve(&hollow_model(&host, "apertus-1.5-8b"), "--host-kv-memory 0"));
        complete(&server.url, 5000).unwrap();
        assert_plan_holds(&server, 128 << 10);
    }

    #[test]
    fn llama_4_scout_starts_as_planned_on_two_gpus() {
        let host = with_nccl(Host::new("h200", 2, 250));
        let options = "-tp 2 --step-timeout-ms 0 --host-kv-memory 0";
        let server = Server::start(host.serve(&hollow_model(&host, "llama-4-scout"), options));
        complete(&server.url, 9000).unwrap();
        assert_plan_holds(&server, 96 << 10);
    }

    /// The published table of n-grams would take 102 GB of this machine's memory.
    #[test]
    fn qwen3_8_flash_next_starts_as_planned_on_two_gpus() {
        let host = with_nccl(Host::new("h200", 2, 250));
        let model = hollow_with(&host, "qwen3.8-flash-next", None, json!({"ngram_vocab_size_base": 20_000}));
        let server = Server::start(host.serve(&model, "-tp 2 --step-timeout-ms 0 --host-kv-memory 0"));
        complete(&server.url, 9000).unwrap();
        assert_plan_holds(&server, 12 << 10);
    }

    #[test]
    fn glm_5_3_flash_starts_as_planned_on_four_gpus() {
        assert_fp8_model_starts("glm5.3-flash", 4, "-tp 4", 2816);
    }

    /// Without `fp8-experts`, the weights are larger than planned. The rank then closes its GPU before it reports why.
    #[test]
    fn a_rank_that_runs_out_of_memory_says_so() {
        let host = with_nccl(Host::new("h100", 2, 250));
        let model = hollow_with(&host, "deepseek-v2-lite", Some(Quantization::Fp8(Scaling::Block)), json!({}));
        let output = host.serve(&model, "-tp 2 --host-kv-memory 0").env("FAKE_CUDA_MIB", "14000").output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains("of GPU memory for weights"), "{said}");
    }

    /// Starts a whole model with FP8 layers. No check can pass here, so an option turns on the features that load its
    /// experts.
    fn assert_fp8_model_starts(shape: &str, gpus: usize, layout: &str, token_bytes: usize) {
        let host = with_nccl(Host::new("h200", gpus, 250));
        let model = hollow_with(&host, shape, Some(Quantization::Fp8(Scaling::Block)), json!({}));
        let options = format!("{layout} --step-timeout-ms 0 --host-kv-memory 0 --experimental-gpu-kernels");
        let server = Server::start(host.serve(&model, &options));
        complete(&server.url, 9000).unwrap();
        assert_plan_holds(&server, token_bytes);
    }

    #[test]
    fn deepseek_v4_flash_starts_as_planned_on_four_gpus() {
        assert_fp8_model_starts("deepseek-v4-flash", 4, "-tp 4", 6 << 10);
    }

    #[test]
    fn deepseek_v4_pro_starts_as_planned_on_eight_gpus() {
        assert_fp8_model_starts("deepseek-v4-pro", 8, "-tp 8", 8 << 10);
    }

    #[test]
    fn mistral_large_4_starts_as_planned_on_sixteen_gpus() {
        // The first stage has the latents of 35 layers.
        assert_fp8_model_starts("mistral-large-4", 16, "-tp 8 -pp 2", 35 * 1152 / 8);
    }

    #[test]
    fn a_table_of_n_grams_that_exceeds_the_host_is_refused_before_it_is_loaded() {
        let host = with_nccl(Host::new("h200", 2, 60));
        let output = host.serve(&hollow_model(&host, "qwen3.8-flash-next"), "-tp 2").output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains("the n-gram table needs 95."), "{said}");
    }

    #[test]
    fn llama_3_70b_starts_as_planned_on_eight_gpus() {
        let host = with_nccl(Host::new("h100", 8, 250));
        let options = "-tp 8 --step-timeout-ms 0 --host-kv-memory 200GiB";
        let mut server = Server::start(host.serve(&hollow_model(&host, "llama-3-70b"), options));
        wait_until_pinned(&mut server);
        complete(&server.url, 5000).unwrap();
        assert_plan_holds(&server, 40 << 10);
    }

    #[test]
    fn three_gpus_have_room_for_their_lanes() {
        let host = Host::new("h100", 3, 1960);
        // A token has 1 MiB of KV, so that a prompt of a few chunks fills a pool.
        assert_lanes_are_in_gpu_memory(&host, &host.thin_model(64, 32), 0.0005);
    }
}

//! The software GPU must notice the mistakes that a real one punishes only now and then, and the program must make none.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use distkv_compute::device::inbox::InboxSize;
use distkv_compute::device::mailbox::Geometry;
use distkv_compute::device::prelude::*;
use distkv_cuda::driver::{Context, Stream};
use distkv_cuda::{CudaDevice, CudaOptions, Element, ExportableMemory};
use distkv_kv::exchange::QueryDtype;
use serde_json::{Value, json};

use super::{AMPERE, HOPPER, check_with, distkv, libraries, model_with};
use crate::common::server::Server;

const SEED: &str = "FAKE_CUDA_SEED";
/// Seeds that delay copies of KV blocks, all other work, and either at random.
const LATE_COPIES: (&str, &str) = (SEED, "1");
const LATE_KERNELS: (&str, &str) = (SEED, "2");
const LATE_ANYTHING: (&str, &str) = (SEED, "3");

/// The programs of `mistakes.cpp`.
struct Mistakes(tempfile::TempDir);

impl Mistakes {
    fn build() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut compiler = Command::new(std::env::var("CXX").unwrap_or_else(|_| "c++".into()));
        compiler.args(["-std=gnu++17", "-w", "-U_FORTIFY_SOURCE", "-I"]).arg(root.join("cuda"));
        compiler.arg(root.join("tests/software_gpu/mistakes.cpp")).arg(libraries(&["--no-kernels"]).join("libcuda.o"));
        let built = compiler.args(["-lpthread", "-o"]).arg(folder.path().join("mistakes")).output().unwrap();
        assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
        Self(folder)
    }

    /// The standard output of a run that succeeds, or the standard error of one that fails.
    fn run(&self, name: &str, variant: &str, env: &[(&str, &str)]) -> Result<String, String> {
        let mut command = Command::new(self.0.path().join("mistakes"));
        let output = command.args([name, variant]).env_remove(SEED).envs(env.iter().copied()).output().unwrap();
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        if output.status.success() { Ok(stdout) } else { Err(stderr) }
    }

    /// The program fails with `message`, but not once its mistake is corrected.
    fn assert_caught(&self, name: &str, env: &[(&str, &str)], message: &str) {
        let wrong = self.run(name, "wrong", env);
        assert!(wrong.as_ref().is_err_and(|stderr| stderr.contains(message)), "{name}: {wrong:?}");
        assert_eq!(self.run(name, "right", env).err(), None, "{name}");
    }

    fn races(&self) {
        for env in [&[][..], &[LATE_KERNELS]] {
            self.assert_caught("missing_event", env, "on another stream");
            self.assert_caught("early_event", env, "on another stream");
            self.assert_caught("missing_gate", env, "race: a memset writes");
            self.assert_caught("source_reused", env, "race: the host wrote to the 16384 bytes");
        }
        self.assert_caught("destination_read", &[LATE_KERNELS], "race: the host touches");
        // With one hardware queue, the write comes first.
        self.assert_caught("stale_block_used", &[LATE_COPIES, ("CUDA_DEVICE_MAX_CONNECTIONS", "1")], "failed: pinned[");
    }

    fn rules(&self) {
        let cases = [
            ("allocation_in_capture", "cuMemAlloc_v2 during a capture"),
            ("captured_stream_synchronized", "cuStreamSynchronize involves a stream that is being captured"),
            ("context_synchronized_in_capture", "cuCtxSynchronize involves a stream that is being captured"),
            ("capture_waits_for_outside", "makes a capture depend on work outside it"),
            ("pageable_copy_in_capture", "cuMemcpyHtoDAsync_v2 needs GPU memory or pinned memory"),
            ("no_context", "cuStreamSynchronize without a current context"),
            ("pageable_blocks", "cuMemcpyAsync needs GPU memory or pinned memory"),
            ("pageable_flag", "cuStreamWriteValue32_v2 needs GPU memory or pinned memory"),
            ("pageable_argument", "the kernel broadcast needs GPU memory or pinned memory"),
            ("free_at_gate", "cuMemFree_v2 synchronizes while a stream waits at a gate"),
        ];
        cases.into_iter().for_each(|(name, message)| self.assert_caught(name, &[], message));
        self.assert_caught("pinning_at_gate", &[("FAKE_CUDA_PINNING_WAITS", "1")], "cuMemHostAlloc synchronizes");
    }

    fn order(&self) {
        self.assert_caught("assumed_stream_order", &[LATE_ANYTHING], "failed: *flag == 2");
        self.assert_caught("missing_barrier", &[LATE_COPIES], "failed: std::count");
        assert!(self.run("missing_barrier", "wrong", &[]).is_ok(), "the mistake must need the random warp scheduler");
        let queues = |count| [LATE_ANYTHING, ("CUDA_DEVICE_MAX_CONNECTIONS", count)];
        self.assert_caught("opener_behind_gate", &queues("1"), "waits at a gate that nothing opens");
        assert_eq!(self.run("opener_behind_gate", "wrong", &queues("2")).err(), None);
    }

    fn memory(&self) {
        self.assert_caught("assumed_zeros", &[], "failed: std::count");
        self.assert_caught("assumed_no_rounding", &[], "failed: (cuMemAlloc_v2");
        self.assert_caught("assumed_free_graphs", &[], "failed: (cuGraphInstantiateWithFlags");
        // The first small allocation fits a page that is in use already.
        let mib = "small 0\nsmall 2\nsmall 2\nlarge 4\nshareable 8\ngraph 12\nfreed 0\n";
        assert_eq!(self.run("usage", "right", &[]).as_deref(), Ok(mib));
    }
}

/// One test, because compiling the programs takes longer than running them.
#[test]
fn every_planted_mistake_is_caught() {
    let mistakes = Mistakes::build();
    mistakes.races();
    mistakes.rules();
    mistakes.order();
    mistakes.memory();
}

/// Runs `body` in a process of its own on the software GPU. `test` is the calling test's name.
fn in_own_process(test: &str, body: impl FnOnce()) {
    const IS_CHILD: &str = "DISTKV_TEST_ON_SOFTWARE_GPU";
    if std::env::var_os(IS_CHILD).is_some() {
        return body();
    }
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", &format!("software_gpu::strictness::{test}")]).env(IS_CHILD, "1");
    command.env("CUDA_DEVICE_MAX_CONNECTIONS", "32");
    let output = command.env("LD_LIBRARY_PATH", libraries(AMPERE)).output().unwrap();
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success() && stdout.contains("1 passed"), "{stdout}{stderr}");
}

/// Waiting for the whole context would invalidate the capture.
#[test]
fn a_device_can_close_while_another_captures_a_graph() {
    in_own_process("a_device_can_close_while_another_captures_a_graph", || {
        let device = CudaDevice::new(CudaOptions::new(0, Element::Bf16, 16, 1)).unwrap();
        let holder = device.holder().unwrap();
        let stream = Stream::new(device.stream().context(), false).unwrap();
        stream.begin_capture().unwrap();
        std::thread::spawn(move || drop((holder, device))).join().unwrap();
        stream.end_capture().unwrap();
    });
}

/// Without a context, the driver cannot say whether a stream waits for a peer, and the free might hang.
#[test]
fn memory_can_be_dropped_on_a_thread_that_never_used_the_gpu() {
    in_own_process("memory_can_be_dropped_on_a_thread_that_never_used_the_gpu", || {
        let context: Arc<Context> = Context::open(0).unwrap();
        let memory = ExportableMemory::new(&context, 1, "").unwrap();
        let stream = Stream::new(&context, false).unwrap();
        stream.enqueue_blocking(|| ());
        std::thread::spawn(move || drop(memory)).join().unwrap();
    });
}

/// A creditor's stream waits for its debtor throughout a step, and the driver can free nothing meanwhile.
#[test]
#[allow(unsafe_code)]
fn old_weights_are_freed_before_new_ones_load_although_a_stream_waits() {
    in_own_process("old_weights_are_freed_before_new_ones_load_although_a_stream_waits", || {
        let mut device = CudaDevice::new(CudaOptions::new(0, Element::Bf16, 16, 1)).unwrap();
        let context = device.stream().context().clone();
        let size = InboxSize { layers: 1, geometry: Geometry::of(&[], 1, QueryDtype::Bf16), ring: 0 };
        let inbox = device.inbox_allocator().unwrap().allocate(size).unwrap();
        let stream = Stream::new(&context, true).unwrap();
        let free = context.free_memory().unwrap();
        let weights = ExportableMemory::new(&context, 64 << 20, "").unwrap();
        // SAFETY: the gate is in `inbox`, which outlives the wait, and is opened below.
        unsafe { stream.wait_for_word(inbox.address(), 1).unwrap() };
        std::thread::scope(|scope| {
            let end_step = || (std::thread::sleep(Duration::from_millis(1500)), inbox.open_gates());
            scope.spawn(end_step);
            device.unload(|| drop(weights)).unwrap();
            assert_eq!(context.free_memory().unwrap(), free);
        });
    });
}

/// A node whose pool holds one of the [`conversation`]s, with a host tier.
fn node(model: &Path, flags: &[&str], env: &[(&str, &str)]) -> Server {
    let mut command = distkv();
    command.args(["serve", "--device", "cuda:0", "--listen", "127.0.0.1:0", "--fabric-listen", "127.0.0.1:0"]);
    command.args(["--chunk-tokens", "64", "--max-sequences", "2", "--kv-tokens", "128"]);
    command.env("DISTKV_HOST_KV_MEMORY", "160MiB").arg("--model").arg(model).args(flags);
    command.env("LD_LIBRARY_PATH", libraries(AMPERE)).envs(env.iter().copied());
    Server::start(command)
}

/// Returns the logprobs of the completion, or `None` if the request fails.
fn conversation(server: &Server, number: u32) -> Option<Vec<f64>> {
    let prompt: Vec<_> = (0..100).map(|i| (number + i * 37) % 251).collect();
    let request = json!({"prompt": prompt, "max_tokens": 3, "temperature": 0, "logprobs": 0, "logit_bias": {"5": 100}});
    let post = ureq::post(format!("{}/v1/completions", server.url)).header("content-type", "application/json");
    let body = post.send(&request.to_string()).ok()?.into_body();
    let response: Value = serde_json::from_reader(body.into_reader()).unwrap();
    serde_json::from_value(response["choices"][0]["logprobs"]["token_logprobs"].clone()).ok()
}

fn cluster(server: &Server) -> Value {
    let response = ureq::get(format!("{}/cluster", server.url)).call().unwrap();
    serde_json::from_reader(response.into_body().into_reader()).unwrap()
}

fn hit_tokens(server: &Server, tier: &str) -> u64 {
    let tiers = cluster(server)["cache"]["tiers"].take();
    tiers.as_array().unwrap().iter().find(|it| it["tier"] == tier).unwrap()["hit_tokens"].as_u64().unwrap()
}

fn until(what: &str, mut is_done: impl FnMut() -> bool) {
    let started = Instant::now();
    while !is_done() {
        assert!(started.elapsed() < Duration::from_secs(120), "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Alternates between two conversations until one has come back from the host tier. Returns whether all succeeded.
fn load_from_host_tier(server: &Server) -> bool {
    let before = hit_tokens(server, "host");
    let mut succeeded = true;
    until("a hit in the host tier", || {
        (0..2).for_each(|number| succeeded &= conversation(server, number).is_some());
        hit_tokens(server, "host") > before
    });
    succeeded
}

/// The copier's thread reports its copies as finished without waiting for them.
#[test]
fn a_missing_wait_for_kv_blocks_is_a_race_with_a_kernel() {
    let folder = tempfile::tempdir().unwrap();
    let env = [LATE_COPIES, ("FAKE_CUDA_SKIP_WAITS", "kv-copy"), ("FAKE_CUDA_KEEP_GOING", "1")];
    let mut server = node(&model_with(folder.path(), 2, 64), &[], &env);
    // A step of a new size makes cuBLASLt load kernels, which waits for the copies.
    for _ in 0..3 {
        load_from_host_tier(&server);
    }
    // A race is reported when the later of its operations runs, and a late copy may outlast the requests.
    let is_race = |line: &str| line.starts_with("software GPU: race: ") && line.contains("a copy of blocks");
    server.wait_for_line(|line| is_race(line) && (line.contains("attention_") || line.contains("decode_")));
}

#[test]
fn a_host_tier_that_cannot_be_pinned_still_works() {
    let folder = tempfile::tempdir().unwrap();
    let server = node(&model_with(folder.path(), 2, 64), &[], &[("FAKE_CUDA_PINNED_MIB", "150")]);
    assert!(server.said.contains("cannot pin the host tier"), "{}", server.said);
    assert!(load_from_host_tier(&server));
}

/// Runs checks once per seed.
fn check_seeds(gpu: &[&str], seeds: impl IntoIterator<Item = u64>, checks: &str) {
    let adapter = crate::common::hca_path::path();
    for seed in seeds {
        println!("{SEED}={seed}");
        check_with(gpu, &[(SEED, &seed.to_string()), ("DISTKV_LIBIBVERBS", &adapter)], checks);
    }
}

#[test]
fn kv_can_reside_in_host_memory_in_any_order() {
    check_seeds(AMPERE, [2, 3], "tier --models qwen3");
}

#[test]
fn hopper_kernels_work_in_any_order_of_warps() {
    check_seeds(HOPPER, [3], "goldens --models fused");
}

/// The checks in which several streams or threads work together, each under seeds of its own.
mod long {
    use super::*;

    macro_rules! seeded_checks {
        ($($number:literal $name:ident: $gpu:ident $checks:literal,)*) => {$(
            #[test]
            fn $name() {
                let count = std::env::var("DISTKV_GPU_SEEDS").map_or(8, |count| count.parse().unwrap());
                check_seeds($gpu, (0..count).map(|seed: u64| 1000 * $number + seed), $checks);
            }
        )*};
    }

    seeded_checks! {
        1 copies: AMPERE "copies --models llama2-mha",
        2 tier: AMPERE "tier --models qwen3",
        3 overlap: AMPERE "overlap --models fused",
        4 lent: AMPERE "lent --models qwen3",
        5 circle: AMPERE "circle --models llama2-mha",
        6 home: AMPERE "home --models llama2-mha",
        7 bereft: AMPERE "bereft --models llama2-mha",
        8 together: AMPERE "together --models llama2-mha",
        9 halves: AMPERE "halves --models llama2-mha",
        10 shared: AMPERE "shared",
        11 longest: AMPERE "longest --models fused",
        12 rdma: AMPERE "rdma --models llama2-mha",
        13 busy: HOPPER "busy --models fused",
    }

    /// A large tier is pinned in pieces of 256 MiB. This one has 2²⁰ − 2 rBlocks of 2 KiB per layer, so that in the second
    /// layer each of the table's eight free lists begins two rBlocks before the end of a piece.
    #[test]
    fn blocks_come_back_from_both_sides_of_an_edge_between_pinned_pieces() {
        let folder = tempfile::tempdir().unwrap();
        let bytes = 3 * ((1u64 << 31) - 4096);
        let flags = ["--host-kv-memory", &bytes.to_string(), "--log", "warn,distkv_cuda::driver=info"];
        let mut server = node(&model_with(folder.path(), 3, 64), &flags, &[]);
        if !server.said.contains("pinned host memory") {
            server.wait_for_line(|line| line.contains("pinned host memory"));
        }
        let expected = conversation(&server, 0).unwrap();
        assert!(load_from_host_tier(&server));
        let found = conversation(&server, 0).unwrap();
        assert!(found.iter().zip(&expected).all(|(a, b)| (a - b).abs() < 0.05), "{found:?} instead of {expected:?}");
    }

    /// Blocks move to and from the host tier, to the disk, and to a peer when their node drains.
    #[test]
    fn cached_blocks_move_through_memory_that_was_pinned_before_the_node_was_ready() {
        let folder = tempfile::tempdir().unwrap();
        let model = model_with(folder.path(), 2, 64);
        let start = |name: &str, flags: &[&str]| -> (Server, PathBuf, String) {
            let log = folder.path().join(name);
            let server = node(&model, flags, &[LATE_COPIES, ("FAKE_CUDA_PIN_LOG", log.to_str().unwrap())]);
            let at_start = std::fs::read_to_string(&log).unwrap();
            assert_eq!(
                at_start.matches(&format!("pinned {} bytes", 160 << 20)).count(),
                1,
                "the host tier: {at_start}"
            );
            (server, log, at_start)
        };
        let (mut first, first_log, first_start) =
            start("first", &["--kv-disk", folder.path().join("disk").to_str().unwrap()]);
        let expected = conversation(&first, 0).unwrap();
        assert!(load_from_host_tier(&first));
        conversation(&first, 0).unwrap();
        let fabric = first.said.split("fabric tcp://").nth(1).unwrap().split_whitespace().next().unwrap().to_owned();
        let (second, second_log, second_start) = start("second", &["--join", &fabric]);
        until("the second node's row", || {
            let is_known = |instance: &&Value| instance["blocks_total"].as_u64().is_some_and(|blocks| blocks > 0);
            cluster(&first)["instances"].as_array().unwrap().iter().filter(is_known).count() == 2
        });
        assert_eq!(first.terminate(), Some(0), "{}", first.said);
        let found = conversation(&second, 0).unwrap();
        assert!(hit_tokens(&second, "local") + hit_tokens(&second, "host") > 0, "no blocks reached the second node");
        assert!(found.iter().zip(&expected).all(|(a, b)| (a - b).abs() < 0.05), "{found:?} instead of {expected:?}");
        for (log, at_start) in [(first_log, first_start), (second_log, second_start)] {
            let log = std::fs::read_to_string(log).unwrap();
            let is_of_cache =
                |line: &&str| ["transfer-", "disk-", "kv-copy"].iter().any(|thread| line.contains(thread));
            assert_eq!(log[at_start.len()..].lines().find(is_of_cache), None);
        }
    }
}

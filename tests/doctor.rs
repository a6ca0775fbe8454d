//! Runs `distkv doctor` without libibverbs, without kernel RDMA support, and with a fake libibverbs that has two
//! devices.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;

/// A `distkv doctor` command that loads `library` as libibverbs.
fn doctor(library: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    command.arg("doctor").env("DISTKV_LIBIBVERBS", library).env("FAKE_VERBS_LOCKS", "0x40000000");
    command
}

fn text(output: &Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{:?}: {stderr}", output.status);
    String::from_utf8(output.stdout.clone()).unwrap()
}

fn json(command: &mut Command) -> Value {
    serde_json::from_str(&text(&command.arg("--json").output().unwrap())).unwrap()
}

/// The report's entry for one transport.
fn transport<'a>(report: &'a Value, name: &str) -> &'a Value {
    report["transports"].as_array().unwrap().iter().find(|line| line["name"] == name).unwrap()
}

/// Compiles the fabric tests' fake libibverbs, which reports two devices.
fn fake_libibverbs(folder: &Path) -> PathBuf {
    let library = folder.join("libfake.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/fabric/tests/fake_verbs.c");
    let mut compiler = Command::new(std::env::var("CC").unwrap_or_else(|_| "cc".into()));
    let compiled = compiler.args(["-shared", "-fPIC", source, "-o"]).arg(&library).output().unwrap();
    let stderr = String::from_utf8_lossy(&compiled.stderr);
    assert!(compiled.status.success(), "libibverbs-dev is needed: run scripts/setup --test\n{stderr}");
    library
}

#[test]
fn without_the_library_tcp_is_next() {
    let missing = Path::new("/nonexistent/libibverbs.so.1");
    let stdout = text(&doctor(missing).output().unwrap());
    let line = stdout.lines().find(|line| line.trim_start().starts_with("verbs ")).unwrap();
    let words: Vec<&str> = line.split_whitespace().collect();
    assert_eq!(words[1], "no", "{line}");
    assert!(line.contains("/nonexistent/libibverbs.so.1 cannot be opened: "), "{line}");
    assert!(line.contains("No such file") && line.ends_with("; next: tcp"), "{line}");

    let report = json(&mut doctor(missing));
    let verbs = transport(&report, "verbs");
    assert_eq!((&verbs["usable"], &verbs["next"]), (&Value::Bool(false), &Value::from("tcp")));
    for name in ["loopback", "shm", "tcp"] {
        assert_eq!(transport(&report, name)["usable"], true, "{}", transport(&report, name));
    }
    assert!(report["verbs"]["devices"].as_array().unwrap().is_empty());
    assert!(report["machine"]["processor"]["threads"].as_u64().unwrap() > 0);
    assert!(report["machine"]["locked_memory"].get("soft").is_some());
}

#[test]
fn libfabric_providers_are_reported() {
    let run = |more: &[(&str, &str)]| {
        let report = json(doctor(Path::new("/nonexistent/libibverbs.so.1")).envs(more.iter().copied()));
        let line = transport(&report, "ofi");
        (line["usable"].as_bool().unwrap(), line["because"].as_str().unwrap().to_string())
    };
    let (usable, because) = run(&[("DISTKV_OFI_PROVIDER", "tcp")]);
    assert!(usable && because.ends_with("by libfabric, over tcp;ofi_rxm (lo)"), "{because}");
    let (usable, because) = run(&[("DISTKV_OFI_PROVIDER", "smoke")]);
    assert!(!usable && because.ends_with("there is no provider `smoke`"), "{because}");
    let (usable, because) = run(&[("DISTKV_OFI_PROVIDER", "tcp"), ("DISTKV_OFI_DOMAINS", "cxi0,cxi1")]);
    assert!(!usable && because.ends_with("none has any of the domains cxi0, cxi1"), "{because}");
    let (usable, because) = run(&[("DISTKV_LIBFABRIC", "/nonexistent/libfabric.so.1")]);
    assert!(!usable && because.contains("/nonexistent/libfabric.so.1 cannot be opened: "), "{because}");
}

#[test]
fn a_kernel_without_rdma_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let library = fake_libibverbs(folder.path());
    let report = json(doctor(&library).env("FAKE_VERBS_NO_KERNEL", "1"));
    let verbs = transport(&report, "verbs");
    assert_eq!(verbs["because"], "the kernel has no RDMA support: load the ib_uverbs module");
}

#[test]
fn a_low_locked_memory_limit_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let report = json(doctor(&fake_libibverbs(folder.path())).env("FAKE_VERBS_LOCKS", "65536"));
    let verbs = transport(&report, "verbs");
    assert_eq!((&verbs["usable"], &verbs["next"]), (&Value::Bool(false), &Value::from("tcp")));
    assert!(verbs["because"].as_str().unwrap().contains("locked memory"), "{verbs}");
}

#[test]
fn the_soft_limit_on_locked_memory_is_raised_to_the_hard_one() {
    let script = "ulimit -S -l 0 && exec \"$0\" doctor --json";
    let output = Command::new("sh").args(["-c", script, env!("CARGO_BIN_EXE_distkv")]).output().unwrap();
    let limit = &serde_json::from_str::<Value>(&text(&output)).unwrap()["machine"]["locked_memory"];
    assert!(limit["soft"] == limit["hard"] && limit["soft"] != 0, "{limit}");
}

#[test]
fn the_variables_of_nccl_select_the_port_unless_an_option_does() {
    let folder = tempfile::tempdir().unwrap();
    let library = fake_libibverbs(folder.path());
    let run = |more: &[&str]| {
        let mut command = doctor(&library);
        let output = command.arg("--json").args(more).env("NCCL_IB_HCA", "^fake_0").env("NCCL_IB_SL", "99").output();
        let (output, stderr) = output.map(|it| (text(&it), String::from_utf8(it.stderr).unwrap())).unwrap();
        (serde_json::from_str::<Value>(&output).unwrap()["verbs"].take(), stderr)
    };
    let (verbs, stderr) = run(&[]);
    assert!(verbs["passed_over"][0]["because"].as_str().unwrap().starts_with("excluded by NCCL_IB_HCA"), "{verbs}");
    assert!(
        stderr.contains("defaults from NCCL_IB_HCA=^fake_0;") && stderr.contains("NCCL_IB_SL=99 is not"),
        "{stderr}"
    );
    let (verbs, stderr) = run(&["--verbs-devices", "fake_0"]);
    assert!(verbs["rails"][0]["device"] == "fake_0" && !stderr.contains("NCCL_IB_HCA"), "{verbs} {stderr}");
}

#[test]
fn devices_ports_and_rails_are_shown() {
    let folder = tempfile::tempdir().unwrap();
    let library = fake_libibverbs(folder.path());
    let sysfs = folder.path().join("sys");
    let types = sysfs.join("class/infiniband/fake_1/ports/1/gid_attrs/types");
    std::fs::create_dir_all(&types).unwrap();
    std::fs::write(types.join("0"), "RoCE v2\n").unwrap();
    let run = |more: &[&str]| json(doctor(&library).arg("--sysfs").arg(&sysfs).args(more));

    let report = run(&["--rails", "3"]);
    let verbs = &report["verbs"];
    assert_eq!(verbs["devices"][0]["gpu_direct"], "dmabuf");
    assert_eq!(verbs["devices"][1]["gpu_direct"], "bounce");
    assert_eq!(verbs["devices"][1]["ports"][0]["gid"]["kind"], "RoCE v2, IPv4");
    assert_eq!(verbs["devices"][0]["ports"][0]["pkeys"], serde_json::json!(["0xffff", "0x8001"]));
    let rails: Vec<String> = verbs["rails"].as_array().unwrap().iter().map(|rail| rail["device"].to_string()).collect();
    assert_eq!(rails, ["\"fake_0\"", "\"fake_1\""]);
    assert_eq!(verbs["passed_over"][0]["port"], "fake_1:2");
    assert!(transport(&report, "verbs")["because"].as_str().unwrap().contains("fake_0:1, fake_1:1"));

    let partition = run(&["--rails", "3", "--verbs-pkey", "0x0001"]);
    assert_eq!(partition["verbs"]["rails"].as_array().unwrap().len(), 1);
    assert_eq!(partition["verbs"]["rails"][0]["device"], "fake_0");

    let none = run(&["--verbs-devices", "mlx5_0"]);
    let because = transport(&none, "verbs")["because"].as_str().unwrap().to_string();
    assert!(because.starts_with("no port can be used: "), "{because}");
    assert!(because.contains("mlx5_0: no such device or port"), "{because}");
}

#[test]
fn an_unknown_pci_address_is_an_error() {
    let output = doctor(Path::new("/nonexistent")).args(["--near", "ffff:ff:1f.7"]).output().unwrap();
    assert!(!output.status.success());
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("--near: there is no PCI device ffff:ff:1f.7"), "{stderr}");
}

#[test]
fn require_gpudirect_rejects_devices_without_it() {
    let folder = tempfile::tempdir().unwrap();
    let library = fake_libibverbs(folder.path());
    // The second device does not support dmabuf registration.
    let device = |name| ["--require-gpudirect", "--verbs-devices", name];
    let sysfs = folder.path().join("sys");
    let report = json(doctor(&library).arg("--sysfs").arg(&sysfs).args(device("fake_1")));
    let because = transport(&report, "verbs")["because"].as_str().unwrap().to_string();
    assert!(because.contains("fake_1:1: GPUDirect RDMA is not available"), "{because}");
    assert!(because.contains("the module nvidia_peermem is not loaded"), "{because}");
    let report = json(doctor(&library).arg("--sysfs").arg(&sysfs).args(device("fake_0")));
    assert_eq!(report["verbs"]["rails"][0]["device"], "fake_0", "by dmabuf");

    let refused = |library: &Path| {
        let mut node = Command::new(env!("CARGO_BIN_EXE_distkv"));
        node.args(["serve", "--no-model", "--kv-memory", "1MiB", "--listen", "127.0.0.1:0"]);
        let output = node.args(device("fake_1")).env("DISTKV_LIBIBVERBS", library).output().unwrap();
        assert!(!output.status.success(), "the node started without GPUDirect");
        String::from_utf8(output.stderr).unwrap()
    };
    let stderr = refused(Path::new("/nonexistent/libibverbs.so.1"));
    assert!(stderr.contains("/nonexistent/libibverbs.so.1 cannot be opened"), "{stderr}");
    // With the module loaded the device supports GPUDirect, and the node would start.
    if !["nvidia_peermem", "nv_peer_mem"].iter().any(|module| Path::new("/sys/module").join(module).exists()) {
        let stderr = refused(&library);
        assert!(stderr.contains("the module nvidia_peermem is not loaded"), "{stderr}");
    }
}

#[test]
fn transfers_open_every_rail() {
    let mut node = Command::new(env!("CARGO_BIN_EXE_distkv"));
    node.args(["serve", "--no-model", "--kv-memory", "1MiB", "--listen", "127.0.0.1:0", "--rails", "3"]);
    node.env("DISTKV_LIBIBVERBS", crate::common::hca_path::path()).env("SOFTWARE_HCA_DEVICES", "4");
    crate::common::server::Server::start(node).wait_for_threads("transfer-verbs", 3);
}

#[test]
fn a_host_tier_without_a_gpu_is_refused_before_anything_starts() {
    let serve = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
        command.args(["serve", "--listen", "127.0.0.1:0", "--fabric-listen", "127.0.0.1:0"]).args(arguments);
        let output = command.output().unwrap();
        assert!(!output.status.success());
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    // The model does not exist, so the expected message proves that the check precedes loading.
    let stderr = serve(&["--model", "/nonexistent", "--host-kv-memory", "1GiB"]);
    assert!(stderr.contains("--host-kv-memory requires a model on a GPU"), "{stderr}");
    let stderr = serve(&["--model", "/nonexistent", "--device", "tpu:0"]);
    assert!(stderr.contains("`tpu:0` is not a device"), "{stderr}");
}

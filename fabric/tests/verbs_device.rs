//! Device discovery, opening and memory registration against the mock libibverbs in `fake_verbs.c`. The mock aborts the
//! process if an object is freed too early, and makes it exit with a failure if an object is leaked.
//!
//! Needs a C compiler and libibverbs-dev (`scripts/setup --test`).
#![allow(unsafe_code)]

use std::fs;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, OnceLock};

use distkv_fabric::verbs::device::{
    Context, DmabufSupport, GidKind, GpuDirect, LinkLayer, Mr, MrAccess, Pd, Pkey, PortState, VerbsConfig, discover,
    rails, register_gpu_or_bounce,
};
use distkv_fabric::verbs::sys::Lib;
use distkv_fabric::{Dmabuf, Error, GpuRange, Memory};

/// Returns the mock library, compiling it once per process.
fn fake() -> &'static Lib {
    static LIB: OnceLock<Lib> = OnceLock::new();
    LIB.get_or_init(|| {
        let folder = tempfile::tempdir().unwrap();
        let library: PathBuf = folder.path().join("libfake.so");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake_verbs.c");
        let mut compiler = Command::new(std::env::var("CC").unwrap_or_else(|_| "cc".into()));
        let compiled = compiler.args(["-shared", "-fPIC", source, "-o"]).arg(&library).output();
        let compiled = compiled.expect("no C compiler: run scripts/setup --test");
        let stderr = String::from_utf8_lossy(&compiled.stderr);
        assert!(compiled.status.success(), "libibverbs-dev is needed: run scripts/setup --test\n{stderr}");
        Lib::open(library.to_str().expect("the path is UTF-8")).expect("the mock library loads")
    })
}

/// Creates a mock sysfs tree with the ports' link rates and GID types.
fn sysfs() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    for (port, rate) in [("fake_0/ports/1", "400 Gb/sec (4X NDR)"), ("fake_1/ports/1", "100 Gb/sec (4X EDR)")] {
        let port = folder.path().join("class/infiniband").join(port);
        fs::create_dir_all(port.join("gid_attrs/types")).unwrap();
        fs::write(port.join("rate"), format!("{rate}\n")).unwrap();
        fs::write(port.join("gid_attrs/types/0"), "IB/RoCE v1\n").unwrap();
        fs::write(port.join("gid_attrs/types/255"), "RoCE v2\n").unwrap();
    }
    folder
}

#[test]
fn discovery_reports_devices_ports_and_gids() {
    let sysfs = sysfs();
    let found = discover(fake(), sysfs.path()).unwrap();
    assert!(found.failed.is_empty(), "{:?}", found.failed);
    let [ib, roce] = &found.devices[..] else { panic!("{:?}", found.devices) };

    assert_eq!((ib.name.as_str(), ib.ports.len(), &ib.dmabuf), ("fake_0", 1, &DmabufSupport::Yes));
    let port = &ib.ports[0];
    assert_eq!((port.state, port.link, port.mtu), (PortState::Active, LinkLayer::InfiniBand, 4096));
    assert_eq!((port.lid, port.gigabits), (17, Some(400)));
    assert_eq!(port.gids.iter().map(|gid| (gid.index, gid.kind)).collect::<Vec<_>>(), [(0, GidKind::InfiniBand)]);
    assert_eq!(port.pkeys, [0xffff, 0, 0x8001].map(Pkey));

    assert_eq!((roce.name.as_str(), roce.ports.len()), ("fake_1", 2));
    assert!(matches!(&roce.dmabuf, DmabufSupport::No { reason } if reason.contains("does not support dmabuf")));
    let port = &roce.ports[0];
    assert_eq!((port.link, port.mtu, port.gigabits), (LinkLayer::Ethernet, 1024, Some(100)));
    let gids: Vec<_> = port.gids.iter().map(|gid| (gid.index, gid.kind, gid.to_string())).collect();
    assert_eq!(gids, [(0, GidKind::RoceV1, "10.0.0.1".into()), (255, GidKind::RoceV2, "10.0.0.1".into())]);
    assert_eq!((roce.ports[1].state, roce.ports[1].gids.len()), (PortState::Down, 0));
}

#[test]
fn active_ports_are_selected_as_rails() {
    let sysfs = sysfs();
    let found = discover(fake(), sysfs.path()).unwrap();
    let config = VerbsConfig { max_rails: 4, ..VerbsConfig::default() };
    let rails = rails(&found.devices, &config.near.locate(sysfs.path()).unwrap(), &config);
    let names: Vec<_> = rails.selected.iter().map(|rail| (rail.device.as_str(), rail.port, rail.gid.index)).collect();
    assert_eq!(names, [("fake_0", 1, 0), ("fake_1", 1, 255)]);
    assert_eq!(rails.skipped, [("fake_1:2".to_string(), "the port is down".to_string())]);
    assert_eq!(
        rails.standby.iter().map(|later| (later.device.as_str(), later.port)).collect::<Vec<_>>(),
        [("fake_1", 2)]
    );
}

#[test]
fn pkey_restricts_rail_selection() {
    let sysfs = sysfs();
    let found = discover(fake(), sysfs.path()).unwrap();
    let config = VerbsConfig { max_rails: 4, pkey: Some(Pkey(0x0001)), ..VerbsConfig::default() };
    let rails = rails(&found.devices, &config.near.locate(sysfs.path()).unwrap(), &config);
    let chosen: Vec<_> = rails.selected.iter().map(|rail| (rail.device.as_str(), rail.pkey_index)).collect();
    assert_eq!(chosen, [("fake_0", 2)]);
    let reason = "the port is not in partition 0x0001; its P_Keys: 0xffff".to_string();
    assert_eq!(rails.skipped[0], ("fake_1:1".to_string(), reason));
}

#[test]
fn region_keeps_its_pd_context_and_memory_alive() {
    let context = Context::open(fake(), "fake_0").unwrap();
    assert_eq!(context.attributes().unwrap().max_qp_wr, 8192);
    let pd = Pd::new(&context).unwrap();
    let memory = Memory::new(4096).unwrap();
    let local = Mr::register(&pd, &memory, MrAccess::Local).unwrap();
    let remote = Mr::register(&pd, &memory, MrAccess::RemoteWrite).unwrap();
    assert_eq!((local.lkey(), local.rkey(), remote.rkey()), (7, 0, 8));
    assert_eq!((remote.address(), remote.len()), (memory.as_ptr().addr() as u64, memory.len()));
    // Only the regions now keep the protection domain, the context and the memory alive. The mock aborts if the verbs
    // objects are freed in the wrong order.
    let weak = Arc::downgrade(&memory);
    drop((context, pd, memory, local));
    assert!(weak.upgrade().is_some());
    drop(remote);
    assert!(weak.upgrade().is_none());
}

#[test]
fn failed_registration_reports_errno_and_size() {
    let pd = Pd::new(&Context::open(fake(), "fake_0").unwrap()).unwrap();
    let memory = Memory::new(2 << 20).unwrap();
    let error = Mr::register(&pd, &memory, MrAccess::Local).err().expect("the mock allows only 1 MiB").to_string();
    assert!(
        error.starts_with("registering memory failed: Cannot allocate memory (os error 12) (2097152 bytes"),
        "{error}"
    );
}

#[test]
fn dmabuf_registration_retries_without_relaxed_ordering() {
    let file = fs::File::open("/dev/null").unwrap();
    let register = |name: &str| {
        let pd = Pd::new(&Context::open(fake(), name).unwrap()).unwrap();
        Mr::register_dmabuf(&pd, file.as_fd(), 64, 4096, 1 << 20, MrAccess::RemoteWrite, Arc::new(()))
    };
    let region = register("fake_0").unwrap();
    assert_eq!((region.lkey(), region.rkey(), region.address(), region.len()), (64, 1 << 20, 1 << 20, 4096));
    let error = register("fake_1").err().expect("fake_1 has no dmabuf support").to_string();
    assert!(error.contains("not supported"), "{error}");
}

/// A mock range of GPU memory that exports a dmabuf.
struct FakeGpuRange;

// SAFETY: the range is not real memory, but the mock library never accesses it.
unsafe impl GpuRange for FakeGpuRange {
    fn device_address(&self) -> u64 {
        3 << 20
    }

    fn bytes(&self) -> usize {
        5000
    }

    fn prepare(&self) -> Result<(), distkv_fabric::GpuError> {
        Ok(())
    }

    fn export(&self) -> Result<Dmabuf, distkv_fabric::GpuError> {
        let file = fs::File::open("/dev/null").map_err(|e| e.to_string())?;
        Ok(Dmabuf { file: file.into(), offset: 8192, len: 8192 })
    }
}

#[test]
fn gpu_memory_is_registered_at_its_device_address_or_bounced() {
    let register = |name: &str, dmabuf| {
        let pd = Pd::new(&Context::open(fake(), name).unwrap()).unwrap();
        let gpu: Arc<dyn GpuRange> = Arc::new(FakeGpuRange);
        register_gpu_or_bounce(&pd, name, (&dmabuf, false), &gpu, MrAccess::RemoteWrite, 4096).unwrap()
    };
    let result = register("fake_0", DmabufSupport::Yes);
    assert_eq!((&result.method, result.region.address(), result.region.len()), (&GpuDirect::Dmabuf, 3 << 20, 5000));
    // The mock returns the dmabuf offset as the lkey and the iova as the rkey.
    assert_eq!((result.region.lkey(), result.region.rkey()), (8192, 3 << 20));
    let result = register("fake_1", DmabufSupport::Yes);
    assert!(
        matches!(&result.method, GpuDirect::Bounce { reason } if reason.contains("rejected the dmabuf")),
        "{}",
        result.method
    );
    assert_eq!(result.region.len(), result.host.expect("a bounce buffer was allocated").len());
}

#[test]
fn missing_device_is_named_in_the_error() {
    let error = Context::open(fake(), "mlx5_0").err().expect("the mock has no device mlx5_0");
    let reason = "RDMA device mlx5_0 not found".to_string();
    assert_eq!(error, Error::Unavailable { transport: "verbs", reason });
}

#[test]
fn system_library_lists_devices_or_reports_an_error() {
    // These tests require libibverbs-dev, which also installs the shared library.
    let lib = Lib::get().expect("libibverbs.so.1 is installed");
    match discover(lib, Path::new("/sys")) {
        Ok(found) => assert!(found.devices.iter().all(|device| !device.name.is_empty())),
        Err(error) => assert!(error.to_string().starts_with("verbs cannot be used: "), "{error}"),
    }
}

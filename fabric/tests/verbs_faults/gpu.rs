//! GPU memory registration, on the software HCA and on a kernel RDMA device without dmabuf support (job `fabric-faults`
//! of `scripts/softroce`). Host memory stands in for GPU memory.
#![allow(unsafe_code)]

use std::path::Path;
use std::sync::Arc;

use distkv_fabric::verbs::device::{
    Context, DmabufSupport, GpuDirect, GpuDirectLevel, Location, MrAccess, Pd, SYSFS, discover, peermem_loaded,
    register_gpu_or_bounce,
};
use distkv_fabric::verbs::sys::Lib;
use distkv_fabric::{Access, Dmabuf, GpuRange, Memory, Transport};

use super::fixture::{devices, node, two_rails};
use super::guest::DEVICES;

const LEN: usize = 1 << 20;
const BOUNCE: usize = 256 << 10;

struct FakeGpuMemory(Arc<Memory>);

// SAFETY: the memory stays mapped while this value lives, and it is never borrowed as a byte slice.
unsafe impl GpuRange for FakeGpuMemory {
    fn device_address(&self) -> u64 {
        self.0.as_ptr().addr() as u64
    }

    fn bytes(&self) -> usize {
        self.0.len()
    }

    fn prepare(&self) -> Result<(), distkv_fabric::GpuError> {
        Ok(())
    }

    fn export(&self) -> Result<Dmabuf, distkv_fabric::GpuError> {
        let file = self.0.file().try_clone_to_owned().map_err(|e| e.to_string())?;
        Ok(Dmabuf { file, offset: 0, len: self.0.len() })
    }
}

#[test]
fn gpu_memory_is_supported_only_if_the_best_port_is_close_enough() {
    let _devices = devices();
    let sysfs = tempfile::tempdir().unwrap();
    let places = [("soft0", "pci0000:15/0000:15:01.0/0000:16:00.0", "0"), ("soft1", "pci0000:97/0000:97:01.0", "1")];
    for (name, pci, numa_node) in places {
        let device = sysfs.path().join("devices").join(pci);
        let class = sysfs.path().join("class/infiniband").join(name);
        [&device, &class].iter().for_each(|dir| std::fs::create_dir_all(dir).unwrap());
        std::fs::write(device.join("numa_node"), numa_node).unwrap();
        std::os::unix::fs::symlink(device, class.join("device")).unwrap();
    }
    let register = |gpu: &str, level| {
        let mut config = two_rails();
        config.sysfs = sysfs.path().into();
        config.ports.gpu = Location { pci: gpu.split('/').map(Into::into).collect(), node: Some(0) };
        config.ports.gpu_direct_level = level;
        let memory: Arc<dyn GpuRange> = Arc::new(FakeGpuMemory(Memory::new(LEN).unwrap()));
        let mut transport = node(config).transport;
        // The software HCA rejects this stand-in for GPU memory, but only after the distance has been accepted.
        let error = transport.register_gpu(&memory, Access::RemoteWrite).unwrap_err().to_string();
        assert_eq!(transport.supports_gpu_memory(), !error.contains("--gpudirect-level"), "{error}");
        if transport.supports_gpu_memory() { Ok(()) } else { Err(error) }
    };
    register("pci0000:15/0000:15:01.0/0000:17:00.0", GpuDirectLevel::Switch).unwrap();
    let across_the_cpu = "pci0000:48/0000:48:01.0/0000:49:00.0";
    let refusal = register(across_the_cpu, GpuDirectLevel::Switch).unwrap_err();
    assert!(
        refusal.contains("soft0:1 shares no PCI switch") && refusal.contains("--gpudirect-level numa"),
        "{refusal}"
    );
    register(across_the_cpu, GpuDirectLevel::Numa).unwrap();
}

#[test]
#[ignore = "needs the VM of scripts/softroce"]
fn device_without_dmabuf_support_falls_back() {
    let devices = std::env::var(DEVICES).expect("DISTKV_TEST_VERBS_DEVICES=rxe0,rxe1");
    let name = devices.split(',').next().expect("at least one device is listed");
    let lib = Lib::get().unwrap();
    let found = discover(lib, Path::new(SYSFS)).unwrap();
    let device = found.devices.iter().find(|device| device.name == name).expect("the listed device exists");
    // The probe must report no dmabuf support. The registrations below confirm that.
    let DmabufSupport::No { reason: because } = &device.dmabuf else { panic!("rxe now supports dmabufs: {device:?}") };
    assert!(because.contains("does not support dmabuf"), "{because}");
    assert!(!peermem_loaded(Path::new(SYSFS)) && !device.peermem);
    assert!(matches!(device.gpu_direct(), GpuDirect::Bounce { .. }));

    let pd = Pd::new(&Context::open(lib, name).unwrap()).unwrap();
    let memory = Memory::new(LEN).unwrap();
    let address = memory.as_ptr().addr() as u64;
    let weak = Arc::downgrade(&memory);
    let gpu: Arc<dyn GpuRange> = Arc::new(FakeGpuMemory(memory));
    let register = |dmabuf: &DmabufSupport, peermem| {
        register_gpu_or_bounce(&pd, name, (dmabuf, peermem), &gpu, MrAccess::RemoteWrite, BOUNCE)
    };

    // With the probed capabilities, the fallback is a registered bounce buffer in host memory.
    let reached = register(&device.dmabuf, device.peermem).unwrap();
    let host = reached.host.expect("a bounce buffer was allocated");
    assert_eq!((reached.region.address(), reached.region.len()), (host.as_ptr().addr() as u64, BOUNCE));
    assert!(reached.failed.is_empty() && reached.region.rkey() != 0);
    println!("{name}: {}", reached.method);

    // If dmabuf support is wrongly assumed, the registration fails and the next method is tried.
    let reached = register(&DmabufSupport::Yes, false).unwrap();
    let GpuDirect::Bounce { reason: because } = &reached.method else { panic!("{:?}", reached.method) };
    println!("{name}, assuming dmabuf support: {because}");
    assert!(because.starts_with("the NIC rejected the dmabuf: registering memory failed: "), "{because}");
    assert!(because.ends_with(", and the module nvidia_peermem is not loaded"), "{because}");
    assert_eq!(reached.failed.iter().map(|(what, _)| *what).collect::<Vec<_>>(), ["dmabuf"]);

    // With nvidia-peermem, the address is registered like host memory, and the region keeps the memory alive.
    let reached = register(&DmabufSupport::Yes, true).unwrap();
    assert_eq!((&reached.method, reached.host.is_none()), (&GpuDirect::PeerMem, true));
    assert_eq!((reached.region.address(), reached.region.len()), (address, LEN));
    drop(gpu);
    assert!(weak.upgrade().is_some(), "the registration keeps the memory alive");
    drop(reached);
    assert!(weak.upgrade().is_none());

    // An unmapped address cannot be registered, which leaves only the bounce buffer.
    struct Unmapped;
    // SAFETY: the range is unmapped, so the kernel rejects its registration and it is never accessed.
    unsafe impl GpuRange for Unmapped {
        fn device_address(&self) -> u64 {
            1 << 46
        }
        fn bytes(&self) -> usize {
            LEN
        }
        fn prepare(&self) -> Result<(), distkv_fabric::GpuError> {
            Ok(())
        }
        fn export(&self) -> Result<Dmabuf, distkv_fabric::GpuError> {
            Err("nothing is there".into())
        }
    }
    let gpu: Arc<dyn GpuRange> = Arc::new(Unmapped);
    let reached =
        register_gpu_or_bounce(&pd, name, (&DmabufSupport::Yes, true), &gpu, MrAccess::RemoteWrite, BOUNCE).unwrap();
    let GpuDirect::Bounce { reason: because } = &reached.method else { panic!("{:?}", reached.method) };
    println!("{name}, unmapped address: {because}");
    assert!(because.contains("nothing is there, and the NIC rejected the GPU address"), "{because}");
    assert_eq!(reached.failed.iter().map(|(what, _)| *what).collect::<Vec<_>>(), ["dmabuf", "nvidia-peermem"]);
}

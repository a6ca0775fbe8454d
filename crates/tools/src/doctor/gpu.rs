//! GPU checks: driver, kernels, cuBLASLt and GPUDirect RDMA.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;

use distkv_cuda::driver::{self, KernelCode, NicWrites, Properties};
use distkv_cuda::{ExportableMemory, images, matrix_library};
use distkv_fabric::GpuRange;
use distkv_fabric::verbs::device::{
    Context, Device, GpuDirect, GpuDirectLevel, Location, MrAccess, Pd, register_gpu_or_bounce,
};
use distkv_fabric::verbs::sys::Lib;
use rustix::fs::SeekFrom;
use serde::Serialize;

/// Bytes of GPU memory to export and register as a test.
const PROBE_BYTES: usize = 2 << 20;

#[derive(Serialize)]
pub struct Gpus {
    /// Why no GPU is usable; `None` if one is.
    because: Option<String>,
    /// Number of kernel images embedded in this binary; 0 if it was built without CUDA kernels.
    kernels: usize,
    /// Why there are no kernel images.
    without_kernels: Option<&'static str>,
    /// Why cuBLASLt is unusable.
    matrix_library: Option<String>,
    devices: Vec<Gpu>,
}

#[derive(Serialize)]
struct Gpu {
    ordinal: usize,
    name: String,
    capability: String,
    memory_gib: f64,
    multiprocessors: u32,
    /// PCI address.
    pci: String,
    numa_node: Option<u32>,
    /// CUDA version of the driver, e.g. 13.0.
    driver: String,
    /// The driver reports support for exporting memory as a dma-buf.
    dma_buf: bool,
    /// Which GPUs see a NIC's RDMA writes in order without a flush: `all`, `owner` (only this GPU) or `none`.
    nic_writes: &'static str,
    export: Export,
    /// Result of registering the test allocation with each RDMA device.
    nics: Vec<Nic>,
    /// Whether the kernels run as precompiled machine code or as PTX compiled at startup, or why they cannot run.
    code: String,
}

/// Result of exporting a test allocation as a dma-buf.
#[derive(Default, Serialize)]
struct Export {
    /// Size of the dma-buf, on success.
    bytes: Option<u64>,
    /// The error, on failure.
    because: Option<String>,
}

/// How one NIC reaches the GPU's memory.
#[derive(Serialize)]
struct Nic {
    name: String,
    /// `dmabuf`, `peermem`, `bounce`, or `none` if nothing worked.
    way: &'static str,
    /// Why a better way to reach GPU memory, such as dma-buf, did not work.
    because: Option<String>,
}

/// Queries every GPU, or `only` one, and tests registering its memory with every RDMA device within `level`.
pub fn inspect(sysfs: &Path, nics: &[Device], level: GpuDirectLevel, only: Option<usize>) -> Gpus {
    let found = driver::count().and_then(|count| {
        let open = |ordinal| {
            let context = driver::Context::open(ordinal)?;
            let (export, nics) = probe_gpudirect(&context, sysfs, nics, level);
            Ok(gpu(ordinal, context.properties(), KernelCode::probe(&context), export, nics))
        };
        (0..count).filter(|ordinal| only.is_none_or(|only| only == *ordinal)).map(open).collect()
    });
    let (because, devices): (_, Vec<Gpu>) = match found {
        Ok(devices) => (None, devices),
        Err(error) => (Some(distkv_compute::device::DeviceError::to_string(&error)), Vec::new()),
    };
    let because = because.or_else(|| devices.is_empty().then(|| "CUDA: the driver reports no GPUs".into()));
    Gpus {
        because,
        kernels: images::IMAGES.len(),
        without_kernels: images::IMAGES.is_empty().then_some(images::WITHOUT_KERNELS),
        matrix_library: matrix_library().err().map(|e| e.to_string()),
        devices,
    }
}

/// Exports a test allocation and registers it with each NIC.
fn probe_gpudirect(
    context: &Arc<driver::Context>,
    sysfs: &Path,
    nics: &[Device],
    level: GpuDirectLevel,
) -> (Export, Vec<Nic>) {
    let memory: Arc<dyn GpuRange> = match ExportableMemory::new(context, PROBE_BYTES, "a GPUDirect test") {
        Ok(memory) => Arc::new(memory),
        Err(error) => return (Export { bytes: None, because: Some(error.to_string()) }, Vec::new()),
    };
    let size = memory.export().and_then(|dmabuf| {
        rustix::fs::seek(&dmabuf.file, SeekFrom::End(0)).map_err(|e| format!("cannot get the dma-buf size: {e}").into())
    });
    let export = match size {
        Ok(bytes) => Export { bytes: Some(bytes), because: None },
        Err(because) => Export { bytes: None, because: Some(because.to_string()) },
    };
    let place = Location::of_pci(sysfs, &context.properties().pci);
    let probe = |nic: &Device| match level.check(&nic.name, nic.location.distance(&place)) {
        Ok(()) => Nic::probe(nic, &memory),
        Err(because) => Nic { name: nic.name.clone(), way: "bounce", because: Some(because.to_string()) },
    };
    (export, nics.iter().map(probe).collect())
}

impl Nic {
    fn probe(nic: &Device, memory: &Arc<dyn GpuRange>) -> Self {
        let reached = Lib::get().map_err(|error| error.0).and_then(|lib| {
            let pd = Context::open(lib, &nic.name).and_then(|context| Pd::new(&context));
            let pd = pd.map_err(|e| e.to_string())?;
            let access = MrAccess::RemoteWrite;
            register_gpu_or_bounce(&pd, &nic.name, (&nic.dmabuf, nic.peermem), memory, access, PROBE_BYTES)
                .map_err(|e| e.to_string())
        });
        let (way, because) = match reached {
            Ok(reached) => match reached.method {
                GpuDirect::Dmabuf => ("dmabuf", None),
                GpuDirect::PeerMem => (
                    "peermem",
                    reached.failed.into_iter().next().map(|(what, because)| format!("{what} failed: {because}")),
                ),
                GpuDirect::Bounce { reason: because } => ("bounce", Some(because)),
            },
            Err(because) => ("none", Some(because)),
        };
        Self { name: nic.name.clone(), way, because }
    }

    fn render(&self, out: &mut String) {
        let way = match self.way {
            "dmabuf" => "GPUDirect via dma-buf",
            "peermem" => "GPUDirect via nvidia-peermem",
            "bounce" => "copies through host memory",
            _ => "cannot access GPU memory",
        };
        let because = self.because.as_ref().map_or(String::new(), |because| format!(": {because}"));
        let _ = writeln!(out, "            {}: {way}{because}", self.name);
    }
}

fn gpu(
    ordinal: usize,
    p: &Properties,
    code: distkv_compute::device::Result<KernelCode>,
    export: Export,
    nics: Vec<Nic>,
) -> Gpu {
    Gpu {
        ordinal,
        name: p.name.clone(),
        capability: format!("{}.{}", p.capability.0, p.capability.1),
        memory_gib: p.memory as f64 / (1u64 << 30) as f64,
        multiprocessors: p.multiprocessors,
        pci: p.pci.clone(),
        numa_node: p.numa,
        driver: format!("{}.{}", p.driver / 1000, p.driver % 1000 / 10),
        dma_buf: p.dma_buf,
        nic_writes: match p.nic_writes {
            NicWrites::All => "all",
            NicWrites::Owner => "owner",
            NicWrites::Flushed => "none",
            NicWrites::Unordered => "unordered",
        },
        export,
        nics,
        code: code.map_or_else(|error| format!("none: {error}"), |code| code.to_string()),
    }
}

impl Gpus {
    pub fn render(&self, out: &mut String) {
        if let Some(because) = &self.because {
            let _ = writeln!(out, "  none      {because}");
        }
        for gpu in &self.devices {
            let numa = gpu.numa_node.map_or(String::new(), |node| format!(", NUMA node {node}"));
            let dma_buf = if gpu.dma_buf { "dma-buf" } else { "no dma-buf" };
            let _ = writeln!(
                out,
                "  cuda:{}    {}, {:.0} GiB, {} SMs, compute capability {}, driver for CUDA {}, {}{numa}, {dma_buf}; {}",
                gpu.ordinal,
                gpu.name,
                gpu.memory_gib,
                gpu.multiprocessors,
                gpu.capability,
                gpu.driver,
                gpu.pci,
                gpu.code
            );
            let _ = match (&gpu.export.bytes, &gpu.export.because) {
                (Some(bytes), _) => {
                    let order = match gpu.nic_writes {
                        "all" => "to every GPU",
                        "owner" => "to this GPU",
                        "none" => "only after a flush",
                        _ => "out of order, so it is not used",
                    };
                    writeln!(out, "            exported {bytes} bytes as a dma-buf; NIC writes are visible {order}")
                }
                (None, because) => {
                    writeln!(
                        out,
                        "            dma-buf export failed: {}",
                        because.as_deref().unwrap_or("no reason given")
                    )
                }
            };
            gpu.nics.iter().for_each(|nic| nic.render(out));
        }
        let _ = match self.without_kernels {
            Some(because) => writeln!(out, "  kernels   none in this binary: {because}"),
            None => writeln!(out, "  kernels   {} images in this binary", self.kernels),
        };
        if let Some(because) = &self.matrix_library {
            let _ = writeln!(out, "  cuBLASLt  {because}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_gpu_is_explained() {
        let gpus = Gpus {
            because: Some("no driver".into()),
            kernels: 0,
            without_kernels: Some("no nvcc"),
            matrix_library: None,
            devices: Vec::new(),
        };
        let mut text = String::new();
        gpus.render(&mut text);
        assert_eq!(text, "  none      no driver\n  kernels   none in this binary: no nvcc\n");
    }

    #[test]
    fn export_and_registration_results_are_shown() {
        let properties = Properties {
            name: "H200".into(),
            capability: (9, 0),
            multiprocessors: 132,
            memory: 141 << 30,
            shared_memory: 227 << 10,
            l2: 50 << 20,
            memory_bandwidth: 4_800_000_000_000,
            driver: 13000,
            pci: "0000:18:00.0".into(),
            numa: None,
            dma_buf: true,
            nic_writes: NicWrites::Owner,
        };
        let nic =
            |name: &str, way, because: Option<&str>| Nic { name: name.into(), way, because: because.map(Into::into) };
        let shown = |export, nics| {
            let devices = vec![gpu(0, &properties, Ok(KernelCode::Sm90a), export, nics)];
            let gpus = Gpus { because: None, kernels: 1, without_kernels: None, matrix_library: None, devices };
            let mut text = String::new();
            gpus.render(&mut text);
            text
        };
        let ways = vec![
            nic("mlx5_0", "dmabuf", None),
            nic("mlx5_1", "peermem", Some("dmabuf failed: too old")),
            nic("rxe0", "bounce", Some("too soft")),
            nic("bad0", "none", Some("no memory may be locked")),
        ];
        let text = shown(Export { bytes: Some(2 << 20), because: None }, ways);
        let lines: Vec<&str> = text.lines().skip(1).map(str::trim).collect();
        let expected = [
            "exported 2097152 bytes as a dma-buf; NIC writes are visible to this GPU",
            "mlx5_0: GPUDirect via dma-buf",
            "mlx5_1: GPUDirect via nvidia-peermem: dmabuf failed: too old",
            "rxe0: copies through host memory: too soft",
            "bad0: cannot access GPU memory: no memory may be locked",
            "kernels   1 images in this binary",
        ];
        assert_eq!(lines, expected);
        let text = shown(Export { bytes: None, because: Some("the driver refused".into()) }, Vec::new());
        assert!(text.contains("dma-buf export failed: the driver refused"), "{text}");
    }
}

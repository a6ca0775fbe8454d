//! Registers GPU memory with a NIC: as a dmabuf, by address through nvidia-peermem, or failing both, with a bounce
//! buffer in host memory.
//!
//! A memory window cannot be bound to a dmabuf, so the peer gets the key of the whole registration. Each lane therefore
//! registers a buffer of its own.
#![allow(unsafe_code)]

use std::collections::BTreeSet;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use super::gpu_direct::{DmabufSupport, GpuDirect, peermem_loaded};
use super::open::{Mr, MrAccess, Pd};
use crate::{Dmabuf, Error, GpuRange, Memory, Result, Unusable};

/// Registers memory with one NIC. A trait so that tests can substitute a mock.
pub trait Registrar {
    /// The resulting memory region.
    type Region;
    fn register_dmabuf(&self, gpu: &Arc<dyn GpuRange>, dmabuf: &Dmabuf, access: MrAccess) -> Result<Self::Region>;
    /// Registers `gpu` by its device address, which needs nvidia-peermem.
    fn register_address(&self, gpu: &Arc<dyn GpuRange>, access: MrAccess) -> Result<Self::Region>;
    fn register_host(&self, memory: &Arc<Memory>, access: MrAccess) -> Result<Self::Region>;
}

impl Registrar for Arc<Pd> {
    type Region = Mr;

    fn register_dmabuf(&self, gpu: &Arc<dyn GpuRange>, dmabuf: &Dmabuf, access: MrAccess) -> Result<Mr> {
        let len = dmabuf.len.min(gpu.bytes());
        let address = gpu.device_address();
        let owner = Arc::new(Arc::clone(gpu));
        Mr::register_dmabuf(self, dmabuf.file.as_fd(), dmabuf.offset, len, address, access, owner)
    }

    fn register_address(&self, gpu: &Arc<dyn GpuRange>, access: MrAccess) -> Result<Mr> {
        let start = std::ptr::without_provenance_mut(gpu.device_address() as usize);
        // SAFETY: `GpuRange` guarantees that the range stays valid while it lives, and it is passed as the owner.
        let registered = unsafe { Mr::register_raw(self, start, gpu.bytes(), access, Arc::new(Arc::clone(gpu))) };
        registered.map(Mr::mark_gpu)
    }

    fn register_host(&self, memory: &Arc<Memory>, access: MrAccess) -> Result<Mr> {
        Mr::register(self, memory, access)
    }
}

/// A successful registration of GPU memory, or of a bounce buffer in its place.
pub struct GpuRegistration<R> {
    pub method: GpuDirect,
    /// The registered GPU memory, or `host` if the method is `Bounce`.
    pub region: R,
    /// The bounce buffer, if the method is `Bounce`.
    pub host: Option<Arc<Memory>>,
    /// The GPUDirect methods (dmabuf, nvidia-peermem) that failed, each with its error.
    pub failed: Vec<(&'static str, String)>,
}

/// Registers `gpu` with the NIC `name`, starting with the method from [`GpuDirect::select`] and falling back to the
/// next on failure. The last resort is a bounce buffer of `bounce` bytes; only its failure is an error. The outcome is
/// logged once.
pub fn register_gpu_or_bounce<R: Registrar>(
    nic: &R,
    name: &str,
    (dmabuf, peermem): (&DmabufSupport, bool),
    gpu: &Arc<dyn GpuRange>,
    access: MrAccess,
    bounce: usize,
) -> Result<GpuRegistration<R::Region>> {
    let Attempt { method, region, failed } = try_gpu_direct(nic, (dmabuf, peermem), gpu, access);
    let method = log_method(name, method);
    if let Some(region) = region {
        return Ok(GpuRegistration { method, region, host: None, failed });
    }
    let memory = Memory::new(bounce)?;
    let region = nic.register_host(&memory, access)?;
    Ok(GpuRegistration { method, region, host: Some(memory), failed })
}

/// Returns true if the NIC reports support for GPUDirect RDMA. Registration may still fail.
pub fn supports_gpu_direct(pd: &Pd) -> bool {
    !matches!(GpuDirect::select(&pd.dmabuf(), peermem_loaded(Path::new(super::SYSFS))), GpuDirect::Bounce { .. })
}

/// Like [`register_gpu_or_bounce`], for callers with their own host memory fallback: fails if GPUDirect does not work.
pub fn register_gpu_direct(pd: &Arc<Pd>, gpu: &Arc<dyn GpuRange>, access: MrAccess) -> Result<Mr> {
    let support = (&pd.dmabuf(), peermem_loaded(Path::new(super::SYSFS)));
    let Attempt { method, region, .. } = try_gpu_direct(pd, support, gpu, access);
    let method = log_method(pd.context().name(), method);
    let reason = || format!("{} can access GPU memory only through {method}", pd.context().name());
    region.ok_or_else(|| Error::Unavailable { transport: "verbs", reason: reason() })
}

/// The outcome of trying the GPUDirect methods.
struct Attempt<R> {
    /// The method that succeeded, or `Bounce` if none did.
    method: GpuDirect,
    /// `None` if the method is `Bounce`.
    region: Option<R>,
    /// See [`GpuRegistration::failed`].
    failed: Vec<(&'static str, String)>,
}

fn try_gpu_direct<R: Registrar>(
    nic: &R,
    (dmabuf, peermem): (&DmabufSupport, bool),
    gpu: &Arc<dyn GpuRange>,
    access: MrAccess,
) -> Attempt<R::Region> {
    let mut failed = Vec::new();
    let mut support = dmabuf.clone();
    let mut method = GpuDirect::select(&support, peermem);
    if method == GpuDirect::Dmabuf {
        match by_dmabuf(nic, gpu, access) {
            Ok(region) => return Attempt { method, region: Some(region), failed },
            Err(reason) => {
                failed.push(("dmabuf", reason.to_string()));
                support = DmabufSupport::No { reason: reason.0 };
                method = GpuDirect::select(&support, peermem);
            }
        }
    }
    if method == GpuDirect::PeerMem {
        match by_address(nic, gpu, access) {
            Ok(region) => return Attempt { method, region: Some(region), failed },
            Err(reason) => {
                method = GpuDirect::select_with_reason(&support, Err(&reason.0));
                failed.push(("nvidia-peermem", reason.to_string()));
            }
        }
    }
    Attempt { method, region: None, failed }
}

fn by_dmabuf<R: Registrar>(
    nic: &R,
    gpu: &Arc<dyn GpuRange>,
    access: MrAccess,
) -> std::result::Result<R::Region, Unusable> {
    gpu.prepare().map_err(|e| format!("the GPU driver cannot prepare the memory for RDMA: {e}"))?;
    let dmabuf = gpu.export().map_err(|e| format!("cannot export the GPU memory as a dmabuf: {e}"))?;
    nic.register_dmabuf(gpu, &dmabuf, access).map_err(|e| Unusable(format!("the NIC rejected the dmabuf: {e}")))
}

fn by_address<R: Registrar>(
    nic: &R,
    gpu: &Arc<dyn GpuRange>,
    access: MrAccess,
) -> std::result::Result<R::Region, Unusable> {
    gpu.prepare().map_err(|e| format!("the GPU driver cannot prepare the memory for RDMA: {e}"))?;
    nic.register_address(gpu, access).map_err(|e| Unusable(format!("the NIC rejected the GPU address: {e}")))
}

/// Logs how a NIC accesses GPU memory, once per NIC and reason.
fn log_method(name: &str, method: GpuDirect) -> GpuDirect {
    static LOGGED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let line = format!("{name} accesses GPU memory through {method}");
    if LOGGED.lock().unwrap_or_else(PoisonError::into_inner).insert(line.clone()) {
        match method {
            GpuDirect::Bounce { .. } => tracing::warn!("{line}"),
            GpuDirect::Dmabuf | GpuDirect::PeerMem => tracing::info!("{line}"),
        }
    }
    method
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// Mock GPU memory with configurable driver failures.
    struct Gpu {
        prepares: bool,
        exports: bool,
    }

    // SAFETY: the range is fictitious, and these tests never access it.
    unsafe impl GpuRange for Gpu {
        fn device_address(&self) -> u64 {
            0x7f00_0000_0000
        }

        fn bytes(&self) -> usize {
            1 << 21
        }

        fn prepare(&self) -> std::result::Result<(), crate::GpuError> {
            self.prepares.then_some(()).ok_or("not now".into())
        }

        fn export(&self) -> std::result::Result<Dmabuf, crate::GpuError> {
            let file = std::fs::File::open("/dev/null").map_err(|e| e.to_string())?;
            match self.exports {
                true => Ok(Dmabuf { file: file.into(), offset: 4096, len: 1 << 21 }),
                false => Err("the driver has no dmabufs".into()),
            }
        }
    }

    /// A mock NIC that accepts the configured methods and records every attempt.
    #[derive(Default)]
    struct Nic {
        accepts: [bool; 3],
        asked: RefCell<Vec<&'static str>>,
    }

    impl Nic {
        fn asked(&self, what: &'static str, accepts: bool) -> Result<&'static str> {
            self.asked.borrow_mut().push(what);
            accepts.then_some(what).ok_or_else(|| Error::os("registering memory", format!("{what} refused")))
        }
    }

    impl Registrar for Nic {
        type Region = &'static str;

        fn register_dmabuf(&self, _: &Arc<dyn GpuRange>, dmabuf: &Dmabuf, _: MrAccess) -> Result<&'static str> {
            assert_eq!((dmabuf.offset, dmabuf.len), (4096, 1 << 21));
            self.asked("dmabuf", self.accepts[0])
        }

        fn register_address(&self, gpu: &Arc<dyn GpuRange>, _: MrAccess) -> Result<&'static str> {
            assert_eq!((gpu.device_address(), gpu.bytes()), (0x7f00_0000_0000, 1 << 21));
            self.asked("address", self.accepts[1])
        }

        fn register_host(&self, memory: &Arc<Memory>, _: MrAccess) -> Result<&'static str> {
            assert_eq!(memory.len(), 64 << 10);
            self.asked("host", self.accepts[2])
        }
    }

    fn no() -> DmabufSupport {
        DmabufSupport::No { reason: "the kernel is old".into() }
    }

    fn tried(nic: &Nic, support: DmabufSupport, peermem: bool, gpu: Gpu) -> Result<GpuRegistration<&'static str>> {
        let gpu: Arc<dyn GpuRange> = Arc::new(gpu);
        register_gpu_or_bounce(nic, "mlx5_0", (&support, peermem), &gpu, MrAccess::RemoteWrite, 64 << 10)
    }

    const WORKING_GPU: Gpu = Gpu { prepares: true, exports: true };

    #[test]
    fn first_working_method_is_used() {
        let cases = [
            (DmabufSupport::Yes, true, [true, true, true], &["dmabuf"][..], GpuDirect::Dmabuf),
            (DmabufSupport::Yes, true, [false, true, true], &["dmabuf", "address"], GpuDirect::PeerMem),
            (no(), true, [true, true, true], &["address"], GpuDirect::PeerMem),
        ];
        for (support, peermem, accepts, asked, method) in cases {
            let nic = Nic { accepts, ..Nic::default() };
            let registration = tried(&nic, support, peermem, WORKING_GPU).expect("registration succeeds");
            assert_eq!((&nic.asked.borrow()[..], &registration.method), (asked, &method));
            assert_eq!((Some(&registration.region), registration.host.is_none()), (asked.last(), true));
            assert_eq!(registration.failed.len(), asked.len() - 1);
        }
    }

    #[test]
    fn bounce_buffer_is_the_last_resort_and_lists_all_failures() {
        let cases = [
            // The NIC reports dmabuf support but rejects the registration.
            (
                DmabufSupport::Yes,
                true,
                WORKING_GPU,
                "dmabuf,address,host",
                "dmabuf refused, and the NIC rejected the GPU",
            ),
            (
                DmabufSupport::Yes,
                false,
                WORKING_GPU,
                "dmabuf,host",
                "dmabuf refused, and the module nvidia_peermem is not loaded",
            ),
            (no(), true, WORKING_GPU, "address,host", "the kernel is old, and the NIC rejected the GPU address"),
            (no(), false, WORKING_GPU, "host", "the kernel is old, and the module nvidia_peermem is not loaded"),
            // If the GPU driver fails, the NIC is not tried with that method.
            (
                DmabufSupport::Yes,
                true,
                Gpu { exports: false, ..WORKING_GPU },
                "address,host",
                "the driver has no dmabufs, and the NIC",
            ),
            (
                DmabufSupport::Yes,
                true,
                Gpu { prepares: false, ..WORKING_GPU },
                "host",
                "not now, and the GPU driver cannot prepare",
            ),
        ];
        for (support, peermem, gpu, asked, expected) in cases {
            let nic = Nic { accepts: [false, false, true], ..Nic::default() };
            let registration = tried(&nic, support.clone(), peermem, gpu).expect("the bounce buffer is registered");
            assert_eq!(nic.asked.borrow().join(","), asked);
            assert_eq!((registration.region, registration.host.map(|memory| memory.len())), ("host", Some(64 << 10)));
            let GpuDirect::Bounce { reason } = registration.method else { panic!("{:?}", registration.method) };
            assert!(reason.contains(expected), "{reason}");
            assert_eq!(registration.failed.len(), usize::from(support == DmabufSupport::Yes) + usize::from(peermem));
            assert!(
                registration.failed.iter().all(|(_, why)| reason.contains(why.as_str())),
                "{:?}",
                registration.failed
            );
        }
    }

    #[test]
    fn failure_to_register_the_bounce_buffer_is_an_error() {
        let error = tried(&Nic::default(), DmabufSupport::Yes, true, WORKING_GPU)
            .err()
            .expect("every method fails")
            .to_string();
        assert!(error.contains("host refused"), "{error}");
    }
}

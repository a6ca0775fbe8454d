//! Detection of GPUDirect RDMA support.

use std::fmt;
use std::path::Path;

/// The method by which a NIC accesses GPU memory. This reflects only the NIC's support; whether the GPU driver can
/// export its memory is known only after trying.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GpuDirect {
    /// The GPU exports its memory as a dmabuf, which the NIC registers.
    Dmabuf,
    /// NVIDIA's peer memory kernel module lets GPU addresses be registered like host addresses.
    PeerMem,
    /// No GPUDirect: data is copied through a pinned bounce buffer in host memory.
    Bounce {
        /// The reason that dmabuf and nvidia-peermem are unavailable.
        because: String,
    },
}

impl fmt::Display for GpuDirect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dmabuf => f.write_str("dmabuf"),
            Self::PeerMem => f.write_str("nvidia-peermem"),
            Self::Bounce { because } => write!(f, "a copy through host memory ({because})"),
        }
    }
}

/// A device's support for registering dmabufs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DmabufSupport {
    Yes,
    No { because: String },
}

impl DmabufSupport {
    /// Interprets the errno from registering file descriptor −1. A driver with dmabuf support looks the descriptor up
    /// and fails with `EBADF`.
    pub(super) fn of_errno(errno: i32) -> Self {
        let because = match errno {
            libc::EBADF => return Self::Yes,
            libc::EOPNOTSUPP | libc::EPROTONOSUPPORT => {
                "the NIC driver or the kernel (before 5.12) does not support dmabuf".to_string()
            }
            other => format!("the dmabuf probe failed: {}", std::io::Error::from_raw_os_error(other)),
        };
        Self::No { because }
    }
}

/// Returns true if a GPU peer memory kernel module is loaded.
pub fn peermem_loaded(sysfs: &Path) -> bool {
    ["module/nvidia_peermem", "module/nv_peer_mem", "kernel/mm/memory_peers/nv_mem/version"]
        .iter()
        .any(|path| sysfs.join(path).exists())
}

impl GpuDirect {
    /// Selects the best available method.
    pub fn choose(dmabuf: &DmabufSupport, peermem: bool) -> Self {
        Self::choose_but(dmabuf, if peermem { Ok(()) } else { Err("the module nvidia_peermem is not loaded") })
    }

    /// Like [`select`](Self::select), with the reason that nvidia-peermem is unusable.
    pub(super) fn choose_but(dmabuf: &DmabufSupport, peermem: std::result::Result<(), &str>) -> Self {
        match (dmabuf, peermem) {
            (DmabufSupport::Yes, _) => Self::Dmabuf,
            (DmabufSupport::No { .. }, Ok(())) => Self::PeerMem,
            (DmabufSupport::No { because }, Err(either)) => {
                Self::Bounce { because: format!("{because}, and {either}") }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_probes_answer_chooses() {
        let yes = DmabufSupport::of_errno(libc::EBADF);
        let no = DmabufSupport::of_errno(libc::EOPNOTSUPP);
        assert_eq!(GpuDirect::choose(&yes, true), GpuDirect::Dmabuf);
        assert_eq!(GpuDirect::choose(&yes, false), GpuDirect::Dmabuf);
        assert_eq!(GpuDirect::choose(&no, true), GpuDirect::PeerMem);
        let bounce = GpuDirect::choose(&no, false).to_string();
        assert!(bounce.contains("does not support dmabuf, and the module nvidia_peermem is not loaded"), "{bounce}");
        let odd = GpuDirect::choose(&DmabufSupport::of_errno(libc::ENODEV), false).to_string();
        assert!(odd.contains("No such device"), "{odd}");
    }

    #[test]
    fn the_module_is_seen_under_each_of_its_names() {
        for name in ["module/nvidia_peermem", "module/nv_peer_mem"] {
            let folder = tempfile::tempdir().expect("create a temporary directory");
            assert!(!peermem_loaded(folder.path()));
            std::fs::create_dir_all(folder.path().join(name)).expect("create a directory");
            assert!(peermem_loaded(folder.path()), "{name}");
        }
    }
}

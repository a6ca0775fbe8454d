//! Bindings to `libfabric`, loaded at run time: function pointers in a [`Lib`], and the structs that its inline
//! functions access.
//!
//! libfabric keeps its old ABIs. Symbols are looked up by the version that matches these structs (`FABRIC_1.3`, from
//! 2019), whichever release is installed.
#![allow(unsafe_code, non_camel_case_types, missing_docs)]

use std::ffi::{CStr, c_char, c_int, c_void};
use std::sync::OnceLock;

use crate::Unusable;

/// The default library name.
pub const LIBRARY: &str = "libfabric.so.1";

/// Environment variable with the name or path of a library to load instead of [`LIBRARY`].
pub const LIBRARY_VARIABLE: &str = "DISTKV_LIBFABRIC";

/// The requested API version: 1.11, from 2020.
pub const API: u32 = 1 << 16 | 11;

pub const FI_MSG: u64 = 1 << 1;
pub const FI_RECV: u64 = 1 << 10;
pub const FI_SEND: u64 = 1 << 11;
pub const FI_SOURCE: u64 = 1 << 57;
pub const FI_CONTEXT: u64 = 1 << 59;
pub const FI_CONTEXT2: u64 = 1 << 52;
pub const FI_ORDER_SAS: u64 = 1 << 8;
pub const FI_MR_LOCAL: c_int = 1 << 2;
pub const FI_MR_VIRT_ADDR: c_int = 1 << 4;
pub const FI_MR_ALLOCATED: c_int = 1 << 5;
pub const FI_MR_PROV_KEY: c_int = 1 << 6;
pub const FI_MR_ENDPOINT: c_int = 1 << 9;
pub const FI_EP_RDM: c_int = 3;
pub const FI_THREAD_DOMAIN: c_int = 3;
pub const FI_RM_ENABLED: c_int = 2;
pub const FI_CQ_FORMAT_MSG: c_int = 2;
pub const FI_WAIT_NONE: c_int = 0;
pub const FI_WAIT_FD: c_int = 3;
pub const FI_GETWAIT: c_int = 5;
pub const FI_ENABLE: c_int = 6;
pub const FI_BUS_PCI: c_int = 1;
pub const FI_ADDR_UNSPEC: u64 = u64::MAX;
pub const FI_EAGAIN: isize = 11;
pub const FI_ENODATA: isize = 61;
pub const FI_ECONNABORTED: isize = 103;
pub const FI_ENOTCONN: isize = 107;
pub const FI_EHOSTUNREACH: isize = 113;
pub const FI_EAVAIL: isize = 259;

/// A placeholder for a pointer that is never used.
type Unused = *const c_void;

/// Declares `#[repr(C)]` structs with public fields.
macro_rules! c_struct {
    ($($name:ident { $($field:ident: $type:ty),* $(,)? })*) => {
        $(#[repr(C)]
        pub struct $name { $(pub $field: $type),* })*
    };
}

c_struct! {
    fid { fclass: usize, context: *mut c_void, ops: *const fi_ops }
    fi_ops {
        size: usize,
        close: unsafe extern "C" fn(*mut fid) -> c_int,
        bind: unsafe extern "C" fn(*mut fid, *mut fid, u64) -> c_int,
        control: unsafe extern "C" fn(*mut fid, c_int, *mut c_void) -> c_int,
    }
    fi_tx_attr {
        caps: u64, mode: u64, op_flags: u64, msg_order: u64, comp_order: u64, inject_size: usize, size: usize,
        iov_limit: usize, rma_iov_limit: usize,
    }
    fi_rx_attr {
        caps: u64, mode: u64, op_flags: u64, msg_order: u64, comp_order: u64, total_buffered_recv: usize, size: usize,
        iov_limit: usize,
    }
    fi_ep_attr { r#type: c_int, protocol: u32, protocol_version: u32, max_msg_size: usize }
    fi_domain_attr {
        domain: *mut fid_domain, name: *mut c_char, threading: c_int, control_progress: c_int, data_progress: c_int,
        resource_mgmt: c_int, av_type: c_int, mr_mode: c_int,
    }
    fi_fabric_attr { fabric: *mut fid_fabric, name: *mut c_char, prov_name: *mut c_char, prov_version: u32 }
    fi_info {
        next: *mut fi_info, caps: u64, mode: u64, addr_format: u32, src_addrlen: usize, dest_addrlen: usize,
        src_addr: *mut c_void, dest_addr: *mut c_void, handle: *mut fid, tx_attr: *mut fi_tx_attr,
        rx_attr: *mut fi_rx_attr, ep_attr: *mut fi_ep_attr, domain_attr: *mut fi_domain_attr,
        fabric_attr: *mut fi_fabric_attr, nic: *mut fid_nic,
    }
    fid_nic {
        fid: fid, device_attr: *mut c_void, bus_attr: *mut fi_bus_attr, link_attr: *mut fi_link_attr,
    }
    fi_bus_attr { bus_type: c_int, pci: fi_pci_attr }
    fi_pci_attr { domain_id: u16, bus_id: u8, device_id: u8, function_id: u8 }
    fi_link_attr { address: *mut c_char, mtu: usize, speed: usize }
    fi_ops_fabric {
        size: usize,
        domain: unsafe extern "C" fn(*mut fid_fabric, *mut fi_info, *mut *mut fid_domain, *mut c_void) -> c_int,
        passive_ep: Unused,
        eq_open: unsafe extern "C" fn(*mut fid_fabric, *mut fi_eq_attr, *mut *mut fid_eq, *mut c_void) -> c_int,
        wait_open: Unused,
        trywait: unsafe extern "C" fn(*mut fid_fabric, *mut *mut fid, c_int) -> c_int,
    }
    fid_fabric { fid: fid, ops: *const fi_ops_fabric }
    fi_ops_domain {
        size: usize,
        av_open: unsafe extern "C" fn(*mut fid_domain, *mut fi_av_attr, *mut *mut fid_av, *mut c_void) -> c_int,
        cq_open: unsafe extern "C" fn(*mut fid_domain, *mut fi_cq_attr, *mut *mut fid_cq, *mut c_void) -> c_int,
        endpoint: unsafe extern "C" fn(*mut fid_domain, *mut fi_info, *mut *mut fid_ep, *mut c_void) -> c_int,
    }
    fi_ops_mr {
        size: usize,
        reg: unsafe extern "C" fn(
            *mut fid, *const c_void, usize, u64, u64, u64, u64, *mut *mut fid_mr, *mut c_void,
        ) -> c_int,
    }
    fid_domain { fid: fid, ops: *const fi_ops_domain, mr: *const fi_ops_mr }
    fid_mr { fid: fid, mem_desc: *mut c_void, key: u64 }
    fi_av_attr {
        r#type: c_int, rx_ctx_bits: c_int, count: usize, ep_per_node: usize, name: *const c_char,
        map_addr: *mut c_void, flags: u64,
    }
    fi_ops_av {
        size: usize,
        insert: unsafe extern "C" fn(*mut fid_av, *const c_void, usize, *mut u64, u64, *mut c_void) -> c_int,
    }
    fid_av { fid: fid, ops: *const fi_ops_av }
    fi_cq_attr {
        size: usize, flags: u64, format: c_int, wait_obj: c_int, signaling_vector: c_int, wait_cond: c_int,
        wait_set: *mut c_void,
    }
    fi_cq_err_entry {
        op_context: *mut c_void, flags: u64, len: usize, buf: *mut c_void, data: u64, tag: u64, olen: usize, err: c_int,
        prov_errno: c_int, err_data: *mut c_void, err_data_size: usize,
    }
    fi_ops_cq {
        size: usize,
        read: unsafe extern "C" fn(*mut fid_cq, *mut c_void, usize) -> isize,
        readfrom: Unused,
        readerr: unsafe extern "C" fn(*mut fid_cq, *mut fi_cq_err_entry, u64) -> isize,
    }
    fid_cq { fid: fid, ops: *const fi_ops_cq }
    fi_eq_attr { size: usize, flags: u64, wait_obj: c_int, signaling_vector: c_int, wait_set: *mut c_void }
    fi_eq_err_entry {
        fid: *mut fid, context: *mut c_void, data: u64, err: c_int, prov_errno: c_int, err_data: *mut c_void,
        err_data_size: usize,
    }
    fi_ops_eq {
        size: usize,
        read: Unused,
        readerr: unsafe extern "C" fn(*mut fid_eq, *mut fi_eq_err_entry, u64) -> isize,
    }
    fid_eq { fid: fid, ops: *const fi_ops_eq }
    fi_ops_cm {
        size: usize,
        setname: Unused,
        getname: unsafe extern "C" fn(*mut fid, *mut c_void, *mut usize) -> c_int,
    }
    fi_ops_msg {
        size: usize,
        recv: unsafe extern "C" fn(*mut fid_ep, *mut c_void, usize, *mut c_void, u64, *mut c_void) -> isize,
        recvv: Unused,
        recvmsg: Unused,
        send: unsafe extern "C" fn(*mut fid_ep, *const c_void, usize, *mut c_void, u64, *mut c_void) -> isize,
    }
    fid_ep { fid: fid, ops: Unused, cm: *const fi_ops_cm, msg: *const fi_ops_msg }
}

/// A completion queue entry.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct fi_cq_msg_entry {
    pub op_context: *mut c_void,
    pub flags: u64,
    pub len: usize,
}

/// The libfabric functions in use.
pub struct Lib {
    pub fi_getinfo:
        unsafe extern "C" fn(u32, *const c_char, *const c_char, u64, *const fi_info, *mut *mut fi_info) -> c_int,
    pub fi_freeinfo: unsafe extern "C" fn(*mut fi_info),
    /// Allocates an empty `fi_info` if passed null.
    pub fi_dupinfo: unsafe extern "C" fn(*const fi_info) -> *mut fi_info,
    pub fi_fabric: unsafe extern "C" fn(*mut fi_fabric_attr, *mut *mut fid_fabric, *mut c_void) -> c_int,
    pub fi_strerror: unsafe extern "C" fn(c_int) -> *const c_char,
    pub fi_version: unsafe extern "C" fn() -> u32,
}

impl Lib {
    /// Loads the library on the first call. The result, or the error, is cached.
    pub fn get() -> Result<&'static Self, Unusable> {
        static LIB: OnceLock<Result<Lib, Unusable>> = OnceLock::new();
        LIB.get_or_init(|| {
            let named = std::env::var(LIBRARY_VARIABLE).ok().filter(|name| !name.is_empty());
            Self::open(named.as_deref().unwrap_or(LIBRARY))
        })
        .as_ref()
        .map_err(Unusable::clone)
    }

    /// Loads the library with this name or path.
    #[allow(clippy::missing_transmute_annotations, reason = "the types are those of the fields")]
    pub fn open(name: &str) -> Result<Self, Unusable> {
        // SAFETY: libfabric's initializers have no preconditions; a user who substitutes another library is responsible
        // for it.
        let library = unsafe { libloading::os::unix::Library::new(name) };
        let library = library.map_err(|_| format!("{name} cannot be opened: install libfabric"))?;
        // Never unload the library: the function pointers refer to it.
        let library = library.into_raw();
        let find = |symbol: &CStr, version: &CStr| {
            // SAFETY: the library is open.
            let found = unsafe { libc::dlvsym(library, symbol.as_ptr(), version.as_ptr()) };
            let lacks =
                || format!("{name} lacks {}: it is older than libfabric 1.8, or is not libfabric", text(symbol));
            if found.is_null() { Err(lacks()) } else { Ok(found) }
        };
        /// Looks up a function by name and symbol version.
        macro_rules! function {
            ($name:literal, $version:literal) => {
                // SAFETY: libfabric's ABI guarantees this type for the symbol with this name and version.
                unsafe { std::mem::transmute::<*mut c_void, _>(find($name, $version)?) }
            };
        }
        Ok(Self {
            fi_getinfo: function!(c"fi_getinfo", c"FABRIC_1.3"),
            fi_freeinfo: function!(c"fi_freeinfo", c"FABRIC_1.3"),
            fi_dupinfo: function!(c"fi_dupinfo", c"FABRIC_1.3"),
            fi_fabric: function!(c"fi_fabric", c"FABRIC_1.1"),
            fi_strerror: function!(c"fi_strerror", c"FABRIC_1.0"),
            fi_version: function!(c"fi_version", c"FABRIC_1.0"),
        })
    }

    /// The library's release, as its major and minor version.
    pub fn release(&self) -> (u32, u32) {
        // SAFETY: `fi_version` has no preconditions.
        let version = unsafe { (self.fi_version)() };
        (version >> 16, version & 0xffff)
    }

    /// The description of a libfabric error code.
    pub fn strerror(&self, error: c_int) -> String {
        // SAFETY: `fi_strerror` accepts any code.
        let text = unsafe { (self.fi_strerror)(error.abs()) };
        if text.is_null() {
            return format!("error {error}");
        }
        // SAFETY: the non-null result is a C string that the library owns.
        self::text(unsafe { CStr::from_ptr(text) })
    }
}

fn text(text: &CStr) -> String {
    text.to_string_lossy().into_owned()
}

//! Raw bindings to `libibverbs`, which is loaded at run time. [`Lib`] holds the exported functions; the header's inline
//! functions are reimplemented here.
//!
//! Callers must follow the contracts in the `ibv_*` man pages. The safe wrappers are in the sibling modules.
#![allow(unsafe_code)]

mod types;
mod work;

use std::ffi::{c_char, c_int, c_uint, c_void};
use std::mem::{offset_of, size_of};
use std::sync::OnceLock;

pub use types::*;
pub use work::*;

use crate::Unusable;

/// The default library name.
pub const LIBRARY: &str = "libibverbs.so.1";

/// The environment variable that overrides [`LIBRARY`] with another name or path.
pub const LIBRARY_VARIABLE: &str = "DISTKV_LIBIBVERBS";

/// Declares [`Lib`] with one field per function, loaded from the symbol of the same name.
macro_rules! library {
    (
        needed { $($(#[$doc:meta])* fn $name:ident($($arg:ty),*) $(-> $ret:ty)?;)* }
        optional { $($(#[$odoc:meta])* fn $oname:ident($($oarg:ty),*) $(-> $oret:ty)?;)* }
    ) => {
        /// The functions of `libibverbs`. Optional functions are `None` if the library is too old to have them.
        #[allow(missing_docs)]
        pub struct Lib {
            $($(#[$doc])* pub $name: unsafe extern "C" fn($($arg),*) $(-> $ret)?,)*
            $($(#[$odoc])* pub $oname: Option<unsafe extern "C" fn($($oarg),*) $(-> $oret)?>,)*
            // Keeps the library loaded, and so the function pointers valid.
            _library: libloading::Library,
        }

        impl Lib {
            fn bind(library: libloading::Library, name: &str) -> Result<Self, Unusable> {
                $(
                    // SAFETY: the ABI of libibverbs.so.1 guarantees that the symbol has this type.
                    let $name = *unsafe { library.get(stringify!($name)) }
                        .map_err(|_| missing_symbol(name, stringify!($name)))?;
                )*
                $(
                    // SAFETY: the ABI of libibverbs.so.1 guarantees that the symbol, if present, has this type.
                    let $oname = unsafe { library.get(stringify!($oname)) }.ok().map(|symbol| *symbol);
                )*
                Ok(Self { $($name,)* $($oname,)* _library: library })
            }
        }
    };
}

library! {
    needed {
        fn ibv_get_device_list(*mut c_int) -> *mut *mut ibv_device;
        fn ibv_free_device_list(*mut *mut ibv_device);
        fn ibv_get_device_name(*mut ibv_device) -> *const c_char;
        fn ibv_open_device(*mut ibv_device) -> *mut ibv_context;
        fn ibv_close_device(*mut ibv_context) -> c_int;
        fn ibv_query_device(*mut ibv_context, *mut ibv_device_attr) -> c_int;
        /// Fills only the fields of the original struct: call [`query_port`] instead.
        fn ibv_query_port(*mut ibv_context, u8, *mut ibv_port_attr) -> c_int;
        fn ibv_query_gid(*mut ibv_context, u8, c_int, *mut ibv_gid) -> c_int;
        /// Writes the P_Key in network byte order. Returns 0 or -1.
        fn ibv_query_pkey(*mut ibv_context, u8, c_int, *mut u16) -> c_int;
        fn ibv_alloc_pd(*mut ibv_context) -> *mut ibv_pd;
        fn ibv_dealloc_pd(*mut ibv_pd) -> c_int;
        /// Arguments: pd, address, length, IOVA, access. Drops optional access flags that the kernel does not support.
        fn ibv_reg_mr_iova2(*mut ibv_pd, *mut c_void, usize, u64, c_uint) -> *mut ibv_mr;
        fn ibv_dereg_mr(*mut ibv_mr) -> c_int;
        fn ibv_create_comp_channel(*mut ibv_context) -> *mut ibv_comp_channel;
        fn ibv_destroy_comp_channel(*mut ibv_comp_channel) -> c_int;
        /// Arguments: context, entries, cq_context, channel, completion vector.
        fn ibv_create_cq(*mut ibv_context, c_int, *mut c_void, *mut ibv_comp_channel, c_int) -> *mut ibv_cq;
        fn ibv_destroy_cq(*mut ibv_cq) -> c_int;
        fn ibv_get_cq_event(*mut ibv_comp_channel, *mut *mut ibv_cq, *mut *mut c_void) -> c_int;
        fn ibv_ack_cq_events(*mut ibv_cq, c_uint);
        fn ibv_create_srq(*mut ibv_pd, *mut ibv_srq_init_attr) -> *mut ibv_srq;
        fn ibv_modify_srq(*mut ibv_srq, *mut ibv_srq_attr, c_int) -> c_int;
        fn ibv_destroy_srq(*mut ibv_srq) -> c_int;
        fn ibv_create_qp(*mut ibv_pd, *mut ibv_qp_init_attr) -> *mut ibv_qp;
        fn ibv_modify_qp(*mut ibv_qp, *mut ibv_qp_attr, c_int) -> c_int;
        fn ibv_query_qp(*mut ibv_qp, *mut ibv_qp_attr, c_int, *mut ibv_qp_init_attr) -> c_int;
        fn ibv_destroy_qp(*mut ibv_qp) -> c_int;
        fn ibv_get_async_event(*mut ibv_context, *mut ibv_async_event) -> c_int;
        fn ibv_ack_async_event(*mut ibv_async_event);
        fn ibv_wc_status_str(ibv_enum) -> *const c_char;
        fn ibv_event_type_str(ibv_enum) -> *const c_char;
        fn ibv_fork_init() -> c_int;
    }
    optional {
        /// Arguments: context, port, index, entry, flags (0), the entry's size.
        fn _ibv_query_gid_ex(*mut ibv_context, u32, u32, *mut ibv_gid_entry, u32, usize) -> c_int;
        /// Arguments: pd, offset, length, IOVA, fd, access.
        fn ibv_reg_dmabuf_mr(*mut ibv_pd, u64, usize, u64, c_int, c_int) -> *mut ibv_mr;
    }
}

fn missing_symbol(library: &str, symbol: &str) -> String {
    format!("{library} lacks {symbol}: it is older than rdma-core 28 or not libibverbs; install libibverbs1")
}

impl Lib {
    /// Loads the library on the first call. The result, including an error, is cached.
    pub fn get() -> Result<&'static Self, Unusable> {
        static LIB: OnceLock<Result<Lib, Unusable>> = OnceLock::new();
        LIB.get_or_init(|| {
            let named = std::env::var(LIBRARY_VARIABLE).ok().filter(|name| !name.is_empty());
            Self::open(named.as_deref().unwrap_or(LIBRARY))
        })
        .as_ref()
        .map_err(Unusable::clone)
    }

    /// Loads the library with this name or path. Public for tests; use [`get`](Self::get) otherwise.
    pub fn open(name: &str) -> Result<Self, Unusable> {
        // SAFETY: the initializers of libibverbs have no preconditions. A user who overrides the library is responsible
        // for the replacement.
        let library = unsafe { libloading::Library::new(name) }.map_err(|error| {
            let why = std::error::Error::source(&error).map_or_else(|| error.to_string(), |cause| cause.to_string());
            let why = why.strip_prefix(&format!("{name}: ")).unwrap_or(&why);
            format!("{name} cannot be opened: {why}")
        })?;
        Self::bind(library, name)
    }
}

/// Returns the context's `verbs_context` if it has one that includes the field at `offset`.
///
/// # Safety
/// `context` is open.
unsafe fn extended(context: *mut ibv_context, offset: usize) -> Option<*mut verbs_context> {
    // SAFETY: the caller guarantees that `context` is open.
    if unsafe { (*context).abi_compat }.addr() != usize::MAX {
        return None;
    }
    // Use a raw pointer, not a reference: until `sz` is checked, this `verbs_context` may start before the library's
    // allocation.
    let outer = context.wrapping_byte_sub(offset_of!(verbs_context, context)).cast::<verbs_context>();
    // SAFETY: a context with this `abi_compat` is the last field of a `verbs_context`, and the adjacent `sz` field
    // exists in every version.
    let size = unsafe { (*outer).sz };
    (size >= size_of::<verbs_context>() - offset).then_some(outer)
}

/// The header's inline `ibv_query_port`: fills the fields of `attr` that the library knows and zeroes the rest. Returns
/// 0 or an errno.
///
/// # Safety
/// `context` is open, and `attr` is valid for writes.
pub unsafe fn query_port(lib: &Lib, context: *mut ibv_context, port: u8, attr: *mut ibv_port_attr) -> c_int {
    // SAFETY: the caller guarantees that `attr` is writable, and zero is valid for every field.
    unsafe { attr.write_bytes(0, 1) };
    // SAFETY: the caller guarantees that `context` is open.
    let outer = unsafe { extended(context, offset_of!(verbs_context, query_port)) };
    // SAFETY: `extended` checked that the field exists.
    match outer.and_then(|outer| unsafe { (*outer).query_port }) {
        // SAFETY: the arguments are valid, and the size passed is the struct's real size.
        Some(query) => unsafe { query(context, port, attr, size_of::<ibv_port_attr>()) },
        // SAFETY: the exported `ibv_query_port` fills only a prefix of the struct.
        None => unsafe { (lib.ibv_query_port)(context, port, attr) },
    }
}

/// Calls a function in the ops table of `$object`'s context. Returns `EOPNOTSUPP` if the driver lacks it.
macro_rules! call {
    ($object:expr, $op:ident($($arg:expr),*)) => {
        // SAFETY: the caller guarantees that the object, and so its context, is alive, and upholds the function's own
        // contract.
        unsafe {
            match (*(*$object).context).ops.$op {
                Some(op) => op($($arg),*),
                None => libc::EOPNOTSUPP,
            }
        }
    };
}

/// Polls up to `entries` completions. Returns their number, or a negative value on failure.
///
/// # Safety
/// `cq` is alive, and `wc` is valid for writes of `entries` elements.
#[inline]
pub unsafe fn poll_cq(cq: *mut ibv_cq, entries: c_int, wc: *mut ibv_wc) -> c_int {
    // SAFETY: the caller guarantees that `cq` is alive. Every driver has this function; a missing one yields an error
    // instead of an endless empty poll.
    match unsafe { (*(*cq).context).ops.poll_cq } {
        // SAFETY: the caller guarantees that `wc` holds `entries` elements.
        Some(poll) => unsafe { poll(cq, entries, wc) },
        None => -libc::EOPNOTSUPP,
    }
}

/// Requests an event for the next completion. Returns 0 or an errno.
///
/// # Safety
/// `cq` is alive.
#[inline]
pub unsafe fn req_notify_cq(cq: *mut ibv_cq, solicited_only: bool) -> c_int {
    call!(cq, req_notify_cq(cq, c_int::from(solicited_only)))
}

/// Posts a chain of send work requests. Returns 0, or an errno with the first unposted work request in `bad`.
///
/// # Safety
/// `qp` is alive, the chain and its scatter/gather lists are valid for the call, and the buffers stay valid until their
/// completions.
#[inline]
pub unsafe fn post_send(qp: *mut ibv_qp, wr: *mut ibv_send_wr, bad: *mut *mut ibv_send_wr) -> c_int {
    call!(qp, post_send(qp, wr, bad))
}

/// Like [`post_send`], for receive work requests.
///
/// # Safety
/// The requirements of [`post_send`] apply.
#[inline]
pub unsafe fn post_recv(qp: *mut ibv_qp, wr: *mut ibv_recv_wr, bad: *mut *mut ibv_recv_wr) -> c_int {
    call!(qp, post_recv(qp, wr, bad))
}

/// Like [`post_send`], for receive work requests on a shared receive queue.
///
/// # Safety
/// The requirements of [`post_send`] apply, with `srq` in place of `qp`.
#[inline]
pub unsafe fn post_srq_recv(srq: *mut ibv_srq, wr: *mut ibv_recv_wr, bad: *mut *mut ibv_recv_wr) -> c_int {
    call!(srq, post_srq_recv(srq, wr, bad))
}

/// Allocates a memory window of `kind` ([`IBV_MW_TYPE_1`] or [`IBV_MW_TYPE_2`]). Returns null and sets `errno` on
/// failure, or if the driver has no memory windows.
///
/// # Safety
/// `pd` is alive.
pub unsafe fn alloc_mw(pd: *mut ibv_pd, kind: ibv_enum) -> *mut ibv_mw {
    // SAFETY: the caller guarantees that `pd` is alive.
    match unsafe { (*(*pd).context).ops.alloc_mw } {
        // SAFETY: `pd` is alive, and `alloc` is its driver's function.
        Some(alloc) => unsafe { alloc(pd, kind) },
        None => {
            // SAFETY: `__errno_location` returns a valid pointer to this thread's `errno`.
            unsafe { *libc::__errno_location() = libc::EOPNOTSUPP };
            std::ptr::null_mut()
        }
    }
}

/// Binds a type 1 window; type 2 windows are bound by [`post_send`] with
/// [`IBV_WR_BIND_MW`]. Returns 0 or an errno.
///
/// # Safety
/// `qp`, `mw` and the memory region in `bind` are alive and belong to one protection domain.
pub unsafe fn bind_mw(qp: *mut ibv_qp, mw: *mut ibv_mw, bind: *mut ibv_mw_bind) -> c_int {
    // The checks that the inline `ibv_bind_mw` of `verbs.h` makes before it calls the driver.
    // SAFETY: the caller guarantees that `mw` and `bind` are valid.
    let (kind, info, pd) = unsafe { ((*mw).r#type, (*bind).bind_info, (*mw).pd) };
    if kind != IBV_MW_TYPE_1 || (info.mr.is_null() && (info.addr != 0 || info.length != 0)) {
        return libc::EINVAL;
    }
    // SAFETY: the caller guarantees that a non-null memory region is alive.
    if !info.mr.is_null() && unsafe { (*info.mr).pd } != pd {
        return libc::EPERM;
    }
    call!(mw, bind_mw(qp, mw, bind))
}

/// Frees a memory window. Returns 0 or an errno.
///
/// # Safety
/// `mw` is alive, and its binding is no longer in use.
pub unsafe fn dealloc_mw(mw: *mut ibv_mw) -> c_int {
    call!(mw, dealloc_mw(mw))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_library_error_has_the_name_and_reason() {
        let error = Lib::open("/nonexistent/libibverbs.so.1").err().expect("loading a nonexistent library must fail");
        assert!(
            error.to_string().starts_with("/nonexistent/libibverbs.so.1 cannot be opened: cannot open shared"),
            "{error}"
        );
        assert!(error.to_string().contains("No such file"), "{error}");
    }

    #[test]
    fn wrong_library_error_names_the_first_missing_symbol() {
        // The C library can be loaded, but has none of the symbols.
        let error = Lib::open("libc.so.6").err().expect("loading libc as libibverbs must fail");
        assert_eq!(
            error,
            "libc.so.6 lacks ibv_get_device_list: it is older than rdma-core 28 or not libibverbs; install libibverbs1"
                .into()
        );
    }
}

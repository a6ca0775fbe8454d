//! NVTX ranges for profilers such as Nsight Systems. The library is loaded at run time; without it, or before [`open`],
//! a range costs one branch and does nothing.

#![allow(unsafe_code)]

use std::ffi::{CStr, c_char, c_int, c_void};
use std::marker::PhantomData;
use std::sync::Once;
use std::sync::atomic::{AtomicPtr, Ordering};

/// Libraries to try, in order: NVTX 3, then its predecessor.
const LIBRARIES: [&CStr; 3] = [c"libnvtx3interop.so", c"libnvtx3interop.so.1", c"libnvToolsExt.so.1"];

type Push = unsafe extern "C" fn(*const c_char) -> c_int;
type Pop = unsafe extern "C" fn() -> c_int;

/// Null until a library is loaded. `PUSH` is set last.
static PUSH: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
static POP: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());

/// Loads the library, once. Only ranges that begin afterwards reach the profiler.
pub fn open() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        for name in LIBRARIES {
            // SAFETY: `dlopen` and `dlsym` get valid C strings. The library is never closed, so its functions remain
            // callable.
            let found = unsafe {
                let library = libc::dlopen(name.as_ptr(), libc::RTLD_NOW | libc::RTLD_LOCAL);
                if library.is_null() {
                    continue;
                }
                [c"nvtxRangePushA", c"nvtxRangePop"].map(|function| libc::dlsym(library, function.as_ptr()))
            };
            if found.iter().any(|function| function.is_null()) {
                continue;
            }
            POP.store(found[1], Ordering::Relaxed);
            PUSH.store(found[0], Ordering::Release);
            tracing::debug!(library = ?name, "NVTX ranges enabled");
            return;
        }
    });
}

/// A profiler range on the current thread, which ends on drop. A thread's ranges must nest.
pub struct Range {
    open: bool,
    /// A range must end on the thread that began it.
    _not_send: PhantomData<*const ()>,
}

/// Begins a range.
#[inline]
pub fn range(name: &'static CStr) -> Range {
    let push = PUSH.load(Ordering::Acquire);
    let open = !push.is_null();
    if open {
        // SAFETY: `push` is `nvtxRangePushA`, whose documented signature is `Push`; `name` is a static C string.
        unsafe { std::mem::transmute::<*mut c_void, Push>(push)(name.as_ptr()) };
    }
    Range { open, _not_send: PhantomData }
}

impl Drop for Range {
    #[inline]
    fn drop(&mut self) {
        if self.open {
            // SAFETY: `POP` was set before `PUSH`, which was non-null. It is `nvtxRangePop`, whose documented signature
            // is `Pop`.
            unsafe { std::mem::transmute::<*mut c_void, Pop>(POP.load(Ordering::Relaxed))() };
        }
    }
}

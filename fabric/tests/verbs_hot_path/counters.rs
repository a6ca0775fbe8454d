//! Counts a thread's allocations with a global allocator, and its system calls with a seccomp filter.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

/// Returns the number of allocations and reallocations on this thread so far. The software HCA is a separate library
/// with its own allocator, so its allocations are not counted.
pub fn allocations() -> u64 {
    ALLOCATIONS.get()
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

fn count() {
    // The thread-local may be unavailable while the thread exits.
    let _ = ALLOCATIONS.try_with(|n| n.set(n.get() + 1));
}

// SAFETY: every method delegates to the system allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count();
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { System.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, len: usize) -> *mut u8 {
        count();
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { System.realloc(at, layout, len) }
    }
}

#[cfg(target_arch = "x86_64")]
pub use seccomp::forbid_system_calls;

#[cfg(target_arch = "x86_64")]
mod seccomp {
    use std::ffi::{c_int, c_void};
    use std::io::Write as _;
    use std::mem::zeroed;
    use std::ptr;
    use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
    use std::time::Duration;

    static EPOLLS: AtomicU64 = AtomicU64::new(0);
    static OTHERS: AtomicU64 = AtomicU64::new(0);
    static LAST: AtomicI64 = AtomicI64::new(-1);

    /// Handle for reporting the intercepted system calls.
    pub struct Counts(());

    /// From now on, traps this thread's system calls (except `write`, `exit_group` and `rt_sigreturn`). Each trapped
    /// call is counted and gets a fake result.
    pub fn forbid_system_calls() -> Counts {
        // SAFETY: the signal handler is async-signal-safe, and the filter program outlives the `prctl` call.
        unsafe {
            let mut action: libc::sigaction = zeroed();
            action.sa_sigaction = on_sigsys as *const () as usize;
            action.sa_flags = libc::SA_SIGINFO;
            assert_eq!(libc::sigaction(libc::SIGSYS, &action, ptr::null_mut()), 0);
            let allowed = [libc::SYS_write, libc::SYS_exit_group, libc::SYS_rt_sigreturn];
            let op = |code: u32, jt: usize, k: u32| libc::sock_filter { code: code as u16, jt: jt as u8, jf: 0, k };
            let mut program = vec![op(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0)];
            for (i, number) in allowed.iter().enumerate() {
                let to_the_end = allowed.len() - i;
                program.push(op(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, to_the_end, *number as u32));
            }
            program.push(op(libc::BPF_RET | libc::BPF_K, 0, libc::SECCOMP_RET_TRAP));
            program.push(op(libc::BPF_RET | libc::BPF_K, 0, libc::SECCOMP_RET_ALLOW));
            let filter = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
            assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0), 0);
            assert_eq!(libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &filter), 0);
            // Leak the program, because freeing it might make a system call.
            std::mem::forget(program);
            // Self-test: this call must be trapped and counted.
            assert_eq!(libc::syscall(libc::SYS_getppid), -1);
            assert_eq!(OTHERS.swap(0, Ordering::Relaxed), 1);
        }
        Counts(())
    }

    extern "C" fn on_sigsys(_: c_int, _: *mut libc::siginfo_t, context: *mut c_void) {
        // SAFETY: the kernel passes a valid `ucontext_t`, and restores the registers from it on return.
        let rax = unsafe { &mut (*context.cast::<libc::ucontext_t>()).uc_mcontext.gregs[libc::REG_RAX as usize] };
        let number = *rax;
        *rax = match number {
            // Report that no descriptor is ready.
            libc::SYS_epoll_wait | libc::SYS_epoll_pwait | libc::SYS_epoll_pwait2 => {
                EPOLLS.fetch_add(1, Ordering::Relaxed);
                0
            }
            _ => {
                OTHERS.fetch_add(1, Ordering::Relaxed);
                LAST.store(number, Ordering::Relaxed);
                -i64::from(libc::ENOSYS)
            }
        };
    }

    impl Counts {
        /// Prints the counts and exits, with status 1 if any call other than `epoll` was trapped.
        pub fn report_and_exit(self, rounds: usize, took: Duration) -> ! {
            let mut line = [0u8; 200];
            let capacity = line.len();
            let mut rest = &mut line[..];
            let [epolls, others] = [&EPOLLS, &OTHERS].map(|n| n.load(Ordering::Relaxed));
            let last = LAST.load(Ordering::Relaxed);
            let took = took.as_millis();
            let _ = writeln!(
                rest,
                "\nin {rounds} rounds {epolls} epoll calls and {others} other calls in {took} ms (last:{last})"
            );
            let len = capacity - rest.len();
            // SAFETY: the first `len` bytes of `line` are initialized, and `_exit` has no preconditions.
            unsafe {
                libc::write(1, line.as_ptr().cast(), len);
                libc::_exit(if others == 0 { 0 } else { 1 });
            }
        }
    }
}

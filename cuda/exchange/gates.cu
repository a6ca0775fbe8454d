// Gates: words at which what comes behind in a stream waits for somebody else.
//
// A stream can wait for a word, and write one, by itself, but each takes some 2 us longer on an
// H200 than a warp that looks, or stores.
//
// Launch: one thread, right behind what comes before.
#include "driver/rows.cuh"

// Opens the gate at which another stream waits for what this one was given before.
extern "C" __global__ void __launch_bounds__(32) open_gate(const __grid_constant__ distkv::OpenGate p) {
    distkv::begin_kernel();
    if (p.closes_first) {
        *static_cast<volatile uint32_t *>(p.passed) = 0;
    }
    // What the kernels before have stored is seen by whoever sees the gate open.
    __nv_atomic_store_n(p.gate, 1u, __NV_ATOMIC_RELEASE, __NV_THREAD_SCOPE_SYSTEM);
    if (!p.closes_first) {
        *static_cast<volatile uint32_t *>(p.passed) = 0;
    }
}

// Until a gate is open. Whoever launches this sees to it that somebody opens it, and that nobody
// who does so needs the little that one warp holds. While the blocks that merge stood by here, an
// exchange of 32 rows took 60 us longer on an H200: the creditor's attention, on the same GPU, found
// hardly a multiprocessor.
extern "C" __global__ void __launch_bounds__(32) await_gate(const __grid_constant__ distkv::AwaitGate p) {
    distkv::wait_for_previous();
    distkv::wait_for_others(p.gate);
    distkv::launch_next();
    // What was stored before it was opened is seen behind this kernel. A fence would take longer.
    __nv_atomic_load_n(const_cast<uint32_t *>(p.gate), __NV_ATOMIC_ACQUIRE, __NV_THREAD_SCOPE_SYSTEM);
}

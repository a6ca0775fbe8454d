// Synchronization: programmatic dependent launch (PDL), mbarriers (identified by their shared-memory address) and named
// barriers. Before Hopper, the Hopper-only wrappers are no-ops or are not defined.
#pragma once
#include "driver/shared_memory.cuh"

namespace distkv {

// ---- Programmatic dependent launch ----

// Waits until the preceding kernels have finished and their writes are visible.
__device__ __forceinline__ void pdl_wait() {
#if __CUDA_ARCH__ >= 900
    asm volatile("griddepcontrol.wait;" ::: "memory");
#endif
}

// Lets the next kernel's thread blocks launch once every thread block of this kernel has called this.
__device__ __forceinline__ void pdl_launch_dependents() {
#if __CUDA_ARCH__ >= 900
    asm volatile("griddepcontrol.launch_dependents;" ::: "memory");
#endif
}

// Spins until another stream, a peer or the host sets `word`. Call `pdl_launch_dependents` only afterwards: the next
// kernel's thread blocks could occupy the SMs that the writer needs.
__device__ __forceinline__ void spin_on_gate(const void *word) {
    while (*static_cast<const volatile uint32_t *>(word) == 0) {
    }
}

// ---- mbarriers ----

__device__ __forceinline__ void mbarrier_init(uint32_t barrier, uint32_t arrivals) {
    asm volatile("mbarrier.init.shared::cta.b64 [%0], %1;" ::"r"(barrier), "r"(arrivals) : "memory");
}

// Makes initialized mbarriers visible to TMA and to the cluster.
__device__ __forceinline__ void mbarrier_init_fence() {
#if __CUDA_ARCH__ >= 900
    asm volatile("fence.mbarrier_init.release.cluster;\n\tfence.proxy.async.shared::cta;" ::: "memory");
#endif
}

__device__ __forceinline__ void mbarrier_arrive(uint32_t barrier) {
    asm volatile("{\n\t.reg .b64 state;\n\tmbarrier.arrive.shared::cta.b64 state, [%0];\n\t}" ::"r"(barrier) : "memory");
}

#if __CUDA_ARCH__ >= 900
// Arrives at the mbarrier, and keeps its phase open until TMA has copied in `bytes` more bytes.
__device__ __forceinline__ void mbarrier_expect_tx(uint32_t barrier, uint32_t bytes) {
    asm volatile("mbarrier.arrive.expect_tx.shared::cta.b64 _, [%0], %1;" ::"r"(barrier), "r"(bytes) : "memory");
}
#endif

// Arrives at the mbarrier once all `cp_async_16` copies that this thread has issued are complete.
__device__ __forceinline__ void mbarrier_arrive_cp_async(uint32_t barrier) {
    asm volatile("cp.async.mbarrier.arrive.noinc.shared::cta.b64 [%0];" ::"r"(barrier) : "memory");
}

// Waits until the mbarrier's phase with this parity has completed.
__device__ __forceinline__ void mbarrier_wait(uint32_t barrier, uint32_t parity) {
#if __CUDA_ARCH__ >= 900
    asm volatile("{\n\t.reg .pred done;\n\t"
                 "again:\n\t"
                 "mbarrier.try_wait.parity.shared::cta.b64 done, [%0], %1;\n\t"
                 "@!done bra again;\n\t}" ::"r"(barrier),
                 "r"(parity)
                 : "memory");
#else
    asm volatile("{\n\t.reg .pred done;\n\t"
                 "again:\n\t"
                 "mbarrier.test_wait.parity.shared::cta.b64 done, [%0], %1;\n\t"
                 "@!done bra again;\n\t}" ::"r"(barrier),
                 "r"(parity)
                 : "memory");
#endif
}

#if __CUDA_ARCH__ >= 900
// Returns whether the mbarrier's phase with this parity has completed, after waiting up to about `nanoseconds`.
__device__ __forceinline__ bool mbarrier_try_wait(uint32_t barrier, uint32_t parity, uint32_t nanoseconds) {
    uint32_t done;
    asm volatile("{\n\t.reg .pred done;\n\t"
                 "mbarrier.try_wait.parity.shared::cta.b64 done, [%1], %2, %3;\n\t"
                 "selp.u32 %0, 1, 0, done;\n\t}"
                 : "=r"(done)
                 : "r"(barrier), "r"(parity), "r"(nanoseconds)
                 : "memory");
    return done != 0;
}

// Arrives at the mbarrier with the same address in cluster block `rank`, to signal that data which this thread has read
// may be overwritten. Publishes no writes to that thread block.
__device__ __forceinline__ void mbarrier_arrive_remote(uint32_t barrier, uint32_t rank) {
    asm volatile("{\n\t.reg .b32 peer;\n\t"
                 "mapa.shared::cluster.u32 peer, %0, %1;\n\t"
                 "mbarrier.arrive.shared::cluster.b64 _, [peer];\n\t}" ::"r"(barrier),
                 "r"(rank)
                 : "memory");
}

// `mbarrier_wait` with acquire semantics at cluster scope: the writes of the arriving thread blocks become visible.
__device__ __forceinline__ void mbarrier_wait_cluster(uint32_t barrier, uint32_t parity) {
    asm volatile("{\n\t.reg .pred done;\n\t"
                 "again:\n\t"
                 "mbarrier.try_wait.parity.acquire.cluster.shared::cta.b64 done, [%0], %1;\n\t"
                 "@!done bra again;\n\t}" ::"r"(barrier),
                 "r"(parity)
                 : "memory");
}
#endif

// ---- Named barriers: `named_sync` blocks, `named_arrive` does not ----

__device__ __forceinline__ void named_sync(uint32_t id, uint32_t threads) {
    asm volatile("bar.sync %0, %1;" ::"r"(id), "r"(threads) : "memory");
}

__device__ __forceinline__ void named_arrive(uint32_t id, uint32_t threads) {
    asm volatile("bar.arrive %0, %1;" ::"r"(id), "r"(threads) : "memory");
}

// Synchronizes the first `threads` threads of the thread block on named barrier 1.
__device__ __forceinline__ void sync_threads(uint32_t threads) {
    asm volatile("bar.sync 1, %0;" ::"r"(threads) : "memory");
}

// `sync_threads` that also returns whether `pred` is true in any of the threads.
__device__ __forceinline__ bool sync_threads_or(uint32_t threads, bool pred) {
    uint32_t any;
    asm volatile("{\n\t.reg .pred so, any;\n\tsetp.ne.b32 so, %1, 0;\n\t"
                 "bar.red.or.pred any, 1, %2, so;\n\t"
                 "selp.u32 %0, 1, 0, any;\n\t}"
                 : "=r"(any)
                 : "r"(uint32_t(pred)), "r"(threads)
                 : "memory");
    return any != 0;
}

// ---- Time ----

__device__ __forceinline__ uint32_t nanoseconds() {
    uint32_t now;
    asm volatile("mov.u32 %0, %%globaltimer_lo;" : "=r"(now));
    return now;
}

} // namespace distkv

// Global-memory loads, stores and fences at GPU scope, for communication between the thread blocks of a running kernel.
// Requires sm_70.
#pragma once
#include <cuda_runtime.h>
#include <stdint.h>

namespace distkv {

__device__ __forceinline__ uint32_t load_relaxed(const uint32_t *from) {
    uint32_t v;
    asm volatile("ld.relaxed.gpu.global.u32 %0, [%1];" : "=r"(v) : "l"(from) : "memory");
    return v;
}

// Acquire load: stores that the writer fenced before writing `*from` are visible afterwards.
__device__ __forceinline__ uint32_t load_acquire(const uint32_t *from) {
    uint32_t v;
    asm volatile("ld.acquire.gpu.global.u32 %0, [%1];" : "=r"(v) : "l"(from) : "memory");
    return v;
}

// Loads two floats; the pair is not read atomically.
__device__ __forceinline__ float2 load_relaxed_2(const float *from) {
    float2 v;
    asm volatile("ld.relaxed.gpu.global.v2.b32 {%0, %1}, [%2];" : "=f"(v.x), "=f"(v.y) : "l"(from) : "memory");
    return v;
}

__device__ __forceinline__ void store_relaxed(void *to, uint32_t v) {
    asm volatile("st.relaxed.gpu.global.b32 [%0], %1;" ::"l"(to), "r"(v) : "memory");
}

__device__ __forceinline__ void store_relaxed_2(void *to, uint2 v) {
    asm volatile("st.relaxed.gpu.global.v2.b32 [%0], {%1, %2};" ::"l"(to), "r"(v.x), "r"(v.y) : "memory");
}

__device__ __forceinline__ void add_relaxed(uint32_t *to, uint32_t v) {
    asm volatile("red.relaxed.gpu.global.add.u32 [%0], %1;" ::"l"(to), "r"(v) : "memory");
}

// Orders earlier stores (this thread's, and those it observed through a barrier) before this thread's later stores.
__device__ __forceinline__ void fence_gpu() { asm volatile("fence.acq_rel.gpu;" ::: "memory"); }

// Makes global writes that this thread has observed visible to the TMA loads that it issues afterwards.
__device__ __forceinline__ void fence_async_proxy_global() {
#if __CUDA_ARCH__ >= 900
    asm volatile("fence.proxy.async.global;" ::: "memory");
#endif
}

} // namespace distkv

// TMA (Tensor Memory Accelerator, sm_90): loads boxes of a tensor into shared memory or prefetches them into L2. All
// bytes of a box count toward `barrier`, including out-of-bounds elements, which are filled with zeros. `uint32_t`
// addresses are in the shared window. The `_cached` loads use the default L2 policy, for data that is read again soon;
// the others are evict-first unless they take a policy.
#pragma once
#include <cuda.h>
#include <stdint.h>

namespace distkv {

// L2 cache policies. Data that is read once should be evicted first.
constexpr uint64_t EVICT_FIRST = 0x12f0000000000000; // the value of createpolicy.fractional.L2::evict_first
constexpr uint64_t EVICT_NORMAL = 0x1000000000000000;

// Loads the tensor map's box at coordinates (a, b) into shared memory.
__device__ __forceinline__ void tma_load_2d_cached(uint32_t to, const CUtensorMap *map, uint32_t a, uint32_t b, uint32_t barrier) {
    asm volatile("cp.async.bulk.tensor.2d.shared::cluster.global.mbarrier::complete_tx::bytes [%0], [%1, {%2, %3}], [%4];" ::"r"(to),
                 "l"(map), "r"(a), "r"(b), "r"(barrier)
                 : "memory");
}

// Loads the tensor map's box at coordinates (a, b) with the L2 policy `evict`.
__device__ __forceinline__ void tma_load_2d(uint32_t to, const CUtensorMap *map, uint32_t a, uint32_t b, uint32_t barrier, uint64_t evict) {
    asm volatile("cp.async.bulk.tensor.2d.shared::cluster.global.mbarrier::complete_tx::bytes.L2::cache_hint "
                 "[%0], [%1, {%2, %3}], [%4], %5;" ::"r"(to),
                 "l"(map), "r"(a), "r"(b), "r"(barrier), "l"(evict)
                 : "memory");
}

// Multicasts a TMA box to the same shared-memory address and mbarrier in both thread blocks of a cluster.
__device__ __forceinline__ void tma_load_2d_multicast(uint32_t to, const CUtensorMap *map, uint32_t a, uint32_t b, uint32_t barrier, uint64_t evict) {
    asm volatile("cp.async.bulk.tensor.2d.shared::cluster.global.mbarrier::complete_tx::bytes.multicast::cluster.L2::cache_hint "
                 "[%0], [%1, {%2, %3}], [%4], %5, %6;" ::"r"(to),
                 "l"(map), "r"(a), "r"(b), "r"(barrier), "h"(uint16_t(3)), "l"(evict)
                 : "memory");
}

// Loads the tensor map's box at coordinates (0, b, c).
__device__ __forceinline__ void tma_load_3d(uint32_t to, const CUtensorMap *map, uint32_t b, uint32_t c, uint32_t barrier) {
    asm volatile("cp.async.bulk.tensor.3d.shared::cluster.global.mbarrier::complete_tx::bytes.L2::cache_hint "
                 "[%0], [%1, {0, %2, %3}], [%4], %5;" ::"r"(to),
                 "l"(map), "r"(b), "r"(c), "r"(barrier), "l"(EVICT_FIRST)
                 : "memory");
}

__device__ __forceinline__ void tma_load_3d_cached(uint32_t to, const CUtensorMap *map, uint32_t b, uint32_t c, uint32_t barrier) {
    asm volatile("cp.async.bulk.tensor.3d.shared::cluster.global.mbarrier::complete_tx::bytes [%0], [%1, {0, %2, %3}], [%4];" ::"r"(to),
                 "l"(map), "r"(b), "r"(c), "r"(barrier)
                 : "memory");
}

// Loads the tensor map's box at coordinates (0, 0, 0, d).
__device__ __forceinline__ void tma_load_4d(uint32_t to, const void *map, uint32_t d, uint32_t barrier) {
    asm volatile("cp.async.bulk.tensor.4d.shared::cluster.global.mbarrier::complete_tx::bytes.L2::cache_hint "
                 "[%0], [%1, {%2, %2, %2, %3}], [%4], %5;" ::"r"(to),
                 "l"(map), "r"(0), "r"(d), "r"(barrier), "l"(EVICT_FIRST)
                 : "memory");
}

// Loads the tensor map's box at coordinates (a, 0, 0, d).
__device__ __forceinline__ void tma_load_4d_cached(uint32_t to, const void *map, uint32_t a, uint32_t d, uint32_t barrier) {
    asm volatile("cp.async.bulk.tensor.4d.shared::cluster.global.mbarrier::complete_tx::bytes [%0], "
                 "[%1, {%3, %5, %5, %4}], [%2];" ::"r"(to),
                 "l"(map), "r"(barrier), "r"(a), "r"(d), "r"(0)
                 : "memory");
}

// Loads the tensor map's box at coordinates (0, 0, 0, d, e).
__device__ __forceinline__ void tma_load_5d(uint32_t to, const CUtensorMap *map, uint32_t d, uint32_t e, uint32_t barrier) {
    asm volatile("cp.async.bulk.tensor.5d.shared::cluster.global.mbarrier::complete_tx::bytes.L2::cache_hint "
                 "[%0], [%1, {0, 0, 0, %2, %3}], [%4], %5;" ::"r"(to),
                 "l"(map), "r"(d), "r"(e), "r"(barrier), "l"(EVICT_FIRST)
                 : "memory");
}

// Loads contiguous bytes. The addresses and `bytes` must be multiples of 16.
__device__ __forceinline__ void tma_load_bulk(uint32_t to, const void *from, uint32_t bytes, uint32_t barrier) {
    asm volatile("cp.async.bulk.shared::cluster.global.mbarrier::complete_tx::bytes.L2::cache_hint [%0], [%1], %2, [%3], %4;" ::"r"(to),
                 "l"(from), "r"(bytes), "r"(barrier), "l"(EVICT_FIRST)
                 : "memory");
}

// Prefetches into L2 the data that `tma_load_3d` (below: `tma_load_5d`) would load.
__device__ __forceinline__ void tma_prefetch_3d(const CUtensorMap *map, uint32_t b, uint32_t c) {
    asm volatile("cp.async.bulk.prefetch.tensor.3d.L2.global.tile [%0, {0, %1, %2}];" ::"l"(map), "r"(b), "r"(c) : "memory");
}

__device__ __forceinline__ void tma_prefetch_5d(const CUtensorMap *map, uint32_t d, uint32_t e) {
    asm volatile("cp.async.bulk.prefetch.tensor.5d.L2.global.tile [%0, {0, 0, 0, %1, %2}];" ::"l"(map), "r"(d), "r"(e)
                 : "memory");
}

__device__ __forceinline__ void prefetch_tensor_map(const void *map) {
    asm volatile("prefetch.tensormap [%0];" ::"l"(map) : "memory");
}

// Orders this thread's ordinary shared-memory writes before wgmma and TMA operations issued after the next barrier.
__device__ __forceinline__ void fence_async_proxy() {
    asm volatile("fence.proxy.async.shared::cta;" ::: "memory");
}

} // namespace distkv

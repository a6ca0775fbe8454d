// Thread block clusters and distributed shared memory (DSMEM). Before Hopper a cluster is a single thread block.
//
// A thread block must not read a peer's shared memory before a `cluster_sync`, nor exit while a peer may read from it.
#pragma once
#include "driver/shared_memory.cuh"

namespace distkv {

__device__ __forceinline__ uint32_t cluster_rank() {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 900
    uint32_t rank;
    asm volatile("mov.u32 %0, %%cluster_ctarank;" : "=r"(rank));
    return rank;
#else
    return 0;
#endif
}

__device__ __forceinline__ uint32_t cluster_blocks() {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 900
    uint32_t blocks;
    asm volatile("mov.u32 %0, %%cluster_nctarank;" : "=r"(blocks));
    return blocks;
#else
    return 1;
#endif
}

// `cluster_rank` and `cluster_blocks` without `volatile`: the compiler may reread them instead of using a register.
__device__ __forceinline__ uint32_t cluster_rank_remat() {
    uint32_t rank;
    asm("mov.u32 %0, %%cluster_ctarank;" : "=r"(rank));
    return rank;
}

__device__ __forceinline__ uint32_t cluster_blocks_remat() {
    uint32_t blocks;
    asm("mov.u32 %0, %%cluster_nctarank;" : "=r"(blocks));
    return blocks;
}

// Cluster-wide barrier. Shared-memory writes made before it are visible to all thread blocks after it.
__device__ __forceinline__ void cluster_sync() {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 900
    asm volatile("barrier.cluster.arrive.aligned;\n\tbarrier.cluster.wait.aligned;" ::: "memory");
#else
    __syncthreads();
#endif
}

// The arrive and wait halves of a relaxed cluster barrier, which publishes no writes.
__device__ __forceinline__ void cluster_arrive() {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 900
    asm volatile("barrier.cluster.arrive.relaxed.aligned;" ::: "memory");
#endif
}

__device__ __forceinline__ void cluster_wait() {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 900
    asm volatile("barrier.cluster.wait.aligned;" ::: "memory");
#endif
}

// Maps the local shared-memory address `at` to the same offset in cluster block `rank`.
__device__ __forceinline__ uint32_t peer_address(uint32_t at, uint32_t rank) {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 900
    uint32_t peer;
    asm("mapa.shared::cluster.u32 %0, %1, %2;" : "=r"(peer) : "r"(at), "r"(rank));
    return peer;
#else
    return at;
#endif
}

// `store_shared_if` into a peer's shared memory (st.async). The 4 bytes count toward `peer_barrier`, and are visible to
// the threads that wait on it.
__device__ __forceinline__ void store_peer_if(bool pred, uint32_t peer, float a, float b, uint32_t second, uint32_t peer_barrier) {
    asm volatile("{\n\t.reg .pred so, second;\n\t.reg .f32 value;\n\tsetp.ne.b32 so, %4, 0;\n\tsetp.ne.b32 second, %5, 0;\n\t"
                 "selp.f32 value, %2, %1, second;\n\t"
                 "@so st.async.shared::cluster.mbarrier::complete_tx::bytes.b32 [%0], value, [%3];\n\t}" ::"r"(peer),
                 "f"(a), "f"(b), "r"(peer_barrier), "r"(uint32_t(pred)), "r"(second)
                 : "memory");
}

// Stores `v` in cluster block `rank`, at the offset that `to` has in local shared memory.
__device__ __forceinline__ void store_peer(float4 *to, uint32_t rank, float4 v) {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 900
    asm volatile("st.shared::cluster.v4.f32 [%0], {%1, %2, %3, %4};" ::"r"(peer_address(shared_address(to), rank)), "f"(v.x),
                 "f"(v.y), "f"(v.z), "f"(v.w)
                 : "memory");
#else
    *to = v;
#endif
}

__device__ __forceinline__ void store_peer(float2 *to, uint32_t rank, float2 v) {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 900
    asm volatile("st.shared::cluster.v2.f32 [%0], {%1, %2};" ::"r"(peer_address(shared_address(to), rank)), "f"(v.x), "f"(v.y)
                 : "memory");
#else
    *to = v;
#endif
}

// Loads from cluster block `rank`, at the offset that `at` has in local shared memory.
__device__ __forceinline__ uint64_t read_peer(const uint64_t *at, uint32_t rank) {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 900
    uint64_t value;
    const uint32_t peer = peer_address(shared_address(at), rank);
    asm volatile("ld.shared::cluster.u64 %0, [%1];" : "=l"(value) : "r"(peer) : "memory");
    return value;
#else
    return *at;
#endif
}

__device__ __forceinline__ uint32_t read_peer(const uint32_t *at, uint32_t rank) {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 900
    uint32_t value;
    const uint32_t peer = peer_address(shared_address(at), rank);
    asm volatile("ld.shared::cluster.u32 %0, [%1];" : "=r"(value) : "r"(peer) : "memory");
    return value;
#else
    return *at;
#endif
}

} // namespace distkv

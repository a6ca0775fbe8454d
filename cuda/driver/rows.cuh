// Helpers for row-wise kernels: type conversions, vectorized loads and stores, reductions and the kernel prologue.
#pragma once
#include <cuda_bf16.h>
#include <cuda_fp16.h>
#include <cuda_runtime.h>

#include "api.h"
#include "driver/barrier.cuh"

namespace distkv {

// Elements per vectorized access: 16 bytes of T.
constexpr uint32_t VEC = 8;

// Kernel prologue for programmatic dependent launch: waits for the preceding kernels, then lets the next one launch (it
// waits in its own prologue). Must be called before touching memory that another kernel writes.
__device__ __forceinline__ void begin_kernel() {
    pdl_wait();
    pdl_launch_dependents();
}

// Loads a row count from the `Step`. No kernel writes a `Step`, so the load may be issued before `pdl_wait`. It goes
// through the L1 cache, because at L2 all warps of the grid would queue for the same address.
__device__ __forceinline__ uint32_t load_count(const uint32_t *rows) {
    uint32_t count;
    asm volatile("ld.global.ca.u32 %0, [%1];" : "=r"(count) : "l"(rows) : "memory");
    return count;
}

// `begin_kernel` that also returns the number of active rows.
__device__ __forceinline__ uint32_t begin_kernel(const uint32_t *rows) {
    const uint32_t count = load_count(rows);
    begin_kernel();
    return count;
}

__device__ __forceinline__ float to_float(float x) { return x; }
__device__ __forceinline__ float to_float(__nv_bfloat16 x) { return __bfloat162float(x); }
__device__ __forceinline__ float to_float(__half x) { return __half2float(x); }

// Converts to T, rounding to nearest even.
template <class T>
__device__ __forceinline__ T from_float(float x);
template <>
__device__ __forceinline__ float from_float<float>(float x) {
    return x;
}
template <>
__device__ __forceinline__ __nv_bfloat16 from_float<__nv_bfloat16>(float x) {
    return __float2bfloat16_rn(x);
}
template <>
__device__ __forceinline__ __half from_float<__half>(float x) {
    return __float2half_rn(x);
}

// Whether `p` allows 16-byte accesses. Null counts as aligned, because it is never read.
__device__ __forceinline__ bool is_aligned(const void *p) { return (reinterpret_cast<uint64_t>(p) & 15) == 0; }

// N consecutive elements, accessed 16 bytes at a time (or all at once if smaller). Must be aligned to that size.
template <class T, uint32_t N>
struct alignas(sizeof(T) * N < 16 ? sizeof(T) * N : 16) Vec {
    T item[N];
};

template <uint32_t N, class T>
__device__ __forceinline__ void load(const T *from, float (&to)[N]) {
    const Vec<T, N> vec = *reinterpret_cast<const Vec<T, N> *>(from);
#pragma unroll
    for (uint32_t i = 0; i < N; i++) {
        to[i] = to_float(vec.item[i]);
    }
}

template <uint32_t N, class T>
__device__ __forceinline__ void store(T *to, const float (&from)[N]) {
    Vec<T, N> vec;
#pragma unroll
    for (uint32_t i = 0; i < N; i++) {
        vec.item[i] = from_float<T>(from[i]);
    }
    *reinterpret_cast<Vec<T, N> *>(to) = vec;
}

// Prefetches a 128-byte cache line into L2.
__device__ __forceinline__ void prefetch_l2(const void *at) { asm volatile("prefetch.global.L2 [%0];" ::"l"(at) : "memory"); }

// Sums over groups of `lanes` consecutive lanes (a power of two). All 32 lanes must call it.
__device__ __forceinline__ float warp_reduce_sum(float x, uint32_t lanes = 32) {
    for (uint32_t step = lanes / 2; step > 0; step /= 2) {
        x += __shfl_xor_sync(0xffffffff, x, step);
    }
    return x;
}

// Sums over the thread block, which must consist of whole warps. All threads must call it, and all get the sum.
__device__ __forceinline__ float block_sum(float x) {
    __shared__ float parts[32];
    const uint32_t warp = threadIdx.x / 32, lane = threadIdx.x % 32;
    x = warp_reduce_sum(x);
    // The previous call may still be reading `parts`.
    __syncthreads();
    if (lane == 0) {
        parts[warp] = x;
    }
    __syncthreads();
    return warp_reduce_sum(lane < blockDim.x / 32 ? parts[lane] : 0.0f);
}

// Grid-stride loop over a [rows, cols] matrix in vectors of W elements; calls f(row, col). W must divide cols, and
// rows * cols / W must be below 2^32.
template <uint32_t W, class F>
__device__ __forceinline__ void for_each_vec(uint32_t rows, uint32_t cols, F f) {
    const uint32_t vecs = cols / W, total = rows * vecs;
    for (uint32_t i = blockIdx.x * blockDim.x + threadIdx.x; i < total; i += gridDim.x * blockDim.x) {
        const uint32_t row = i / vecs;
        f(row, (i - row * vecs) * W);
    }
}

} // namespace distkv

// Defines the entry points `name_bf16` and `name_f16` for the function template `name<T>(Struct)`. The remaining
// arguments are the launch bounds.
#define DISTKV_KERNELS(name, Struct, ...)                                                                              \
    extern "C" __global__ void __launch_bounds__(__VA_ARGS__) name##_bf16(const __grid_constant__ distkv::Struct p) {  \
        distkv::name<__nv_bfloat16>(p);                                                                                \
    }                                                                                                                  \
    extern "C" __global__ void __launch_bounds__(__VA_ARGS__) name##_f16(const __grid_constant__ distkv::Struct p) {   \
        distkv::name<__half>(p);                                                                                       \
    }

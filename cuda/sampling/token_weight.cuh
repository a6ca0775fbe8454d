// A token's sampling weight (unnormalized probability) as an f32, and its *mass*: the weight in fixed point.
//
// The f32 arithmetic matches src/model/sampler operation by operation, so the CPU and the GPU get the same weights,
// thresholds and ties. Masses are integers, so their sums do not depend on thread order.
#pragma once
#include <cuda_runtime.h>
#include <stdint.h>

namespace distkv {

// e^x for x <= 0, within 2 units in the last place; 0 below e^-87.
__device__ __forceinline__ float weight_exp(float x) {
    // Adding 1.5 * 2^23 rounds to an integer, which then sits in the low bits.
    constexpr float SHIFT = 12582912.0f, LOG2_E = 1.44269504088896340736f;
    const float clamped = x > -87.0f ? x : -87.0f;
    const float shifted = __fadd_rn(__fmul_rn(clamped, LOG2_E), SHIFT);
    const float n = __fsub_rn(shifted, SHIFT);
    const float r = __fsub_rn(__fsub_rn(clamped, __fmul_rn(n, 0.6933594f)), __fmul_rn(n, -2.1219444e-4f));
    float poly = 1.9875692e-4f;
    poly = __fadd_rn(__fmul_rn(poly, r), 1.3981999e-3f);
    poly = __fadd_rn(__fmul_rn(poly, r), 8.333452e-3f);
    poly = __fadd_rn(__fmul_rn(poly, r), 4.1665796e-2f);
    poly = __fadd_rn(__fmul_rn(poly, r), 1.6666665e-1f);
    poly = __fadd_rn(__fmul_rn(poly, r), 0.5f);
    const float e = __fadd_rn(__fadd_rn(__fmul_rn(__fmul_rn(poly, r), r), r), 1.0f);
    const float scale = __uint_as_float((__float_as_uint(shifted) << 23) + (127u << 23));
    return x > -87.0f ? __fmul_rn(e, scale) : 0.0f;
}

// 2^44, the fixed-point value of 1. Sampling weights are at most 1 and a row has at most 2^18 tokens, so their sum is
// at most 2^62, and truncation loses about 1e-8 of it at most.
constexpr float MASS_OF_ONE = 17592186044416.0f;
__device__ __forceinline__ uint64_t mass_of(float weight) { return __float2ull_rz(weight * MASS_OF_ONE); }

// The smallest sampling weight that is nonzero in fixed point. `weight_key` numbers the weights upward from there.
constexpr uint32_t MIN_WEIGHT_BITS = (127 - 44) << 23;
__device__ __forceinline__ bool has_mass(float weight) { return __float_as_uint(weight) >= MIN_WEIGHT_BITS; }
__device__ __forceinline__ uint32_t weight_key(float weight) { return __float_as_uint(weight) - MIN_WEIGHT_BITS; }

// floor(total * unit / 2^53).
__device__ __forceinline__ uint64_t scale_by_uniform(uint64_t total, uint64_t unit) {
    return __umul64hi(total, unit) << 11 | (total * unit) >> 53;
}

__device__ __forceinline__ uint64_t warp_sum(uint64_t x) {
#pragma unroll
    for (uint32_t step = 16; step > 0; step /= 2) {
        x += __shfl_xor_sync(0xffffffff, x, step);
    }
    return x;
}

// Inclusive prefix sum over the warp.
template <class I>
__device__ __forceinline__ I warp_prefix(I x) {
#pragma unroll
    for (uint32_t step = 1; step < 32; step *= 2) {
        const I below = __shfl_up_sync(0xffffffff, x, step);
        x += threadIdx.x % 32 >= step ? below : 0;
    }
    return x;
}

} // namespace distkv

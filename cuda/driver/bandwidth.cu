// Memory bandwidth probe: a read-only kernel, which benchmarks use as their roofline.
#include <stdint.h>

#include "api.h"

extern "C" __global__ void __launch_bounds__(512) read_sweep(const __grid_constant__ distkv::ReadSweep p) {
    constexpr uint32_t UNROLL = 8;
    const uint4 *from = static_cast<const uint4 *>(p.from);
    const uint64_t stride = uint64_t(gridDim.x) * blockDim.x;
    uint64_t at = uint64_t(blockIdx.x) * blockDim.x + threadIdx.x;
    uint32_t sum = 0;
    for (; at + (UNROLL - 1) * stride < p.pieces; at += UNROLL * stride) {
        uint4 x[UNROLL];
#pragma unroll
        for (uint32_t i = 0; i < UNROLL; i++) {
            x[i] = __ldcs(from + at + i * stride);
        }
#pragma unroll
        for (uint32_t i = 0; i < UNROLL; i++) {
            sum ^= x[i].x ^ x[i].y ^ x[i].z ^ x[i].w;
        }
    }
    for (; at < p.pieces; at += stride) {
        const uint4 x = __ldcs(from + at);
        sum ^= x.x ^ x.y ^ x.z ^ x.w;
    }
    // Keeps the compiler from eliminating the loads.
    if (sum == p.impossible) {
        *p.sink = sum;
    }
}

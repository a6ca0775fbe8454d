// Shuffles of tensor core accumulator fragments within a quad (four consecutive lanes).
#pragma once
#include <cuda_runtime.h>
#include <stdint.h>

namespace distkv {

// 4x4 transpose. Before, each lane holds two adjacent elements of each of four 8-element vectors; after, each lane
// holds one whole vector, which it can store as 16 bytes.
__device__ __forceinline__ void quad_transpose(uint32_t (&w)[4], uint32_t quad) {
#pragma unroll
    for (uint32_t i = 0; i < 4; i += 2) {
        const uint32_t got = __shfl_xor_sync(0xffffffff, quad & 1 ? w[i] : w[i + 1], 1);
        w[i] = quad & 1 ? got : w[i];
        w[i + 1] = quad & 1 ? w[i + 1] : got;
    }
#pragma unroll
    for (uint32_t i = 0; i < 2; ++i) {
        const uint32_t got = __shfl_xor_sync(0xffffffff, quad & 2 ? w[i] : w[i + 2], 2);
        w[i] = quad & 2 ? got : w[i];
        w[i + 2] = quad & 2 ? w[i + 2] : got;
    }
}

} // namespace distkv

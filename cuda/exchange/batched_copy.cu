// Batched copy of many equally sized buffers.
//
// Launch: 256 threads per block; blockIdx.y selects the buffer.
#include <stdint.h>

#include "api.h"

extern "C" __global__ void __launch_bounds__(256) copy_parts(const __grid_constant__ distkv::CopyParts p) {
    constexpr uint32_t UNROLL = 8;
    const uint4 *const from = static_cast<const uint4 *>(p.from[blockIdx.y]);
    uint4 *const to = static_cast<uint4 *>(p.to[blockIdx.y]);
    const uint64_t pieces = p.bytes / sizeof(uint4), stride = uint64_t(gridDim.x) * blockDim.x;
    for (uint64_t at = uint64_t(blockIdx.x) * blockDim.x + threadIdx.x; at < pieces; at += UNROLL * stride) {
        uint4 x[UNROLL];
#pragma unroll
        for (uint32_t i = 0; i < UNROLL; i++)
            if (at + i * stride < pieces)
                x[i] = from[at + i * stride];
#pragma unroll
        for (uint32_t i = 0; i < UNROLL; i++)
            if (at + i * stride < pieces)
                to[at + i * stride] = x[i];
    }
}

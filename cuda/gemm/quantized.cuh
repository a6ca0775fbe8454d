// Quantised weights as they lie in the GPU's memory, whatever type the file has. (Those of
// experts: moe/quantized.cuh.)
//
// A weight is scale * code + offset. 16 or 32 elements of a feature share scale and
// offset, which are f16 (times the matrix's `unit`). A code has one nibble, or two, each of
// which is a plane of its own; or one that stands for a byte of a table.
//
// A feature is a run of chunks of 128 elements, the last filled up with zeros. In a plane
// of a chunk word [lane][step] holds the 8 elements that lane % 4 of a warp multiplies in
// step `step`, whose nibbles lie so that two neighbours are 16 bits apart:
//   32 * step + 16 * half + 2 * lane + {0, 1, 8, 9}, half = 0, 1, as the matrix unit takes them.
// Scales lie by chunk, then feature, of which there are a multiple of 16: the copy engine brings
// long runs of them.
#pragma once
#include "driver/rows.cuh"

namespace distkv {

constexpr uint32_t PACKED_CHUNK = 128;
constexpr uint32_t PACKED_WORDS = PACKED_CHUNK / 8; // of a plane

struct Terms {
    float scale, offset;
    __device__ __forceinline__ explicit Terms(uint32_t both)
        : scale(__half2float(__ushort_as_half(uint16_t(both)))), offset(__half2float(__ushort_as_half(uint16_t(both >> 16)))) {}
};

// From one chunk's scales to the next, in features.
__device__ __forceinline__ uint32_t terms_pitch(uint32_t features) { return (features + 15) / 16 * 16; }

} // namespace distkv

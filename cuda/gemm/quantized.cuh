// GPU layout of quantized weights, common to all file formats. MoE experts use moe/quantized.cuh instead.
//
// weight = scale * code + offset, where the *code* is the stored integer. A group of 16 or 32 weights of an output
// feature shares a scale and an offset, both f16 and multiplied by the per-matrix factor `unit`. A code is one nibble,
// two nibbles stored in separate *planes*, or one nibble that indexes a table of bytes.
//
// A feature is a sequence of *chunks* of 128 elements, the last one zero-padded. In each plane of a chunk, word
// [lane][step] holds the 8 elements that this lane of a quad feeds to the tensor cores in that step, with adjacent
// elements 16 bits apart:
//   32 * step + 16 * half + 2 * lane + {0, 1, 8, 9}, half = 0, 1
// Scales are ordered by chunk, then by feature (padded to a multiple of 16), so TMA loads long contiguous runs.
#pragma once
#include "driver/rows.cuh"

namespace distkv {

constexpr uint32_t QUANT_CHUNK = 128;
constexpr uint32_t PLANE_WORDS = QUANT_CHUNK / 8; // 32-bit words that hold one nibble of each weight of a chunk

struct QuantParams {
    float scale, offset;
    __device__ __forceinline__ explicit QuantParams(uint32_t both)
        : scale(__half2float(__ushort_as_half(uint16_t(both)))), offset(__half2float(__ushort_as_half(uint16_t(both >> 16)))) {}
};

// Stride between the quantization scales of consecutive 128-element chunks, in output features.
__device__ __forceinline__ uint32_t qparams_pitch(uint32_t features) { return (features + 15) / 16 * 16; }

// Maps four nibbles to their table entries, one byte each.
__device__ __forceinline__ uint32_t look_up(const uint32_t (&table)[4], uint32_t nibbles) {
    const uint32_t index = nibbles & 0x7777, upper = (nibbles & 0x8888) >> 1;
    return __byte_perm(__byte_perm(table[0], table[1], index), __byte_perm(table[2], table[3], index), 0x3210 | upper);
}

} // namespace distkv

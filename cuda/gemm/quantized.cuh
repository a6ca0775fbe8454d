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
//
// FP4 (QUANT_E2M1) has one byte per group instead, and weight = scale * 2 * value. The byte is E4M3 for groups of 16
// (NVFP4), and an exponent for groups of 32 (MXFP4). The table holds 2 * value + 16, for kernels that look codes up.
#pragma once
#include "driver/e4m3.cuh"
#include "driver/rows.cuh"

namespace distkv {

constexpr uint32_t QUANT_CHUNK = 128;
constexpr uint32_t PLANE_WORDS = QUANT_CHUNK / 8; // 32-bit words that hold one nibble of each weight of a chunk

// Bytes of scales and offsets per chunk of an output feature.
__device__ __forceinline__ constexpr uint32_t qparams_size(uint32_t form, uint32_t groups) { return form == QUANT_E2M1 ? groups : 4 * groups; }

// Decodes the FP4 scale in byte `index` of `bytes`.
__device__ __forceinline__ float fp4_scale(uint32_t bytes, uint32_t index, bool halves) {
    const uint8_t byte = uint8_t(bytes >> 8 * index);
    return halves ? to_float(E4m3{byte}) : __uint_as_float(uint32_t(byte) << 23);
}

struct QuantParams {
    float scale, offset;
    // For FP4 codes that are looked up in the table.
    __device__ __forceinline__ QuantParams(uint32_t bytes, uint32_t index, bool halves) : scale(fp4_scale(bytes, index, halves)), offset(-16.0f * scale) {}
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

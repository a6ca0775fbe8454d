// Layout and dequantization of quantized MoE expert weights.
//
// An output feature's weights are a sequence of chunks of 128 elements, the last one zero-padded. Scales are stored
// with them, so a feature is contiguous and can be addressed and copied like an unquantized one. A chunk is
//   [plane][4 strips][4 words]  codes as in gemm/quantized.cuh, but a word holds 8 consecutive elements,
//                               element i at bit 4 * (i / 2) + 16 * (i % 2)
//   [4 or 8 words]              scale and offset as T, per strip or per half strip
// A *strip* is the 32 elements that one thread dequantizes at a time.
//
// FP8 weights have two planes, whose words hold the first and the last 4 of those 8 elements as bytes. They need no
// offset, so its place holds the rounding error of the scale, which would otherwise bias a whole block. Their scales, one
// per chunk or per strip, follow the feature's last chunk and are zero-padded to 16 bytes. The codes are thus a matrix
// that cuBLASLt can read.
//
// FP4 weights keep the file's scales of one byte (gemm/quantized.cuh), which also follow the last chunk and are padded.
// NVFP4's come after a header of 16 bytes, which begins with half of the tensor's multiplier as f32.
#pragma once
#include "driver/e4m3.cuh"
#include "gemm/dequantize.cuh"

namespace distkv {

constexpr uint32_t STRIP = 32;
constexpr uint32_t NVFP4_HEADER = 16; // bytes

template <class T, uint32_t FORM> struct Strip {
    static constexpr uint32_t PLANES = FORM == QUANT_INT8 || FORM == QUANT_E4M3 ? 2 : 1;
    static constexpr bool FP4 = FORM == QUANT_E2M1, SCALES_FOLLOW = FP4 || FORM == QUANT_E4M3;
    uint32_t words[4][PLANES], qparams[2]; // FP4: the strip's one or two scales, and their multiplier

    static __device__ __forceinline__ uint32_t chunk_bytes(const QuantFormat &coding) {
        return PLANES * 64 + (SCALES_FOLLOW ? 0 : 16 << coding.halves);
    }

    // Bytes of all chunks of an output feature.
    static __device__ __forceinline__ uint32_t chunks_bytes(const QuantFormat &coding, uint32_t in_features) {
        return (in_features + QUANT_CHUNK - 1) / QUANT_CHUNK * chunk_bytes(coding);
    }

    // The offset of a strip's scale from the end of the chunks, in bytes.
    static __device__ __forceinline__ uint32_t scale_offset(const QuantFormat &coding, uint32_t chunk, uint32_t strip) {
        if constexpr (FP4) {
            return (chunk * 4 + strip << coding.halves) + NVFP4_HEADER * coding.halves;
        } else {
            return 4 * (coding.halves != 0 ? chunk * 4 + strip : chunk);
        }
    }

    // These two read the scales that follow the chunks: what all strips of a feature share, and one strip's.
    __device__ __forceinline__ void read_header(const QuantFormat &coding, const uint8_t *header) {
        if constexpr (FP4) {
            qparams[1] = coding.halves != 0 ? *reinterpret_cast<const uint32_t *>(header) : __float_as_uint(0.5f);
        }
    }
    __device__ __forceinline__ void read_scale(const QuantFormat &coding, const uint8_t *scale) {
        if constexpr (FP4) {
            qparams[0] = coding.halves != 0 ? *reinterpret_cast<const uint16_t *>(scale) : *scale;
        } else {
            qparams[0] = qparams[1] = *reinterpret_cast<const uint32_t *>(scale);
        }
    }

    __device__ __forceinline__ void read_codes(const uint8_t *chunk, uint32_t strip) {
#pragma unroll
        for (uint32_t plane = 0; plane < PLANES; plane++) {
            const uint4 v = reinterpret_cast<const uint4 *>(chunk)[plane * 4 + strip];
            words[0][plane] = v.x, words[1][plane] = v.y, words[2][plane] = v.z, words[3][plane] = v.w;
        }
    }

    // Loads one strip (32 quantized weights) of a 128-element chunk of an output feature.
    __device__ __forceinline__ void read(const QuantFormat &coding, uint32_t in_features, const uint8_t *feature, uint32_t chunk, uint32_t strip) {
        const uint8_t *const from = feature + chunk * chunk_bytes(coding);
        read_codes(from, strip);
        if constexpr (SCALES_FOLLOW) {
            const uint8_t *const scales = feature + chunks_bytes(coding, in_features);
            read_header(coding, scales), read_scale(coding, scales + scale_offset(coding, chunk, strip));
        } else {
            const uint32_t *const src = reinterpret_cast<const uint32_t *>(from + PLANES * 64) + (strip << coding.halves);
            qparams[0] = src[0], qparams[1] = src[coding.halves];
        }
    }

    // Dequantizes to T the 8 weights in 32-bit word `word` of the strip.
    __device__ __forceinline__ uint4 dequantize(const QuantFormat &coding, uint32_t word) const {
        [[maybe_unused]] const Dequantizer<T, T> dequant(qparams[word / 2]);
        const uint32_t codes = words[word][0];
        if constexpr (FORM == QUANT_LUT4) {
            const Lut table(coding.numbers);
            const uint2 a = table.at(codes), b = table.at(codes >> 8);
            return {dequant.of(a.x), dequant.of(a.y), dequant.of(b.x), dequant.of(b.y)};
        } else if constexpr (FORM == QUANT_E2M1) {
            const float wide = fp4_scale(qparams[0], coding.halves & word / 2, coding.halves != 0) * __uint_as_float(qparams[1]);
            const uint32_t scale = pack<T>(wide, wide);
            return {dequantize_fp4<T, 0>(codes, scale), dequantize_fp4<T, 4>(codes, scale), dequantize_fp4<T, 8>(codes, scale),
                    dequantize_fp4<T, 12>(codes, scale)};
        } else if constexpr (FORM == QUANT_E4M3) {
            const auto scaled = [&](uint32_t pair) { return fma2<T>(pair, dequant.scale, mul2<T>(pair, dequant.offset)); };
            const uint32_t last = words[word][1];
            return {scaled(upcast_pair<T, 0, 1>(codes)), scaled(upcast_pair<T, 2, 3>(codes)), scaled(upcast_pair<T, 0, 1>(last)),
                    scaled(upcast_pair<T, 2, 3>(last))};
        } else {
            return {dequant.at(words[word], 0), dequant.at(words[word], 4), dequant.at(words[word], 8), dequant.at(words[word], 12)};
        }
    }
};

// Calls f with the `Strip` type that dequantizes weights of format `coding`.
template <class T, class F> __device__ __forceinline__ void with_strip(const QuantFormat &coding, F f) {
    if (coding.form == QUANT_INT4) {
        f(Strip<T, QUANT_INT4>());
    } else if (coding.form == QUANT_INT8) {
        f(Strip<T, QUANT_INT8>());
    } else if (coding.form == QUANT_E4M3) {
        f(Strip<T, QUANT_E4M3>());
    } else if (coding.form == QUANT_E2M1) {
        f(Strip<T, QUANT_E2M1>());
    } else {
        f(Strip<T, QUANT_LUT4>());
    }
}

} // namespace distkv

// Dequantizes weights (gemm/quantized.cuh) to T in registers, two at a time.
#pragma once
#include "driver/half2.cuh"
#include "driver/shared_memory.cuh"
#include "gemm/quantized.cuh"

namespace distkv {

// Applies a quantization group's scale and offset, which arrive as a pair of `Stored` and are broadcast to both halves.
template <class T, class Stored = __half> struct Dequantizer {
    static constexpr bool HALF = __is_same(T, __half);
    // LARGE is a pair of floats whose last mantissa bit is worth 1, so OR-ing in a nibble adds the nibble's value.
    static constexpr uint32_t LARGE = HALF ? 0x64006400 : 0x43004300, SIXTEENS = HALF ? 0x4c004c00 : 0x41804180;
    uint32_t scale, offset;

    __device__ __forceinline__ explicit Dequantizer(uint32_t both) {
        if constexpr (!__is_same(T, Stored)) {
            const QuantParams qparams(both);
            both = pack<T>(qparams.scale, qparams.offset);
        }
        scale = broadcast_low<T>(both), offset = broadcast_high<T>(both);
    }
    __device__ __forceinline__ uint32_t of(uint32_t numbers) const { return fma2<T>(numbers, scale, offset); }
    // Dequantizes the nibble at bit `shift` of each 16-bit half. 8-bit weights have their high nibbles in codes[1].
    __device__ __forceinline__ uint32_t at(const uint32_t (&codes)[1], uint32_t shift) const { return of(number(codes[0] >> shift)); }
    __device__ __forceinline__ uint32_t at(const uint32_t (&codes)[2], uint32_t shift) const {
        // High nibbles first: the rounded intermediate is then no larger than the weight, or than 16 quantization
        // steps.
        const uint32_t upper = fma2<T>(number(codes[1] >> shift), mul2<T>(scale, SIXTEENS), offset);
        return fma2<T>(number(codes[0] >> shift), scale, upper);
    }
    static __device__ __forceinline__ uint32_t number(uint32_t code) { return sub2<T>(masked_or(code, 0x000f000f, LARGE), LARGE); }
};

// Lookup table for 4-bit weights: 16 values of T, split into their low and high bytes.
struct Lut {
    uint32_t low[4], high[4];

    __device__ __forceinline__ explicit Lut(const uint32_t (&n)[8]) : low{n[0], n[1], n[2], n[3]}, high{n[4], n[5], n[6], n[7]} {}

    // Looks up the two lowest nibbles of each 16-bit half: the result's x is the pair for bits 0..3, y for bits 4..7.
    __device__ __forceinline__ uint2 at(uint32_t codes) const {
        const uint32_t four = __byte_perm(codes, 0, 0x4420), index = four & 0x7777, upper = (four & 0x8888) >> 1 | 0x3210;
        const uint32_t lows = __byte_perm(__byte_perm(low[0], low[1], index), __byte_perm(low[2], low[3], index), upper);
        const uint32_t highs = __byte_perm(__byte_perm(high[0], high[1], index), __byte_perm(high[2], high[3], index), upper);
        return {__byte_perm(lows, highs, 0x6240), __byte_perm(lows, highs, 0x7351)};
    }
};

// Dequantizes the FP4 (E2M1) nibbles at BIT of both 16-bit halves to 2 * value * scale. Moving a nibble into T's lowest
// exponent bits and highest mantissa bit gives its value times a power of two.
template <class T, uint32_t BIT> __device__ __forceinline__ uint32_t dequantize_fp4(uint32_t codes, uint32_t scale) {
    constexpr uint32_t TO = Dequantizer<T>::HALF ? 9 : 6, LARGEST_POWER = Dequantizer<T>::HALF ? 0x78007800 : 0x7f007f00;
    const uint32_t moved = codes << (TO > BIT ? TO - BIT : 0) >> (BIT > TO ? BIT - TO : 0);
    const uint32_t tiny = masked_or(codes << (12 - BIT), 0x80008000, moved & 0x00070007 << TO);
    return mul2<T>(mul2<T>(tiny, LARGEST_POWER), scale);
}

// Dequantizes a lane's share of a *slice*, 64 elements of one feature, into the A fragments of four wgmmas. `row` is 0 or
// 1, for the lane's first or second feature. `qparams` is the shared-memory address of the scales of the feature's chunk.
template <class T, uint32_t FORM, uint32_t GROUPS, uint32_t PLANES>
__device__ __forceinline__ void dequantize_slice(uint32_t (&fragments)[4][4], uint32_t row, const uint2 (&words)[PLANES], uint32_t qparams,
                                                 uint32_t slice, const Lut &table) {
    constexpr uint32_t PAIRS = GROUPS / 4;
    if constexpr (FORM == QUANT_E2M1) {
        const uint32_t bytes = *static_cast<const uint32_t *>(__cvta_shared_to_generic(qparams + (PAIRS == 2 ? slice * 4 : 0)));
#pragma unroll
        for (uint32_t step = 0; step < 4; step++) {
            const float wide = fp4_scale(bytes, PAIRS == 2 ? step : 2 * slice + step / 2, PAIRS == 2);
            const uint32_t codes = (step < 2 ? words[0].x : words[0].y) >> step % 2 * 8, scale = pack<T>(wide, wide);
            fragments[step][row] = dequantize_fp4<T, 0>(codes, scale), fragments[step][row + 2] = dequantize_fp4<T, 4>(codes, scale);
        }
    } else {
        uint2 pairs[PAIRS];
#pragma unroll
        for (uint32_t i = 0; i < PAIRS; i++) {
            pairs[i] = shared_load_2(qparams + slice * GROUPS * 2 + i * 8);
        }
#pragma unroll
        for (uint32_t step = 0; step < 4; step++) {
            const uint2 &two = pairs[PAIRS == 2 ? step / 2 : 0];
            const Dequantizer<T> dequant((PAIRS == 2 ? step : step / 2) % 2 == 0 ? two.x : two.y);
            uint32_t codes[PLANES];
#pragma unroll
            for (uint32_t plane = 0; plane < PLANES; plane++) {
                codes[plane] = (step < 2 ? words[plane].x : words[plane].y) >> step % 2 * 8;
            }
            if constexpr (FORM == QUANT_LUT4) {
                const uint2 numbers = table.at(codes[0]);
                fragments[step][row] = dequant.of(numbers.x), fragments[step][row + 2] = dequant.of(numbers.y);
            } else {
                fragments[step][row] = dequant.at(codes, 0), fragments[step][row + 2] = dequant.at(codes, 4);
            }
        }
    }
}

} // namespace distkv

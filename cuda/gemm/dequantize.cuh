// Codes of quantised weights (gemm/quantized.cuh) become numbers of the working precision, two at a time.
#pragma once
#include "driver/half2.cuh"
#include "gemm/quantized.cuh"

namespace distkv {

// Scale and offset of some elements, each twice; they come as two of `Stored`.
template <class T, class Stored = __half> struct Line {
    static constexpr bool HALF = __is_same(T, __half);
    // A number so large that its last bit is 1: an OR with a nibble adds that.
    static constexpr uint32_t LARGE = HALF ? 0x64006400 : 0x43004300, SIXTEENS = HALF ? 0x4c004c00 : 0x41804180;
    uint32_t scale, offset;

    __device__ __forceinline__ explicit Line(uint32_t both) {
        if constexpr (!__is_same(T, Stored)) {
            const Terms terms(both);
            both = pack<T>(terms.scale, terms.offset);
        }
        scale = low_twice<T>(both), offset = high_twice<T>(both);
    }
    __device__ __forceinline__ uint32_t of(uint32_t numbers) const { return times_plus<T>(numbers, scale, offset); }
    // What a nibble of each half stands for; codes of two nibbles have the upper ones in the second word.
    __device__ __forceinline__ uint32_t at(const uint32_t (&codes)[1], uint32_t shift) const { return of(number(codes[0] >> shift)); }
    __device__ __forceinline__ uint32_t at(const uint32_t (&codes)[2], uint32_t shift) const {
        // The upper ones first: what is rounded is then no larger than the weight, or than 16 of its steps.
        const uint32_t upper = times_plus<T>(number(codes[1] >> shift), times<T>(scale, SIXTEENS), offset);
        return times_plus<T>(number(codes[0] >> shift), scale, upper);
    }
    static __device__ __forceinline__ uint32_t number(uint32_t code) { return minus<T>(masked_or(code, 0x000f000f, LARGE), LARGE); }
};

// What nibbles stand for that are places in a table: 16 numbers of T, their lower bytes and their upper ones.
struct Table {
    uint32_t low[4], high[4];

    __device__ __forceinline__ explicit Table(const uint32_t (&n)[8]) : low{n[0], n[1], n[2], n[3]}, high{n[4], n[5], n[6], n[7]} {}

    // Those of the two lowest nibbles of each half: of the lowest, and of those beside them.
    __device__ __forceinline__ uint2 at(uint32_t codes) const {
        const uint32_t four = __byte_perm(codes, 0, 0x4420), index = four & 0x7777, upper = (four & 0x8888) >> 1 | 0x3210;
        const uint32_t lows = __byte_perm(__byte_perm(low[0], low[1], index), __byte_perm(low[2], low[3], index), upper);
        const uint32_t highs = __byte_perm(__byte_perm(high[0], high[1], index), __byte_perm(high[2], high[3], index), upper);
        return {__byte_perm(lows, highs, 0x6240), __byte_perm(lows, highs, 0x7351)};
    }
};

} // namespace distkv

// Codes of quantised weights (packed.cuh) become numbers of the working precision, two at a time.
#pragma once
#include "halves.cuh"
#include "packed.cuh"

namespace distkv {

// Scale and offset of some elements, each twice.
template <class T> struct Line {
    static constexpr bool HALF = __is_same(T, __half);
    // A number so large that its last bit is 1: an OR with a nibble adds that.
    static constexpr uint32_t LARGE = HALF ? 0x64006400 : 0x43004300, SIXTEENS = HALF ? 0x4c004c00 : 0x41804180;
    uint32_t scale, offset;

    __device__ __forceinline__ explicit Line(uint32_t both) {
        if constexpr (HALF) {
            scale = __byte_perm(both, 0, 0x1010), offset = __byte_perm(both, 0, 0x3232);
        } else {
            const Terms terms(both);
            scale = pack<T>(terms.scale, terms.scale), offset = pack<T>(terms.offset, terms.offset);
        }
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

    template <class P> __device__ __forceinline__ explicit Table(const P &p)
        : low{p.table0, p.table1, p.table2, p.table3}, high{p.table4, p.table5, p.table6, p.table7} {}

    // Those of the two lowest nibbles of each half: of the lowest, and of those beside them.
    __device__ __forceinline__ uint2 at(uint32_t codes) const {
        const uint32_t four = (codes & 0xff) | (codes >> 8 & 0xff00), index = four & 0x7777, upper = (four & 0x8888) >> 1 | 0x3210;
        const uint32_t lows = __byte_perm(__byte_perm(low[0], low[1], index), __byte_perm(low[2], low[3], index), upper);
        const uint32_t highs = __byte_perm(__byte_perm(high[0], high[1], index), __byte_perm(high[2], high[3], index), upper);
        return {__byte_perm(lows, highs, 0x6240), __byte_perm(lows, highs, 0x7351)};
    }
};

} // namespace distkv

// Quantised weights of experts as they lie in memory, and how they become numbers of T.
//
// A feature is a run of chunks of 128 elements, the last filled up with zeros, and has all that
// belongs to it: so features are found and copied like those that are not quantised. A chunk is
//   [plane][4 strips][4 words]  codes as in gemm/quantized.cuh: a word has 8 elements that follow each
//                               other, element i from bit 4 * (i / 2) + 16 * (i % 2) on
//   [4, or 8 words]             scale and offset in T, of each strip or of each half of one
// A strip, 32 elements, is what a thread takes at a time.
#pragma once
#include "gemm/dequantize.cuh"

namespace distkv {

constexpr uint32_t STRIP = 32;
// A form beside those of api.h: the table of E2M1, whose numbers are found without looking them up.
constexpr uint32_t PACKED_FLOATS = 3;

template <class T, uint32_t FORM> struct Strip {
    static constexpr uint32_t PLANES = FORM == PACKED_BYTES ? 2 : 1;
    uint32_t words[4][PLANES], terms[2];

    static __device__ __forceinline__ uint32_t chunk_bytes(const Coding &coding) { return PLANES * 64 + (16 << coding.halves); }

    // One of the four of a feature's chunk.
    __device__ __forceinline__ void read(const Coding &coding, const uint8_t *feature, uint32_t chunk, uint32_t strip) {
        const uint8_t *const from = feature + chunk * chunk_bytes(coding);
#pragma unroll
        for (uint32_t plane = 0; plane < PLANES; plane++) {
            const uint4 v = reinterpret_cast<const uint4 *>(from)[plane * 4 + strip];
            words[0][plane] = v.x, words[1][plane] = v.y, words[2][plane] = v.z, words[3][plane] = v.w;
        }
        const uint32_t *const its = reinterpret_cast<const uint32_t *>(from + PLANES * 64) + (strip << coding.halves);
        terms[0] = its[0], terms[1] = its[coding.halves];
    }

    // The 8 elements of a word.
    __device__ __forceinline__ uint4 widen(const Coding &coding, uint32_t word) const {
        const Line<T, T> line(terms[word / 2]);
        const uint32_t codes = words[word][0];
        if constexpr (FORM == PACKED_TABLE) {
            const Table table(coding.numbers);
            const uint2 a = table.at(codes), b = table.at(codes >> 8);
            return {line.of(a.x), line.of(a.y), line.of(b.x), line.of(b.y)};
        } else if constexpr (FORM == PACKED_FLOATS) {
            return {line.of(e2m1<0>(codes)), line.of(e2m1<4>(codes)), line.of(e2m1<8>(codes)), line.of(e2m1<12>(codes))};
        } else {
            return {line.at(words[word], 0), line.at(words[word], 4), line.at(words[word], 8), line.at(words[word], 12)};
        }
    }

    // What the table has for the nibbles at this bit of both halves: 2 * value + 16. Where T has its lowest
    // exponents and its highest digit, their bits are the value times a power of two.
    template <uint32_t BIT> static __device__ __forceinline__ uint32_t e2m1(uint32_t codes) {
        constexpr uint32_t TO = Line<T>::HALF ? 9 : 6, LARGEST_POWER = Line<T>::HALF ? 0x78007800 : 0x7f007f00;
        const uint32_t moved = codes << (TO > BIT ? TO - BIT : 0) >> (BIT > TO ? BIT - TO : 0);
        const uint32_t tiny = masked_or(codes << (12 - BIT), 0x80008000, moved & 0x00070007 << TO);
        return times_plus<T>(tiny, LARGEST_POWER, Line<T>::SIXTEENS);
    }
};

// Calls f with a Strip of the form that the weights have.
template <class T, class F> __device__ __forceinline__ void with_strip(const Coding &coding, F f) {
    if (coding.form == PACKED_NIBBLES) {
        f(Strip<T, PACKED_NIBBLES>());
    } else if (coding.form == PACKED_BYTES) {
        f(Strip<T, PACKED_BYTES>());
    } else if (coding.floats != 0) {
        f(Strip<T, PACKED_FLOATS>());
    } else {
        f(Strip<T, PACKED_TABLE>());
    }
}

} // namespace distkv

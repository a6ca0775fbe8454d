// Packed arithmetic on pairs of 16-bit floats held in a uint32_t. Each operation rounds once.
#pragma once
#include "driver/mma.cuh"

namespace distkv {

template <class T> struct Pair16;
template <> struct Pair16<__half> { using Type = __half2; };
template <> struct Pair16<__nv_bfloat16> { using Type = __nv_bfloat162; };

template <class T> __device__ __forceinline__ typename Pair16<T>::Type as_pair(uint32_t word) {
    return reinterpret_cast<const typename Pair16<T>::Type &>(word);
}
template <class Two> __device__ __forceinline__ uint32_t as_word(Two two) { return reinterpret_cast<const uint32_t &>(two); }

// (word & mask) | bits as one LOP3; the compiler would emit two instructions.
__device__ __forceinline__ uint32_t masked_or(uint32_t word, uint32_t mask, uint32_t bits) {
    uint32_t result;
    asm("lop3.b32 %0, %1, %2, %3, 0xea;" : "=r"(result) : "r"(word), "r"(mask), "r"(bits));
    return result;
}

// Duplicates one 16-bit half of `word` into both halves. Costs nothing: packed instructions can swizzle their operands.
template <class T> __device__ __forceinline__ uint32_t broadcast_low(uint32_t word) {
    return as_word(typename Pair16<T>::Type(as_pair<T>(word).x, as_pair<T>(word).x));
}
template <class T> __device__ __forceinline__ uint32_t broadcast_high(uint32_t word) {
    return as_word(typename Pair16<T>::Type(as_pair<T>(word).y, as_pair<T>(word).y));
}

template <class T> __device__ __forceinline__ uint32_t sub2(uint32_t a, uint32_t b) {
    return as_word(__hsub2(as_pair<T>(a), as_pair<T>(b)));
}
template <class T> __device__ __forceinline__ uint32_t mul2(uint32_t a, uint32_t b) {
    return as_word(__hmul2(as_pair<T>(a), as_pair<T>(b)));
}
template <class T> __device__ __forceinline__ uint32_t fma2(uint32_t a, uint32_t b, uint32_t c) {
    return as_word(__hfma2(as_pair<T>(a), as_pair<T>(b), as_pair<T>(c)));
}

} // namespace distkv

// Arithmetic of two numbers of T at a time, each rounded once.
#pragma once
#include "driver/mma.cuh"

namespace distkv {

template <class T> struct TwoOf;
template <> struct TwoOf<__half> { using Is = __half2; };
template <> struct TwoOf<__nv_bfloat16> { using Is = __nv_bfloat162; };

template <class T> __device__ __forceinline__ typename TwoOf<T>::Is two_of(uint32_t word) {
    return reinterpret_cast<const typename TwoOf<T>::Is &>(word);
}
template <class Two> __device__ __forceinline__ uint32_t word_of(Two two) { return reinterpret_cast<const uint32_t &>(two); }

// (word & mask) | more, which the compiler takes two instructions for.
__device__ __forceinline__ uint32_t masked_or(uint32_t word, uint32_t mask, uint32_t more) {
    uint32_t made;
    asm("lop3.b32 %0, %1, %2, %3, 0xea;" : "=r"(made) : "r"(word), "r"(mask), "r"(more));
    return made;
}

// One of the two in both places, which costs nothing: instructions can take their operands so.
template <class T> __device__ __forceinline__ uint32_t low_twice(uint32_t word) {
    return word_of(typename TwoOf<T>::Is(two_of<T>(word).x, two_of<T>(word).x));
}
template <class T> __device__ __forceinline__ uint32_t high_twice(uint32_t word) {
    return word_of(typename TwoOf<T>::Is(two_of<T>(word).y, two_of<T>(word).y));
}

template <class T> __device__ __forceinline__ uint32_t minus(uint32_t a, uint32_t b) {
    return word_of(__hsub2(two_of<T>(a), two_of<T>(b)));
}
template <class T> __device__ __forceinline__ uint32_t times(uint32_t a, uint32_t b) {
    return word_of(__hmul2(two_of<T>(a), two_of<T>(b)));
}
template <class T> __device__ __forceinline__ uint32_t times_plus(uint32_t a, uint32_t b, uint32_t c) {
    return word_of(__hfma2(two_of<T>(a), two_of<T>(b), two_of<T>(c)));
}

} // namespace distkv

// FP8 weights (e4m3) in the GPU's memory: the codes of a file, row by row, rows filled up
// with zeros to a multiple of 128.
//
// Only the elements of each 128 have an order of their own. The matrix unit takes 16 of
// them a step, of which the lane l of four wants 2 l, 2 l + 1 and those 8 further. What a
// lane wants in all eight steps lies together, four codes a word. Rows of x that are
// multiplied as FP8 have the same order, so the matrix library may take it for the usual one.
#pragma once
#include "driver/e4m3.cuh"

namespace distkv {

constexpr uint32_t FP8_BLOCK = 128; // elements of `in` that share a scale, where they do not all

__device__ __forceinline__ uint32_t fp8_pitch(uint32_t in_features) {
    return (in_features + FP8_BLOCK - 1) / FP8_BLOCK * FP8_BLOCK;
}

// Where the 16 elements from `element` on lie in a row: a word here, and three more, each 32
// bytes further.
__device__ __forceinline__ uint32_t fp8_step(uint32_t element) {
    return element / FP8_BLOCK * FP8_BLOCK + element % FP8_BLOCK / 4;
}

// 16 codes in the order of a file, as the four words of a step.
__device__ __forceinline__ uint4 fp8_words(uint4 codes) {
    return {__byte_perm(codes.x, codes.z, 0x5140), __byte_perm(codes.x, codes.z, 0x7362),
            __byte_perm(codes.y, codes.w, 0x5140), __byte_perm(codes.y, codes.w, 0x7362)};
}

// The reverse.
__device__ __forceinline__ uint4 fp8_codes(uint4 words) {
    return {__byte_perm(words.x, words.y, 0x6420), __byte_perm(words.z, words.w, 0x6420),
            __byte_perm(words.x, words.y, 0x7531), __byte_perm(words.z, words.w, 0x7531)};
}

// A word's codes as T: elements 0 and 1 of the lane's four, then 8 and 9.
template <class T>
__device__ __forceinline__ void widen_word(uint32_t word, uint32_t &first, uint32_t &last) {
    first = widen_halves<T>(word << 8);
    last = widen_halves<T>(word);
}

} // namespace distkv

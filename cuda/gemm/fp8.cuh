// Layout of FP8 (E4M3) weights on the GPU: row-major, each row zero-padded to a multiple of 128 elements.
//
// Each group of 128 elements is permuted. One MMA step consumes 16 elements, of which lane l of a quad needs 2 l, 2 l +
// 1, 2 l + 8 and 2 l + 9. A lane's FP8 values for all eight steps are contiguous, one 32-bit word per step. FP8
// activations get the same permutation, so cuBLASLt can treat both operands as unpermuted.
#pragma once
#include "driver/e4m3.cuh"

namespace distkv {

constexpr uint32_t FP8_BLOCK = 128; // elements of K per block scale

__device__ __forceinline__ uint32_t fp8_pitch(uint32_t in_features) {
    return (in_features + FP8_BLOCK - 1) / FP8_BLOCK * FP8_BLOCK;
}

// Byte offset in an FP8 row of the first 32-bit word of the MMA step at `element`. Three more follow, 32 bytes apart.
__device__ __forceinline__ uint32_t fp8_step(uint32_t element) {
    return element / FP8_BLOCK * FP8_BLOCK + element % FP8_BLOCK / 4;
}

// Permutes 16 FP8 values from file order into the four 32-bit words of an MMA step, one per lane of a quad.
__device__ __forceinline__ uint4 fp8_words(uint4 codes) {
    return {__byte_perm(codes.x, codes.z, 0x5140), __byte_perm(codes.x, codes.z, 0x7362),
            __byte_perm(codes.y, codes.w, 0x5140), __byte_perm(codes.y, codes.w, 0x7362)};
}

// Inverse of `fp8_words`.
__device__ __forceinline__ uint4 fp8_codes(uint4 words) {
    return {__byte_perm(words.x, words.y, 0x6420), __byte_perm(words.z, words.w, 0x6420),
            __byte_perm(words.x, words.y, 0x7531), __byte_perm(words.z, words.w, 0x7531)};
}

// Upcasts a lane's four FP8 values to T: `first` gets the elements at offsets 0 and 1, `last` the ones at 8 and 9.
template <class T>
__device__ __forceinline__ void upcast_word(uint32_t word, uint32_t &first, uint32_t &last) {
    first = upcast_high_bytes<T>(word << 8);
    last = upcast_high_bytes<T>(word);
}

} // namespace distkv

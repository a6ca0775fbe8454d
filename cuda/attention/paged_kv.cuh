// Paged KV cache layout. A layer's pool is [blocks, 2 (K, V), kv_heads, block_tokens, head_dim], so the keys of one
// head in one KV block are contiguous.
#pragma once
#include "api.h"

namespace distkv {

// Most (row, query head) pairs per KV head that the decode kernel handles. A sequence with rows * group up to this goes
// to decode attention, any other to prefill attention; both kernels use `is_decode`.
constexpr uint32_t DECODE_TILE = 16;

__host__ __device__ __forceinline__ bool is_decode(const Seq &seq, uint32_t group) {
    return seq.rows * group <= DECODE_TILE;
}

// The first position that the query at `position` attends to; see CHUNKED. It never decreases with `position`.
__host__ __device__ __forceinline__ uint32_t window_start(uint32_t window, uint32_t position) {
    if (window & CHUNKED) {
        return position - position % (window - CHUNKED);
    }
    return window != 0 && position >= window ? position - window + 1 : 0;
}

// The number of positions, from `key` on, whose queries attend to it. Unlike the start of a window, this depends on no query, so
// the compiler keeps no register for it across a loop over keys.
__device__ __forceinline__ uint32_t window_reach(uint32_t window, uint32_t key) {
    return window & CHUNKED ? window - CHUNKED - key % (window - CHUNKED) : window;
}

// Offset in elements, within a layer's pool, of one head's keys or values in a KV block.
__host__ __device__ __forceinline__ uint64_t
kv_offset(uint32_t block, bool value, uint32_t head, uint32_t kv_heads, uint32_t block_tokens, uint32_t head_dim) {
    return ((uint64_t(block) * 2 + (value ? 1 : 0)) * kv_heads + head) * block_tokens * head_dim;
}

} // namespace distkv

// The addresses of index keys; see crates/kv/src/index.rs.
#pragma once
#include "driver/rows.cuh"

namespace distkv {
namespace indexer {

__device__ __forceinline__ bool holds(const IndexKeys &p, uint32_t position) { return position / p.tokens % p.parts == p.part; }

__device__ __forceinline__ uint32_t keys_before(const IndexKeys &p, uint32_t position) {
    const uint32_t all = p.tokens * p.parts, first = p.part * p.tokens;
    return position / all * p.tokens + min(max(position % all, first) - first, p.tokens);
}

__device__ __forceinline__ uint32_t position_of(const IndexKeys &p, uint32_t key) {
    return (key / p.tokens * p.parts + p.part) * p.tokens + key % p.tokens;
}

// The tile with `key` in this index block.
__device__ __forceinline__ uint8_t *tile_of(const IndexKeys &p, uint32_t block, uint32_t key) {
    const uint32_t tile = p.first_tile + key / p.tokens % p.span;
    const uint64_t page = tile / p.page_tiles * p.layer_stride + uint64_t(block) * p.layer_bytes;
    return static_cast<uint8_t *>(p.pool) + page + tile % p.page_tiles * p.tile_bytes;
}

__device__ __forceinline__ float *scale_of(const IndexKeys &p, uint8_t *tile, uint32_t key) {
    return reinterpret_cast<float *>(tile + p.tokens * p.dim) + key % p.tokens;
}

} // namespace indexer
} // namespace distkv

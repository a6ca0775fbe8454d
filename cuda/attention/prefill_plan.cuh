// The plan of a step's prefill attention: the query tiles, the key tiles that each one sees, and their execution order.
// It is valid for all layers with the same sliding window, so the page searches run once per step.
//
// A query tile consists of *packed rows*: packed row m of a sequence is row m / group and head m % group of the GQA
// group, so even short chunks fill the tensor cores. A key tile is `tile_keys` consecutive slots of the sequence's page
// list, where every page counts as block_tokens slots, filled or not.
#pragma once
#include "attention/paged_kv.cuh"

namespace distkv {

// A query tile. A work item is a (tile, KV head) pair.
struct PrefillTile {
    uint32_t seq;   // index in Seq[]
    uint32_t tile;  // starts at (row, query head) pair tile * tile_rows
    uint32_t begin; // first key tile visible to any of its rows
    uint32_t end;   // one past the last; end <= begin: no key is visible
};

// Header of the prefill attention plan in device memory. It is followed by PrefillTile[capacity] in execution order,
// then by a scratch array of the same size.
struct PrefillHeader {
    uint32_t next;          // next work item to claim; 0 between launches
    uint32_t done;          // thread blocks that ran out of work; 0 between launches
    uint32_t tiles;         // tiles in use
    uint32_t section_heads; // KV heads processed together, few enough that their KV stays in L2
    uint32_t reserved[4];
};

__device__ __forceinline__ PrefillHeader *plan_header(uint32_t *plan) {
    return reinterpret_cast<PrefillHeader *>(plan);
}

__device__ __forceinline__ PrefillTile *plan_tiles(uint32_t *plan) {
    return reinterpret_cast<PrefillTile *>(plan + sizeof(PrefillHeader) / 4);
}

// Maps work item `index` to its query tile and KV head. Order: by group of `section_heads`, then longest tile first.
__device__ __forceinline__ void
plan_work_item(const PrefillHeader &header, uint32_t index, uint32_t kv_heads, uint32_t &tile, uint32_t &head) {
    const uint32_t section = index / (header.section_heads * header.tiles);
    const uint32_t first = section * header.section_heads;
    const uint32_t heads = min(header.section_heads, kv_heads - first);
    const uint32_t rest = index - first * header.tiles;
    tile = rest / heads;
    head = first + rest % heads;
}

// Resets the plan's work counters for the next launch. One thread per thread block calls this once, after claiming an
// index past the last work item, so no claim can follow the last call.
__device__ __forceinline__ void plan_finish(PrefillHeader *header) {
    if (atomicAdd(&header->done, 1) == gridDim.x - 1) {
        header->done = 0;
        header->next = 0;
    }
}

} // namespace distkv

// Shared by the decode attention kernels: work decomposition, and the layout of split-KV partials (*parts*).
//
// A *unit* is the K rows and V rows (head_dim elements each) that a thread block processes per iteration. It is loaded
// in *boxes* of consecutive pool rows, as large as possible. A box spans `heads_per_box` KV heads of a page if pages
// are short, and otherwise part of one head's tokens. With R = decode_rows(head_dim) and b = block_tokens:
//   R % b == 0:  heads_per_box = the largest of 1, 2, 4, 8 that divides kv_heads and is at most R / b;
//                box_rows = heads_per_box * b
//   otherwise:   heads_per_box = 1; box_rows = the largest power of two that divides b and is at most R
// A *cell* is one head's tokens in a box: box_rows / heads_per_box tokens.
#pragma once
#include "api.h"
#include "driver/barrier.cuh"
#include "driver/mma.cuh"
#include "attention/paged_kv.cuh"
#include "attention/partial.cuh"

namespace distkv {

// K rows (and V rows) that a thread block processes per iteration: 16 per consumer warp.
__host__ __device__ constexpr uint32_t decode_rows(uint32_t head_dim) { return head_dim <= 128 ? 128 : 64; }

// ---- Split-KV partials and final results ----

// Normalizes and stores four elements of one query head's output. The caller with element 0 also stores the lse.
template <class T>
__device__ __forceinline__ void finish(void *o_out, float *lse, uint64_t head, uint32_t d, uint32_t element, float4 o, float max,
                                       float sum) {
    const float factor = sum > 0.0f ? 1.0f / sum : 0.0f;
    const uint2 packed = make_uint2(pack<T>(o.x * factor, o.y * factor), pack<T>(o.z * factor, o.w * factor));
    *reinterpret_cast<uint2 *>(static_cast<T *>(o_out) + head * d + element) = packed;
    if (element == 0)
        lse[head] = natural_lse(max, sum);
}

// Online softmax merge of the unnormalized partial (other, state) into (o, max, sum).
__device__ __forceinline__ void add_part(float4 &o, float &max, float &sum, float4 other, float2 state) {
    const float new_max = fmaxf(max, state.x), a = fast_exp2(max - new_max), b = fast_exp2(state.x - new_max);
    max = new_max, sum = sum * a + state.y * b;
    o.x = o.x * a + other.x * b, o.y = o.y * a + other.y * b;
    o.z = o.z * a + other.z * b, o.w = o.w * a + other.w * b;
}

// Index of a query column (a query row and a head of the GQA group) in `lse`, and in `o` in units of head_dim.
__device__ __forceinline__ uint64_t head_of(uint32_t row, uint32_t kv_head, uint32_t column, uint32_t heads, uint32_t kv_heads) {
    const uint32_t group = heads / kv_heads;
    return uint64_t(row + column / group) * heads + kv_head * group + column % group;
}

// Address of a thread block's split-KV partial for one KV head. Each thread block has two entries: one for a work item
// that begins a split sequence, and one for a work item that continues one. A partial stores o for all query columns,
// then their softmax states (max, sum).
__device__ __forceinline__ float *part_of(float *parts, uint32_t block, bool begins, uint32_t heads_per_box, uint32_t kv_head,
                                          uint32_t d) {
    return parts + ((uint64_t(block) * 2 + begins) * heads_per_box + kv_head) * (DECODE_TILE * (d + 2));
}
__device__ __forceinline__ float2 *state_of(float *part, uint32_t column, uint32_t d) {
    return reinterpret_cast<float2 *>(part + DECODE_TILE * d) + column;
}

} // namespace distkv

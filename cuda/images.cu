// The kernels that only images need: placing their embeddings, bidirectional attention among their rows, and the
// row-wise operations of vision towers.
#include "gemm/activation.cuh"
#include "driver/e4m3.cuh"
#include "attention/paged_kv.cuh"
#include "attention/partial.cuh"
#include "driver/rows.cuh"

namespace distkv {

constexpr uint32_t AHEAD_WARPS = 4;
constexpr uint32_t AHEAD_LANE_ELEMENTS = 256 / 32;

__device__ __forceinline__ void place_images(const PlaceImages &p) {
    begin_kernel();
    for_each_vec<1>(p.count, p.cols, [&](uint32_t index, uint32_t c) {
        const float value = p.embeddings[uint64_t(index) * p.stride + c];
        float *const to = p.x + uint64_t(p.rows[index]) * p.cols + c;
        *to = p.add != 0 ? *to + value : value;
    });
}

// One warp per row and query head, with an online softmax that starts from the causal partial. K is the element type
// of the KV cache.
template <class T, class K>
__device__ __forceinline__ void attend_ahead_in(const AttendAhead &p) {
    begin_kernel();
    const uint32_t row = p.first + blockIdx.x, lane = threadIdx.x % 32, d = p.head_dim;
    const uint32_t head = blockIdx.y * AHEAD_WARPS + threadIdx.x / 32;
    if (head >= p.heads) {
        return;
    }
    const T *const q = static_cast<const T *>(p.qkv) + uint64_t(row) * p.q_stride + head * d;
    T *const o = static_cast<T *>(p.o) + (uint64_t(row) * p.heads + head) * d;
    float *const lse = p.lse + uint64_t(row) * p.heads + head;
    float query[AHEAD_LANE_ELEMENTS], sum[AHEAD_LANE_ELEMENTS];
#pragma unroll
    for (uint32_t i = 0; i < AHEAD_LANE_ELEMENTS; i++) {
        const uint32_t at = i * 32 + lane;
        query[i] = at < d ? to_float(q[at]) * p.scale * LOG2_E : 0.0f;
        sum[i] = at < d ? to_float(o[at]) : 0.0f;
    }
    const uint32_t kv_head = head / (p.heads / p.kv_heads);
    float max = *lse * LOG2_E, total = 1.0f;
    for (uint32_t later = row + 1; later < p.end; later++) {
        const Slot slot = p.slots[later];
        if (slot.block == NOT_STORED) {
            continue;
        }
        const uint32_t block = slot.block * p.block_stride;
        const K *const token = static_cast<const K *>(p.kv) + uint64_t(slot.offset) * d;
        const K *const key = token + kv_offset(block, false, kv_head, p.kv_heads, p.block_tokens, d);
        const K *const value = token + kv_offset(block, true, kv_head, p.kv_heads, p.block_tokens, d);
        float score = 0.0f;
#pragma unroll
        for (uint32_t i = 0; i < AHEAD_LANE_ELEMENTS; i++) {
            const uint32_t at = i * 32 + lane;
            score += at < d ? query[i] * to_float(key[at]) : 0.0f;
        }
        score = warp_reduce_sum(score);
        const float next = fmaxf(max, score), keep = exp2f(max - next), weight = exp2f(score - next);
        max = next;
        total = total * keep + weight;
#pragma unroll
        for (uint32_t i = 0; i < AHEAD_LANE_ELEMENTS; i++) {
            const uint32_t at = i * 32 + lane;
            sum[i] = sum[i] * keep + (at < d ? weight * to_float(value[at]) : 0.0f);
        }
    }
#pragma unroll
    for (uint32_t i = 0; i < AHEAD_LANE_ELEMENTS; i++) {
        const uint32_t at = i * 32 + lane;
        if (at < d) {
            o[at] = from_float<T>(sum[i] / total);
        }
    }
    // All lanes must have read `lse`. They may have met in a reduction since, but shuffles do not order memory accesses.
    __syncwarp();
    if (lane == 0) {
        *lse = natural_lse(max, total);
    }
}

template <class T>
__device__ __forceinline__ void attend_ahead(const AttendAhead &p) {
    p.fp8 != 0 ? attend_ahead_in<T, E4m3>(p) : attend_ahead_in<T, T>(p);
}

template <class T>
__device__ __forceinline__ void layer_norm(const LayerNorm &p) {
    if (blockIdx.x >= begin_kernel(p.rows)) {
        return;
    }
    const auto x = [&](uint32_t c) {
        const uint64_t at = uint64_t(blockIdx.x) * p.cols + c;
        return p.is_narrow != 0 ? to_float(static_cast<const T *>(p.x)[at]) : static_cast<const float *>(p.x)[at];
    };
    T *const out = static_cast<T *>(p.out) + uint64_t(blockIdx.x) * p.cols;
    float sum = 0.0f, squares = 0.0f;
    for (uint32_t c = threadIdx.x; c < p.cols; c += blockDim.x) {
        sum += x(c);
    }
    const float mean = block_sum(sum) / float(p.cols);
    for (uint32_t c = threadIdx.x; c < p.cols; c += blockDim.x) {
        squares += (x(c) - mean) * (x(c) - mean);
    }
    const float factor = rsqrtf(block_sum(squares) / float(p.cols) + p.eps);
    for (uint32_t c = threadIdx.x; c < p.cols; c += blockDim.x) {
        out[c] = from_float<T>((x(c) - mean) * factor * p.weight[c] + p.bias[c]);
    }
}

template <class T>
__device__ __forceinline__ void gelu(const Gelu &p) {
    for_each_vec<1>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        T *const at = static_cast<T *>(p.x) + uint64_t(row) * p.cols + c;
        const float x = to_float(*at);
        *at = from_float<T>(p.exact != 0 ? 0.5f * x * (1.0f + erff(x * 0.70710678f)) : gated(GATING_GELU, x, 1.0f));
    });
}

template <class T>
__device__ __forceinline__ void clamp_slice(const ClampSlice &p) {
    for_each_vec<1>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        const float x = to_float(static_cast<const T *>(p.x)[uint64_t(row) * p.cols + c]);
        static_cast<T *>(p.out)[uint64_t(row) * p.stride + c] = from_float<T>(fminf(fmaxf(x, p.low), p.high));
    });
}

} // namespace distkv

// These kernels work with any grid size.
extern "C" __global__ void __launch_bounds__(256) place_images(const __grid_constant__ distkv::PlaceImages p) {
    distkv::place_images(p);
}
DISTKV_KERNELS(gelu, Gelu, 256)
DISTKV_KERNELS(clamp_slice, ClampSlice, 256)
// Grid: all rows of the span but the last along x, groups of AHEAD_WARPS heads along y.
DISTKV_KERNELS(attend_ahead, AttendAhead, 128)
// Grid: a thread block per row.
DISTKV_KERNELS(layer_norm, LayerNorm, 256)

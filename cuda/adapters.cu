// LoRA adapters: out += (x · Aᵀ) · B in two kernels, with A and B chosen row by row. A row's sums have the same order
// whatever the other rows are.
#include "driver/rows.cuh"

namespace distkv {

constexpr uint32_t SHRINK_WARPS = 8;

// The update of one part of a site in one slot; see `LowRank`.
struct Factors {
    const uint8_t *record;
    uint32_t max_rank, inputs;

    __device__ __forceinline__ uint32_t rank() const { return *reinterpret_cast<const uint32_t *>(record); }
    __device__ __forceinline__ const float *scales() const {
        return reinterpret_cast<const float *>(record + LOW_RANK_HEADER);
    }
    __device__ __forceinline__ const __half *a() const { return reinterpret_cast<const __half *>(scales() + max_rank); }
    __device__ __forceinline__ const __half *b() const { return a() + uint64_t(max_rank) * inputs; }
};

// Calls f(factors, item, count, x_row, out_row) for each run of items in this thread block's tile that have the same
// adapter. An item is a row or, for experts, a pick.
template <class F>
__device__ __forceinline__ void for_each_run(const LowRank &p, uint32_t part, F f) {
    const uint32_t items = begin_kernel(p.rows) * p.chosen, end = min((blockIdx.x + 1) * p.tile, items);
    for (uint32_t item = blockIdx.x * p.tile, count; item < end; item += count) {
        const uint32_t row = item / p.chosen, slot = p.slots[row];
        for (count = 1; item + count < end && p.slots[row + count] == slot; count++) {
        }
        const uint32_t expert = p.picked != nullptr ? p.picked[item] - p.first_expert : 0;
        if (slot != NO_ADAPTER && expert < p.experts) {
            const uint8_t *const record = p.records + slot * p.slot_bytes + expert * p.expert_bytes + p.offsets[part];
            const uint32_t out_row = p.picked != nullptr ? p.place[item] : row;
            f(Factors{record, p.max_rank, p.inputs}, item, count, p.is_sorted != 0 ? out_row : row, out_row);
        }
    }
}

// Adds this lane's share of the dot products of `a` with `count` rows of `x`.
template <uint32_t W, class T>
__device__ __forceinline__ void add_dots(const __half *a, const T *x, uint32_t inputs, uint32_t count,
                                         float (&sums)[LOW_RANK_TILE]) {
#pragma unroll 4
    for (uint32_t c = threadIdx.x % 32 * W; c < inputs; c += 32 * W) {
        float weights[W], values[W];
        load(a + c, weights);
#pragma unroll
        for (uint32_t r = 0; r < LOW_RANK_TILE; r++) {
            if (r < count) {
                load(x + uint64_t(r) * inputs + c, values);
#pragma unroll
                for (uint32_t i = 0; i < W; i++) {
                    sums[r] = fmaf(weights[i], values[i], sums[r]);
                }
            }
        }
    }
}

// One warp per vector of A.
template <class T>
__device__ __forceinline__ void low_rank_shrink(const LowRank &p) {
    const uint32_t part = blockIdx.z, vector = blockIdx.y * SHRINK_WARPS + threadIdx.x / 32;
    for_each_run(p, part, [&](const Factors &factors, uint32_t item, uint32_t count, uint32_t x_row, uint32_t) {
        if (vector >= factors.rank()) {
            return;
        }
        const __half *const a = factors.a() + uint64_t(vector) * p.inputs;
        const T *const x = static_cast<const T *>(p.x) + uint64_t(x_row) * p.inputs;
        float sums[LOW_RANK_TILE] = {};
        if (p.inputs % VEC == 0) {
            add_dots<VEC>(a, x, p.inputs, count, sums);
        } else {
            add_dots<1>(a, x, p.inputs, count, sums);
        }
#pragma unroll
        for (uint32_t r = 0; r < LOW_RANK_TILE; r++) {
            if (r < count) {
                const float sum = warp_reduce_sum(sums[r]) * factors.scales()[vector];
                if (threadIdx.x % 32 == 0) {
                    p.reduced[(uint64_t(item + r) * gridDim.z + part) * p.max_rank + vector] = sum;
                }
            }
        }
    });
}

template <class O>
__device__ __forceinline__ void add_to(void *out, uint64_t at, float value) {
    O *const to = static_cast<O *>(out) + at;
    *to = from_float<O>(to_float(*to) + value);
}

// One thread per output column.
template <class T>
__device__ __forceinline__ void low_rank_expand(const LowRank &p) {
    const uint32_t part = blockIdx.z, column = blockIdx.y * blockDim.x + threadIdx.x, outputs = p.outputs[part];
    for_each_run(p, part, [&](const Factors &factors, uint32_t item, uint32_t count, uint32_t, uint32_t out_row) {
        const uint32_t rank = factors.rank();
        if (column >= outputs || rank == 0) {
            return;
        }
        const float *const reduced = p.reduced + (uint64_t(item) * gridDim.z + part) * p.max_rank;
        float sums[LOW_RANK_TILE] = {};
#pragma unroll 4
        for (uint32_t vector = 0; vector < rank; vector++) {
            const float weight = to_float(factors.b()[uint64_t(vector) * outputs + column]);
#pragma unroll
            for (uint32_t r = 0; r < LOW_RANK_TILE; r++) {
                if (r < count) {
                    sums[r] = fmaf(weight, reduced[r * gridDim.z * p.max_rank + vector], sums[r]);
                }
            }
        }
#pragma unroll
        for (uint32_t r = 0; r < LOW_RANK_TILE; r++) {
            const uint64_t at = uint64_t(out_row + r) * p.stride + p.first[part] + column;
            if (r < count && p.is_f32 != 0) {
                add_to<float>(p.out, at, sums[r]);
            } else if (r < count) {
                add_to<T>(p.out, at, sums[r]);
            }
        }
    });
}

} // namespace distkv

// Grid: tiles along x and parts along z. Along y: groups of SHRINK_WARPS vectors, and of 256 columns.
DISTKV_KERNELS(low_rank_shrink, LowRank, 256, 2)
DISTKV_KERNELS(low_rank_expand, LowRank, 256)

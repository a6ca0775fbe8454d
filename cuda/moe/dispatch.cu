// MoE dispatch and combine: top-k routing, sorting the picks ((row, expert) pairs) by expert, and the weighted sum of
// the expert outputs. api.h defines the terms.
#include "moe/router.cuh"
#include "driver/rows.cuh"

namespace distkv {

constexpr uint32_t ROUTE_WARPS = 4;
constexpr uint32_t PLACE_WARPS = 32;

// Top-k routing, one warp per row. The lane that holds the row's nth expert calls `found(row, n, expert)`.
template <uint32_t HELD, uint32_t WARPS, bool GROUPED = false, class Found>
__device__ __forceinline__ void route(const Route &p, Found found) {
    const uint32_t rows = begin_kernel(p.rows);
    for (uint32_t row = blockIdx.x * WARPS + threadIdx.x / 32; row < rows; row += gridDim.x * WARPS) {
        select_experts<HELD, GROUPED>(p, row, [&](uint32_t n, uint32_t expert, float weight) {
            p.picked[uint64_t(row) * p.chosen + n] = expert;
            p.weights[uint64_t(row) * p.chosen + n] = weight;
            found(row, n, expert);
        });
    }
}

constexpr uint32_t FEW_ROWS = 32, FEW_EXPERTS = 128;

// Routes up to 32 rows and sorts them by expert in one thread block, one warp per row. The sort is stable.
__device__ __forceinline__ void route_few(const Route &p) {
    __shared__ uint32_t row_masks[FEW_EXPERTS], firsts[FEW_EXPERTS + 1];
    const uint32_t thread = threadIdx.x;
    if (thread < FEW_EXPERTS) {
        row_masks[thread] = 0;
    }
    __syncthreads();
    uint32_t row = 0, pick = ~0u, expert = 0;
    route<FEW_EXPERTS / 32, FEW_ROWS>(p, [&](uint32_t pick_row, uint32_t n, uint32_t picked) {
        row = pick_row, pick = pick_row * p.chosen + n, expert = picked;
        atomicOr(&row_masks[picked], 1u << pick_row);
    });
    __syncthreads();
    if (thread < 32) {
        expert_offsets<FEW_EXPERTS>(row_masks, firsts);
    }
    __syncthreads();
    if (thread <= p.experts) {
        p.first[thread] = firsts[thread];
    }
    if (pick != ~0u) {
        const uint32_t at = firsts[expert] + __popc(row_masks[expert] & ((1u << row) - 1));
        p.source[at] = pick;
        p.place[pick] = at;
    }
}

// Counting sort of the (row, expert) pairs, with one thread block per expert. The first pass finds the expert's offset;
// the second writes its pairs. Each warp scans a contiguous range.
__device__ __forceinline__ void place(const MoePermute &p) {
    constexpr uint32_t UNROLL = 4; // loads in flight per lane
    __shared__ uint32_t counts[2][PLACE_WARPS];
    const uint32_t picks = begin_kernel(p.rows) * p.chosen, expert = blockIdx.x, none = ~0u;
    const uint32_t lane = threadIdx.x % 32, warp = threadIdx.x / 32;
    const uint32_t share = (picks + PLACE_WARPS - 1) / PLACE_WARPS, end = min((warp + 1) * share, picks);
    // Calls f(index, expert) for the warp's (row, expert) pairs, warp-uniformly; `expert` is `none` past the end.
    const auto each = [&](auto f) {
        for (uint32_t base = warp * share; base < end; base += 32 * UNROLL) {
            uint32_t picked[UNROLL];
#pragma unroll
            for (uint32_t i = 0; i < UNROLL; i++) {
                const uint32_t at = base + i * 32 + lane;
                picked[i] = at < end ? p.picked[at] : none;
            }
#pragma unroll
            for (uint32_t i = 0; i < UNROLL; i++) {
                f(base + i * 32 + lane, picked[i]);
            }
        }
    };
    uint32_t lower_count = 0, own_count = 0;
    each([&](uint32_t, uint32_t picked) {
        lower_count += __popc(__ballot_sync(0xffffffff, picked < expert));
        own_count += __popc(__ballot_sync(0xffffffff, picked == expert));
    });
    if (lane == 0) {
        counts[0][warp] = lower_count, counts[1][warp] = own_count;
    }
    __syncthreads();
    uint32_t first = 0, at = 0;
    for (uint32_t w = 0; w < PLACE_WARPS; w++) {
        first += counts[0][w];
        at += w < warp ? counts[1][w] : 0;
    }
    at += first;
    if (threadIdx.x == 0) {
        p.first[expert] = first;
        if (expert + 1 == p.experts) {
            p.first[p.experts] = picks;
        }
    }
    each([&](uint32_t pick, uint32_t picked) {
        const uint32_t owners = __ballot_sync(0xffffffff, picked == expert);
        if (picked == expert) {
            const uint32_t to = at + __popc(owners & ((1u << lane) - 1));
            p.source[to] = pick;
            p.place[pick] = to;
        }
        at += __popc(owners);
    });
}

template <uint32_t W, class T, bool PART>
__device__ __forceinline__ void combine_vec(const Combine &p) {
    for_each_vec<W>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        float sum[W], x[W];
        load(p.out + uint64_t(row) * p.cols + c, sum);
        for (uint32_t n = 0; n < p.chosen; n++) {
            const uint64_t pick = uint64_t(row) * p.chosen + n;
            if (PART && (p.place[pick] < p.first[0] || p.place[pick] >= p.first[p.experts])) {
                continue;
            }
            const float weight = p.weights[pick];
            load(static_cast<const T *>(p.expert_out) + uint64_t(p.place[pick]) * p.cols + c, x);
#pragma unroll
            for (uint32_t i = 0; i < W; i++) {
                    sum[i] += weight * x[i];
            }
        }
        store(p.out + uint64_t(row) * p.cols + c, sum);
    });
}

template <class T, bool PART = false>
__device__ __forceinline__ void combine(const Combine &p) {
    if (p.cols % VEC == 0 && is_aligned(p.expert_out) && is_aligned(p.out)) {
        combine_vec<VEC, T, PART>(p);
    } else {
        combine_vec<1, T, PART>(p);
    }
}

template <class T> __device__ __forceinline__ void combine_part(const Combine &p) { combine<T, true>(p); }

} // namespace distkv

// Any grid size; a warp routes one row at a time.
extern "C" __global__ void __launch_bounds__(32 * distkv::ROUTE_WARPS) route(const __grid_constant__ distkv::Route p) {
    const auto found = [](uint32_t, uint32_t, uint32_t) {};
    if (p.experts <= 128) {
        distkv::route<128 / 32, distkv::ROUTE_WARPS>(p, found);
    } else {
        distkv::route<512 / 32, distkv::ROUTE_WARPS>(p, found);
    }
}
extern "C" __global__ void __launch_bounds__(32 * distkv::ROUTE_WARPS) route_grouped(const __grid_constant__ distkv::Route p) {
    distkv::route<512 / 32, distkv::ROUTE_WARPS, true>(p, [](uint32_t, uint32_t, uint32_t) {});
}
// Grid: one thread block. Also sorts the rows by expert, so the kernel `place` is not needed.
extern "C" __global__ void __launch_bounds__(32 * distkv::FEW_ROWS, 1) route_few(const __grid_constant__ distkv::Route p) {
    distkv::route_few(p);
}
// One thread block per expert.
extern "C" __global__ void __launch_bounds__(32 * distkv::PLACE_WARPS) place(const __grid_constant__ distkv::MoePermute p) {
    distkv::place(p);
}
// These kernels work with any grid size.
DISTKV_KERNELS(combine, Combine, 256)
DISTKV_KERNELS(combine_part, Combine, 256)

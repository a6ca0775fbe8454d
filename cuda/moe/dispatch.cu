// Which experts a row is given to, where its copies lie, and their sum.
#include "moe/router.cuh"
#include "driver/rows.cuh"

namespace distkv {

constexpr uint32_t ROUTE_WARPS = 4;
constexpr uint32_t PLACE_WARPS = 32;

// A warp a row. `found(row, n, expert)`: a lane has the row's nth.
template <uint32_t HELD, uint32_t WARPS, class Found>
__device__ __forceinline__ void route(const Route &p, Found found) {
    const uint32_t rows = begin_kernel(p.rows);
    for (uint32_t row = blockIdx.x * WARPS + threadIdx.x / 32; row < rows; row += gridDim.x * WARPS) {
        choose_experts<HELD>(p, row, [&](uint32_t n, uint32_t expert, float weight) {
            p.picked[uint64_t(row) * p.chosen + n] = expert;
            p.weights[uint64_t(row) * p.chosen + n] = weight;
            found(row, n, expert);
        });
    }
}

constexpr uint32_t FEW_ROWS = 32, FEW_EXPERTS = 128;

// Up to 32 rows by one block, and where their picks lie: a warp has one row at most, and an
// expert's places are in the order of the rows that chose it.
__device__ __forceinline__ void route_few(const Route &p) {
    __shared__ uint32_t choosers[FEW_EXPERTS], firsts[FEW_EXPERTS + 1];
    const uint32_t thread = threadIdx.x;
    if (thread < FEW_EXPERTS) {
        choosers[thread] = 0;
    }
    __syncthreads();
    uint32_t row = 0, pick = ~0u, expert = 0;
    route<FEW_EXPERTS / 32, FEW_ROWS>(p, [&](uint32_t its, uint32_t n, uint32_t picked) {
        row = its, pick = its * p.chosen + n, expert = picked;
        atomicOr(&choosers[picked], 1u << its);
    });
    __syncthreads();
    if (thread < 32) {
        order_picks<FEW_EXPERTS>(choosers, firsts);
    }
    __syncthreads();
    if (thread <= p.experts) {
        p.first[thread] = firsts[thread];
    }
    if (pick != ~0u) {
        const uint32_t at = firsts[expert] + __popc(choosers[expert] & ((1u << row) - 1));
        p.source[at] = pick;
        p.place[pick] = at;
    }
}

// A block an expert, which looks at all picks twice: for where its own begin, and for
// which they are. A warp has some that follow each other.
__device__ __forceinline__ void place(const PlacePicks &p) {
    constexpr uint32_t AT_ONCE = 4; // of a lane's that are on their way together
    __shared__ uint32_t counts[2][PLACE_WARPS];
    const uint32_t picks = begin_kernel(p.rows) * p.chosen, expert = blockIdx.x, none = ~0u;
    const uint32_t lane = threadIdx.x % 32, warp = threadIdx.x / 32;
    const uint32_t share = (picks + PLACE_WARPS - 1) / PLACE_WARPS, end = min((warp + 1) * share, picks);
    // what(pick, expert of it), the last for none where there is none; the whole warp at once.
    const auto each = [&](auto what) {
        for (uint32_t base = warp * share; base < end; base += 32 * AT_ONCE) {
            uint32_t picked[AT_ONCE];
#pragma unroll
            for (uint32_t i = 0; i < AT_ONCE; i++) {
                const uint32_t at = base + i * 32 + lane;
                picked[i] = at < end ? p.picked[at] : none;
            }
#pragma unroll
            for (uint32_t i = 0; i < AT_ONCE; i++) {
                what(base + i * 32 + lane, picked[i]);
            }
        }
    };
    uint32_t less = 0, own = 0;
    each([&](uint32_t, uint32_t picked) {
        less += __popc(__ballot_sync(0xffffffff, picked < expert));
        own += __popc(__ballot_sync(0xffffffff, picked == expert));
    });
    if (lane == 0) {
        counts[0][warp] = less, counts[1][warp] = own;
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

template <uint32_t W, class T>
__device__ __forceinline__ void combine_runs(const Combine &p) {
    each_run<W>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        float sum[W], x[W];
        load(p.out + uint64_t(row) * p.cols + c, sum);
        for (uint32_t n = 0; n < p.chosen; n++) {
            const uint64_t pick = uint64_t(row) * p.chosen + n;
            const float weight = p.weights[pick];
            load(static_cast<const T *>(p.made) + uint64_t(p.place[pick]) * p.cols + c, x);
#pragma unroll
            for (uint32_t i = 0; i < W; i++) {
                sum[i] += weight * x[i];
            }
        }
        store(p.out + uint64_t(row) * p.cols + c, sum);
    });
}

template <class T>
__device__ __forceinline__ void combine(const Combine &p) {
    if (p.cols % WIDE == 0 && is_aligned(p.made) && is_aligned(p.out)) {
        combine_runs<WIDE, T>(p);
    } else {
        combine_runs<1, T>(p);
    }
}

} // namespace distkv

// A warp a row, or several rows one after another.
extern "C" __global__ void __launch_bounds__(32 * distkv::ROUTE_WARPS) route(const __grid_constant__ distkv::Route p) {
    const auto found = [](uint32_t, uint32_t, uint32_t) {};
    if (p.experts <= 128) {
        distkv::route<128 / 32, distkv::ROUTE_WARPS>(p, found);
    } else {
        distkv::route<512 / 32, distkv::ROUTE_WARPS>(p, found);
    }
}
// One block; also does what `place` does.
extern "C" __global__ void __launch_bounds__(32 * distkv::FEW_ROWS, 1) route_few(const __grid_constant__ distkv::Route p) {
    distkv::route_few(p);
}
// A block an expert.
extern "C" __global__ void __launch_bounds__(32 * distkv::PLACE_WARPS) place(const __grid_constant__ distkv::PlacePicks p) {
    distkv::place(p);
}
// Any grid.
DISTKV_KERNELS(combine, Combine, 256)

// Hopper GEMM (TMA and wgmma) for linear layers with many rows, with a fused epilogue: bias, SwiGLU or residual add.
//
// A persistent thread block computes tiles of up to 128 rows by N features. One producer thread loads the weights,
// starting before the previous kernel has finished; another loads x; two consumer warpgroups compute 64 rows each. The
// two thread blocks of a cluster use the same weights, and each multicasts half of them.
//
// Without split-K every sum runs over K in order, whatever the tile shape, so a row's result does not depend on the
// other rows (batch invariance).
//
// Tensor maps, with 128-byte swizzle and zero fill:
//   weights (in, features), box (64, N); box (64, N / 2) with SwiGLU or in clusters
//   x (in, at least most_rows), box (64, tile_rows)
// Dynamic shared memory: 1024 + stages * DEPTH * (tile_rows + N) * 128 bytes. wgmma always reads 64 rows of x, so the
// allocation must also cover what that overruns in the last slice.
#include "driver/barrier.cuh"
#include "driver/cluster.cuh"
#include "driver/tma.cuh"
#include "gemm/activation.cuh"
#include "driver/mma.cuh"
#include "driver/quad.cuh"
#include "driver/rows.cuh"
#include "driver/wgmma.cuh"

namespace distkv {

// The host builds this struct byte by byte.
struct GemmArgs {
    CUtensorMap weights, x;
    GemmSm90 p;
};

constexpr uint32_t GEMM_THREADS = 320;

#ifdef __CUDA_ARCH_FEAT_SM90_ALL

namespace dense {

enum Epilogue : uint32_t { PLAIN, SWIGLU, ADD, SINGLE };
constexpr uint32_t SLICE = 64, LINE = SLICE * 2; // elements of K per TMA box, and their bytes
constexpr uint32_t MAX_STAGES = 32, WEIGHTS_THREAD = 256, ROWS_THREAD = 288;

__device__ __forceinline__ uint32_t ceil_div(uint32_t a, uint32_t b) { return (a + b - 1) / b; }

struct Tile {
    uint32_t row, result; // first row and output column; a cluster's second tile may be out of range
    uint32_t split;
    uint32_t begin, end; // range of K, in stages
};

// Visits this thread block's tiles. They are rasterized in bands, so that concurrent tiles share rows and weights.
template <uint32_t N, uint32_t DEPTH, class F> __device__ __forceinline__ void for_each_tile(const GemmSm90 &p, F f) {
    const uint32_t results = p.epilogue == SWIGLU ? N / 2 : N, stages = ceil_div(p.in_features, DEPTH * SLICE);
    const uint32_t row_tiles = ceil_div(p.most_rows, p.tile_rows << p.paired), col_tiles = ceil_div(p.results, results);
#pragma unroll 1
    for (uint32_t index = blockIdx.x >> p.paired; index < row_tiles * col_tiles * p.splits; index += gridDim.x >> p.paired) {
        const uint32_t split = index / (row_tiles * col_tiles), rest = index % (row_tiles * col_tiles);
        const uint32_t first = rest / (p.band * col_tiles) * p.band, band = min(p.band, row_tiles - first);
        const uint32_t row = first + (rest - first * col_tiles) % band, column = (rest - first * col_tiles) / band;
        f(Tile{(row << p.paired | blockIdx.x & p.paired) * p.tile_rows, column * results, split, split * stages / p.splits,
               (split + 1) * stages / p.splits});
    }
}

// A thread's position in the pipeline. A stage has slices of 64 elements of K, each with rows of x, then weight rows.
struct Ring {
    const uint32_t base, stages, slice, bytes; // `slice` and `bytes`: bytes per slice and per stage
    uint32_t stage = 0, parity = 0;

    __device__ __forceinline__ uint32_t full() const { return base + stage * 8; }
    __device__ __forceinline__ uint32_t empty() const { return full() + MAX_STAGES * 8; }
    __device__ __forceinline__ uint32_t memory() const { return base + 1024 + stage * bytes; }
    __device__ __forceinline__ void advance() {
        if (++stage == stages) {
            stage = 0, parity ^= 1;
        }
    }
};

// Producer loop, run by one thread for the weights and by another for x.
template <uint32_t N, uint32_t DEPTH, bool WEIGHTS> __device__ __forceinline__ void produce(const GemmArgs &a, Ring ring) {
    const GemmSm90 &p = a.p;
    const CUtensorMap *const map = WEIGHTS ? &a.weights : &a.x;
    const uint32_t lines = WEIGHTS ? N : p.tile_rows, offset = WEIGHTS ? p.tile_rows * LINE : 0;
    const bool multicast = WEIGHTS && p.paired, gates = WEIGHTS && p.epilogue == SWIGLU;
    // The halves of the tile that this thread loads. A tile that is loaded as one box counts as half 0.
    const uint32_t first = multicast ? blockIdx.x % 2 : 0, last = multicast ? first : gates, half_stride = gates ? p.results : lines / 2;
    const uint64_t evict = WEIGHTS && p.most_rows <= 2 * p.tile_rows ? EVICT_FIRST : EVICT_NORMAL;
    bool waited = WEIGHTS && !p.wait_for_weights;
    for_each_tile<N, DEPTH>(p, [&](const Tile &tile) {
        if (!waited) { // after computing the tile's coordinates, so that this work overlaps the wait
            pdl_wait(), waited = true;
        }
#pragma unroll 1
        for (uint32_t stage = tile.begin; stage < tile.end; stage++, ring.advance()) {
            mbarrier_wait(ring.empty(), ring.parity ^ 1);
            mbarrier_expect_tx(ring.full(), DEPTH * lines * LINE);
#pragma unroll 1
            for (uint32_t half = first; half <= last; half++) {
#pragma unroll
                for (uint32_t slice = 0; slice < DEPTH; slice++) {
                    const uint32_t to = ring.memory() + slice * ring.slice + offset + half * lines / 2 * LINE;
                    const uint32_t in = (stage * DEPTH + slice) * SLICE, line = (WEIGHTS ? tile.result : tile.row) + half * half_stride;
                    multicast ? tma_load_2d_multicast(to, map, in, line, ring.full(), evict) : tma_load_2d(to, map, in, line, ring.full(), evict);
                }
            }
        }
    });
}

// A warpgroup's accumulators for one tile. Of every 8 features a lane holds two, in two rows that are 8 apart.
template <class T, uint32_t N> struct Accumulator {
    static constexpr bool RAGGED = N == 32; // supports any number of output columns
    const GemmSm90 &p;
    const Tile &tile;
    float sums[N / 2];

    __device__ __forceinline__ Accumulator(const GemmSm90 &p, const Tile &tile) : p(p), tile(tile) {}

    __device__ __forceinline__ void add_bias() {
#pragma unroll
        for (uint32_t i = 0; i < N / 4; i++) {
            const bool up = p.epilogue == SWIGLU && i >= N / 8;
            const uint32_t result = tile.result + i / 2 * 8 + threadIdx.x % 4 * 2 + i % 2 - (up ? N / 2 : 0);
            const float bias = p.bias[min(result, p.results - 1) + (up ? p.results : 0)];
            sums[i / 2 * 4 + i % 2] += bias, sums[i / 2 * 4 + i % 2 + 2] += bias;
        }
    }

    __device__ __forceinline__ void release(uint32_t empty) const {
        __syncwarp(); // otherwise a late lane could miss the `full` mbarrier's phase
        if (threadIdx.x % 32 <= p.paired) {
            mbarrier_arrive_remote(empty, threadIdx.x % 32);
        }
    }

    template <uint32_t DEPTH> __device__ __forceinline__ void mainloop(Ring &ring, uint32_t group) {
        uint32_t previous_empty = 0; // empty mbarrier of the stage whose wgmmas are in flight
#pragma unroll 1
        for (uint32_t stage = tile.begin; stage < tile.end; stage++) {
            const uint64_t x = smem_descriptor(ring.memory() + group * 64 * LINE, 0, 1024);
            const uint64_t w = smem_descriptor(ring.memory() + p.tile_rows * LINE, 0, 1024);
            mbarrier_wait(ring.full(), ring.parity);
            fence_operand(sums);
            wgmma_fence();
#pragma unroll
            for (uint32_t k = 0; k < DEPTH * 4; k++) {
                const uint32_t on = k / 4 * (ring.slice / 16) + k % 4 * 2;
                Wgmma<T, N>::ss(sums, x + on, w + on, k > 0 || stage > tile.begin);
            }
            wgmma_commit();
            wgmma_wait<1>();
            if (stage > tile.begin) {
                release(previous_empty);
            }
            previous_empty = ring.empty();
            ring.advance();
        }
        wgmma_wait<0>();
        fence_operand(sums);
        release(previous_empty);
    }

    __device__ __forceinline__ uint32_t row() const { return tile.row + threadIdx.x / 32 * 16 + threadIdx.x % 32 / 4; }

    // Stores `value(i)` as T for RESULTS output columns, 16 bytes per lane.
    template <uint32_t RESULTS, class F> __device__ __forceinline__ void store_16bit(uint32_t rows, F value) const {
        const uint32_t quad = threadIdx.x % 4;
#pragma unroll
        for (uint32_t half = 0; half < 2; half++) {
            T *const out = static_cast<T *>(p.out) + uint64_t(row() + half * 8) * p.stride + tile.result;
#pragma unroll
            for (uint32_t first = 0; first < RESULTS; first += 32) {
                uint32_t w[4] = {};
#pragma unroll
                for (uint32_t i = 0; i < 4 && first + i * 8 < RESULTS; i++) {
                    w[i] = pack<T>(value(first / 2 + i * 4 + half * 2), value(first / 2 + i * 4 + half * 2 + 1));
                }
                quad_transpose(w, quad);
                const uint32_t own = first + quad * 8;
                if (row() + half * 8 < rows && own < RESULTS && tile.result + own < p.results) {
                    *reinterpret_cast<uint4 *>(out + own) = make_uint4(w[0], w[1], w[2], w[3]);
                }
            }
        }
    }

    // Calls `put(to, four)` for all accumulators, four f32 at a time.
    template <class F> __device__ __forceinline__ void store_f32(uint32_t rows, F put) const {
        const uint32_t odd = threadIdx.x % 2, own = tile.result + odd * 8 + threadIdx.x % 4 / 2 * 4;
#pragma unroll
        for (uint32_t half = 0; half < 2; half++) {
            float *const out = static_cast<float *>(p.out) + uint64_t(tile.split * p.most_rows + row() + half * 8) * p.stride + own;
#pragma unroll
            for (uint32_t first = 0; first < N; first += 16) {
                const float *const s = sums + first / 2 + half * 2;
                const float a = __shfl_xor_sync(0xffffffff, odd ? s[0] : s[4], 1), b = __shfl_xor_sync(0xffffffff, odd ? s[1] : s[5], 1);
                if (row() + half * 8 < rows && own + first < p.results) {
                    put(reinterpret_cast<float4 *>(out + first), odd ? float4{a, b, s[4], s[5]} : float4{s[0], s[1], a, b});
                }
            }
        }
    }

    __device__ __forceinline__ float activation(uint32_t i) const { return gated<true>(GATING_SILU, sums[i], sums[i + N / 4]); }

    // Scalar stores, for widths and strides that are not multiples of 8.
    __device__ __forceinline__ void store_ragged(uint32_t rows) const {
#pragma unroll
        for (uint32_t i = 0; i < N / 2; i++) {
            const uint32_t own = row() + i / 2 % 2 * 8, result = tile.result + i / 4 * 8 + threadIdx.x % 4 * 2 + i % 2;
            const uint64_t at = uint64_t(tile.split * p.most_rows + own) * p.stride + result;
            if (own >= rows || result >= p.results || (p.epilogue == SWIGLU && i >= N / 4)) {
                continue;
            }
            if (p.epilogue == ADD) {
                static_cast<float *>(p.out)[at] += sums[i];
            } else if (p.epilogue == SINGLE) {
                static_cast<float *>(p.out)[at] = sums[i];
            } else {
                static_cast<T *>(p.out)[at] = from_float<T>(p.epilogue == SWIGLU ? activation(i % (N / 4)) : sums[i]);
            }
        }
    }

    __device__ __forceinline__ void run_epilogue(uint32_t in_use) {
        if (p.bias != nullptr && tile.split == 0) {
            add_bias();
        }
        const uint32_t rows = min(in_use, tile.row + p.tile_rows);
        if (RAGGED && (p.results | p.stride) % 8 != 0) {
            store_ragged(rows);
        } else if (p.epilogue == PLAIN) {
            store_16bit<N>(rows, [&](uint32_t i) { return sums[i]; });
        } else if (p.epilogue == SWIGLU) {
            store_16bit<N / 2>(rows, [&](uint32_t i) { return activation(i); });
        } else if (p.epilogue == ADD) {
            // There is no contention. The atomic lets L2 do the addition, so the thread does not wait for a load.
            store_f32(rows, [](float4 *to, float4 four) { atomicAdd(to, four); });
        } else {
            store_f32(rows, [](float4 *to, float4 four) { *to = four; });
        }
    }
};

} // namespace dense

template <class T, uint32_t N, uint32_t DEPTH> __device__ __forceinline__ void linear_many(const GemmArgs &a) {
    using namespace dense;
    extern __shared__ __align__(1024) uint8_t memory[];
    const GemmSm90 &p = a.p;
    const uint32_t groups = ceil_div(p.tile_rows, 64), slice = (p.tile_rows + N) * LINE;
    const uint32_t group = __shfl_sync(0xffffffff, threadIdx.x / 128, 0); // makes it warp-uniform for the compiler
    Ring ring = {shared_address(memory), p.stages, slice, DEPTH * slice};
    if (threadIdx.x < p.stages) {
        mbarrier_init(ring.full() + threadIdx.x * 8, 2);
        mbarrier_init(ring.empty() + threadIdx.x * 8, 4 * groups << p.paired);
        mbarrier_init_fence();
    } else if (threadIdx.x == WEIGHTS_THREAD) {
        prefetch_tensor_map(&a.weights), prefetch_tensor_map(&a.x);
    }
    __syncthreads();
    if (p.paired) {
        cluster_arrive(), cluster_wait();
    }
    if (group < groups) {
        const uint32_t rows = min(begin_kernel(p.rows), p.most_rows);
        for_each_tile<N, DEPTH>(p, [&](const Tile &tile) {
            Accumulator<T, N> sums(p, tile);
            sums.template mainloop<DEPTH>(ring, group);
            sums.run_epilogue(rows);
        });
    } else if (threadIdx.x == WEIGHTS_THREAD) {
        produce<N, DEPTH, true>(a, ring);
    } else if (threadIdx.x == ROWS_THREAD) {
        produce<N, DEPTH, false>(a, ring);
    }
    if (p.paired) { // the peer may still arrive at this block's mbarriers
        __syncwarp();
        cluster_arrive(), cluster_wait();
    }
}

#else

template <class T, uint32_t N, uint32_t DEPTH> __device__ __forceinline__ void linear_many(const GemmArgs &) {
    __trap(); // requires sm_90a
}

#endif

} // namespace distkv

#define GEMM(N, D, T, name)                                                                                            \
    extern "C" __global__ void __launch_bounds__(distkv::GEMM_THREADS, 1)                                              \
        linear_many_n##N##_d##D##_##name(const __grid_constant__ distkv::GemmArgs a) {                                 \
        distkv::linear_many<T, N, D>(a);                                                                               \
    }
#define GEMM_BOTH(N, D) GEMM(N, D, __nv_bfloat16, bf16) GEMM(N, D, __half, f16)

GEMM_BOTH(32, 4)
GEMM_BOTH(48, 2)
GEMM_BOTH(64, 2)
GEMM_BOTH(96, 2)
GEMM_BOTH(128, 1)
GEMM_BOTH(160, 1)
GEMM_BOTH(192, 1)
GEMM_BOTH(224, 2)
GEMM_BOTH(224, 1)
GEMM_BOTH(256, 1)

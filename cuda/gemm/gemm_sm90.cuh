// Tile scheduling and the TMA pipeline of the Hopper GEMMs (gemm/gemm_sm90.cu, gemm/gemm_sm90_quantized.cu).
#pragma once
#include "driver/barrier.cuh"
#include "driver/rows.cuh"
#include "driver/tma.cuh"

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

} // namespace dense

#endif

} // namespace distkv

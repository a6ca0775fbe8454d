// Linear layers of many rows on Hopper, with what follows them: a bias, SwiGLU, the residual stream.
//
// A block takes tiles of up to 128 rows by N features, one after the other. One thread brings the weights, from
// before the previous kernel has ended, one brings x, and two warpgroups multiply 64 rows each. The two blocks of
// a cluster have tiles of the same weights, and each brings half of those to both.
//
// Without splits a sum is made from the first element of `in` to the last, whatever the tile: a row's results
// then do not depend on the rows beside it.
//
// Tensor maps, 128-byte swizzle, zeros outside:
//   weights (in, features), boxes (64, N); (64, N / 2) with end 1, or in clusters
//   x (in, at least most_rows), boxes (64, tile_rows)
// Dynamic shared memory: 1024 + stages * DEPTH * (tile_rows + N) * 128 bytes. The matrix unit reads 64 rows of x
// however few there are: what those of the last slice reach beyond it must be there too.
#include "driver/barrier.cuh"
#include "driver/cluster.cuh"
#include "driver/tma.cuh"
#include "gemm/activation.cuh"
#include "driver/mma.cuh"
#include "driver/quad.cuh"
#include "driver/rows.cuh"
#include "driver/wgmma.cuh"

namespace distkv {

// The host writes the same bytes.
struct LinearManyArgs {
    CUtensorMap weights, x;
    LinearMany p;
};

constexpr uint32_t MANY_THREADS = 320;

#ifdef __CUDA_ARCH_FEAT_SM90_ALL

namespace dense {

enum End : uint32_t { PLAIN, SWIGLU, ADD, SINGLE };
constexpr uint32_t SLICE = 64, LINE = SLICE * 2; // elements of `in` that a box has; their bytes
constexpr uint32_t MOST_STAGES = 32, WEIGHTS_THREAD = 256, ROWS_THREAD = 288;

__device__ __forceinline__ uint32_t over(uint32_t a, uint32_t b) { return (a + b - 1) / b; }

struct Tile {
    uint32_t row, result; // the first; the second tile of a cluster may lie outside
    uint32_t split;
    uint32_t begin, end; // stages of `in`
};

// The tiles of a block. Those that are under way at one time have few rows and few weights between them.
template <uint32_t N, uint32_t DEPTH, class F> __device__ __forceinline__ void each_tile(const LinearMany &p, F f) {
    const uint32_t results = p.end == SWIGLU ? N / 2 : N, stages = over(p.in_features, DEPTH * SLICE);
    const uint32_t down = over(p.most_rows, p.tile_rows << p.paired), across = over(p.results, results);
#pragma unroll 1
    for (uint32_t index = blockIdx.x >> p.paired; index < down * across * p.splits; index += gridDim.x >> p.paired) {
        const uint32_t split = index / (down * across), rest = index % (down * across);
        const uint32_t first = rest / (p.band * across) * p.band, band = min(p.band, down - first);
        const uint32_t row = first + (rest - first * across) % band, column = (rest - first * across) / band;
        f(Tile{(row << p.paired | blockIdx.x & p.paired) * p.tile_rows, column * results, split, split * stages / p.splits,
               (split + 1) * stages / p.splits});
    }
}

// A thread's place in the ring. Each slice of a stage has rows of x, and then of the weights.
struct Ring {
    const uint32_t base, stages, slice, bytes; // the last two: bytes of a slice, and of a stage
    uint32_t stage = 0, turn = 0;

    __device__ __forceinline__ uint32_t full() const { return base + stage * 8; }
    __device__ __forceinline__ uint32_t empty() const { return full() + MOST_STAGES * 8; }
    __device__ __forceinline__ uint32_t memory() const { return base + 1024 + stage * bytes; }
    __device__ __forceinline__ void advance() {
        if (++stage == stages) {
            stage = 0, turn ^= 1;
        }
    }
};

// By one thread: the weights, or x.
template <uint32_t N, uint32_t DEPTH, bool WEIGHTS> __device__ __forceinline__ void bring(const LinearManyArgs &a, Ring ring) {
    const LinearMany &p = a.p;
    const CUtensorMap *const map = WEIGHTS ? &a.weights : &a.x;
    const uint32_t lines = WEIGHTS ? N : p.tile_rows, place = WEIGHTS ? p.tile_rows * LINE : 0;
    const bool common = WEIGHTS && p.paired, gates = WEIGHTS && p.end == SWIGLU;
    // The halves that it brings; what is not halved is the first.
    const uint32_t first = common ? blockIdx.x % 2 : 0, last = common ? first : gates, apart = gates ? p.results : lines / 2;
    const uint64_t evict = WEIGHTS && p.most_rows <= 2 * p.tile_rows ? EVICT_FIRST : EVICT_NORMAL;
    bool waited = WEIGHTS && !p.widened;
    each_tile<N, DEPTH>(p, [&](const Tile &tile) {
        if (!waited) { // only now: finding the tile takes time too
            wait_for_previous(), waited = true;
        }
#pragma unroll 1
        for (uint32_t stage = tile.begin; stage < tile.end; stage++, ring.advance()) {
            barrier_wait(ring.empty(), ring.turn ^ 1);
            barrier_arrive_expect(ring.full(), DEPTH * lines * LINE);
#pragma unroll 1
            for (uint32_t half = first; half <= last; half++) {
#pragma unroll
                for (uint32_t slice = 0; slice < DEPTH; slice++) {
                    const uint32_t to = ring.memory() + slice * ring.slice + place + half * lines / 2 * LINE;
                    const uint32_t in = (stage * DEPTH + slice) * SLICE, line = (WEIGHTS ? tile.result : tile.row) + half * apart;
                    common ? copy_box_2_to_both(to, map, in, line, ring.full(), evict) : copy_box_2(to, map, in, line, ring.full(), evict);
                }
            }
        }
    });
}

// What a warpgroup makes of a tile. Of each 8 features a lane has two, in two rows that are 8 apart.
template <class T, uint32_t N> struct Sums {
    static constexpr bool RAGGED = N == 32; // takes any number of results
    const LinearMany &p;
    const Tile &tile;
    float sums[N / 2];

    __device__ __forceinline__ Sums(const LinearMany &p, const Tile &tile) : p(p), tile(tile) {}

    __device__ __forceinline__ void add_bias() {
#pragma unroll
        for (uint32_t i = 0; i < N / 4; i++) {
            const bool up = p.end == SWIGLU && i >= N / 8;
            const uint32_t result = tile.result + i / 2 * 8 + threadIdx.x % 4 * 2 + i % 2 - (up ? N / 2 : 0);
            const float bias = p.bias[min(result, p.results - 1) + (up ? p.results : 0)];
            sums[i / 2 * 4 + i % 2] += bias, sums[i / 2 * 4 + i % 2 + 2] += bias;
        }
    }

    __device__ __forceinline__ void give_back(uint32_t empty) const {
        __syncwarp(); // who looked late would not see that a stage was full
        if (threadIdx.x % 32 <= p.paired) {
            barrier_arrive_at(empty, threadIdx.x % 32);
        }
    }

    template <uint32_t DEPTH> __device__ __forceinline__ void multiply(Ring &ring, uint32_t group) {
        uint32_t before = 0; // the barrier of the stage whose products are under way
#pragma unroll 1
        for (uint32_t stage = tile.begin; stage < tile.end; stage++) {
            const uint64_t x = operand(ring.memory() + group * 64 * LINE, 0, 1024);
            const uint64_t w = operand(ring.memory() + p.tile_rows * LINE, 0, 1024);
            barrier_wait(ring.full(), ring.turn);
            pin(sums);
            wgmma_fence();
#pragma unroll
            for (uint32_t k = 0; k < DEPTH * 4; k++) {
                const uint32_t on = k / 4 * (ring.slice / 16) + k % 4 * 2;
                Wgmma<T, N>::ss(sums, x + on, w + on, k > 0 || stage > tile.begin);
            }
            wgmma_commit();
            wgmma_wait<1>();
            if (stage > tile.begin) {
                give_back(before);
            }
            before = ring.empty();
            ring.advance();
        }
        wgmma_wait<0>();
        pin(sums);
        give_back(before);
    }

    __device__ __forceinline__ uint32_t row() const { return tile.row + threadIdx.x / 32 * 16 + threadIdx.x % 32 / 4; }

    // Stores `value(i)` of the sums of so many results as T, 16 bytes a lane.
    template <uint32_t RESULTS, class F> __device__ __forceinline__ void store_narrow(uint32_t rows, F value) const {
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
                gather_runs(w, quad);
                const uint32_t own = first + quad * 8;
                if (row() + half * 8 < rows && own < RESULTS && tile.result + own < p.results) {
                    *reinterpret_cast<uint4 *>(out + own) = make_uint4(w[0], w[1], w[2], w[3]);
                }
            }
        }
    }

    // Calls `put(to, four)` for all sums, in f32.
    template <class F> __device__ __forceinline__ void store_single(uint32_t rows, F put) const {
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

    // One by one.
    __device__ __forceinline__ void store_ragged(uint32_t rows) const {
#pragma unroll
        for (uint32_t i = 0; i < N / 2; i++) {
            const uint32_t own = row() + i / 2 % 2 * 8, result = tile.result + i / 4 * 8 + threadIdx.x % 4 * 2 + i % 2;
            const uint64_t at = uint64_t(tile.split * p.most_rows + own) * p.stride + result;
            if (own >= rows || result >= p.results || (p.end == SWIGLU && i >= N / 4)) {
                continue;
            }
            if (p.end == ADD) {
                static_cast<float *>(p.out)[at] += sums[i];
            } else if (p.end == SINGLE) {
                static_cast<float *>(p.out)[at] = sums[i];
            } else {
                static_cast<T *>(p.out)[at] = from_float<T>(p.end == SWIGLU ? activation(i % (N / 4)) : sums[i]);
            }
        }
    }

    __device__ __forceinline__ void finish(uint32_t in_use) {
        if (p.bias != nullptr && tile.split == 0) {
            add_bias();
        }
        const uint32_t rows = min(in_use, tile.row + p.tile_rows);
        if (RAGGED && (p.results | p.stride) % 8 != 0) {
            store_ragged(rows);
        } else if (p.end == PLAIN) {
            store_narrow<N>(rows, [&](uint32_t i) { return sums[i]; });
        } else if (p.end == SWIGLU) {
            store_narrow<N / 2>(rows, [&](uint32_t i) { return activation(i); });
        } else if (p.end == ADD) {
            // Nobody else adds to these; but the cache does it, and is not waited for.
            store_single(rows, [](float4 *to, float4 four) { atomicAdd(to, four); });
        } else {
            store_single(rows, [](float4 *to, float4 four) { *to = four; });
        }
    }
};

} // namespace dense

template <class T, uint32_t N, uint32_t DEPTH> __device__ __forceinline__ void linear_many(const LinearManyArgs &a) {
    using namespace dense;
    extern __shared__ __align__(1024) uint8_t memory[];
    const LinearMany &p = a.p;
    const uint32_t groups = over(p.tile_rows, 64), slice = (p.tile_rows + N) * LINE;
    const uint32_t group = __shfl_sync(0xffffffff, threadIdx.x / 128, 0); // the compiler sees that lanes agree
    Ring ring = {shared_address(memory), p.stages, slice, DEPTH * slice};
    if (threadIdx.x < p.stages) {
        barrier_init(ring.full() + threadIdx.x * 8, 2);
        barrier_init(ring.empty() + threadIdx.x * 8, 4 * groups << p.paired);
        barrier_init_done();
    } else if (threadIdx.x == WEIGHTS_THREAD) {
        prefetch_map(&a.weights), prefetch_map(&a.x);
    }
    __syncthreads();
    if (p.paired) {
        cluster_arrive(), cluster_wait();
    }
    if (group < groups) {
        const uint32_t rows = min(begin_kernel(p.rows), p.most_rows);
        each_tile<N, DEPTH>(p, [&](const Tile &tile) {
            Sums<T, N> sums(p, tile);
            sums.template multiply<DEPTH>(ring, group);
            sums.finish(rows);
        });
    } else if (threadIdx.x == WEIGHTS_THREAD) {
        bring<N, DEPTH, true>(a, ring);
    } else if (threadIdx.x == ROWS_THREAD) {
        bring<N, DEPTH, false>(a, ring);
    }
    if (p.paired) { // the other block may still give stages back
        __syncwarp();
        cluster_arrive(), cluster_wait();
    }
}

#else

template <class T, uint32_t N, uint32_t DEPTH> __device__ __forceinline__ void linear_many(const LinearManyArgs &) {
    __trap(); // built for sm_90a alone
}

#endif

} // namespace distkv

#define MANY(N, D, T, name)                                                                                            \
    extern "C" __global__ void __launch_bounds__(distkv::MANY_THREADS, 1)                                              \
        linear_many_n##N##_d##D##_##name(const __grid_constant__ distkv::LinearManyArgs a) {                           \
        distkv::linear_many<T, N, D>(a);                                                                                  \
    }
#define MANY_BOTH(N, D) MANY(N, D, __nv_bfloat16, bf16) MANY(N, D, __half, f16)

MANY_BOTH(32, 4)
MANY_BOTH(48, 2)
MANY_BOTH(64, 2)
MANY_BOTH(96, 2)
MANY_BOTH(128, 1)
MANY_BOTH(160, 1)
MANY_BOTH(192, 1)
MANY_BOTH(224, 2)
MANY_BOTH(224, 1)
MANY_BOTH(256, 1)

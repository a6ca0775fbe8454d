// Hopper MoE grouped GEMM (wgmma) for many rows, with the gated activation fused into the epilogue.
//
// Persistent thread blocks claim tiles of 256 features by up to 128 sorted rows. Consecutive tiles share weights, so
// those are read from DRAM once. The producer warpgroup gathers the rows of x and loads the weights; two consumer
// warpgroups compute 128 features each. Features are wgmma's M (a multiple of 64) and rows its N (a multiple of 8).
//
// Each kernel supplies a `Roles` struct:
//   SCHEDULER_THREAD                        the thread that claims tiles
//   PRODUCER_THREADS                        the number of producer threads, starting at thread 0
//   ARRIVALS                                arrival count of a stage's `full` mbarrier
//   PRODUCER_REGISTERS, CONSUMER_REGISTERS  registers per thread
//   produce(f)                              calls f with this thread's producer
//
// A producer has:
//   begin(tile, next)         starts `tile`, which `next` will follow
//   produce(in, to, barrier)  loads 64 elements of K, starting at `in`, into the stage at `to`
//   arrive(barrier)           arrives for a stage without data
#pragma once
#include "driver/barrier.cuh"
#include "driver/tma.cuh"
#include "gemm/activation.cuh"
#include "driver/mma.cuh"
#include "driver/quad.cuh"
#include "driver/rows.cuh"
#include "driver/shared_memory.cuh"
#include "driver/wgmma.cuh"

namespace distkv {

#ifdef __CUDA_ARCH_FEAT_SM90_ALL

namespace moe_gemm {

constexpr uint32_t EXPERTS = 512, NONE = 0xffffffff;
constexpr uint32_t TILE_ROWS = 128, FEATURES = 256, STEP = 64, STAGES = 4; // STEP: elements of K per stage
constexpr uint32_t N_STEP = 16;                                            // granularity of wgmma's N
constexpr uint32_t ROWS_BYTES = TILE_ROWS * STEP * 2, HALF_BYTES = FEATURES / 2 * STEP * 2;
constexpr uint32_t STAGE = ROWS_BYTES + 2 * HALF_BYTES;

struct Work {
    uint32_t first[EXPERTS + 1];  // each expert's first row, in the rows sorted by expert
    uint32_t before[EXPERTS + 1]; // each expert's first tile
    uint32_t tile[STAGES];        // the tile that each stage belongs to
    uint32_t next[2];             // this thread block's next tile, double-buffered
};

// Output columns per tile, and (below) in total.
__device__ __forceinline__ uint32_t tile_results(const MoeGemmSm90 &p) { return p.gated ? FEATURES / 2 : FEATURES; }
__device__ __forceinline__ uint32_t results(const MoeGemmSm90 &p) { return p.gated ? p.out_features / 2 : p.out_features; }

// Distance in output features between a tile's two halves, which are the gate and up features if `p.gated`.
__device__ __forceinline__ uint32_t second_half(const MoeGemmSm90 &p) { return p.gated ? p.out_features / 2 : FEATURES / 2; }

struct Tile {
    uint32_t expert, begin, count, first; // begin, count: sorted rows; first: output column

    __device__ __forceinline__ Tile(const MoeGemmSm90 &p, const Work &work, uint32_t index) {
        uint32_t from = 0, to = p.experts;
        while (to - from > 1) {
            const uint32_t middle = (from + to) / 2;
            (work.before[middle] <= index ? from : to) = middle;
        }
        const uint32_t places = work.first[from + 1] - work.first[from], tiles = (places + TILE_ROWS - 1) / TILE_ROWS;
        const uint32_t per_tile = (places + tiles * N_STEP - 1) / (tiles * N_STEP) * N_STEP; // balances the tile sizes
        const uint32_t rest = index - work.before[from], row = rest % tiles * per_tile;
        expert = from, first = rest / tiles * tile_results(p);
        begin = work.first[from] + row, count = min(places - row, per_tile);
    }
};

// Fills `work.before` from `work.first`. Called by one warp.
__device__ __forceinline__ void count_tiles(const MoeGemmSm90 &p, Work &work) {
    const uint32_t lane = threadIdx.x, columns = (results(p) + tile_results(p) - 1) / tile_results(p);
    uint32_t before = 0;
    for (uint32_t base = 0; base <= p.experts; base += 32) {
        const uint32_t expert = base + lane, places = expert < p.experts ? work.first[expert + 1] - work.first[expert] : 0;
        const uint32_t own = (places + TILE_ROWS - 1) / TILE_ROWS * columns;
        uint32_t inclusive = own; // prefix sum over the lanes
        for (uint32_t step = 1; step < 32; step *= 2) {
            const uint32_t other = __shfl_up_sync(0xffffffff, inclusive, step);
            inclusive += lane >= step ? other : 0;
        }
        if (expert <= p.experts) {
            work.before[expert] = before + inclusive - own;
        }
        before += __shfl_sync(0xffffffff, inclusive, 31);
    }
}

// Dynamic tile scheduler, run by all producer threads. Claims two tiles ahead, to hide the atomic's latency.
template <class Roles, class F> __device__ __forceinline__ void for_each_tile(const MoeGemmSm90 &p, Work &work, F f) {
    const uint32_t count = work.before[p.experts];
    uint32_t index = blockIdx.x, next = index + gridDim.x; // the first two tiles are assigned statically
    for (uint32_t parity = 0; index < count; parity ^= 1) {
        uint32_t claimed = 0;
        if (threadIdx.x == Roles::SCHEDULER_THREAD) {
            claimed = atomicAdd(p.tile_counters, 1);
        }
        f(index, next < count ? next : index);
        if (threadIdx.x == Roles::SCHEDULER_THREAD) {
            work.next[parity] = 2 * gridDim.x + claimed;
        }
        sync_threads(Roles::PRODUCER_THREADS);
        index = next, next = work.next[parity];
    }
}

// A pipeline stage and the parity of its mbarrier phase.
struct PipelineState {
    uint32_t stage = 0, parity = 0;

    __device__ __forceinline__ void advance() {
        if (++stage == STAGES) {
            stage = 0, parity ^= 1;
        }
    }
};

template <class Roles, class B>
__device__ __forceinline__ void produce(const MoeGemmSm90 &p, B &b, Work &work, uint32_t ring, uint32_t full, uint32_t empty) {
    PipelineState at;
    const auto next_stage = [&](uint32_t index) {
        mbarrier_wait(empty + at.stage * 8, at.parity ^ 1);
        __syncwarp(); // otherwise a late lane could miss the `empty` mbarrier's phase
        if (threadIdx.x == Roles::SCHEDULER_THREAD) {
            work.tile[at.stage] = index;
        }
    };
    for_each_tile<Roles>(p, work, [&](uint32_t index, uint32_t next) {
        b.begin(Tile(p, work, index), Tile(p, work, next));
        for (uint32_t in = 0; in < p.in_features; in += STEP) {
            next_stage(index);
            b.produce(in, ring + at.stage * STAGE, full + at.stage * 8);
            at.advance();
        }
    });
    next_stage(NONE);
    b.arrive(full + at.stage * 8);
    if (threadIdx.x == Roles::SCHEDULER_THREAD && atomicAdd(p.tile_counters + 1, 1) + 1 == gridDim.x) { // the last block resets
        p.tile_counters[0] = 0, p.tile_counters[1] = 0;
    }
}

// Gathers rows of x with cp.async, using the first THREADS threads. Each loads 16 bytes of several rows.
template <uint32_t THREADS> struct RowProducer {
    static constexpr uint32_t PER_THREAD = TILE_ROWS * 8 / THREADS, ROW_STEP = THREADS / 8;
    const MoeGemmSm90 &p;
    uint32_t from[PER_THREAD]; // offsets in 16-byte units
    uint32_t count;

    __device__ __forceinline__ explicit RowProducer(const MoeGemmSm90 &p) : p(p) {}

    __device__ __forceinline__ void begin(const Tile &tile, const Tile &) {
        count = tile.count;
#pragma unroll
        for (uint32_t i = 0; i < PER_THREAD; i++) {
            const uint32_t place = tile.begin + min(threadIdx.x / 8 + i * ROW_STEP, tile.count - 1);
            const uint32_t row = p.source != nullptr ? __ldcg(p.source + place) / p.chosen : place;
            from[i] = row * (p.in_features / 8) + threadIdx.x % 8;
        }
    }
    __device__ __forceinline__ void produce(uint32_t in, uint32_t to, uint32_t barrier) const {
        const uint32_t row = threadIdx.x / 8, piece = threadIdx.x % 8, at = to + row * 128 + (piece ^ row % 8) * 16;
        const bool inside = in + piece * 8 < p.in_features;
#pragma unroll
        for (uint32_t i = 0; i < PER_THREAD; i++) {
            if (row + i * ROW_STEP < count) {
                cp_async_16_zfill(inside, at + i * ROW_STEP * 128, static_cast<const uint4 *>(p.x) + (inside ? from[i] + in / 8 : 0));
            }
        }
        mbarrier_arrive_cp_async(barrier);
    }
    __device__ __forceinline__ void arrive(uint32_t barrier) const { mbarrier_arrive(barrier); }
};

// A consumer warp's view of the pipeline.
struct Stages {
    const uint32_t ring, full, empty;
    PipelineState place = {};

    // Waits until the next stage is full, without advancing.
    __device__ __forceinline__ uint32_t peek() const {
        mbarrier_wait(full + place.stage * 8, place.parity);
        return place.stage;
    }
    __device__ __forceinline__ uint32_t acquire() {
        const uint32_t stage = peek();
        fence_async_proxy(); // part of the pipeline stage was not written by TMA
        place.advance();
        return stage;
    }
    __device__ __forceinline__ void release(uint32_t stage) const {
        __syncwarp(); // otherwise a late lane could miss the `full` mbarrier's phase
        if (threadIdx.x % 32 == 0) {
            mbarrier_arrive(empty + stage * 8);
        }
    }
};

// A consumer's accumulators: sums[0] for the first half of the tile's features, sums[1] for the second.
template <class T> struct Accumulator {
    float sums[2][TILE_ROWS / 2];

    // Computes the tile's first N rows.
    template <uint32_t N> __device__ __forceinline__ void mainloop(uint32_t steps, Stages &stages) {
        uint32_t last = 0;
        for (uint32_t step = 0; step < steps; step++) {
            const uint32_t stage = stages.acquire(), from = stages.ring + stage * STAGE;
            const uint32_t features = from + ROWS_BYTES + (threadIdx.x / 128 - 1) * 64 * 128;
            const uint64_t x = smem_descriptor(from, 0, 1024), w = smem_descriptor(features, 0, 1024);
            fence_operand(sums[0]), fence_operand(sums[1]);
            wgmma_fence();
#pragma unroll
            for (uint32_t k = 0; k < STEP / 16; k++) {
#pragma unroll
                for (uint32_t half = 0; half < 2; half++) {
                    Wgmma<T, N>::ss(reinterpret_cast<float (&)[N / 2]>(sums[half]), w + half * (HALF_BYTES / 16) + k * 2, x + k * 2, step + k > 0);
                }
            }
            wgmma_commit();
            wgmma_wait<1>();
            if (step > 0) {
                stages.release(last);
            }
            last = stage;
        }
        wgmma_wait<0>();
        fence_operand(sums[0]), fence_operand(sums[1]);
        stages.release(last);
    }

    // Runs the mainloop with the smallest N that covers `places` rows.
    template <uint32_t N = TILE_ROWS> __device__ __forceinline__ void dispatch_mainloop(uint32_t places, uint32_t steps, Stages &stages) {
        if constexpr (N > N_STEP) {
            if (places <= N - N_STEP) {
                return dispatch_mainloop<N - N_STEP>(places, steps, stages);
            }
        }
        mainloop<N>(steps, stages);
    }

    // Stores `value(eight, i)`, the packed outputs for accumulators i and i + 1: two rows of this lane's feature
    // (`eight` = 0) or of the feature 8 further (1).
    template <class F>
    __device__ __forceinline__ void store(const MoeGemmSm90 &p, const Tile &at, uint32_t first, F value) const {
        const uint32_t lane = threadIdx.x % 32, quad = lane % 4, feature = first + quad % 2 * 8;
#pragma unroll
        for (uint32_t n = 0; n < TILE_ROWS / 8; n += 2) {
            if (n * 8 < at.count) {
                uint32_t w[4];
#pragma unroll
                for (uint32_t i = 0; i < 4; i++) {
                    w[i] = transpose(value(i % 2, (n + i / 2) * 4 + i % 2 * 2));
                }
                quad_transpose(w, quad);
                const uint32_t place = (n + quad / 2) * 8 + lane / 4;
                if (place < at.count && feature < results(p)) {
                    T *const row = static_cast<T *>(p.out) + uint64_t(at.begin + place) * results(p);
                    *reinterpret_cast<uint4 *>(row + feature) = make_uint4(w[0], w[1], w[2], w[3]);
                }
            }
        }
    }

    __device__ __forceinline__ void run_epilogue(const MoeGemmSm90 &p, const Tile &at) const {
        const uint32_t first = at.first + (threadIdx.x / 32 - 4) * 16, own = first + threadIdx.x % 32 / 4;
        const float *const bias = reinterpret_cast<const float *>(p.weights[2 * at.expert + 1]);
        float biases[2][2];
#pragma unroll
        for (uint32_t i = 0; i < 4; i++) {
            const uint32_t feature = own + i % 2 * 8;
            const bool valid = bias != nullptr && feature + (p.gated ? 0 : i / 2 * FEATURES / 2) < results(p);
            biases[i / 2][i % 2] = valid ? bias[feature + i / 2 * second_half(p)] : 0;
        }
        const auto sum = [&](uint32_t half, uint32_t eight, uint32_t i) { return sums[half][i] + biases[half][eight]; };
        if (p.gated) {
            store(p, at, first, [&](uint32_t eight, uint32_t i) {
                return pack<T>(gated<true>(p.gating, sum(0, eight, i), sum(1, eight, i)),
                               gated<true>(p.gating, sum(0, eight, i + 1), sum(1, eight, i + 1)));
            });
        } else {
#pragma unroll
            for (uint32_t half = 0; half < 2; half++) {
                store(p, at, first + half * FEATURES / 2, [&](uint32_t eight, uint32_t i) {
                    return pack<T>(sum(half, eight, i), sum(half, eight, i + 1));
                });
            }
        }
    }
};

template <class T>
__device__ __forceinline__ void consume(const MoeGemmSm90 &p, const Work &work, uint32_t ring, uint32_t full, uint32_t empty) {
    const uint32_t steps = (p.in_features + STEP - 1) / STEP;
    Stages stages = {ring, full, empty};
    while (true) {
        const uint32_t index = work.tile[stages.peek()];
        if (index == NONE) {
            return;
        }
        const Tile at(p, work, index);
        Accumulator<T> sums;
        sums.dispatch_mainloop(at.count, steps, stages);
        sums.run_epilogue(p, at);
    }
}

// Kernel body for 384 threads. The caller declares the shared memory.
template <class T, class Roles>
__device__ __forceinline__ void run(const MoeGemmSm90 &p, const Roles &roles, uint8_t *memory, Work &work) {
    // A thread block starts with 168 registers per thread, and setmaxnreg.inc blocks until enough are free.
    static_assert(Roles::PRODUCER_REGISTERS + 2 * Roles::CONSUMER_REGISTERS <= 3 * 168, "exceeds the register budget");
    const uint32_t full = shared_address(memory), empty = full + STAGES * 8, ring = full + 1024;
    if (threadIdx.x == 0) {
        for (uint32_t i = 0; i < STAGES; i++) {
            mbarrier_init(full + i * 8, Roles::ARRIVALS);
            mbarrier_init(empty + i * 8, 8); // one per consumer warp
        }
        mbarrier_init_fence();
    }
    begin_kernel();
    for (uint32_t expert = threadIdx.x; expert <= p.experts; expert += 384) {
        work.first[expert] = __ldcg(p.first + expert);
    }
    __syncthreads();
    if (threadIdx.x < 32) {
        count_tiles(p, work);
    }
    __syncthreads();
    if (threadIdx.x < 128) {
        setmaxnreg_dec<Roles::PRODUCER_REGISTERS>();
        roles.produce([&](auto &&producer) { produce<Roles>(p, producer, work, ring, full, empty); });
    } else {
        setmaxnreg_inc<Roles::CONSUMER_REGISTERS>();
        consume<T>(p, work, ring, full, empty);
    }
}

} // namespace moe_gemm

#endif // __CUDA_ARCH_FEAT_SM90_ALL

} // namespace distkv

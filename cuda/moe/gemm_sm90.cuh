// Linear layers of experts with many rows, as in a prompt, on Hopper: each multiplies the places that
// are its own, and what its gates leave is made of the sums.
//
// A block takes one tile of 256 features by up to 128 places after the other, whichever is next. Those
// that follow each other are of the same weights, so these come from memory once. The first warpgroup
// brings x, row by row as the places say, and the weights; two others multiply 128 features each. These are
// the rows of the matrix unit's results, as it takes a multiple of 64 of them, but any 8 places.
//
// A kernel says who brings what, by a struct Roles:
//   DRAWS                the thread that asks for the next tile
//   BRING                threads that bring, from the first on
//   ARRIVALS             how often these report a stage
//   R_BRING, R_MULTIPLY  registers of a thread that brings, and of one that multiplies
//   bring(f)             calls f(B), with what this thread brings
//
// What a thread brings is a struct B:
//   begin(tile, next)        this tile is next, and behind it that one
//   bring(in, to, barrier)   64 elements of `in`, to a stage
//   arrive(barrier)          reports a stage that has none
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

namespace many {

constexpr uint32_t EXPERTS = 512, NONE = 0xffffffff;
constexpr uint32_t PLACES = 128, FEATURES = 256, STEP = 64, STAGES = 4; // of a tile; elements of `in` a stage
constexpr uint32_t SOME = 16;                                           // places that the matrix unit takes more or fewer
constexpr uint32_t ROWS_BYTES = PLACES * STEP * 2, HALF_BYTES = FEATURES / 2 * STEP * 2;
constexpr uint32_t STAGE = ROWS_BYTES + 2 * HALF_BYTES;

struct Work {
    uint32_t first[EXPERTS + 1];  // places of the experts before each
    uint32_t before[EXPERTS + 1]; // their tiles
    uint32_t tile[STAGES];        // that a stage is of
    uint32_t next[2];             // tile of this block
};

// The features of a tile that come out, and those of all.
__device__ __forceinline__ uint32_t tile_results(const ExpertsMany &p) { return p.gated ? FEATURES / 2 : FEATURES; }
__device__ __forceinline__ uint32_t results(const ExpertsMany &p) { return p.gated ? p.out_features / 2 : p.out_features; }

// From a feature of the first half of a tile to that of the second.
__device__ __forceinline__ uint32_t second_half(const ExpertsMany &p) { return p.gated ? p.out_features / 2 : FEATURES / 2; }

struct Tile {
    uint32_t expert, begin, count, first; // places; its first result

    __device__ __forceinline__ Tile(const ExpertsMany &p, const Work &work, uint32_t index) {
        uint32_t from = 0, to = p.experts;
        while (to - from > 1) {
            const uint32_t middle = (from + to) / 2;
            (work.before[middle] <= index ? from : to) = middle;
        }
        const uint32_t places = work.first[from + 1] - work.first[from], tiles = (places + PLACES - 1) / PLACES;
        const uint32_t each = (places + tiles * SOME - 1) / (tiles * SOME) * SOME; // none has many more than another
        const uint32_t rest = index - work.before[from], row = rest % tiles * each;
        expert = from, first = rest / tiles * tile_results(p);
        begin = work.first[from] + row, count = min(places - row, each);
    }
};

// By one warp, once it is known where the experts' places begin.
__device__ __forceinline__ void count_tiles(const ExpertsMany &p, Work &work) {
    const uint32_t lane = threadIdx.x, columns = (results(p) + tile_results(p) - 1) / tile_results(p);
    uint32_t before = 0;
    for (uint32_t base = 0; base <= p.experts; base += 32) {
        const uint32_t expert = base + lane, places = expert < p.experts ? work.first[expert + 1] - work.first[expert] : 0;
        const uint32_t own = (places + PLACES - 1) / PLACES * columns;
        uint32_t with = own; // those of the lanes before
        for (uint32_t step = 1; step < 32; step *= 2) {
            const uint32_t other = __shfl_up_sync(0xffffffff, with, step);
            with += lane >= step ? other : 0;
        }
        if (expert <= p.experts) {
            work.before[expert] = before + with - own;
        }
        before += __shfl_sync(0xffffffff, with, 31);
    }
}

// The tiles of a block, one after another, by all that bring. Which is the next but one is asked ahead.
template <class Roles, class F> __device__ __forceinline__ void each_tile(const ExpertsMany &p, Work &work, F f) {
    const uint32_t count = work.before[p.experts];
    uint32_t index = blockIdx.x, next = index + gridDim.x; // the first two are not drawn
    for (uint32_t turn = 0; index < count; turn ^= 1) {
        uint32_t drawn = 0;
        if (threadIdx.x == Roles::DRAWS) {
            drawn = atomicAdd(p.drawn, 1);
        }
        f(index, next < count ? next : index);
        if (threadIdx.x == Roles::DRAWS) {
            work.next[turn] = 2 * gridDim.x + drawn;
        }
        sync_threads(Roles::BRING);
        index = next, next = work.next[turn];
    }
}

// A stage of the ring, and whether it was used an odd number of times.
struct Place {
    uint32_t stage = 0, turn = 0;

    __device__ __forceinline__ void advance() {
        if (++stage == STAGES) {
            stage = 0, turn ^= 1;
        }
    }
};

template <class Roles, class B>
__device__ __forceinline__ void bring(const ExpertsMany &p, B &b, Work &work, uint32_t ring, uint32_t full, uint32_t empty) {
    Place at;
    const auto next_stage = [&](uint32_t index) {
        barrier_wait(empty + at.stage * 8, at.turn ^ 1);
        __syncwarp(); // who looked late would not see that a stage was empty
        if (threadIdx.x == Roles::DRAWS) {
            work.tile[at.stage] = index;
        }
    };
    each_tile<Roles>(p, work, [&](uint32_t index, uint32_t next) {
        b.begin(Tile(p, work, index), Tile(p, work, next));
        for (uint32_t in = 0; in < p.in_features; in += STEP) {
            next_stage(index);
            b.bring(in, ring + at.stage * STAGE, full + at.stage * 8);
            at.advance();
        }
    });
    next_stage(NONE);
    b.arrive(full + at.stage * 8);
    if (threadIdx.x == Roles::DRAWS && atomicAdd(p.drawn + 1, 1) + 1 == gridDim.x) { // nobody draws any more
        p.drawn[0] = 0, p.drawn[1] = 0;
    }
}

// Rows of x, by so many threads from the first on: each has 16 bytes of some of them.
template <uint32_t THREADS> struct Rows {
    static constexpr uint32_t OWN = PLACES * 8 / THREADS, APART = THREADS / 8;
    const ExpertsMany &p;
    uint32_t from[OWN]; // in 16 bytes
    uint32_t count;

    __device__ __forceinline__ explicit Rows(const ExpertsMany &p) : p(p) {}

    __device__ __forceinline__ void begin(const Tile &tile, const Tile &) {
        count = tile.count;
#pragma unroll
        for (uint32_t i = 0; i < OWN; i++) {
            const uint32_t place = tile.begin + min(threadIdx.x / 8 + i * APART, tile.count - 1);
            const uint32_t row = p.source != nullptr ? __ldcg(p.source + place) / p.chosen : place;
            from[i] = row * (p.in_features / 8) + threadIdx.x % 8;
        }
    }
    __device__ __forceinline__ void bring(uint32_t in, uint32_t to, uint32_t barrier) const {
        const uint32_t row = threadIdx.x / 8, piece = threadIdx.x % 8, at = to + row * 128 + (piece ^ row % 8) * 16;
        const bool inside = in + piece * 8 < p.in_features;
#pragma unroll
        for (uint32_t i = 0; i < OWN; i++) {
            if (row + i * APART < count) {
                copy_16_if(inside, at + i * APART * 128, static_cast<const uint4 *>(p.x) + (inside ? from[i] + in / 8 : 0));
            }
        }
        barrier_arrive_copies(barrier);
    }
    __device__ __forceinline__ void arrive(uint32_t barrier) const { barrier_arrive(barrier); }
};

// The ring, for a warp that multiplies.
struct Stages {
    const uint32_t ring, full, empty;
    Place place = {};

    // The next, which is there once this returns.
    __device__ __forceinline__ uint32_t peek() const {
        barrier_wait(full + place.stage * 8, place.turn);
        return place.stage;
    }
    __device__ __forceinline__ uint32_t take() {
        const uint32_t stage = peek();
        fence_async_proxy(); // not all was brought by the copy engine
        place.advance();
        return stage;
    }
    __device__ __forceinline__ void give(uint32_t stage) const {
        __syncwarp(); // who looked late would not see that a stage was full
        if (threadIdx.x % 32 == 0) {
            barrier_arrive(empty + stage * 8);
        }
    }
};

// What two warpgroups make of a tile: sums[0] is of features of the first half, sums[1] of the second.
template <class T> struct Sums {
    float sums[2][PLACES / 2];

    // Of the first N places.
    template <uint32_t N> __device__ __forceinline__ void multiply(uint32_t steps, Stages &stages) {
        uint32_t last = 0;
        for (uint32_t step = 0; step < steps; step++) {
            const uint32_t stage = stages.take(), from = stages.ring + stage * STAGE;
            const uint32_t features = from + ROWS_BYTES + (threadIdx.x / 128 - 1) * 64 * 128;
            const uint64_t x = operand(from, 0, 1024), w = operand(features, 0, 1024);
            pin(sums[0]), pin(sums[1]);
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
                stages.give(last);
            }
            last = stage;
        }
        wgmma_wait<0>();
        pin(sums[0]), pin(sums[1]);
        stages.give(last);
    }

    // Of no more places than there are, but for a few.
    template <uint32_t N = PLACES> __device__ __forceinline__ void multiply_some(uint32_t places, uint32_t steps, Stages &stages) {
        if constexpr (N > SOME) {
            if (places <= N - SOME) {
                return multiply_some<N - SOME>(places, steps, stages);
            }
        }
        multiply<N>(steps, stages);
    }

    // Stores what `value(eight, i)` makes of the sums i and i + 1: two places of this lane's feature, or of the eighth
    // behind it.
    template <class F>
    __device__ __forceinline__ void store(const ExpertsMany &p, const Tile &at, uint32_t first, F value) const {
        const uint32_t lane = threadIdx.x % 32, quad = lane % 4, feature = first + quad % 2 * 8;
#pragma unroll
        for (uint32_t n = 0; n < PLACES / 8; n += 2) {
            if (n * 8 < at.count) {
                uint32_t w[4];
#pragma unroll
                for (uint32_t i = 0; i < 4; i++) {
                    w[i] = transpose(value(i % 2, (n + i / 2) * 4 + i % 2 * 2));
                }
                gather_runs(w, quad);
                const uint32_t place = (n + quad / 2) * 8 + lane / 4;
                if (place < at.count && feature < results(p)) {
                    T *const row = static_cast<T *>(p.out) + uint64_t(at.begin + place) * results(p);
                    *reinterpret_cast<uint4 *>(row + feature) = make_uint4(w[0], w[1], w[2], w[3]);
                }
            }
        }
    }

    __device__ __forceinline__ void finish(const ExpertsMany &p, const Tile &at) const {
        const uint32_t first = at.first + (threadIdx.x / 32 - 4) * 16, own = first + threadIdx.x % 32 / 4;
        const float *const bias = reinterpret_cast<const float *>(p.weights[2 * at.expert + 1]);
        float biases[2][2];
#pragma unroll
        for (uint32_t i = 0; i < 4; i++) {
            const uint32_t feature = own + i % 2 * 8;
            const bool is = bias != nullptr && feature + (p.gated ? 0 : i / 2 * FEATURES / 2) < results(p);
            biases[i / 2][i % 2] = is ? bias[feature + i / 2 * second_half(p)] : 0;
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
__device__ __forceinline__ void multiply_tiles(const ExpertsMany &p, const Work &work, uint32_t ring, uint32_t full, uint32_t empty) {
    const uint32_t steps = (p.in_features + STEP - 1) / STEP;
    Stages stages = {ring, full, empty};
    while (true) {
        const uint32_t index = work.tile[stages.peek()];
        if (index == NONE) {
            return;
        }
        const Tile at(p, work, index);
        Sums<T> sums;
        sums.multiply_some(at.count, steps, stages);
        sums.finish(p, at);
    }
}

// All of a kernel of 384 threads but its memory.
template <class T, class Roles>
__device__ __forceinline__ void run(const ExpertsMany &p, const Roles &roles, uint8_t *memory, Work &work) {
    // Of 65,536 a block begins with 168 for each thread, and who wants more waits until they are there.
    static_assert(Roles::R_BRING + 2 * Roles::R_MULTIPLY <= 3 * 168, "registers that a block does not have");
    const uint32_t full = shared_address(memory), empty = full + STAGES * 8, ring = full + 1024;
    if (threadIdx.x == 0) {
        for (uint32_t i = 0; i < STAGES; i++) {
            barrier_init(full + i * 8, Roles::ARRIVALS);
            barrier_init(empty + i * 8, 8); // the warps that multiply
        }
        barrier_init_done();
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
        registers_less<Roles::R_BRING>();
        roles.bring([&](auto &&brought) { bring<Roles>(p, brought, work, ring, full, empty); });
    } else {
        registers_more<Roles::R_MULTIPLY>();
        multiply_tiles<T>(p, work, ring, full, empty);
    }
}

} // namespace many

#endif // __CUDA_ARCH_FEAT_SM90_ALL

} // namespace distkv

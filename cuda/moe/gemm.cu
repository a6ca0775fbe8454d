// Linear layers of experts with many rows, as in a prompt: each multiplies those that are its
// own, 128 rows by 128 features a block, through shared memory. Blocks that follow each other are
// of one expert, so its weights come from memory once. How many there are only the device knows:
// the last ones may find nothing to do.
#include "moe/assignment.cuh"
#include "driver/mma.cuh"
#include "driver/rows.cuh"
#include "driver/shared_memory.cuh"
#include "moe/quantized.cuh"

namespace distkv {

template <class T> __device__ __forceinline__ const T *row_of(const ExpertsLinear &p, uint32_t place) {
    const uint32_t row = p.source != nullptr ? p.source[place] / p.chosen : place;
    return static_cast<const T *>(p.x) + uint64_t(row) * p.in_features;
}

__device__ __forceinline__ const float *bias_of(const ExpertsLinear &p, uint32_t expert) {
    return reinterpret_cast<const float *>(p.weights[2 * expert + 1]);
}

constexpr uint32_t ROWS = 128; // rows, and features, of a block
constexpr uint32_t THREADS = 256;
constexpr uint32_t STEP = 32;
constexpr uint32_t STAGES = 4;
constexpr uint32_t HALF = ROWS * STEP * 2, STAGE = 2 * HALF; // bytes
constexpr uint32_t PIECES = STEP / 8;                        // of 16 bytes, of a row
constexpr uint32_t OWN = ROWS * PIECES / THREADS;            // pieces of either half that a thread brings

// Where a piece of a row lies, so that eight rows of a matrix meet no bank twice.
__device__ __forceinline__ uint32_t piece_at(uint32_t row, uint32_t piece) {
    return row * (STEP * 2) + (piece ^ row / 2 % 4) * 16;
}

// The products of a block's rows and features, a stage at a time; then `done(row, feature, a, b)` with two
// features that follow each other.
template <class T> struct Products {
    float c[4][4][4] = {};

    // A warp has 64 rows by 32 features.
    __device__ __forceinline__ void add(uint32_t x, uint32_t w) {
        const uint32_t warp = threadIdx.x / 32, lane = threadIdx.x % 32, rows = warp / 4 * 64, features = warp % 4 * 32;
#pragma unroll
        for (uint32_t half = 0; half < STEP / 16; half++) {
            uint32_t a[4][4], b[2][4];
#pragma unroll
            for (uint32_t m = 0; m < 4; m++) {
                load_matrices(a[m], x + piece_at(rows + m * 16 + lane % 16, half * 2 + lane / 16));
            }
#pragma unroll
            for (uint32_t n = 0; n < 2; n++) {
                load_matrices(b[n], w + piece_at(features + n * 16 + lane / 16 * 8 + lane % 8, half * 2 + lane / 8 % 2));
            }
#pragma unroll
            for (uint32_t m = 0; m < 4; m++) {
#pragma unroll
                for (uint32_t n = 0; n < 4; n++) {
                    multiply<T>(c[m][n], a[m], b[n / 2][n % 2 * 2], b[n / 2][n % 2 * 2 + 1]);
                }
            }
        }
    }
    template <class Done> __device__ __forceinline__ void give(Done done) {
        const uint32_t warp = threadIdx.x / 32, lane = threadIdx.x % 32;
#pragma unroll
        for (uint32_t m = 0; m < 4; m++) {
#pragma unroll
            for (uint32_t n = 0; n < 4; n++) {
                const uint32_t row = warp / 4 * 64 + m * 16 + lane / 4, feature = warp % 4 * 32 + n * 8 + lane % 4 * 2;
                done(row, feature, c[m][n][0], c[m][n][1]);
                done(row + 8, feature, c[m][n][2], c[m][n][3]);
            }
        }
    }
};

// `S`: the Strip of quantised weights, which a thread for each feature widens into the stages; else T.
template <class T, class S = T> __device__ __forceinline__ void experts_linear(const ExpertsLinear &p) {
    constexpr bool PACKED = !__is_same(S, T);
    static_assert(STEP == STRIP, "a strip a stage");
    extern __shared__ __align__(1024) uint8_t memory[];
    begin_kernel();
    const Tile tile = tile_of(p.first, p.experts, ROWS, blockIdx.y);
    const uint32_t expert = tile.expert, begin = tile.begin, end = tile.end, in = p.in_features;
    if (begin == end) {
        return;
    }
    const uint32_t ring = shared_address(memory), block = blockIdx.x * ROWS;
    const uint32_t row = threadIdx.x / PIECES, piece = threadIdx.x % PIECES;
    const T *weights = reinterpret_cast<const T *>(p.weights[2 * expert]);
    // A thread brings a piece of some rows of either.
    const T *from[2][OWN];
#pragma unroll
    for (uint32_t i = 0; i < OWN; i++) {
        const uint32_t at = row + i * (ROWS / OWN);
        from[0][i] = begin + at < end ? row_of<T>(p, begin + at) : nullptr;
        from[1][i] = block + at < p.out_features ? weights + uint64_t(block + at) * in : nullptr;
    }
    const uint32_t steps = (in + STEP - 1) / STEP;
    [[maybe_unused]] S strip; // of the next stage
    const auto read = [&]([[maybe_unused]] uint32_t step) {
        if constexpr (PACKED) {
            const uint32_t feature = min(block + threadIdx.x, p.out_features - 1);
            if (threadIdx.x < ROWS && step < steps) {
                strip.read(p.coding, reinterpret_cast<const uint8_t *>(weights) + feature * p.feature_bytes, step / 4, step % 4);
            }
        }
    };
    read(0);
    const auto bring = [&](uint32_t step) {
        const uint32_t k = step * STEP + piece * 8, to = ring + step % STAGES * STAGE;
        if (step < steps) {
#pragma unroll
            for (uint32_t i = 0; i < (PACKED ? OWN : 2 * OWN); i++) {
                const T *its = from[i / OWN][i % OWN];
                const bool is = its != nullptr && k < in;
                copy_16_if(is, to + i / OWN * HALF + piece_at(row + i % OWN * (ROWS / OWN), piece), is ? its + k : weights);
            }
            if constexpr (PACKED) {
#pragma unroll
                for (uint32_t word = 0; word < PIECES && threadIdx.x < ROWS; word++) {
                    shared_store_4(to + HALF + piece_at(threadIdx.x, word), strip.widen(p.coding, word));
                }
            }
            read(step + 1);
        }
        copies_commit();
    };
    for (uint32_t step = 0; step + 1 < STAGES; step++) {
        bring(step);
    }
    Products<T> products;
    for (uint32_t step = 0; step < steps; step++) {
        copies_wait<STAGES - 2>();
        __syncthreads(); // all see the stage, and nobody reads the one before any more
        bring(step + STAGES - 1);
        const uint32_t x = ring + step % STAGES * STAGE;
        products.add(x, x + HALF);
    }
    const float *bias = bias_of(p, expert);
    products.give([&](uint32_t row, uint32_t own, float a, float b) {
        const uint32_t place = begin + row, feature = block + own;
        if (place < end && feature < p.out_features) { // which are even
            a += bias != nullptr ? bias[feature] : 0.0f, b += bias != nullptr ? bias[feature + 1] : 0.0f;
            T *const out = static_cast<T *>(p.out) + uint64_t(place) * p.out_features + feature;
            *reinterpret_cast<uint32_t *>(out) = pack<T>(a, b);
        }
    });
}

template <class T> __device__ __forceinline__ void experts_linear_packed(const ExpertsLinear &p) {
    with_strip<T>(p.coding, [&](auto strip) { experts_linear<T, decltype(strip)>(p); });
}

} // namespace distkv

// 128 features a block along x; along y as many tiles of 128 places as there may be. 65536 bytes of
// dynamic shared memory.
DISTKV_KERNELS(experts_linear, ExpertsLinear, distkv::THREADS, 2)
DISTKV_KERNELS(experts_linear_packed, ExpertsLinear, distkv::THREADS, 1)

// Experts with many rows (moe/gemm_sm90.cuh) whose weights are quantised (moe/quantized.cuh): who brings them widens
// them into the ring.
#include "moe/gemm_sm90.cuh"
#include "moe/quantized.cuh"

namespace distkv {

#ifdef __CUDA_ARCH_FEAT_SM90_ALL

namespace many {

// Rows of x, and a strip of every 64th feature of the tile, by every thread. The strips of the next stage are on
// their way from the L2 cache meanwhile, and later ones to it.
template <class S> struct Widened {
    static constexpr uint32_t OWN = FEATURES / 64, AHEAD = 256; // features; bytes of each
    const ExpertsMany &p;
    Rows<128> rows;
    const uint8_t *weights, *following; // of this tile's expert, and of the next one's
    uint32_t first, following_first;
    S strips[OWN];

    __device__ __forceinline__ explicit Widened(const ExpertsMany &p) : p(p), rows(p) {}

    // The last feature stands for those that the matrix lacks: their sums are not stored.
    __device__ __forceinline__ const uint8_t *feature(const uint8_t *weights, uint32_t first, uint32_t i) const {
        const uint32_t its = first + i / 2 * second_half(p) + i % 2 * 64 + threadIdx.x / 2;
        return weights + min(its, p.out_features - 1) * p.feature_bytes;
    }
    __device__ __forceinline__ void read(uint32_t i, uint32_t in) {
        strips[i].read(p.coding, feature(weights, first, i), in / PACKED_CHUNK, in / STRIP % 4 + threadIdx.x % 2);
    }
    __device__ __forceinline__ void fetch_ahead(uint32_t in) const {
        const uint32_t stage = S::chunk_bytes(p.coding) / 2, at = in / STEP * stage + AHEAD;
        const bool beyond = at >= p.feature_bytes;
        const uint32_t offset = beyond ? at - p.feature_bytes : at;
        if (offset % 128 < stage && offset < p.feature_bytes) {
#pragma unroll
            for (uint32_t i = 0; i < OWN; i += 2) {
                fetch_line(feature(beyond ? following : weights, beyond ? following_first : first, i + threadIdx.x % 2) + offset / 128 * 128);
            }
        }
    }

    __device__ __forceinline__ void begin(const Tile &tile, const Tile &next) {
        weights = reinterpret_cast<const uint8_t *>(p.weights[2 * tile.expert]), first = tile.first;
        following = reinterpret_cast<const uint8_t *>(p.weights[2 * next.expert]), following_first = next.first;
#pragma unroll
        for (uint32_t i = 0; i < OWN; i++) {
            read(i, 0);
        }
        rows.begin(tile, next);
    }
    __device__ __forceinline__ void bring(uint32_t in, uint32_t to, uint32_t barrier) {
        S now[OWN];
#pragma unroll
        for (uint32_t i = 0; i < OWN; i++) {
            now[i] = strips[i];
        }
        const auto read_next = [&] {
#pragma unroll
            for (uint32_t i = 0; i < OWN; i++) {
                read(i, in + STEP < p.in_features ? in + STEP : in);
            }
        };
        if (S::PLANES == 1) { // else there are no registers for both
            read_next();
        }
        const uint32_t row = threadIdx.x / 2;
#pragma unroll
        for (uint32_t i = 0; i < OWN * 4; i++) {
            const uint32_t piece = threadIdx.x % 2 * 4 + i % 4;
            shared_store_4(to + ROWS_BYTES + (i / 4 * 64 + row) * 128 + (piece ^ row % 8) * 16, now[i / 4].widen(p.coding, i % 4));
        }
        report(barrier);
        if (S::PLANES > 1) {
            read_next();
        }
        rows.bring(in, to, barrier);
        fetch_ahead(in);
    }
    __device__ __forceinline__ void report(uint32_t barrier) const {
        __syncwarp();
        if (threadIdx.x % 32 == 0) {
            barrier_arrive(barrier);
        }
    }
    __device__ __forceinline__ void arrive(uint32_t barrier) const { rows.arrive(barrier), report(barrier); }
};

template <class T> struct Packed {
    static constexpr uint32_t DRAWS = 0, BRING = 128, ARRIVALS = 132, R_BRING = 152, R_MULTIPLY = 176;
    const ExpertsMany &p;

    template <class F> __device__ __forceinline__ void bring(F f) const {
        with_strip<T>(p.coding, [&](auto strip) { f(Widened<decltype(strip)>(p)); });
    }
};

} // namespace many

template <class T> __device__ __forceinline__ void experts_many_packed(const ExpertsMany &p) {
    extern __shared__ __align__(1024) uint8_t memory[];
    __shared__ many::Work work;
    many::run<T>(p, many::Packed<T>{p}, memory, work);
}

#else

template <class T> __device__ __forceinline__ void experts_many_packed(const ExpertsMany &) {
    __trap(); // built for sm_90a alone
}

#endif

} // namespace distkv

// As `experts_many`.
DISTKV_KERNELS(experts_many_packed, ExpertsMany, 384, 1)

// Hopper MoE grouped GEMM (moe/gemm_sm90.cuh) for quantized weights (moe/quantized.cuh). The producer warpgroup
// dequantizes them into the pipeline's stages.
#include "moe/gemm_sm90.cuh"
#include "moe/quantized.cuh"

namespace distkv {

#ifdef __CUDA_ARCH_FEAT_SM90_ALL

namespace moe_gemm {

// Each thread loads rows of x and dequantizes one strip (32 weights) of every 64th output feature of the tile.
// Meanwhile the next pipeline stage's strips are loaded into registers, and later ones are prefetched into L2.
template <class S> struct DequantProducer {
    static constexpr uint32_t PER_THREAD = FEATURES / 64, AHEAD = 256; // features; prefetch distance in bytes
    const MoeGemmSm90 &p;
    RowProducer<128> rows;
    const uint8_t *weights, *following; // expert weights of this tile and of the next
    uint32_t first, following_first;
    S strips[PER_THREAD];

    __device__ __forceinline__ explicit DequantProducer(const MoeGemmSm90 &p) : p(p), rows(p) {}

    // Features beyond the matrix are clamped to the last one; their results are not stored.
    __device__ __forceinline__ const uint8_t *feature(const uint8_t *weights, uint32_t first, uint32_t i) const {
        const uint32_t index = first + i / 2 * second_half(p) + i % 2 * 64 + threadIdx.x / 2;
        return weights + min(index, p.out_features - 1) * p.feature_bytes;
    }
    __device__ __forceinline__ void read(uint32_t i, uint32_t in) {
        strips[i].read(p.coding, p.in_features, feature(weights, first, i), in / QUANT_CHUNK, in / STRIP % 4 + threadIdx.x % 2);
    }
    __device__ __forceinline__ void fetch_ahead(uint32_t in) const {
        const uint32_t stage = S::chunk_bytes(p.coding) / 2, at = in / STEP * stage + AHEAD;
        const uint32_t end = S::SCALES_FOLLOW ? S::chunks_bytes(p.coding, p.in_features) : p.feature_bytes;
        // Where the scales follow, a stage is part of a line. Each line's second stage has nothing to prefetch, and takes a
        // line of the next tile's scales.
        const bool scales = S::SCALES_FOLLOW && at % 128 == stage, beyond = scales || at >= end;
        const uint32_t offset = scales ? end + (at - AHEAD - stage) : beyond ? at - end : at;
        if ((scales || offset % 128 < stage) && offset < p.feature_bytes) {
#pragma unroll
            for (uint32_t i = 0; i < PER_THREAD; i += 2) {
                prefetch_l2(feature(beyond ? following : weights, beyond ? following_first : first, i + threadIdx.x % 2) + offset / 128 * 128);
            }
        }
    }

    __device__ __forceinline__ void begin(const Tile &tile, const Tile &next) {
        weights = reinterpret_cast<const uint8_t *>(p.weights[2 * tile.expert]), first = tile.first;
        following = reinterpret_cast<const uint8_t *>(p.weights[2 * next.expert]), following_first = next.first;
#pragma unroll
        for (uint32_t i = 0; i < PER_THREAD; i++) {
            read(i, 0);
        }
        rows.begin(tile, next);
    }
    __device__ __forceinline__ void produce(uint32_t in, uint32_t to, uint32_t barrier) {
        S now[PER_THREAD];
#pragma unroll
        for (uint32_t i = 0; i < PER_THREAD; i++) {
            now[i] = strips[i];
        }
        const auto read_next = [&] {
#pragma unroll
            for (uint32_t i = 0; i < PER_THREAD; i++) {
                read(i, in + STEP < p.in_features ? in + STEP : in);
            }
        };
        if (S::PLANES == 1) { // with 8-bit weights, two pipeline stages do not fit in registers
            read_next();
        }
        const uint32_t row = threadIdx.x / 2;
#pragma unroll
        for (uint32_t i = 0; i < PER_THREAD * 4; i++) {
            const uint32_t piece = threadIdx.x % 2 * 4 + i % 4;
            shared_store_4(to + ROWS_BYTES + (i / 4 * 64 + row) * 128 + (piece ^ row % 8) * 16, now[i / 4].dequantize(p.coding, i % 4));
        }
        report(barrier);
        if (S::PLANES > 1) {
            read_next();
        }
        rows.produce(in, to, barrier);
        fetch_ahead(in);
    }
    __device__ __forceinline__ void report(uint32_t barrier) const {
        __syncwarp();
        if (threadIdx.x % 32 == 0) {
            mbarrier_arrive(barrier);
        }
    }
    __device__ __forceinline__ void arrive(uint32_t barrier) const { rows.arrive(barrier), report(barrier); }
};

template <class T> struct DequantRoles {
    static constexpr uint32_t SCHEDULER_THREAD = 0, PRODUCER_THREADS = 128, ARRIVALS = 132, PRODUCER_REGISTERS = 152, CONSUMER_REGISTERS = 176;
    const MoeGemmSm90 &p;

    template <class F> __device__ __forceinline__ void produce(F f) const {
        with_strip<T>(p.coding, [&](auto strip) { f(DequantProducer<decltype(strip)>(p)); });
    }
};

} // namespace moe_gemm

template <class T> __device__ __forceinline__ void experts_many_packed(const MoeGemmSm90 &p) {
    extern __shared__ __align__(1024) uint8_t memory[];
    __shared__ moe_gemm::Work work;
    moe_gemm::run<T>(p, moe_gemm::DequantRoles<T>{p}, memory, work);
}

#else

template <class T> __device__ __forceinline__ void experts_many_packed(const MoeGemmSm90 &) {
    __trap(); // requires sm_90a
}

#endif

} // namespace distkv

// Entry points.
// Launched like `experts_many`.
DISTKV_KERNELS(experts_many_packed, MoeGemmSm90, 384, 1)

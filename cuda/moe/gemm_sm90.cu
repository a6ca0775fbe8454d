// Hopper MoE grouped GEMM (moe/gemm_sm90.cuh) for 16-bit weights, which are loaded by TMA.
#include "moe/gemm_sm90.cuh"

namespace distkv {

#ifdef __CUDA_ARCH_FEAT_SM90_ALL

namespace moe_gemm {

// Loads expert weights by TMA from one thread, independently of the threads that gather the rows of x.
struct WeightProducer {
    static constexpr uint32_t THREAD = 64;
    const MoeGemmSm90 &p;
    const CUtensorMap *map = nullptr;
    uint32_t first = 0; // first feature of the tile

    __device__ __forceinline__ void begin(const Tile &tile, const Tile &next) {
        const CUtensorMap *const maps = static_cast<const CUtensorMap *>(p.maps);
        map = maps + tile.expert, first = tile.first;
        if (threadIdx.x == THREAD) {
            prefetch_tensor_map(maps + next.expert);
        }
    }
    __device__ __forceinline__ void produce(uint32_t in, uint32_t to, uint32_t barrier) const {
        if (threadIdx.x == THREAD) {
            mbarrier_expect_tx(barrier, 2 * HALF_BYTES);
            tma_load_2d_cached(to + ROWS_BYTES, map, in, first, barrier);
            tma_load_2d_cached(to + ROWS_BYTES + HALF_BYTES, map, in, first + second_half(p), barrier);
        }
    }
    __device__ __forceinline__ void arrive(uint32_t barrier) const {
        if (threadIdx.x == THREAD) {
            mbarrier_arrive(barrier);
        }
    }
};

struct TmaRoles {
    static constexpr uint32_t SCHEDULER_THREAD = WeightProducer::THREAD, PRODUCER_THREADS = 96, ARRIVALS = 65, PRODUCER_REGISTERS = 72, CONSUMER_REGISTERS = 216;
    const MoeGemmSm90 &p;

    template <class F> __device__ __forceinline__ void produce(F f) const {
        if (threadIdx.x < 64) {
            f(RowProducer<64>(p));
        } else if (threadIdx.x < PRODUCER_THREADS) {
            f(WeightProducer{p});
        }
    }
};

} // namespace moe_gemm

template <class T> __device__ __forceinline__ void experts_many(const MoeGemmSm90 &p) {
    extern __shared__ __align__(1024) uint8_t memory[];
    __shared__ moe_gemm::Work work;
    moe_gemm::run<T>(p, moe_gemm::TmaRoles{p}, memory, work);
}

#else

template <class T> __device__ __forceinline__ void experts_many(const MoeGemmSm90 &) {
    __trap(); // requires sm_90a
}

#endif

} // namespace distkv

// Entry points.
// Grid: at most as many thread blocks as can be co-resident. 197632 bytes of dynamic shared memory.
DISTKV_KERNELS(experts_many, MoeGemmSm90, 384, 1)

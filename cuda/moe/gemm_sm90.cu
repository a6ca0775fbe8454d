// Experts with many rows (moe/gemm_sm90.cuh) whose weights are of the working precision: the copy engine
// brings them.
#include "moe/gemm_sm90.cuh"

namespace distkv {

#ifdef __CUDA_ARCH_FEAT_SM90_ALL

namespace many {

// By one thread, which does not wait for where the rows are.
struct Weights {
    static constexpr uint32_t THREAD = 64;
    const ExpertsMany &p;
    const CUtensorMap *map = nullptr;
    uint32_t first = 0; // feature

    __device__ __forceinline__ void begin(const Tile &tile, const Tile &next) {
        const CUtensorMap *const maps = static_cast<const CUtensorMap *>(p.maps);
        map = maps + tile.expert, first = tile.first;
        if (threadIdx.x == THREAD) {
            prefetch_map(maps + next.expert);
        }
    }
    __device__ __forceinline__ void bring(uint32_t in, uint32_t to, uint32_t barrier) const {
        if (threadIdx.x == THREAD) {
            barrier_arrive_expect(barrier, 2 * HALF_BYTES);
            copy_box_2_kept(to + ROWS_BYTES, map, in, first, barrier);
            copy_box_2_kept(to + ROWS_BYTES + HALF_BYTES, map, in, first + second_half(p), barrier);
        }
    }
    __device__ __forceinline__ void arrive(uint32_t barrier) const {
        if (threadIdx.x == THREAD) {
            barrier_arrive(barrier);
        }
    }
};

struct Copied {
    static constexpr uint32_t DRAWS = Weights::THREAD, BRING = 96, ARRIVALS = 65, R_BRING = 72, R_MULTIPLY = 216;
    const ExpertsMany &p;

    template <class F> __device__ __forceinline__ void bring(F f) const {
        if (threadIdx.x < 64) {
            f(Rows<64>(p));
        } else if (threadIdx.x < BRING) {
            f(Weights{p});
        }
    }
};

} // namespace many

template <class T> __device__ __forceinline__ void experts_many(const ExpertsMany &p) {
    extern __shared__ __align__(1024) uint8_t memory[];
    __shared__ many::Work work;
    many::run<T>(p, many::Copied{p}, memory, work);
}

#else

template <class T> __device__ __forceinline__ void experts_many(const ExpertsMany &) {
    __trap(); // built for sm_90a alone
}

#endif

} // namespace distkv

// As many blocks as are resident at once, or fewer. 197632 bytes of dynamic shared memory.
DISTKV_KERNELS(experts_many, ExpertsMany, 384, 1)

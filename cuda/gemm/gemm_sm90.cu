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
#include "driver/cluster.cuh"
#include "driver/mma.cuh"
#include "driver/quad.cuh"
#include "driver/wgmma.cuh"
#include "gemm/activation.cuh"
#include "gemm/gemm_sm90.cuh"

namespace distkv {

#ifdef __CUDA_ARCH_FEAT_SM90_ALL

namespace dense {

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

// Hopper GEMM for quantized weights (gemm/quantized.cuh), which it dequantizes in registers. Epilogues, split-K and batch
// invariance are as in gemm/gemm_sm90.cu.
//
// Only wgmma's A operand can be in registers, so the weights are A and x is B: a tile is 128 features by up to N rows,
// and a weight is dequantized once per tile. One of the two consumer warpgroups dequantizes while the tensor cores
// multiply for the other. Each waits for its wgmmas at the end of a stage, because ptxas serializes all wgmmas if one
// with a register operand is in flight across iterations. The features of a tile are two *halves* of 64, the gate and up
// features with SwiGLU, and a lane has the same feature of both.
//
// A stage holds one chunk of K: x [2 slices][N][128 bytes], codes [half][plane][64][64 bytes], scales [half][64][groups].
// Tensor maps, with zero fill:
//   weights (bytes per feature / 2, features), box (32, 64), no swizzle
//   x as in gemm/gemm_sm90.cu
// Dynamic shared memory: 1024 + stages * (256 * N + 8192 * planes + max(128 * bytes of scales per chunk, 1024)) bytes.
#include "driver/wgmma.cuh"
#include "gemm/activation.cuh"
#include "gemm/dequantize.cuh"
#include "gemm/gemm_sm90.cuh"

namespace distkv {

// The host builds this struct byte by byte.
struct QuantizedGemmArgs {
    GemmArgs gemm;
    GemmQuantization quantization;
};

#ifdef __CUDA_ARCH_FEAT_SM90_ALL

namespace dense {

constexpr uint32_t HALF_TILE = 64, CHUNK_SLICES = QUANT_CHUNK / SLICE;
constexpr uint32_t PLANE_BYTES = PLANE_WORDS * 4, BOX_BYTES = HALF_TILE * PLANE_BYTES;

// Byte offsets in a pipeline stage.
template <uint32_t N> struct StageLayout {
    uint32_t planes, qparams; // bytes of scales and offsets per feature

    __device__ __forceinline__ uint32_t codes(uint32_t half, uint32_t plane) const { return CHUNK_SLICES * N * LINE + (half * planes + plane) * BOX_BYTES; }
    __device__ __forceinline__ uint32_t scales(uint32_t half) const { return codes(2, 0) + half * HALF_TILE * qparams; }
    __device__ __forceinline__ uint32_t bytes() const { return (scales(2) + 1023) / 1024 * 1024; }
};

// Distance in output features between the halves of a tile.
__device__ __forceinline__ uint32_t half_stride(const GemmSm90 &p) { return p.epilogue == SWIGLU ? p.results : HALF_TILE; }

// Loads codes and scales, starting before the previous kernel has finished. Run by one thread.
template <uint32_t N> __device__ __forceinline__ void produce_quantized(const QuantizedGemmArgs &a, StageLayout<N> layout, Ring ring) {
    const GemmSm90 &p = a.gemm.p;
    const uint32_t pitch = qparams_pitch(p.epilogue == SWIGLU ? 2 * p.results : p.results);
    const uint64_t evict = p.most_rows <= p.tile_rows ? EVICT_FIRST : EVICT_NORMAL;
    for_each_tile<2 * HALF_TILE, CHUNK_SLICES>(p, [&](const Tile &tile) {
        const uint32_t first[2] = {tile.result, tile.result + half_stride(p)};
        // Features beyond the matrix keep stale scales. Their sums are not stored.
        const auto scale_bytes = [&](uint32_t half) { return min(pitch - min(first[half], pitch), HALF_TILE) * layout.qparams; };
#pragma unroll 1
        for (uint32_t chunk = tile.begin; chunk < tile.end; chunk++, ring.advance()) {
            mbarrier_wait(ring.empty(), ring.parity ^ 1);
            mbarrier_expect_tx(ring.full(), 2 * layout.planes * BOX_BYTES + scale_bytes(0) + scale_bytes(1));
#pragma unroll
            for (uint32_t half = 0; half < 2; half++) {
#pragma unroll 1
                for (uint32_t plane = 0; plane < layout.planes; plane++) {
                    const uint32_t in = (chunk * layout.planes + plane) * PLANE_BYTES / 2;
                    tma_load_2d(ring.memory() + layout.codes(half, plane), &a.gemm.weights, in, first[half], ring.full(), evict);
                }
                if (scale_bytes(half) > 0) {
                    const uint32_t *const scales = a.quantization.scales + (uint64_t(chunk) * pitch + first[half]) * layout.qparams / 4;
                    tma_load_bulk(ring.memory() + layout.scales(half), scales, scale_bytes(half), ring.full());
                }
            }
        }
    });
}

// A warpgroup's accumulators for one tile. Of every 8 rows a lane holds two, for one feature of each half.
template <class T, uint32_t N> struct QuantizedAccumulator {
    using Fragments = uint32_t[SLICE / 16][4]; // wgmma's A operands for one slice
    float sums[N / 2] = {};

    static __device__ __forceinline__ uint32_t feature() { return threadIdx.x / 4; }

    template <uint32_t FORM, uint32_t GROUPS>
    static __device__ __forceinline__ void dequantize(Fragments &to, const Lut &table, uint32_t stage, uint32_t slice) {
        constexpr uint32_t PLANES = FORM == QUANT_INT8 ? 2 : 1;
        const StageLayout<N> layout = {PLANES, qparams_size(FORM, GROUPS)};
#pragma unroll
        for (uint32_t half = 0; half < 2; half++) {
            uint2 words[PLANES];
#pragma unroll
            for (uint32_t plane = 0; plane < PLANES; plane++) {
                words[plane] = shared_load_2(stage + layout.codes(half, plane) + threadIdx.x * 16 + slice * 8);
            }
            dequantize_slice<T, FORM, GROUPS>(to, half, words, stage + layout.scales(half) + feature() * layout.qparams, slice, table);
        }
    }

    template <uint32_t FORM, uint32_t GROUPS> __device__ __forceinline__ void mainloop(const QuantFormat &coding, const Tile &tile, Ring &ring) {
        const Lut table(coding.numbers);
        Fragments fragments[CHUNK_SLICES];
#pragma unroll 1
        for (uint32_t chunk = tile.begin; chunk < tile.end; chunk++, ring.advance()) {
            mbarrier_wait(ring.full(), ring.parity);
#pragma unroll
            for (uint32_t slice = 0; slice < CHUNK_SLICES; slice++) {
                dequantize<FORM, GROUPS>(fragments[slice], table, ring.memory(), slice);
                const uint64_t x = smem_descriptor(ring.memory() + slice * N * LINE, 0, 1024);
                wgmma_fence();
#pragma unroll
                for (uint32_t k = 0; k < SLICE / 16; k++) {
                    Wgmma<T, N>::template rs<false>(sums, fragments[slice][k], x + k * 2, 1);
                }
                wgmma_commit();
            }
            wgmma_wait<0>();
            __syncwarp(); // otherwise a late lane could miss the `full` mbarrier's phase
            if (threadIdx.x % 32 == 0) {
                mbarrier_arrive(ring.empty());
            }
        }
        fence_operand(sums);
    }

    template <uint32_t FORM> __device__ __forceinline__ void dispatch_groups(const QuantFormat &coding, const Tile &tile, Ring &ring) {
        coding.halves != 0 ? mainloop<FORM, 8>(coding, tile, ring) : mainloop<FORM, 4>(coding, tile, ring);
    }

    __device__ __forceinline__ void run_mainloop(const QuantFormat &coding, const Tile &tile, Ring &ring) {
        if (coding.form == QUANT_INT4) {
            dispatch_groups<QUANT_INT4>(coding, tile, ring);
        } else if (coding.form == QUANT_INT8) {
            dispatch_groups<QUANT_INT8>(coding, tile, ring);
        } else if (coding.form == QUANT_E2M1) {
            dispatch_groups<QUANT_E2M1>(coding, tile, ring);
        } else {
            dispatch_groups<QUANT_LUT4>(coding, tile, ring);
        }
    }

    // A warp stores 8 consecutive outputs of 4 rows at a time, which suits any width and stride.
    __device__ __forceinline__ void run_epilogue(const GemmSm90 &p, float unit, const Tile &tile, uint32_t rows) const {
        const uint32_t result = tile.result + feature(), first_row = tile.row + threadIdx.x % 4 * 2;
        const uint32_t end_row = result < p.results ? min(rows, tile.row + p.tile_rows) : 0;
        const bool has_second = p.epilogue == SWIGLU ? result < p.results : result + HALF_TILE < p.results;
        const bool biased = p.bias != nullptr && tile.split == 0 && result < p.results;
        const float bias[2] = {biased ? p.bias[result] : 0.0f, biased && has_second ? p.bias[result + half_stride(p)] : 0.0f};
        const uint64_t first = uint64_t(tile.split * p.most_rows + first_row) * p.stride + result;
        // Calls put(index in out, value of the first half, value of the second) for each of the lane's rows.
        const auto for_each_row = [&](auto put) {
#pragma unroll
            for (uint32_t i = 0; i < N / 4; i++) {
                const uint32_t row = i / 2 * 8 + i % 2, at = i / 2 * 4 + i % 2;
                if (first_row + row < end_row) {
                    put(first + row * p.stride, sums[at] * unit + bias[0], sums[at + 2] * unit + bias[1]);
                }
            }
        };
        const auto for_each_output = [&](auto put) {
            for_each_row([&](uint64_t at, float a, float b) {
                put(at, a);
                if (has_second) {
                    put(at + HALF_TILE, b);
                }
            });
        };
        T *const narrow = static_cast<T *>(p.out);
        float *const single = static_cast<float *>(p.out);
        if (p.epilogue == SWIGLU) {
            for_each_row([&](uint64_t at, float gate, float up) { narrow[at] = from_float<T>(gated<true>(GATING_SILU, gate, up)); });
        } else if (p.epilogue == PLAIN) {
            for_each_output([&](uint64_t at, float y) { narrow[at] = from_float<T>(y); });
        } else if (p.epilogue == ADD) {
            for_each_output([&](uint64_t at, float y) { atomicAdd(single + at, y); }); // no contention; avoids waiting for a load
        } else {
            for_each_output([&](uint64_t at, float y) { single[at] = y; });
        }
    }
};

} // namespace dense

template <class T, uint32_t N> __device__ __forceinline__ void linear_many_packed(const QuantizedGemmArgs &a) {
    using namespace dense;
    extern __shared__ __align__(1024) uint8_t memory[];
    const GemmSm90 &p = a.gemm.p;
    const QuantFormat &coding = a.quantization.coding;
    const StageLayout<N> layout = {coding.form == QUANT_INT8 ? 2u : 1u, qparams_size(coding.form, 4u << coding.halves)};
    const uint32_t group = __shfl_sync(0xffffffff, threadIdx.x / 128, 0); // makes it warp-uniform for the compiler
    Ring ring = {shared_address(memory), p.stages, N * LINE, layout.bytes()};
    if (threadIdx.x < p.stages) {
        mbarrier_init(ring.full() + threadIdx.x * 8, 2);
        mbarrier_init(ring.empty() + threadIdx.x * 8, 8); // one per consumer warp
        mbarrier_init_fence();
    } else if (threadIdx.x == WEIGHTS_THREAD) {
        prefetch_tensor_map(&a.gemm.weights), prefetch_tensor_map(&a.gemm.x);
    }
    __syncthreads();
    if (group < 2) {
        const uint32_t rows = min(begin_kernel(p.rows), p.most_rows);
        for_each_tile<2 * HALF_TILE, CHUNK_SLICES>(p, [&](const Tile &tile) {
            QuantizedAccumulator<T, N> sums;
            sums.run_mainloop(coding, tile, ring);
            sums.run_epilogue(p, a.quantization.unit, tile, rows);
        });
    } else if (threadIdx.x == WEIGHTS_THREAD) {
        produce_quantized(a, layout, ring);
    } else if (threadIdx.x == ROWS_THREAD) {
        produce<2 * HALF_TILE, CHUNK_SLICES, false>(a.gemm, ring);
    }
}

#else

template <class T, uint32_t N> __device__ __forceinline__ void linear_many_packed(const QuantizedGemmArgs &) {
    __trap(); // requires sm_90a
}

#endif

} // namespace distkv

// Entry points.
#define QUANTIZED_GEMM(N, T, name)                                                                                     \
    extern "C" __global__ void __launch_bounds__(distkv::GEMM_THREADS, 1)                                              \
        linear_many_packed_r##N##_##name(const __grid_constant__ distkv::QuantizedGemmArgs a) {                        \
        distkv::linear_many_packed<T, N>(a);                                                                           \
    }
#define QUANTIZED_GEMM_BOTH(N) QUANTIZED_GEMM(N, __nv_bfloat16, bf16) QUANTIZED_GEMM(N, __half, f16)

QUANTIZED_GEMM_BOTH(64)
QUANTIZED_GEMM_BOTH(128)
QUANTIZED_GEMM_BOTH(192) // 256 rows would spill registers

// Hopper MoE GEMV for quantized weights (moe/quantized.cuh) and medium batches, in which most experts have a few rows.
//
// Quantized features are short, so moe/gemv.cuh spends more instructions on a work item's x, reduction and barriers than
// on its weights. Here a tile is 128 features of one expert. They share one copy of x in shared memory, and each of
// eight consumer warps sums 16 of them over all of K, so that little but dequantization is left. The features are two
// *halves* of 64, the gate and up features if `gated`, and a lane has the same feature of both.
//
// One producer thread loads the weights by TMA, and a producer warp gathers x. Two thread blocks fit on an SM.
//
// A stage holds 256 elements of K: x [16 rows][512 bytes], then the weights [half][64][2 chunks].
// Tensor maps, with zero fill and no swizzle: (bytes per feature / 2, features), box (bytes per chunk, 64).
// Dynamic shared memory: stages * (8192 + 256 * bytes per chunk) bytes.
//
// FP8 chunks count as 144 bytes here, and FP4 chunks as 72: the surplus is not used, but spreads the features over the
// banks. For both, a second tensor map, with box (16, 64), follows each expert's first and loads the scales,
// [half][64][32 bytes], which add 4096 bytes to a stage.
#include "moe/gemv.cuh"

namespace distkv {

constexpr uint32_t TILED_WARPS = 8, TILED_THREADS = 32 * (TILED_WARPS + 2);

#ifdef __CUDA_ARCH_FEAT_SM90_ALL

namespace moe_tiled {

using moe_gemv::RowGroup;

constexpr uint32_t ROWS = moe_gemv::GROUP<true>, HALF_TILE = 8 * TILED_WARPS;
constexpr uint32_t CHUNKS = 2, STEP = CHUNKS * QUANT_CHUNK, ROW_BYTES = 2 * STEP; // per stage
constexpr uint32_t WEIGHTS_WARP = TILED_WARPS, ROWS_WARP = TILED_WARPS + 1;
constexpr uint32_t SCALE_BYTES = 32; // per feature and stage, if the scales follow the chunks

struct Work {
    RowGroup parts[moe_gemv::PARTS]; // `weights` is the address of a tensor map
    uint32_t count;
    uint8_t rows[MOE_GEMV_MAX_PICKS]; // gate/up pass: the row of x for each sorted row
    float scales[MOE_GEMV_MAX_ROWS];  // gate/up pass: 1 / rms of each row of x
    uint64_t barriers[2][MOE_TILED_MAX_STAGES];
};

// A thread's position in the pipeline.
struct Ring {
    const uint32_t barriers, base, stages, feature_bytes, scale_bytes; // bytes per feature and stage
    uint32_t stage = 0, parity = 0;

    __device__ __forceinline__ uint32_t full() const { return barriers + stage * 8; }
    __device__ __forceinline__ uint32_t empty() const { return full() + MOE_TILED_MAX_STAGES * 8; }
    __device__ __forceinline__ uint32_t weights(uint32_t half) const { return ROWS * ROW_BYTES + half * HALF_TILE * feature_bytes; }
    __device__ __forceinline__ uint32_t scales(uint32_t half) const { return weights(2) + half * HALF_TILE * scale_bytes; }
    __device__ __forceinline__ uint32_t memory() const { return base + stage * scales(2); }
    __device__ __forceinline__ void advance() {
        if (++stage == stages) {
            stage = 0, parity ^= 1;
        }
    }
};

// Offset in a stage of 16-byte piece `piece` of a row of x. The swizzle gives different banks to the four strips of two
// rows, which a quarter of a warp reads together.
__device__ __forceinline__ uint32_t x_offset(uint32_t row, uint32_t piece) { return row * ROW_BYTES + (piece ^ (piece / 4 & 2 | row % 2)) * 16; }

// Distance in output features between the halves of a tile.
__device__ __forceinline__ uint32_t half_stride(const MoeTiledGemv &p) { return p.gated ? p.results : HALF_TILE; }

// Calls f(row group, first output column) for this thread block's tiles.
template <class F> __device__ __forceinline__ void for_each_tile(const MoeTiledGemv &p, const Work &work, F f) {
    const uint32_t width = p.gated ? HALF_TILE : 2 * HALF_TILE, columns = (p.results + width - 1) / width;
#pragma unroll 1
    for (uint32_t index = blockIdx.x; index < work.count * columns; index += gridDim.x) {
        f(RowGroup(work.parts[index / columns]), index % columns * width);
    }
}

// The offset of a stage's scales from the end of a feature's chunks. For NVFP4, the first stage has the header.
template <class S> __device__ __forceinline__ uint32_t first_scale(const QuantFormat &coding, uint32_t step) {
    return S::FP4 ? (step * CHUNKS * 4 << coding.halves) / 16 * 16 : S::scale_offset(coding, step * CHUNKS, 0) / SCALE_BYTES * SCALE_BYTES;
}

template <class S> __device__ __forceinline__ void load_weights(const MoeTiledGemv &p, const Work &work, Ring ring) {
    const uint32_t step_bytes = CHUNKS * S::chunk_bytes(p.coding);
    for_each_tile(p, work, [&](const RowGroup &part, uint32_t first) {
        const CUtensorMap *const map = reinterpret_cast<const CUtensorMap *>(part.weights);
        for (uint32_t step = 0; step * STEP < p.in_features; step++, ring.advance()) {
            mbarrier_wait(ring.empty(), ring.parity ^ 1);
            mbarrier_expect_tx(ring.full(), 2 * HALF_TILE * (ring.feature_bytes + ring.scale_bytes));
#pragma unroll
            for (uint32_t half = 0; half < 2; half++) {
                const uint32_t feature = first + half * half_stride(p);
                tma_load_2d(ring.memory() + ring.weights(half), map, step * step_bytes / 2, feature, ring.full(), EVICT_FIRST);
                if constexpr (S::SCALES_FOLLOW) {
                    const uint32_t at = S::chunks_bytes(p.coding, p.in_features) + first_scale<S>(p.coding, step);
                    tma_load_2d_cached(ring.memory() + ring.scales(half), map + 1, at / 2, feature, ring.full());
                }
            }
        }
    });
}

// Loads only the rows that a tile has. The others hold stale values, and their sums are not stored.
__device__ __forceinline__ void load_rows(const MoeTiledGemv &p, const Work &work, Ring ring) {
    const uint32_t lane = threadIdx.x % 32;
    for_each_tile(p, work, [&](const RowGroup &part, uint32_t) {
        for (uint32_t in = lane * 8; in - lane * 8 < p.in_features; in += STEP, ring.advance()) {
            mbarrier_wait(ring.empty(), ring.parity ^ 1);
            const bool inside = in < p.in_features;
            for (uint32_t i = 0; i < part.count; i++) {
                const uint32_t row = p.gated ? work.rows[part.begin + i] : part.begin + i;
                const uint16_t *const from = static_cast<const uint16_t *>(p.x) + row * p.in_features + (inside ? in : 0);
                cp_async_16_zfill(inside, ring.memory() + x_offset(i, lane), from);
            }
            mbarrier_arrive_cp_async(ring.full());
        }
    });
}

// The lane's feature in each half. A quarter of a warp reads 64 bytes of two features, which must be an odd multiple of
// 64 bytes apart to use different banks: every fourth with FP4, adjacent ones with other groups of 16 weights, and
// otherwise every second.
__device__ __forceinline__ uint32_t lane_feature(const MoeTiledGemv &p) {
    const uint32_t quad = threadIdx.x / 4;
    if (p.coding.form == QUANT_E2M1) {
        return quad & ~7u | quad % 2 * 4 | quad / 2 % 4;
    }
    return p.coding.halves != 0 && p.coding.form != QUANT_E4M3 ? quad : quad & ~3u | quad % 2 * 2 | quad / 2 % 2;
}

// Multiplies a tile by N * 8 rows. sums[t][0..2] belong to the first half, and sums[t][2..4] to the second.
template <class T, class S, uint32_t N>
__device__ __forceinline__ void multiply_tile(float (&sums)[ROWS / 8][4], const MoeTiledGemv &p, uint32_t count, Ring &ring) {
    const uint32_t lane = threadIdx.x % 32, strip = lane % 4, row = lane / 4, feature = lane_feature(p) * ring.feature_bytes;
    float odd[N][4] = {}; // a second set of accumulators hides the MMA latency
    uint4 x[N] = {};
    S halves[2] = {};
#pragma unroll 1
    for (uint32_t in = 0; in < p.in_features; in += STEP, ring.advance()) {
        mbarrier_wait(ring.full(), ring.parity);
        const uint32_t first_piece = ring.memory() + x_offset(row, strip * 4);
        const uint8_t *const weights = static_cast<const uint8_t *>(__cvta_shared_to_generic(ring.memory() + feature));
#pragma unroll
        for (uint32_t chunk = 0; chunk < CHUNKS; chunk++) {
#pragma unroll
            for (uint32_t half = 0; half < 2; half++) {
                if constexpr (S::SCALES_FOLLOW) {
                    const auto scales = static_cast<const uint8_t *>(__cvta_shared_to_generic(ring.memory() + ring.scales(half) + lane_feature(p) * SCALE_BYTES));
                    if (in == 0 && chunk == 0) {
                        halves[half].read_header(p.coding, scales);
                    }
                    halves[half].read_codes(weights + ring.weights(half) + chunk * S::chunk_bytes(p.coding), strip);
                    halves[half].read_scale(p.coding, scales + (S::scale_offset(p.coding, in / QUANT_CHUNK + chunk, strip) - first_scale<S>(p.coding, in / STEP)));
                } else {
                    halves[half].read(p.coding, STEP, weights + ring.weights(half), chunk, strip);
                }
            }
#pragma unroll
            for (uint32_t word = 0; word < STRIP / 8; word++) {
                const uint4 a = halves[0].dequantize(p.coding, word), b = halves[1].dequantize(p.coding, word);
                const uint32_t left[4] = {a.x, b.x, a.y, b.y}, right[4] = {a.z, b.z, a.w, b.w};
#pragma unroll
                for (uint32_t t = 0; t < N; t++) {
                    if (t * 8 + row < count) { // idle lanes take no shared-memory bandwidth
                        x[t] = shared_load_4((first_piece ^ word * 16) + t * 8 * ROW_BYTES + chunk * 2 * QUANT_CHUNK);
                    }
                    mma<T>(sums[t], left, x[t].x, x[t].y);
                    mma<T>(odd[t], right, x[t].z, x[t].w);
                }
            }
        }
        __syncwarp(); // otherwise a late lane could miss the `full` mbarrier's phase
        if (lane == 0) {
            mbarrier_arrive(ring.empty());
        }
    }
#pragma unroll
    for (uint32_t i = 0; i < N * 4; i++) {
        sums[i / 4][i % 4] += odd[i / 4][i % 4];
    }
}

template <class T> __device__ __forceinline__ void consume(const MoeTiledGemv &p, const Work &work, Ring ring) {
    for_each_tile(p, work, [&](const RowGroup &part, uint32_t first) {
        float sums[ROWS / 8][4] = {};
        with_strip<T>(p.coding, [&](auto strip) {
            moe_gemv::dispatch_rows<ROWS>(part.count, [&](auto rows) { multiply_tile<T, decltype(strip), decltype(rows)::N>(sums, p, part.count, ring); });
        });
        const uint32_t result = first + lane_feature(p);
        if (result >= p.results) {
            return;
        }
        const bool has_second = p.gated || result + HALF_TILE < p.results, biased = part.bias != nullptr;
        const float bias[2] = {biased ? part.bias[result] : 0.0f, biased && has_second ? part.bias[result + half_stride(p)] : 0.0f};
#pragma unroll
        for (uint32_t i = 0; i < ROWS / 4; i++) {
            const uint32_t row = i / 2 * 8 + threadIdx.x % 4 * 2 + i % 2, place = part.begin + row;
            if (row < part.count) {
                const float scale = p.gated ? work.scales[work.rows[place]] : 1.0f;
                const float a = sums[i / 2][i % 2] * scale + bias[0], b = sums[i / 2][i % 2 + 2] * scale + bias[1];
                T *const out = static_cast<T *>(p.out) + place * p.results + result;
                out[0] = from_float<T>(p.gated ? gated<true>(p.gating, a, b) : a);
                if (!p.gated && has_second) {
                    out[HALF_TILE] = from_float<T>(b);
                }
            }
        }
    });
}

} // namespace moe_tiled

template <class T> __device__ __forceinline__ void experts_tiled_packed(const MoeTiledGemv &p) {
    using namespace moe_tiled;
    extern __shared__ __align__(128) uint8_t memory[];
    __shared__ Work work;
    const uint32_t warp = threadIdx.x / 32;
    const Ring ring = {shared_address(work.barriers), shared_address(memory), p.stages, CHUNKS * p.chunk_bytes,
                       p.coding.form == QUANT_E4M3 || p.coding.form == QUANT_E2M1 ? SCALE_BYTES : 0};
    if (threadIdx.x < p.stages) {
        mbarrier_init(ring.full() + threadIdx.x * 8, 1 + 32); // the weights, and each lane's copies of x
        mbarrier_init(ring.empty() + threadIdx.x * 8, TILED_WARPS);
        mbarrier_init_fence();
    }
    // The down pass follows the gate/up pass, which has waited for the routing, so its weights can be loaded early.
    if (p.gated) {
        pdl_wait();
    }
    pdl_launch_dependents();
    if (warp == WEIGHTS_WARP) {
        moe_gemv::make_list<ROWS>(p, work);
    } else if (p.gated && warp < TILED_WARPS) {
        const uint32_t rows = load_count(p.rows);
        for (uint32_t place = threadIdx.x; place < rows * p.chosen; place += TILED_WARPS * 32) {
            work.rows[place] = uint8_t(__ldcg(p.source + place) / p.chosen);
        }
        moe_gemv::scale_rows(p, work, rows, TILED_WARPS);
    }
    __syncthreads();
    if (warp < TILED_WARPS) {
        consume<T>(p, work, ring);
    } else if (warp == ROWS_WARP) {
        pdl_wait();
        load_rows(p, work, ring);
    } else if (threadIdx.x % 32 == 0) {
        with_strip<T>(p.coding, [&](auto strip) { load_weights<decltype(strip)>(p, work, ring); });
    }
}

#else

template <class T> __device__ __forceinline__ void experts_tiled_packed(const MoeTiledGemv &) {
    __trap(); // requires sm_90a
}

#endif

} // namespace distkv

// Entry points.
// Works with any grid size.
DISTKV_KERNELS(experts_tiled_packed, MoeTiledGemv, distkv::TILED_THREADS, 2)

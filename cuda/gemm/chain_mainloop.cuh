// Consumer mainloops of the GEMM chain, one per weight format. gemm/chain.cuh defines brick, tile and stage.
#pragma once
#include "driver/barrier.cuh"
#include "driver/tma.cuh"
#include "gemm/fp8.cuh"
#include "gemm/chain_tile.cuh"
#include "gemm/dequantize.cuh"
#include "driver/wgmma.cuh"

namespace distkv {

__device__ __forceinline__ uint32_t rows_at(const Linear &p, const BlockContext &ctx, uint32_t slot) {
    return ctx.ring + slot * ctx.stage + p.tile_units * p.depth * BRICK;
}

// Issues the TMA load of the activations x for one pipeline stage, which completes on `barrier`. Called by one thread.
template <uint32_t M>
__device__ __forceinline__ void load_rows(const Linear &p, const BlockContext &ctx, const CUtensorMap *map, uint32_t slot,
                                          uint32_t k_tile, uint32_t barrier) {
    mbarrier_expect_tx(barrier, p.depth * M * ctx.span * 2);
    tma_load_3d_cached(rows_at(p, ctx, slot), map, 0, k_tile * (ctx.span / DEPTH), barrier);
}

// wgmma descriptor of 64-element rows in TMA's layout; advancing by 16 elements adds 32 bytes. The mask follows the
// shift because that form gives the machine code that was benchmarked.
__device__ __forceinline__ uint64_t brick_descriptor(uint32_t address) {
    return (address >> 4 & 0x3fff) | smem_descriptor(0, 16, 1024);
}

// wgmma descriptors for a warpgroup's share of each pipeline stage: up to two *pairs* (64 output features each) at up
// to four K-tiles.
struct Descriptors {
    uint64_t weights, rows;                 // for pipeline slot 0
    uint32_t pair, weights_step, rows_step; // increments to the next 64 features and the next K-tile

    __device__ __forceinline__ Descriptors(const Linear &p, const BlockContext &ctx, uint32_t m, uint32_t group) {
        const uint32_t x = ctx.ring + p.tile_units * p.depth * BRICK;
        if (p.depth == 1) { // the warpgroups take different groups of 64 features
            // Features beyond the tile alias valid ones: their results are discarded, but addresses must be in bounds.
            weights = brick_descriptor(ctx.ring + (group * 2 < p.tile_units ? group * 2 * BRICK : 0));
            rows = brick_descriptor(x);
            pair = group * 2 + 4 < p.tile_units ? 4 * BRICK >> 4 : 0;
            weights_step = rows_step = 0;
        } else { // the warpgroups alternate over K-tiles
            weights = brick_descriptor(ctx.ring + group * p.tile_units * BRICK);
            rows = brick_descriptor(x + group * m * ctx.span * 2);
            pair = 2 * BRICK >> 4;
            weights_step = 2 * p.tile_units * BRICK >> 4;
            rows_step = 2 * m * ctx.span * 2 >> 4;
        }
    }
};

// Tracks the pipeline stages whose activations may have been loaded before the previous GEMM wrote them: all stages of
// a thread block's first tile, and the later ones that were issued before that tile was consumed.
struct RelayCheck {
    const CUtensorMap *map; // tensor map of x
    uint32_t rows;          // active rows
    uint32_t left;          // stages still to verify
    uint32_t reload;        // reloads so far, for the mbarrier's parity
};

// Reloads a pipeline stage's activations until no active row contains the not-yet-written sentinel ABSENT. All consumer
// threads share the scan, because one warp would take longer than the stage takes to arrive.
template <uint32_t M>
__device__ __forceinline__ void verify_rows(const Linear &p, const BlockContext &ctx, RelayCheck &check, uint32_t slot, uint32_t k_tile,
                                            uint32_t thread) {
    const uint32_t from = rows_at(p, ctx, slot);
    while (true) {
        uint32_t largest = 0; // the sentinel ABSENT is the largest uint32_t
        for (uint32_t i = thread; i < p.depth * M * (ctx.span / 8); i += CONSUMERS * 32) {
            if (i / 8 % M < check.rows) {
                const uint4 v = shared_load_4(from + i * 16);
                largest = max(max(largest, max(v.x, v.y)), max(v.z, v.w));
            }
        }
        if (!sync_threads_or(CONSUMERS * 32, largest == ABSENT)) {
            return;
        }
        if (thread == 0) {
            load_rows<M>(p, ctx, check.map, slot, k_tile, ctx.reload);
        }
        mbarrier_wait(ctx.reload, check.reload++ & 1);
    }
}

// Mainloop over one tile with 16-bit weights. wgmma is much faster than the loads, so each stage is released as soon as
// it is consumed, which keeps the most loads in flight. PAIRS and K_TILES are compile-time constants because otherwise
// the compiler serializes the wgmmas.
template <class T, uint32_t M, uint32_t PAIRS, uint32_t K_TILES>
__device__ __forceinline__ void mainloop_16bit(float (&sums)[2][M / 2], const Linear &p, const TileSchedule &sched, const Descriptors &desc,
                                               const BlockContext &ctx, PipelineState &c, uint32_t stages, RelayCheck &check, uint32_t thread) {
#pragma unroll 1
    for (uint32_t k_tile = sched.begin; k_tile < sched.end; k_tile += p.depth) {
        mbarrier_wait(ctx.x_full + c.slot * 8, c.parity);
        if (check.left > 0) {
            check.left--;
            verify_rows<M>(p, ctx, check, c.slot, k_tile, thread);
        }
        mbarrier_wait(ctx.full + c.slot * 8, c.parity);
        const uint64_t w = desc.weights + (c.slot * ctx.stage >> 4), x = desc.rows + (c.slot * ctx.stage >> 4);
        wgmma_fence();
#pragma unroll
        for (uint32_t k = 0; k < K_TILES; k++) {
#pragma unroll
            for (uint32_t j = 0; j < PAIRS; j++) {
#pragma unroll
                for (uint32_t piece = 0; piece < DEPTH / 16; piece++) {
                    Wgmma<T, M>::ss(sums[j], w + j * desc.pair + k * desc.weights_step + piece * 2,
                                    x + k * desc.rows_step + piece * 2, 1);
                }
            }
        }
        wgmma_commit();
        wgmma_wait<0>();
        if (thread % 32 == 0) {
            mbarrier_arrive(ctx.empty + c.slot * 8);
        }
        c.advance(stages);
    }
}

// Mainloop for FP8 weights (gemm/fp8.cuh), which are upcast to T in registers and scaled per K-tile. Upcasting half a
// K-tile overlaps the wgmma of the previous half.
template <class T, uint32_t M, uint32_t PAIRS, uint32_t K_TILES>
__device__ __forceinline__ void mainloop_fp8(float (&sums)[2][M / 2], const Linear &p, const TileSchedule &sched, const Descriptors &desc,
                                             const BlockContext &ctx, PipelineState &c, uint32_t stages, RelayCheck &check, uint32_t thread,
                                             uint32_t unit) {
    constexpr uint32_t FRAGMENTS = PAIRS * K_TILES, STEPS = FP8_BLOCK / 32;
    // A lane reads 32 bytes from each of two 128-byte weight rows, whose output features are 8 apart.
    const uint32_t lane = thread % 32, feature = thread / 32 % 4 * 16 + lane / 4, group = thread / 128;
    const uint32_t lane_offset = feature * 128 + (lane % 4 * 2 ^ lane / 4) * 16;
    const uint32_t first_k_tile = p.depth == 1 ? 0 : group, last_k_tile = p.scale_cols > 1 ? sched.k_tiles - 1 : 0;
    uint32_t scales[PAIRS][2];
#pragma unroll
    for (uint32_t j = 0; j < PAIRS; j++) {
        const uint32_t first = unit + (p.depth == 1 ? group * 2 + j * 4 : j * 2);
#pragma unroll
        for (uint32_t i = 0; i < 2; i++) {
            const uint32_t row = min(row_feature(p, first, feature + i * 8), p.out_features - 1);
            scales[j][i] = (row >> p.scale_shift) * p.scale_cols;
        }
    }
#pragma unroll 1
    for (uint32_t k_tile = sched.begin; k_tile < sched.end; k_tile += p.depth) {
        float scale[FRAGMENTS][2]; // loaded while waiting for the weights
#pragma unroll
        for (uint32_t i = 0; i < FRAGMENTS * 2; i++) {
            const uint32_t column = min(k_tile + first_k_tile + i / 2 / PAIRS * 2, last_k_tile);
            scale[i / 2][i % 2] = p.scales[scales[i / 2 % PAIRS][i % 2] + column];
        }
        mbarrier_wait(ctx.x_full + c.slot * 8, c.parity);
        if (check.left > 0) {
            check.left--;
            verify_rows<M>(p, ctx, check, c.slot, k_tile, thread);
        }
        mbarrier_wait(ctx.full + c.slot * 8, c.parity);
        // The wgmma descriptor holds only the low address bits; the high ones identify this thread block.
        const uint32_t w = (ctx.ring & ~0x3ffffu | uint32_t(desc.weights & 0x3fff) << 4) + c.slot * ctx.stage + lane_offset;
        const uint64_t x = desc.rows + (c.slot * ctx.stage >> 4);
        // Double-buffered A fragments, half a K-tile each.
        uint32_t frag[2][STEPS][4];
        const auto dequantize = [&](uint32_t n) {
            const uint32_t from = w + ((n / 2 % PAIRS * desc.pair + n / 2 / PAIRS * desc.weights_step) << 4) ^ n % 2 * 16;
            const uint4 a = shared_load_4(from), b = shared_load_4(from + 1024);
            const uint32_t left[STEPS] = {a.x, a.y, a.z, a.w}, right[STEPS] = {b.x, b.y, b.z, b.w};
#pragma unroll
            for (uint32_t i = 0; i < STEPS; i++) {
                upcast_word<T>(left[i], frag[n % 2][i][0], frag[n % 2][i][2]);
                upcast_word<T>(right[i], frag[n % 2][i][1], frag[n % 2][i][3]);
            }
        };
        dequantize(0);
        float part[M / 2];
#pragma unroll
        for (uint32_t n = 0; n < FRAGMENTS * 2; n++) {
            const uint64_t rows = x + n / 2 / PAIRS * desc.rows_step + n % 2 * (M * 128 >> 4);
            wgmma_fence();
#pragma unroll
            for (uint32_t i = 0; i < STEPS; i++) {
                Wgmma<T, M>::template rs<false>(part, frag[n % 2][i], rows + i * 2, n % 2 + i > 0);
            }
            wgmma_commit();
            if (n + 1 < FRAGMENTS * 2) {
                wgmma_wait<1>(); // the other fragment buffer is free again
                dequantize(n + 1);
            }
            if (n % 2 == 1) {
                wgmma_wait<0>();
                fence_operand(part);
#pragma unroll
                for (uint32_t v = 0; v < M / 2; v++) {
                    sums[n / 2 % PAIRS][v] += part[v] * scale[n / 2][v / 2 % 2];
                }
            }
        }
        if (thread % 32 == 0) {
            mbarrier_arrive(ctx.empty + c.slot * 8);
        }
        c.advance(stages);
    }
}

// Mainloop for quantized weights (gemm/quantized.cuh): dequantizing 64 elements overlaps the wgmma of the previous 64.
// Scales and offsets follow x in the pipeline stage. The per-matrix multiplier `p.unit` is applied at the end.
template <class T, class W, uint32_t M, uint32_t PAIRS, uint32_t K_TILES>
__device__ __forceinline__ void mainloop_quantized(float (&sums)[2][M / 2], const Linear &p, const TileSchedule &sched, const Descriptors &desc,
                                                   const BlockContext &ctx, PipelineState &c, uint32_t stages, RelayCheck &check, uint32_t thread) {
    constexpr uint32_t RUNS = WeightLayout<W>::SPAN / 64, FRAGMENTS = PAIRS * K_TILES * RUNS, PLANES = W::PLANES, QPARAMS = WeightLayout<W>::QPARAMS;
    // A lane reads 16 bytes of every 64 from two 128-byte weight rows, whose output features are 8 apart.
    const uint32_t lane = thread % 32, feature = thread / 32 % 4 * 16 + lane / 4, group = thread / 128;
    const uint32_t lane_offset = feature * 128 + (lane % 4 ^ lane / 4) * 16, features = p.tile_units * UNIT;
    const bool deep = p.depth > 1;
    const uint32_t first = deep ? group * WeightLayout<W>::CHUNKS * features : group * 2 < p.tile_units ? group * 64 : 0;
    const uint32_t pair = deep ? 64 : group * 2 + 4 < p.tile_units ? 128 : 0;
    const uint32_t qparams = qparams_offset<W, M>(p) + (first + feature) * QPARAMS;
    const Lut table(p.numbers);
#pragma unroll 1
    for (uint32_t k_tile = sched.begin; k_tile < sched.end; k_tile += p.depth) {
        mbarrier_wait(ctx.x_full + c.slot * 8, c.parity);
        if (check.left > 0) {
            check.left--;
            verify_rows<M>(p, ctx, check, c.slot, k_tile, thread);
        }
        mbarrier_wait(ctx.full + c.slot * 8, c.parity);
        const uint32_t stage = ctx.ring + c.slot * ctx.stage;
        const uint32_t w = (ctx.ring & ~0x3ffffu | uint32_t(desc.weights & 0x3fff) << 4) + c.slot * ctx.stage + lane_offset;
        const uint64_t x = desc.rows + (c.slot * ctx.stage >> 4);
        uint32_t frag[2][4][4];
        const auto dequantize = [&](uint32_t n) {
            const uint32_t run = n % RUNS, j = n / RUNS % PAIRS, k = n / RUNS / PAIRS;
            const uint32_t codes = (w + ((j * desc.pair + k * desc.weights_step) << 4)) ^ run / 2 * 64;
            const uint32_t qparams_at = stage + qparams + ((k * 2 * WeightLayout<W>::CHUNKS + run / 2) * features + j * pair) * QPARAMS;
#pragma unroll
            for (uint32_t i = 0; i < 2; i++) {
                uint2 words[PLANES];
#pragma unroll
                for (uint32_t plane = 0; plane < PLANES; plane++) {
                    words[plane] = shared_load_2((codes ^ plane * 64) + i * 1024 + run % 2 * 8);
                }
                dequantize_slice<T, W::FORM, WeightLayout<W>::GROUPS>(frag[n % 2], i, words, qparams_at + i * 8 * QPARAMS, run % 2, table);
            }
        };
        dequantize(0);
#pragma unroll
        for (uint32_t n = 0; n < FRAGMENTS; n++) {
            const uint64_t rows = x + n / RUNS / PAIRS * desc.rows_step + n % RUNS * (M * 128 >> 4);
            wgmma_fence();
#pragma unroll
            for (uint32_t i = 0; i < 4; i++) {
                Wgmma<T, M>::template rs<false>(sums[n / RUNS % PAIRS], frag[n % 2][i], rows + i * 2, 1);
            }
            wgmma_commit();
            if (n + 1 < FRAGMENTS) {
                wgmma_wait<1>(); // the other fragment buffer is free again
                dequantize(n + 1);
            }
        }
        wgmma_wait<0>();
        if (thread % 32 == 0) {
            mbarrier_arrive(ctx.empty + c.slot * 8);
        }
        c.advance(stages);
    }
#pragma unroll
    for (uint32_t j = 0; j < PAIRS; j++) {
        fence_operand(sums[j]);
#pragma unroll
        for (uint32_t v = 0; v < M / 2; v++) {
            sums[j][v] *= p.unit;
        }
    }
}

template <class T, class W, uint32_t M, uint32_t PAIRS, uint32_t K_TILES>
__device__ __forceinline__ void mainloop(float (&sums)[2][M / 2], const Linear &p, const TileSchedule &sched, const Descriptors &desc,
                                         const BlockContext &ctx, PipelineState &c, uint32_t stages, RelayCheck &check, uint32_t thread,
                                         uint32_t unit) {
    if constexpr (WeightLayout<W>::GROUPS > 0) {
        mainloop_quantized<T, W, M, PAIRS, K_TILES>(sums, p, sched, desc, ctx, c, stages, check, thread);
    } else if constexpr (sizeof(W) == 1) {
        mainloop_fp8<T, M, PAIRS, K_TILES>(sums, p, sched, desc, ctx, c, stages, check, thread, unit);
    } else {
        mainloop_16bit<T, M, PAIRS, K_TILES>(sums, p, sched, desc, ctx, c, stages, check, thread);
    }
}

} // namespace distkv

// Shared-memory layout and tile scheduling of the GEMM chain. gemm/chain.cuh defines brick, tile and stage.
#pragma once
#include "api.h"
#include "gemm/quantized.cuh"

namespace distkv {

constexpr uint32_t CONSUMERS = 8;            // consumer warps
constexpr uint32_t UNIT = 32;                // output features per 4 KiB block of weights (brick)
constexpr uint32_t DEPTH = 64;               // elements of x in 128 bytes
constexpr uint32_t BRICK = UNIT * DEPTH * 2; // bytes of weights for 32 output features and one K-tile
constexpr uint32_t MAX_STAGES = 16;
constexpr uint32_t HEADER_BYTES = 1024; // shared memory before the stages: mbarriers and RMS scales

// Layout of weights of type T, or uint8_t for FP8 (gemm/fp8.cuh).
template <class W> struct WeightLayout {
    static constexpr uint32_t SPAN = 128 / sizeof(W); // elements per K-tile
    static constexpr uint32_t GROUPS = 0;
    static constexpr uint32_t CHUNKS = 0;
    static constexpr uint32_t QPARAMS = 0;
};
// A quantized weight format (gemm/quantized.cuh), with GROUPS_ quantization groups per 128 elements.
template <uint32_t FORM_, uint32_t GROUPS_> struct Quantized {
    static constexpr uint32_t FORM = FORM_, PLANES = FORM == QUANT_INT8 ? 2 : 1;
};
template <uint32_t FORM, uint32_t GROUPS_> struct WeightLayout<Quantized<FORM, GROUPS_>> {
    static constexpr uint32_t SPAN = 256 / Quantized<FORM, GROUPS_>::PLANES;
    static constexpr uint32_t GROUPS = GROUPS_;
    static constexpr uint32_t CHUNKS = SPAN / 128;
    static constexpr uint32_t QPARAMS = qparams_size(FORM, GROUPS); // bytes per chunk and feature
};
using Int4By32 = Quantized<QUANT_INT4, 4>;
using Int4By16 = Quantized<QUANT_INT4, 8>;
using Int8By32 = Quantized<QUANT_INT8, 4>;
using Int8By16 = Quantized<QUANT_INT8, 8>;
using Lut4By32 = Quantized<QUANT_LUT4, 4>;
using Lut4By16 = Quantized<QUANT_LUT4, 8>;
using Fp4By32 = Quantized<QUANT_E2M1, 4>;
using Fp4By16 = Quantized<QUANT_E2M1, 8>;

enum Epilogue : uint32_t { PLAIN, SWIGLU, ADD, LOGITS };

// The thread block's shared-memory addresses and its position in the cluster.
struct BlockContext {
    uint32_t full;       // mbarrier per stage: the weights have arrived
    uint32_t x_full;     // mbarrier per stage: the rows of x have arrived
    uint32_t empty;      // mbarrier per stage: the consumers have released it
    uint32_t reload;     // mbarrier: rows of x that were first loaded too early have been reloaded
    uint32_t sums_full;  // mbarrier: the peer's partial sums have arrived
    uint32_t sums_empty; // two alternating mbarriers: the peer has read this block's partial sums
    uint32_t scales;     // [M] f32: 1 / rms of each row of x
    uint32_t ring;       // the first pipeline stage
    uint32_t stage;      // bytes per stage
    uint32_t sums;       // f32 [source][rows of this block's epilogue][pitch]; see `store_sums`
    uint32_t rank;       // in the cluster
    uint32_t blocks;     // cluster size
    uint32_t span;       // elements per K-tile
};

// The tiles and the K range of one GEMM that a thread block computes.
struct TileSchedule {
    uint32_t units;      // groups of 32 output features in the whole matrix
    uint32_t tiles;      // in the whole matrix
    uint32_t first;      // this thread block's first tile
    uint32_t step;       // stride between its tiles
    uint32_t waves;      // most tiles of any thread block
    uint32_t begin, end; // K-tile range; whole stages except at the end of K
    uint32_t k_tiles;    // in the whole matrix

    __device__ __forceinline__ TileSchedule(const Linear &p, const BlockContext &ctx) {
        const bool unsplit = p.splits == 1;
        const uint32_t rank = unsplit ? 0 : ctx.rank, split_blocks = unsplit ? 1 : ctx.blocks;
        k_tiles = (p.in_features + ctx.span - 1) / ctx.span;
        const uint32_t stages = (k_tiles + p.depth - 1) / p.depth;
        units = p.epilogue == SWIGLU ? p.out_features / UNIT : (p.out_features + UNIT - 1) / UNIT;
        tiles = (units + p.tile_units - 1) / p.tile_units;
        first = blockIdx.x / split_blocks;
        step = gridDim.x / split_blocks;
        waves = (tiles + step - 1) / step;
        begin = stages * rank / split_blocks * p.depth;
        end = min(stages * (rank + 1) / split_blocks * p.depth, k_tiles);
    }

    // Output features produced by all waves but the last.
    __device__ __forceinline__ uint32_t early(const Linear &p) const {
        return (waves - 1) * step * p.tile_units * (p.epilogue == SWIGLU ? UNIT / 2 : UNIT);
    }
};

// Bytes of quantization scales and offsets in a pipeline stage, and (below) where they start in the stage.
template <class W> __device__ __forceinline__ uint32_t qparams_bytes(const Linear &p) {
    return p.tile_units * UNIT * p.depth * WeightLayout<W>::CHUNKS * WeightLayout<W>::QPARAMS;
}
template <class W, uint32_t M> __device__ __forceinline__ uint32_t qparams_offset(const Linear &p) {
    return p.depth * (p.tile_units * BRICK + M * WeightLayout<W>::SPAN * 2);
}

// The output feature of weight row `row` in a tile; `unit` is the tile's start in groups of 32 weight rows.
__device__ __forceinline__ uint32_t row_feature(const Linear &p, uint32_t unit, uint32_t row) {
    unit += row / UNIT, row %= UNIT;
    if (p.epilogue != SWIGLU) {
        return unit * UNIT + row;
    }
    return unit * (UNIT / 2) + row % (UNIT / 2) + (row < UNIT / 2 ? 0 : p.out_features / 2);
}

// A pipeline slot and the parity of its mbarrier phase.
struct PipelineState {
    uint32_t slot, parity;
    __device__ __forceinline__ void advance(uint32_t stages) {
        if (++slot == stages) {
            slot = 0;
            parity ^= 1;
        }
    }
};

// Calls f(k_tile, unit) for each pipeline stage that this thread block loads for a GEMM, in order.
template <class F>
__device__ __forceinline__ void for_each_stage(const Linear &p, const TileSchedule &sched, F f) {
    for (uint32_t tile = sched.first; tile < sched.tiles; tile += sched.step) {
        for (uint32_t k_tile = sched.begin; k_tile < sched.end; k_tile += p.depth) {
            f(k_tile, tile * p.tile_units);
        }
    }
}

} // namespace distkv

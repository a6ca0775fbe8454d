// Epilogue of the GEMM chain: applies the RMS scale and the bias, then stores, applies SwiGLU, or adds to the residual
// stream.
#pragma once
#include "gemm/chain_relay.cuh"
#include "gemm/chain_tile.cuh"
#include "driver/rows.cuh"

namespace distkv {

__device__ __forceinline__ float4 operator+(float4 a, float4 b) {
    return {a.x + b.x, a.y + b.y, a.z + b.z, a.w + b.w};
}

__device__ __forceinline__ float4 operator*(float4 a, float4 b) {
    return {a.x * b.x, a.y * b.y, a.z * b.z, a.w * b.w};
}

__device__ __forceinline__ float sum_of(float4 a) { return (a.x + a.y) + (a.z + a.w); }

__device__ __forceinline__ float4 load_4(const float *from) { return *reinterpret_cast<const float4 *>(from); }

template <class T>
__device__ __forceinline__ void store_4(void *to, uint64_t at, float4 y) {
    const float v[4] = {y.x, y.y, y.z, y.w};
    store(static_cast<T *>(to) + at, v);
}

// The buffers from which the next GEMM of the launch reads its input; null if the launch passes rows with a fence.
struct RelayOutput {
    void *x;        // T [M, in_features]
    float *squares; // [M, in_features / 32]
};

template <class T>
__device__ __forceinline__ void relay_4(const RelayOutput &to, uint64_t at, float4 y) {
    Vec<T, 4> run;
    run.item[0] = from_float<T>(y.x), run.item[1] = from_float<T>(y.y);
    run.item[2] = from_float<T>(y.z), run.item[3] = from_float<T>(y.w);
    relay_store(static_cast<T *>(to.x) + at, *reinterpret_cast<const uint2 *>(&run));
}

__device__ __forceinline__ float *shared_floats(uint32_t at) {
    return reinterpret_cast<float *>(__cvta_shared_to_generic(at));
}

__device__ __forceinline__ float silu_times(float gate, float up) { return __fdividef(gate, 1.0f + __expf(-gate)) * up; }

// Quads (groups of four output features) per row of a tile.
__device__ __forceinline__ uint32_t quads_of(const Linear &p) { return p.tile_units * (p.epilogue == SWIGLU ? UNIT / 8 : UNIT / 4); }

// First output feature of four-feature group `quad`, in the tile that starts at weight unit `unit`.
__device__ __forceinline__ uint32_t feature_of(const Linear &p, uint32_t unit, uint32_t quad) {
    return unit * (p.epilogue == SWIGLU ? UNIT / 2 : UNIT) + quad * 4;
}

__device__ __forceinline__ bool is_output(const Linear &p, const TileSchedule &sched, uint32_t quad, uint32_t feature) {
    return quad < quads_of(p) && feature < (p.epilogue == SWIGLU ? sched.units * (UNIT / 2) : p.out_features);
}

// Maps a tile's outputs to warp lanes. With split-K each thread block takes every other row. A warp handles several
// rows at once, and a lane one quad (four features) of one row. The map is known before the mainloop, so the epilogue's
// inputs can be prefetched: any load issued after the mainloop would delay the whole grid.
struct EpilogueMap {
    uint32_t row;   // this lane's row in the first pass
    uint32_t step;  // rows between passes
    uint32_t quad;  // this lane's group of four features within the tile's row
    uint32_t width; // lanes per row; rows with more quads take several iterations
    uint32_t first; // the warp's first row, which decides when its loop ends

    __device__ __forceinline__ EpilogueMap(const Linear &p, const BlockContext &ctx, uint32_t warp, uint32_t lane) {
        const uint32_t quads = quads_of(p);
        const uint32_t bits = quads <= 8 ? 3 : quads <= 16 ? 4 : 5;
        const uint32_t rank = p.splits == 1 ? 0 : ctx.rank;
        width = 1 << bits;
        quad = lane & (width - 1);
        first = (warp << (5 - bits)) * p.splits + rank;
        row = first + (lane >> bits) * p.splits;
        step = (CONSUMERS << (5 - bits)) * p.splits;
    }
};

// The epilogue's global-memory inputs for four output features.
struct EpilogueInputs {
    float4 bias, bias_up; // zeros without a bias
    float4 residual;      // ADD: the current value of the residual stream
    float4 norm;          // weight of the next RMS norm

    __device__ __forceinline__ EpilogueInputs(const Linear &p, uint32_t row, uint32_t feature, bool used) {
        bias = bias_up = residual = norm = {0.0f, 0.0f, 0.0f, 0.0f};
        if (!used) {
            return;
        }
        if (p.bias != nullptr) {
            bias = load_4(p.bias + feature);
            if (p.epilogue == SWIGLU) {
                bias_up = load_4(p.bias + p.out_features / 2 + feature);
            }
        }
        if (p.epilogue == ADD) {
            residual = load_4(static_cast<const float *>(p.out) + uint64_t(row) * p.out_features + feature);
            if (p.next != nullptr) {
                norm = load_4(p.next_norm + feature);
            }
        }
    }
};

// Reduces four output features over the partial sums of all warpgroups and thread blocks, in a fixed order.
__device__ __forceinline__ float4 total(uint32_t from, uint32_t sources, uint32_t source) {
    float4 y = load_4(shared_floats(from));
#pragma unroll 1
    for (uint32_t s = 1; s < sources; s++) {
        y = y + load_4(shared_floats(from + s * source));
    }
    return y;
}

// Runs the epilogue for this thread block's rows of a tile. `prefetched`: the inputs of a lane's first four features.
template <class T, uint32_t M, uint32_t END>
__device__ __forceinline__ void run_epilogue(const Linear &p, const TileSchedule &sched, const BlockContext &ctx, uint32_t unit, uint32_t rows,
                                             const EpilogueMap &lanes, const EpilogueInputs &prefetched, const RelayOutput &relayed) {
    const uint32_t pitch = (p.tile_units * UNIT + 4) * 4, source = M / p.splits * pitch;
    const uint32_t sources = p.depth > 1 ? 2 * p.splits : p.splits, quads = quads_of(p);
    const uint32_t outs = END == SWIGLU ? p.out_features / 2 : p.out_features;
    const bool has_next = END == ADD && p.next != nullptr, scaled = p.x_squares != nullptr;
    uint32_t row = lanes.row;
#pragma unroll 1
    for (uint32_t first = lanes.first; first < rows; first += lanes.step, row += lanes.step) {
#pragma unroll 1
        for (uint32_t base = 0; base < quads; base += lanes.width) {
            const uint32_t quad = lanes.quad + base, feature = feature_of(p, unit, quad);
            const bool used = row < rows && is_output(p, sched, quad, feature);
            const EpilogueInputs add = first == lanes.first && base == 0 ? prefetched : EpilogueInputs(p, row, feature, used);
            float squares = 0.0f;
            if (used) {
                const float s = scaled ? shared_floats(ctx.scales)[row] : 1.0f;
                const float4 scale{s, s, s, s};
                const uint32_t from = ctx.sums + (row / p.splits) * pitch;
                const uint64_t to = uint64_t(row) * outs + feature;
                if (END == SWIGLU) {
                    const uint32_t local = from + (quad / 4 * UNIT + quad % 4 * 4) * 4;
                    const float4 g = total(local, sources, source) * scale + add.bias;
                    const float4 u = total(local + 64, sources, source) * scale + add.bias_up;
                    const float4 y{silu_times(g.x, u.x), silu_times(g.y, u.y), silu_times(g.z, u.z), silu_times(g.w, u.w)};
                    if (relayed.x != nullptr) {
                        relay_4<T>(relayed, to, y);
                    }
                    store_4<T>(p.out, to, y);
                } else {
                    float4 y = total(from + quad * 16, sources, source) * scale + add.bias;
                    if (END == ADD) {
                        y = y + add.residual;
                    }
                    if (has_next) {
                        if (relayed.x != nullptr) {
                            relay_4<T>(relayed, to, y * add.norm);
                        }
                        store_4<T>(p.next, to, y * add.norm);
                        squares = sum_of(y * y);
                    }
                    if (END == PLAIN) {
                        store_4<T>(p.out, to, y);
                    } else {
                        store_4<float>(p.out, to, y);
                    }
                }
            }
            if (has_next) {
                squares = warp_reduce_sum(squares, UNIT / 4);
                if (used && quad % (UNIT / 4) == 0) {
                    const uint32_t part = row * sched.units + feature / UNIT;
                    if (relayed.squares != nullptr) {
                        relay_store(relayed.squares + part, squares);
                    }
                    p.squares[part] = squares;
                }
            }
        }
    }
}

} // namespace distkv

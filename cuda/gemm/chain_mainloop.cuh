// What the warps of the linear kernels do that multiply: a stage's weights, however they lie,
// times its rows of x. gemm/chain.cuh says what a brick, a tile and a stage are.
#pragma once
#include "driver/barrier.cuh"
#include "driver/tma.cuh"
#include "gemm/fp8.cuh"
#include "gemm/chain_tile.cuh"
#include "gemm/dequantize.cuh"
#include "driver/wgmma.cuh"

namespace distkv {

__device__ __forceinline__ uint32_t rows_at(const Linear &p, const Place &at, uint32_t slot) {
    return at.ring + slot * at.stage + p.tile_units * p.depth * BRICK;
}

// A stage's rows, by one thread; their bytes count at `barrier`.
template <uint32_t M>
__device__ __forceinline__ void ask_rows(const Linear &p, const Place &at, const CUtensorMap *map, uint32_t slot,
                                         uint32_t place, uint32_t barrier) {
    barrier_arrive_expect(barrier, p.depth * M * at.span * 2);
    copy_box_3_kept(rows_at(p, at, slot), map, 0, place * (at.span / DEPTH), barrier);
}

// Rows of 64 elements as the copy engine leaves them; 16 elements on is 32 bytes on.
// (Masked behind the shift: the machine code that was measured.)
__device__ __forceinline__ uint64_t brick_at(uint32_t address) {
    return (address >> 4 & 0x3fff) | operand(0, 16, 1024);
}

// What a group of warps multiplies of each stage, as descriptors: up to two pairs of
// bricks (64 features each) at up to four places.
struct Lot {
    uint64_t weights, rows;             // of the ring's first slot
    uint32_t pair, weights_on, rows_on; // from one pair to the next, from one place to the next

    __device__ __forceinline__ Lot(const Linear &p, const Place &at, uint32_t m, uint32_t group) {
        const uint32_t x = at.ring + p.tile_units * p.depth * BRICK;
        if (p.depth == 1) { // pairs of its own
            // A pair that the tile lacks is another one: it comes to nothing, but must lie in memory.
            weights = brick_at(at.ring + (group * 2 < p.tile_units ? group * 2 * BRICK : 0));
            rows = brick_at(x);
            pair = group * 2 + 4 < p.tile_units ? 4 * BRICK >> 4 : 0;
            weights_on = rows_on = 0;
        } else { // every other place of `in`
            weights = brick_at(at.ring + group * p.tile_units * BRICK);
            rows = brick_at(x + group * m * at.span * 2);
            pair = 2 * BRICK >> 4;
            weights_on = 2 * p.tile_units * BRICK >> 4;
            rows_on = 2 * m * at.span * 2 >> 4;
        }
    }
};

// Which stages' rows are to be looked at: all of a block's first tile, and behind it
// those that were asked for before that was multiplied.
struct Looked {
    const CUtensorMap *map; // of the rows
    uint32_t rows;          // in use
    uint32_t left;          // stages that are still to be looked at
    uint32_t again;         // times that a stage's rows were asked for again
};

// Until a stage's rows in use are all there: by all that multiply, each a part, as
// one warp would take longer than the stage does to come.
template <uint32_t M>
__device__ __forceinline__ void look_at_rows(const Linear &p, const Place &at, Looked &looked, uint32_t slot, uint32_t place,
                                             uint32_t thread) {
    const uint32_t from = rows_at(p, at, slot);
    while (true) {
        uint32_t most = 0; // ABSENT is the most that there is
        for (uint32_t i = thread; i < p.depth * M * (at.span / 8); i += CONSUMERS * 32) {
            if (i / 8 % M < looked.rows) {
                const uint4 v = shared_load_4(from + i * 16);
                most = max(max(most, max(v.x, v.y)), max(v.z, v.w));
            }
        }
        if (!any_of_threads(CONSUMERS * 32, most == ABSENT)) {
            return;
        }
        if (thread == 0) {
            ask_rows<M>(p, at, looked.map, slot, place, at.again);
        }
        barrier_wait(at.again, looked.again++ & 1);
    }
}

// A tile: adds its stages' bricks times rows. A stage is given back as soon as it was
// multiplied, for the ring to be on its way to memory: multiplying is by far the
// faster. What is multiplied is known to the compiler: where it does not know it,
// each multiplication waits for the one before.
template <class T, uint32_t M, uint32_t PAIRS, uint32_t PLACES>
__device__ __forceinline__ void multiply_tile(float (&sums)[2][M / 2], const Linear &p, const Share &share, const Lot &lot,
                                              const Place &at, Cursor &c, uint32_t stages, Looked &looked, uint32_t thread) {
#pragma unroll 1
    for (uint32_t place = share.begin; place < share.end; place += p.depth) {
        barrier_wait(at.fed + c.slot * 8, c.parity);
        if (looked.left > 0) {
            looked.left--;
            look_at_rows<M>(p, at, looked, c.slot, place, thread);
        }
        barrier_wait(at.full + c.slot * 8, c.parity);
        const uint64_t w = lot.weights + (c.slot * at.stage >> 4), x = lot.rows + (c.slot * at.stage >> 4);
        wgmma_fence();
#pragma unroll
        for (uint32_t k = 0; k < PLACES; k++) {
#pragma unroll
            for (uint32_t j = 0; j < PAIRS; j++) {
#pragma unroll
                for (uint32_t piece = 0; piece < DEPTH / 16; piece++) {
                    Wgmma<T, M>::ss(sums[j], w + j * lot.pair + k * lot.weights_on + piece * 2,
                                    x + k * lot.rows_on + piece * 2, 1);
                }
            }
        }
        wgmma_commit();
        wgmma_wait<0>();
        if (thread % 32 == 0) {
            barrier_arrive(at.empty + c.slot * 8);
        }
        c.advance(stages);
    }
}

// The same with weights in FP8 (gemm/fp8.cuh), which become T in the warps' registers, and whose
// scales are those of places of `in`. While one half of a place is multiplied, the next is
// widened.
template <class T, uint32_t M, uint32_t PAIRS, uint32_t PLACES>
__device__ __forceinline__ void multiply_codes(float (&sums)[2][M / 2], const Linear &p, const Share &share, const Lot &lot,
                                               const Place &at, Cursor &c, uint32_t stages, Looked &looked, uint32_t thread,
                                               uint32_t unit) {
    constexpr uint32_t LOTS = PAIRS * PLACES, STEPS = FP8_BLOCK / 32;
    // A lane has rows of 128 bytes of two features, 8 apart, and 32 bytes of each.
    const uint32_t lane = thread % 32, feature = thread / 32 % 4 * 16 + lane / 4, group = thread / 128;
    const uint32_t own = feature * 128 + (lane % 4 * 2 ^ lane / 4) * 16;
    const uint32_t first_place = p.depth == 1 ? 0 : group, last_place = p.scale_cols > 1 ? share.places - 1 : 0;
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
    for (uint32_t place = share.begin; place < share.end; place += p.depth) {
        float scale[LOTS][2]; // there when the weights are
#pragma unroll
        for (uint32_t i = 0; i < LOTS * 2; i++) {
            const uint32_t column = min(place + first_place + i / 2 / PAIRS * 2, last_place);
            scale[i / 2][i % 2] = p.scales[scales[i / 2 % PAIRS][i % 2] + column];
        }
        barrier_wait(at.fed + c.slot * 8, c.parity);
        if (looked.left > 0) {
            looked.left--;
            look_at_rows<M>(p, at, looked, c.slot, place, thread);
        }
        barrier_wait(at.full + c.slot * 8, c.parity);
        // An address of the block's own, of which a descriptor has only the lower part.
        const uint32_t w = (at.ring & ~0x3ffffu | uint32_t(lot.weights & 0x3fff) << 4) + c.slot * at.stage + own;
        const uint64_t x = lot.rows + (c.slot * at.stage >> 4);
        // Half a place at a time, in turns.
        uint32_t wide[2][STEPS][4];
        const auto widen = [&](uint32_t n) {
            const uint32_t from = w + ((n / 2 % PAIRS * lot.pair + n / 2 / PAIRS * lot.weights_on) << 4) ^ n % 2 * 16;
            const uint4 a = shared_load_4(from), b = shared_load_4(from + 1024);
            const uint32_t left[STEPS] = {a.x, a.y, a.z, a.w}, right[STEPS] = {b.x, b.y, b.z, b.w};
#pragma unroll
            for (uint32_t i = 0; i < STEPS; i++) {
                widen_word<T>(left[i], wide[n % 2][i][0], wide[n % 2][i][2]);
                widen_word<T>(right[i], wide[n % 2][i][1], wide[n % 2][i][3]);
            }
        };
        widen(0);
        float part[M / 2];
#pragma unroll
        for (uint32_t n = 0; n < LOTS * 2; n++) {
            const uint64_t rows = x + n / 2 / PAIRS * lot.rows_on + n % 2 * (M * 128 >> 4);
            wgmma_fence();
#pragma unroll
            for (uint32_t i = 0; i < STEPS; i++) {
                Wgmma<T, M>::template rs<false>(part, wide[n % 2][i], rows + i * 2, n % 2 + i > 0);
            }
            wgmma_commit();
            if (n + 1 < LOTS * 2) {
                wgmma_wait<1>(); // the other half is read
                widen(n + 1);
            }
            if (n % 2 == 1) {
                wgmma_wait<0>();
                pin(part);
#pragma unroll
                for (uint32_t v = 0; v < M / 2; v++) {
                    sums[n / 2 % PAIRS][v] += part[v] * scale[n / 2][v / 2 % 2];
                }
            }
        }
        if (thread % 32 == 0) {
            barrier_arrive(at.empty + c.slot * 8);
        }
        c.advance(stages);
    }
}

// The same with quantised weights (gemm/quantized.cuh): 64 elements become T while those before them are
// multiplied. Scales and offsets lie behind the rows, and what all of them lack is multiplied in the end.
template <class T, class W, uint32_t M, uint32_t PAIRS, uint32_t PLACES>
__device__ __forceinline__ void multiply_packed(float (&sums)[2][M / 2], const Linear &p, const Share &share, const Lot &lot,
                                                const Place &at, Cursor &c, uint32_t stages, Looked &looked, uint32_t thread) {
    constexpr uint32_t RUNS = Lies<W>::SPAN / 64, LOTS = PAIRS * PLACES * RUNS, PLANES = W::PLANES, GROUPS = Lies<W>::GROUPS;
    // A lane has rows of 128 bytes of two features, 8 apart, and 16 bytes of each of their 64.
    const uint32_t lane = thread % 32, feature = thread / 32 % 4 * 16 + lane / 4, group = thread / 128;
    const uint32_t own = feature * 128 + (lane % 4 ^ lane / 4) * 16, features = p.tile_units * UNIT;
    const bool deep = p.depth > 1;
    const uint32_t first = deep ? group * Lies<W>::CHUNKS * features : group * 2 < p.tile_units ? group * 64 : 0;
    const uint32_t pair = deep ? 64 : group * 2 + 4 < p.tile_units ? 128 : 0;
    const uint32_t terms = terms_at<W, M>(p) + (first + feature) * GROUPS * 4;
    const Table table(p.numbers);
#pragma unroll 1
    for (uint32_t place = share.begin; place < share.end; place += p.depth) {
        barrier_wait(at.fed + c.slot * 8, c.parity);
        if (looked.left > 0) {
            looked.left--;
            look_at_rows<M>(p, at, looked, c.slot, place, thread);
        }
        barrier_wait(at.full + c.slot * 8, c.parity);
        const uint32_t stage = at.ring + c.slot * at.stage;
        const uint32_t w = (at.ring & ~0x3ffffu | uint32_t(lot.weights & 0x3fff) << 4) + c.slot * at.stage + own;
        const uint64_t x = lot.rows + (c.slot * at.stage >> 4);
        uint32_t wide[2][4][4];
        const auto widen = [&](uint32_t n) {
            const uint32_t run = n % RUNS, j = n / RUNS % PAIRS, k = n / RUNS / PAIRS;
            const uint32_t codes = (w + ((j * lot.pair + k * lot.weights_on) << 4)) ^ run / 2 * 64;
            const uint32_t those = stage + terms + ((k * 2 * Lies<W>::CHUNKS + run / 2) * features + j * pair) * GROUPS * 4;
#pragma unroll
            for (uint32_t i = 0; i < 2; i++) {
                uint2 words[PLANES], by[GROUPS / 4];
#pragma unroll
                for (uint32_t plane = 0; plane < PLANES; plane++) {
                    words[plane] = shared_load_2((codes ^ plane * 64) + i * 1024 + run % 2 * 8);
                }
#pragma unroll
                for (uint32_t g = 0; g < GROUPS / 4; g++) {
                    by[g] = shared_load_2(those + i * 8 * GROUPS * 4 + run % 2 * GROUPS * 2 + g * 8);
                }
#pragma unroll
                for (uint32_t step = 0; step < 4; step++) {
                    const uint2 &two = by[GROUPS == 8 ? step / 2 : 0];
                    const Line<T> line((GROUPS == 8 ? step : step / 2) % 2 == 0 ? two.x : two.y);
                    uint32_t of[PLANES];
#pragma unroll
                    for (uint32_t plane = 0; plane < PLANES; plane++) {
                        of[plane] = (step < 2 ? words[plane].x : words[plane].y) >> step % 2 * 8;
                    }
                    if constexpr (W::TABLE) {
                        const uint2 numbers = table.at(of[0]);
                        wide[n % 2][step][i] = line.of(numbers.x), wide[n % 2][step][i + 2] = line.of(numbers.y);
                    } else {
                        wide[n % 2][step][i] = line.at(of, 0), wide[n % 2][step][i + 2] = line.at(of, 4);
                    }
                }
            }
        };
        widen(0);
#pragma unroll
        for (uint32_t n = 0; n < LOTS; n++) {
            const uint64_t rows = x + n / RUNS / PAIRS * lot.rows_on + n % RUNS * (M * 128 >> 4);
            wgmma_fence();
#pragma unroll
            for (uint32_t i = 0; i < 4; i++) {
                Wgmma<T, M>::template rs<false>(sums[n / RUNS % PAIRS], wide[n % 2][i], rows + i * 2, 1);
            }
            wgmma_commit();
            if (n + 1 < LOTS) {
                wgmma_wait<1>(); // the others are read
                widen(n + 1);
            }
        }
        wgmma_wait<0>();
        if (thread % 32 == 0) {
            barrier_arrive(at.empty + c.slot * 8);
        }
        c.advance(stages);
    }
#pragma unroll
    for (uint32_t j = 0; j < PAIRS; j++) {
        pin(sums[j]);
#pragma unroll
        for (uint32_t v = 0; v < M / 2; v++) {
            sums[j][v] *= p.unit;
        }
    }
}

template <class T, class W, uint32_t M, uint32_t PAIRS, uint32_t PLACES>
__device__ __forceinline__ void multiply(float (&sums)[2][M / 2], const Linear &p, const Share &share, const Lot &lot,
                                         const Place &at, Cursor &c, uint32_t stages, Looked &looked, uint32_t thread,
                                         uint32_t unit) {
    if constexpr (Lies<W>::GROUPS > 0) {
        multiply_packed<T, W, M, PAIRS, PLACES>(sums, p, share, lot, at, c, stages, looked, thread);
    } else if constexpr (sizeof(W) == 1) {
        multiply_codes<T, M, PAIRS, PLACES>(sums, p, share, lot, at, c, stages, looked, thread, unit);
    } else {
        multiply_tile<T, M, PAIRS, PLACES>(sums, p, share, lot, at, c, stages, looked, thread);
    }
}

} // namespace distkv

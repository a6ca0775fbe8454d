// How a row chooses its experts.
#pragma once
#include "driver/rows.cuh"

namespace distkv {

// By a warp, as a Route or an ExpertsFew says: lane l has the scores of experts l, l + 32 and so on, HELD of them at
// most. A lane then has the row's nth: `found(n, expert, weight)`, ascending by expert.
template <uint32_t HELD, class P, class Found>
__device__ __forceinline__ void choose_experts(const P &p, uint32_t row, Found found) {
    const uint32_t lane = threadIdx.x % 32, all = ~0u;
    // By what they are weighted, and by what they are chosen.
    float score[HELD], merit[HELD];
    float largest = -INFINITY;
    // All is asked for before any of it is looked at.
    float bias[HELD];
#pragma unroll
    for (uint32_t i = 0; i < HELD; i++) {
        const uint32_t expert = min(i * 32 + lane, p.experts - 1);
        score[i] = p.scores[uint64_t(row) * p.experts + expert];
        bias[i] = p.bias != nullptr ? p.bias[expert] : 0.0f, merit[i] = p.correction != nullptr ? p.correction[expert] : 0.0f;
    }
#pragma unroll
    for (uint32_t i = 0; i < HELD; i++) {
        score[i] += bias[i];
        largest = fmaxf(largest, score[i]);
    }
    if (p.logistic != 0) {
#pragma unroll
        for (uint32_t i = 0; i < HELD; i++) {
            score[i] = 1.0f / (1.0f + expf(-score[i]));
        }
    }
#pragma unroll
    for (uint32_t i = 0; i < HELD; i++) {
        merit[i] += score[i];
    }
#pragma unroll
    for (uint32_t step = 16; step > 0; step /= 2) {
        largest = fmaxf(largest, __shfl_xor_sync(all, largest, step));
    }
    float sum = 0.0f;
    if (p.logistic == 0) {
#pragma unroll
        for (uint32_t i = 0; i < HELD; i++) {
            score[i] = i * 32 + lane < p.experts ? expf(score[i] - largest) : 0.0f;
            sum += score[i];
        }
    }
    sum = p.logistic != 0 ? 1.0f : lanes_sum(sum);

    // What is chosen by, as numbers in the same order. What is not a number is the worst, but there: the
    // row shows it by its weight.
    uint32_t order[HELD];
#pragma unroll
    for (uint32_t i = 0; i < HELD; i++) {
        const uint32_t bits = __float_as_uint(merit[i] == merit[i] ? merit[i] + 0.0f : -INFINITY);
        order[i] = i * 32 + lane < p.experts ? bits ^ (bits >> 31 != 0 ? all : 0x80000000) : 0;
    }
    uint32_t picked = 0; // the pick of this lane's number
#pragma unroll 1
    for (uint32_t n = 0; n < p.chosen; n++) {
        uint32_t best = 0;
#pragma unroll
        for (uint32_t i = 0; i < HELD; i++) {
            best = max(best, order[i]);
        }
        uint32_t expert = all;
#pragma unroll
        for (uint32_t i = HELD; i-- > 0;) {
            expert = order[i] == best ? i * 32 + lane : expert;
        }
        expert = __reduce_min_sync(all, best == __reduce_max_sync(all, best) ? expert : all);
#pragma unroll
        for (uint32_t i = 0; i < HELD; i++) {
            order[i] = i * 32 + lane == expert ? 0 : order[i];
        }
        picked = n == lane ? expert : picked;
    }
    float weight = 0.0f;
    uint32_t before = 0; // picks of experts that come first
#pragma unroll
    for (uint32_t i = 0; i < HELD; i++) {
        const float its = __shfl_sync(all, score[i], picked % 32);
        const uint32_t taken = __ballot_sync(all, order[i] == 0);
        weight = lane < p.chosen && picked / 32 == i ? its : weight;
        before += __popc(i < picked / 32 ? taken : i == picked / 32 ? taken & ((1u << picked % 32) - 1) : 0);
    }
    if (p.normalised != 0) {
        sum = lanes_sum(weight);
    }
    if (lane < p.chosen) {
        const float scale = p.scales != nullptr ? p.scale * p.scales[picked] : p.scale;
        found(before, picked, weight * scale / sum);
    }
}

// Where the picks of up to 32 rows lie, whose choosers (a bit a row) of up to EXPERTS experts are known: those
// of one expert together, in the order of the rows. `firsts` [EXPERTS + 1]: where each expert's begin. By a warp.
template <uint32_t EXPERTS> __device__ __forceinline__ void order_picks(const uint32_t *choosers, uint32_t *firsts) {
    const uint32_t lane = threadIdx.x % 32;
    uint32_t before = 0;
    for (uint32_t base = 0; base < EXPERTS; base += 32) {
        const uint32_t own = __popc(choosers[base + lane]);
        uint32_t with = own;
        for (uint32_t step = 1; step < 32; step *= 2) {
            const uint32_t other = __shfl_up_sync(0xffffffff, with, step);
            with += lane >= step ? other : 0;
        }
        firsts[base + lane] = before + with - own;
        before += __shfl_sync(0xffffffff, with, 31);
    }
    if (lane == 0) {
        firsts[EXPERTS] = before;
    }
}

} // namespace distkv

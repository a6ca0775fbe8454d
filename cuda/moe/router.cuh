// MoE top-k routing.
#pragma once
#include "driver/rows.cuh"

namespace distkv {

// Returns the bit mask of a row's best expert groups; ties go to the lower index. `probability` is laid out like the
// scores in `select_experts`. Lane g ranks group g.
template <uint32_t HELD> __device__ __forceinline__ uint32_t select_groups(const Route &p, const float (&probability)[HELD]) {
    const uint32_t lane = threadIdx.x % 32, ones = ~0u, size = p.experts / p.groups;
    float corrected[HELD], own = 0.0f;
#pragma unroll
    for (uint32_t i = 0; i < HELD; i++) {
        corrected[i] = probability[i] + (p.correction != nullptr ? p.correction[min(i * 32 + lane, p.experts - 1)] : 0.0f);
    }
#pragma unroll 1
    for (uint32_t group = 0; group < p.groups; group++) {
        float first = -INFINITY, second = -INFINITY;
#pragma unroll
        for (uint32_t i = 0; i < HELD; i++) {
            const float value = i * 32 + lane - group * size < size ? corrected[i] : -INFINITY;
            second = fmaxf(second, fminf(first, value)), first = fmaxf(first, value);
        }
#pragma unroll
        for (uint32_t step = 16; step > 0; step /= 2) {
            const float other_first = __shfl_xor_sync(ones, first, step), other_second = __shfl_xor_sync(ones, second, step);
            second = fmaxf(fmaxf(second, other_second), fminf(first, other_first)), first = fmaxf(first, other_first);
        }
        own = lane != group ? own : p.by_top_two != 0 ? first + second : first;
    }
    uint32_t rank = 0;
#pragma unroll 1
    for (uint32_t group = 0; group < p.groups; group++) {
        const float other = __shfl_sync(ones, own, group);
        rank += other > own || (other == own && group < lane);
    }
    return __ballot_sync(ones, lane < p.groups && rank < p.chosen_groups);
}

// Selects a row's experts with one warp. P is `Route` or `MoeGemv`. Lane l holds the scores of experts l, l + 32, and
// so on, at most HELD. Each selected expert is reported by one lane as `found(n, expert, weight)`, where n is its rank
// by expert index. GROUPED limits the selection to the best groups, and needs a `Route`.
template <uint32_t HELD, bool GROUPED = false, class P, class Found>
__device__ __forceinline__ void select_experts(const P &p, uint32_t row, Found found) {
    const uint32_t lane = threadIdx.x % 32, ones = ~0u;
    // `score` gives the routing weight; `rank_score` decides the selection.
    float score[HELD], rank_score[HELD];
    float largest = -INFINITY;
    // Issue all loads before using any.
    float bias[HELD];
#pragma unroll
    for (uint32_t i = 0; i < HELD; i++) {
        const uint32_t expert = min(i * 32 + lane, p.experts - 1);
        score[i] = p.scores[uint64_t(row) * p.experts + expert];
        bias[i] = p.bias != nullptr ? p.bias[expert] : 0.0f, rank_score[i] = p.correction != nullptr ? p.correction[expert] : 0.0f;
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
        rank_score[i] += score[i];
    }
#pragma unroll
    for (uint32_t step = 16; step > 0; step /= 2) {
        largest = fmaxf(largest, __shfl_xor_sync(ones, largest, step));
    }
    float sum = 0.0f;
    if (p.logistic == 0) {
#pragma unroll
        for (uint32_t i = 0; i < HELD; i++) {
            score[i] = i * 32 + lane < p.experts ? expf(score[i] - largest) : 0.0f;
            sum += score[i];
        }
    }
    sum = p.logistic != 0 ? 1.0f : warp_reduce_sum(sum);

    // Map `rank_score` to integers with the same order. NaN ranks last but remains selectable, and then propagates
    // through the routing weight.
    uint32_t order[HELD];
#pragma unroll
    for (uint32_t i = 0; i < HELD; i++) {
        const uint32_t bits = __float_as_uint(rank_score[i] == rank_score[i] ? rank_score[i] + 0.0f : -INFINITY);
        order[i] = i * 32 + lane < p.experts ? bits ^ (bits >> 31 != 0 ? ones : 0x80000000) : 0;
    }
    if constexpr (GROUPED) {
        const uint32_t allowed = select_groups(p, score), size = p.experts / p.groups;
#pragma unroll
        for (uint32_t i = 0; i < HELD; i++) {
            // 1 ranks below every score, while 0 would mark the expert as selected.
            order[i] = order[i] != 0 && (allowed >> (i * 32 + lane) / size & 1) == 0 ? 1 : order[i];
        }
    }
    uint32_t picked = 0; // lane n holds the nth selected expert
#pragma unroll 1
    for (uint32_t n = 0; n < p.chosen; n++) {
        uint32_t best = 0;
#pragma unroll
        for (uint32_t i = 0; i < HELD; i++) {
            best = max(best, order[i]);
        }
        uint32_t expert = ones;
#pragma unroll
        for (uint32_t i = HELD; i-- > 0;) {
            expert = order[i] == best ? i * 32 + lane : expert;
        }
        expert = __reduce_min_sync(ones, best == __reduce_max_sync(ones, best) ? expert : ones);
#pragma unroll
        for (uint32_t i = 0; i < HELD; i++) {
            order[i] = i * 32 + lane == expert ? 0 : order[i];
        }
        picked = n == lane ? expert : picked;
    }
    float weight = 0.0f;
    uint32_t before = 0; // selected experts with a lower index
#pragma unroll
    for (uint32_t i = 0; i < HELD; i++) {
        const float value = __shfl_sync(ones, score[i], picked % 32);
        const uint32_t taken = __ballot_sync(ones, order[i] == 0);
        weight = lane < p.chosen && picked / 32 == i ? value : weight;
        before += __popc(i < picked / 32 ? taken : i == picked / 32 ? taken & ((1u << picked % 32) - 1) : 0);
    }
    if (p.normalised != 0) {
        sum = warp_reduce_sum(weight);
    }
    if (lane < p.chosen) {
        const float scale = p.scales != nullptr ? p.scale * p.scales[picked] : p.scale;
        found(before, picked, weight * scale / sum);
    }
}

// Computes where each expert's rows start once sorted by expert, `firsts` [EXPERTS + 1], from the bitmasks of the up to
// 32 rows routed to it. Called by one warp.
template <uint32_t EXPERTS> __device__ __forceinline__ void expert_offsets(const uint32_t *row_masks, uint32_t *firsts) {
    const uint32_t lane = threadIdx.x % 32;
    uint32_t before = 0;
    for (uint32_t base = 0; base < EXPERTS; base += 32) {
        const uint32_t count = __popc(row_masks[base + lane]);
        uint32_t inclusive = count;
        for (uint32_t step = 1; step < 32; step *= 2) {
            const uint32_t other = __shfl_up_sync(0xffffffff, inclusive, step);
            inclusive += lane >= step ? other : 0;
        }
        firsts[base + lane] = before + inclusive - count;
        before += __shfl_sync(0xffffffff, inclusive, 31);
    }
    if (lane == 0) {
        firsts[EXPERTS] = before;
    }
}

} // namespace distkv

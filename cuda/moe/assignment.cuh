// Maps a thread block of the grouped GEMM to an expert and a range of sorted rows.
#pragma once
#include <stdint.h>

namespace distkv {

// A range of the rows routed to one expert, as indices into the rows sorted by expert.
struct Tile {
    uint32_t expert, begin, end;
};

// Returns tile `number`, counting tiles of up to `rows` rows expert by expert; an empty tile if there is none. All
// threads must call it.
__device__ __forceinline__ Tile tile_of(const uint32_t *first, uint32_t experts, uint32_t rows, uint32_t number) {
    constexpr uint32_t UNROLL = 4; // loads in flight per lane
    const uint32_t lane = threadIdx.x % 32, full_mask = 0xffffffff;
    for (uint32_t base = 0; base < experts; base += 32 * UNROLL) {
        uint32_t begin[UNROLL], end[UNROLL];
#pragma unroll
        for (uint32_t i = 0; i < UNROLL; i++) {
            const uint32_t expert = base + 32 * i + lane;
            begin[i] = expert < experts ? first[expert] : 0;
            end[i] = expert < experts ? first[expert + 1] : 0;
        }
#pragma unroll
        for (uint32_t i = 0; i < UNROLL; i++) {
            const uint32_t count = (end[i] - begin[i] + rows - 1) / rows;
            uint32_t inclusive = count; // prefix sum over the lanes
            for (uint32_t step = 1; step < 32; step *= 2) {
                const uint32_t other = __shfl_up_sync(full_mask, inclusive, step);
                inclusive += lane >= step ? other : 0;
            }
            const uint32_t found = __ballot_sync(full_mask, inclusive > number);
            if (found != 0) {
                const uint32_t at = __ffs(found) - 1;
                const uint32_t from = __shfl_sync(full_mask, begin[i] + (number - (inclusive - count)) * rows, at);
                return {base + 32 * i + at, from, min(from + rows, __shfl_sync(full_mask, end[i], at))};
            }
            number -= __shfl_sync(full_mask, inclusive, 31);
        }
    }
    return {experts, 0, 0};
}

} // namespace distkv

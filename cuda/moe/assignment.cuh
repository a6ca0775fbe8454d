// Which expert a block works for, and which of its places.
#pragma once
#include <stdint.h>

namespace distkv {

// Places of one expert.
struct Tile {
    uint32_t expert, begin, end;
};

// The tile of `rows` places, or fewer, that has this number, if they are counted expert by expert;
// one without places where there is none. Every thread calls it.
__device__ __forceinline__ Tile tile_of(const uint32_t *first, uint32_t experts, uint32_t rows, uint32_t number) {
    constexpr uint32_t AT_ONCE = 4; // as many words of a lane are on their way together
    const uint32_t lane = threadIdx.x % 32, all = 0xffffffff;
    for (uint32_t base = 0; base < experts; base += 32 * AT_ONCE) {
        uint32_t begin[AT_ONCE], end[AT_ONCE];
#pragma unroll
        for (uint32_t i = 0; i < AT_ONCE; i++) {
            const uint32_t expert = base + 32 * i + lane;
            begin[i] = expert < experts ? first[expert] : 0;
            end[i] = expert < experts ? first[expert + 1] : 0;
        }
#pragma unroll
        for (uint32_t i = 0; i < AT_ONCE; i++) {
            const uint32_t own = (end[i] - begin[i] + rows - 1) / rows;
            uint32_t with = own; // those of the lanes before
            for (uint32_t step = 1; step < 32; step *= 2) {
                const uint32_t other = __shfl_up_sync(all, with, step);
                with += lane >= step ? other : 0;
            }
            const uint32_t found = __ballot_sync(all, with > number);
            if (found != 0) {
                const uint32_t at = __ffs(found) - 1;
                const uint32_t from = __shfl_sync(all, begin[i] + (number - (with - own)) * rows, at);
                return {base + 32 * i + at, from, min(from + rows, __shfl_sync(all, end[i], at))};
            }
            number -= __shfl_sync(all, with, 31);
        }
    }
    return {experts, 0, 0};
}

} // namespace distkv

// Finds the sequence that a row of a step belongs to.
#pragma once
#include "driver/rows.cuh"

namespace distkv {

__device__ __forceinline__ Seq sequence_of(const Step *step, const Seq *seqs, uint32_t row) {
    uint32_t low = 0, high = step->seqs;
    while (high - low > 1) {
        const uint32_t middle = (low + high) / 2;
        (seqs[middle].row <= row ? low : high) = middle;
    }
    return seqs[low];
}

} // namespace distkv

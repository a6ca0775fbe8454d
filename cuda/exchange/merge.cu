// Merges the attention partials of a creditor (a node that lends memory) into the local (o, lse), in place.
//
// Launch: any grid, 256 threads per block; a warp handles one (row, head) at a time. Merging with an empty partial
// leaves the other one bit-identical.
//
// With the few rows of a decode step this kernel is latency-bound, so a warp loads both partials before checking
// whether it needs them. It reads no status word from the host, which would cost each warp 1.1 us on an H200. After a
// lane (the connection to a creditor) fails it may therefore merge garbage, and the step is discarded.
#include "driver/rows.cuh"
#include "attention/partial.cuh"

namespace distkv {
namespace {

constexpr uint32_t MERGE_WARPS = 8;
// Elements per thread and iteration.
constexpr uint32_t MERGE_VEC = 4;

template <class T>
__device__ __forceinline__ void merge(const Merge &p) {
    // No kernel writes the row list, so it can be loaded before `begin_kernel`.
    const uint32_t lane = threadIdx.x % 32, warps = gridDim.x * MERGE_WARPS, count = p.rows[0];
    const uint32_t first = blockIdx.x * MERGE_WARPS + threadIdx.x / 32;
    const auto row_of = [&](uint32_t i) { return i < count * p.heads ? p.rows[1 + i / p.heads] : 0; };
    uint32_t row = row_of(first);
    begin_kernel();
    // Clear the ready flag. The host sets it again only after receiving the next queries, which follow this kernel.
    if (blockIdx.x == 0 && threadIdx.x == 0) {
        *static_cast<volatile uint32_t *>(p.gate) = 0;
        if (p.start_time)
            *static_cast<volatile uint32_t *>(p.start_time) = nanoseconds();
    }
    const T *const remote_o = static_cast<const T *>(p.remote_o);
    // In the creditor's reply, the lse values follow all of o.
    const float *const remote_lse = reinterpret_cast<const float *>(remote_o + uint64_t(count) * p.heads * p.head_dim);
    for (uint32_t i = first; i < count * p.heads; i += warps, row = row_of(i)) {
        const uint64_t at = uint64_t(row) * p.heads + i % p.heads;
        T *const o = static_cast<T *>(p.o) + at * p.head_dim;
        const float lse_remote = remote_lse[i], lse_local = p.lse[at];
        const T *const remote = remote_o + uint64_t(i) * p.head_dim;
        float add[MERGE_VEC], local[MERGE_VEC];
        const auto load_both = [&](uint32_t element) {
            if (element < p.head_dim) {
                load(remote + element, add);
                load(o + element, local);
            }
        };
        load_both(lane * MERGE_VEC);
        // All lanes must read the lse before lane 0 overwrites it.
        __syncwarp();
        if (lse_remote == -INFINITY) {
            continue;
        }
        float weight = 1, local_weight = 0, lse = lse_remote;
        if (lse_local != -INFINITY) {
            const float lse_max = fmaxf(lse_local, lse_remote);
            weight = exp2f((lse_remote - lse_max) * LOG2_E), local_weight = exp2f((lse_local - lse_max) * LOG2_E);
            const float sum = weight + local_weight;
            weight /= sum, local_weight /= sum;
            lse = lse_max + log2f(sum) * LN_2;
        }
        for (uint32_t element = lane * MERGE_VEC; element < p.head_dim; load_both(element)) {
#pragma unroll
            for (uint32_t e = 0; e < MERGE_VEC; e++) {
                // Without local keys, o may hold NaN.
                add[e] = add[e] * weight + (local_weight == 0 ? 0 : local[e] * local_weight);
            }
            store(o + element, add);
            element += 32 * MERGE_VEC;
        }
        if (lane == 0) {
            p.lse[at] = lse;
        }
    }
}

} // namespace
} // namespace distkv

// Full occupancy, so that 256 rows of 32 heads run as one wave.
DISTKV_KERNELS(merge, Merge, 32 * distkv::MERGE_WARPS, 8)

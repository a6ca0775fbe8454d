// Merges a creditor's partials into ours, in place.
//
// Launch: any grid of blocks of 256 threads; a warp takes one (row, head) at a
// time. An empty part leaves the other bit for bit.
//
// With a decode step's few rows this is all waiting: so a warp asks for both parts
// as soon as it knows where they lie, before it looks at whether it needs them. It asks
// nothing of a word that the host writes: each warp would wait for it in turn, 1.1 us on
// an H200. So where a lane was lost, anything may be merged: the step counts for nothing.
#include "driver/rows.cuh"
#include "attention/partial.cuh"

namespace distkv {
namespace {

constexpr uint32_t MERGE_WARPS = 8;
// Elements of a lane at a time.
constexpr uint32_t MERGE_WIDE = 4;

template <class T>
__device__ __forceinline__ void merge(const Merge &p) {
    // No kernel writes the list of rows, so it is on its way while this one waits.
    const uint32_t lane = threadIdx.x % 32, warps = gridDim.x * MERGE_WARPS, count = p.rows[0];
    const uint32_t first = blockIdx.x * MERGE_WARPS + threadIdx.x / 32;
    const auto row_of = [&](uint32_t i) { return i < count * p.heads ? p.rows[1 + i / p.heads] : 0; };
    uint32_t row = row_of(first);
    begin_kernel();
    // The host opens it for the next step only once it has that step's queries, which
    // come behind this kernel.
    if (blockIdx.x == 0 && threadIdx.x == 0) {
        *static_cast<volatile uint32_t *>(p.gate) = 0;
        if (p.begun)
            *static_cast<volatile uint32_t *>(p.begun) = nanoseconds();
    }
    const T *const remote_o = static_cast<const T *>(p.remote_o);
    // Behind all of o.
    const float *const remote_lse = reinterpret_cast<const float *>(remote_o + uint64_t(count) * p.heads * p.head_dim);
    for (uint32_t i = first; i < count * p.heads; i += warps, row = row_of(i)) {
        const uint64_t at = uint64_t(row) * p.heads + i % p.heads;
        T *const o = static_cast<T *>(p.o) + at * p.head_dim;
        const float theirs = remote_lse[i], ours = p.lse[at];
        const T *const remote = remote_o + uint64_t(i) * p.head_dim;
        float add[MERGE_WIDE], own[MERGE_WIDE];
        const auto ask = [&](uint32_t element) {
            if (element < p.head_dim) {
                load(remote + element, add);
                load(o + element, own);
            }
        };
        ask(lane * MERGE_WIDE);
        // Every lane has read the lse before it changes.
        __syncwarp();
        if (theirs == -INFINITY) {
            continue;
        }
        float weight = 1, own_weight = 0, lse = theirs;
        if (ours != -INFINITY) {
            const float most = fmaxf(ours, theirs);
            weight = exp2f((theirs - most) * LOG2_E), own_weight = exp2f((ours - most) * LOG2_E);
            const float sum = weight + own_weight;
            weight /= sum, own_weight /= sum;
            lse = most + log2f(sum) * LN_2;
        }
        for (uint32_t element = lane * MERGE_WIDE; element < p.head_dim; ask(element)) {
#pragma unroll
            for (uint32_t e = 0; e < MERGE_WIDE; e++) {
                // Where there was no key, what lies in o may be anything.
                add[e] = add[e] * weight + (own_weight == 0 ? 0 : own[e] * own_weight);
            }
            store(o + element, add);
            element += 32 * MERGE_WIDE;
        }
        if (lane == 0) {
            p.lse[at] = lse;
        }
    }
}

} // namespace
} // namespace distkv

// As many blocks at once as there may be threads: so 256 rows of 32 heads are one wave.
DISTKV_KERNELS(merge, Merge, 32 * distkv::MERGE_WARPS, 8)

// The copies around attention to shared prefixes; see `SharedRows` in api.h.
#include "driver/rows.cuh"

namespace distkv {

template <class T> __device__ __forceinline__ void shared_gather(const SharedRows &p) {
    const uint32_t width = p.heads * p.head_dim;
    for_each_vec<VEC>(begin_kernel(p.rows), width, [&](uint32_t row, uint32_t c) {
        const uint4 x = *reinterpret_cast<const uint4 *>(static_cast<const T *>(p.q) + uint64_t(row) * p.q_stride + c);
        for (uint32_t copy = p.first[row]; copy != NO_COPY; copy = p.next[copy]) {
            *reinterpret_cast<uint4 *>(static_cast<T *>(p.gathered_q) + uint64_t(copy) * width + c) = x;
        }
    });
}

// A warp merges one (row, head) at a time. A gathered row always has keys.
template <class T> __device__ __forceinline__ void shared_merge(const SharedRows &p) {
    const uint32_t pairs = begin_kernel(p.rows) * p.heads, lane = threadIdx.x % 32, warps = gridDim.x * blockDim.x / 32;
    for (uint32_t pair = (blockIdx.x * blockDim.x + threadIdx.x) / 32; pair < pairs; pair += warps) {
        const uint32_t first = p.first[pair / p.heads], head = pair % p.heads;
        if (first == NO_COPY) {
            continue;
        }
        const float own = p.lse[pair];
        float top = own;
        for (uint32_t copy = first; copy != NO_COPY; copy = p.next[copy]) {
            top = fmaxf(top, p.gathered_lse[copy * p.heads + head]);
        }
        float total = expf(own - top);
        for (uint32_t copy = first; copy != NO_COPY; copy = p.next[copy]) {
            total += expf(p.gathered_lse[copy * p.heads + head] - top);
        }
        // All lanes must read the lse before lane 0 overwrites it.
        __syncwarp();
        for (uint32_t element = lane * 4; element < p.head_dim; element += 32 * 4) {
            T *const o = static_cast<T *>(p.o) + uint64_t(pair) * p.head_dim + element;
            float sum[4] = {};
            const auto add = [&](const T *partial, float lse) {
                const float weight = expf(lse - top) / total;
                float x[4];
                load(partial, x);
#pragma unroll
                for (uint32_t i = 0; i < 4; i++) {
                    sum[i] += x[i] * weight;
                }
            };
            add(o, own);
            for (uint32_t copy = first; copy != NO_COPY; copy = p.next[copy]) {
                const uint64_t at = uint64_t(copy) * p.heads + head;
                add(static_cast<const T *>(p.gathered_o) + at * p.head_dim + element, p.gathered_lse[at]);
            }
            store(o, sum);
        }
        if (lane == 0) {
            p.lse[pair] = top + logf(total);
        }
    }
}

} // namespace distkv

// These kernels work with any grid size.
DISTKV_KERNELS(shared_gather, SharedRows, 256)
DISTKV_KERNELS(shared_merge, SharedRows, 256)

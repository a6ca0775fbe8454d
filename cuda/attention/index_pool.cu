// Index keys that stand for groups of tokens; see crates/kv/src/index.rs. A thread block takes a row, and a thread one element.
#include "attention/index_keys.cuh"
#include "driver/e4m3.cuh"

namespace distkv {
namespace indexer {

static_assert(INDEX_WIDE_DIM <= INDEX_THREADS, "each element of a key has a thread");

// All threads must call it, and all get the maximum.
__device__ __forceinline__ float block_max(float x) {
    __shared__ float parts[INDEX_THREADS / 32];
    for (uint32_t distance = 1; distance < 32; distance *= 2) {
        x = fmaxf(x, __shfl_xor_sync(0xffffffff, x, distance));
    }
    __syncthreads();
    if (threadIdx.x % 32 == 0) {
        parts[threadIdx.x / 32] = x;
    }
    __syncthreads();
    for (uint32_t warp = 0; warp < INDEX_THREADS / 32; warp++) {
        x = fmaxf(x, parts[warp]);
    }
    return x;
}

// A group's entries in the planes of its tile.
template <class T> struct Group {
    const IndexKeys &keys;
    uint32_t block, index;

    __device__ __forceinline__ uint8_t *plane(uint32_t number) const { return tile_of(keys, block, index) + number * keys.plane_bytes; }

    __device__ __forceinline__ float get(uint32_t number, uint32_t element) const {
        const uint32_t at = index % keys.tokens * keys.dim + element;
        if (keys.fp8 != 0) {
            return to_float(reinterpret_cast<const E4m3 *>(plane(number))[at]) * *scale_of(keys, plane(number), index);
        }
        return to_float(reinterpret_cast<const T *>(plane(number))[at]);
    }

    // All threads must call it. Those without an element pass 0.
    __device__ __forceinline__ void put(uint32_t number, float x) const {
        const uint32_t at = index % keys.tokens * keys.dim + threadIdx.x;
        const float scale = keys.fp8 != 0 ? fmaxf(block_max(fabsf(x)), 0x1p-126f * 448.0f) / 448.0f : 1.0f;
        if (threadIdx.x < keys.dim && keys.fp8 != 0) {
            reinterpret_cast<E4m3 *>(plane(number))[at] = to_e4m3(x / scale);
        } else if (threadIdx.x < keys.dim) {
            reinterpret_cast<T *>(plane(number))[at] = from_float<T>(x);
        }
        if (threadIdx.x == 0 && keys.fp8 != 0) {
            *scale_of(keys, plane(number), index) = scale;
        }
    }
};

// Of the keys or the gates `x`.
template <class T> __device__ __forceinline__ float own_element(const IndexPool &p, const void *x, uint32_t row) {
    return threadIdx.x < p.keys.dim ? to_float(static_cast<const T *>(x)[uint64_t(row) * p.keys.dim + threadIdx.x]) : 0.0f;
}

__device__ __forceinline__ bool is_stored(const IndexPool &p, const Slot &slot) {
    return slot.block != NOT_STORED && holds(p.keys, slot.position / p.keys.pooling);
}

// This thread's element of the key of a `group` with gates, which `row` completes. The softmax is computed online.
template <class T> __device__ __forceinline__ float gated_mean(const IndexPool &p, const Group<T> &group, uint32_t row) {
    const uint32_t last = p.keys.pooling - 1, i = threadIdx.x;
    float top = own_element<T>(p, p.gates, row) + p.bias[last * p.keys.dim + i], sum = own_element<T>(p, p.k, row), total = 1.0f;
    for (uint32_t member = 0; member < last; member++) {
        const float gate = group.get(p.keys.pooling + member, i) + p.bias[member * p.keys.dim + i], new_top = fmaxf(top, gate);
        const float earlier = expf(top - new_top), weight = expf(gate - new_top);
        sum = sum * earlier + weight * group.get(1 + member, i), total = total * earlier + weight, top = new_top;
    }
    return sum / total;
}

} // namespace indexer

template <class T> __device__ __forceinline__ void index_remember(const IndexPool &p) {
    const uint32_t row = blockIdx.x, pooling = p.keys.pooling;
    if (row >= begin_kernel(p.rows) || !indexer::is_stored(p, p.slots[row])) {
        return;
    }
    const Slot slot = p.slots[row];
    const indexer::Group<T> group{p.keys, slot.block, indexer::keys_before(p.keys, slot.position / pooling)};
    if (p.gates == nullptr && slot.position % pooling == 0) {
        group.put(pooling, threadIdx.x < 2 * p.pairs ? p.table[uint64_t(row) * 2 * p.pairs + threadIdx.x] : 0.0f);
    }
    if (slot.position % pooling + 1 < pooling) {
        group.put(1 + slot.position % pooling, indexer::own_element<T>(p, p.k, row));
        if (p.gates != nullptr) {
            group.put(pooling + slot.position % pooling, indexer::own_element<T>(p, p.gates, row));
        }
    }
}

template <class T> __device__ __forceinline__ void index_pool(const IndexPool &p) {
    __shared__ float key[INDEX_THREADS];
    const uint32_t row = blockIdx.x, pooling = p.keys.pooling, i = threadIdx.x;
    if (row >= begin_kernel(p.rows) || !indexer::is_stored(p, p.slots[row]) || (p.slots[row].position + 1) % pooling != 0) {
        return;
    }
    const indexer::Group<T> group{p.keys, p.slots[row].block, indexer::keys_before(p.keys, p.slots[row].position / pooling)};
    if (p.gates == nullptr && p.norm == nullptr) {
        return group.put(0, indexer::own_element<T>(p, p.k, row));
    }
    if (p.gates != nullptr) {
        return group.put(0, i < p.keys.dim ? indexer::gated_mean(p, group, row) : 0.0f);
    }
    float x = indexer::own_element<T>(p, p.k, row);
    for (uint32_t plane = 1; plane < pooling && i < p.keys.dim; plane++) {
        x += group.get(plane, i);
    }
    x /= float(pooling);
    x *= rsqrtf(block_sum(x * x) / float(p.keys.dim) + p.eps) * (i < p.keys.dim ? p.norm[i] : 0.0f);
    key[i] = x;
    __syncthreads();
    if (i < 2 * p.pairs) {
        const uint32_t pair = p.interleaved != 0 ? i / 2 : i % p.pairs, distance = p.interleaved != 0 ? 1 : p.pairs;
        const bool is_first = i / distance % 2 == 0;
        x = x * group.get(pooling, 2 * pair) + (is_first ? -key[i + distance] : key[i - distance]) * group.get(pooling, 2 * pair + 1);
    }
    group.put(0, x);
}

__device__ __forceinline__ void index_expand(const IndexExpand &p) {
    const uint32_t row = blockIdx.x, width = (p.top_k + 1) * p.pooling - 1;
    if (row >= begin_kernel(p.rows)) {
        return;
    }
    const float *const groups = p.groups + uint64_t(row) * 2 * p.top_k;
    // The used entries come first.
    uint32_t used = 0;
    for (uint32_t end = p.top_k; used < end;) {
        const uint32_t middle = (used + end) / 2;
        groups[p.top_k + middle] >= 1.0f ? used = middle + 1 : end = middle;
    }
    const uint32_t tokens = p.slots[row].position + 1, grouped = used * p.pooling;
    const bool has_rest = indexer::holds(p.keys, tokens / p.pooling);
    float *const to = p.selection + uint64_t(row) * 2 * width;
    for (uint32_t i = threadIdx.x; i < width; i += INDEX_THREADS) {
        if (i < grouped) {
            to[i] = groups[i / p.pooling];
            to[width + i] = float((uint32_t(groups[p.top_k + i / p.pooling]) - 1) * p.pooling + i % p.pooling + 1);
        } else {
            const uint32_t position = tokens / p.pooling * p.pooling + i - grouped;
            to[i] = 0.0f;
            to[width + i] = has_rest && position < tokens ? float(position + 1) : 0.0f;
        }
    }
}

} // namespace distkv

// Grid of all kernels: rows along x.
DISTKV_KERNELS(index_remember, IndexPool, distkv::INDEX_THREADS)
DISTKV_KERNELS(index_pool, IndexPool, distkv::INDEX_THREADS)
extern "C" __global__ void __launch_bounds__(distkv::INDEX_THREADS) index_expand(const __grid_constant__ distkv::IndexExpand p) {
    distkv::index_expand(p);
}

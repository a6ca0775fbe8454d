// The copies around the expanded form of latent attention; see `LatentExpansion` in api.h. A thread moves 8 elements.
#include "driver/e4m3.cuh"
#include "driver/rows.cuh"

namespace distkv {

__device__ __forceinline__ uint32_t thread_index() { return blockIdx.x * blockDim.x + threadIdx.x; }

// 8 elements of the latent and rotated key of the slab's `token`; zeros past the end of its page.
template <class T> __device__ __forceinline__ uint4 load_stored(const LatentExpansion &p, uint32_t token, uint32_t element) {
    const Page page = p.pages[token / EXPANDED_PAGE];
    if (token % EXPANDED_PAGE >= page.tokens) {
        return make_uint4(0, 0, 0, 0);
    }
    const uint64_t unit = ((uint64_t(page.block) * EXPANDED_PAGE + token % EXPANDED_PAGE) * (p.rank + p.rope_dim) + element) / VEC;
    if (p.fp8 == 0) {
        return static_cast<const uint4 *>(p.kv)[unit];
    }
    const uint2 x = static_cast<const uint2 *>(p.kv)[unit];
    return make_uint4(upcast_pair<T, 0, 1>(x.x), upcast_pair<T, 2, 3>(x.x), upcast_pair<T, 0, 1>(x.y), upcast_pair<T, 2, 3>(x.y));
}

template <class T> __device__ __forceinline__ void latent_gather(const LatentExpansion &p) {
    begin_kernel();
    const uint32_t i = thread_index(), units = p.rank / VEC;
    if (i < p.tokens * units) {
        static_cast<uint4 *>(p.latents)[i] = load_stored<T>(p, i / units, i % units * VEC);
    }
}

template <class T> __device__ __forceinline__ void latent_scatter(const LatentExpansion &p) {
    begin_kernel();
    const uint32_t i = thread_index(), units = p.head_dim / VEC, element = i % units * VEC, line = i / units;
    const uint32_t head = line / EXPANDED_PAGE % p.heads, plane = line / EXPANDED_PAGE / p.heads;
    const uint32_t token = plane / 2 * EXPANDED_PAGE + line % EXPANDED_PAGE;
    if (token >= p.tokens) {
        return;
    }
    const T *const projected = static_cast<const T *>(p.projected) + (uint64_t(token) * p.heads + head) * (p.nope_dim + p.value_dim);
    const bool is_value = plane % 2 == 1;
    uint4 x = make_uint4(0, 0, 0, 0);
    if (element < (is_value ? p.value_dim : p.nope_dim)) {
        x = *reinterpret_cast<const uint4 *>(projected + (is_value ? p.nope_dim : 0) + element);
    } else if (!is_value && element < p.nope_dim + p.rope_dim) {
        x = load_stored<T>(p, token, p.rank + element - p.nope_dim);
    }
    static_cast<uint4 *>(p.expanded)[i] = x;
}

template <class T> __device__ __forceinline__ void latent_pad(const LatentExpansion &p) {
    begin_kernel();
    const uint32_t i = thread_index(), units = p.head_dim / VEC, used = (p.nope_dim + p.rope_dim) / VEC;
    if (i < p.rows * p.heads * units) {
        const uint4 *const q = static_cast<const uint4 *>(p.q) + uint64_t(i / units) * used;
        static_cast<uint4 *>(p.padded)[i] = i % units < used ? q[i % units] : make_uint4(0, 0, 0, 0);
    }
}

template <class T> __device__ __forceinline__ void latent_accumulate(const LatentExpansion &p) {
    begin_kernel();
    const uint32_t i = thread_index(), units = p.value_dim / VEC, pair = i / units;
    if (pair >= p.rows * p.heads) {
        return;
    }
    const float lse = p.lse[pair], earlier = p.is_first != 0 ? -INFINITY : p.sum_lse[i], top = lse > earlier ? lse : earlier;
    const bool stores_lse = p.is_last != 0 && i % units == 0;
    if (lse == -INFINITY && earlier == -INFINITY) {
        p.sum_lse[i] = -INFINITY;
        if (stores_lse && pair >= p.absorbed_rows * p.heads) {
            p.merged_lse[pair] = -INFINITY;
        }
        return;
    }
    const float weight = expf(lse - top), earlier_weight = expf(earlier - top), total = weight + earlier_weight;
    p.sum_lse[i] = top + logf(total);
    if (stores_lse) {
        p.merged_lse[pair] = p.sum_lse[i];
    }
#pragma unroll
    for (uint32_t half = 0; half < VEC; half += 4) {
        const uint64_t at = uint64_t(i) * VEC + half;
        float o[4], sum[4] = {};
        load(static_cast<const T *>(p.o) + uint64_t(pair) * p.head_dim + i % units * VEC + half, o);
        if (earlier != -INFINITY) {
            load(p.sums + at, sum);
        }
#pragma unroll
        for (uint32_t e = 0; e < 4; e++) {
            sum[e] = (sum[e] * earlier_weight + o[e] * weight) / total;
        }
        if (p.is_last != 0) {
            store(static_cast<T *>(p.values) + at, sum);
        } else {
            store(p.sums + at, sum);
        }
    }
}

} // namespace distkv

// Grid: one thread per 8 elements of the output.
DISTKV_KERNELS(latent_gather, LatentExpansion, 256)
DISTKV_KERNELS(latent_scatter, LatentExpansion, 256)
DISTKV_KERNELS(latent_pad, LatentExpansion, 256)
DISTKV_KERNELS(latent_accumulate, LatentExpansion, 256)

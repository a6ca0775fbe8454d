// Row gathers: the embedding lookup, and selecting the rows of the residual stream that need logits. Also the inverse,
// which saves rows for a prediction head.
#include "driver/rows.cuh"

namespace distkv {

template <uint32_t W, class T, bool PART>
__device__ __forceinline__ void embed_vec(const Embed &p) {
    for_each_vec<W>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        uint32_t token = p.tokens[row];
        if (token & SAMPLED_TOKEN) {
            token = p.chosen[token & ~SAMPLED_TOKEN];
        }
        token -= PART ? p.first : 0;
        float x[W];
        if (token < p.vocab) {
            load(static_cast<const T *>(p.table) + uint64_t(token) * p.cols + c, x);
        } else {
            // Out-of-range token. NaN propagates to the sampler, which flags the row; an out-of-bounds read would kill
            // the process. With PART, another rank has the token.
#pragma unroll
            for (uint32_t i = 0; i < W; i++) {
                x[i] = PART ? 0.0f : NAN;
            }
        }
        store(p.out + uint64_t(row) * p.cols + c, x);
    });
}

template <class T, bool PART = false>
__device__ __forceinline__ void embed(const Embed &p) {
    if (p.cols % VEC == 0 && is_aligned(p.table) && is_aligned(p.out)) {
        embed_vec<VEC, T, PART>(p);
    } else {
        embed_vec<1, T, PART>(p);
    }
}

template <class T> __device__ __forceinline__ void embed_part(const Embed &p) { embed<T, true>(p); }

template <uint32_t W>
__device__ __forceinline__ void gather_vec(const Gather &p) {
    for_each_vec<W>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        float x[W];
        load(p.x + uint64_t(p.index[row]) * p.cols + c, x);
        store(p.out + uint64_t(row) * p.cols + c, x);
    });
}

template <uint32_t W>
__device__ __forceinline__ void scatter_vec(const Gather &p) {
    for_each_vec<W>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        uint32_t to = p.index[row];
        if (to != UINT32_MAX) {
            float x[W];
            load(p.x + uint64_t(row) * p.cols + c, x);
            store(p.out + uint64_t(to) * p.cols + c, x);
        }
    });
}

} // namespace distkv

// These kernels work with any grid size.
DISTKV_KERNELS(embed, Embed, 256)
DISTKV_KERNELS(embed_part, Embed, 256)

extern "C" __global__ void __launch_bounds__(256) gather(const __grid_constant__ distkv::Gather p) {
    if (p.cols % 4 == 0 && distkv::is_aligned(p.x) && distkv::is_aligned(p.out)) {
        distkv::gather_vec<4>(p);
    } else {
        distkv::gather_vec<1>(p);
    }
}

extern "C" __global__ void __launch_bounds__(256) scatter(const __grid_constant__ distkv::Gather p) {
    if (p.cols % 4 == 0 && distkv::is_aligned(p.x) && distkv::is_aligned(p.out)) {
        distkv::scatter_vec<4>(p);
    } else {
        distkv::scatter_vec<1>(p);
    }
}

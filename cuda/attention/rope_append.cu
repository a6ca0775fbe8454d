// RoPE (rotary position embedding) of a step's queries and keys, fused with the append to the KV cache.
#include "driver/barrier.cuh"
#include "driver/e4m3.cuh"
#include "attention/angles.cuh"
#include "attention/paged_kv.cuh"
#include "driver/rows.cuh"

namespace distkv {

template <>
__device__ __forceinline__ E4m3 from_float<E4m3>(float x) {
    return to_e4m3(x);
}

__device__ __forceinline__ void rope_table(const RopeTable &p) {
    for_each_vec<1>(begin_kernel(p.rows), p.pairs, [&](uint32_t row, uint32_t pair) {
        // The angle is computed in f32, as in training.
        const float angle = float(p.positions[3 * row + p.axes[pair]]) * p.inv_freq[pair];
        float sin, cos;
        sincos_any(angle, &sin, &cos);
        p.table[(uint64_t(row) * p.pairs + pair) * 2] = cos * p.magnitude;
        p.table[(uint64_t(row) * p.pairs + pair) * 2 + 1] = sin * p.magnitude;
    });
}

// W adjacent rotary pairs of a head: the offsets of their two W-element vectors, and their rotations.
template <uint32_t W>
struct Pairs {
    uint32_t a, b; // element offsets in the head
    float cos[W], sin[W];
    bool rotates;

    __device__ __forceinline__ void find(const RopeAppend &p, uint32_t row, uint32_t pair) {
        rotates = pair < p.pairs;
        const bool halves = rotates && p.interleaved == 0;
        a = halves ? pair : 2 * pair;
        b = halves ? pair + p.pairs : 2 * pair + W;
        if (rotates) {
            float angles[2 * W];
            load(p.table + (uint64_t(row) * p.pairs + pair) * 2, angles);
#pragma unroll
            for (uint32_t i = 0; i < W; i++) {
                cos[i] = angles[2 * i];
                sin[i] = angles[2 * i + 1];
            }
        }
    }

    __device__ __forceinline__ void rotate(bool interleaved, float (&x)[2 * W]) const {
        if (!rotates) {
            return;
        }
        if (interleaved) {
#pragma unroll
            for (uint32_t i = 0; i < W; i++) {
                rotate_pair(x[2 * i], x[2 * i + 1], i);
            }
        } else {
#pragma unroll
            for (uint32_t i = 0; i < W; i++) {
                rotate_pair(x[i], x[i + W], i);
            }
        }
    }

    __device__ __forceinline__ void rotate_pair(float &x, float &y, uint32_t i) const {
        const float u = x * cos[i] - y * sin[i];
        y = x * sin[i] + y * cos[i];
        x = u;
    }
};

// Loads the two W-element vectors that form the rotary pairs `at`.
template <uint32_t W, class T>
__device__ __forceinline__ void load_pairs(const T *from, const Pairs<W> &at, float (&x)[2 * W]) {
    float a[W], b[W];
    load(from + at.a, a);
    load(from + at.b, b);
#pragma unroll
    for (uint32_t i = 0; i < W; i++) {
        x[i] = a[i];
        x[i + W] = b[i];
    }
}

// `lanes` warp lanes process a head, each N * W rotary pairs, and reuse their cos and sin for every head. Thread blocks
// along y share a row's heads. With BY_TOKEN, a block has all heads of a token before the next token's.
template <uint32_t W, uint32_t N, class T, bool BY_TOKEN>
__device__ __forceinline__ void rope_append_heads(const RopeAppend &p, uint32_t lanes) {
    // Lets the attention kernel start loading keys of earlier steps. No kernel writes the `Step`, so the row count can
    // be read before `pdl_wait`.
    pdl_launch_dependents();
    const uint32_t rows = load_count(p.rows), d = p.head_dim;
    const uint32_t keys = p.heads, values = keys + p.kv_heads;
    const uint32_t all = values + p.kv_heads, width = all * d;
    const uint32_t lane = threadIdx.x % lanes, groups = blockDim.x / lanes;
    pdl_wait();
    for (uint32_t row = blockIdx.x; row < rows; row += gridDim.x) {
        const Slot slot = p.slots[row];
        T *qkv = static_cast<T *>(p.qkv) + uint64_t(row) * width;
        Pairs<W> at[N];
        bool live[N];
#pragma unroll
        for (uint32_t n = 0; n < N; n++) {
            const uint32_t pair = (lane + n * lanes) * W;
            live[n] = pair < d / 2;
            if (live[n]) {
                at[n].find(p, row, pair);
            }
        }
        // The loop condition is warp-uniform, because the norm below uses shuffles.
        for (uint32_t first = blockIdx.y * groups; first < all; first += gridDim.y * groups) {
            const uint32_t head = first + threadIdx.x / lanes;
            float x[N][2 * W];
            float sum = 0.0f;
#pragma unroll
            for (uint32_t n = 0; n < N; n++) {
                if (live[n] && head < all) {
                    load_pairs(qkv + head * d, at[n], x[n]);
                    if (p.bias != nullptr) {
                        float bias[2 * W];
                        load_pairs(p.bias + head * d, at[n], bias);
#pragma unroll
                        for (uint32_t i = 0; i < 2 * W; i++) {
                            x[n][i] += bias[i];
                        }
                    }
#pragma unroll
                    for (uint32_t i = 0; i < 2 * W; i++) {
                        sum += x[n][i] * x[n][i];
                    }
                }
            }
            if (p.q_norm != nullptr) {
                const float factor = rsqrtf(warp_reduce_sum(sum, lanes) / float(d) + p.eps);
                const float *weight = head < keys ? p.q_norm : head < values ? p.k_norm : p.v_norm;
#pragma unroll
                for (uint32_t n = 0; n < N; n++) {
                    if (live[n] && head < all && weight != nullptr) {
                        float w[2 * W];
                        load_pairs(weight, at[n], w);
#pragma unroll
                        for (uint32_t i = 0; i < 2 * W; i++) {
                            x[n][i] = x[n][i] * factor * w[i];
                        }
                    }
                }
            }
            if (head >= (slot.block == NOT_STORED ? keys : all)) {
                continue;
            }
            T *to = qkv + head * d;
            uint64_t pool_offset = 0;
            if (head >= keys) {
                const bool value = head >= values;
                const uint32_t kv_head = head - (value ? values : keys);
                if (BY_TOKEN) {
                    pool_offset = kv_offset(slot.block * p.block_tokens + slot.offset, value, kv_head, p.kv_heads, 1, d);
                } else {
                    pool_offset = uint64_t(slot.offset) * d +
                            kv_offset(slot.block * p.block_stride, value, kv_head, p.kv_heads, p.block_tokens, d);
                }
                to = static_cast<T *>(p.pool) + pool_offset;
            }
#pragma unroll
            for (uint32_t n = 0; n < N; n++) {
                if (live[n]) {
                    if (head < values) {
                        at[n].rotate(p.interleaved != 0, x[n]);
                    }
                    float a[W], b[W];
#pragma unroll
                    for (uint32_t i = 0; i < W; i++) {
                        a[i] = x[n][i];
                        b[i] = x[n][i + W];
                    }
                    if (p.fp8 != 0 && head >= keys) {
                        store(static_cast<E4m3 *>(p.pool) + pool_offset + at[n].a, a);
                        store(static_cast<E4m3 *>(p.pool) + pool_offset + at[n].b, b);
                    } else {
                        store(to + at[n].a, a);
                        store(to + at[n].b, b);
                    }
                }
            }
        }
    }
}

template <class T, bool BY_TOKEN = false>
__device__ __forceinline__ void rope_append(const RopeAppend &p) {
    const bool wide = p.head_dim % (2 * VEC) == 0 && p.pairs % VEC == 0 && is_aligned(p.qkv) && is_aligned(p.pool) &&
                      is_aligned(p.table) && is_aligned(p.bias) && is_aligned(p.q_norm) && is_aligned(p.k_norm) &&
                      is_aligned(p.v_norm);
    if (wide) {
        // 16 elements per lane, with the lane count rounded up to a power of two.
        const uint32_t need = p.head_dim / (2 * VEC);
        rope_append_heads<VEC, 1, T, BY_TOKEN>(p, need <= 1 ? 1 : 1u << (32 - __clz(need - 1)));
    } else {
        rope_append_heads<1, 4, T, BY_TOKEN>(p, 32);
    }
}

// For a layer that fills its pool layer.
template <class T> __device__ __forceinline__ void rope_append_by_token(const RopeAppend &p) { rope_append<T, true>(p); }

// A thread block takes a row's queries, or with blockIdx.y = 1 its keys.
template <class T>
__device__ __forceinline__ T *heads_of(const QkNorm &p) {
    return static_cast<T *>(p.qkv) + uint64_t(blockIdx.x) * (p.q_width + 2 * p.k_width) + blockIdx.y * p.q_width;
}

template <class T>
__device__ __forceinline__ float mean_square(const QkNorm &p) {
    const uint32_t width = blockIdx.y == 1 ? p.k_width : p.q_width;
    float x[2], sum = 0.0f;
    for (uint32_t i = 2 * threadIdx.x; i < width; i += 2 * blockDim.x) {
        load(heads_of<T>(p) + i, x);
        sum += x[0] * x[0] + x[1] * x[1];
    }
    return block_sum(sum) / float(width);
}

template <class T>
__device__ __forceinline__ void qk_mean_squares(const QkNorm &p) {
    if (blockIdx.x >= begin_kernel(p.rows)) {
        return;
    }
    const float mean = mean_square<T>(p);
    if (threadIdx.x == 0) {
        p.mean_squares[2 * blockIdx.x + blockIdx.y] = p.factor * mean;
    }
}

template <class T>
__device__ __forceinline__ void qk_norm(const QkNorm &p) {
    if (blockIdx.x >= begin_kernel(p.rows)) {
        return;
    }
    const bool keys = blockIdx.y == 1;
    const uint32_t width = keys ? p.k_width : p.q_width;
    const float *const weight = keys ? p.k_norm : p.q_norm;
    T *const heads = heads_of<T>(p);
    const float factor = rsqrtf((p.mean_squares ? p.mean_squares[2 * blockIdx.x + blockIdx.y] : mean_square<T>(p)) + p.eps);
    float x[2], w[2];
    for (uint32_t i = 2 * threadIdx.x; i < width; i += 2 * blockDim.x) {
        load(heads + i, x);
        load(weight + i, w);
        x[0] *= factor * w[0], x[1] *= factor * w[1];
        store(heads + i, x);
    }
}

// Rotates pair number `pair` of the `rope_dim` elements at `from`, and stores it at the same offsets from `to`.
template <class T, class K>
__device__ __forceinline__ void rotate_latent_pair(const LatentAppend &p, uint32_t row, uint32_t pair, const T *from, K *to) {
    const bool halves = pair < p.pairs && p.interleaved == 0;
    const uint32_t a = halves ? pair : 2 * pair, b = halves ? pair + p.pairs : 2 * pair + 1;
    float angle[2] = {1.0f, 0.0f};
    if (pair < p.pairs) {
        load(p.table + (uint64_t(row) * p.pairs + pair) * 2, angle);
    }
    const float x = to_float(from[a]), y = to_float(from[b]);
    to[a] = from_float<K>(x * angle[0] - y * angle[1]);
    to[b] = from_float<K>(x * angle[1] + y * angle[0]);
}

template <class T, class K>
__device__ __forceinline__ void store_latent(const LatentAppend &p, uint32_t row) {
    const Slot slot = p.slots[row];
    if (slot.block == NOT_STORED) {
        return;
    }
    const uint32_t d = p.rank + p.rope_dim;
    const T *const from = static_cast<const T *>(p.kv) + uint64_t(row) * d;
    K *const to = static_cast<K *>(p.pool) + (uint64_t(slot.block) * p.block_stride * p.block_tokens + slot.offset) * (d + p.padding);
    float sum = 0.0f;
    for (uint32_t i = threadIdx.x; i < p.rank; i += blockDim.x) {
        sum += to_float(from[i]) * to_float(from[i]);
    }
    const float factor = rsqrtf(block_sum(sum) / float(p.rank) + p.eps);
    for (uint32_t i = threadIdx.x; i < p.rank; i += blockDim.x) {
        to[i] = from_float<K>(to_float(from[i]) * factor * p.norm[i]);
    }
    for (uint32_t pair = threadIdx.x; pair < p.rope_dim / 2; pair += blockDim.x) {
        rotate_latent_pair(p, row, pair, from + p.rank, to + p.rank);
    }
    for (uint32_t i = threadIdx.x; i < p.padding; i += blockDim.x) {
        to[d + i] = from_float<K>(0.0f);
    }
}

template <class T>
__device__ __forceinline__ void latent_append(const LatentAppend &p) {
    const uint32_t row = blockIdx.x;
    if (row >= begin_kernel(p.rows)) {
        return;
    }
    if (blockIdx.y == 0) {
        return p.fp8 != 0 ? store_latent<T, E4m3>(p, row) : store_latent<T, T>(p, row);
    }
    const uint32_t index = (blockIdx.y - 1) * blockDim.x + threadIdx.x;
    if (index < p.heads * p.pairs) {
        const uint64_t head = uint64_t(row) * p.heads + index / p.pairs;
        T *const rotated = static_cast<T *>(p.q) + head * (p.nope_dim + p.rope_dim) + p.nope_dim;
        rotate_latent_pair(p, row, index % p.pairs, rotated, rotated);
    }
}

template <class T>
__device__ __forceinline__ void scale_heads(const ScaleHeads &p) {
    for_each_vec<1>(begin_kernel(p.rows), p.heads * p.dim, [&](uint32_t row, uint32_t c) {
        T &element = static_cast<T *>(p.q)[uint64_t(row) * p.heads * p.dim + c];
        const float factor = p.slope[c / p.dim] * logf(float(p.slots[row].position) + 1.0f) + p.bias[c / p.dim];
        element = from_float<T>(to_float(element) * factor);
    });
}

} // namespace distkv

// Works with any grid size.
extern "C" __global__ void __launch_bounds__(256) rope_table(const __grid_constant__ distkv::RopeTable p) {
    distkv::rope_table(p);
}
// Grid: rows along x, a row's heads along y.
DISTKV_KERNELS(rope_append, RopeAppend, 256)
DISTKV_KERNELS(rope_append_by_token, RopeAppend, 256)
// Grid: rows along x; queries and keys along y.
DISTKV_KERNELS(qk_norm, QkNorm, 1024)
DISTKV_KERNELS(qk_mean_squares, QkNorm, 1024)
// Grid: rows along x. Along y, one thread block for the latent, then a thread for each rotary pair of the queries.
DISTKV_KERNELS(latent_append, LatentAppend, 256)
// It works with any grid size.
DISTKV_KERNELS(scale_heads, ScaleHeads, 256)

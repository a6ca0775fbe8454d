// RMS norm with a fused residual add, and small elementwise kernels: add, bias, scale, soft cap, downcast, query
// scaling and attention sinks.
#include "driver/rows.cuh"

namespace distkv {

// Vectors that a thread keeps in registers between the reduction and the scaling, so that rows of up to 32 elements per
// thread are read once.
constexpr uint32_t CACHED_VECS = 4;

// Loads x, or x + delta (+ bias), at column `c` of the row at offset `at`.
template <uint32_t W, class T>
__device__ __forceinline__ void read_added(const RmsNorm &p, uint64_t at, uint32_t c, float (&x)[W]) {
    load(p.x + at + c, x);
    if (p.delta != nullptr) {
        float d[W], b[W] = {};
        load(static_cast<const T *>(p.delta) + at + c, d);
        if (p.bias != nullptr) {
            load(p.bias + c, b);
        }
#pragma unroll
        for (uint32_t i = 0; i < W; i++) {
            x[i] += d[i] + b[i];
        }
    }
}

template <uint32_t W>
__device__ __forceinline__ float squares(const float (&x)[W]) {
    float sum = 0.0f;
#pragma unroll
    for (uint32_t i = 0; i < W; i++) {
        sum += x[i] * x[i];
    }
    return sum;
}

template <uint32_t W, class T>
__device__ __forceinline__ void write_scaled(const RmsNorm &p, uint64_t row, uint32_t c, float factor,
                                             const float (&w)[W], float (&x)[W]) {
#pragma unroll
    for (uint32_t i = 0; i < W; i++) {
        x[i] = x[i] * factor * w[i];
    }
    store(static_cast<T *>(p.out) + row * p.cols + c, x);
}

// RMS norm for rows of up to N vectors per thread. With N == 1 the norm weights are loaded before `begin_kernel`,
// because during decode they miss the cache.
template <uint32_t N, class T>
__device__ __forceinline__ void rms_norm_cached(const RmsNorm &p, bool keep) {
    const uint32_t cols = p.cols, first = threadIdx.x * VEC, stride = blockDim.x * VEC;
    float w[VEC] = {};
    if (N == 1 && first < cols) {
        load(p.weight + first, w);
    }
    const uint32_t rows = begin_kernel(p.rows);
    for (uint32_t row = blockIdx.x; row < rows; row += gridDim.x) {
        const uint64_t at = uint64_t(p.index != nullptr ? p.index[row] : row) * cols;
        float x[N][VEC];
        float sum = 0.0f;
#pragma unroll
        for (uint32_t j = 0; j < N; j++) {
            const uint32_t c = first + j * stride;
            if (c < cols) {
                read_added<VEC, T>(p, at, c, x[j]);
                if (keep) {
                    store(p.x + at + c, x[j]);
                }
                sum += squares(x[j]);
            }
        }
        const float factor = rsqrtf(block_sum(sum) / float(cols) + p.eps);
#pragma unroll
        for (uint32_t j = 0; j < N; j++) {
            const uint32_t c = first + j * stride;
            if (c < cols) {
                if (N > 1) {
                    load(p.weight + c, w);
                }
                write_scaled<VEC, T>(p, row, c, factor, w, x[j]);
            }
        }
    }
}

// RMS norm for rows of any size and alignment; reads each row twice.
template <class T>
__device__ __forceinline__ void rms_norm_any(const RmsNorm &p, bool keep) {
    const uint32_t rows = begin_kernel(p.rows), cols = p.cols;
    float x[1], w[1];
    for (uint32_t row = blockIdx.x; row < rows; row += gridDim.x) {
        const uint64_t at = uint64_t(p.index != nullptr ? p.index[row] : row) * cols;
        float sum = 0.0f;
        for (uint32_t c = threadIdx.x; c < cols; c += blockDim.x) {
            read_added<1, T>(p, at, c, x);
            sum += squares(x);
        }
        const float factor = rsqrtf(block_sum(sum) / float(cols) + p.eps);
        for (uint32_t c = threadIdx.x; c < cols; c += blockDim.x) {
            read_added<1, T>(p, at, c, x);
            if (keep) {
                store(p.x + at + c, x);
            }
            load(p.weight + c, w);
            write_scaled<1, T>(p, row, c, factor, w, x);
        }
    }
}

template <class T>
__device__ __forceinline__ void rms_norm(const RmsNorm &p) {
    const uint32_t cols = p.cols, stride = blockDim.x * VEC;
    const bool vectorized = cols % VEC == 0 && is_aligned(p.x) && is_aligned(p.delta) && is_aligned(p.bias) &&
                      is_aligned(p.weight) && is_aligned(p.out);
    // With an index this is the final norm: nothing reads the residual stream afterwards, so it is not written back.
    const bool keep = p.delta != nullptr && p.index == nullptr;
    if (vectorized && cols <= stride) {
        rms_norm_cached<1, T>(p, keep);
    } else if (vectorized && cols <= CACHED_VECS * stride) {
        rms_norm_cached<CACHED_VECS, T>(p, keep);
    } else {
        rms_norm_any<T>(p, keep);
    }
}

template <uint32_t W, class T>
__device__ __forceinline__ void add_vec(const Add &p) {
    for_each_vec<W>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        const uint64_t at = uint64_t(row) * p.cols + c;
        float x[W], d[W], b[W] = {};
        load(p.x + at, x);
        load(static_cast<const T *>(p.delta) + at, d);
        if (p.bias != nullptr) {
            load(p.bias + c, b);
        }
#pragma unroll
        for (uint32_t i = 0; i < W; i++) {
            x[i] += d[i] + b[i];
        }
        store(p.x + at, x);
    });
}

template <class T>
__device__ __forceinline__ void add(const Add &p) {
    if (p.cols % VEC == 0 && is_aligned(p.x) && is_aligned(p.delta) && is_aligned(p.bias)) {
        add_vec<VEC, T>(p);
    } else {
        add_vec<1, T>(p);
    }
}

template <uint32_t W, class T>
__device__ __forceinline__ void add_bias_vec(const AddBias &p) {
    for_each_vec<W>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        T *at = static_cast<T *>(p.x) + uint64_t(row) * p.cols + c;
        float x[W], b[W];
        load(at, x);
        load(p.bias + c, b);
#pragma unroll
        for (uint32_t i = 0; i < W; i++) {
            x[i] += b[i];
        }
        store(at, x);
    });
}

template <class T>
__device__ __forceinline__ void add_bias(const AddBias &p) {
    if (p.cols % VEC == 0 && is_aligned(p.x) && is_aligned(p.bias)) {
        add_bias_vec<VEC, T>(p);
    } else {
        add_bias_vec<1, T>(p);
    }
}

template <uint32_t W, class T>
__device__ __forceinline__ void add_normed_vec(const AddNormed &p) {
    const uint32_t rows = begin_kernel(p.rows) * p.parts, cols = p.cols;
    for (uint32_t row = blockIdx.x; row < rows; row += gridDim.x) {
        const uint64_t at = uint64_t(row) * cols;
        const T *from = static_cast<const T *>(p.x) + at;
        float x[W], w[W], out[W];
        float sum = 0.0f;
        for (uint32_t c = threadIdx.x * W; c < cols; c += blockDim.x * W) {
            load(from + c, x);
            sum += squares(x);
        }
        const float factor = rsqrtf(block_sum(sum) / float(cols) + p.eps);
        for (uint32_t c = threadIdx.x * W; c < cols; c += blockDim.x * W) {
            load(from + c, x);
            load(p.weight + c, w);
            load(p.out + at + c, out);
#pragma unroll
            for (uint32_t i = 0; i < W; i++) {
                out[i] += x[i] * factor * w[i];
            }
            store(p.out + at + c, out);
        }
    }
}

template <class T>
__device__ __forceinline__ void add_normed(const AddNormed &p) {
    if (p.cols % VEC == 0 && is_aligned(p.x) && is_aligned(p.weight) && is_aligned(p.out)) {
        add_normed_vec<VEC, T>(p);
    } else {
        add_normed_vec<1, T>(p);
    }
}

template <uint32_t W>
__device__ __forceinline__ void scale_vec(const Scale &p) {
    for_each_vec<W>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        float x[W];
        load(p.x + uint64_t(row) * p.cols + c, x);
#pragma unroll
        for (uint32_t i = 0; i < W; i++) {
            x[i] = p.factor == 0.0f ? 0.0f : x[i] * p.factor;
        }
        store(p.x + uint64_t(row) * p.cols + c, x);
    });
}

__device__ __forceinline__ void cap(const SoftCap &p) {
    for_each_vec<1>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        float *at = p.x + uint64_t(row) * p.cols + c;
        *at = p.limit * tanhf(*at / p.limit);
    });
}

template <uint32_t W, class T>
__device__ __forceinline__ void downcast_vec(const Downcast &p) {
    for_each_vec<W>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        const uint64_t at = uint64_t(row) * p.cols + c;
        float x[W];
        load(p.x + at, x);
        store(static_cast<T *>(p.out) + at, x);
    });
}

template <class T>
__device__ __forceinline__ void narrow(const Downcast &p) {
    if (p.cols % VEC == 0 && is_aligned(p.x) && is_aligned(p.out)) {
        downcast_vec<VEC, T>(p);
    } else {
        downcast_vec<1, T>(p);
    }
}

template <uint32_t W, class T>
__device__ __forceinline__ void scale_queries_vec(const ScaleQueries &p) {
    for_each_vec<W>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        const uint32_t periods = (p.origin + p.slots[row].position) / p.every;
        if (periods == 0) {
            return;
        }
        const float factor = 1.0f + p.by * logf(1.0f + float(periods));
        T *at = static_cast<T *>(p.x) + uint64_t(row) * p.stride + c;
        float x[W];
        load(at, x);
#pragma unroll
        for (uint32_t i = 0; i < W; i++) {
            x[i] *= factor;
        }
        store(at, x);
    });
}

template <class T>
__device__ __forceinline__ void grow(const ScaleQueries &p) {
    if (p.cols % VEC == 0 && p.stride % VEC == 0 && is_aligned(p.x)) {
        scale_queries_vec<VEC, T>(p);
    } else {
        scale_queries_vec<1, T>(p);
    }
}

template <class T>
__device__ __forceinline__ void sink(const Sink &p) {
    const uint32_t width = p.heads * p.head_dim;
    for_each_vec<1>(begin_kernel(p.rows), width, [&](uint32_t row, uint32_t c) {
        const uint32_t head = c / p.head_dim;
        // Without visible keys the exponential is infinite, and the sink gets all the weight.
        const float share = 1.0f / (1.0f + expf(p.sinks[head] - p.lse[uint64_t(row) * p.heads + head]));
        T *at = static_cast<T *>(p.o) + uint64_t(row) * width + c;
        float x[1];
        load(at, x);
        x[0] *= share;
        store(at, x);
    });
}

} // namespace distkv

// Any grid size; a thread block handles one row at a time.
DISTKV_KERNELS(rms_norm, RmsNorm, 1024)
DISTKV_KERNELS(add_normed, AddNormed, 1024)
extern "C" __global__ void __launch_bounds__(1024) add_normed_single(const __grid_constant__ distkv::AddNormed p) {
    distkv::add_normed<float>(p);
}
// These kernels work with any grid size.
DISTKV_KERNELS(add, Add, 256)
DISTKV_KERNELS(narrow, Downcast, 256)
DISTKV_KERNELS(add_bias, AddBias, 256)
DISTKV_KERNELS(sink, Sink, 256)
DISTKV_KERNELS(grow, ScaleQueries, 256)
extern "C" __global__ void __launch_bounds__(256) cap(const __grid_constant__ distkv::SoftCap p) { distkv::cap(p); }
extern "C" __global__ void __launch_bounds__(256) scale(const __grid_constant__ distkv::Scale p) {
    if (p.cols % 4 == 0 && distkv::is_aligned(p.x)) {
        distkv::scale_vec<4>(p);
    } else {
        distkv::scale_vec<1>(p);
    }
}

// Several residual streams: their norm, the mix that a block reads, and the addition of its output.
#include "driver/rows.cuh"

namespace distkv {

__device__ __forceinline__ float logistic(float x) { return 1.0f / (1.0f + __expf(-x)); }

template <class T> __device__ __forceinline__ void streams_norm(const StreamsNorm &p) {
    if (blockIdx.x >= begin_kernel(p.rows)) {
        return;
    }
    const uint64_t first = (uint64_t(blockIdx.x) * gridDim.y + blockIdx.y) * p.cols;
    float sum = 0.0f;
    for (uint32_t i = threadIdx.x; i < p.cols; i += blockDim.x) {
        sum += p.streams[first + i] * p.streams[first + i];
    }
    const float factor = rsqrtf(block_sum(sum) / float(p.cols) + p.eps);
    for (uint32_t i = threadIdx.x; i < p.cols; i += blockDim.x) {
        static_cast<T *>(p.out)[first + i] = from_float<T>(p.streams[first + i] * factor * p.weight[blockIdx.y * p.cols + i]);
    }
}

template <class T> __device__ __forceinline__ void scaled_silu(const ScaledSilu &p) {
    for_each_vec<1>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        T &element = static_cast<T *>(p.x)[uint64_t(row) * p.cols + c];
        const float x = p.factor * to_float(element);
        element = from_float<T>(x * logistic(x));
    });
}

template <class T> __device__ __forceinline__ void streams_mix(const StreamsMix &p) {
    for_each_vec<1>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        float sum = 0.0f;
        for (uint32_t stream = 0; stream < p.count; stream++) {
            const uint64_t at = (uint64_t(row) * p.count + stream) * p.cols + c;
            sum += logistic(to_float(static_cast<const T *>(p.gates)[at])) * to_float(static_cast<const T *>(p.normed)[at]);
        }
        static_cast<T *>(p.out)[uint64_t(row) * p.cols + c] = from_float<T>(sum / float(p.count));
    });
}

// A thread takes a row, and works in its memory.
__device__ __forceinline__ void streams_balance(const StreamsBalance &p) {
    const uint32_t row = blockIdx.x * blockDim.x + threadIdx.x, n = p.count;
    if (row >= begin_kernel(p.rows)) {
        return;
    }
    float *const weights = p.scores + uint64_t(row) * (2 + n) * n, *const matrix = weights + 2 * n;
    for (uint32_t i = 0; i < (2 + n) * n; i++) {
        const float x = weights[i] * p.factors[i] + p.bias[i];
        weights[i] = i < n ? logistic(x) + p.eps : i < 2 * n ? 2.0f * logistic(x) : x;
    }
    for (float *x = matrix; x < matrix + n * n; x += n) {
        float top = x[0], sum = 0.0f;
        for (uint32_t i = 1; i < n; i++) {
            top = fmaxf(top, x[i]);
        }
        for (uint32_t i = 0; i < n; i++) {
            sum += x[i] = expf(x[i] - top);
        }
        for (uint32_t i = 0; i < n; i++) {
            x[i] = x[i] / sum + p.eps;
        }
    }
    for (uint32_t pass = 0; pass + 1 < 2 * p.iterations; pass++) {
        // The distances between two columns or rows, and between the elements of one.
        const uint32_t across = pass % 2 == 0 ? 1 : n, along = pass % 2 == 0 ? n : 1;
        for (uint32_t line = 0; line < n; line++) {
            float sum = 0.0f;
            for (uint32_t i = 0; i < n; i++) {
                sum += matrix[line * across + i * along];
            }
            for (uint32_t i = 0; i < n; i++) {
                matrix[line * across + i * along] /= sum + p.eps;
            }
        }
    }
}

__device__ __forceinline__ void streams_sum(const StreamsSum &p) {
    for_each_vec<1>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        float sum = 0.0f;
        for (uint32_t stream = 0; stream < p.count; stream++) {
            const float weight = p.weights != nullptr ? p.weights[uint64_t(row) * (2 + p.count) * p.count + stream] : 1.0f / float(p.count);
            sum += weight * p.streams[(uint64_t(row) * p.count + stream) * p.cols + c];
        }
        p.out[uint64_t(row) * p.cols + c] = sum;
    });
}

__device__ __forceinline__ void streams_write_weighted(const StreamsWrite &p) {
    for_each_vec<1>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        const float *const weights = p.gates + uint64_t(row) * (2 + p.count) * p.count;
        float *const streams = p.streams + uint64_t(row) * p.count * p.cols + c;
        float before[MAX_BALANCED_STREAMS];
#pragma unroll
        for (uint32_t from = 0; from < MAX_BALANCED_STREAMS; from++) {
            before[from] = from < p.count ? streams[from * p.cols] : 0.0f;
        }
        for (uint32_t to = 0; to < p.count; to++) {
            float sum = 0.0f;
#pragma unroll
            for (uint32_t from = 0; from < MAX_BALANCED_STREAMS; from++) {
                sum += from < p.count ? weights[(2 + from) * p.count + to] * before[from] : 0.0f;
            }
            streams[to * p.cols] = sum + weights[p.count + to] * p.x[uint64_t(row) * p.cols + c];
        }
    });
}

__device__ __forceinline__ void streams_write(const StreamsWrite &p) {
    for_each_vec<1>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        const float x = p.x[uint64_t(row) * p.cols + c];
        for (uint32_t stream = 0; stream < p.count; stream++) {
            const uint64_t index = uint64_t(row) * p.count + stream;
            if (p.chosen == ALL_STREAMS || p.chosen == stream) {
                const float weight = p.gates != nullptr ? 2.0f * logistic(p.gates[index] / float(p.count)) : 1.0f;
                float &to = p.streams[index * p.cols + c];
                to = (p.adds != 0 ? to : 0.0f) + weight * x;
            }
        }
    });
}

} // namespace distkv

// Grid: rows along x, streams along y.
DISTKV_KERNELS(streams_norm, StreamsNorm, 256)
// Grid: a thread for each row.
extern "C" __global__ void __launch_bounds__(256) streams_balance(const __grid_constant__ distkv::StreamsBalance p) {
    distkv::streams_balance(p);
}
// These kernels work with any grid size.
DISTKV_KERNELS(scaled_silu, ScaledSilu, 256)
DISTKV_KERNELS(streams_mix, StreamsMix, 256)
extern "C" __global__ void __launch_bounds__(256) streams_write(const __grid_constant__ distkv::StreamsWrite p) {
    distkv::streams_write(p);
}
extern "C" __global__ void __launch_bounds__(256) streams_write_weighted(const __grid_constant__ distkv::StreamsWrite p) {
    distkv::streams_write_weighted(p);
}
extern "C" __global__ void __launch_bounds__(256) streams_sum(const __grid_constant__ distkv::StreamsSum p) {
    distkv::streams_sum(p);
}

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
// These kernels work with any grid size.
DISTKV_KERNELS(scaled_silu, ScaledSilu, 256)
DISTKV_KERNELS(streams_mix, StreamsMix, 256)
extern "C" __global__ void __launch_bounds__(256) streams_write(const __grid_constant__ distkv::StreamsWrite p) {
    distkv::streams_write(p);
}

// The row-wise kernels that only encoders need.
#include "gemm/activation.cuh"
#include "driver/rows.cuh"

namespace distkv {

template <class T>
__device__ __forceinline__ void embed_batch(const EmbedBatch &p) {
    begin_kernel();
    for_each_vec<1>(p.rows, p.cols, [&](uint32_t row, uint32_t c) {
        const auto entry = [&](const void *table, uint32_t index) {
            return table != nullptr ? to_float(static_cast<const T *>(table)[uint64_t(index) * p.cols + c]) : 0.0f;
        };
        const PackedRow at = p.batch[row];
        p.out[uint64_t(row) * p.cols + c] =
            entry(p.words, at.token) * p.scale + entry(p.types, at.token_type) + entry(p.positions, at.position);
    });
}

template <class T>
__device__ __forceinline__ void norm_in_place(const NormInPlace &p) {
    begin_kernel();
    float *const x = p.x + uint64_t(blockIdx.x) * p.cols;
    T *const copy = static_cast<T *>(p.copy) + uint64_t(blockIdx.x) * p.cols;
    float sum = 0.0f, squares = 0.0f;
    for (uint32_t c = threadIdx.x; c < p.cols; c += blockDim.x) {
        sum += x[c];
    }
    const float mean = p.bias != nullptr ? block_sum(sum) / float(p.cols) : 0.0f;
    for (uint32_t c = threadIdx.x; c < p.cols; c += blockDim.x) {
        squares += (x[c] - mean) * (x[c] - mean);
    }
    const float factor = rsqrtf(block_sum(squares) / float(p.cols) + p.eps);
    for (uint32_t c = threadIdx.x; c < p.cols; c += blockDim.x) {
        const float normed = (x[c] - mean) * factor * p.weight[c] + (p.bias != nullptr ? p.bias[c] : 0.0f);
        x[c] = normed;
        copy[c] = from_float<T>(normed);
    }
}

template <class T>
__device__ __forceinline__ void activate_rows(const ActivateRows &p) {
    begin_kernel();
    for_each_vec<1>(p.rows, p.cols, [&](uint32_t row, uint32_t c) {
        const auto input = [&](uint32_t col) {
            return to_float(static_cast<const T *>(p.x)[uint64_t(row) * p.stride + col]) +
                   (p.bias != nullptr ? p.bias[col] : 0.0f);
        };
        const float x = input(c), factor = p.stride > p.cols ? input(p.cols + c) : 1.0f;
        const float result = p.activation == ACTIVATION_GELU   ? 0.5f * x * (1.0f + erff(x * 0.70710678f)) * factor
                             : p.activation == ACTIVATION_RELU ? (x < 0.0f ? 0.0f : x) * factor
                             : gated(p.activation == ACTIVATION_SILU ? GATING_SILU : GATING_GELU, x, factor);
        static_cast<T *>(p.out)[uint64_t(row) * p.cols + c] = from_float<T>(result);
    });
}

template <class T>
__device__ __forceinline__ void rotate_heads(const RotateHeads &p) {
    begin_kernel();
    const uint32_t row = blockIdx.x, lane = threadIdx.x % 32, half = p.head_dim / 2;
    const float *const angles = p.table + uint64_t(p.batch[row].position) * p.head_dim;
    for (uint32_t head = threadIdx.x / 32; head < p.heads + p.kv_heads; head += blockDim.x / 32) {
        T *const x = static_cast<T *>(p.qkv) + (uint64_t(row) * (p.heads + 2 * p.kv_heads) + head) * p.head_dim;
        const float *const norm = head < p.heads ? p.q_norm : p.k_norm;
        float factor = 1.0f;
        if (norm != nullptr) {
            float squares = 0.0f;
            for (uint32_t i = lane; i < half; i += 32) {
                squares += to_float(x[i]) * to_float(x[i]) + to_float(x[half + i]) * to_float(x[half + i]);
            }
            factor = rsqrtf(warp_reduce_sum(squares) / float(p.head_dim) + p.eps);
        }
        for (uint32_t i = lane; i < half; i += 32) {
            const float a = to_float(x[i]) * (norm != nullptr ? factor * norm[i] : 1.0f);
            const float b = to_float(x[half + i]) * (norm != nullptr ? factor * norm[half + i] : 1.0f);
            x[i] = from_float<T>(a * angles[i] - b * angles[half + i]);
            x[half + i] = from_float<T>(a * angles[half + i] + b * angles[i]);
        }
    }
}

__device__ __forceinline__ void pool_inputs(const PoolInputs &p) {
    begin_kernel();
    for_each_vec<1>(p.count, p.cols, [&](uint32_t index, uint32_t c) {
        const PackedInput input = p.inputs[index];
        const uint32_t first = p.mode == POOLING_LAST ? input.rows - 1 : input.skipped;
        const uint32_t end = p.mode == POOLING_CLS ? first + 1 : input.rows;
        float result = 0.0f, total = 0.0f;
        for (uint32_t row = first; row < end; row++) {
            const float x = p.x[uint64_t(input.first + row) * p.cols + c];
            const float weight = p.mode == POOLING_WEIGHTED_MEAN ? float(row + 1) : 1.0f;
            result = p.mode != POOLING_MAX ? result + weight * x : row == first || x > result ? x : result;
            total += weight;
        }
        const float divisor = p.mode == POOLING_MAX ? 1.0f : p.mode == POOLING_MEAN_SQRT_LEN ? sqrtf(total) : total;
        p.out[uint64_t(index) * p.stride + c] = result / divisor;
    });
}

} // namespace distkv

// These kernels work with any grid size.
DISTKV_KERNELS(embed_batch, EmbedBatch, 256)
DISTKV_KERNELS(activate_rows, ActivateRows, 256)
extern "C" __global__ void __launch_bounds__(256) pool_inputs(const __grid_constant__ distkv::PoolInputs p) {
    distkv::pool_inputs(p);
}
// Grid: a thread block per row.
DISTKV_KERNELS(norm_in_place, NormInPlace, 256)
DISTKV_KERNELS(rotate_heads, RotateHeads, 256)

// FP8 conversions: repacking weights at load time, and for cuBLASLt dequantizing weights, quantizing activations and
// scaling the results.
#include "gemm/fp8.cuh"
#include "driver/rows.cuh"

namespace distkv {

// Stores the 16 FP8 values of one MMA step (see `fp8_words`) in a row of the GPU layout.
__device__ __forceinline__ void store_step(void *row, uint32_t element, uint4 words) {
    uint32_t *const to = reinterpret_cast<uint32_t *>(static_cast<uint8_t *>(row) + fp8_step(element));
    to[0] = words.x, to[8] = words.y, to[16] = words.z, to[24] = words.w;
}

// Repacks FP8 weights from file order to the GPU layout (gemm/fp8.cuh), 16 at a time.
__device__ __forceinline__ void pack_fp8(const PackFp8 &p) {
    begin_kernel();
    const uint64_t stride = uint64_t(gridDim.x) * blockDim.x;
    for (uint64_t i = uint64_t(blockIdx.x) * blockDim.x + threadIdx.x; i < p.elements / 16; i += stride) {
        const uint64_t at = p.first + i * 16, feature = at / p.in_features;
        const uint4 codes = static_cast<const uint4 *>(p.codes)[i];
        // Detects FP8 NaNs, in which all bits but the sign are set.
        const auto carry = [](uint32_t word) { return (word & 0x7f7f7f7f) + 0x01010101; };
        if ((carry(codes.x) | carry(codes.y) | carry(codes.z) | carry(codes.w)) & 0x80808080) {
            *p.flag = 1;
        }
        store_step(static_cast<uint8_t *>(p.weights) + feature * fp8_pitch(p.in_features),
                   uint32_t(at - feature * p.in_features), fp8_words(codes));
    }
}

// Dequantizes FP8 weights to a row-major matrix of T. Weight times scale is computed in f32, then rounded.
template <class T>
__device__ __forceinline__ void widen_fp8(const DequantizeFp8 &p) {
    begin_kernel();
    const uint64_t total = uint64_t(p.out_features) * (p.in_features / 16), stride = uint64_t(gridDim.x) * blockDim.x;
    for (uint64_t i = uint64_t(blockIdx.x) * blockDim.x + threadIdx.x; i < total; i += stride) {
        const uint32_t feature = uint32_t(i / (p.in_features / 16)), element = uint32_t(i % (p.in_features / 16)) * 16;
        const uint32_t block = p.scale_cols == 1 ? 0 : element / FP8_BLOCK;
        const float scale = p.scales[uint64_t(feature >> p.scale_shift) * p.scale_cols + block];
        const uint32_t *const from = reinterpret_cast<const uint32_t *>(
            static_cast<const uint8_t *>(p.weights) + uint64_t(feature) * fp8_pitch(p.in_features) + fp8_step(element));
        const uint4 codes = fp8_codes({__ldcs(from), __ldcs(from + 8), __ldcs(from + 16), __ldcs(from + 24)});
        const uint32_t words[4] = {codes.x, codes.y, codes.z, codes.w};
        T *const to = static_cast<T *>(p.out) + uint64_t(feature) * p.in_features + element;
#pragma unroll
        for (uint32_t half = 0; half < 2; half++) {
            float x[8];
#pragma unroll
            for (uint32_t j = 0; j < 8; j++) {
                x[j] = to_float(E4m3{uint8_t(words[half * 2 + j / 4] >> j % 4 * 8)}) * scale;
            }
            store(to + half * 8, x);
        }
    }
}

constexpr float FP8_MAX = 448;

__device__ __forceinline__ float block_max_float(float x) {
    __shared__ float parts[32];
    const auto amax = [](float x) {
        for (uint32_t step = 16; step > 0; step /= 2) {
            x = fmaxf(x, __shfl_xor_sync(0xffffffff, x, step));
        }
        return x;
    };
    x = amax(x);
    if (threadIdx.x % 32 == 0) {
        parts[threadIdx.x / 32] = x;
    }
    __syncthreads();
    return amax(threadIdx.x % 32 < blockDim.x / 32 ? parts[threadIdx.x % 32] : 0.0f);
}

// Dynamic FP8 quantization of activations, one thread block per row. A thread handles 16 elements at a time; with block
// scales, eight threads share the scale of 128 elements.
template <class T>
__device__ __forceinline__ void narrow_rows(const QuantizeRowsFp8 &p) {
    const uint32_t rows = begin_kernel(p.rows), row = blockIdx.x, steps = fp8_pitch(p.in_features) / 16;
    if (row >= rows) {
        return;
    }
    const T *const from = static_cast<const T *>(p.x) + uint64_t(row) * p.x_stride;
    uint8_t *const to = static_cast<uint8_t *>(p.codes) + uint64_t(row) * fp8_pitch(p.in_features);
    // Loads 16 elements (zeros past the end of the row) and returns their largest magnitude.
    const auto load_step = [&](uint32_t step, float (&x)[2][8]) {
        const bool valid = step * 16 < p.in_features;
        float amax = 0.0f;
#pragma unroll
        for (uint32_t half = 0; half < 2; half++) {
            load(from + (valid ? step * 16 : 0) + half * 8, x[half]);
#pragma unroll
            for (uint32_t i = 0; i < 8; i++) {
                x[half][i] = valid ? x[half][i] : 0.0f;
                amax = fmaxf(amax, fabsf(x[half][i]));
            }
        }
        return amax;
    };
    float x[2][8], amax = 0.0f;
    if (p.all_rows == 0) {
        for (uint32_t step = threadIdx.x; step < steps; step += blockDim.x) {
            amax = fmaxf(amax, load_step(step, x));
        }
        amax = block_max_float(amax);
        if (threadIdx.x == 0) {
            p.scales[row] = amax / FP8_MAX;
        }
    }
    // The loop condition is warp-uniform because of the shuffles; `steps` is a multiple of eight.
    for (uint32_t step = threadIdx.x; step - threadIdx.x % 32 < steps; step += blockDim.x) {
        const float local_amax = load_step(step, x);
        if (p.all_rows != 0) {
            amax = local_amax;
            for (uint32_t other = 4; other > 0; other /= 2) {
                amax = fmaxf(amax, __shfl_xor_sync(0xffffffff, amax, other));
            }
            if (step % 8 == 0 && step < steps) {
                p.scales[uint64_t(step / 8) * p.all_rows + row] = amax / FP8_MAX;
            }
        }
        if (step >= steps) {
            return;
        }
        const float factor = amax > 0.0f ? FP8_MAX / amax : 0.0f;
        uint32_t words[4] = {};
#pragma unroll
        for (uint32_t i = 0; i < 16; i++) {
            words[i / 4] |= uint32_t(to_e4m3(x[i / 8][i % 8] * factor).bits) << i % 4 * 8;
        }
        store_step(to, step * 16, fp8_words({words[0], words[1], words[2], words[3]}));
    }
}

template <class T>
__device__ __forceinline__ void scale_sums(const ScaleSums &p) {
    for_each_vec<4>(begin_kernel(p.rows), p.out_features, [&](uint32_t row, uint32_t c) {
        const uint64_t to = uint64_t(row) * p.out_stride + c;
        float sums[4], scales[4], y[4] = {};
        load(p.sums + uint64_t(row) * p.out_features + c, sums);
        load(p.feature_scales + c, scales);
        if (p.adds != 0) {
            load(static_cast<const float *>(p.out) + to, y);
        }
#pragma unroll
        for (uint32_t i = 0; i < 4; i++) {
            y[i] += sums[i] * (scales[i] * p.row_scales[row]);
        }
        p.single != 0 ? store(static_cast<float *>(p.out) + to, y) : store(static_cast<T *>(p.out) + to, y);
    });
}

} // namespace distkv

// These kernels work with any grid size.
extern "C" __global__ void __launch_bounds__(256) pack_fp8(const __grid_constant__ distkv::PackFp8 p) {
    distkv::pack_fp8(p);
}
DISTKV_KERNELS(widen_fp8, DequantizeFp8, 256)
DISTKV_KERNELS(scale_sums, ScaleSums, 256)
// One thread block per row.
DISTKV_KERNELS(narrow_rows, QuantizeRowsFp8, 256)

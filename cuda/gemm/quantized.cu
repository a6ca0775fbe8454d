// GEMV, dequantization and embedding lookup for quantized weights (layout: gemm/quantized.cuh).
//
// `packed_few` is the GEMV. It turns a nibble into a T by OR-ing it into the mantissa of a constant whose last bit is
// worth 1, which adds that constant to every quantized weight. The tensor cores multiply x by these values and by ones;
// scale, offset and the constant are then applied to each quantization group's sums. Four warps split K.
#include "driver/mma.cuh"
#include "gemm/quantized.cuh"

namespace distkv {

constexpr uint32_t GEMV_FEATURES = 32, GEMV_SPLITS = 4, GEMV_ROWS = 32;

using SplitSums = float[GEMV_SPLITS][GEMV_ROWS][GEMV_FEATURES + 1];

// A lane's B fragment for the 16 elements starting at `k` (gemm/quantized.cuh); zeros out of range.
template <class T> __device__ __forceinline__ uint2 load_x_fragment(const T *row, uint32_t k, uint32_t lane, uint32_t in) {
    const auto two = [&](uint32_t at) { return row != nullptr && at < in ? *reinterpret_cast<const uint32_t *>(row + at) : 0; };
    return {two(k + lane * 2), two(k + lane * 2 + 8)};
}

// A lane's quantized weights and scales for one 128-element chunk of two output features.
template <uint32_t FORM, uint32_t GROUPS> struct QuantChunk {
    static constexpr uint32_t PLANES = FORM == QUANT_INT8 ? 2 : 1, SCALE_WORDS = qparams_size(FORM, GROUPS) / 4;
    uint32_t words[2][PLANES][4], scales[2][SCALE_WORDS];

    __device__ __forceinline__ QuantParams qparams(uint32_t i, uint32_t group) const {
        if constexpr (FORM == QUANT_E2M1) {
            return QuantParams(scales[i][group / 4], group % 4, GROUPS == 8);
        } else {
            return QuantParams(scales[i][group]);
        }
    }

    // `pitch`: stride between the scales of consecutive chunks.
    __device__ __forceinline__ void read(const uint4 *const (&codes)[2], const uint32_t *const (&scales)[2], uint32_t pitch, uint32_t chunk,
                                         uint32_t chunks) {
#pragma unroll
        for (uint32_t i = 0; i < 2; i++) {
            const bool valid = codes[i] != nullptr && chunk < chunks;
#pragma unroll
            for (uint32_t plane = 0; plane < PLANES; plane++) {
                const uint4 v = valid ? codes[i][(chunk * PLANES + plane) * 4] : uint4{0, 0, 0, 0};
                words[i][plane][0] = v.x, words[i][plane][1] = v.y, words[i][plane][2] = v.z, words[i][plane][3] = v.w;
            }
#pragma unroll
            for (uint32_t g = 0; g < SCALE_WORDS; g += SCALE_WORDS < 4 ? 1 : 4) {
                const uint64_t at = uint64_t(chunk) * pitch + g;
                if constexpr (SCALE_WORDS < 4) {
                    this->scales[i][g] = valid ? scales[i][at] : 0;
                } else {
                    const uint4 v = valid ? *reinterpret_cast<const uint4 *>(scales[i] + at) : uint4{0, 0, 0, 0};
                    this->scales[i][g] = v.x, this->scales[i][g + 1] = v.y;
                    this->scales[i][g + 2] = v.z, this->scales[i][g + 3] = v.w;
                }
            }
        }
    }
};

template <class T> __device__ __forceinline__ void put(const QuantizedGemv &p, uint32_t row, uint32_t feature, float sum) {
    const uint64_t to = uint64_t(row) * p.out_stride + feature;
    if (p.epilogue == QUANT_OUT_STORE) {
        static_cast<T *>(p.out)[to] = from_float<T>(sum);
    } else {
        float *out = static_cast<float *>(p.out) + to;
        *out = p.epilogue == QUANT_OUT_ADD_F32 ? *out + sum : sum;
    }
}

// Multiplies all rows by the thread block's GEMV_FEATURES features.
template <class T, uint32_t FORM, uint32_t GROUPS>
__device__ __forceinline__ void gemv_rows(const QuantizedGemv &p, uint32_t rows, SplitSums &sums) {
    constexpr bool HALF = __is_same(T, __half);
    constexpr uint32_t EXPONENT = HALF ? 0x64006400 : 0x43004300, ONES = HALF ? 0x3c003c00 : 0x3f803f80;
    // NIBBLES: per decoded weight. PLANES: nibbles per stored weight.
    using Chunk = QuantChunk<FORM, GROUPS>;
    constexpr uint32_t NIBBLES = FORM == QUANT_INT4 ? 1 : 2, PLANES = Chunk::PLANES;
    constexpr bool TABLE = FORM == QUANT_LUT4 || FORM == QUANT_E2M1;
    constexpr float MAGIC_BIAS = (HALF ? 1024.0f : 128.0f) * (NIBBLES == 2 ? 17.0f : 1.0f);
    const uint32_t warp = threadIdx.x / 32, lane = threadIdx.x % 32, quad = lane % 4, split = warp % GEMV_SPLITS;
    const uint32_t tile = warp / GEMV_SPLITS * 16, block = blockIdx.x * GEMV_FEATURES, in = p.in_features;
    const uint32_t chunks = (in + QUANT_CHUNK - 1) / QUANT_CHUNK;
    const uint32_t one[4] = {ONES, ONES, ONES, ONES};
    const uint4 *codes[2];
    const uint32_t *scales[2];
#pragma unroll
    for (uint32_t i = 0; i < 2; i++) {
        const uint32_t feature = block + tile + lane / 4 + 8 * i;
        const uint64_t at = uint64_t(feature) * chunks;
        const bool valid = feature < p.out_features;
        codes[i] = valid ? reinterpret_cast<const uint4 *>(p.codes) + at * PLANES * 4 + quad : nullptr;
        scales[i] = valid ? p.scales + feature * Chunk::SCALE_WORDS : nullptr;
    }
    const uint32_t pitch = qparams_pitch(p.out_features) * Chunk::SCALE_WORDS;
    for (uint32_t row = 0; row < rows; row += GEMV_ROWS) {
        const uint32_t count = min(rows - row, GEMV_ROWS);
        const T *x[GEMV_ROWS / 8];
#pragma unroll
        for (uint32_t t = 0; t < GEMV_ROWS / 8; t++) {
            const uint32_t at = t * 8 + lane / 4;
            x[t] = at < count ? static_cast<const T *>(p.x) + uint64_t(row + at) * p.x_stride : nullptr;
        }
        float sum[GEMV_ROWS / 8][4] = {};
        Chunk now, next;
        now.read(codes, scales, pitch, split, chunks);
        for (uint32_t chunk = split; chunk < chunks; chunk += GEMV_SPLITS) {
            next.read(codes, scales, pitch, chunk + GEMV_SPLITS, chunks);
#pragma unroll
            for (uint32_t step = 0; step < 4; step++) {
                uint32_t bytes[2][2] = {};
                if (TABLE) {
#pragma unroll
                    for (uint32_t i = 0; i < 2; i++) {
                        bytes[i][0] = look_up(p.coding.table, now.words[i][0][step]);
                        bytes[i][1] = look_up(p.coding.table, now.words[i][0][step] >> 16);
                    }
                }
#pragma unroll
                for (uint32_t half = 0; half < 2; half++) {
                    uint32_t a[NIBBLES][4];
#pragma unroll
                    for (uint32_t i = 0; i < NIBBLES * 4; i++) {
                        const uint32_t pair = 2 * half + i / 2 % 2, nibble = i / 4;
                        uint32_t two;
                        if (TABLE) {
                            two = __byte_perm(bytes[i % 2][0], bytes[i % 2][1], pair * 0x11 | (pair + 4) * 0x1100) >> 4 * nibble;
                        } else {
                            two = now.words[i % 2][nibble % PLANES][step] >> 4 * pair;
                        }
                        a[nibble][i % 4] = (two & 0x000f000f) | EXPONENT;
                    }
                    const uint32_t group = GROUPS == 8 ? step * 2 + half : step;
                    const QuantParams left = now.qparams(0, group), right = now.qparams(1, group);
                    const float offsets[2] = {left.offset - MAGIC_BIAS * left.scale, right.offset - MAGIC_BIAS * right.scale};
#pragma unroll
                    for (uint32_t t = 0; t < GEMV_ROWS / 8; t++) {
                        if (t * 8 < count) {
                            const uint2 v = load_x_fragment(x[t], chunk * QUANT_CHUNK + step * 32 + half * 16, quad, in);
                            float c[4] = {}, all[4] = {};
                            if (NIBBLES == 2) {
                                mma<T>(c, a[NIBBLES - 1], v.x, v.y);
#pragma unroll
                                for (uint32_t i = 0; i < 4; i++) {
                                    c[i] *= 16.0f;
                                }
                            }
                            mma<T>(c, a[0], v.x, v.y);
                            mma<T>(all, one, v.x, v.y);
#pragma unroll
                            for (uint32_t i = 0; i < 4; i++) {
                                sum[t][i] += (i < 2 ? left.scale : right.scale) * c[i] + offsets[i / 2] * all[i];
                            }
                        }
                    }
                }
            }
            now = next;
        }
        __syncthreads(); // the previous rows' sums have been read
#pragma unroll
        for (uint32_t t = 0; t < GEMV_ROWS / 8; t++) {
#pragma unroll
            for (uint32_t i = 0; i < 4; i++) {
                sums[split][t * 8 + quad * 2 + i % 2][tile + lane / 4 + i / 2 * 8] = sum[t][i];
            }
        }
        __syncthreads();
        for (uint32_t i = threadIdx.x; i < count * GEMV_FEATURES; i += blockDim.x) {
            const uint32_t at = i / GEMV_FEATURES, feature = i % GEMV_FEATURES;
            if (block + feature < p.out_features) {
                float all = 0.0f;
#pragma unroll
                for (uint32_t s = 0; s < GEMV_SPLITS; s++) {
                    all += sums[s][at][feature];
                }
                put<T>(p, row + at, block + feature, all * p.unit + (p.bias != nullptr ? p.bias[block + feature] : 0.0f));
            }
        }
    }
}

template <class T> __device__ __forceinline__ void packed_few(const QuantizedGemv &p) {
    __shared__ SplitSums sums;
    const uint32_t rows = begin_kernel(p.rows);
    const bool halves = p.coding.halves != 0;
    if (p.coding.form == QUANT_INT4) {
        halves ? gemv_rows<T, QUANT_INT4, 8>(p, rows, sums) : gemv_rows<T, QUANT_INT4, 4>(p, rows, sums);
    } else if (p.coding.form == QUANT_INT8) {
        halves ? gemv_rows<T, QUANT_INT8, 8>(p, rows, sums) : gemv_rows<T, QUANT_INT8, 4>(p, rows, sums);
    } else if (p.coding.form == QUANT_E2M1) {
        halves ? gemv_rows<T, QUANT_E2M1, 8>(p, rows, sums) : gemv_rows<T, QUANT_E2M1, 4>(p, rows, sums);
    } else {
        halves ? gemv_rows<T, QUANT_LUT4, 8>(p, rows, sums) : gemv_rows<T, QUANT_LUT4, 4>(p, rows, sums);
    }
}

// Eight consecutive quantized weights of an output feature, from a multiple of 8; each of four 32-bit words has two.
struct QuantVec {
    uint32_t words[2][4], both;

    template <class P> __device__ __forceinline__ void read(const P &p, uint32_t feature, uint32_t element) {
        const uint32_t chunks = (p.in_features + QUANT_CHUNK - 1) / QUANT_CHUNK, chunk = element / QUANT_CHUNK;
        const uint32_t planes = p.coding.form == QUANT_INT8 ? 2 : 1, halves = p.coding.halves;
        const uint32_t group = ((chunk * qparams_pitch(p.out_features) + feature) * 4 << halves) + (element % QUANT_CHUNK << halves) / 32;
        both = p.coding.form == QUANT_E2M1 ? reinterpret_cast<const uint8_t *>(p.scales)[group] : p.scales[group];
        const uint32_t *const from = p.codes + uint64_t(feature * chunks + chunk) * (planes * PLANE_WORDS) + element / 32 % 4;
#pragma unroll
        for (uint32_t lane = 0; lane < 4; lane++) {
            words[0][lane] = from[lane * 4], words[1][lane] = planes == 2 ? from[PLANE_WORDS + lane * 4] : 0;
        }
    }

    template <class P> __device__ __forceinline__ void dequantize(const P &p, uint32_t element, float (&to)[VEC]) const {
        // The float 2^23, whose last mantissa bit is worth 1. Subtracting it is eight times faster than an int-to-float
        // conversion.
        constexpr uint32_t LARGE = 0x4b000000;
        const QuantParams qparams = p.coding.form == QUANT_E2M1 ? QuantParams(both, 0, p.coding.halves != 0) : QuantParams(both);
        const float scale = qparams.scale * p.unit, offset = qparams.offset * p.unit;
        const uint32_t pair = element / 8 % 4;
        // Extracts the nibbles of four quantized weights, one per byte.
        const auto nibbles = [&](uint32_t plane, uint32_t lane) {
            return __byte_perm(words[plane][lane], words[plane][lane + 1], pair < 2 ? 0x6420 : 0x7531) >> pair % 2 * 4 & 0x0f0f0f0f;
        };
#pragma unroll
        for (uint32_t lane = 0; lane < 4; lane += 2) {
            uint32_t codes = nibbles(0, lane);
            if (p.coding.form == QUANT_INT8) {
                codes |= nibbles(1, lane) << 4;
            } else if (p.coding.form != QUANT_INT4) {
                codes = look_up(p.coding.table, __byte_perm(codes | codes >> 4, 0, 0x4420));
            }
#pragma unroll
            for (uint32_t i = 0; i < 4; i++) {
                to[2 * lane + i] = scale * (__uint_as_float(__byte_perm(codes, LARGE, 0x7440 + i)) - __uint_as_float(LARGE)) + offset;
            }
        }
    }
};

// Dequantizes a whole matrix to row-major T, for the 16-bit GEMMs.
template <class T> __device__ __forceinline__ void widen_packed(const DequantizeWeights &p) {
    constexpr uint32_t UNROLL = 4; // features whose loads are in flight together
    begin_kernel();
    for_each_vec<VEC>((p.out_features + UNROLL - 1) / UNROLL, p.in_features, [&](uint32_t batch, uint32_t element) {
        const auto feature = [&](uint32_t i) { return min(batch * UNROLL + i, p.out_features - 1); };
        QuantVec vecs[UNROLL];
#pragma unroll
        for (uint32_t i = 0; i < UNROLL; i++) {
            vecs[i].read(p, feature(i), element);
        }
#pragma unroll
        for (uint32_t i = 0; i < UNROLL; i++) {
            float x[VEC];
            vecs[i].dequantize(p, element, x);
            store(static_cast<T *>(p.out) + uint64_t(feature(i)) * p.in_features + element, x);
        }
    });
}

template <bool PART> __device__ __forceinline__ void embed_quantized(const EmbedQuantized &p) {
    for_each_vec<VEC>(begin_kernel(p.rows), p.in_features, [&](uint32_t row, uint32_t c) {
        uint32_t token = p.tokens[row];
        if (token & SAMPLED_TOKEN) {
            token = p.chosen[token & ~SAMPLED_TOKEN];
        }
        token -= PART ? p.first : 0;
        const float absent = PART ? 0.0f : NAN;
        float x[VEC] = {absent, absent, absent, absent, absent, absent, absent, absent};
        if (token < p.out_features) {
            QuantVec vec;
            vec.read(p, token, c);
            vec.dequantize(p, c, x);
        }
        store(p.out + uint64_t(row) * p.in_features + c, x);
    });
}

} // namespace distkv

// Grid: one thread block per 32 output features.
DISTKV_KERNELS(packed_few, QuantizedGemv, 32 * distkv::GEMV_FEATURES / 16 * distkv::GEMV_SPLITS, 1)
// Works with any grid size.
DISTKV_KERNELS(widen_packed, DequantizeWeights, 256)

// The embedding lookup for a quantized table. Works with any grid size.
extern "C" __global__ void __launch_bounds__(256) embed_packed(const __grid_constant__ distkv::EmbedQuantized p) {
    distkv::embed_quantized<false>(p);
}
extern "C" __global__ void __launch_bounds__(256) embed_part_packed(const __grid_constant__ distkv::EmbedQuantized p) {
    distkv::embed_quantized<true>(p);
}

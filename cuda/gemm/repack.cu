// Repacks quantized weights at load time, from their file format into the layouts of gemm/quantized.cuh and
// moe/quantized.cuh. The result has the same bits as crates/cuda/src/gemm/repack.rs gives.
#include "driver/mma.cuh"
#include "moe/quantized.cuh"

namespace distkv {

constexpr uint32_t REPACK_THREADS = 256, REPACK_STRIP = 32; // a thread repacks one strip of weights at a time

// A quantization block of a file, at any alignment.
struct SourceBlock {
    const uint8_t *bytes;

    // Four bytes, each with `count` bits of the byte at the same position, starting at bit `shift`.
    __device__ __forceinline__ uint32_t bits(uint32_t at, uint32_t shift, uint32_t count) const {
        return four(at) >> shift & ((1u << count) - 1) * 0x01010101;
    }
    __device__ __forceinline__ uint32_t four(uint32_t at) const { return two(at) | two(at + 2) << 16; }
    __device__ __forceinline__ uint32_t two(uint32_t at) const { return bytes[at] | bytes[at + 1] << 8; }
    __device__ __forceinline__ float half_at(uint32_t at) const { return __half2float(__ushort_as_half(uint16_t(two(at)))); }
};

// 32 weights in the affine form of crates/compute/src/device/cpu/affine.rs.
struct AffineStrip {
    uint32_t codes[REPACK_STRIP / 4]; // one byte each
    float2 terms[2];                  // scale and offset of each 16 weights

    // Sets the codes to four(0), four(4), ...
    template <class F> __device__ __forceinline__ void set_codes(F four) {
#pragma unroll
        for (uint32_t i = 0; i < REPACK_STRIP / 4; i++) {
            codes[i] = four(4 * i);
        }
    }
    // 16 bytes whose low nibbles are the first 16 codes, and, if `fifths` is not 0, 4 bytes with a fifth bit for each.
    __device__ __forceinline__ void set_nibbles(SourceBlock block, uint32_t at, uint32_t fifths = 0) {
        const uint32_t high = fifths != 0 ? block.four(fifths) : 0;
        // The multiplication moves bit j of four to byte j.
        set_codes([&](uint32_t i) { return block.bits(at + i % 16, i / 16 * 4, 4) | ((high >> i & 15) * 0x00204081 & 0x01010101) << 4; });
    }
    // Sets the terms to of(0) and of(1), or both to `both`.
    template <class F> __device__ __forceinline__ void set_terms(F of) { terms[0] = of(0), terms[1] = of(1); }
    __device__ __forceinline__ void share_terms(float2 both) { terms[0] = terms[1] = both; }

    __device__ __forceinline__ uint32_t code(uint32_t i) const { return codes[i / 4] >> i % 4 * 8 & 255; }

    // Four pairs of nibbles of `plane`; the pairs begin at `first` and are `stride` elements apart.
    __device__ __forceinline__ uint32_t word(uint32_t plane, uint32_t first, uint32_t stride) const {
        uint32_t word = 0;
#pragma unroll
        for (uint32_t i = 0; i < 8; i++) {
            word |= (code(first + i / 2 * stride + i % 2) >> 4 * plane & 15) << (i / 2 * 4 + i % 2 * 16);
        }
        return word;
    }
};

__device__ __forceinline__ float2 with_zero(float scale, float zero) { return {scale, -zero * scale}; }

// Reads a block of one strip.
__device__ __forceinline__ void read_small_block(AffineStrip &to, uint32_t source, SourceBlock block) {
    const float d = block.half_at(0);
    if (source == SOURCE_Q8_0) {
        to.set_codes([&](uint32_t i) { return block.four(2 + i) ^ 0x80808080; });
        to.share_terms(with_zero(d, 128));
    } else if (source == SOURCE_Q4_0 || source == SOURCE_IQ4_NL) {
        to.set_nibbles(block, 2), to.share_terms(with_zero(d, source == SOURCE_Q4_0 ? 8 : 128));
    } else if (source == SOURCE_Q4_1) {
        to.set_nibbles(block, 4), to.share_terms({d, block.half_at(2)});
    } else if (source == SOURCE_Q5_0) {
        to.set_nibbles(block, 6, 2), to.share_terms(with_zero(d, 16));
    } else if (source == SOURCE_Q5_1) {
        to.set_nibbles(block, 8, 4), to.share_terms({d, block.half_at(2)});
    } else if (source == SOURCE_MXFP4) {
        const uint32_t exponent = block.bytes[0];
        const float scale = exponent == 255 ? NAN : __uint_as_float(exponent == 0 ? 1 << 22 : exponent << 23);
        to.set_nibbles(block, 1), to.share_terms(with_zero(scale * 0.5f, 16));
    } else {
        to.set_nibbles(block, 6);
        to.set_terms([&](uint32_t i) {
            const uint8_t scale = block.bytes[4 + i];
            return with_zero(((scale & 0x7f) == 0x7f ? NAN : to_float(E4m3{scale})) * __uint_as_float(block.four(0)) * 0.5f, 16);
        });
    }
}

// Reads strip `j` of a block of eight.
__device__ __forceinline__ void read_large_block(AffineStrip &to, uint32_t source, SourceBlock block, uint32_t j) {
    const uint8_t *const bytes = block.bytes;
    if (source == SOURCE_Q2_K) {
        to.set_codes([&](uint32_t i) { return block.bits(16 + j / 4 * 32 + i, j % 4 * 2, 2); });
        to.set_terms([&](uint32_t i) {
            const uint32_t both = bytes[2 * j + i];
            return float2{block.half_at(80) * float(both & 15), -block.half_at(82) * float(both >> 4)};
        });
    } else if (source == SOURCE_Q3_K) {
        to.set_codes([&](uint32_t i) { return block.bits(32 + j / 4 * 32 + i, j % 4 * 2, 2) | block.bits(i, j, 1) << 2; });
        to.set_terms([&](uint32_t i) {
            const uint32_t run = 2 * j + i, low = bytes[96 + run % 8] >> run / 8 * 4 & 15, high = bytes[104 + run % 4] >> run / 4 * 2 & 3;
            return with_zero(block.half_at(108) * (float(low | high << 4) - 32), 4);
        });
    } else if (source == SOURCE_Q6_K) {
        to.set_codes([&](uint32_t i) {
            return block.bits(j / 4 * 64 + j % 2 * 32 + i, j / 2 % 2 * 4, 4) | block.bits(128 + j / 4 * 32 + i, j % 4 * 2, 2) << 4;
        });
        to.set_terms([&](uint32_t i) { return with_zero(block.half_at(208) * float(int8_t(bytes[192 + 2 * j + i])), 32); });
    } else if (source == SOURCE_IQ4_XS) {
        const uint32_t low = bytes[4 + j / 2] >> j % 2 * 4 & 15, high = block.two(2) >> 2 * j & 3;
        to.set_nibbles(block, 8 + 16 * j), to.share_terms(with_zero(block.half_at(0) * (float(low | high << 4) - 32), 128));
    } else {
        const bool five = source == SOURCE_Q5_K;
        to.set_codes([&](uint32_t i) { return block.bits((five ? 48 : 16) + j / 2 * 32 + i, j % 2 * 4, 4) | (five ? block.bits(16 + i, j, 1) << 4 : 0); });
        // Six bits each, packed in 12 bytes.
        const uint32_t scale = j < 4 ? bytes[4 + j] & 63 : bytes[8 + j] & 15 | bytes[j] >> 6 << 4;
        const uint32_t minimum = j < 4 ? bytes[8 + j] & 63 : bytes[8 + j] >> 4 | bytes[4 + j] >> 6 << 4;
        to.share_terms({block.half_at(0) * float(scale), -block.half_at(2) * float(minimum)});
    }
}

// The bits of |x|. They are ordered like the values, with infinity and NaN above all finite ones.
__device__ __forceinline__ uint32_t magnitude(float x) { return __float_as_uint(x) & 0x7fffffff; }

// Copies the scales of strip `index` of an FP4 expert's feature from its block.
template <class T> __device__ __forceinline__ void store_fp4_scales(const RepackQuantized &p, SourceBlock block, uint32_t *feature, uint32_t index) {
    using Fp4 = Strip<T, QUANT_E2M1>;
    uint8_t *const scales = reinterpret_cast<uint8_t *>(feature) + Fp4::chunks_bytes(p.coding, p.in_features);
    uint8_t *const own = scales + Fp4::scale_offset(p.coding, index / 4, index % 4);
    if (p.coding.halves == 0) {
        *own = block.bytes[0];
        return;
    }
    *reinterpret_cast<uint16_t *>(own) = uint16_t(block.two(4));
    if (index == 0) {
        *reinterpret_cast<float *>(scales) = __uint_as_float(block.four(0)) * 0.5f;
    }
}

// Stores strip `index` of a feature, and returns the largest magnitude that the host checks.
template <class T>
__device__ __forceinline__ uint32_t store_strip(const RepackQuantized &p, SourceBlock block, const AffineStrip &strip, uint32_t feature, uint32_t index) {
    const uint32_t planes = p.coding.form == QUANT_INT8 ? 2 : 1, groups = 4 << p.coding.halves, step = index % 4;
    const uint32_t chunks = (p.in_features + QUANT_CHUNK - 1) / QUANT_CHUNK;
    const uint64_t chunk = uint64_t(feature) * chunks + index / 4;
    const bool is_expert = p.terms == nullptr, has_inline_scales = is_expert && p.coding.form != QUANT_E2M1;
    uint32_t *const first = p.words + uint64_t(feature) * p.feature_words;
    uint32_t *const words = first + index / 4 * (planes * PLANE_WORDS + (has_inline_scales ? groups : 0));
    if (is_expert && !has_inline_scales) {
        store_fp4_scales<T>(p, block, first, index);
    }
    for (uint32_t plane = 0; plane < planes; plane++) {
        if (is_expert) {
            *reinterpret_cast<uint4 *>(words + plane * PLANE_WORDS + step * 4) =
                make_uint4(strip.word(plane, 0, 2), strip.word(plane, 8, 2), strip.word(plane, 16, 2), strip.word(plane, 24, 2));
        } else {
#pragma unroll
            for (uint32_t lane = 0; lane < 4; lane++) {
                words[plane * PLANE_WORDS + lane * 4 + step] = strip.word(plane, 2 * lane, 8);
            }
        }
    }
    uint32_t largest = 0;
#pragma unroll
    for (uint32_t i = 0; i < 2; i++) {
        if (i <= p.coding.halves) {
            const uint32_t group = (step << p.coding.halves) + i;
            float2 terms = strip.terms[i];
            if (has_inline_scales) {
                words[planes * PLANE_WORDS + group] = pack<T>(terms.x, terms.y);
            }
            if (is_expert) {
                terms = {to_float(from_float<T>(terms.x)), to_float(from_float<T>(terms.y))};
            } else {
                p.terms[(chunk * groups + group) * 2] = terms.x, p.terms[(chunk * groups + group) * 2 + 1] = terms.y;
                terms.x *= p.coding.form == QUANT_INT4 ? 15.0f : 255.0f;
            }
            largest = max(largest, max(magnitude(terms.x), magnitude(terms.y)));
        }
    }
    return largest;
}

template <class T> __device__ __forceinline__ void repack_quantized(const RepackQuantized &p) {
    begin_kernel();
    const uint32_t per_feature = p.in_features / REPACK_STRIP;
    uint32_t largest = 0;
    for (uint32_t i = blockIdx.x * REPACK_THREADS + threadIdx.x; i < p.strips; i += gridDim.x * REPACK_THREADS) {
        const SourceBlock block = {static_cast<const uint8_t *>(p.bytes) + uint64_t(i / p.block_strips) * p.block_bytes};
        AffineStrip strip;
        p.block_strips == 1 ? read_small_block(strip, p.source, block) : read_large_block(strip, p.source, block, i % p.block_strips);
        if (p.expands != 0) {
            strip.set_codes([&](uint32_t at) {
                const uint32_t four = strip.codes[at / 4];
                return look_up(p.table, __byte_perm(four | four >> 4, 0, 0x4420));
            });
        }
        largest = max(largest, store_strip<T>(p, block, strip, uint32_t((p.first + i) / per_feature), uint32_t((p.first + i) % per_feature)));
    }
    largest = __reduce_max_sync(0xffffffff, largest);
    if (threadIdx.x % 32 == 0) {
        atomicMax(p.largest, largest);
    }
}

} // namespace distkv

// Both kernels work with any grid size, and need exactly REPACK_THREADS threads per block.
DISTKV_KERNELS(repack_quantized, RepackQuantized, distkv::REPACK_THREADS)

extern "C" __global__ void __launch_bounds__(distkv::REPACK_THREADS) repack_scales(const __grid_constant__ distkv::RepackScales p) {
    using namespace distkv;
    begin_kernel();
    const uint32_t pitch = qparams_pitch(p.out_features), chunks = (p.in_features + QUANT_CHUNK - 1) / QUANT_CHUNK;
    for (uint32_t i = blockIdx.x * REPACK_THREADS + threadIdx.x; i < chunks * pitch * p.groups; i += gridDim.x * REPACK_THREADS) {
        const uint32_t feature = i / p.groups % pitch, group = i / p.groups / pitch * p.groups + i % p.groups;
        const bool inside = feature < p.out_features && group * (QUANT_CHUNK / p.groups) < p.in_features;
        const float *const terms = p.terms + (uint64_t(feature) * chunks * p.groups + group) * 2;
        if (p.form == QUANT_E2M1) {
            const float scale = inside ? terms[0] / p.unit : 0.0f;
            reinterpret_cast<uint8_t *>(p.scales)[i] = p.groups == 8 ? to_e4m3(scale).bits : uint8_t(__float_as_uint(scale) >> 23);
        } else {
            p.scales[i] = inside ? pack<__half>(terms[0] / p.unit, terms[1] / p.unit) : 0;
        }
    }
}

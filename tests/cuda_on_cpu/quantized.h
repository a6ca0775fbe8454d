// Random matrices, 16-bit or quantized in the layouts of cuda/moe/quantized.cuh and cuda/gemm/quantized.cuh.
#pragma once
#include "api.h"
#include "cases.h"

static distkv::QuantFormat random_format() {
    distkv::QuantFormat coding = {pick(0, distkv::QUANT_E2M1 + 1), pick(0, 2)};
    const uint32_t doubled[8] = {0, 1, 2, 3, 4, 6, 8, 12};
    for (uint32_t i = 0; i < 16; i++) {
        const uint32_t number = coding.form != distkv::QUANT_E2M1 ? pick(0, 256) : i < 8 ? 16 + doubled[i] : 16 - doubled[i - 8];
        const uint32_t bits = distkv::from_float<Element>(number).bits, at = i % 4 * 8;
        coding.table[i / 4] |= number << at, coding.numbers[i / 4] |= (bits & 255) << at, coding.numbers[4 + i / 4] |= bits >> 8 << at;
    }
    return coding;
}

struct Features {
    std::vector<Element> values;
    std::vector<uint32_t> words; // empty unless quantized
    uint32_t bytes;              // per feature

    Features(uint32_t outs, uint32_t ins, const distkv::QuantFormat *coding) : values(elements(outs * ins, 1.7f / sqrtf(ins))), bytes(2 * ins) {
        using namespace distkv;
        if (coding == nullptr)
            return;
        if (coding->form == QUANT_E2M1) {
            fill_fp4(outs, ins, *coding);
            return;
        }
        const uint32_t codes = coding->form == QUANT_INT8 ? 32 : 16, shared = coding->halves ? 16 : 32, chunk = codes + 128 / shared;
        const uint32_t levels = coding->form == QUANT_INT4 ? 16 : 256;
        bytes = (ins + 127) / 128 * chunk * 4;
        words.resize(outs * bytes / 4);
        Element qparams[2];
        for (uint32_t i = 0; i < outs * ins; i++) {
            uint32_t *const its = &words[i / ins * bytes / 4 + i % ins / 128 * chunk];
            const uint32_t k = i % ins % 128, code = pick(0, codes == 32 ? 256 : 16);
            if (k % shared == 0) {
                const float scale = noise() * 4 / sqrtf(ins) / levels;
                qparams[0] = from_float<Element>(scale), qparams[1] = from_float<Element>(-scale * 0.45f * levels);
                memcpy(its + codes + k / shared, qparams, 4);
            }
            for (uint32_t plane = 0; plane < codes / 16; plane++)
                its[plane * 16 + k / 8] |= (code >> 4 * plane & 15) << (k % 8 / 2 * 4 + k % 2 * 16);
            const uint32_t number = coding->form == QUANT_LUT4 ? coding->table[code / 4] >> code % 4 * 8 & 255 : code;
            // 8-bit codes are dequantized in two steps, high nibble first, and each step rounds.
            const uint32_t high = coding->form == QUANT_INT8 ? number & 0xf0 : 0;
            const Element upper = from_float<Element>(to_float(qparams[0]) * high + to_float(qparams[1]));
            values[i] = from_float<Element>(to_float(qparams[0]) * (number - high) + to_float(upper));
        }
    }

    // NVFP4's multiplier is a power of two here, so that a matrix that is not an expert's has the same values.
    static constexpr float NVFP4_UNIT = 1.0f / 1024;

    void fill_fp4(uint32_t outs, uint32_t ins, const distkv::QuantFormat &coding) {
        using namespace distkv;
        const uint32_t chunks = (ins + 127) / 128, shared = coding.halves ? 16 : 32, header = coding.halves ? 16 : 0;
        bytes = chunks * 64 + (header + chunks * 128 / shared + 15) / 16 * 16;
        words.resize(outs * bytes / 4);
        float scale = 0;
        for (uint32_t i = 0; i < outs * ins; i++) {
            uint32_t *const feature = &words[i / ins * bytes / 4];
            uint8_t *const scales = reinterpret_cast<uint8_t *>(feature + chunks * 16);
            const uint32_t k = i % ins, code = pick(0, 16);
            if (k % shared == 0) {
                const float wanted = (1.5f + noise()) / 8 / sqrtf(ins);
                const uint8_t byte = coding.halves ? to_e4m3(wanted / NVFP4_UNIT).bits : uint8_t(128 + ilogbf(wanted));
                scale = coding.halves ? to_float(E4m3{byte}) * NVFP4_UNIT : ldexpf(0.5f, byte - 127);
                memcpy(scales, &NVFP4_UNIT, header / 4), scales[header + k / shared] = byte;
            }
            feature[k / 8] |= code << (k % 8 / 2 * 4 + k % 2 * 16);
            values[i] = from_float<Element>(scale * (int(coding.table[code / 4] >> code % 4 * 8 & 255) - 16));
        }
    }

    const Element &operator[](size_t i) const { return values[i]; }
    uint64_t address() const { return words.empty() ? uint64_t(values.data()) : uint64_t(words.data()); }
};

// A quantized matrix that is not an expert's.
struct DenseFeatures {
    static constexpr float UNIT = Features::NVFP4_UNIT;
    std::vector<uint32_t> codes, scales;
    uint32_t bytes; // of codes per feature

    DenseFeatures(const Features &from, uint32_t outs, const distkv::QuantFormat &coding) {
        using namespace distkv;
        const uint32_t words = coding.form == QUANT_INT8 ? 32 : 16, groups = 4 << coding.halves, chunks = (from.values.size() / outs + 127) / 128;
        const bool is_fp4 = coding.form == QUANT_E2M1;
        const uint32_t pitch = (outs + 15) / 16 * 16;
        bytes = chunks * words * 4, codes.resize(outs * chunks * words), scales.resize(chunks * pitch * groups / (is_fp4 ? 4 : 1));
        for (uint32_t i = 0; i < outs * chunks; i++) {
            const uint32_t *const feature = &from.words[i / chunks * from.bytes / 4], *const chunk = feature + i % chunks * (words + (is_fp4 ? 0 : groups));
            for (uint32_t n = 0; n < words * 8; n++) {
                const uint32_t k = n % 128, code = chunk[n / 8] >> (k % 8 / 2 * 4 + k % 2 * 16) & 15;
                codes[i * words + n / 128 * 16 + k % 8 / 2 * 4 + k / 32] |= code << (k % 32 / 8 * 4 + k % 2 * 16);
            }
            for (uint32_t group = 0; group < groups; group++) {
                const uint32_t at = (i % chunks * pitch + i / chunks) * groups + group;
                if (is_fp4) {
                    // An exponent grows by 9, since an expert's is halved and this one is multiplied by UNIT.
                    const uint8_t byte = reinterpret_cast<const uint8_t *>(feature + chunks * words)[16 * coding.halves + i % chunks * groups + group];
                    reinterpret_cast<uint8_t *>(scales.data())[at] = coding.halves || byte == 0 ? byte : byte + 9;
                } else {
                    const uint32_t both = chunk[words + group];
                    scales[at] = pack<__half>(unpack<Element>(both, 0) / UNIT, unpack<Element>(both, 1) / UNIT);
                }
            }
        }
    }
};

// Linear layers of experts with many rows (cuda/experts_many.cuh) on a GPU of fibers (gpu.h): random layers beside
// plain products, with weights of the working precision and quantised ones.
//
//     many CASES [SEED]
#include "experts_many.cu"
#include "experts_many_packed.cu"

#include "cases.h"

using namespace distkv;

static uint32_t drawn[2];

// Quantised features, and what they stand for.
struct Quantised {
    std::vector<uint32_t> codes, scales;
    PackedWeights weights;

    Quantised(const PackedHalf &how, uint32_t ins, uint32_t outs, Element *wide) {
        const uint32_t chunks = (ins + PACKED_CHUNK - 1) / PACKED_CHUNK, levels = how.form == PACKED_NIBBLES ? 16 : 256;
        codes.resize(outs * chunks * PACKED_WORDS * (how.form == PACKED_BYTES ? 2 : 1)), scales.resize(outs * chunks * (how.halves ? 8 : 4));
        for (uint32_t &word : codes)
            word = pick(0, 1u << 16) << 16 | pick(0, 1u << 16);
        for (uint32_t &terms : scales) {
            const float scale = noise() * 4 / sqrtf(ins) / levels;
            const __half both[2] = {from_float<__half>(scale * 64), from_float<__half>(-scale * 32 * levels)};
            memcpy(&terms, both, 4);
        }
        weights = {codes.data(), scales.data(), nullptr, 1.0f / 64, 0};
        // As packed.cuh says of experts.
        const uint32_t table[4] = {how.table0, how.table1, how.table2, how.table3}, shared = how.halves ? 16 : 32;
        for (uint32_t i = 0; i < outs * ins; i++) {
            const uint32_t chunk = i / ins * chunks + i % ins / PACKED_CHUNK, k = i % ins % PACKED_CHUNK;
            const auto nibble = [&](uint32_t plane) {
                return codes[plane * PACKED_WORDS + k / 4 % 4 * 4 + k / 32] >> (k / 16 % 2 * 8 + k / 2 % 2 * 4 + k % 2 * 16) & 15;
            };
            uint32_t code = how.form == PACKED_BYTES ? nibble(2 * chunk) | nibble(2 * chunk + 1) << 4 : nibble(chunk);
            if (how.form == PACKED_TABLE)
                code = table[code / 4] >> code % 4 * 8 & 255;
            const Terms terms(scales[(chunk * PACKED_CHUNK + k) / shared]);
            wide[i] = from_float<Element>((terms.scale * code + terms.offset) * weights.unit);
        }
    }
};

static bool check(uint32_t seed, double &worst) {
    const bool is_gated = one_in(2), biased = one_in(3), told = one_in(2), is_packed = one_in(2);
    const uint32_t experts = pick(1, one_in(4) ? 80 : 6), chosen = pick(1, 4), ins = 8 * pick(1, 40);
    const uint32_t outs = (is_gated ? 16 : 8) * pick(1, 60), cols = is_gated ? outs / 2 : outs, gating = pick(0, 3);

    // Places of the experts, some without any, and the row of x that each is of.
    std::vector<uint32_t> first(experts + 1);
    for (uint32_t expert = 0; expert < experts; expert++)
        first[expert + 1] = first[expert] + (one_in(3) ? 0 : pick(1, one_in(4) ? 300 : 70) / (experts > 6 ? 8 : 1));
    const uint32_t places = first[experts], rows = told ? pick(1, 50) : places;
    std::vector<uint32_t> source(places);
    for (uint32_t &pick_of : source)
        pick_of = pick(0, rows * chosen);

    const std::vector<Element> x = elements(rows * ins, 1);
    std::vector<std::vector<Element>> weights;
    std::vector<std::vector<float>> biases(experts, std::vector<float>(outs));
    std::vector<CUtensorMap> maps;
    std::vector<uint64_t> addresses;
    // Gates and what they are for may be tensors of their own.
    const uint32_t parts = is_gated && one_in(2) ? 2 : 1, part = outs / parts;
    PackedHalf how = {nullptr, 0, pick(0, 3), pick(0, 2), 0x13579bdf, 0x02468ace, 0xfedcba98, 0x77665544, 0};
    std::vector<Quantised> quantised[2];
    std::vector<PackedWeights> packed[2];
    for (uint32_t expert = 0; expert < experts; expert++) {
        weights.push_back(elements(outs * ins, 1.7f / sqrtf(ins)));
        maps.push_back(matrix(weights.back().data(), {ins, outs}, {ins}, {64, 128}));
        for (float &bias : biases[expert])
            bias = biased ? noise() : 0;
        addresses.push_back(reinterpret_cast<uint64_t>(weights.back().data()));
        addresses.push_back(biased ? reinterpret_cast<uint64_t>(biases[expert].data()) : 0);
        for (uint32_t i = 0; is_packed && i < parts; i++) {
            quantised[i].emplace_back(how, ins, part, &weights.back()[i * part * ins]);
            packed[i].push_back(quantised[i].back().weights);
            packed[i].back().bias = biased ? biases[expert].data() + i * part : nullptr;
        }
    }
    std::vector<Element> out((places + 1) * cols, {0xffff});

    static ExpertsManyPacked p;
    p.many = {x.data(),     told ? source.data() : nullptr, maps.data(), addresses.data(), out.data(), first.data(), drawn, ins, outs, chosen, experts,
              is_gated, gating};
    for (uint32_t i = 0; i < 2; i++) {
        p.halves[i] = how, p.halves[i].weights = packed[i % parts].data();
        p.halves[i].first = i == 0 || parts == 2 ? 0 : is_gated ? cols : 128;
    }
    gpu::launch(seed, pick(1, 6), 384, is_packed ? [] { experts_many_packed<Element>(p); } : [] { experts_many<Element>(p.many); });
    if (drawn[0] != 0 || drawn[1] != 0)
        return fail("what is left of the draws", drawn[0], drawn[1]);

    double apart = 0, length = 0;
    for (uint32_t expert = 0; expert < experts; expert++)
        for (uint32_t place = first[expert]; place < first[expert + 1]; place++) {
            const Element *row = &x[(told ? source[place] / chosen : place) * ins];
            const auto product = [&](uint32_t feature) {
                float sum = biases[expert][feature];
                for (uint32_t k = 0; k < ins; k++)
                    sum += to_float(row[k]) * to_float(weights[expert][feature * ins + k]);
                return sum;
            };
            for (uint32_t feature = 0; feature < cols; feature++) {
                const float is = to_float(out[place * cols + feature]);
                const float should = is_gated ? gated(gating, product(feature), product(feature + cols)) : product(feature);
                if (!(fabsf(is - should) <= 0.02f + 0.02f * fabsf(should)))
                    return fail("a feature", is, should);
                apart += (is - should) * (is - should), length += should * should;
            }
        }
    for (uint32_t feature = 0; feature < cols; feature++)
        if (out[places * cols + feature].bits != 0xffff)
            return fail("what lies behind the result", to_float(out[places * cols + feature]), 0);
    worst = max(worst, length == 0 ? 0 : sqrt(apart / length));
    return apart <= 1e-4 * length || fail("the distance", sqrt(apart / length), 0);
}

int main(int count, char **words) { return run_cases(count, words, check); }

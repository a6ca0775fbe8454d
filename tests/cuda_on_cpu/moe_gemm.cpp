// The Hopper MoE grouped GEMM (cuda/moe/gemm_sm90.cuh) on the emulator (gpu.h), compared with a reference for random
// layers with 16-bit and quantized weights.
//
//     moe_gemm CASES [SEED]
#include "moe/gemm_sm90.cu"
#include "moe/gemm_sm90_quantized.cu"

#include "quantized.h"

using namespace distkv;

static uint32_t counters[2];

static bool check(uint32_t seed, double &worst) {
    const bool is_gated = one_in(2), biased = one_in(3), gathers = one_in(2), is_quantized = one_in(2);
    const uint32_t experts = pick(1, one_in(4) ? 80 : 6), chosen = pick(1, 4), ins = 8 * pick(1, 40);
    const uint32_t outs = (is_gated ? 16 : 8) * pick(1, 60), cols = is_gated ? outs / 2 : outs, gating = pick(0, 3);

    // Sorted rows per expert (some get none), and the pick of each.
    std::vector<uint32_t> first(experts + 1);
    for (uint32_t expert = 0; expert < experts; expert++)
        first[expert + 1] = first[expert] + (one_in(3) ? 0 : pick(1, one_in(4) ? 300 : 70) / (experts > 6 ? 8 : 1));
    const uint32_t places = first[experts], rows = gathers ? pick(1, 50) : places;
    std::vector<uint32_t> source(places);
    for (uint32_t &pick_of : source)
        pick_of = pick(0, rows * chosen);

    const std::vector<Element> x = elements(rows * ins, 1);
    std::vector<Features> weights;
    std::vector<std::vector<float>> biases(experts, std::vector<float>(outs));
    std::vector<CUtensorMap> maps;
    std::vector<uint64_t> addresses;
    const QuantFormat coding = random_format();
    for (uint32_t expert = 0; expert < experts; expert++) {
        weights.emplace_back(outs, ins, is_quantized ? &coding : nullptr);
        maps.push_back(matrix(weights.back().values.data(), {ins, outs}, {ins}, {64, 128}));
        for (float &bias : biases[expert])
            bias = biased ? noise() : 0;
        addresses.push_back(weights.back().address());
        addresses.push_back(biased ? reinterpret_cast<uint64_t>(biases[expert].data()) : 0);
    }
    std::vector<Element> out((places + 1) * cols, {0xffff});

    static MoeGemmSm90 p;
    p = {x.data(), gathers ? source.data() : nullptr, maps.data(), addresses.data(), out.data(), first.data(), counters, ins, outs, chosen, experts,
         is_gated, gating, weights[0].bytes, 0, coding};
    gpu::launch(seed, pick(1, 6), 384, is_quantized ? [] { experts_many_packed<Element>(p); } : [] { experts_many<Element>(p); });
    if (counters[0] != 0 || counters[1] != 0)
        return fail("tile counters after the launch", counters[0] | counters[1], 0);

    double apart = 0, length = 0;
    for (uint32_t expert = 0; expert < experts; expert++)
        for (uint32_t place = first[expert]; place < first[expert + 1]; place++) {
            const Element *row = &x[(gathers ? source[place] / chosen : place) * ins];
            const auto product = [&](uint32_t feature) {
                float sum = biases[expert][feature];
                for (uint32_t k = 0; k < ins; k++)
                    sum += to_float(row[k]) * to_float(weights[expert][feature * ins + k]);
                return sum;
            };
            for (uint32_t feature = 0; feature < cols; feature++) {
                const float got = to_float(out[place * cols + feature]);
                const float expected = is_gated ? gated(gating, product(feature), product(feature + cols)) : product(feature);
                if (!(fabsf(got - expected) <= 0.02f + 0.02f * fabsf(expected)))
                    return fail("output", got, expected);
                apart += (got - expected) * (got - expected), length += expected * expected;
            }
        }
    for (uint32_t feature = 0; feature < cols; feature++)
        if (out[places * cols + feature].bits != 0xffff)
            return fail("guard row after the output", to_float(out[places * cols + feature]), 0);
    worst = max(worst, length == 0 ? 0 : sqrt(apart / length));
    return apart <= 1e-4 * length || fail("relative error", sqrt(apart / length), 0);
}

int main(int count, char **words) { return run_cases(count, words, check); }

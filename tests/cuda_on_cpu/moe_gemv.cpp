// The MoE GEMV (cuda/moe/gemv.cuh) on the emulator (gpu.h), as two kernels, fused or tiled (cuda/moe/tiled_gemv.cu),
// compared with a reference for random layers.
//
//     moe_gemv CASES [SEED]
#include "moe/gemv_fused.cu"
#include "moe/gemv.cu"
#include "moe/tiled_gemv.cu"

#include "quantized.h"

using namespace distkv;

struct Expert {
    Features gate_up, down;
    std::vector<float> gate_up_bias, down_bias;

    Expert(uint32_t ins, uint32_t inner, bool biased, const QuantFormat *codings)
        : gate_up(2 * inner, ins, codings), down(ins, inner, codings ? codings + 1 : nullptr),
          gate_up_bias(biased ? 2 * inner : 0), down_bias(biased ? ins : 0) {
        for (std::vector<float> *bias : {&gate_up_bias, &down_bias})
            for (float &x : *bias)
                x = noise();
    }
};

static std::vector<uint64_t> addresses(const std::vector<Expert> &experts, Features Expert::*weights, std::vector<float> Expert::*bias) {
    std::vector<uint64_t> all;
    for (const Expert &expert : experts)
        all.push_back((expert.*weights).address()),
            all.push_back((expert.*bias).empty() ? 0 : reinterpret_cast<uint64_t>((expert.*bias).data()));
    return all;
}

// Reference feed-forward of one expert for one row.
static std::vector<float> expert_output(const Expert &expert, const Element *x, float scale, uint32_t ins, uint32_t inner, uint32_t gating) {
    const auto product = [](const Element *w, const auto &x, uint32_t count) {
        float sum = 0;
        for (uint32_t i = 0; i < count; i++)
            sum += to_float(w[i]) * to_float(x[i]);
        return sum;
    };
    std::vector<Element> activated;
    for (uint32_t i = 0; i < inner; i++) {
        float gate = product(&expert.gate_up[i * ins], x, ins) * scale, up = product(&expert.gate_up[(inner + i) * ins], x, ins) * scale;
        if (!expert.gate_up_bias.empty())
            gate += expert.gate_up_bias[i], up += expert.gate_up_bias[inner + i];
        activated.push_back(from_float<Element>(gated(gating, gate, up)));
    }
    std::vector<float> out;
    for (uint32_t i = 0; i < ins; i++)
        out.push_back(product(&expert.down[i * inner], activated, inner) + (expert.down_bias.empty() ? 0 : expert.down_bias[i]));
    return out;
}

// Runs the projection that `of` describes with the tiled kernel. x is valid only once the previous kernel has finished.
static void launch_tiled(uint32_t seed, const MoeGemv &of, bool is_gated, uint32_t x_rows, std::vector<Element> &out) {
    const uint32_t chunk_bytes = of.coding.form == QUANT_E2M1 ? 72 : of.feature_bytes / ((of.in_features + 127) / 128), stages = pick(2, MOE_TILED_MAX_STAGES + 1);
    std::vector<CUtensorMap> maps(2 * of.experts);
    std::vector<uint64_t> weights(of.weights, of.weights + 2 * of.experts);
    for (uint32_t i = 0; i < of.experts; i++) {
        // The second is for scales that follow the codes.
        for (uint32_t map = 2 * i; map < 2 * i + 2; map++) {
            maps[map] = matrix(reinterpret_cast<const void *>(weights[2 * i]), {of.feature_bytes / 2, of.out_features}, {of.feature_bytes / 2}, {map % 2 ? 16 : chunk_bytes, 64});
            maps[map].swizzle = 2; // none
        }
        weights[2 * i] = reinterpret_cast<uint64_t>(&maps[2 * i]);
    }
    std::vector<Element> late(x_rows * of.in_features, {0xffff});
    gpu::previous = [&] { memcpy(late.data(), of.x, 2 * late.size()); };
    const MoeTiledGemv p = {late.data(), of.squares, of.places, weights.data(), out.data(), of.first, of.rows, of.in_features, of.out_features >> is_gated,
                            of.chosen, of.experts, is_gated, of.gating, stages, chunk_bytes, of.eps, 0, of.coding};
    gpu::launch(seed, pick(1, 6), TILED_THREADS, [&] { experts_tiled_packed<Element>(p); });
    gpu::previous = nullptr;
}

static uint32_t barrier_word[1];

static bool check(uint32_t seed, double &worst) {
    const bool tiled = one_in(3), fused = !tiled && one_in(2), packed = tiled || one_in(2);
    const QuantFormat codings[2] = {random_format(), random_format()};
    static uint32_t rows;
    rows = pick(1, (fused ? MOE_FUSED_MAX_ROWS : 50) + 1);
    const uint32_t count = pick(1, one_in(3) ? 129 : 12);
    const uint32_t chosen = pick(1, min(count, fused ? min(MOE_FUSED_MAX_PICKS / rows, 32u) : 6u) + 1);
    const uint32_t ins = 32 * pick(1, count < 12 && one_in(2) ? 20 : 6), inner = packed ? 32 * pick(1, 6) : 8 * pick(1, 21);
    const uint32_t blocks = 2 * pick(1, 4), gating = pick(0, 3);
    const bool biased = one_in(2), scaled = one_in(2);
    const std::vector<Expert> experts = [&] {
        std::vector<Expert> all;
        for (uint32_t i = 0; i < count; i++)
            all.emplace_back(ins, inner, biased, packed ? codings : nullptr);
        return all;
    }();
    const std::vector<uint64_t> gates = addresses(experts, &Expert::gate_up, &Expert::gate_up_bias);
    const std::vector<uint64_t> downs = addresses(experts, &Expert::down, &Expert::down_bias);
    std::vector<Element> x = elements(rows * ins, 1), activated(rows * chosen * inner, {0xffff});
    std::vector<float> scores(rows * count), squares(rows * ins / 32), out(rows * ins);
    for (std::vector<float> *all : {&scores, &out})
        for (float &value : *all)
            value = noise();
    for (float &square : squares)
        square = 33 + noise();
    const std::vector<float> before = out;

    static MoeFused both;
    both = {};
    MoeGemv &gate = both.gate, &down = both.down;
    gate.x = x.data(), gate.squares = scaled ? squares.data() : nullptr, gate.weights = gates.data(), gate.out = activated.data();
    gate.rows = &rows, gate.grid_barrier = barrier_word, gate.scores = scores.data(), gate.in_features = ins, gate.out_features = 2 * inner;
    gate.chosen = chosen, gate.experts = count, gate.gating = gating;
    gate.eps = 1e-5f, gate.logistic = one_in(2), gate.normalised = one_in(2), gate.scale = 1.5f;
    down = gate;
    down.x = activated.data(), down.squares = nullptr, down.weights = downs.data(), down.out = out.data();
    down.in_features = inner, down.out_features = ins;
    gate.feature_bytes = experts[0].gate_up.bytes, gate.coding = codings[0];
    down.feature_bytes = experts[0].down.bytes, down.coding = codings[1];
    for (MoeGemv *half : {&gate, &down})
        half->tile = 2 * pick(1, 9), half->slots = min(pick(1, 13), 160000 / moe_gemv::item_bytes(*half));

    // Reference routing: each row's top-k experts, in ascending order, and their weights.
    std::vector<std::vector<uint32_t>> chosen_by;
    std::vector<std::vector<float>> weights;
    for (uint32_t row = 0; row < rows; row++) {
        const float *of = &scores[row * count];
        std::vector<uint32_t> order(count);
        for (uint32_t i = 0; i < count; i++)
            order[i] = i;
        std::stable_sort(order.begin(), order.end(), [&](uint32_t a, uint32_t b) { return of[a] > of[b]; });
        const auto weight = [&](uint32_t expert) { return gate.logistic ? 1 / (1 + expf(-of[expert])) : expf(of[expert]); };
        const uint32_t over = gate.normalised ? chosen : gate.logistic ? 0 : count;
        float all = over == 0 ? 1 : 0;
        for (uint32_t i = 0; i < over; i++)
            all += weight(order[i]);
        order.resize(chosen);
        std::sort(order.begin(), order.end());
        weights.emplace_back();
        for (uint32_t expert : order)
            weights.back().push_back(weight(expert) * gate.scale / all);
        chosen_by.push_back(order);
    }

    if (fused) {
        gpu::cluster = 2;
        gpu::launch(seed, blocks, moe_gemv::THREADS,
                    packed ? [] { experts_both_packed<Element>(both); } : [] { experts_both<Element>(both); });
    } else {
        std::vector<uint32_t> first, picks, places(rows * chosen);
        std::vector<float> shares(rows * chosen);
        for (uint32_t expert = 0; expert <= count; expert++) {
            first.push_back(picks.size());
            for (uint32_t pick = 0; pick < rows * chosen; pick++)
                if (chosen_by[pick / chosen][pick % chosen] == expert)
                    places[pick] = picks.size(), picks.push_back(pick), shares[pick] = weights[pick / chosen][pick % chosen];
        }
        gate.first = down.first = first.data(), gate.places = picks.data(), down.places = places.data(), down.shares = shares.data();
        gpu::cluster = 1;
        if (tiled) {
            std::vector<Element> outputs(rows * chosen * ins, {0xffff});
            launch_tiled(seed, gate, true, rows, activated);
            launch_tiled(seed, down, false, rows * chosen, outputs);
            for (uint32_t i = 0; i < outputs.size(); i++)
                out[i / ins / chosen * ins + i % ins] += shares[i / ins] * to_float(outputs[places[i / ins] * ins + i % ins]);
        } else {
            gpu::launch(seed, blocks, moe_gemv::THREADS,
                        packed ? [] { experts_gate_packed<Element>(both.gate); } : [] { experts_gate<Element>(both.gate); });
            gpu::launch(seed, (ins + down.tile - 1) / down.tile, moe_gemv::THREADS,
                        packed ? [] { experts_down_packed<Element>(both.down); } : [] { experts_down<Element>(both.down); });
        }
    }

    double apart = 0, length = 0;
    for (uint32_t row = 0; row < rows; row++) {
        float scale = 1, square = 0;
        for (uint32_t i = 0; scaled && i < ins / 32; i++)
            square += squares[row * ins / 32 + i];
        scale = scaled ? 1 / sqrtf(square / ins + gate.eps) : 1;
        std::vector<float> expected(before.begin() + row * ins, before.begin() + (row + 1) * ins);
        for (uint32_t n = 0; n < chosen; n++) {
            const float share = weights[row][n];
            const std::vector<float> output = expert_output(experts[chosen_by[row][n]], &x[row * ins], scale, ins, inner, gating);
            for (uint32_t i = 0; i < ins; i++)
                expected[i] += share * output[i];
        }
        for (uint32_t i = 0; i < ins; i++) {
            const float got = out[row * ins + i];
            if (!(fabsf(got - expected[i]) <= 0.05f + 0.05f * fabsf(expected[i])))
                return fail("output", got, expected[i]);
            apart += (got - expected[i]) * (got - expected[i]), length += expected[i] * expected[i];
        }
    }
    worst = max(worst, sqrt(apart / length));
    return apart <= 1e-4 * length || fail("relative error", sqrt(apart / length), 0);
}

int main(int count, char **words) { return run_cases(count, words, check); }

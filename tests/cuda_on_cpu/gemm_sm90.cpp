// The Hopper GEMMs and their split-K reduction (cuda/gemm/gemm_sm90*.cu, split_k.cu) on the emulator (gpu.h). Each random
// layer is compared with a reference matmul, and between two tilings.
//
//     gemm_sm90 CASES [SEED]
#include "gemm/gemm_sm90.cu"
#include "gemm/gemm_sm90_quantized.cu"
#include "gemm/split_k.cu"

#include "quantized.h"

using namespace distkv;
using namespace distkv::dense;

struct Layer {
    const uint32_t end = pick(0, 4), most_rows = pick(1, one_in(2) ? 280 : 70), rows = one_in(2) ? most_rows : pick(0, most_rows);
    const bool is_quantized = one_in(2);
    const QuantFormat coding = random_format();
    const uint32_t ins = is_quantized ? 32 * pick(1, 20) : 8 * pick(1, 70), results = one_in(5) && coding.form != QUANT_E2M1 ? pick(1, 70) : 8 * pick(1, 30);
    const uint32_t features = end == SWIGLU ? 2 * results : results;
    const std::vector<Element> x = elements(most_rows * ins, 1);
    const Features weights = {features, ins, is_quantized ? &coding : nullptr};
    const std::vector<float> bias = floats(one_in(2) ? features : 0), before = floats((most_rows + 1) * results);

    static std::vector<float> floats(size_t count) {
        std::vector<float> all;
        for (Element value : elements(count, 1))
            all.push_back(to_float(value));
        return all;
    }

    float product(uint32_t row, uint32_t feature) const {
        double sum = bias.empty() ? 0 : bias[feature];
        for (uint32_t k = 0; k < ins; k++)
            sum += to_float(x[row * ins + k]) * to_float(weights[feature * ins + k]);
        return sum;
    }

    float expected(uint32_t at) const {
        const uint32_t row = at / results, feature = at % results;
        if (row >= rows)
            return before[at];
        const float y = product(row, feature);
        return end == SWIGLU ? y / (1 + expf(-y)) * product(row, feature + results) : end == ADD ? y + before[at] : y;
    }

    void launch_16bit(uint32_t seed, GemmArgs &a, uint32_t kind) const {
        const uint32_t widths[] = {32, 48, 224}, n = widths[kind], depth = 4 >> kind;
        void (*const kernels[])(const GemmArgs &) = {linear_many<Element, 32, 4>, linear_many<Element, 48, 2>, linear_many<Element, 224, 1>};
        GemmSm90 &p = a.p;
        p.paired = pick(0, 2), p.stages = min(p.stages, 228352 / (depth * (p.tile_rows + n) * 128));
        a.weights = matrix(weights.values.data(), {ins, features}, {ins}, {64, end == SWIGLU || p.paired ? n / 2 : n});
        gpu::cluster = 1 + p.paired;
        gpu::launch(seed, gpu::cluster * pick(1, 4), GEMM_THREADS, [&] { kernels[kind](a); });
        gpu::cluster = 1;
    }

    void launch_quantized(uint32_t seed, const GemmArgs &gemm) const {
        const auto kernel = gemm.p.tile_rows <= 64 ? linear_many_packed<Element, 64> : linear_many_packed<Element, 192>;
        const DenseFeatures dense(weights, features, coding);
        QuantizedGemmArgs a = {gemm, {dense.scales.data(), dense.UNIT, 0, coding}};
        a.gemm.p.stages = min(gemm.p.stages, 3u);
        a.gemm.weights = matrix(dense.codes.data(), {dense.bytes / 2, features}, {dense.bytes / 2}, {32, 64});
        a.gemm.weights.swizzle = 2; // none
        gpu::launch(seed, pick(1, 4), GEMM_THREADS, [&] { kernel(a); });
    }

    // Runs the kernel with a random tiling. May reduce `splits`.
    std::vector<float> run(uint32_t seed, uint32_t &splits) const {
        const uint32_t kind = results % 8 != 0 ? 0 : pick(0, 3); // of the 16-bit kernel
        // x and the output are valid only once the previous kernel has finished.
        std::vector<Element> late(x.size(), {0xffff}), narrow(before.size());
        std::vector<float> single(before.size(), NAN), sums(splits * most_rows * results, NAN);
        gpu::previous = [&] {
            late = x, single = before;
            std::transform(before.begin(), before.end(), narrow.begin(), from_float<Element>);
        };
        GemmArgs a = {};
        GemmSm90 &p = a.p;
        p.bias = bias.empty() ? nullptr : bias.data(), p.rows = &rows, p.most_rows = most_rows;
        p.in_features = ins, p.results = p.stride = results, p.band = pick(1, 4);
        p.tile_rows = 8 * pick(most_rows > 70 ? 7 : 1, is_quantized && one_in(2) ? 25 : 17), p.stages = pick(2, 6);
        p.splits = splits = min(splits, ceil_div(ins, is_quantized ? 128 : 256 >> kind)), p.epilogue = splits > 1 ? SINGLE : end;
        p.out = splits > 1 ? sums.data() : end >= ADD ? single.data() : static_cast<void *>(narrow.data());
        a.x = matrix(late.data(), {ins, most_rows}, {ins}, {64, p.tile_rows});
        is_quantized ? launch_quantized(seed, a) : launch_16bit(seed, a, kind);
        gpu::previous = nullptr;
        if (splits > 1) {
            const SplitKReduce sum = {single.data(), sums.data(), nullptr, nullptr, &rows, most_rows, results, splits, 0};
            gpu::launch(seed, most_rows, 32, [&] { sum_splits<Element>(sum); });
        }
        if (end < ADD)
            std::transform(narrow.begin(), narrow.end(), single.begin(), [](Element value) { return to_float(value); });
        return single;
    }
};

static bool check(uint32_t seed, double &worst) {
    const Layer layer;
    uint32_t one = 1, splits = layer.end == ADD && layer.results % 4 == 0 ? pick(1, 5) : 1;
    const std::vector<float> whole = layer.run(seed, one), other = layer.run(seed, splits);
    for (uint32_t at = 0; at < whole.size(); at++) {
        const float expected = layer.expected(at), apart = fabsf(whole[at] - expected) / (1 + fabsf(expected));
        if (!(apart <= (layer.end < ADD ? 5e-3f : 1e-5f)))
            return fail("output", whole[at], expected);
        if (!(fabsf(other[at] - whole[at]) <= (splits > 1 ? 1e-5f : 0)))
            return fail("output with another tiling", other[at], whole[at]);
        worst = max(worst, double(apart));
    }
    return true;
}

int main(int count, char **words) { return run_cases(count, words, check); }

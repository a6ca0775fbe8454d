// The GEMM chain (cuda/gemm/chain.cuh) on the emulator (gpu.h). Random chains with 16-bit, FP8 or quantized weights are
// compared with a reference. Each runs under different schedules, fenced and through the relay, and must give
// bit-identical results.
//
//     chain CASES [SEED]
#include "gemm/chain.cuh"

#include "cases.h"

using namespace distkv;

static float rounded(float x) { return to_float(from_float<Element>(x)); }

// Weight formats.
enum Kind { WHOLE, FP8, BY_CODES }; // followed by the other `Quantized` formats
constexpr uint32_t BY_TABLE = BY_CODES + 4, KINDS = BY_TABLE + 2;
// The lookup table, modeled on IQ4_NL.
constexpr uint8_t TABLE[16] = {1, 24, 45, 63, 79, 93, 106, 118, 129, 141, 153, 166, 181, 197, 217, 241};

struct Layer {
    uint32_t end, ins, outs, tile_units, depth, splits;
    uint32_t kind, span; // span: elements per K-tile
    std::vector<Element> weights;
    std::vector<float> bias;
    // FP8: codes in the GPU layout, and scales as described in cuda/api.h.
    std::vector<uint8_t> codes;
    std::vector<float> scales;
    uint32_t scale_shift, scale_cols;
    // Quantized: scales and offsets, ordered by chunk, then by feature.
    std::vector<uint32_t> qparams;
    uint32_t planes, groups, pitch;

    Layer(uint32_t end, uint32_t ins, uint32_t outs, uint32_t kind) : end(end), ins(ins), outs(outs), kind(kind) {
        planes = kind < BY_CODES + 2 || kind >= BY_TABLE ? 1 : 2, groups = kind % 2 == BY_CODES % 2 ? 4 : 8;
        span = kind == WHOLE ? 64 : kind == FP8 || planes == 2 ? 128 : 256;
        pick_tiling();
        weights = elements(size_t(ins) * outs, 1.7f / sqrtf(float(ins)));
        if (kind == FP8)
            quantize_fp8();
        if (kind >= BY_CODES)
            quantize();
        bias.resize(one_in(2) ? outs : 0);
        for (float &x : bias)
            x = noise();
    }
    void quantize_fp8() {
        scale_shift = one_in(2) ? 7 : 0, scale_cols = one_in(2) ? 1 : ins / 128 + 1;
        scales.resize(((outs >> scale_shift) + 1) * scale_cols);
        for (float &scale : scales)
            scale = (1.5f + noise()) / sqrtf(float(ins)) / 256;
        codes.resize(weights.size());
        for (uint32_t i = 0; i < weights.size(); i++) {
            const uint32_t k = i % ins;
            const float scale = scales[(i / ins >> scale_shift) * scale_cols + (scale_cols > 1 ? k / 128 : 0)];
            const E4m3 code = to_e4m3(to_float(weights[i]) / scale);
            // The permutation of cuda/gemm/fp8.cuh.
            codes[i - k % 128 + k % 8 / 2 * 32 + k % 128 / 16 * 4 + k % 16 / 8 + k % 2 * 2] = code.bits;
            weights[i] = from_float<Element>(to_float(code) * scale);
        }
    }
    uint32_t chunks() const { return (ins + 127) / 128; }
    void quantize() {
        const uint32_t steps = planes == 2 || kind >= BY_TABLE ? 255 : 15;
        pitch = (outs + 15) / 16 * 16;
        qparams.resize(chunks() * pitch * groups);
        codes.resize(size_t(outs) * chunks() * planes * 64 + 64); // the last brick may read past the end
        uint32_t *const words = reinterpret_cast<uint32_t *>(codes.data());
        for (uint32_t o = 0; o < outs; o++)
            for (uint32_t k = 0; k < ins; k++) {
                uint32_t &both = qparams[(k / 128 * pitch + o) * groups + k % 128 * groups / 128];
                if (k * groups % 128 == 0) {
                    // The group's range, before the `unit` factor of 1/4.
                    const float low = noise() * 6.0f / sqrtf(float(ins)), high = noise() * 6.0f / sqrtf(float(ins));
                    const __half two[2] = {from_float<__half>((high - low) / steps), from_float<__half>(low)};
                    memcpy(&both, two, 4);
                }
                const uint32_t code = pick(0, planes == 2 ? 256 : 16), word = k % 8 / 2 * 4 + k % 128 / 32;
                for (uint32_t plane = 0; plane < planes; plane++)
                    words[((o * chunks() + k / 128) * planes + plane) * 16 + word] |=
                        (code >> 4 * plane & 15) << (k % 32 / 16 * 8 + k % 16 / 8 * 4 + k % 2 * 16);
                const QuantParams of(both);
                weights[size_t(o) * ins + k] = from_float<Element>((of.scale * (kind < BY_TABLE ? code : TABLE[code]) + of.offset) / 4);
            }
    }
    void pick_tiling() {
        do
            tile_units = pick(1, 5), depth = 1u << pick(0, 4), splits = pick(1, 3);
        while (tile_units * depth > 8 || splits > ((ins + span - 1) / span + depth - 1) / depth);
    }
    uint32_t stage(uint32_t m) const {
        const uint32_t all = depth * (tile_units * BRICK + m * span * 2);
        return kind < BY_CODES ? all : (all + tile_units * 32 * depth * (span / 128) * groups * 4 + 1023) / 1024 * 1024;
    }
    uint32_t outputs() const { return end == SWIGLU ? outs / 2 : outs; }
    uint32_t turns(uint32_t blocks) const {
        const uint32_t tiles = ((outs + 31) / 32 + tile_units - 1) / tile_units, at_once = blocks / splits;
        return (tiles + at_once - 1) / at_once;
    }
};

// A chain of up to four GEMMs, starting from the attention output.
struct Case {
    uint32_t rows_of_kernel, rows, blocks, hidden, ffn, width;
    uint32_t kind;
    std::vector<Layer> layers;
    std::vector<float> norms[2]; // RMS norm weights after the first and the third GEMM
    bool scaled;                 // whether the first GEMM has `x_squares`
    uint32_t stages, stage, half;
    uint32_t pace; // 0, or a few ticks of the emulated clock per stage

    explicit Case(uint32_t seed) {
        rows_of_kernel = 8u << pick(0, one_in(4) ? 3 : 1), rows = pick(1, rows_of_kernel + 1), blocks = 2 * pick(1, 5);
        // Twelve consecutive seeds cover all formats; even seeds are quantized.
        kind = seed % 2 ? seed / 2 % BY_CODES : BY_CODES + seed / 2 % (KINDS - BY_CODES);
        const uint32_t span = kind == WHOLE ? 64 : 128;
        hidden = span * pick(1, 448 / span), ffn = span * pick(1, (one_in(3) ? 1088 : 576) / span), width = span * pick(1, 5);
        scaled = one_in(3);
        layers.emplace_back(uint32_t(ADD), width, hidden, kind);
        layers.emplace_back(uint32_t(SWIGLU), hidden, 2 * ffn, kind);
        layers.emplace_back(uint32_t(ADD), ffn, hidden, kind);
        layers.emplace_back(uint32_t(one_in(2) ? PLAIN : LOGITS), hidden, 4 * pick(8, 80), kind);
        // GEMMs that add to the same output must have the same tiling.
        Layer &o = layers[0], &down = layers[2];
        do
            down.pick_tiling(), o.pick_tiling();
        while (o.tile_units != down.tile_units || o.splits != down.splits);
        layers.erase(layers.begin() + pick(one_in(4) ? 1 : 4, 5), layers.end());
        for (std::vector<float> &norm : norms) {
            norm.resize(hidden);
            for (float &x : norm)
                x = noise();
        }
        const uint32_t m = rows_of_kernel;
        uint32_t sums = 4096;
        stage = half = 0;
        for (const Layer &layer : layers) {
            stage = max(stage, layer.stage(m));
            sums = max(sums, min(layer.depth, 2u) * m * (layer.tile_units * 32 + 4) * 4);
            half += &layer == &layers[0] ? 0 : m * (layer.ins * 2 + layer.ins / 8);
        }
        stages = min(MAX_STAGES, min((gpu::SHARED_BYTES - HEADER_BYTES - sums) / stage, pick(2, 8)));
        pace = stages % 2 == 0 ? 0 : 100000 * stages;
    }
};

// The buffers of a launch.
struct Data {
    std::vector<Element> x, normed, activated, out;
    std::vector<float> squares_in, squares, stream, logits;

    explicit Data(const Case &c) {
        const uint32_t m = c.rows_of_kernel;
        x = elements(m * c.width, 1.0f);
        normed.assign(m * c.hidden, {0xffff}), activated.assign(m * c.ffn, {0xffff});
        out.assign(m * 320, {0xffff}), logits.assign(m * 320, NAN);
        squares_in.resize(m * c.width / 32), squares.assign(m * c.hidden / 32, NAN), stream.resize(m * c.hidden);
        for (float &s : squares_in)
            s = 1.0f + noise() * 0.5f;
        for (float &s : stream)
            s = noise();
        if (one_in(4))
            x[pick(0, c.rows * c.width)] = {0x7fff}; // a NaN, which must not be mistaken for ABSENT
        for (uint32_t i = c.rows * c.width; i < m * c.width; i++)
            x[i] = {0xffff};
    }
    std::vector<uint8_t> bytes(const Case &c) const {
        std::vector<uint8_t> all;
        const auto add = [&](const void *from, size_t count) {
            all.insert(all.end(), static_cast<const uint8_t *>(from), static_cast<const uint8_t *>(from) + count);
        };
        add(stream.data(), stream.size() * 4), add(out.data(), out.size() * 2), add(logits.data(), logits.size() * 4);
        add(activated.data(), activated.size() * 2), add(normed.data(), normed.size() * 2);
        return all;
    }
};

static LinearArgs arguments;

static CUtensorMap rows_at_address(const void *base, uint32_t rows, const Layer &l) {
    return matrix(base, {64, rows, l.ins / 64}, {l.ins, 64}, {64, rows, l.depth * l.span / 64});
}

static void launch(const Case &c, Data &data, std::vector<uint32_t> &relay, bool fenced, uint64_t seed) {
    const uint32_t m = c.rows_of_kernel;
    LinearArgs &a = arguments;
    memset(static_cast<void *>(&a), 0, sizeof a);
    uint8_t *at[2] = {reinterpret_cast<uint8_t *>(relay.data()) + RELAY_HEAD,
                      reinterpret_cast<uint8_t *>(relay.data()) + RELAY_HEAD + c.half};
    static uint32_t rows;
    rows = c.rows;
    for (uint32_t n = 0; n < c.layers.size(); n++) {
        const Layer &l = c.layers[n];
        const bool feeds = l.end == ADD;
        const void *x = n == 0 ? data.x.data() : n == 2 ? data.activated.data() : data.normed.data();
        if (n == 0)
            a.x = rows_at_address(x, m, l);
        for (uint32_t i = 0; n > 0 && i < 2; i++) {
            a.relayed[i][n - 1] = rows_at_address(fenced ? x : at[i], m, l);
            at[i] += m * (l.ins * 2 + l.ins / 8);
        }
        // TMA treats two bytes of codes as one element.
        const void *w = c.kind == WHOLE ? static_cast<const void *>(l.weights.data()) : l.codes.data();
        const uint32_t row = c.kind < BY_CODES ? l.ins * 64 / l.span : l.chunks() * l.planes * 32, places = (row + 63) / 64;
        a.weights[n] = l.end == SWIGLU ? matrix(w, {64, 16, 2, l.outs / 32, places}, {row, row * l.outs / 2, 16 * row, 64},
                                                {64, 16, 2, l.tile_units, l.depth})
                                       : matrix(w, {64, l.outs, places}, {row, 64}, {64, 32 * l.tile_units, l.depth});
        if (c.kind >= BY_CODES) {
            const uint32_t sixteen = 16 * l.groups * 2, deep = l.depth * l.span / 128, units = l.pitch / 16;
            a.qparams[n] = l.end == SWIGLU ? matrix(l.qparams.data(), {sixteen, 2, 1, units / 2, l.chunks()},
                                                    {sixteen * units / 2, sixteen, sixteen, sixteen * units},
                                                    {sixteen, 2, 1, l.tile_units, deep})
                                         : matrix(l.qparams.data(), {sixteen, units, l.chunks()}, {sixteen, sixteen * units},
                                                  {sixteen, 2 * l.tile_units, deep});
            a.qparams[n].swizzle = 2;
        }
        Linear &p = a.gemm[n];
        p.x_squares = n == 0 ? (c.scaled ? data.squares_in.data() : nullptr) : n == 2 ? nullptr : data.squares.data();
        p.bias = l.bias.empty() ? nullptr : l.bias.data();
        p.out = l.end == ADD ? static_cast<void *>(data.stream.data()) : l.end == SWIGLU ? static_cast<void *>(data.activated.data())
                : l.end == LOGITS ? static_cast<void *>(data.logits.data()) : static_cast<void *>(data.out.data());
        p.next = feeds ? data.normed.data() : nullptr, p.next_norm = feeds ? c.norms[n / 2].data() : nullptr;
        p.squares = feeds ? data.squares.data() : nullptr;
        p.rows = &rows, p.in_features = l.ins, p.out_features = l.outs, p.epilogue = l.end;
        p.tile_units = l.tile_units, p.depth = l.depth, p.splits = l.splits, p.eps = 1e-5f;
        p.pace = c.pace, p.scales = l.scales.data(), p.scale_shift = l.scale_shift, p.scale_cols = l.scale_cols, p.unit = 0.25f;
        uint32_t *const table = p.numbers;
        for (uint32_t i = 0; i < 16; i++) {
            const uint32_t bits = from_float<Element>(TABLE[i]).bits;
            table[i / 4] |= (bits & 255) << i % 4 * 8, table[4 + i / 4] |= (bits >> 8) << i % 4 * 8;
        }
    }
    a.chain = {relay.data(), uint32_t(c.layers.size()), c.stages, c.stage, c.half, fenced, 0};
    gpu::launch(seed, c.blocks, LINEAR_THREADS, [&c] {
        const auto run = [&c](auto w) {
            c.rows_of_kernel == 8    ? linear<Element, decltype(w), 8>(arguments)
            : c.rows_of_kernel == 16 ? linear<Element, decltype(w), 16>(arguments)
                                     : linear<Element, decltype(w), 32>(arguments);
        };
        switch (c.kind) {
        case WHOLE: return run(Element());
        case FP8: return run(uint8_t());
        case BY_CODES: return run(Int4By32());
        case BY_CODES + 1: return run(Int4By16());
        case BY_CODES + 2: return run(Int8By32());
        case BY_CODES + 3: return run(Int8By16());
        case BY_TABLE: return run(Lut4By32());
        default: return run(Lut4By16());
        }
    });
}

static float distance(const std::vector<float> &got, const std::vector<float> &want) {
    double squared_error = 0, length = 0;
    for (size_t i = 0; i < want.size(); i++) {
        if (std::isnan(got[i]) != std::isnan(want[i]))
            return INFINITY;
        if (!std::isnan(want[i]))
            squared_error += (got[i] - want[i]) * (got[i] - want[i]), length += want[i] * want[i];
    }
    return length == 0 ? 0 : sqrt(squared_error / length);
}

// Largest relative error of the last GEMM's output and of the residual stream.
static float relative_error(const Case &c, const Data &before, const Data &after) {
    float worst = 0;
    for (uint32_t row = 0; row < c.rows; row++) {
        std::vector<float> x, stream(before.stream.begin() + row * c.hidden, before.stream.begin() + (row + 1) * c.hidden), y;
        float scale = 1;
        for (uint32_t i = 0; i < c.width; i++)
            x.push_back(to_float(before.x[row * c.width + i]));
        if (c.scaled) {
            float sum = 0;
            for (uint32_t i = 0; i < c.width / 32; i++)
                sum += before.squares_in[row * c.width / 32 + i];
            scale = 1 / sqrtf(sum / c.width + 1e-5f);
        }
        for (uint32_t n = 0; n < c.layers.size(); n++) {
            const Layer &l = c.layers[n];
            y.assign(l.outs, 0);
            for (uint32_t o = 0; o < l.outs; o++) {
                for (uint32_t i = 0; i < l.ins; i++)
                    y[o] += x[i] * to_float(l.weights[size_t(o) * l.ins + i]);
                y[o] = y[o] * scale + (l.bias.empty() ? 0 : l.bias[o]);
            }
            x.clear(), scale = 1;
            float squares = 0;
            for (uint32_t i = 0; i < l.outputs(); i++)
                if (l.end == SWIGLU) {
                    x.push_back(rounded(y[i] / (1 + expf(-y[i])) * y[i + l.outs / 2]));
                } else if (l.end == ADD) {
                    stream[i] += y[i], squares += stream[i] * stream[i];
                    x.push_back(rounded(stream[i] * c.norms[n / 2][i]));
                }
            if (l.end == ADD)
                scale = 1 / sqrtf(squares / c.hidden + 1e-5f);
        }
        const Layer &last = c.layers.back();
        std::vector<float> got;
        if (last.end == PLAIN || last.end == LOGITS) {
            for (uint32_t o = 0; o < last.outs; o++)
                got.push_back(last.end == PLAIN ? to_float(after.out[row * last.outs + o]) : after.logits[row * last.outs + o]);
            worst = max(worst, distance(got, y));
        } else if (last.end == SWIGLU) {
            for (uint32_t i = 0; i < c.ffn; i++)
                got.push_back(to_float(after.activated[row * c.ffn + i]));
            worst = max(worst, distance(got, x));
        }
        got.assign(after.stream.begin() + row * c.hidden, after.stream.begin() + (row + 1) * c.hidden);
        worst = max(worst, distance(got, stream));
    }
    return worst;
}

int main(int count, char **words) {
    const int cases = atoi(words[1]);
    const uint32_t first = count > 2 ? atoi(words[2]) : 1;
    float worst = 0;
    for (uint32_t seed = first; seed < first + cases; seed++) {
        case_rng.seed(seed);
        const Case c(seed);
        std::vector<uint32_t> relay((RELAY_HEAD + 2 * c.half) / 4, 0xffffffff);
        std::fill_n(relay.begin(), RELAY_HEAD / 4, 0);
        static const char *const KIND[KINDS] = {"", "FP8, ", "4 bits by 32, ", "4 by 16, ", "8 by 32, ", "8 by 16, ", "table by 32, ", "table by 16, "};
        printf("seed %u: %s%u rows, %u blocks, %u stages", seed, KIND[c.kind], c.rows, c.blocks, c.stages);
        for (const Layer &l : c.layers)
            printf(", %u x %u (%u, %u, %u; %u waves)", l.outs, l.ins, l.tile_units, l.depth, l.splits, l.turns(c.blocks));
        printf(": ");
        fflush(stdout);
        // Consecutive launches share one relay. Each input runs twice, fenced and unfenced.
        for (uint32_t turn = 0; turn < 3; turn++) {
            const Data before(c);
            const bool fenced = one_in(2);
            std::vector<uint8_t> bits;
            for (uint32_t again = 0; again < 2; again++) {
                Data data = before;
                launch(c, data, relay, fenced ^ again, seed * 1000 + turn * 2 + again);
                const float off = relative_error(c, before, data);
                worst = max(worst, off);
                if (!(off < (c.kind < BY_CODES ? 1e-2f : 2e-2f))) { // scales and offsets are rounded too
                    printf("input %u, %s: relative error %g\n", turn, fenced ^ again ? "fenced" : "relay", off);
                    return 1;
                }
                if (again && data.bytes(c) != bits) {
                    printf("input %u: fenced and relay results differ\n", turn);
                    return 1;
                }
                bits = data.bytes(c);
            }
        }
        printf("ok\n");
    }
    printf("%d chains passed, largest error %.1e\n", cases, worst);
}

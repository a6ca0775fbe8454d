// Decode attention (cuda/attention/decode{_plan,,_merge}.cu) on the emulator (gpu.h), compared with the reference for
// random sequences, windows, pools and ring sizes.
//
//     decode CASES [SEED]
#include "attention/decode.cu"
#include "attention/decode_merge.cu"
#include "attention/decode_plan.cu"

#include "attention.h"

using namespace distkv;

struct Case : Sequences {
    uint32_t grid, slots_of_ring, box_rows, heads_per_box;
    bool narrow;

    Case() {
        const uint32_t sizes[] = {16, 32, 48, 64, 256};
        d = one_in(2) ? 64 : 128, kv_heads = pick(1, 5), tokens = sizes[pick(0, 5)], fp8 = one_in(3);
        narrow = one_in(2), group = pick(1, narrow ? 9 : 17), window = one_in(3) ? window_of(pick(1, 200)) : 0;
        own = false, normed = false, interleaved = false, pairs = d / 2, block_stride = one_in(3) ? 2 : 1;
        grid = pick(1, 6), slots_of_ring = pick(2, 6);
        const bool shared = one_in(4); // one sequence in many parts, for `merge_slices`
        if (shared) {
            grid = pick(8, 70), kv_heads = 1, group = pick(1, 5), window = 0;
            add(pick(500, 4000), 1);
        }
        for (uint32_t left = shared ? pick(0, 2) : pick(1, 4); left > 0; left--) {
            const uint32_t count = one_in(2) ? 1 : pick(1, (narrow ? 8 : DECODE_TILE) / group + 1);
            add(one_in(8) ? 0 : pick(0, one_in(3) ? 600 : 150), count);
        }
        fill();
        // Box shape, chosen like crates/cuda/src/attention/tiles.rs does.
        heads_per_box = 1, box_rows = tokens % 64 == 0 ? 64 : tokens % 32 == 0 ? 32 : 16;
        if (64 % tokens == 0) {
            for (heads_per_box = 8; kv_heads % heads_per_box != 0 || heads_per_box > 64 / tokens;)
                heads_per_box /= 2;
            box_rows = heads_per_box * tokens;
        }
    }
};

static CUtensorMap map_of(const Case &c, const std::vector<uint8_t> &pool) {
    const uint32_t d = c.fp8 ? c.d / 2 : c.d, width = d % 64 == 0 ? 64 : d % 32 == 0 ? 32 : d;
    const uint32_t rows = pool.size() / (d * 2);
    CUtensorMap map = matrix(pool.data(), {width, 8, d / width, rows / 8}, {d, width, 8 * d}, {width, 8, d / width, c.box_rows / 8});
    map.swizzle = width == 64 ? 0 : width == 32 ? 1 : 2;
    return map;
}

// Kernel arguments; static so that they outlive the fibers.
static DecodePlan plan;
static Decode decode_arguments;
static DecodeMerge join_arguments;

template <class K, uint32_t D> void run(const Case &c, uint64_t seed) {
    gpu::launch(seed, c.grid, Shape<K, D>::THREADS, [&c] {
        c.narrow ? decode<Element, K, D, 1>(decode_arguments) : decode<Element, K, D, 2>(decode_arguments);
    });
}

static bool check(uint32_t seed, double &worst) {
    const Case c;
    printf("seed %u: %u heads, %u KV heads, dim %u, %s, page size %u, window %u, grid %u, %u slots:", seed, c.heads(), c.kv_heads, c.d,
           c.fp8 ? "fp8" : "bf16", c.tokens, c.window, c.grid, c.slots_of_ring);
    for (const Seq &seq : c.seqs)
        printf(" %u at %u", seq.rows, seq.position);
    printf("\n");
    fflush(stdout);
    std::vector<uint8_t> pool = c.pool;
    c.clear_own(pool);
    std::vector<Element> o(c.rows() * c.heads() * c.d, Element{0xffff}), qkv(c.qkv.size(), Element{0xffff});
    std::vector<float> lse(c.rows() * c.heads(), NAN), parts(c.grid * 2 * c.heads_per_box * DECODE_TILE * (c.d + 2), NAN);
    std::vector<DecodeItem> items(c.grid + c.seqs.size() * c.kv_heads / c.heads_per_box);
    std::vector<DecodeSpan> spans(c.seqs.size() + 1);
    std::vector<DecodeSplit> cuts(c.grid + 1);
    memset(items.data(), 0xff, items.size() * sizeof(DecodeItem));
    const Step step{c.rows(), uint32_t(c.seqs.size()), c.rows(), 0};
    const float scale = 1 / sqrtf(c.d);
    plan = {&step, c.seqs.data(), c.pages.data(), items.data(), spans.data(), cuts.data(), c.heads(), c.kv_heads, c.d, c.tokens,
            c.window, c.box_rows, c.heads_per_box, c.grid, 1, 0};
    gpu::previous = nullptr;
    gpu::launch(seed * 3, 1, 1024, [] { decode_plan(plan); });

    const CUtensorMap map = map_of(c, pool);
    decode_arguments = {qkv.data(), pool.data(), &map, o.data(), lse.data(), c.pages.data(), items.data(), parts.data(), 0, c.heads(),
                        c.kv_heads, c.tokens, c.window, c.box_rows, c.heads_per_box, c.slots_of_ring, scale,
                        (c.heads() + 2 * c.kv_heads) * c.d, c.block_stride, seed % 3 == 0};
    gpu::previous = [&] { qkv = c.qkv, pool = c.pool; };
    if (decode_arguments.skip_wait) // the previous kernel handles other rows
        gpu::previous();
    if (c.fp8)
        c.d == 64 ? run<E4m3, 64>(c, seed * 3 + 1) : run<E4m3, 128>(c, seed * 3 + 1);
    else
        c.d == 64 ? run<Element, 64>(c, seed * 3 + 1) : run<Element, 128>(c, seed * 3 + 1);

    join_arguments = {cuts.data(), parts.data(), o.data(), lse.data(), c.heads(), c.kv_heads, c.d, c.heads_per_box};
    const std::vector<float> decoded = parts;
    gpu::previous = [&] { parts = decoded; };
    // One thread block at a time, so that each has to wait for the previous kernel.
    const uint32_t blocks = pick(1, one_in(3) ? 60 : 7);
    for (uint32_t block = 0; block < blocks; block++) {
        std::fill(parts.begin(), parts.end(), NAN);
        gpu::launch(seed * 3 + 2, 1, MERGE_WARPS * 32, [] { merge_splits<Element>(join_arguments); }, block, blocks);
    }
    return c.is_filled(pool) && c.matches_reference(o, lse, scale, worst);
}

int main(int count, char **words) {
    gpu::lateness = 6;
    return run_cases(count, words, check);
}

// Short-context decode attention (cuda/attention/decode_short.cu) on the emulator (gpu.h), compared with the reference.
// It is built with AddressSanitizer, which also checks the bounds of static and dynamic shared memory.
//
//     decode_short CASES [SEED]
#include "attention/decode_short.cu"

#include "attention.h"

using namespace distkv;

struct Case : Sequences {
    uint32_t cluster;  // thread blocks per row and KV head
    uint32_t capacity; // positions per thread block

    Case() {
        const uint32_t sizes[] = {16, 32, 48, 64, 256};
        d = one_in(2) ? 64 : 128, kv_heads = pick(1, 3), group = pick(1, 9), tokens = sizes[pick(0, 5)];
        cluster = 1u << pick(0, 4), window = one_in(3) ? window_of(pick(1, 200)) : 0;
        interleaved = one_in(2), normed = one_in(3), pairs = one_in(4) ? d / 4 : d / 2;
        capacity = one_in(2) ? 64 : pick(8, 257);
        for (uint32_t left = pick(1, 3); left > 0; left--) {
            // An empty context, one at full capacity, or a random one.
            const uint32_t most = cluster * capacity;
            add(one_in(8) ? 0 : one_in(8) ? most - 1 : pick(0, one_in(2) ? most : most / 3));
        }
        fill();
    }
};

static bool check(uint32_t seed, double &worst) {
    Case c;
    std::vector<uint8_t> pool = c.pool;
    std::vector<Element> o(c.rows() * c.heads() * c.d, Element{0xffff});
    std::vector<float> lse(c.rows() * c.heads(), NAN);
    const float scale = 1 / sqrtf(c.d);
    const Step step{c.rows(), c.rows(), c.rows(), 0};
    const DecodeShort p{c.qkv.data(),   pool.data(),   c.table.data(), c.norm_of_q(), c.norm_of_k(), c.slots.data(), c.seqs.data(),
                        c.pages.data(), &step,         o.data(),       lse.data(),    c.heads(),     c.kv_heads,     c.tokens,
                        c.pairs,        c.interleaved, c.window,       1e-6f,         scale,         c.capacity,        0};
    uint32_t g = 1;
    while (g < c.group)
        g *= 2;
    const uint32_t dynamic_bytes = ((p.tokens + 1) * g + p.tokens) * 4;
    const software_grid grid = {{c.kv_heads * c.cluster, c.rows(), 1}, SHORT_WARPS * 32, dynamic_bytes, c.cluster, seed};
#define LAUNCH(D, G)                                                                                                   \
    if (c.d == D && g == G)                                                                                            \
        gpu::grid(&grid, [&] { decode_short<Element, D, G>(p); });
    LAUNCH(64, 1) LAUNCH(64, 2) LAUNCH(64, 4) LAUNCH(64, 8) LAUNCH(128, 1) LAUNCH(128, 2) LAUNCH(128, 4) LAUNCH(128, 8)
    return c.is_filled(pool) && c.matches_reference(o, lse, scale, worst);
}

int main(int count, char **words) { return run_cases(count, words, check); }

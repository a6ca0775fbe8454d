// MicroAttention for heads of 512 elements, in which few layers of a model attend to the
// whole context (Gemma 4). A block takes a tile of packed rows (see attention/prefill_plan.cuh) of
// one KV head over tiles of 32 keys. All eight warps multiply: each has some rows and 16
// keys of the scores, then 64 columns of the output. While one of keys and values is
// multiplied, the other is on its way.
//
// Sequences of few rows are decoded: their keys are cut into shares, a block each, whose
// parts attention_wide_join adds in order. So results are the same to the bit.
#include "driver/e4m3.cuh"
#include "driver/mma.cuh"
#include "attention/paged_kv.cuh"
#include "driver/shared_memory.cuh"
#include "attention/partial.cuh"

namespace distkv {

constexpr uint32_t WIDE_D = 512;
constexpr uint32_t WIDE_WARPS = 8;
constexpr uint32_t WIDE_THREADS = WIDE_WARPS * 32;
constexpr uint32_t WIDE_KEYS = 32;
constexpr uint32_t WIDE_UNITS = WIDE_D / 8; // of 16 bytes, in a row
// Odd numbers of 16 bytes: the 8 rows of a matrix lie in different banks.
constexpr uint32_t WIDE_PITCH = (WIDE_UNITS | 1) * 16;
constexpr uint32_t WEIGHT_PITCH = (WIDE_KEYS / 8 | 1) * 16;
constexpr uint32_t NO_KEY = 0xffffffff;
// A part of a share: 16 columns, then a maximum and a sum for each.
constexpr uint32_t PART_FLOATS = DECODE_TILE * (WIDE_D + 2);

// What a block has in shared memory beside its tiles.
template <uint32_t ROWS> struct WideState {
    float top[2][ROWS];    // the largest score of each half of a tile's keys
    float sum[2][ROWS];    // at the end
    float factor[ROWS];    // on what was summed before this tile
    uint32_t row[2][WIDE_KEYS];      // of the pool, in heads of one token; NO_KEY: none
    uint32_t position[2][WIDE_KEYS];
};

// The rows of one sequence and KV head that a block has, and its tiles of keys.
struct WideWork {
    Seq seq;
    uint32_t packed, packed_rows, kv_head, group;
    uint32_t begin, end;
};

__device__ __forceinline__ float of_four(float x, float (*f)(float, float)) {
    x = f(x, __shfl_xor_sync(0xffffffff, x, 1));
    return f(x, __shfl_xor_sync(0xffffffff, x, 2));
}
__device__ __forceinline__ float add(float x, float y) { return x + y; }
__device__ __forceinline__ float larger(float x, float y) { return fmaxf(x, y); }

// Leaves, for each packed row m of the tile, its 64 columns of a warp with `leave(m, max,
// sum, column, pair)`, unnormalised; the maximum is in units of ln 2.
template <class T, class K, uint32_t TILES, class F>
__device__ __forceinline__ void attend_wide(const AttentionWide &p, const WideWork &work, F leave) {
    constexpr uint32_t ROWS = TILES * 16;
    extern __shared__ __align__(16) uint8_t memory[];
    __shared__ WideState<ROWS> state;
    const uint32_t thread = threadIdx.x, warp = thread / 32, lane = thread % 32;
    const uint32_t queries = shared_address(memory), keys = queries + ROWS * WIDE_PITCH;
    const uint32_t values = keys + WIDE_KEYS * WIDE_PITCH, weights = values + WIDE_KEYS * WIDE_PITCH;
    const Seq &seq = work.seq;
    const float scale = p.scale * LOG2_E;
    const K *kv = static_cast<const K *>(p.kv);

    const auto look_up = [&](uint32_t t) {
        if (thread < WIDE_KEYS) {
            const uint32_t slot = t * WIDE_KEYS + thread, index = slot / p.block_tokens, offset = slot % p.block_tokens;
            uint32_t row = NO_KEY, position = NO_KEY;
            if (t < work.end && index < seq.pages) {
                const Page page = p.pages[seq.page + index];
                if (offset < page.tokens) {
                    row = (page.block * p.spread * 2 * p.kv_heads + work.kv_head) * p.block_tokens + offset;
                    position = page.position + offset;
                }
            }
            state.row[t % 2][thread] = row;
            state.position[t % 2][thread] = position;
        }
    };
    // Keys of a tile, or its values, whose heads lie `behind` those of the keys.
    const auto load = [&](uint32_t t, uint32_t to, uint32_t behind) {
        constexpr uint32_t AT_ONCE = sizeof(K) == 1 ? 16 : 8; // elements
        constexpr uint32_t UNITS = WIDE_D / AT_ONCE;
#pragma unroll 4
        for (uint32_t i = thread; i < WIDE_KEYS * UNITS; i += WIDE_THREADS) {
            const uint32_t key = i / UNITS, unit = i % UNITS, row = state.row[t % 2][key];
            const bool use = t < work.end && row != NO_KEY;
            const K *from = kv + (use ? (uint64_t(row) + behind) * WIDE_D + unit * AT_ONCE : 0);
            const uint32_t at = key * WIDE_PITCH + unit * (AT_ONCE * 2);
            if constexpr (sizeof(K) == 1) {
                const uint4 x = use ? *reinterpret_cast<const uint4 *>(from) : make_uint4(0, 0, 0, 0);
                uint4 *out = reinterpret_cast<uint4 *>(memory + (to - queries) + at);
                out[0] = make_uint4(widen_two<T, 0, 1>(x.x), widen_two<T, 2, 3>(x.x), widen_two<T, 0, 1>(x.y),
                                    widen_two<T, 2, 3>(x.y));
                out[1] = make_uint4(widen_two<T, 0, 1>(x.z), widen_two<T, 2, 3>(x.z), widen_two<T, 0, 1>(x.w),
                                    widen_two<T, 2, 3>(x.w));
            } else {
                copy_16_if(use, to + at, from);
            }
        }
        copies_commit();
    };
    const uint32_t to_values = p.kv_heads * p.block_tokens;

    for (uint32_t i = thread; i < ROWS * WIDE_UNITS; i += WIDE_THREADS) {
        const uint32_t row = i / WIDE_UNITS, unit = i % WIDE_UNITS, m = work.packed + row;
        const bool use = m < work.packed_rows;
        const uint32_t head = work.kv_head * work.group + m % work.group;
        const uint64_t from = use ? uint64_t(seq.row + m / work.group) * p.q_stride + head * WIDE_D + unit * 8 : 0;
        copy_16_if(use, queries + row * WIDE_PITCH + unit * 16, static_cast<const T *>(p.qkv) + from);
    }
    look_up(work.begin);
    __syncthreads();
    load(work.begin, keys, 0);
    load(work.begin, values, to_values);

    // Of the scores a warp has 16 rows, of which a thread has two, and half of the keys.
    const bool scores = warp < TILES * 2;
    const uint32_t tile = warp / 2, half = warp % 2;
    const uint32_t m0 = scores ? tile * 16 + lane / 4 : 0, m1 = scores ? m0 + 8 : 0;
    const uint32_t own0 = seq.position + (work.packed + m0) / work.group;
    const uint32_t own1 = seq.position + (work.packed + m1) / work.group;
    const auto sees = [&](uint32_t own, uint32_t key) { return key <= own && (p.window == 0 || own - key < p.window); };
    float max0 = NO_SCORE, max1 = NO_SCORE, sum0 = 0.0f, sum1 = 0.0f;
    float acc[TILES][8][4] = {};

    for (uint32_t t = work.begin; t < work.end; t++) {
        copies_wait<1>();
        __syncthreads(); // the keys are there
        look_up(t + 1);
        float s[2][4] = {};
        if (scores) {
            const uint32_t a_at = queries + (tile * 16 + lane % 16) * WIDE_PITCH + lane / 16 * 16;
            const uint32_t k_at = keys + (half * 16 + lane % 8 + lane / 16 * 8) * WIDE_PITCH + lane / 8 % 2 * 16;
#pragma unroll 8
            for (uint32_t d = 0; d < WIDE_D / 16; d++) {
                uint32_t a[4], b[4];
                load_matrices(a, a_at + d * 32);
                load_matrices(b, k_at + d * 32);
                multiply<T>(s[0], a, b[0], b[1]);
                multiply<T>(s[1], a, b[2], b[3]);
            }
            float top0 = NO_SCORE, top1 = NO_SCORE;
#pragma unroll
            for (uint32_t n = 0; n < 2; n++) {
#pragma unroll
                for (uint32_t i = 0; i < 2; i++) {
                    const uint32_t key = state.position[t % 2][half * 16 + n * 8 + lane % 4 * 2 + i];
                    s[n][i] = sees(own0, key) ? s[n][i] * scale : -INFINITY;
                    s[n][i + 2] = sees(own1, key) ? s[n][i + 2] * scale : -INFINITY;
                    top0 = fmaxf(top0, s[n][i]), top1 = fmaxf(top1, s[n][i + 2]);
                }
            }
            top0 = of_four(top0, larger), top1 = of_four(top1, larger);
            if (lane % 4 == 0) {
                state.top[half][m0] = top0, state.top[half][m1] = top1;
            }
        }
        __syncthreads(); // the scores are done with the keys
        load(t + 1, keys, 0);
        if (scores) {
            const float new0 = fmaxf(max0, fmaxf(state.top[0][m0], state.top[1][m0]));
            const float new1 = fmaxf(max1, fmaxf(state.top[0][m1], state.top[1][m1]));
            const float factor0 = fast_exp2(max0 - new0), factor1 = fast_exp2(max1 - new1);
            max0 = new0, max1 = new1, sum0 *= factor0, sum1 *= factor1;
            if (half == 0 && lane % 4 == 0) {
                state.factor[m0] = factor0, state.factor[m1] = factor1;
            }
            uint32_t *to = reinterpret_cast<uint32_t *>(memory + (weights - queries)) + half * 8 + lane % 4;
#pragma unroll
            for (uint32_t n = 0; n < 2; n++) {
#pragma unroll
                for (uint32_t i = 0; i < 2; i++) {
                    s[n][i] = fast_exp2(s[n][i] - new0), s[n][i + 2] = fast_exp2(s[n][i + 2] - new1);
                    sum0 += s[n][i], sum1 += s[n][i + 2];
                }
                to[m0 * (WEIGHT_PITCH / 4) + n * 4] = pack<T>(s[n][0], s[n][1]);
                to[m1 * (WEIGHT_PITCH / 4) + n * 4] = pack<T>(s[n][2], s[n][3]);
            }
        }
        copies_wait<1>();
        __syncthreads(); // the values and their weights are there
#pragma unroll
        for (uint32_t m = 0; m < TILES; m++) {
            const float factor0 = state.factor[m * 16 + lane / 4], factor1 = state.factor[m * 16 + lane / 4 + 8];
#pragma unroll
            for (uint32_t n = 0; n < 8; n++) {
                acc[m][n][0] *= factor0, acc[m][n][1] *= factor0;
                acc[m][n][2] *= factor1, acc[m][n][3] *= factor1;
            }
        }
#pragma unroll
        for (uint32_t k = 0; k < WIDE_KEYS / 16; k++) {
            uint32_t a[TILES][4];
#pragma unroll
            for (uint32_t m = 0; m < TILES; m++) {
                load_matrices(a[m], weights + (m * 16 + lane % 16) * WEIGHT_PITCH + (k * 2 + lane / 16) * 16);
            }
            const uint32_t v_at = values + (k * 16 + lane % 16) * WIDE_PITCH + warp * 128 + lane / 16 * 16;
#pragma unroll
            for (uint32_t n = 0; n < 4; n++) {
                uint32_t b[4];
                load_matrices_transposed(b, v_at + n * 32);
#pragma unroll
                for (uint32_t m = 0; m < TILES; m++) {
                    multiply<T>(acc[m][2 * n], a[m], b[0], b[1]);
                    multiply<T>(acc[m][2 * n + 1], a[m], b[2], b[3]);
                }
            }
        }
        __syncthreads(); // done with the values
        load(t + 1, values, to_values);
    }
    copies_landed();
    if (scores) {
        sum0 = of_four(sum0, add), sum1 = of_four(sum1, add);
        if (lane % 4 == 0) {
            state.sum[half][m0] = sum0, state.sum[half][m1] = sum1;
            // Both halves know the same.
            state.top[half][m0] = max0, state.top[half][m1] = max1;
        }
    }
    __syncthreads();
#pragma unroll
    for (uint32_t m = 0; m < TILES; m++) {
#pragma unroll
        for (uint32_t i = 0; i < 2; i++) {
            const uint32_t row = m * 16 + lane / 4 + i * 8;
            const float max = state.top[0][row], sum = state.sum[0][row] + state.sum[1][row];
            if (work.packed + row < work.packed_rows) {
#pragma unroll
                for (uint32_t n = 0; n < 8; n++) {
                    const float pair[2] = {acc[m][n][2 * i], acc[m][n][2 * i + 1]};
                    leave(work.packed + row, max, sum, warp * 64 + n * 8 + lane % 4 * 2, pair);
                }
            }
        }
    }
}

// Two columns of a packed row, and its lse.
template <class T>
__device__ __forceinline__ void finish_wide(const AttentionWide &p, const WideWork &work, uint32_t m, float max, float sum,
                                            uint32_t column, const float (&pair)[2]) {
    const uint64_t head = uint64_t(work.seq.row + m / work.group) * p.heads + work.kv_head * work.group + m % work.group;
    const float factor = sum > 0.0f ? 1.0f / sum : 0.0f;
    reinterpret_cast<uint32_t *>(static_cast<T *>(p.o) + head * WIDE_D)[column / 2] =
        pack<T>(pair[0] * factor, pair[1] * factor);
    if (column == 0) {
        p.lse[head] = natural_lse(max, sum);
    }
}

// Shares along x, KV heads along y, sequences along z.
template <class T, class K> __device__ __forceinline__ void decode_wide(const AttentionWide &p) {
    if (blockIdx.z >= p.step->seqs) {
        return;
    }
    WideWork work = {p.seqs[blockIdx.z], 0, 0, blockIdx.y, p.heads / p.kv_heads, 0, 0};
    if (!is_decode(work.seq, work.group)) {
        return;
    }
    work.packed_rows = work.seq.rows * work.group;
    const uint32_t tiles = (work.seq.pages * p.block_tokens + WIDE_KEYS - 1) / WIDE_KEYS;
    work.begin = uint64_t(tiles) * blockIdx.x / p.shares, work.end = uint64_t(tiles) * (blockIdx.x + 1) / p.shares;
    float *part = p.parts + ((uint64_t(blockIdx.z) * p.kv_heads + blockIdx.y) * p.shares + blockIdx.x) * PART_FLOATS;
    attend_wide<T, K, 1>(p, work, [&](uint32_t m, float max, float sum, uint32_t column, const float (&pair)[2]) {
        if (p.shares == 1) {
            return finish_wide<T>(p, work, m, max, sum, column, pair);
        }
        part[m * WIDE_D + column] = pair[0], part[m * WIDE_D + column + 1] = pair[1];
        if (column == 0) {
            part[DECODE_TILE * WIDE_D + m * 2] = max, part[DECODE_TILE * WIDE_D + m * 2 + 1] = sum;
        }
    });
}

// Tiles of 64 rows along x, at most; KV heads along y.
template <class T, class K> __device__ __forceinline__ void prefill_wide(const AttentionWide &p) {
    WideWork work = {{}, 0, 0, blockIdx.y, p.heads / p.kv_heads, 0, 0};
    uint32_t before = 0, index = 0;
    for (const uint32_t seqs = p.step->seqs; index < seqs; index++) {
        work.seq = p.seqs[index];
        work.packed_rows = work.seq.rows * work.group;
        const uint32_t tiles = p.shares > 0 && is_decode(work.seq, work.group) ? 0 : (work.packed_rows + 63) / 64;
        if (blockIdx.x < before + tiles) {
            break;
        }
        before += tiles;
    }
    if (index == p.step->seqs) {
        return;
    }
    work.packed = (blockIdx.x - before) * 64;
    // Pages are in order: no more of them begin before the last row.
    const uint32_t last = work.seq.position + (min(work.packed + 64, work.packed_rows) - 1) / work.group;
    const uint32_t pages = min(work.seq.pages, last / p.block_tokens + 1);
    work.end = (pages * p.block_tokens + WIDE_KEYS - 1) / WIDE_KEYS;
    attend_wide<T, K, 4>(p, work, [&](uint32_t m, float max, float sum, uint32_t column, const float (&pair)[2]) {
        finish_wide<T>(p, work, m, max, sum, column, pair);
    });
}

// KV heads along x, sequences along y.
template <class T> __device__ __forceinline__ void join_wide(const AttentionWide &p) {
    if (blockIdx.y >= p.step->seqs) {
        return;
    }
    const WideWork work = {p.seqs[blockIdx.y], 0, 0, blockIdx.x, p.heads / p.kv_heads, 0, 0};
    if (!is_decode(work.seq, work.group)) {
        return;
    }
    const float *parts = p.parts + (uint64_t(blockIdx.y) * p.kv_heads + blockIdx.x) * p.shares * PART_FLOATS;
    for (uint32_t m = 0; m < work.seq.rows * work.group; m++) {
        const float *states = parts + DECODE_TILE * WIDE_D + m * 2;
        float max = NO_SCORE, sum = 0.0f;
        for (uint32_t i = 0; i < p.shares; i++) {
            max = fmaxf(max, states[uint64_t(i) * PART_FLOATS]);
        }
        const uint32_t column = threadIdx.x * 2;
        float pair[2] = {0.0f, 0.0f};
        for (uint32_t i = 0; i < p.shares; i++) {
            const float factor = fast_exp2(states[uint64_t(i) * PART_FLOATS] - max);
            const float *from = parts + uint64_t(i) * PART_FLOATS + m * WIDE_D + column;
            sum += states[uint64_t(i) * PART_FLOATS + 1] * factor;
            pair[0] += from[0] * factor, pair[1] += from[1] * factor;
        }
        finish_wide<T>(p, work, m, max, sum, column, pair);
    }
}

} // namespace distkv

#define WIDE(NAME, T, K)                                                                                               \
    extern "C" __global__ void __launch_bounds__(256, 2)                                                               \
        attention_wide_decode_##NAME(const __grid_constant__ distkv::AttentionWide p) {                                \
        distkv::decode_wide<T, K>(p);                                                                                  \
    }                                                                                                                  \
    extern "C" __global__ void __launch_bounds__(256, 1)                                                               \
        attention_wide_prefill_##NAME(const __grid_constant__ distkv::AttentionWide p) {                               \
        distkv::prefill_wide<T, K>(p);                                                                                 \
    }
WIDE(bf16, __nv_bfloat16, __nv_bfloat16)
WIDE(f16, __half, __half)
WIDE(fp8_bf16, __nv_bfloat16, distkv::E4m3)

extern "C" __global__ void __launch_bounds__(256) attention_wide_join_bf16(const __grid_constant__ distkv::AttentionWide p) {
    distkv::join_wide<__nv_bfloat16>(p);
}
extern "C" __global__ void __launch_bounds__(256) attention_wide_join_f16(const __grid_constant__ distkv::AttentionWide p) {
    distkv::join_wide<__half>(p);
}

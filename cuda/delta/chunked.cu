// The gated delta rule in chunks of 64 tokens (the WY form), on tensor cores.
//
// Token i does S = alpha_i S + k_i d_i^T with the update d_i = beta_i (v_i - alpha_i S^T k_i), and outputs S^T q_i. Let g_i
// be the sum of log alpha up to token i of a chunk, and S the state before the chunk. With one token per row,
//
//   A_ij = beta_i exp(g_i - g_j) k_i . k_j   for j < i      D  = (I + A)^-1 diag(beta) (V - diag(exp g) K S)
//   P_ij = exp(g_i - g_j) q_i . k_j          for j <= i     O  = diag(exp g) Q S + P D
//                                                           S' = exp(g_last) S + K^T diag(exp(g_last - g)) D
//
// The inverse and P do not depend on S, so `delta_chunk_prepare` computes them for all chunks at once. The columns of S
// are independent, so a thread block of `delta_chunk_scan` takes 16 of them through a sequence's chunks.
//
// Mamba-2 has no correction, so A = 0 and D = diag(beta) V, and it does not normalize Q and K.
//
// No exponent is positive, so no decay can overflow. Q and K enter the MMAs as they are stored, and their normalization is
// applied in f32. Every other operand is *split* into a rounded value and its rounding error: with repeated keys the rows
// of D cancel each other, and their rounding errors would not.
#include "delta/state.cuh"
#include "driver/mma.cuh"
#include "driver/shared_memory.cuh"

namespace distkv {

namespace chunked {

// A *tile* has 16 x 16 elements. Each warp has one tile of a chunk's tokens.
constexpr uint32_t TILES = DELTA_CHUNK / 16, THREADS = 32 * TILES, KEY_TILES = DELTA_MAX_KEY_DIM / 16;
constexpr uint32_t TRIANGLE = TILES * (TILES + 1) / 2;
// Stronger decays are raised to this, which erases the state as well but keeps the differences of g precise.
constexpr float MIN_LOG_DECAY = -30.0f;
static_assert(DELTA_SCAN_COLUMNS == 16 && THREADS == 2 * DELTA_CHUNK && KEY_TILES == 2 * TILES, "the thread layout");
static_assert(2 * DELTA_SLOT_ROWS <= DELTA_CHUNK, "a sequence of DELTA_SLOT_ROWS rows or more has a slot for each chunk");

// A lane's part of a tile of accumulators.
struct Sums {
    float c[2][4] = {};

    static __device__ __forceinline__ uint32_t row(uint32_t i) { return threadIdx.x % 32 / 4 + i / 2 % 2 * 8; }
    static __device__ __forceinline__ uint32_t column(uint32_t i) { return i / 4 * 8 + threadIdx.x % 4 * 2 + i % 2; }
    __device__ __forceinline__ float &operator[](uint32_t i) { return c[i / 4][i % 4]; }
};

// A lane's part of a tile of T, as an MMA operand.
struct alignas(16) Fragment {
    uint32_t words[4];
};

struct Split {
    Fragment high, low;
};

// The tile as a left operand.
template <class T> __device__ __forceinline__ Split split(Sums x) {
    const auto error = [](float value) { return value - to_float(from_float<T>(value)); };
    Split to;
#pragma unroll
    for (uint32_t i = 0; i < 4; i++) {
        to.high.words[i] = pack<T>(x[2 * i], x[2 * i + 1]), to.low.words[i] = pack<T>(error(x[2 * i]), error(x[2 * i + 1]));
    }
    return to;
}

template <class T> __device__ __forceinline__ void multiply_add(Sums &to, const Fragment &a, const Fragment &b) {
    mma<T>(to.c[0], a.words, b.words[0], b.words[1]);
    mma<T>(to.c[1], a.words, b.words[2], b.words[3]);
}

template <class T> __device__ __forceinline__ void multiply_add(Sums &to, const Fragment &a, const Split &b) {
    multiply_add<T>(to, a, b.low);
    multiply_add<T>(to, a, b.high);
}

template <class T> __device__ __forceinline__ void multiply_add(Sums &to, const Split &a, const Split &b) {
    multiply_add<T>(to, a.low, b.high);
    multiply_add<T>(to, a.high, b);
}

// A split tile in shared memory, which one warp writes and all read as a right operand.
struct SharedTile {
    uint32_t high[4][32], low[4][32];

    __device__ __forceinline__ void put(const Split &x) {
#pragma unroll
        for (uint32_t i = 0; i < 4; i++) {
            high[i][threadIdx.x % 32] = x.high.words[i], low[i][threadIdx.x % 32] = x.low.words[i];
        }
    }
    __device__ __forceinline__ Split get() const {
        Split x;
        ldmatrix_x4_trans(x.high.words, shared_address(high) + threadIdx.x % 32 * 16);
        ldmatrix_x4_trans(x.low.words, shared_address(low) + threadIdx.x % 32 * 16);
        return x;
    }
};

// A split tile in global memory, as a left operand.
struct StoredTile {
    Fragment high[32], low[32];

    __device__ __forceinline__ void put(const Split &x) { high[threadIdx.x % 32] = x.high, low[threadIdx.x % 32] = x.low; }
    __device__ __forceinline__ Split get() const { return {high[threadIdx.x % 32], low[threadIdx.x % 32]}; }
};

// A token's factors. |q| includes the scale sqrt(key_dim).
struct alignas(16) Gains {
    float key;   // exp(g) / |k|; 0 for Mamba-2
    float query; // exp(g) / |q|
    float carry; // exp(g_last - g) / |k|
    float decay; // exp(g_last)
};

// What `delta_chunk_prepare` computes for a chunk and head. The matrices have only their lower triangles of tiles.
struct Chunk {
    StoredTile inverse[TRIANGLE]; // (I + A)^-1 diag(beta)
    StoredTile scores[TRIANGLE];  // P
    Gains gains[DELTA_CHUNK];
};
static_assert(sizeof(Chunk) == DELTA_CHUNK_BYTES, "the host allocates the scratch");

__device__ __forceinline__ uint32_t in_triangle(uint32_t row, uint32_t column) { return row * (row + 1) / 2 + column; }

__device__ __forceinline__ Chunk &chunk_at(const GatedDelta &p, uint32_t slot, uint32_t head) {
    return static_cast<Chunk *>(p.chunks)[uint64_t(slot) * p.value_heads + head];
}

// A chunk's queries or keys in shared memory, zero-padded, in swizzled pieces of 16 bytes.
struct Rows {
    static constexpr uint32_t PIECES = 2 * KEY_TILES;
    uint4 pieces[DELTA_CHUNK][PIECES];

    __device__ __forceinline__ const uint4 *at(uint32_t token, uint32_t piece) const { return &pieces[token][piece ^ token % 8]; }

    // Starts loading the head that begins at `channel`, for `count` tokens from `first_row`.
    template <class T> __device__ __forceinline__ void fetch(const GatedDelta &p, uint32_t first_row, uint32_t count, uint32_t channel) {
        const uint32_t piece = threadIdx.x % PIECES, channels = channels_of(p);
        const T *const first = static_cast<const T *>(p.convolved) + uint64_t(first_row) * channels + channel;
#pragma unroll
        for (uint32_t i = 0; i < DELTA_CHUNK * PIECES / THREADS; i++) {
            const uint32_t token = i * (THREADS / PIECES) + threadIdx.x / PIECES;
            const bool inside = token < count && piece * VEC < p.key_dim;
            cp_async_16_zfill(inside, shared_address(at(token, piece)), first + (inside ? token * channels + piece * VEC : 0));
        }
    }

    // Tile (tokens, elements) as a left operand, and its transpose as a right and as a left operand.
    __device__ __forceinline__ Fragment left(uint32_t tokens, uint32_t elements) const {
        Fragment x;
        ldmatrix_x4(x.words, shared_address(at(tokens * 16 + threadIdx.x % 16, elements * 2 + threadIdx.x % 32 / 16)));
        return x;
    }
    __device__ __forceinline__ Fragment transposed_right(uint32_t tokens, uint32_t elements) const {
        Fragment x;
        ldmatrix_x4(x.words, transposed_address(tokens, elements));
        return x;
    }
    __device__ __forceinline__ Fragment transposed_left(uint32_t tokens, uint32_t elements) const {
        Fragment x;
        ldmatrix_x4_trans(x.words, transposed_address(tokens, elements));
        return x;
    }
    __device__ __forceinline__ uint32_t transposed_address(uint32_t tokens, uint32_t elements) const {
        const uint32_t lane = threadIdx.x % 32;
        return shared_address(at(tokens * 16 + lane / 16 * 8 + lane % 8, elements * 2 + lane / 8 % 2));
    }

    template <class T> __device__ __forceinline__ float squared_length(uint32_t token) const {
        float sum = 0.0f;
        for (uint32_t piece = 0; piece < PIECES; piece++) {
            float x[VEC];
            load(reinterpret_cast<const T *>(at(token, piece)), x);
#pragma unroll
            for (uint32_t e = 0; e < VEC; e++) {
                sum += x[e] * x[e];
            }
        }
        return sum;
    }
};

struct Inputs {
    Rows queries, keys;

    template <class T> __device__ __forceinline__ void fetch(const GatedDelta &p, const Seq &seq, uint32_t first, uint32_t head) {
        const uint32_t channel = key_head_of(p, head) * p.key_dim, count = min(seq.rows - first, DELTA_CHUNK);
        queries.fetch<T>(p, seq.row + first, count, channel);
        keys.fetch<T>(p, seq.row + first, count, p.key_heads * p.key_dim + channel);
    }
};

// The index of the sequence that is the `nth` to be `wanted`; the number of sequences if there is none. All lanes of a warp
// must call it.
template <class F> __device__ __forceinline__ uint32_t find_sequence(const GatedDelta &p, uint32_t nth, F wanted) {
    const uint32_t seqs = p.step->seqs;
    for (uint32_t first = 0; first < seqs; first += 32) {
        const uint32_t i = first + threadIdx.x % 32;
        for (uint32_t found = __ballot_sync(0xffffffff, i < seqs && wanted(p.seqs[i])); found != 0; found &= found - 1) {
            if (nth-- == 0) {
                return first + __ffs(found) - 1;
            }
        }
    }
    return seqs;
}

// --- The work within a chunk ---

struct Preparation {
    Inputs inputs;
    float matrix[DELTA_CHUNK][DELTA_CHUNK + 4]; // by column: A, and later the inverse. The padding avoids bank conflicts.
    float log_decays[DELTA_CHUNK], g[DELTA_CHUNK], beta[DELTA_CHUNK];
    float query_factors[DELTA_CHUNK], key_factors[DELTA_CHUNK]; // 1 / |q|, 1 / |k|
};
static_assert(sizeof(Preparation) == DELTA_PREPARE_SHARED, "the host sets the size");

// Computes the tokens' scalars, once the inputs have arrived. Tokens past `count` leave the state unchanged.
template <class T>
__device__ __forceinline__ void prepare_tokens(const GatedDelta &p, Preparation &s, uint32_t first_row, uint32_t count, uint32_t head) {
    const uint32_t token = threadIdx.x % DELTA_CHUNK;
    if (threadIdx.x < DELTA_CHUNK) {
        Gates gates;
        gates.fetch(p, first_row + min(token, count - 1), head);
        const float decay = gates.log_decay(p, head);
        s.log_decays[token] = token >= count ? 0.0f : decay < MIN_LOG_DECAY ? MIN_LOG_DECAY : decay;
        s.beta[token] = token >= count ? 0.0f : gates.beta(p, head);
    }
    cp_async_wait_all();
    __syncthreads();
    if (threadIdx.x < DELTA_CHUNK) {
        float g = 0.0f;
        for (uint32_t i = 0; i <= token; i++) {
            g += s.log_decays[i];
        }
        s.g[token] = g;
        s.query_factors[token] = is_mamba(p) ? 1.0f : rsqrtf((s.inputs.queries.squared_length<T>(token) + p.length_eps) * float(p.key_dim));
    } else if (is_mamba(p)) {
        s.key_factors[token] = 1.0f;
    } else {
        // A key of zeros gets no factor, which could overflow its update in f16.
        const float squared = s.inputs.keys.squared_length<T>(token);
        s.key_factors[token] = squared == 0.0f ? 0.0f : rsqrtf(squared + p.length_eps);
    }
    __syncthreads();
}

// Computes tile (warp, tile) of A and of P.
template <class T> __device__ __forceinline__ void prepare_tile(const GatedDelta &p, Preparation &s, uint32_t tile, Chunk &chunk) {
    const uint32_t warp = threadIdx.x / 32;
    Sums by_key, by_query;
#pragma unroll
    for (uint32_t elements = 0; elements < KEY_TILES; elements++) {
        const Fragment keys = s.inputs.keys.transposed_right(tile, elements);
        multiply_add<T>(by_key, s.inputs.keys.left(warp, elements), keys);
        multiply_add<T>(by_query, s.inputs.queries.left(warp, elements), keys);
    }
#pragma unroll
    for (uint32_t e = 0; e < 8; e++) {
        const uint32_t i = warp * 16 + Sums::row(e), j = tile * 16 + Sums::column(e);
        const float factor = j <= i ? expf(s.g[i] - s.g[j]) * s.key_factors[j] : 0.0f;
        s.matrix[j][i] = is_mamba(p) ? 0.0f : by_key[e] * factor * s.key_factors[i] * s.beta[i];
        by_query[e] *= factor * s.query_factors[i];
    }
    chunk.scores[in_triangle(warp, tile)].put(split<T>(by_query));
}

// Replaces A with (I + A)^-1 diag(beta), by forward substitution in f32 with one thread per column. Reads only the part of
// A below the diagonal.
__device__ __forceinline__ void invert(Preparation &s) {
    float x[DELTA_CHUNK / 4][4];
    if (threadIdx.x < DELTA_CHUNK) {
#pragma unroll
        for (uint32_t i = 0; i < DELTA_CHUNK; i++) {
            x[i / 4][i % 4] = i == threadIdx.x ? s.beta[threadIdx.x] : 0.0f;
        }
#pragma unroll
        for (uint32_t j = 0; j + 1 < DELTA_CHUNK; j++) {
#pragma unroll
            for (uint32_t run = 0; run < DELTA_CHUNK / 4; run++) {
                if (run * 4 + 3 > j) {
                    float a[4];
                    load(&s.matrix[j][run * 4], a);
#pragma unroll
                    for (uint32_t e = 0; e < 4; e++) {
                        if (run * 4 + e > j) {
                            x[run][e] -= a[e] * x[j / 4][j % 4];
                        }
                    }
                }
            }
        }
    }
    __syncthreads();
    if (threadIdx.x < DELTA_CHUNK) {
#pragma unroll
        for (uint32_t run = 0; run < DELTA_CHUNK / 4; run++) {
            store(&s.matrix[threadIdx.x][run * 4], x[run]);
        }
    }
    __syncthreads();
}

// --- The pass over a sequence's chunks ---

struct Scan {
    Inputs inputs[2]; // of this chunk and the next
    SharedTile state[KEY_TILES];
    SharedTile residuals[TILES]; // V - diag(exp g) K S
    SharedTile updates[TILES];   // D
    SharedTile carried[TILES];   // D, decayed to the end of the chunk
};
static_assert(sizeof(Scan) == DELTA_SCAN_SHARED, "the host sets the size");

// Calls f(sums, index of a pair of them, address) for the lane's part of the state whose blocks begin at page `page`.
template <class F> __device__ __forceinline__ void for_each_state_pair(const GatedDelta &p, uint32_t page, Sums (&state)[2], F f) {
#pragma unroll
    for (uint32_t i = 0; i < 16; i += 2) {
        const uint32_t line = threadIdx.x / 32 * 32 + i / 8 * 16 + Sums::row(i % 8);
        const uint32_t column = blockIdx.x * DELTA_SCAN_COLUMNS + Sums::column(i % 8);
        if (line < p.key_dim && column < p.value_dim) {
            f(state[i / 8], i % 8, state_line(p, page, blockIdx.y * p.key_dim + line) + column);
        }
    }
}

// Applies the chunk of `count` tokens from `first_row` to the warp's two tiles of the state, and writes the chunk's output.
// `s.state` must hold all tiles.
template <class T>
__device__ __forceinline__ void scan_chunk(const GatedDelta &p, Scan &s, const Inputs &inputs, const Chunk &chunk, uint32_t first_row,
                                           uint32_t count, Sums (&state)[2]) {
    const uint32_t warp = threadIdx.x / 32, first_column = blockIdx.x * DELTA_SCAN_COLUMNS;
    const auto row_of = [&](uint32_t e) { return uint64_t(first_row + warp * 16 + Sums::row(e)); };
    const auto column_of = [&](uint32_t e) { return blockIdx.y * p.value_dim + first_column + Sums::column(e); };
    const auto is_inside = [&](uint32_t e) { return warp * 16 + Sums::row(e) < count && first_column + Sums::column(e) < p.value_dim; };
    // All global loads come first, so that they overlap with the first MMAs.
    const Gains gains[2] = {chunk.gains[warp * 16 + Sums::row(0)], chunk.gains[warp * 16 + Sums::row(2)]};
    Vec<T, 2> values[4];
#pragma unroll
    for (uint32_t e = 0; e < 8; e += 2) {
        const uint64_t at = is_inside(e) ? row_of(e) * channels_of(p) + 2 * p.key_heads * p.key_dim + column_of(e) : 0;
        values[e / 2] = *reinterpret_cast<const Vec<T, 2> *>(static_cast<const T *>(p.convolved) + at);
    }
    Split inverse[TILES], scores[TILES];
#pragma unroll
    for (uint32_t tile = 0; tile < TILES; tile++) {
        const uint32_t at = in_triangle(warp, min(tile, warp));
        inverse[tile] = chunk.inverse[at].get(), scores[tile] = chunk.scores[at].get();
    }

    Sums residual, out;
#pragma unroll
    for (uint32_t elements = 0; elements < KEY_TILES; elements++) {
        const Split before = s.state[elements].get();
        multiply_add<T>(residual, inputs.keys.left(warp, elements), before);
        multiply_add<T>(out, inputs.queries.left(warp, elements), before);
    }
#pragma unroll
    for (uint32_t e = 0; e < 8; e++) {
        residual[e] = is_inside(e) ? to_float(values[e / 2].item[e % 2]) - residual[e] * gains[e / 2 % 2].key : 0.0f;
        out[e] *= gains[e / 2 % 2].query;
    }
    s.residuals[warp].put(split<T>(residual));
    __syncthreads();

    Sums update;
#pragma unroll
    for (uint32_t tile = 0; tile < TILES; tile++) {
        if (tile <= warp) {
            multiply_add<T>(update, inverse[tile], s.residuals[tile].get());
        }
    }
    s.updates[warp].put(split<T>(update));
#pragma unroll
    for (uint32_t e = 0; e < 8; e++) {
        update[e] *= gains[e / 2 % 2].carry;
    }
    s.carried[warp].put(split<T>(update));
    __syncthreads();

    // Tensor cores truncate their sums, so the state is not their accumulator.
    Sums added[2];
#pragma unroll
    for (uint32_t tile = 0; tile < TILES; tile++) {
        const Split carried = s.carried[tile].get();
        multiply_add<T>(added[0], inputs.keys.transposed_left(tile, 2 * warp), carried);
        multiply_add<T>(added[1], inputs.keys.transposed_left(tile, 2 * warp + 1), carried);
        if (tile <= warp) {
            multiply_add<T>(out, scores[tile], s.updates[tile].get());
        }
    }
#pragma unroll
    for (uint32_t i = 0; i < 16; i++) {
        state[i / 8][i % 8] = gains[0].decay * state[i / 8][i % 8] + added[i / 8][i % 8];
    }
#pragma unroll
    for (uint32_t e = 0; e < 8; e += 2) {
        if (is_inside(e)) {
            const float pair[2] = {out[e], out[e + 1]};
            store(static_cast<T *>(p.out) + row_of(e) * p.value_heads * p.value_dim + column_of(e), pair);
        }
    }
}

} // namespace chunked

template <class T> __device__ __forceinline__ void delta_chunk_prepare(const GatedDelta &p) {
    using namespace chunked;
    extern __shared__ __align__(128) uint8_t memory[];
    Preparation &s = *reinterpret_cast<Preparation *>(memory);
    const uint32_t slot = blockIdx.x, head = blockIdx.y, warp = threadIdx.x / 32;
    const uint32_t index = find_sequence(p, 0, [&](const Seq &seq) {
        return seq.rows >= p.chunked_from && slot - seq.row / DELTA_SLOT_ROWS < (seq.rows + DELTA_CHUNK - 1) / DELTA_CHUNK;
    });
    begin_kernel();
    if (index == p.step->seqs) {
        return;
    }
    const Seq seq = p.seqs[index];
    const uint32_t first = (slot - seq.row / DELTA_SLOT_ROWS) * DELTA_CHUNK;
    Chunk &chunk = chunk_at(p, slot, head);
    s.inputs.fetch<T>(p, seq, first, head);
    prepare_tokens<T>(p, s, seq.row + first, min(seq.rows - first, DELTA_CHUNK), head);
    if (threadIdx.x < DELTA_CHUNK) {
        const float g = s.g[threadIdx.x], last = s.g[DELTA_CHUNK - 1], key = s.key_factors[threadIdx.x];
        chunk.gains[threadIdx.x] = {is_mamba(p) ? 0.0f : expf(g) * key, expf(g) * s.query_factors[threadIdx.x], expf(last - g) * key, expf(last)};
    }
    for (uint32_t tile = 0; tile <= warp; tile++) {
        prepare_tile<T>(p, s, tile, chunk);
    }
    __syncthreads();
    invert(s);
    for (uint32_t tile = 0; tile <= warp; tile++) {
        Sums inverse;
#pragma unroll
        for (uint32_t e = 0; e < 8; e++) {
            inverse[e] = s.matrix[tile * 16 + Sums::column(e)][warp * 16 + Sums::row(e)];
        }
        chunk.inverse[in_triangle(warp, tile)].put(split<T>(inverse));
    }
}

template <class T> __device__ __forceinline__ void delta_chunk_scan(const GatedDelta &p) {
    using namespace chunked;
    extern __shared__ __align__(128) uint8_t memory[];
    Scan &s = *reinterpret_cast<Scan *>(memory);
    const uint32_t head = blockIdx.y, warp = threadIdx.x / 32;
    const uint32_t index = find_sequence(p, blockIdx.z, [&](const Seq &seq) { return seq.rows >= p.chunked_from; });
    begin_kernel();
    if (index == p.step->seqs) {
        return;
    }
    const Seq seq = p.seqs[index];
    s.inputs[0].fetch<T>(p, seq, 0, head);
    Sums state[2];
    if (seq.position > 0) {
        for_each_state_pair(p, source_page(p, seq), state, [](Sums &sums, uint32_t e, const float *at) {
            float pair[2];
            load(at, pair);
            sums[e] = pair[0], sums[e + 1] = pair[1];
        });
    }
#pragma unroll 1
    for (uint32_t number = 0, first = 0; first < seq.rows; number++, first += DELTA_CHUNK) {
        // The previous chunk has read these tiles before its first barrier.
        s.state[2 * warp].put(split<T>(state[0])), s.state[2 * warp + 1].put(split<T>(state[1]));
        cp_async_wait_all();
        __syncthreads();
        const uint32_t slot = seq.row / DELTA_SLOT_ROWS + number;
        if (first + DELTA_CHUNK < seq.rows) {
            s.inputs[(number + 1) % 2].fetch<T>(p, seq, first + DELTA_CHUNK, head);
            for (uint32_t at = threadIdx.x * 128; at < sizeof(Chunk); at += THREADS * 128) {
                prefetch_l2(reinterpret_cast<const uint8_t *>(&chunk_at(p, slot + 1, head)) + at);
            }
        }
        scan_chunk<T>(p, s, s.inputs[number % 2], chunk_at(p, slot, head), seq.row + first, min(seq.rows - first, DELTA_CHUNK), state);
    }
    for_each_state_pair(p, seq.page, state, [](Sums &sums, uint32_t e, float *at) {
        const float pair[2] = {sums[e], sums[e + 1]};
        store(at, pair);
    });
}

} // namespace distkv

// Grid: slots along x, value heads along y.
DISTKV_KERNELS(delta_chunk_prepare, GatedDelta, distkv::chunked::THREADS, 4)
// Grid: groups of DELTA_SCAN_COLUMNS columns along x, value heads along y, at least the chunked sequences along z.
DISTKV_KERNELS(delta_chunk_scan, GatedDelta, distkv::chunked::THREADS, 2)

// The gated delta net and Mamba-2 between their projections: the causal convolution, the recurrence, and the gated norm.
// The recurrence goes token by token, so its results do not depend on the batch. delta/chunked.cu replaces it for long
// sequences.
#include "delta/state.cuh"

namespace distkv {

constexpr uint32_t DELTA_THREADS = 128;
// The recurrence: lanes that share four columns of a head's matrix, each with runs of four rows.
constexpr uint32_t KEY_LANES = 8;
constexpr uint32_t KEY_RUNS = DELTA_MAX_KEY_DIM / KEY_LANES / 4;
// Tokens that are staged in shared memory at a time.
constexpr uint32_t DELTA_TOKENS = DELTA_THREADS / KEY_LANES;
static_assert(DELTA_COLUMNS == DELTA_TOKENS * 4 && DELTA_THREADS >= DELTA_MAX_KEY_DIM, "the recurrence's thread layout");
static_assert(DELTA_CONV_ROWS + 1 >= DELTA_MAX_TAPS, "only a sequence's first tile reads the convolution's state");

// A thread convolves four channels of a tile of rows. The thread that reads the state's inputs also replaces them.
// Sequence i has the tiles from row / DELTA_CONV_ROWS + i, which never overlap; in a decode step, tile i.
template <class T> __device__ __forceinline__ void delta_convolve(const GatedDelta &p) {
    constexpr uint32_t KEPT = DELTA_MAX_TAPS - 1;
    __shared__ uint32_t found[2]; // sequence, and first row in it
    const uint32_t seqs = p.step->seqs;
    if (threadIdx.x == 0) {
        found[0] = p.step->rows == seqs ? blockIdx.x : seqs, found[1] = 0;
    }
    __syncthreads();
    for (uint32_t i = threadIdx.x; p.step->rows != seqs && i < seqs; i += DELTA_THREADS) {
        const uint32_t tile = blockIdx.x - (p.seqs[i].row / DELTA_CONV_ROWS + i);
        if (tile < (p.seqs[i].rows + DELTA_CONV_ROWS - 1) / DELTA_CONV_ROWS) {
            found[0] = i, found[1] = tile * DELTA_CONV_ROWS;
        }
    }
    __syncthreads();
    begin_kernel();
    const uint32_t channels = channels_of(p), c = (blockIdx.y * DELTA_THREADS + threadIdx.x) * 4, first = found[1];
    if (found[0] >= seqs || c >= channels) {
        return;
    }
    const Seq seq = p.seqs[found[0]];
    const uint32_t stride = inputs_of(p), source = source_page(p, seq);
    const T *const x = static_cast<const T *>(p.qkvz) + uint64_t(seq.row) * stride + c;
    // A shorter convolution has leading taps of 0, and no state for them.
    const uint32_t unused = DELTA_MAX_TAPS - p.taps, lines = (channels + p.value_dim - 1) / p.value_dim;
    const auto kept_at = [&](uint32_t first_page, uint32_t age) {
        return state_line(p, first_page, p.value_heads * p.key_dim + (age - unused) * lines + c / p.value_dim) + c % p.value_dim;
    };
    // Input `index` of the kept inputs followed by the sequence's rows.
    const auto load_input = [&](uint32_t index, float (&to)[4]) {
        if (index >= KEPT) {
            load(x + uint64_t(min(index - KEPT, seq.rows - 1)) * stride, to);
        } else if (index >= unused && seq.position > 0) {
            load(kept_at(source, index), to);
        }
    };
    float weights[DELTA_MAX_TAPS][4] = {}, inputs[KEPT + DELTA_CONV_ROWS][4] = {}, kept[KEPT][4] = {};
#pragma unroll
    for (uint32_t tap = 0; tap < DELTA_MAX_TAPS; tap++) {
        if (tap >= unused) {
            load(p.conv + (tap - unused) * channels + c, weights[tap]);
        }
    }
#pragma unroll
    for (uint32_t i = 0; i < KEPT + DELTA_CONV_ROWS; i++) {
        load_input(first + i, inputs[i]);
    }
    if (first == 0) {
#pragma unroll
        for (uint32_t age = 0; age < KEPT; age++) {
            load_input(seq.rows + age, kept[age]);
        }
#pragma unroll
        for (uint32_t age = 0; age < KEPT; age++) {
            if (age >= unused) {
                store(kept_at(seq.page, age), kept[age]);
            }
        }
    }
#pragma unroll
    for (uint32_t row = 0; row < DELTA_CONV_ROWS; row++) {
        if (first + row < seq.rows) {
            float y[4] = {};
            if (p.conv_bias != nullptr) {
                load(p.conv_bias + c, y);
            }
#pragma unroll
            for (uint32_t e = 0; e < 4; e++) {
#pragma unroll
                for (uint32_t tap = 0; tap < DELTA_MAX_TAPS; tap++) {
                    y[e] += inputs[row + tap][e] * weights[tap][e];
                }
                y[e] *= sigmoid(y[e]);
            }
            store(static_cast<T *>(p.convolved) + uint64_t(seq.row + first + row) * channels + c, y);
        }
    }
}

// The staged tokens of the recurrence. The delta rule's queries and keys are normalized.
struct alignas(16) DeltaTokens {
    float q[DELTA_TOKENS][DELTA_MAX_KEY_DIM];
    float k[DELTA_TOKENS][DELTA_MAX_KEY_DIM];
    float v[DELTA_TOKENS][DELTA_COLUMNS];
    float scalars[DELTA_TOKENS][4]; // alpha, beta, q . k, and the factor on S^T k in the update
};

// The rows of a head's matrix in the pool, before and after the step.
struct DeltaLines {
    const float *from[DELTA_MAX_KEY_DIM];
    float *to[DELTA_MAX_KEY_DIM];
};

// A thread's part of one token's inputs, on their way to shared memory. KEY_LANES lanes share a token.
template <class T> struct DeltaInputs {
    static constexpr uint32_t VALUE_RUNS = DELTA_COLUMNS / KEY_LANES / 4;
    Vec<T, 4> q[KEY_RUNS], k[KEY_RUNS], v[VALUE_RUNS];
    Gates gates;

    static __device__ __forceinline__ uint32_t element(uint32_t run) { return (run * KEY_LANES + threadIdx.x % KEY_LANES) * 4; }

    // Elements past the end of a head are clamped here, and zeroed by `stage`.
    __device__ __forceinline__ void fetch(const GatedDelta &p, uint32_t row, uint32_t head, uint32_t first_column) {
        const uint32_t key_head = key_head_of(p, head), key_width = p.key_heads * p.key_dim;
        const T *const x = static_cast<const T *>(p.convolved) + uint64_t(row) * channels_of(p);
#pragma unroll
        for (uint32_t run = 0; run < KEY_RUNS; run++) {
            const T *const at = x + key_head * p.key_dim + min(element(run), p.key_dim - 4);
            q[run] = *reinterpret_cast<const Vec<T, 4> *>(at), k[run] = *reinterpret_cast<const Vec<T, 4> *>(at + key_width);
        }
#pragma unroll
        for (uint32_t run = 0; run < VALUE_RUNS; run++) {
            const uint32_t column = min(first_column + element(run), p.value_dim - 4);
            v[run] = *reinterpret_cast<const Vec<T, 4> *>(x + 2 * key_width + head * p.value_dim + column);
        }
        gates.fetch(p, row, head);
    }

    // With a decay by channel, `decay_channels` applies it, and alpha is 1.
    template <bool BY_CHANNEL> __device__ __forceinline__ void stage(const GatedDelta &p, uint32_t head, DeltaTokens &to) const {
        const uint32_t token = threadIdx.x / KEY_LANES;
        const auto wide = [&](const Vec<T, 4> (&x)[KEY_RUNS], uint32_t run, uint32_t e) {
            return element(run) < p.key_dim ? to_float(x[run].item[e]) : 0.0f;
        };
        float qq = 0.0f, kk = 0.0f, qk = 0.0f;
#pragma unroll
        for (uint32_t i = 0; i < KEY_RUNS * 4; i++) {
            const float x = wide(q, i / 4, i % 4), y = wide(k, i / 4, i % 4);
            qq += x * x, kk += y * y, qk += x * y;
        }
        const float q_factor = is_mamba(p) ? 1.0f : rsqrtf((warp_reduce_sum(qq, KEY_LANES) + p.length_eps) * float(p.key_dim));
        const float k_factor = is_mamba(p) ? 1.0f : rsqrtf(warp_reduce_sum(kk, KEY_LANES) + p.length_eps);
        qk = warp_reduce_sum(qk, KEY_LANES) * q_factor * k_factor;
#pragma unroll
        for (uint32_t run = 0; run < KEY_RUNS; run++) {
            float x[4], y[4];
#pragma unroll
            for (uint32_t e = 0; e < 4; e++) {
                x[e] = wide(q, run, e) * q_factor, y[e] = wide(k, run, e) * k_factor;
            }
            store(&to.q[token][element(run)], x);
            store(&to.k[token][element(run)], y);
        }
#pragma unroll
        for (uint32_t run = 0; run < VALUE_RUNS; run++) {
            const T(&x)[4] = v[run].item;
            const float values[4] = {to_float(x[0]), to_float(x[1]), to_float(x[2]), to_float(x[3])};
            store(&to.v[token][element(run)], values);
        }
        if (threadIdx.x % KEY_LANES == 0) {
            const float alpha = BY_CHANNEL ? 1.0f : expf(gates.log_decay(p, head));
            const float scalars[4] = {alpha, gates.beta(p, head), qk, is_mamba(p) ? 0.0f : alpha};
            store(to.scalars[token], scalars);
        }
    }
};

// Applies one token to this thread's part of the matrix, and returns the output of its four columns. Both products use
// the matrix before the update, so that their reductions overlap: S'^T q = alpha S^T q + (q . k) delta.
__device__ __forceinline__ void delta_step(const DeltaTokens &tokens, uint32_t token, float (&state)[KEY_RUNS * 4][4], float (&out)[4]) {
    float k[KEY_RUNS][4], v[4], scalars[4], by_key[4] = {}, by_query[4] = {};
    load(&tokens.v[token][threadIdx.x / KEY_LANES * 4], v);
    load(tokens.scalars[token], scalars);
#pragma unroll
    for (uint32_t run = 0; run < KEY_RUNS; run++) {
        const uint32_t at = (run * KEY_LANES + threadIdx.x % KEY_LANES) * 4;
        float q[4];
        load(&tokens.q[token][at], q);
        load(&tokens.k[token][at], k[run]);
#pragma unroll
        for (uint32_t i = 0; i < 16; i++) {
            by_key[i % 4] += state[run * 4 + i / 4][i % 4] * k[run][i / 4];
            by_query[i % 4] += state[run * 4 + i / 4][i % 4] * q[i / 4];
        }
    }
    const float alpha = scalars[0], beta = scalars[1], qk = scalars[2];
#pragma unroll
    for (uint32_t c = 0; c < 4; c++) {
        const float delta = beta * (v[c] - scalars[3] * warp_reduce_sum(by_key[c], KEY_LANES));
        out[c] = alpha * warp_reduce_sum(by_query[c], KEY_LANES) + qk * delta;
#pragma unroll
        for (uint32_t i = 0; i < KEY_RUNS * 4; i++) {
            state[i][c] = alpha * state[i][c] + k[i / 4][i % 4] * delta;
        }
    }
}

// Stages the factors by which the token in `row` decays each line of a head's matrix. KEY_LANES lanes share a token.
__device__ __forceinline__ void stage_decays(const GatedDelta &p, uint32_t row, uint32_t head, float (&to)[DELTA_MAX_KEY_DIM]) {
    const float *const a = p.a + (uint64_t(row) * p.value_heads + head) * p.key_dim, *const bias = p.time_bias + head * p.key_dim;
    for (uint32_t i = threadIdx.x % KEY_LANES; i < DELTA_MAX_KEY_DIM; i += KEY_LANES) {
        to[i] = i < p.key_dim ? expf(p.least_log_decay * sigmoid(-p.rate[head] * (a[i] + bias[i]))) : 0.0f;
    }
}

__device__ __forceinline__ void decay_channels(const float (&decays)[DELTA_MAX_KEY_DIM], float (&state)[KEY_RUNS * 4][4]) {
#pragma unroll
    for (uint32_t run = 0; run < KEY_RUNS; run++) {
        float alpha[4];
        load(&decays[(run * KEY_LANES + threadIdx.x % KEY_LANES) * 4], alpha);
#pragma unroll
        for (uint32_t i = 0; i < 16; i++) {
            state[run * 4 + i / 4][i % 4] *= alpha[i / 4];
        }
    }
}

// A thread block keeps DELTA_COLUMNS columns of one head's matrix in registers for all rows of a sequence. The next
// tokens are fetched while the staged ones are applied.
template <class T, bool BY_CHANNEL = false> __device__ __forceinline__ void delta_recur(const GatedDelta &p) {
    __shared__ DeltaTokens tokens;
    __shared__ __align__(16) float decays[BY_CHANNEL ? DELTA_TOKENS : 1][DELTA_MAX_KEY_DIM];
    __shared__ DeltaLines lines;
    if (blockIdx.z >= p.step->seqs || p.seqs[blockIdx.z].rows >= p.chunked_from) {
        return begin_kernel();
    }
    const Seq seq = p.seqs[blockIdx.z];
    const uint32_t head = blockIdx.y, first_column = blockIdx.x * DELTA_COLUMNS, column = first_column + threadIdx.x / KEY_LANES * 4;
    if (threadIdx.x < p.key_dim) {
        lines.from[threadIdx.x] = state_line(p, source_page(p, seq), head * p.key_dim + threadIdx.x);
        lines.to[threadIdx.x] = state_line(p, seq.page, head * p.key_dim + threadIdx.x);
    }
    __syncthreads();
    begin_kernel();
    const auto line_of = [](uint32_t i) { return DeltaInputs<T>::element(i / 4) + i % 4; };
    const auto row_of = [&](uint32_t first) { return seq.row + min(first + threadIdx.x / KEY_LANES, seq.rows - 1); };
    DeltaInputs<T> inputs;
    inputs.fetch(p, row_of(0), head, first_column);
    float state[KEY_RUNS * 4][4] = {};
#pragma unroll
    for (uint32_t i = 0; i < KEY_RUNS * 4; i++) {
        if (seq.position > 0 && line_of(i) < p.key_dim && column < p.value_dim) {
            load(lines.from[line_of(i)] + column, state[i]);
        }
    }
    // A warp without columns only helps to stage tokens.
    const bool has_columns = first_column + threadIdx.x / 32 * (32 / KEY_LANES) * 4 < p.value_dim;
    for (uint32_t first = 0; first < seq.rows; first += DELTA_TOKENS) {
        inputs.template stage<BY_CHANNEL>(p, head, tokens);
        if constexpr (BY_CHANNEL) {
            stage_decays(p, row_of(first), head, decays[threadIdx.x / KEY_LANES]);
        }
        __syncthreads();
        if (first + DELTA_TOKENS < seq.rows) {
            inputs.fetch(p, row_of(first + DELTA_TOKENS), head, first_column);
        }
        for (uint32_t token = 0; has_columns && token < min(seq.rows - first, DELTA_TOKENS); token++) {
            float out[4];
            if constexpr (BY_CHANNEL) {
                decay_channels(decays[token], state);
            }
            delta_step(tokens, token, state, out);
            if (threadIdx.x % KEY_LANES == 0 && column < p.value_dim) {
                const uint64_t row = seq.row + first + token;
                store(static_cast<T *>(p.out) + (row * p.value_heads + head) * p.value_dim + column, out);
            }
        }
        __syncthreads();
    }
#pragma unroll
    for (uint32_t i = 0; i < KEY_RUNS * 4; i++) {
        if (line_of(i) < p.key_dim && column < p.value_dim) {
            store(lines.to[line_of(i)] + column, state[i]);
        }
    }
}

template <class T> __device__ __forceinline__ void delta_recur_by_channel(const GatedDelta &p) { delta_recur<T, true>(p); }

// out = rms_norm(out) * silu(z), with one warp per row and head.
template <class T, bool SILU = true> __device__ __forceinline__ void delta_norm(const GatedDelta &p) {
    const uint32_t rows = begin_kernel(&p.step->rows), index = blockIdx.x * (DELTA_THREADS / 32) + threadIdx.x / 32;
    const uint32_t row = index / p.value_heads, head = index % p.value_heads, channels = channels_of(p);
    if (row >= rows) {
        return;
    }
    T *const out = static_cast<T *>(p.out) + uint64_t(index) * p.value_dim;
    const T *const z = p.z != nullptr ? static_cast<const T *>(p.z) + uint64_t(row) * p.value_heads * p.value_dim
                                      : static_cast<const T *>(p.qkvz) + uint64_t(row) * inputs_of(p) + channels;
    float x[4], gate[4], weight[4], sum = 0.0f;
    for (uint32_t c = threadIdx.x % 32 * 4; c < p.value_dim; c += 32 * 4) {
        load(out + c, x);
        sum += x[0] * x[0] + x[1] * x[1] + x[2] * x[2] + x[3] * x[3];
    }
    const float factor = rsqrtf(warp_reduce_sum(sum) / float(p.value_dim) + p.eps);
    for (uint32_t c = threadIdx.x % 32 * 4; c < p.value_dim; c += 32 * 4) {
        load(out + c, x);
        load(z + head * p.value_dim + c, gate);
        load(p.norm + c, weight);
#pragma unroll
        for (uint32_t e = 0; e < 4; e++) {
            x[e] *= factor * weight[e] * (SILU ? gate[e] : 1.0f) * sigmoid(gate[e]);
        }
        store(out + c, x);
    }
}

template <class T> __device__ __forceinline__ void delta_norm_sigmoid(const GatedDelta &p) { delta_norm<T, false>(p); }

// out = rms_norm((out + skip * v) * silu(z)), with one thread block per row and key head.
template <class T> __device__ __forceinline__ void mamba_norm(const GatedDelta &p) {
    if (blockIdx.x >= begin_kernel(&p.step->rows)) {
        return;
    }
    const uint32_t channels = channels_of(p), width = p.value_heads * p.value_dim, group = width / p.key_heads;
    const uint32_t first = blockIdx.y * group + threadIdx.x * 4, end = (blockIdx.y + 1) * group;
    T *const out = static_cast<T *>(p.out) + uint64_t(blockIdx.x) * width;
    const T *const v = static_cast<const T *>(p.convolved) + uint64_t(blockIdx.x) * channels + channels - width;
    const T *const z = static_cast<const T *>(p.qkvz) + uint64_t(blockIdx.x) * (channels + width) + channels;
    const auto load_gated = [&](uint32_t c, float (&x)[4]) {
        float value[4], gate[4];
        load(out + c, x), load(v + c, value), load(z + c, gate);
#pragma unroll
        for (uint32_t e = 0; e < 4; e++) {
            x[e] = (x[e] + p.skip[c / p.value_dim] * value[e]) * gate[e] * sigmoid(gate[e]);
        }
    };
    float x[4], weight[4], sum = 0.0f;
    for (uint32_t c = first; c < end; c += DELTA_THREADS * 4) {
        load_gated(c, x);
        sum += x[0] * x[0] + x[1] * x[1] + x[2] * x[2] + x[3] * x[3];
    }
    const float factor = rsqrtf(block_sum(sum) / float(group) + p.eps);
    for (uint32_t c = first; c < end; c += DELTA_THREADS * 4) {
        load_gated(c, x);
        load(p.norm + c, weight);
#pragma unroll
        for (uint32_t e = 0; e < 4; e++) {
            x[e] *= factor * weight[e];
        }
        store(out + c, x);
    }
}

} // namespace distkv

// Grid: tiles of rows along x, groups of 512 channels along y.
DISTKV_KERNELS(delta_convolve, GatedDelta, distkv::DELTA_THREADS)
// Grid: groups of DELTA_COLUMNS columns along x, value heads along y, sequences along z.
DISTKV_KERNELS(delta_recur, GatedDelta, distkv::DELTA_THREADS, 3)
DISTKV_KERNELS(delta_recur_by_channel, GatedDelta, distkv::DELTA_THREADS, 2)
// Grid: one warp per row and value head.
DISTKV_KERNELS(delta_norm, GatedDelta, distkv::DELTA_THREADS)
DISTKV_KERNELS(delta_norm_sigmoid, GatedDelta, distkv::DELTA_THREADS)
// Grid: rows along x, key heads along y.
DISTKV_KERNELS(mamba_norm, GatedDelta, distkv::DELTA_THREADS)

// Hashed n-gram embeddings: the lookup in a table in host memory, the gate, and the dilated convolution.
#include "delta/state.cuh"
#include "driver/e4m3.cuh"
#include "driver/sequences.cuh"

namespace distkv {

// The token that lies `age` places before row number `row` of `seq`.
__device__ __forceinline__ uint32_t token_before(const NgramLookup &p, const Seq &seq, uint32_t row, uint32_t age) {
    if (age <= row) {
        const uint32_t token = p.tokens[seq.row + row - age];
        return token & SAMPLED_TOKEN ? p.chosen[token & ~SAMPLED_TOKEN] : token;
    }
    return age - row > seq.position ? p.boundary : uint32_t(state_line(p.state, source_page(p.state, seq), 0)[age - row - 1]);
}

__device__ __forceinline__ float table_element(const NgramLookup &p, uint64_t at) {
    switch (p.element) {
    case NGRAM_F32: return static_cast<const float *>(p.table)[at];
    case NGRAM_F16: return to_float(static_cast<const __half *>(p.table)[at]);
    case NGRAM_BF16: return to_float(static_cast<const __nv_bfloat16 *>(p.table)[at]);
    default: return to_float(static_cast<const E4m3 *>(p.table)[at]);
    }
}

__device__ __forceinline__ void ngram_lookup(const NgramLookup &p) {
    const uint32_t row = blockIdx.x, head = blockIdx.y;
    if (row >= begin_kernel(&p.state.step->rows)) {
        return;
    }
    const Seq seq = sequence_of(p.state.step, p.state.seqs, row);
    const uint32_t length = 2 + head / (p.heads / (p.length - 1));
    uint64_t hash = 0;
    bool is_cut = false;
    for (uint32_t age = 0; age < length; age++) {
        const uint32_t token = is_cut ? p.boundary : token_before(p, seq, row - seq.row, age);
        is_cut = age > 0 && token == p.boundary;
        hash ^= token * p.multipliers[age];
    }
    uint64_t selected = hash % p.head_rows[head];
    for (uint32_t earlier = 0; earlier < head; earlier++) {
        selected += p.head_rows[earlier];
    }
    const bool is_held = selected >= p.first_row && selected < p.end_row;
    for (uint32_t i = threadIdx.x; i < p.dim; i += blockDim.x) {
        p.out[(uint64_t(row) * p.heads + head) * p.dim + i] = is_held ? p.scale * table_element(p, (selected - p.first_row) * p.dim + i) : 0.0f;
    }
}

__device__ __forceinline__ void ngram_remember(const NgramLookup &p) {
    const uint32_t index = blockIdx.x * blockDim.x + threadIdx.x;
    if (index >= begin_kernel(&p.state.step->seqs)) {
        return;
    }
    const Seq seq = p.state.seqs[index];
    // The oldest comes first, because the state may also be the source of the younger ones.
    for (uint32_t age = p.length - 1; age-- > 0;) {
        state_line(p.state, seq.page, 0)[age] = float(token_before(p, seq, seq.rows - 1, age));
    }
}

template <class T> __device__ __forceinline__ void ngram_gate(const NgramGate &p) {
    if (blockIdx.x >= begin_kernel(p.rows)) {
        return;
    }
    const uint64_t first = (uint64_t(blockIdx.x) * gridDim.y + blockIdx.y) * p.cols;
    const uint32_t first_weight = blockIdx.y * p.cols;
    const T *const value = static_cast<const T *>(p.value) + uint64_t(blockIdx.x) * p.cols;
    float product = 0.0f, keys = 0.0f, streams = 0.0f, values = 0.0f;
    for (uint32_t i = threadIdx.x; i < p.cols; i += blockDim.x) {
        const float key = to_float(static_cast<const T *>(p.keys)[first + i]), stream = p.streams[first + i];
        product += key * p.key_norm[first_weight + i] * stream * p.stream_norm[first_weight + i];
        keys += key * key, streams += stream * stream, values += to_float(value[i]) * to_float(value[i]);
    }
    const float cols = float(p.cols), key_factor = rsqrtf(block_sum(keys) / cols + p.eps);
    const float stream_factor = rsqrtf(block_sum(streams) / cols + p.eps);
    const float score = block_sum(product) * key_factor * stream_factor * rsqrtf(cols);
    const float gate = sigmoid(copysignf(sqrtf(fmaxf(fabsf(score), 1e-6f)), score));
    const float factor = rsqrtf(gate * gate * block_sum(values) / cols + p.eps);
    for (uint32_t i = threadIdx.x; i < p.cols; i += blockDim.x) {
        const float gated = gate * to_float(value[i]);
        p.streams[first + i] += gated;
        static_cast<T *>(p.gated)[first + i] = from_float<T>(gated * factor * p.gated_norm[first_weight + i]);
    }
}

template <class T> __device__ __forceinline__ void ngram_convolve(const NgramConvolve &p) {
    const uint32_t channel = blockIdx.y * blockDim.x + threadIdx.x;
    if (blockIdx.x >= begin_kernel(&p.state.step->seqs) || channel >= p.channels) {
        return;
    }
    const Seq seq = p.state.seqs[blockIdx.x];
    const uint32_t kept = (p.taps - 1) * p.dilation, width = p.state.value_dim, source = source_page(p.state, seq);
    const auto history = [&](uint32_t page, uint32_t age) {
        return state_line(p.state, page, 1 + age * ((p.channels + width - 1) / width) + channel / width) + channel % width;
    };
    // The history, followed by the step's rows.
    const auto input = [&](uint32_t index) {
        if (index < kept) {
            return seq.position == 0 ? 0.0f : *history(source, index);
        }
        return to_float(static_cast<const T *>(p.gated)[uint64_t(seq.row + index - kept) * p.channels + channel]);
    };
    for (uint32_t row = 0; row < seq.rows; row++) {
        float sum = 0.0f;
        for (uint32_t tap = 0; tap < p.taps; tap++) {
            sum += p.weights[tap * p.channels + channel] * input(row + tap * p.dilation);
        }
        p.streams[uint64_t(seq.row + row) * p.channels + channel] += sum * sigmoid(sum);
    }
    for (uint32_t age = 0; age < kept; age++) {
        *history(seq.page, age) = input(seq.rows + age);
    }
}

} // namespace distkv

// api.h gives the grids.
extern "C" __global__ void __launch_bounds__(distkv::NGRAM_THREADS) ngram_lookup(const __grid_constant__ distkv::NgramLookup p) {
    distkv::ngram_lookup(p);
}
extern "C" __global__ void __launch_bounds__(distkv::NGRAM_THREADS) ngram_remember(const __grid_constant__ distkv::NgramLookup p) {
    distkv::ngram_remember(p);
}
DISTKV_KERNELS(ngram_gate, NgramGate, distkv::NGRAM_THREADS)
DISTKV_KERNELS(ngram_convolve, NgramConvolve, distkv::NGRAM_THREADS)

// What the recurrent and the chunked form of the gated delta net share: the gates, and the addresses of the state.
#pragma once
#include "driver/rows.cuh"

namespace distkv {

__device__ __forceinline__ float sigmoid(float x) { return 1.0f / (1.0f + __expf(-x)); }

__device__ __forceinline__ uint32_t channels_of(const GatedDelta &p) {
    return 2 * p.key_heads * p.key_dim + p.value_heads * p.value_dim;
}

// Elements per row of `qkvz`.
__device__ __forceinline__ uint32_t inputs_of(const GatedDelta &p) {
    return channels_of(p) + (p.z != nullptr ? 0 : p.value_heads * p.value_dim);
}

// The address of one of this layer's lines, in the state whose blocks begin at page `first_page`. P is
// GatedDelta or StateLines.
template <class P> __device__ __forceinline__ float *state_line(const P &p, uint32_t first_page, uint32_t line) {
    const uint32_t page_lines = p.page_floats / p.value_dim, at = p.first_line + line, page = at / page_lines;
    const uint64_t block = p.pages[first_page + page / p.pool_layers].block;
    return p.pool + page % p.pool_layers * p.layer_stride + block * p.page_floats + at % page_lines * p.value_dim;
}

// The first page of the state that `seq` continues from, unless its position is 0.
template <class P> __device__ __forceinline__ uint32_t source_page(const P &p, const Seq &seq) {
    const bool has_checkpoint = seq.pages > p.blocks && p.pages[seq.page + p.blocks].position == seq.position;
    return seq.page + (has_checkpoint ? p.blocks : 0);
}

__device__ __forceinline__ uint32_t key_head_of(const GatedDelta &p, uint32_t head) {
    return p.tiled_heads != 0 ? head % p.key_heads : head / (p.value_heads / p.key_heads);
}

__device__ __forceinline__ bool is_mamba(const GatedDelta &p) { return p.skip != nullptr; }

// A token's gates of one head, as they are stored.
struct Gates {
    float a, b;

    __device__ __forceinline__ void fetch(const GatedDelta &p, uint32_t row, uint32_t head) {
        const float *const gates = p.gates + uint64_t(row) * p.gates_stride + head;
        b = gates[0], a = gates[is_mamba(p) || p.a != nullptr ? 0 : p.value_heads];
    }

    __device__ __forceinline__ float time_step(const GatedDelta &p, uint32_t head) const {
        const float time = a + p.time_bias[head];
        return fmaxf(time, 0.0f) + log1pf(expf(-fabsf(time)));
    }

    // The logarithm of alpha, the factor by which the token decays the state.
    __device__ __forceinline__ float log_decay(const GatedDelta &p, uint32_t head) const { return p.rate[head] * time_step(p, head); }

    __device__ __forceinline__ float beta(const GatedDelta &p, uint32_t head) const { return is_mamba(p) ? time_step(p, head) : sigmoid(b); }
};

} // namespace distkv

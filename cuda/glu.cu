// The activations between the two projections of a feed-forward layer, and sigmoid output gates.
#include "gemm/activation.cuh"
#include "driver/rows.cuh"

namespace distkv {

__device__ __forceinline__ float sigmoid(float x) { return 1.0f / (1.0f + __expf(-x)); }

template <uint32_t W, class T>
__device__ __forceinline__ void glu_vec(const Glu &p, uint32_t gating) {
    for_each_vec<W>(begin_kernel(p.rows) * p.copies, p.cols, [&](uint32_t row, uint32_t c) {
        const T *gate = static_cast<const T *>(p.gate_up) + uint64_t(row) * 2 * p.cols + c;
        float g[W], u[W];
        load(gate, g);
        load(gate + p.cols, u);
        if (p.bias != nullptr) {
            float gate_bias[W], up_bias[W];
            load(p.bias + c, gate_bias);
            load(p.bias + p.cols + c, up_bias);
#pragma unroll
            for (uint32_t i = 0; i < W; i++) {
                    g[i] += gate_bias[i];
                    u[i] += up_bias[i];
            }
        }
#pragma unroll
        for (uint32_t i = 0; i < W; i++) {
            g[i] = gated<true>(gating, g[i], u[i]);
        }
        store(static_cast<T *>(p.out) + uint64_t(row) * p.cols + c, g);
    });
}

__device__ __forceinline__ float ungated(const Glu &p, float x) {
    if (p.gating == GATING_RELU2) {
        return fmaxf(x, 0.0f) * x;
    }
    return p.xielu[2] * x + (x > 0.0f ? p.xielu[0] * x * x : p.xielu[1] * (expm1f(fminf(x, p.xielu[3])) - x));
}

template <uint32_t W, class T>
__device__ __forceinline__ void ungated_vec(const Glu &p) {
    for_each_vec<W>(begin_kernel(p.rows) * p.copies, p.cols, [&](uint32_t row, uint32_t c) {
        const uint64_t at = uint64_t(row) * p.cols + c;
        float x[W];
        load(static_cast<const T *>(p.gate_up) + at, x);
#pragma unroll
        for (uint32_t i = 0; i < W; i++) {
            x[i] = ungated(p, x[i]);
        }
        store(static_cast<T *>(p.out) + at, x);
    });
}

template <class T>
__device__ __forceinline__ void glu(const Glu &p) {
    const bool vectorized = p.cols % VEC == 0 && is_aligned(p.gate_up) && is_aligned(p.bias) && is_aligned(p.out);
    if (p.gating == GATING_RELU2 || p.gating == GATING_XIELU) {
        vectorized ? ungated_vec<VEC, T>(p) : ungated_vec<1, T>(p);
    } else if (vectorized) {
        // With a compile-time activation, the elements of a vector are computed without branches between them.
        p.gating == GATING_SILU ? glu_vec<VEC, T>(p, GATING_SILU) : glu_vec<VEC, T>(p, p.gating);
    } else {
        glu_vec<1, T>(p, p.gating);
    }
}

template <uint32_t W, class T>
__device__ __forceinline__ void gate_by_vec(const GateBy &p) {
    for_each_vec<W>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        const uint64_t at = uint64_t(row) * p.cols + c;
        float g[W], u[W];
        load(static_cast<const T *>(p.gate) + at, g);
        load(p.up + uint64_t(row) * p.stride + c, u);
#pragma unroll
        for (uint32_t i = 0; i < W; i++) {
            g[i] = gated(GATING_GELU, g[i], u[i]);
        }
        store(static_cast<T *>(p.out) + at, g);
    });
}

template <class T>
__device__ __forceinline__ void gate_by(const GateBy &p) {
    const bool vectorized = p.cols % VEC == 0 && p.stride % VEC == 0;
    if (vectorized && is_aligned(p.gate) && is_aligned(p.up) && is_aligned(p.out)) {
        gate_by_vec<VEC, T>(p);
    } else {
        gate_by_vec<1, T>(p);
    }
}

template <uint32_t W, class T>
__device__ __forceinline__ void sigmoid_gate_vec(const SigmoidGate &p) {
    const uint32_t slice = p.cols / p.gates;
    for_each_vec<W>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        T *const at = static_cast<T *>(p.x) + uint64_t(row) * p.cols + c;
        const T *const gate = static_cast<const T *>(p.gate) + uint64_t(row) * p.gates + c / slice;
        float x[W], g[W];
        load(at, x);
        if (slice == 1) {
            load(gate, g);
        }
#pragma unroll
        for (uint32_t i = 0; i < W; i++) {
            x[i] *= sigmoid(slice == 1 ? g[i] : to_float(*gate));
        }
        store(at, x);
    });
}

template <class T>
__device__ __forceinline__ void sigmoid_gate(const SigmoidGate &p) {
    const uint32_t contiguous = p.gates == p.cols ? p.cols : p.cols / p.gates;
    if (contiguous % VEC == 0 && is_aligned(p.x) && is_aligned(p.gate)) {
        sigmoid_gate_vec<VEC, T>(p);
    } else {
        sigmoid_gate_vec<1, T>(p);
    }
}

template <class T>
__device__ __forceinline__ void weigh_by_best(const WeighByBest &p) {
    const uint64_t row = blockIdx.x;
    if (row >= begin_kernel(p.rows)) {
        return;
    }
    float best = -INFINITY;
    for (uint32_t expert = 0; expert < p.experts; expert++) {
        best = fmaxf(best, p.scores[row * p.experts + expert]);
    }
    const T *const x = static_cast<const T *>(p.x) + row * p.cols;
    T *const out = static_cast<T *>(p.out) + row * p.cols;
    for (uint32_t c = threadIdx.x; c < p.cols; c += blockDim.x) {
        out[c] = from_float<T>(to_float(x[c]) * sigmoid(best));
    }
}

} // namespace distkv

DISTKV_KERNELS(weigh_by_best, WeighByBest, 256)

// These kernels work with any grid size.
DISTKV_KERNELS(glu, Glu, 256)
DISTKV_KERNELS(gate_by, GateBy, 256)
DISTKV_KERNELS(sigmoid_gate, SigmoidGate, 256)

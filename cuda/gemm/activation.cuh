// Gated activations: SwiGLU, GeGLU and clamped SwiGLU.
#pragma once
#include "api.h"

namespace distkv {

// Returns activation(g) * u. For very negative g the exponential overflows and the quotient is -0. NaN propagates. FAST
// uses an approximate division, whose last two bits may differ.
template <bool FAST = false> __device__ __forceinline__ float gated(uint32_t gating, float g, float u) {
    const auto divide = [](float a, float b) { return FAST ? __fdividef(a, b) : a / b; };
    if (gating == GATING_GELU) {
        // 0.5 (1 + tanh x) = sigmoid(2 x).
        return divide(g, 1.0f + __expf(-1.5957691216057308f * (g + 0.044715f * g * g * g))) * u;
    }
    if (gating == GATING_CLAMPED) {
        g = g > 7.0f ? 7.0f : g;
        u = u > 7.0f ? 7.0f : u < -7.0f ? -7.0f : u;
        return divide(g, 1.0f + __expf(-1.702f * g)) * (u + 1.0f);
    }
    if (gating >= GATING_LIMITED) {
        const float limit = __uint_as_float(gating);
        g = g > limit ? limit : g;
        u = u > limit ? limit : u < -limit ? -limit : u;
    }
    return divide(g, 1.0f + __expf(-g)) * u;
}

} // namespace distkv

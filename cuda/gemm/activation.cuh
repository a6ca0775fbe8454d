// What a gate leaves of the feature beside it.
#pragma once
#include "api.h"

namespace distkv {

// Far below zero the exponential is infinite and the quotient -0. What is not a number
// stays so. FAST: of the quotient the last two bits may differ.
template <bool FAST = false> __device__ __forceinline__ float gated(uint32_t gating, float g, float u) {
    const auto over = [](float a, float b) { return FAST ? __fdividef(a, b) : a / b; };
    if (gating == GATING_GELU) {
        // 0.5 (1 + tanh x) is the logistic function of 2 x.
        return over(g, 1.0f + __expf(-1.5957691216057308f * (g + 0.044715f * g * g * g))) * u;
    }
    if (gating == GATING_CLAMPED) {
        g = g > 7.0f ? 7.0f : g;
        u = u > 7.0f ? 7.0f : u < -7.0f ? -7.0f : u;
        return over(g, 1.0f + __expf(-1.702f * g)) * (u + 1.0f);
    }
    return over(g, 1.0f + __expf(-g)) * u;
}

} // namespace distkv

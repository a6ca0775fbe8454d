// Conventions for attention partials.
//
// Inside a kernel, scores are in base 2 (q.k * scale * log2(e)), so a softmax weight is one exp2. In memory a partial
// is (o, lse): o is the attention output over that part of the keys alone, and lse is the *natural* log-sum-exp of its
// scores. A part without keys is (0, -inf). Two partials merge as
//   lse = ln(e^lse1 + e^lse2),  o = e^(lse1 - lse) o1 + e^(lse2 - lse) o2
// (Infinite-LLM, section "DistAttention").
#pragma once
#include <cuda_runtime.h>

namespace distkv {

constexpr float LOG2_E = 1.4426950408889634f;
constexpr float LN_2 = 0.6931471805599453f;
// Initial running maximum. Finite, so that subtracting two maxima never gives NaN.
constexpr float NO_SCORE = -1.0e30f;

// Converts a base-2 maximum and the sum of exp2(score - max) to a natural log-sum-exp; -inf if there were no keys.
__device__ __forceinline__ float natural_lse(float max2, float sum) {
    return sum > 0.0f ? (max2 + log2f(sum)) * LN_2 : -INFINITY;
}

} // namespace distkv

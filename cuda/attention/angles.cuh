// The angles of RoPE.
#pragma once
#include "driver/rows.cuh"

namespace distkv {

// sincos of an arbitrarily large angle, to about one ulp. The range reduction by pi/2 is done in f64, so its error is
// far below the precision of the f32 remainder.
__device__ __forceinline__ void sincos_any(float angle, float *sin, float *cos) {
    constexpr double TWO_OVER_PI = 0.6366197723675814;
    constexpr double HALF_PI = 1.5707963267948966, HALF_PI_REST = 6.123233995736766e-17;
    const double quarter = rint(double(angle) * TWO_OVER_PI);
    const double rest = fma(-quarter, HALF_PI_REST, fma(-quarter, HALF_PI, double(angle)));
    const float small = float(rest);
    // Lets the compiler drop sincosf's own range reduction, which needs code and stack.
    __builtin_assume(fabsf(small) < 1.0f);
    float s, c;
    sincosf(small, &s, &c);
    const uint32_t quadrant = uint32_t(int64_t(quarter)) & 3;
    const float x = quadrant & 1 ? c : s, y = quadrant & 1 ? s : c;
    *sin = quadrant & 2 ? -x : x;
    *cos = (quadrant + 1) & 2 ? -y : y;
}

} // namespace distkv

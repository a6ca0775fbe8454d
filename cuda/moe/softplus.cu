// The routing of DeepSeek V4, which prepares the scores for the kernels of dispatch.cu.
#include "driver/rows.cuh"

namespace distkv {

constexpr uint32_t MAX_ROUTED = 512;
// Its exponential is 0, and it is finite, so that subtracting it from itself gives no NaN.
constexpr float NOT_SELECTED = -1e30f;

__device__ __forceinline__ void route_softplus(const RouteSoftplus &p) {
    __shared__ float weights[MAX_ROUTED];
    __shared__ float corrected[MAX_ROUTED];
    const uint32_t row = blockIdx.x;
    if (row >= begin_kernel(p.rows)) {
        return;
    }
    float *const scores = p.scores + uint64_t(row) * p.experts;
    for (uint32_t expert = threadIdx.x; expert < p.experts; expert += blockDim.x) {
        const float score = scores[expert];
        weights[expert] = sqrtf(fmaxf(score, 0.0f) + log1pf(expf(-fabsf(score))) + 0x1p-126f);
        corrected[expert] = weights[expert] + (p.correction != nullptr ? p.correction[expert] : 0.0f);
    }
    __syncthreads();
    for (uint32_t expert = threadIdx.x; expert < p.experts; expert += blockDim.x) {
        // A table may list an expert more than once.
        uint32_t times = 0;
        if (p.table != nullptr) {
            const uint32_t token = p.tokens[row] & SAMPLED_TOKEN ? p.sampled[p.tokens[row] & ~SAMPLED_TOKEN] : p.tokens[row];
            for (uint32_t pick = 0; pick < p.chosen; pick++) {
                times += p.table[uint64_t(token) * p.chosen + pick] == float(expert);
            }
        } else {
            uint32_t better = 0;
            for (uint32_t other = 0; other < p.experts; other++) {
                better += corrected[other] > corrected[expert] || (corrected[other] == corrected[expert] && other < expert);
            }
            times = better < p.chosen;
        }
        scores[expert] = times > 0 ? logf(float(times) * weights[expert]) : NOT_SELECTED;
    }
}

} // namespace distkv

extern "C" __global__ void __launch_bounds__(256) route_softplus(const __grid_constant__ distkv::RouteSoftplus p) {
    distkv::route_softplus(p);
}

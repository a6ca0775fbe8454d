// Split-K reduction for gemm/gemm_sm90.cu: adds the partial sums to the residual stream in a fixed order, then applies
// RMS norm. One thread block per row.
#include "driver/rows.cuh"

namespace distkv {

constexpr uint32_t MAX_SPLITS = 4, QUADS = 2; // QUADS: four-element vectors per thread

template <class T> __device__ __forceinline__ void sum_splits(const SplitKReduce &p) {
    pdl_launch_dependents(); // lets the next GEMM start loading its weights
    const uint32_t row = blockIdx.x, rows = load_count(p.rows);
    const uint64_t at = uint64_t(row) * p.cols, split = uint64_t(p.most_rows) * p.cols;
    const auto column = [](uint32_t quad) { return (threadIdx.x + quad * blockDim.x) * 4; };
    float x[QUADS][4], w[QUADS][4] = {}, squares = 0.0f;
#pragma unroll
    for (uint32_t quad = 0; quad < QUADS; quad++) {
        if (p.weight != nullptr && column(quad) < p.cols) {
            load(p.weight + column(quad), w[quad]);
        }
    }
    pdl_wait();
    if (row >= rows) {
        return;
    }
    // Issue all loads before using any.
    float sums[QUADS][MAX_SPLITS][4] = {};
#pragma unroll
    for (uint32_t quad = 0; quad < QUADS; quad++) {
        const uint64_t from = at + min(column(quad), p.cols - 4);
        load(p.x + from, x[quad]);
#pragma unroll
        for (uint32_t s = 0; s < MAX_SPLITS; s++) {
            if (s < p.splits) {
                load(p.sums + s * split + from, sums[quad][s]);
            }
        }
    }
#pragma unroll
    for (uint32_t quad = 0; quad < QUADS; quad++) {
        if (column(quad) < p.cols) {
#pragma unroll
            for (uint32_t i = 0; i < 4; i++) {
                x[quad][i] += (sums[quad][0][i] + sums[quad][1][i]) + (sums[quad][2][i] + sums[quad][3][i]);
                squares += x[quad][i] * x[quad][i];
            }
            store(p.x + at + column(quad), x[quad]);
        }
    }
    if (p.weight == nullptr) {
        return;
    }
    const float factor = rsqrtf(block_sum(squares) / float(p.cols) + p.eps);
#pragma unroll
    for (uint32_t quad = 0; quad < QUADS; quad++) {
        if (column(quad) < p.cols) {
#pragma unroll
            for (uint32_t i = 0; i < 4; i++) {
                x[quad][i] = x[quad][i] * factor * w[quad][i];
            }
            store(static_cast<T *>(p.out) + at + column(quad), x[quad]);
        }
    }
}

} // namespace distkv

DISTKV_KERNELS(sum_splits, SplitKReduce, 1024)

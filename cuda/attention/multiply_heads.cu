// One small GEMM per attention head: the two projections of absorbed latent attention.
//
// A warp computes 32 rows by 32 features of one head, without shared memory. Each lane loads 8 consecutive inputs of a
// row or feature at once. That permutes K in the same way for both operands of the mma, which leaves the sums unchanged.
#include "driver/mma.cuh"
#include "driver/rows.cuh"

namespace distkv {

constexpr uint32_t HEAD_TILE = 32;
constexpr uint32_t HEAD_WARPS = 4;

template <class T> __device__ __forceinline__ void multiply_heads(const MultiplyHeads &p) {
    const uint32_t rows = begin_kernel(p.rows), first_row = blockIdx.x * HEAD_TILE, head = blockIdx.z;
    if (first_row >= rows) {
        return;
    }
    const uint32_t out_dim = p.out_features + p.copied;
    const auto x_of = [&](uint32_t row) { return static_cast<const T *>(p.x) + (uint64_t(row) * p.heads + head) * p.x_dim; };
    const auto out_of = [&](uint32_t row) { return static_cast<T *>(p.out) + (uint64_t(row) * p.heads + head) * out_dim; };
    const uint32_t tile_rows = min(rows - first_row, HEAD_TILE), copied = p.copied / VEC;
    for (uint32_t i = threadIdx.x; blockIdx.y == 0 && i < tile_rows * copied; i += blockDim.x) {
        const uint32_t row = first_row + i / copied, at = i % copied * VEC;
        *reinterpret_cast<uint4 *>(out_of(row) + p.out_features + at) =
            *reinterpret_cast<const uint4 *>(x_of(row) + p.in_features + at);
    }

    const uint32_t first_feature = (blockIdx.y * HEAD_WARPS + threadIdx.x / 32) * HEAD_TILE;
    if (first_feature >= p.out_features) {
        return;
    }
    const uint32_t line = threadIdx.x % 32 / 4, quad = threadIdx.x % 4;
    // Rows and features past the end are clamped, and not stored.
    const T *x[4], *w[4];
#pragma unroll
    for (uint32_t i = 0; i < 4; i++) {
        const uint32_t feature = min(first_feature + i * 8 + line, p.out_features - 1);
        x[i] = x_of(min(first_row + i * 8 + line, rows - 1));
        w[i] = static_cast<const T *>(p.weights) + (uint64_t(head) * p.out_features + feature) * p.in_features;
    }
    float acc[2][4][4] = {};
#pragma unroll 4
    for (uint32_t k = 0; k < p.in_features; k += 4 * VEC) {
        const uint32_t at = k + quad * VEC;
        uint4 a[4], b[4];
#pragma unroll
        for (uint32_t i = 0; i < 4; i++) {
            a[i] = at < p.in_features ? *reinterpret_cast<const uint4 *>(x[i] + at) : make_uint4(0, 0, 0, 0);
            b[i] = at < p.in_features ? *reinterpret_cast<const uint4 *>(w[i] + at) : make_uint4(0, 0, 0, 0);
        }
#pragma unroll
        for (uint32_t m = 0; m < 2; m++) {
            const uint4 upper = a[2 * m], lower = a[2 * m + 1];
            const uint32_t first[4] = {upper.x, lower.x, upper.y, lower.y}, second[4] = {upper.z, lower.z, upper.w, lower.w};
#pragma unroll
            for (uint32_t n = 0; n < 4; n++) {
                mma<T>(acc[m][n], first, b[n].x, b[n].y);
                mma<T>(acc[m][n], second, b[n].z, b[n].w);
            }
        }
    }
#pragma unroll
    for (uint32_t i = 0; i < 4; i++) {
#pragma unroll
        for (uint32_t n = 0; n < 4; n++) {
            const uint32_t row = first_row + i * 8 + line, feature = first_feature + n * 8 + quad * 2;
            if (row < rows && feature < p.out_features) {
                const float(&sums)[4] = acc[i / 2][n];
                *reinterpret_cast<uint32_t *>(out_of(row) + feature) = pack<T>(sums[i % 2 * 2], sums[i % 2 * 2 + 1]);
            }
        }
    }
}

} // namespace distkv

// Grid: tiles of 32 rows along x, tiles of 128 features along y, heads along z.
DISTKV_KERNELS(multiply_heads, MultiplyHeads, 32 * distkv::HEAD_WARPS)

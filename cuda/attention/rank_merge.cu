// The kernels around the collectives of tensor-parallel ranks: those that merge the partials of ranks which
// divide the tokens, and the all-gather of the logits.
#include "driver/rows.cuh"

namespace distkv {

__device__ __forceinline__ void copy_slice(const CopySlice &p) {
    for_each_vec<1>(begin_kernel(p.rows), p.out_words, [&](uint32_t row, uint32_t c) {
        // Left of the slice, the difference wraps around.
        const uint32_t from = p.x_words > p.out_words ? c + p.first : c - p.first;
        p.out[uint64_t(row) * p.out_words + c] = from < p.x_words ? p.x[uint64_t(row) * p.x_words + from] : 0;
    });
}

__device__ __forceinline__ void place_slice(const CopySlice &p) {
    for_each_vec<1>(begin_kernel(p.rows), p.x_words, [&](uint32_t row, uint32_t c) {
        p.out[uint64_t(row) * p.out_words + p.first + c] = p.x[uint64_t(row) * p.x_words + c];
    });
}

__device__ __forceinline__ void reorder_parts(const ReorderParts &p) {
    for_each_vec<1>(begin_kernel(p.rows), p.parts * p.words, [&](uint32_t row, uint32_t c) {
        const uint64_t by_row = uint64_t(row) * p.parts * p.words + c;
        const uint64_t by_part = (uint64_t(c / p.words) * p.padded_rows + row) * p.words + c % p.words;
        p.out[p.to_rows != 0 ? by_row : by_part] = p.x[p.to_rows != 0 ? by_part : by_row];
    });
}

template <class T> __device__ __forceinline__ void weigh_partial(const WeighPartial &p) {
    for_each_vec<VEC>(begin_kernel(p.rows), p.cols, [&](uint32_t row, uint32_t c) {
        T *const at = static_cast<T *>(p.o) + uint64_t(row) * p.cols + c;
        const uint32_t head = c / (p.cols / p.heads);
        const float *const lse = p.lse + uint64_t(row) * p.parts * p.heads + head;
        const float own = lse[p.part * p.heads];
        float o[VEC] = {};
        if (own != -INFINITY) {
            float total = p.sinks != nullptr ? expf(p.sinks[head] - own) : 0.0f;
            for (uint32_t part = 0; part < p.parts; part++) {
                total += expf(lse[part * p.heads] - own);
            }
            load(at, o);
#pragma unroll
            for (uint32_t i = 0; i < VEC; i++) {
                o[i] /= total;
            }
        }
        store(at, o);
    });
}

} // namespace distkv

// These kernels work with any grid size.
extern "C" __global__ void __launch_bounds__(256) copy_slice(const __grid_constant__ distkv::CopySlice p) {
    distkv::copy_slice(p);
}
// Like `copy_slice` into a wider `out`, but leaves the rest of each row.
extern "C" __global__ void __launch_bounds__(256) place_slice(const __grid_constant__ distkv::CopySlice p) {
    distkv::place_slice(p);
}
extern "C" __global__ void __launch_bounds__(256) reorder_parts(const __grid_constant__ distkv::ReorderParts p) {
    distkv::reorder_parts(p);
}
DISTKV_KERNELS(weigh_partial, WeighPartial, 256)

// Dequantizes one layer's FP8 KV of the prefilling sequences into a scratch buffer of T, in page order. wgmma reads K
// and V directly from shared memory, so the Hopper prefill kernel cannot upcast them in registers. Each element is
// converted once here and read many times there.
#include "driver/e4m3.cuh"
#include "attention/paged_kv.cuh"
#include "driver/rows.cuh"

namespace distkv {

template <class T>
__device__ __forceinline__ void widen_pages(const DequantizeKv &p) {
    begin_kernel();
    const Seq seq = p.seqs[blockIdx.y];
    if (is_decode(seq, p.group)) {
        return;
    }
    for (uint32_t page = seq.page + blockIdx.x; page < seq.page + seq.pages; page += gridDim.x) {
        const uint64_t block = uint64_t(p.pages[page].block) * p.block_stride;
        const uint8_t *from = static_cast<const uint8_t *>(p.kv) + block * p.block_elements;
        T *to = static_cast<T *>(p.out) + uint64_t(page - p.first) * p.block_elements;
        for (uint32_t i = threadIdx.x * 16; i < p.block_elements; i += blockDim.x * 16) {
            const uint4 x = *reinterpret_cast<const uint4 *>(from + i);
            uint4 *out = reinterpret_cast<uint4 *>(to + i);
            out[0] = make_uint4(upcast_pair<T, 0, 1>(x.x), upcast_pair<T, 2, 3>(x.x), upcast_pair<T, 0, 1>(x.y),
                                upcast_pair<T, 2, 3>(x.y));
            out[1] = make_uint4(upcast_pair<T, 0, 1>(x.z), upcast_pair<T, 2, 3>(x.z), upcast_pair<T, 0, 1>(x.w),
                                upcast_pair<T, 2, 3>(x.w));
        }
    }
}

} // namespace distkv

// Grid: KV pages along x, sequences along y.
DISTKV_KERNELS(widen_pages, DequantizeKv, 256)

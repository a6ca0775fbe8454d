// Experts of few rows (moe/gemv.cuh), a kernel for each half of their feed-forward.
#include "moe/gemv.cuh"

namespace distkv {

template <class T, bool PACKED = false> __device__ __forceinline__ void experts_gate(const ExpertsFew &p) {
    using namespace few;
    extern __shared__ __align__(128) uint8_t memory[];
    __shared__ List list;
    const Slots slots(item_bytes(p), memory, list.barriers);
    slots.make(p);
    const bool brings = threadIdx.x / 32 == WARPS;
    const uint32_t rows = count_of(p.rows);
    begin_kernel();
    if (brings) {
        make_list<GROUP<PACKED>>(p, list);
    } else {
        for (uint32_t place = threadIdx.x; place < rows * p.chosen; place += WARPS * 32) {
            list.rows[place] = uint16_t(p.places[place] / p.chosen);
        }
        scale_rows(p, list, rows);
    }
    __syncthreads();
    const Items items = gate_items(p, list);
    if (brings) {
        Bringer(p).bring(p, items, slots, 2, p.out_features / 2, [](uint32_t) {});
        return;
    }
    Member<PACKED> member(p);
    open_gates<T, GROUP<PACKED>>(p, list, items, slots, member);
}

template <class T, bool PACKED = false> __device__ __forceinline__ void experts_down(const ExpertsFew &p) {
    using namespace few;
    extern __shared__ __align__(128) uint8_t memory[];
    __shared__ List list;
    const Slots slots(item_bytes(p), memory, list.barriers);
    slots.make(p);
    const Sums sums(p, count_of(p.rows) * p.chosen, memory + p.slots * slots.size);
    launch_next();
    if (threadIdx.x / 32 == WARPS) {
        make_list<GROUP<PACKED>>(p, list);
    } else {
        for (uint32_t pick = threadIdx.x; pick < sums.picks; pick += WARPS * 32) {
            sums.places[pick] = __ldcg(p.places + pick), sums.shares[pick] = __ldcg(p.shares + pick);
        }
    }
    __syncthreads();
    const Items items = down_items(p, list.parts, list.count, blockIdx.x);
    if (threadIdx.x / 32 == WARPS) {
        Bringer(p).bring(p, items, slots, 1, p.out_features, [](uint32_t) {});
        return;
    }
    wait_for_previous();
    Member<PACKED, 12> member(p);
    sum_up<T, GROUP<PACKED>>(p, list, items, slots, member, sums);
}

template <class T> __device__ __forceinline__ void experts_gate_packed(const ExpertsFew &p) { experts_gate<T, true>(p); }
template <class T> __device__ __forceinline__ void experts_down_packed(const ExpertsFew &p) { experts_down<T, true>(p); }

} // namespace distkv

// Any grid.
DISTKV_KERNELS(experts_gate, ExpertsFew, distkv::few::THREADS, 1)
DISTKV_KERNELS(experts_gate_packed, ExpertsFew, distkv::few::THREADS, 1)
// A block for each `tile` features.
DISTKV_KERNELS(experts_down, ExpertsFew, distkv::few::THREADS, 1)
DISTKV_KERNELS(experts_down_packed, ExpertsFew, distkv::few::THREADS, 1)

// MoE GEMV (moe/gemv.cuh) as two kernels: the gate/up projection and the down projection.
#include "moe/gemv.cuh"

namespace distkv {

template <class T, bool QUANTIZED = false> __device__ __forceinline__ void experts_gate(const MoeGemv &p) {
    using namespace moe_gemv;
    extern __shared__ __align__(128) uint8_t memory[];
    __shared__ WorkList list;
    const Slots slots(item_bytes(p), memory, list.barriers);
    slots.init_barriers(p);
    const bool is_producer = threadIdx.x / 32 == WARPS;
    const uint32_t rows = load_count(p.rows);
    begin_kernel();
    if (is_producer) {
        make_list<GROUP<QUANTIZED>>(p, list);
    } else {
        for (uint32_t place = threadIdx.x; place < rows * p.chosen; place += WARPS * 32) {
            list.rows[place] = uint16_t(p.places[place] / p.chosen);
        }
        scale_rows(p, list, rows);
    }
    __syncthreads();
    const Items items = gate_items(p, list);
    if (is_producer) {
        Producer(p).produce(p, items, slots, 2, p.out_features / 2, [](uint32_t) {});
        return;
    }
    Consumer<QUANTIZED> consumer(p);
    gate_up_pass<T, GROUP<QUANTIZED>>(p, list, items, slots, consumer);
}

template <class T, bool QUANTIZED = false, bool PART = false> __device__ __forceinline__ void experts_down(const MoeGemv &p) {
    using namespace moe_gemv;
    extern __shared__ __align__(128) uint8_t memory[];
    __shared__ WorkList list;
    const Slots slots(item_bytes(p), memory, list.barriers);
    slots.init_barriers(p);
    const Sums sums(p, load_count(p.rows) * p.chosen, memory + p.slots * slots.size);
    pdl_launch_dependents();
    if (threadIdx.x / 32 == WARPS) {
        make_list<GROUP<QUANTIZED>>(p, list);
    } else {
        for (uint32_t pick = threadIdx.x; pick < sums.picks; pick += WARPS * 32) {
            sums.places[pick] = __ldcg(p.places + pick), sums.shares[pick] = __ldcg(p.shares + pick);
        }
        // Nothing else writes the outputs of other ranks' experts.
        for (uint32_t i = threadIdx.x; PART && i < sums.picks * p.tile; i += WARPS * 32) {
            sums.outputs[i] = 0.0f;
        }
    }
    __syncthreads();
    const Items items = down_items(p, list.parts, list.count, blockIdx.x);
    if (threadIdx.x / 32 == WARPS) {
        Producer(p).produce(p, items, slots, 1, p.out_features, [](uint32_t) {});
        return;
    }
    pdl_wait();
    Consumer<QUANTIZED, 12> consumer(p);
    down_pass<T, GROUP<QUANTIZED>>(p, list, items, slots, consumer, sums);
}

template <class T> __device__ __forceinline__ void experts_gate_packed(const MoeGemv &p) { experts_gate<T, true>(p); }
template <class T> __device__ __forceinline__ void experts_down_packed(const MoeGemv &p) { experts_down<T, true>(p); }
template <class T> __device__ __forceinline__ void experts_down_part(const MoeGemv &p) { experts_down<T, false, true>(p); }
template <class T> __device__ __forceinline__ void experts_down_part_packed(const MoeGemv &p) { experts_down<T, true, true>(p); }

} // namespace distkv

// Entry points.
// These kernels work with any grid size.
DISTKV_KERNELS(experts_gate, MoeGemv, distkv::moe_gemv::THREADS, 1)
DISTKV_KERNELS(experts_gate_packed, MoeGemv, distkv::moe_gemv::THREADS, 1)
// Grid: one thread block per `tile` output features.
DISTKV_KERNELS(experts_down, MoeGemv, distkv::moe_gemv::THREADS, 1)
DISTKV_KERNELS(experts_down_packed, MoeGemv, distkv::moe_gemv::THREADS, 1)
DISTKV_KERNELS(experts_down_part, MoeGemv, distkv::moe_gemv::THREADS, 1)
DISTKV_KERNELS(experts_down_part_packed, MoeGemv, distkv::moe_gemv::THREADS, 1)

// Fused MoE GEMV (moe/gemv.cuh) for very few rows: routing, gate/up and down in one launch. Every thread block computes
// the routing itself. The down weights follow the gate/up weights without a gap, and reuse their shared memory.
#include "moe/gemv.cuh"
#include "moe/router.cuh"
#include "driver/atomics.cuh"

namespace distkv {

// Arguments of the gate/up projection and of the down projection.
struct MoeFused {
    MoeGemv gate, down;
};

namespace moe_gemv {

// State of the down projection that is not shared with the gate/up projection's `WorkList`.
struct DownList {
    RowGroup parts[MOE_FUSED_MAX_PICKS];
    uint64_t barriers[2][WARPS];
    uint32_t epoch; // the grid barrier's generation at launch
};

// Per expert: a bitmask of the rows routed to it, and where they start in the rows sorted by expert.
struct Routing {
    uint32_t row_masks[MOE_FUSED_MAX_EXPERTS], firsts[MOE_FUSED_MAX_EXPERTS];
};
static_assert(MOE_FUSED_MAX_ROWS <= WARPS, "routing needs one warp per row");
static_assert(sizeof(Routing) <= sizeof(WorkList::sums), "Routing aliases WorkList::sums");

// Exclusive scan over the experts, one per thread: routed rows in the low 16 bits, active experts in the high 16.
__device__ __forceinline__ uint32_t count_before(const Routing &routing) {
    const uint32_t warp = threadIdx.x / 32, lane = threadIdx.x % 32;
    const auto count = [&](uint32_t expert) { return __popc(routing.row_masks[expert]) | (routing.row_masks[expert] != 0) << 16; };
    uint32_t earlier = 0, inclusive = count(threadIdx.x);
#pragma unroll
    for (uint32_t other = 0; other + 1 < MOE_FUSED_MAX_EXPERTS / 32; other++) {
        earlier += other < warp ? count(other * 32 + lane) : 0;
    }
    for (uint32_t step = 1; step < 32; step *= 2) {
        const uint32_t other = __shfl_up_sync(ALL, inclusive, step);
        inclusive += lane >= step ? other : 0;
    }
    return __reduce_add_sync(ALL, earlier) + inclusive - count(threadIdx.x);
}

// Waits for the previous kernel, then does the work of `route_few` and `make_list` within this thread block. DRAM is
// idle until the producer warp returns, so work that is independent of the scores runs before the wait, and work that
// the producer does not need runs after it has returned.
__device__ __forceinline__ void route_and_list(const MoeFused &b, WorkList &list, DownList &downs, const Sums &sums) {
    const MoeGemv &p = b.gate;
    const uint32_t thread = threadIdx.x, row = thread / 32, rows = sums.picks / p.chosen;
    Routing &routing = *reinterpret_cast<Routing *>(&list.sums);
    const auto part_of = [&](const MoeGemv &half) {
        const uint64_t *const pointers = half.weights + 2 * min(thread, p.experts - 1);
        return RowGroup{pointers[0], reinterpret_cast<const float *>(pointers[1]), 0, 0};
    };
    RowGroup gate = part_of(p), down = part_of(b.down);
    if (thread < MOE_FUSED_MAX_EXPERTS) {
        routing.row_masks[thread] = 0;
    }
    __syncthreads();
    begin_kernel();
    uint32_t pick = ALL, expert = 0;
    float share = 0.0f;
    if (row < rows) {
        select_experts<MOE_FUSED_MAX_EXPERTS / 32>(p, row, [&](uint32_t n, uint32_t picked, float weight) {
            pick = row * p.chosen + n, expert = picked, share = weight;
            atomicOr(&routing.row_masks[picked], 1u << row);
        });
    } else if (thread == WARPS * 32) {
        downs.epoch = load_relaxed(p.grid_barrier) >> 16;
    }
    __syncthreads();
    if (thread < MOE_FUSED_MAX_EXPERTS) {
        const uint32_t before = count_before(routing), part = before >> 16;
        routing.firsts[thread] = gate.begin = down.begin = before & 0xffff;
        gate.count = down.count = __popc(routing.row_masks[thread]);
        if (gate.count > 0) {
            list.parts[part] = gate, downs.parts[part] = down;
        }
        if (thread + 1 == MOE_FUSED_MAX_EXPERTS) {
            list.count = part + (gate.count > 0);
        }
    }
    __syncthreads();
    if (row == WARPS) {
        return;
    }
    if (pick != ALL) {
        const uint32_t place = routing.firsts[expert] + __popc(routing.row_masks[expert] & ((1u << row) - 1));
        list.rows[place] = uint16_t(row), sums.places[pick] = place, sums.shares[pick] = share;
    }
    scale_rows(p, list, rows);
    named_sync(WARPS + 1, WARPS * 32);
}

// Grid barrier for the consumer warps; their earlier stores are visible afterwards. The high 16 bits of `word` are the
// generation, as in gemm/chain_relay.cuh.
__device__ __forceinline__ void grid_sync(uint32_t *word, uint32_t epoch) {
    named_sync(WARPS + 1, WARPS * 32);
    if (threadIdx.x == 0) {
        fence_gpu();
        add_relaxed(word, blockIdx.x == 0 ? 0x10000u - (gridDim.x - 1) : 1);
        while (load_acquire(word) >> 16 == epoch) {
        }
    }
    named_sync(WARPS + 1, WARPS * 32);
}

} // namespace moe_gemv

template <class T, bool QUANTIZED = false> __device__ __forceinline__ void experts_both(const MoeFused &b) {
    using namespace moe_gemv;
    extern __shared__ __align__(128) uint8_t memory[];
    __shared__ WorkList list;
    __shared__ DownList downs;
    const MoeGemv &p = b.gate;
    // The shared-memory slot addresses are recomputed at each use, to save registers.
    const auto gate_slots = [&] { return Slots(item_bytes(p), memory, list.barriers); };
    const auto down_slots = [&] { return Slots(item_bytes(b.down), memory, downs.barriers); };
    const uint32_t picks = load_count(p.rows) * p.chosen;
    const auto scratch = [&] { return Sums(b.down, picks, memory + max(p.slots * item_bytes(p), b.down.slots * item_bytes(b.down))); };
    gate_slots().init_barriers(p), down_slots().init_barriers(b.down);
    route_and_list(b, list, downs, scratch());
    const Items gates = gate_items(p, list);
    const uint32_t tiles = (b.down.out_features + b.down.tile - 1) / b.down.tile;
    if (threadIdx.x / 32 == WARPS) {
        Producer producer(p);
        producer.produce(p, gates, gate_slots(), 2, p.out_features / 2, [](uint32_t) {});
        const Producer gate_producer = producer;
        producer.used = 0;
        uint32_t left = 0; // shared-memory slots that the gate/up projection has released for good
        const auto wait_slot_free = [&](uint32_t slot) {
            for (; left < p.slots && left * item_bytes(p) < (slot + 1) * item_bytes(b.down); left++) {
                gate_producer.await_empty(gate_slots(), left);
            }
        };
        for (uint32_t tile = blockIdx.x; tile < tiles; tile += gridDim.x) {
            producer.produce(b.down, down_items(b.down, downs.parts, list.count, tile), down_slots(), 1, b.down.out_features, wait_slot_free);
        }
        return;
    }
    Consumer<QUANTIZED> consumer(p);
    gate_up_pass<T, 8>(p, list, gates, gate_slots(), consumer);
    grid_sync(p.grid_barrier, downs.epoch);
    uint32_t parity = 0;
    for (uint32_t tile = blockIdx.x; tile < tiles; tile += gridDim.x) {
        Consumer<QUANTIZED, 12> next(b.down); // a new object, so that no x stays live across the grid barrier
        next.parity = parity;
        down_pass<T, 8>(b.down, list, down_items(b.down, downs.parts, list.count, tile), down_slots(), next, scratch());
        parity = next.parity;
        named_sync(WARPS + 1, WARPS * 32);
    }
}

template <class T> __device__ __forceinline__ void experts_both_packed(const MoeFused &b) { experts_both<T, true>(b); }

} // namespace distkv

// Entry points.
// Any grid whose thread blocks are all co-resident.
DISTKV_KERNELS(experts_both, MoeFused, distkv::moe_gemv::THREADS, 1)
DISTKV_KERNELS(experts_both_packed, MoeFused, distkv::moe_gemv::THREADS, 1)

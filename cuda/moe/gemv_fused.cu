// Both halves of experts of very few rows (moe/gemv.cuh) in one launch. Each block chooses the experts by
// itself, and the weights of `down` follow those of `gate` without a pause: its slots lie where those of `gate` did.
#include "moe/gemv.cuh"
#include "moe/router.cuh"
#include "driver/atomics.cuh"

namespace distkv {

// Both of the following in one launch.
struct ExpertsBoth {
    ExpertsFew gate, down;
};

namespace few {

// What `down` has of its own beside the List.
struct Downs {
    Part parts[EXPERTS_FEW_CHOSEN];
    uint64_t barriers[2][WARPS];
    uint32_t meetings; // before this launch's
};

// By expert: the rows that have chosen it, a bit each, and where their places begin.
struct Choices {
    uint32_t choosers[EXPERTS_FEW_CHOICES], firsts[EXPERTS_FEW_CHOICES];
};
static_assert(EXPERTS_FEW_CHOOSERS <= WARPS, "a warp a row");
static_assert(sizeof(Choices) <= sizeof(List::sums), "it lies there");

// Places of the experts before this thread's, and in the upper half how many of those have some.
__device__ __forceinline__ uint32_t count_before(const Choices &choices) {
    const uint32_t warp = threadIdx.x / 32, lane = threadIdx.x % 32;
    const auto count = [&](uint32_t expert) { return __popc(choices.choosers[expert]) | (choices.choosers[expert] != 0) << 16; };
    uint32_t earlier = 0, with = count(threadIdx.x);
#pragma unroll
    for (uint32_t other = 0; other + 1 < EXPERTS_FEW_CHOICES / 32; other++) {
        earlier += other < warp ? count(other * 32 + lane) : 0;
    }
    for (uint32_t step = 1; step < 32; step *= 2) {
        const uint32_t other = __shfl_up_sync(ALL, with, step);
        with += lane >= step ? other : 0;
    }
    return __reduce_add_sync(ALL, earlier) + with - count(threadIdx.x);
}

// Waits for the kernel before, and does what `route_few` and `make_list` do, by all threads of a block for itself.
// The memory is idle until the warp that brings weights returns: what that does not need comes behind it, and what
// does not depend on the scores before the wait.
__device__ __forceinline__ void list_choices(const ExpertsBoth &b, List &list, Downs &downs, const Sums &sums) {
    const ExpertsFew &p = b.gate;
    const uint32_t thread = threadIdx.x, row = thread / 32, rows = sums.picks / p.chosen;
    Choices &choices = *reinterpret_cast<Choices *>(&list.sums);
    const auto part_of = [&](const ExpertsFew &half) {
        const uint64_t *const its = half.weights + 2 * min(thread, p.experts - 1);
        return Part{its[0], reinterpret_cast<const float *>(its[1]), 0, 0};
    };
    Part gate = part_of(p), down = part_of(b.down);
    if (thread < EXPERTS_FEW_CHOICES) {
        choices.choosers[thread] = 0;
    }
    __syncthreads();
    begin_kernel();
    uint32_t pick = ALL, expert = 0;
    float share = 0.0f;
    if (row < rows) {
        choose_experts<EXPERTS_FEW_CHOICES / 32>(p, row, [&](uint32_t n, uint32_t picked, float weight) {
            pick = row * p.chosen + n, expert = picked, share = weight;
            atomicOr(&choices.choosers[picked], 1u << row);
        });
    } else if (thread == WARPS * 32) {
        downs.meetings = load_word(p.meeting) >> 16;
    }
    __syncthreads();
    if (thread < EXPERTS_FEW_CHOICES) {
        const uint32_t before = count_before(choices), part = before >> 16;
        choices.firsts[thread] = gate.begin = down.begin = before & 0xffff;
        gate.count = down.count = __popc(choices.choosers[thread]);
        if (gate.count > 0) {
            list.parts[part] = gate, downs.parts[part] = down;
        }
        if (thread + 1 == EXPERTS_FEW_CHOICES) {
            list.count = part + (gate.count > 0);
        }
    }
    __syncthreads();
    if (row == WARPS) {
        return;
    }
    if (pick != ALL) {
        const uint32_t place = choices.firsts[expert] + __popc(choices.choosers[expert] & ((1u << row) - 1));
        list.rows[place] = uint16_t(row), sums.places[pick] = place, sums.shares[pick] = share;
    }
    scale_rows(p, list, rows);
    named_wait(WARPS + 1, WARPS * 32);
}

// Until all blocks have come so far, by the warps that multiply: what they stored before is seen behind it. The
// upper half of `word` counts the times that all have come, as in gemm/chain_relay.cuh.
__device__ __forceinline__ void meet_all(uint32_t *word, uint32_t meetings) {
    named_wait(WARPS + 1, WARPS * 32);
    if (threadIdx.x == 0) {
        fence_stores();
        add_to_word(word, blockIdx.x == 0 ? 0x10000u - (gridDim.x - 1) : 1);
        while (acquire_word(word) >> 16 == meetings) {
        }
    }
    named_wait(WARPS + 1, WARPS * 32);
}

} // namespace few

template <class T, bool PACKED = false> __device__ __forceinline__ void experts_both(const ExpertsBoth &b) {
    using namespace few;
    extern __shared__ __align__(128) uint8_t memory[];
    __shared__ List list;
    __shared__ Downs downs;
    const ExpertsFew &p = b.gate;
    // Made anew where they are used: there are no registers to keep them in.
    const auto gate_slots = [&] { return Slots(item_bytes(p), memory, list.barriers); };
    const auto down_slots = [&] { return Slots(item_bytes(b.down), memory, downs.barriers); };
    const uint32_t picks = count_of(p.rows) * p.chosen;
    const auto behind = [&] { return Sums(b.down, picks, memory + max(p.slots * item_bytes(p), b.down.slots * item_bytes(b.down))); };
    gate_slots().make(p), down_slots().make(b.down);
    list_choices(b, list, downs, behind());
    const Items gates = gate_items(p, list);
    const uint32_t tiles = (b.down.out_features + b.down.tile - 1) / b.down.tile;
    if (threadIdx.x / 32 == WARPS) {
        Bringer bringer(p);
        bringer.bring(p, gates, gate_slots(), 2, p.out_features / 2, [](uint32_t) {});
        const Bringer of_gates = bringer;
        bringer.used = 0;
        uint32_t left = 0; // slots of `gate` that were read for the last time
        const auto make_room = [&](uint32_t slot) {
            for (; left < p.slots && left * item_bytes(p) < (slot + 1) * item_bytes(b.down); left++) {
                of_gates.await_empty(gate_slots(), left);
            }
        };
        for (uint32_t tile = blockIdx.x; tile < tiles; tile += gridDim.x) {
            bringer.bring(b.down, down_items(b.down, downs.parts, list.count, tile), down_slots(), 1, b.down.out_features, make_room);
        }
        return;
    }
    Member<PACKED> member(p);
    open_gates<T, 8>(p, list, gates, gate_slots(), member);
    meet_all(p.meeting, downs.meetings);
    uint32_t parity = 0;
    for (uint32_t tile = blockIdx.x; tile < tiles; tile += gridDim.x) {
        Member<PACKED, 12> next(b.down); // not the same: its x would be kept over the meeting
        next.parity = parity;
        sum_up<T, 8>(b.down, list, down_items(b.down, downs.parts, list.count, tile), down_slots(), next, behind());
        parity = next.parity;
        named_wait(WARPS + 1, WARPS * 32);
    }
}

template <class T> __device__ __forceinline__ void experts_both_packed(const ExpertsBoth &b) { experts_both<T, true>(b); }

} // namespace distkv

// Any grid whose blocks are all resident at once.
DISTKV_KERNELS(experts_both, ExpertsBoth, distkv::few::THREADS, 1)
DISTKV_KERNELS(experts_both_packed, ExpertsBoth, distkv::few::THREADS, 1)

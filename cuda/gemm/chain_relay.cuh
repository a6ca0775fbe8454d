// The relay: a global-memory buffer through which one GEMM of a chain passes its output rows to the next without a
// fence, which takes a microsecond while weights are streaming. An unwritten word holds the sentinel ABSENT, and a
// reader that finds it loads again. The arrival counters only make most of these reloads unnecessary. With more rows
// reloading costs too much, so a *fenced* launch passes rows through the ordinary output buffers and uses only the
// counters, as a grid barrier.
//
// Layout: a header of counters, then two halves. A launch uses one half and resets the other, which the previous launch
// used, to ABSENT. For each GEMM but the first, a half holds x as T [M, in] followed by the sums of squares as f32 [M,
// in / 32]. Launches that share a relay run one after another, each with all its thread blocks co-resident. Fenced
// launches do not advance the launch counter.
//
// No further synchronization is needed. A thread block has all of x only after all producers of x have read their own
// inputs, so a GEMM's inputs may be overwritten once it is done. And each feature of the residual stream is always
// updated by the same thread.
#pragma once
#include "gemm/chain_launch.cuh"
#include "gemm/chain_tile.cuh"
#include "driver/atomics.cuh"

namespace distkv {

// Marks data that is not written yet. As two bf16 or f16 values, or one f32, it is a NaN that no arithmetic produces.
constexpr uint32_t ABSENT = 0xffffffff;
// Ordinary NaNs, stored in place of a result that happens to equal ABSENT, so that no reader spins forever.
constexpr uint32_t NAN_16 = 0x7fff7fff, NAN_32 = 0x7fffffff;
constexpr uint32_t RELAY_HEAD = 128; // bytes of counters before the relay buffer's two halves
// Indices into the relay buffer's header: the launch counter, the bytes used of each half, and two arrival counters per
// GEMM n. Counter 2 n advances when all thread blocks have stored all waves of tiles but the last, which lets the next
// GEMM start early; counter 2 n + 1 when they have stored everything. The counters are separate because a thread block
// without tiles never waits, and could arrive twice at a shared counter before another has arrived once.
constexpr uint32_t RELAY_LAUNCHES = 0, RELAY_USED = 1, RELAY_STORED = 16;

// ---- Sentinel checks and stores ----

__device__ __forceinline__ bool is_absent(float2 v) {
    return __float_as_uint(v.x) == ABSENT || __float_as_uint(v.y) == ABSENT;
}

// Stores four 16-bit elements for the next GEMM, never as the sentinel ABSENT.
__device__ __forceinline__ void relay_store(void *to, uint2 v) {
    v.x = v.x == ABSENT ? NAN_16 : v.x;
    v.y = v.y == ABSENT ? NAN_16 : v.y;
    store_relaxed_2(to, v);
}

__device__ __forceinline__ void relay_store(float *to, float x) {
    store_relaxed(to, __float_as_uint(x) == ABSENT ? NAN_32 : __float_as_uint(x));
}

// ---- Double buffering and arrival counters ----

// Bytes that a GEMM's input (x and its sums of squares) occupies in one half of the relay buffer.
template <uint32_t M>
__device__ __forceinline__ uint32_t relay_bytes(const Linear &p) {
    return M * p.in_features * 2 + M * (p.in_features / UNIT) * 4;
}

// Reads the generation of an arrival counter. The high 16 bits count completed rounds; the low 16 bits count arrivals
// and wrap to 0 with the last one, so no reset is needed. Unlike a parity bit, a generation lets a thread block that
// was delayed for several rounds still see that its round is over.
__device__ __forceinline__ uint32_t relay_count(const LinearChain &c, uint32_t word) {
    return load_relaxed(c.relay + word) >> 16;
}

// Counts this thread block's arrival at the grid-wide counter `word`. Called by one thread per thread block.
__device__ __forceinline__ void relay_arrive(const LinearChain &c, uint32_t word) {
    add_relaxed(c.relay + word, blockIdx.x == 0 ? 0x10000u - (gridDim.x - 1) : 1);
}

// Signals on arrival counter `count` that this thread block has stored its outputs. Run by one thread after a barrier.
__device__ __forceinline__ void relay_stored(const LinearChain &c, uint32_t count) {
    if (c.fenced) {
        fence_gpu();
    }
    relay_arrive(c, RELAY_STORED + count);
}

// The generations (completed rounds) of the grid-wide arrival counters at the start of the launch.
struct RelayStart {
    uint32_t stored[2 * (MAX_GEMMS - 1)];

    __device__ __forceinline__ explicit RelayStart(const LinearChain &c) {
#pragma unroll
        for (uint32_t i = 0; i < 2 * (MAX_GEMMS - 1); i++) {
            stored[i] = relay_count(c, RELAY_STORED + i);
        }
    }

    __device__ __forceinline__ uint32_t of(uint32_t count) const {
        uint32_t found = 0;
#pragma unroll
        for (uint32_t i = 0; i < 2 * (MAX_GEMMS - 1); i++) {
            found = i == count ? stored[i] : found;
        }
        return found;
    }
};

// Waits until all thread blocks have arrived at counter `count`. In a fenced launch their stores are then visible to
// TMA.
__device__ __forceinline__ void relay_wait(const LinearChain &c, const RelayStart &start, uint32_t count) {
    while (load_acquire(c.relay + RELAY_STORED + count) >> 16 == start.of(count)) {
    }
    if (c.fenced) {
        fence_async_proxy_global();
    }
}

// The buffer half that this launch uses. A thread block advances the launch counter only after all its warps read it.
__device__ __forceinline__ uint32_t relay_half_index(const LinearChain &c) { return relay_count(c, RELAY_LAUNCHES) & 1; }

__device__ __forceinline__ uint8_t *relay_half(const LinearChain &c, uint32_t half_index) {
    return reinterpret_cast<uint8_t *>(c.relay) + RELAY_HEAD + uint64_t(half_index) * c.half;
}

// Resets to ABSENT this thread block's share of the buffer half that the previous launch used, and records how many
// bytes this launch uses of the other half. Called by one warp.
template <uint32_t M>
__device__ __forceinline__ void relay_clear(const LinearArgs &a, uint32_t half_index, uint32_t lane) {
    const uint32_t used = a.chain.relay[RELAY_USED + (half_index ^ 1)];
    uint8_t *half = relay_half(a.chain, half_index ^ 1);
    for (uint32_t i = (blockIdx.x * 32 + lane) * 16; i < used; i += gridDim.x * 32 * 16) {
        *reinterpret_cast<uint4 *>(half + i) = {ABSENT, ABSENT, ABSENT, ABSENT};
    }
    if (blockIdx.x == 0 && lane == 0) {
        uint32_t bytes = 0;
        for (uint32_t n = 1; n < a.chain.count; n++) {
            bytes += relay_bytes<M>(a.gemm[n]);
        }
        a.chain.relay[RELAY_USED + half_index] = bytes;
    }
}

} // namespace distkv

// Paged decode attention (MicroAttention of sequences with few query rows): one pass over the KV cache at memory
// bandwidth. attention/decode.cuh defines unit, box and cell.
//
// A persistent thread block processes the work items that attention/decode_plan.cu assigned to it, unit by unit. A
// producer warp loads each unit's K and V into a ring of shared-memory slots (TMA on Hopper, else cp.async). Large
// contiguous reads are fastest, so a box spans as many KV heads of a page as fit. Each consumer warp takes 16 rows of
// every unit, always of the same KV head, and runs its own online softmax; the warps of a KV head merge at the end of
// an item. A sequence that is split over several thread blocks (split-KV) writes its parts to `parts`, for
// attention/decode_merge.cu.
//
// The matmuls are transposed, so that 8 query columns cover a typical GQA group: S^T = K Q^T with 16 keys as the M of
// m16n8k16, then O^T += V^T P^T with 16 elements of head_dim as M. A column is a (query row, head of the group) pair.
//
// Keys and values are T, like the queries, or E4M3, which is upcast in registers. With E4M3, lane l of a quad holds
// elements 4 l .. 4 l + 3 of every 16 of a key (queries are loaded to match), and rows of O^T that are 8 apart are
// adjacent elements.
#include "driver/tma.cuh"
#include "attention/decode.cuh"
#include "driver/e4m3.cuh"

namespace distkv {
namespace {

constexpr uint32_t COLUMNS = 8; // the N of one MMA
// Lazy rescaling: the running maximum is updated only when a score exceeds it by this much (in base 2). Softmax weights
// then stay below 2^8, well within f16's range.
constexpr float RESCALE_THRESHOLD = 8.0f;

// Waits until the previous kernel has written the decode step's queries, keys and values.
__device__ __forceinline__ void wait_for_rows(const Decode &p) {
    if (!p.skip_wait)
        pdl_wait();
}

// This kernel's completion must imply the previous kernel's. One thread block waits to ensure that; the others exit and
// free their SMs for thread blocks that have not started.
__device__ __forceinline__ void pdl_wait_before_exit() {
    if (blockIdx.x + 1 == gridDim.x)
        pdl_wait();
}

// Thread block configuration for KV element type K and head_dim D.
template <class K, uint32_t D> struct Shape {
    static constexpr bool FP8 = sizeof(K) == 1;
    static constexpr uint32_t WARPS = decode_rows(D) / 16; // consumer warps
    static constexpr uint32_t THREADS = WARPS * 32 + 32;
    static constexpr uint32_t ROW = D * sizeof(K);
    static constexpr uint32_t SLOT = decode_rows(D) * ROW; // bytes per ring slot, which holds a K or V tile
    // Shared-memory layout: groups of 8 rows; within a group, slices of WIDTH bytes of each row. The 16-byte chunks of
    // a slice are swizzled as in the tensor map, so ldmatrix has no bank conflicts (two-way conflicts if a row is an
    // odd multiple of 32 bytes, which is not swizzled). Slices are short so that global memory is read almost
    // sequentially.
    static constexpr uint32_t WIDTH = ROW % 128 == 0 ? 128 : ROW % 64 == 0 ? 64 : ROW;
    static constexpr uint32_t CHUNKS = WIDTH / 16; // per row of a slice
    // Floats per column of O in `Shared`, padded so that storing a tile of O^T has no bank conflicts.
    static constexpr uint32_t PITCH = D + 4;

    // Byte offset of a row's 16-byte chunk within a shared-memory ring slot.
    static __device__ __forceinline__ uint32_t at(uint32_t row, uint32_t chunk) {
        const uint32_t swizzle = WIDTH == 128 ? row % 8 : WIDTH == 64 ? row / 2 % 4 : 0;
        return row / 8 * (8 * ROW) + chunk / CHUNKS * (8 * WIDTH) + row % 8 * WIDTH + ((chunk % CHUNKS) ^ swizzle) * 16;
    }
};

// Shared memory that follows the ring of K and V tiles.
template <class K, uint32_t D> struct Shared {
    float o[Shape<K, D>::WARPS][COLUMNS][Shape<K, D>::PITCH];
    float2 state[Shape<K, D>::WARPS][COLUMNS]; // softmax maximum and sum
    uint64_t full[DECODE_SLOTS];
    uint64_t empty[DECODE_SLOTS];
    uint2 cell[DECODE_SLOTS][Shape<K, D>::WARPS]; // per TMA box of a ring slot: first position, visible tokens
};

// A ring slot and the parity of its mbarrier phase.
struct PipelineState {
    uint32_t slot, parity;

    __device__ __forceinline__ void advance(uint32_t slots) {
        if (++slot == slots)
            slot = 0, parity ^= 1;
    }
};

__device__ __forceinline__ DecodeItem load_item(const DecodeItem *from) {
    DecodeItem item;
    static_assert(sizeof(DecodeItem) == 48, "an item is three 16-byte loads");
    const uint4 *words = reinterpret_cast<const uint4 *>(from);
    uint4 *to = reinterpret_cast<uint4 *>(&item);
    to[0] = words[0], to[1] = words[1], to[2] = words[2];
    return item;
}

// ---- Producer warp ----

// The location in the KV pool of a cell (one head's tokens in a TMA box), looked up by one lane of the producer warp.
struct Cell {
    uint32_t row;      // first K row in the pool, in rows of head_dim
    uint32_t position; // position of its first token
    uint32_t tokens;   // tokens visible to some query; 0: the cell is not loaded
};

__device__ __forceinline__ Cell find_cell(const Decode &p, const DecodeItem &item, uint32_t cell) {
    Cell info = {0, 0, 0};
    if (cell >= item.end)
        return info;
    const uint32_t size = p.box_rows / p.heads_per_box, cells = p.block_tokens / size;
    const Page *page = p.pages + item.page + cell / cells;
    const uint32_t offset = cell % cells * size;
    info.row = (page->block * p.block_stride * 2 * p.kv_heads + item.head) * p.block_tokens + offset;
    info.position = page->position + offset;
    const uint32_t filled = page->tokens, last_query = item.position + item.columns / (p.heads / p.kv_heads) - 1;
    uint32_t tokens = filled > offset ? min(filled - offset, size) : 0;
    if (info.position > last_query)
        tokens = 0;
    if (p.window && tokens && info.position + tokens <= window_start(p.window, item.position))
        tokens = 0;
    info.tokens = tokens;
    return info;
}

// Loads one box (consecutive K or V rows, starting at pool row `row`) into shared memory.
template <class K, uint32_t D>
__device__ __forceinline__ void load_box(const Decode &p, uint32_t to, uint32_t row, uint32_t barrier) {
#if __CUDA_ARCH__ >= 900
    tma_load_4d(to, p.kv_map, (p.map_row + row) / 8, barrier);
#else
    constexpr uint32_t CHUNKS = Shape<K, D>::ROW / 16;
    const uint8_t *from = static_cast<const uint8_t *>(p.kv) + uint64_t(row) * Shape<K, D>::ROW;
    for (uint32_t i = threadIdx.x % 32; i < p.box_rows * CHUNKS; i += 32)
        cp_async_16(to + Shape<K, D>::at(i / CHUNKS, i % CHUNKS), from + i * 16);
#endif
}

template <class K, uint32_t D>
__device__ __forceinline__ void produce(const Decode &p, const DecodeItem &first, Shared<K, D> &shared, uint32_t ring) {
    const uint32_t lane = threadIdx.x % 32, cells = decode_rows(D) / p.box_rows, box_bytes = p.box_rows * Shape<K, D>::ROW;
    const uint32_t full = shared_address(shared.full), empty = shared_address(shared.empty);
    PipelineState at = {0, 0};
    // The next work item and its page table entries are looked up while the current KV is being loaded.
    DecodeItem item = first, after = first;
    Cell next = find_cell(p, item, item.begin + lane);
    bool waited = false;
    for (;;) {
        if (item.next != DECODE_NONE)
            after = load_item(p.items + item.next);
        uint32_t base = item.begin;
        do {
            const Cell info = next;
            next = base + 32 < item.end ? find_cell(p, item, base + 32 + lane) : find_cell(p, after, after.begin + lane);
            const uint32_t count = base < item.end ? min(item.end - base, 32u) : 0;
            for (uint32_t i = 0; i < count; i += cells) {
                const bool in_unit = lane - i < cells, loaded = in_unit && info.tokens;
                const uint32_t boxes = __ballot_sync(~0u, loaded);
                if (!waited && __any_sync(~0u, loaded && info.position + info.tokens > item.position)) {
                    wait_for_rows(p);
                    waited = true;
                }
                for (uint32_t value = 0; value < 2; value++) {
                    mbarrier_wait(empty + at.slot * 8, at.parity ^ 1);
                    const uint32_t slot = ring + at.slot * Shape<K, D>::SLOT, barrier = full + at.slot * 8;
                    const uint32_t row = info.row + value * p.kv_heads * p.block_tokens;
                    if (in_unit)
                        shared.cell[at.slot][lane - i] = make_uint2(info.position, info.tokens);
#if __CUDA_ARCH__ >= 900
                    __syncwarp();
                    if (lane == 0)
                        mbarrier_expect_tx(barrier, __popc(boxes) * box_bytes);
                    if (loaded)
                        load_box<K, D>(p, slot + (lane - i) * box_bytes, row, barrier);
#else
                    for (uint32_t left = boxes; left; left &= left - 1) {
                        const uint32_t holder = __ffs(left) - 1;
                        load_box<K, D>(p, slot + (holder - i) * box_bytes, __shfl_sync(~0u, row, holder), barrier);
                    }
                    mbarrier_arrive_cp_async(barrier);
                    __syncwarp();
                    if (lane == 0)
                        mbarrier_arrive(barrier);
#endif
                    at.advance(p.slots);
                }
            }
            base += 32;
        } while (base < item.end);
        if (item.next == DECODE_NONE)
            break;
        item = after;
    }
}

// ---- Consumer warps ----

// The 16 rows of each K or V tile that one consumer warp processes.
template <uint32_t D> struct WarpSlice {
    uint32_t cell;    // index of the cell within the tile
    uint32_t kv_head; // relative to the item's first KV head
    uint32_t token;   // offset in the cell of the first row

    __device__ __forceinline__ WarpSlice(const Decode &p, uint32_t warp) {
        const uint32_t size = p.box_rows / p.heads_per_box;
        cell = warp * 16 / p.box_rows;
        kv_head = warp * 16 % p.box_rows / size;
        token = warp * 16 % p.box_rows % size;
    }
};

// Merges the softmax states in `shared` of the warps that share `kv_head`, for the 8 columns starting at `first`. The
// calling warp handles columns begin, begin + step, and so on.
template <class T, class K, uint32_t D>
__device__ __forceinline__ void merge_warps(const Decode &p, const DecodeItem &item, const Shared<K, D> &shared, uint32_t first,
                                            uint32_t kv_head, uint32_t begin, uint32_t step) {
    // In each cell, `size` consecutive warps process `kv_head`. Warp and head counts are powers of two.
    const uint32_t columns = min(item.columns - first, COLUMNS), cell = p.box_rows / 16, shift = __ffs(p.heads_per_box) - 1;
    const uint32_t size = cell >> shift, splits = Shape<K, D>::WARPS >> shift;
    float *part = part_of(p.parts, blockIdx.x, blockIdx.x == item.first, p.heads_per_box, kv_head, D);
#pragma unroll 2
    for (uint32_t column = begin; column < columns; column += step) {
#pragma unroll
        for (uint32_t base = 0; base < D; base += 128) {
            const uint32_t element = base + threadIdx.x % 32 * 4;
            if (D % 128 && element >= D)
                break;
            uint32_t w = kv_head * size;
            float4 o = *reinterpret_cast<const float4 *>(&shared.o[w][column][element]);
            float2 state = shared.state[w][column];
            for (uint32_t i = 1; i < splits; i++) {
                w = (kv_head + (i >> (__ffs(size) - 1) << shift)) * size + (i & (size - 1));
                add_part(o, state.x, state.y, *reinterpret_cast<const float4 *>(&shared.o[w][column][element]),
                         shared.state[w][column]);
            }
            if (item.parts == 1) {
                finish<T>(p.o, p.lse, head_of(item.row, item.head + kv_head, first + column, p.heads, p.kv_heads), D, element,
                          o, state.x, state.y);
            } else {
                *reinterpret_cast<float4 *>(part + (first + column) * D + element) = o;
                if (element == 0)
                    *state_of(part, first + column, D) = state;
            }
        }
    }
}

// One consumer warp's share of a work item: attends with NT * 8 query columns over all its K and V tiles, then stores
// its softmax state in `shared` and merges it with the other warps of its KV head.
template <class T, class K, uint32_t D, uint32_t NT>
__device__ __forceinline__ void attend(const Decode &p, const DecodeItem &item, Shared<K, D> &shared, uint32_t ring, PipelineState &at) {
    constexpr uint32_t STEPS = D / 16, WARPS = Shape<K, D>::WARPS;
    constexpr bool FP8 = Shape<K, D>::FP8;
    const uint32_t warp = threadIdx.x / 32, lane = threadIdx.x % 32;
    const uint32_t quad = lane / 4, pair = lane % 4 * 2;
    const uint32_t group = p.heads / p.kv_heads, cells = decode_rows(D) / p.box_rows;
    const uint32_t full = shared_address(shared.full), empty = shared_address(shared.empty);
    const WarpSlice<D> slice(p, warp);

    uint32_t q[STEPS][NT][2];
    uint32_t query_position[NT][2]; // query positions of columns `pair` and `pair + 1`
#pragma unroll
    for (uint32_t n = 0; n < NT; n++) {
        const uint32_t column = n * COLUMNS + quad;
        const T *from = static_cast<const T *>(p.qkv) +
                        uint64_t(item.row + column / group) * p.q_stride +
                        ((item.head + slice.kv_head) * group + column % group) * D + (FP8 ? 2 * pair : pair);
#pragma unroll
        for (uint32_t step = 0; step < STEPS; step++)
#pragma unroll
            for (uint32_t half = 0; half < 2; half++)
                q[step][n][half] =
                    column < item.columns ? *reinterpret_cast<const uint32_t *>(from + step * 16 + half * (FP8 ? 2 : 8)) : 0;
#pragma unroll
        for (uint32_t i = 0; i < 2; i++)
            query_position[n][i] = item.position + min(n * COLUMNS + pair + i, item.columns - 1) / group;
    }
    const uint32_t last_query = item.position + item.columns / group - 1;
    const float scale = p.scale * LOG2_E;

    float o[STEPS][NT][4] = {};
    float max[NT][2], sum[NT][2];
#pragma unroll
    for (uint32_t n = 0; n < NT; n++)
        max[n][0] = max[n][1] = NO_SCORE, sum[n][0] = sum[n][1] = 0;

    // Each lane's ldmatrix address. For K the matrices are (tokens 0-7, 8-15) x (low, high chunk); for V, (low, high
    // chunk) x (tokens 0-7, 8-15).
    const uint32_t key_row = warp * 16 + lane % 16, key_chunk = lane / 16;
    const uint32_t value_row = warp * 16 + lane % 8 + lane / 16 * 8, value_chunk = lane / 8 % 2;

    for (uint32_t unit = item.begin; unit < item.end; unit += cells) {
        mbarrier_wait(full + at.slot * 8, at.parity);
        const uint2 cell_info = shared.cell[at.slot][slice.cell];
        const uint32_t first = cell_info.x + slice.token;
        const uint32_t tokens = cell_info.y > slice.token ? min(cell_info.y - slice.token, 16u) : 0;
        uint32_t weights[NT][2];
        if (tokens) {
            const uint32_t keys = ring + at.slot * Shape<K, D>::SLOT;
            // Two accumulators halve the MMA dependency chain. head_dim 256 lacks the registers and uses one.
            float s[NT][2][4] = {};
            uint32_t two[4]; // E4M3: raw key bytes of two MMA steps
#pragma unroll
            for (uint32_t step = 0; step < STEPS; step++) {
                uint32_t k[4];
                if constexpr (FP8) {
                    if (step % 2 == 0)
                        ldmatrix_x4(two, keys + Shape<K, D>::at(key_row, min(step + key_chunk, STEPS - 1)));
                    const uint32_t low = two[step % 2 * 2], high = two[step % 2 * 2 + 1]; // tokens 0-7, 8-15
                    k[0] = upcast_pair<T, 0, 1>(low), k[1] = upcast_pair<T, 0, 1>(high);
                    k[2] = upcast_pair<T, 2, 3>(low), k[3] = upcast_pair<T, 2, 3>(high);
                } else {
                    ldmatrix_x4(k, keys + Shape<K, D>::at(key_row, step * 2 + key_chunk));
                }
#pragma unroll
                for (uint32_t n = 0; n < NT; n++)
                    mma<T>(s[n][D <= 128 ? step % 2 : 0], k, q[step][n][0], q[step][n][1]);
            }
            // head_dim 256 has no registers to find the end of a chunk here, and so masks all keys of one.
            const uint32_t reach = D <= 128 ? window_reach(p.window, first) : p.window & CHUNKED ? 0 : p.window;
            const bool masked = tokens < 16 || first + 15 > item.position || (p.window && last_query - first >= reach);
            float excess = -INFINITY;
#pragma unroll
            for (uint32_t n = 0; n < NT; n++)
#pragma unroll
                for (uint32_t i = 0; i < 4; i++) {
                    float score = (s[n][0][i] + s[n][1][i]) * scale;
                    if (masked) {
                        const uint32_t token = quad + i / 2 * 8, position = first + token;
                        if constexpr (D <= 128) {
                            const bool seen = token < tokens && position <= query_position[n][i % 2] &&
                                              (p.window == 0 || query_position[n][i % 2] - position < window_reach(p.window, position));
                            score = seen ? score : -INFINITY;
                        } else {
                            // head_dim 256 has no registers for `query_position`. Masks are rare: recompute it.
                            const uint32_t query =
                                item.position + min(n * COLUMNS + pair + i % 2, item.columns - 1) / group;
                            // There are none for a division either, so the length of a chunk must be a power of two.
                            const bool seen = token < tokens && position <= query &&
                                              (p.window & CHUNKED ? (query ^ position) < p.window - CHUNKED
                                                                  : p.window == 0 || query - position < p.window);
                            score = seen ? score : -INFINITY;
                        }
                    }
                    s[n][0][i] = score;
                    excess = fmaxf(excess, score - max[n][i % 2]);
                }
            if (__any_sync(~0u, excess > RESCALE_THRESHOLD)) {
#pragma unroll
                for (uint32_t n = 0; n < NT; n++)
#pragma unroll
                    for (uint32_t i = 0; i < 2; i++) {
                        float new_max = fmaxf(max[n][i], fmaxf(s[n][0][i], s[n][0][i + 2]));
#pragma unroll
                        for (uint32_t mask = 4; mask < 32; mask *= 2)
                            new_max = fmaxf(new_max, __shfl_xor_sync(~0u, new_max, mask));
                        const float factor = fast_exp2(max[n][i] - new_max);
                        max[n][i] = new_max;
                        sum[n][i] *= factor;
#pragma unroll
                        for (uint32_t step = 0; step < STEPS; step++)
                            o[step][n][i] *= factor, o[step][n][i + 2] *= factor;
                    }
            }
#pragma unroll
            for (uint32_t n = 0; n < NT; n++) {
                float w[4];
#pragma unroll
                for (uint32_t i = 0; i < 4; i++) {
                    w[i] = fast_exp2(s[n][0][i] - max[n][i % 2]);
                    sum[n][i % 2] += w[i];
                }
                weights[n][0] = transpose(pack<T>(w[0], w[1]));
                weights[n][1] = transpose(pack<T>(w[2], w[3]));
            }
        }
        __syncwarp();
        if (lane == 0)
            mbarrier_arrive(empty + at.slot * 8);
        at.advance(p.slots);

        mbarrier_wait(full + at.slot * 8, at.parity);
        if (tokens) {
            const uint32_t values = ring + at.slot * Shape<K, D>::SLOT;
            // V rows past the last token may hold NaN, which a softmax weight of 0 would not cancel.
            uint32_t keep[2] = {~0u, ~0u};
            if (tokens < 16)
#pragma unroll
                for (uint32_t half = 0; half < 2; half++) {
                    const uint32_t token = half * 8 + pair;
                    keep[half] = (token < tokens ? 0xffffu : 0) | (token + 1 < tokens ? 0xffff0000u : 0);
                }
            uint32_t two[4]; // E4M3: raw value bytes of two MMA steps
#pragma unroll
            for (uint32_t step = 0; step < STEPS; step++) {
                uint32_t v[4];
                if constexpr (FP8) {
                    if (step % 2 == 0)
                        ldmatrix_x4_trans(two, values + Shape<K, D>::at(value_row, min(step + value_chunk, STEPS - 1)));
                    const uint32_t low = two[step % 2], high = two[step % 2 + 2]; // tokens 0-7, 8-15
                    v[0] = upcast_pair<T, 0, 2>(low), v[1] = upcast_pair<T, 1, 3>(low);
                    v[2] = upcast_pair<T, 0, 2>(high), v[3] = upcast_pair<T, 1, 3>(high);
                } else {
                    ldmatrix_x4_trans(v, values + Shape<K, D>::at(value_row, step * 2 + value_chunk));
                }
                v[0] &= keep[0], v[1] &= keep[0], v[2] &= keep[1], v[3] &= keep[1];
#pragma unroll
                for (uint32_t n = 0; n < NT; n++)
                    mma<T>(o[step][n], v, weights[n][0], weights[n][1]);
            }
        }
        __syncwarp();
        if (lane == 0)
            mbarrier_arrive(empty + at.slot * 8);
        at.advance(p.slots);
    }

    const bool alone = p.heads_per_box == WARPS; // no other warp has this KV head
#pragma unroll
    for (uint32_t n = 0; n < NT; n++) {
#pragma unroll
        for (uint32_t i = 0; i < 2; i++) {
            for (uint32_t mask = 4; mask < 32; mask *= 2)
                sum[n][i] += __shfl_xor_sync(~0u, sum[n][i], mask);
            if (quad == 0)
                shared.state[warp][pair + i] = make_float2(max[n][i], sum[n][i]);
#pragma unroll
            for (uint32_t step = 0; step < STEPS; step++) {
                const uint32_t row = step * 16 + (FP8 ? 2 * quad : quad);
                shared.o[warp][pair + i][row] = o[step][n][i];
                shared.o[warp][pair + i][row + (FP8 ? 1 : 8)] = o[step][n][i + 2];
            }
        }
        if (alone) {
            __syncwarp();
            merge_warps<T, K, D>(p, item, shared, n * COLUMNS, slice.kv_head, 0, 1);
            __syncwarp();
        } else {
            sync_threads(WARPS * 32);
            const uint32_t shift = __ffs(p.heads_per_box) - 1;
            merge_warps<T, K, D>(p, item, shared, n * COLUMNS, warp & (p.heads_per_box - 1), warp >> shift, WARPS >> shift);
            sync_threads(WARPS * 32);
        }
    }
}

// Kernel body. A work item has at most NT * 8 query columns.
template <class T, class K, uint32_t D, uint32_t NT> __device__ __forceinline__ void decode(const Decode &p) {
    // TMA's shared-memory swizzle requires 1024-byte alignment.
    extern __shared__ __align__(1024) uint8_t dynamic[];
    Shared<K, D> &shared = *reinterpret_cast<Shared<K, D> *>(dynamic + p.slots * Shape<K, D>::SLOT);
    const uint32_t ring = shared_address(dynamic), warp = threadIdx.x / 32;
    // `decode_plan` wrote the work items before the previous kernel ran, so they can be read before `pdl_wait`.
    const DecodeItem first = load_item(p.items + blockIdx.x);
#if __CUDA_ARCH__ >= 900
    if (threadIdx.x == Shape<K, D>::WARPS * 32)
        prefetch_tensor_map(p.kv_map);
#endif
    if (threadIdx.x < p.slots) {
        // Without TMA, each of the 32 producer lanes also arrives once for its cp.async copies.
#if __CUDA_ARCH__ >= 900
        mbarrier_init(shared_address(shared.full + threadIdx.x), 1);
#else
        mbarrier_init(shared_address(shared.full + threadIdx.x), 33);
#endif
        mbarrier_init(shared_address(shared.empty + threadIdx.x), Shape<K, D>::WARPS);
        mbarrier_init_fence();
    }
    __syncthreads();
    pdl_launch_dependents();
    if (first.columns == 0) {
        wait_for_rows(p), pdl_wait_before_exit();
        return;
    }
    if (warp == Shape<K, D>::WARPS) {
        produce<K, D>(p, first, shared, ring);
        pdl_wait_before_exit();
        return;
    }
    wait_for_rows(p);
    PipelineState at = {0, 0};
    for (DecodeItem item = first;; item = load_item(p.items + item.next)) {
        if (NT == 1 || item.columns <= COLUMNS)
            attend<T, K, D, 1>(p, item, shared, ring, at);
        else
            attend<T, K, D, NT>(p, item, shared, ring, at);
        if (item.next == DECODE_NONE)
            break;
    }
}

} // namespace
} // namespace distkv

// Entry points.
// The launch bounds of the `narrow` kernels (at most 8 columns) exceed their thread count to cap register use. A thread
// block of attention/decode_merge.cu can then wait on the same SM, and does not delay the first loads of the kernel
// after it.
#define DECODE(NAME, T, K, D)                                                                                          \
    extern "C" __global__ void __launch_bounds__(distkv::Shape<K, D>::THREADS, 1)                                      \
        attention_decode_d##D##_##NAME(const __grid_constant__ distkv::Decode p) {                                     \
        distkv::decode<T, K, D, 2>(p);                                                                                 \
    }                                                                                                                  \
    extern "C" __global__ void __launch_bounds__(D <= 128 ? 512 : 384, 1)                                              \
        attention_decode_narrow_d##D##_##NAME(const __grid_constant__ distkv::Decode p) {                              \
        distkv::decode<T, K, D, 1>(p);                                                                                 \
    }
#define DECODE_ALL(D)                                                                                                  \
    DECODE(bf16, __nv_bfloat16, __nv_bfloat16, D)                                                                      \
    DECODE(f16, __half, __half, D)                                                                                     \
    DECODE(fp8_bf16, __nv_bfloat16, distkv::E4m3, D)
DECODE_ALL(64)
DECODE_ALL(80)
DECODE_ALL(96)
DECODE_ALL(128)
DECODE_ALL(256)

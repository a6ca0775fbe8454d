// Load balancing (stream-K style) for attention/decode.cu. The work units (KV tiles) of all decoding sequences and KV
// head groups are concatenated and divided into equal ranges, one per thread block. A range becomes a linked list of
// work items, one per (sequence, head group) in it. A sequence that crosses a range boundary is merged afterwards.
//
// Launch: one thread block of 1024 threads.
#include "attention/decode.cuh"

namespace distkv {
namespace {

constexpr uint32_t THREADS = 1024;

// Warp-wide 32-ary search: returns the first of `count` pages that satisfies the monotonic `pred`, or `count`.
template <class F> __device__ __forceinline__ uint32_t first_page(uint32_t count, F pred) {
    const uint32_t lane = threadIdx.x % 32;
    uint32_t low = 0, high = count; // the result is in low ..= high
    while (low < high) {
        const uint32_t step = (high - low + 31) / 32;
        const uint32_t at = low + lane * step + step - 1; // the last page of this lane's interval
        const uint32_t found = __ballot_sync(~0u, at >= high || pred(at));
        // The result is in the first interval whose last page matches.
        const uint32_t hit = found ? __ffs(found) - 1 : 32;
        const uint32_t base = low;
        low = min(base + hit * step, high);
        high = min(base + hit * step + step - 1, high);
    }
    return low;
}

// Finds the range of cells (token ranges within a page) visible to some query of the sequence. Called by a whole warp.
__device__ __forceinline__ DecodeSpan visible(const DecodePlan &p, const Seq &seq) {
    const Page *pages = p.pages + seq.page;
    const uint32_t last_query = seq.position + seq.rows - 1;
    const auto is_after = [&](uint32_t i) { return pages[i].position > last_query; };
    const uint32_t oldest = window_start(p.window, seq.position);
    const auto inside = [&](uint32_t i) { return pages[i].position + pages[i].tokens > oldest; };
    // Usually no page starts after the queries and none is outside the window, so neither search runs.
    uint32_t end = seq.pages;
    if (end && is_after(end - 1))
        end = first_page(end, is_after);
    uint32_t begin = 0;
    if (p.window && end && !inside(0))
        begin = first_page(end, inside);
    DecodeSpan span = {0, seq.page + begin, 0, 0};
    if (begin < end) {
        const uint32_t seen = min(pages[end - 1].tokens, last_query - pages[end - 1].position + 1);
        const uint32_t size = p.box_rows / p.heads_per_box; // tokens of a cell
        span.end = (end - begin - 1) * (p.block_tokens / size) + (seen + size - 1) / size;
        // Skip the first page's tokens that precede the window, in whole cells.
        if (oldest > pages[begin].position)
            span.begin = min((oldest - pages[begin].position) / size, span.end);
    }
    return span;
}

// Work units (KV tiles) in a span. At least 1: a sequence without keys must still write its partial (0, -inf).
__device__ __forceinline__ uint32_t cost(const DecodeSpan &span, uint32_t cells) {
    return max((span.end - span.begin + cells - 1) / cells, 1u);
}

struct Partition {
    const DecodePlan &p;
    const DecodeSpan *spans;
    uint32_t seqs;
    uint64_t total;       // work units (KV tiles) of all sequences and head groups
    uint64_t blocks;      // thread blocks that get work
    uint32_t head_groups; // groups of `heads_per_box` KV heads
    uint32_t cells;       // cells per work unit
    uint32_t *cuts;       // counts the sequences that are split over thread blocks

    __device__ __forceinline__ uint32_t begin_of(uint64_t block) const { return uint32_t(block * total / blocks); }
    __device__ __forceinline__ uint32_t block_of(uint64_t unit) const { return uint32_t(((unit + 1) * blocks - 1) / total); }

    // Binary search for the sequence that contains work unit (KV tile) `unit`.
    __device__ __forceinline__ uint32_t seq_of(uint32_t unit) const {
        uint32_t low = 0, high = seqs;
        while (high - low > 1) {
            const uint32_t middle = (low + high) / 2;
            if (uint64_t(spans[middle].before) * head_groups <= unit)
                low = middle;
            else
                high = middle;
        }
        return low;
    }

    // Writes items[at]: the work item of thread block `block` that starts at work unit `unit`.
    __device__ __forceinline__ void write(uint32_t at, uint32_t unit, uint32_t block) const {
        const uint32_t s = seq_of(unit);
        const Seq seq = p.seqs[s];
        const DecodeSpan span = spans[s];
        const uint32_t length = cost(span, cells);
        const uint32_t head = (unit - span.before * head_groups) / length;
        const uint32_t start = span.before * head_groups + head * length, stop = min(start + length, begin_of(block + 1));
        DecodeItem item = {};
        item.row = seq.row;
        item.columns = seq.rows * (p.heads / p.kv_heads);
        item.position = seq.position;
        item.head = head * p.heads_per_box;
        item.page = span.page;
        item.begin = span.begin + (unit - start) * cells;
        item.end = min(span.begin + (stop - start) * cells, span.end);
        item.first = block_of(start);
        item.parts = block_of(start + length - 1) - item.first + 1;
        item.next = DECODE_NONE;
        if (stop < begin_of(block + 1))
            item.next = p.grid + (head + 1 < head_groups ? s * head_groups + head + 1 : seq_of(stop) * head_groups);
        const uint4 *from = reinterpret_cast<const uint4 *>(&item);
        uint4 *to = reinterpret_cast<uint4 *>(static_cast<DecodeItem *>(p.items) + at);
        to[0] = from[0], to[1] = from[1], to[2] = from[2];
        if (unit == start && item.parts > 1)
            static_cast<DecodeSplit *>(p.cuts)[1 + atomicAdd(cuts, 1)] = {item.row, item.columns, item.head, item.first,
                                                                          item.parts};
    }
};

// Exclusive prefix sum of `value` over the thread block; `sum` receives the total.
__device__ __forceinline__ uint32_t block_exclusive_scan(uint32_t value, uint32_t *warps, uint32_t &sum) {
    const uint32_t lane = threadIdx.x % 32, warp = threadIdx.x / 32;
    uint32_t inclusive = value;
#pragma unroll
    for (uint32_t step = 1; step < 32; step *= 2) {
        const uint32_t other = __shfl_up_sync(~0u, inclusive, step);
        inclusive += lane >= step ? other : 0;
    }
    if (lane == 31)
        warps[warp] = inclusive;
    __syncthreads();
    uint32_t before = 0;
    sum = 0;
    for (uint32_t w = 0; w < THREADS / 32; w++) {
        before += w < warp ? warps[w] : 0;
        sum += warps[w];
    }
    __syncthreads();
    return before + inclusive - value;
}

} // namespace
} // namespace distkv

extern "C" __global__ void __launch_bounds__(1024, 1) decode_plan(const __grid_constant__ distkv::DecodePlan p) {
    using namespace distkv;
    __shared__ uint32_t warps[THREADS / 32];
    __shared__ uint32_t cuts;
    const uint32_t cells = decode_rows(p.head_dim) / p.box_rows;
    if (threadIdx.x == 0)
        cuts = 0;
    DecodeSpan *spans = static_cast<DecodeSpan *>(p.spans);
    DecodeItem *items = static_cast<DecodeItem *>(p.items);
    const uint32_t seqs = p.step->seqs, group = p.heads / p.kv_heads, head_groups = p.kv_heads / p.heads_per_box;

    for (uint32_t s = threadIdx.x / 32; s < seqs; s += THREADS / 32) {
        const Seq seq = p.seqs[s];
        DecodeSpan span = {0, 0, 0, 0};
        if (is_decode(seq, group) && seq.rows)
            span = visible(p, seq);
        if (threadIdx.x % 32 == 0)
            spans[s] = span;
    }
    __syncthreads();

    uint32_t before = 0;
    for (uint32_t base = 0; base < seqs; base += THREADS) {
        const uint32_t s = base + threadIdx.x;
        uint32_t length = 0, sum;
        if (s < seqs) {
            const Seq seq = p.seqs[s];
            length = is_decode(seq, group) && seq.rows ? cost(spans[s], cells) : 0;
        }
        const uint32_t at = before + block_exclusive_scan(length, warps, sum);
        if (s < seqs)
            spans[s].before = at;
        before += sum;
    }
    if (threadIdx.x == 0)
        spans[seqs].before = before;
    __syncthreads();

    Partition partition = {p, spans, seqs, uint64_t(before) * head_groups, 0, head_groups, cells, &cuts};
    partition.blocks = min(uint64_t(p.grid), (partition.total + p.min_units - 1) / p.min_units);
    for (uint32_t block = threadIdx.x; block < p.grid; block += THREADS) {
        if (block < partition.blocks)
            partition.write(block, partition.begin_of(block), block);
        else
            items[block] = {}; // columns = 0: no work
    }
    // The remaining work items start where a (sequence, head group) starts inside a thread block's range of KV tiles.
    for (uint32_t i = threadIdx.x; i < seqs * head_groups; i += THREADS) {
        const uint32_t s = i / head_groups, length = spans[s + 1].before - spans[s].before;
        const uint32_t unit = spans[s].before * head_groups + i % head_groups * length;
        if (length) {
            const uint32_t block = partition.block_of(unit);
            if (partition.begin_of(block) != unit)
                partition.write(p.grid + i, unit, block);
        }
    }
    __syncthreads();
    if (threadIdx.x == 0)
        static_cast<DecodeSplit *>(p.cuts)[0].row = cuts;
}

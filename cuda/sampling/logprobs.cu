// Log-probabilities of a sampled or given token and of the most likely tokens.
#include "driver/cluster.cuh"
#include "driver/rows.cuh"
#include "sampling/token_key.cuh"
#include "sampling/token_weight.cuh"

namespace distkv {

// Upper limit of `top_logprobs`.
constexpr uint32_t MAX_TOP = 20;
constexpr uint32_t NOT_REQUESTED = ~0u, NOT_GIVEN = ~0u;
constexpr uint32_t MAX_BLOCKS = 16; // per cluster

// A thread block's slice of a row of logits. `each` always gives a thread the same tokens.
struct Share {
    const float *logits;
    uint32_t begin, whole, end; // vectorized up to `whole`

    __device__ __forceinline__ Share(const float *logits, uint32_t vocab, uint32_t rank, uint32_t blocks)
        : logits(logits) {
        const uint32_t share = ((vocab + blocks - 1) / blocks + 3) / 4 * 4;
        begin = min(rank * share, vocab);
        end = min(begin + share, vocab);
        whole = is_aligned(logits) ? begin + (end - begin) / 4 * 4 : begin;
    }

    template <class F>
    __device__ __forceinline__ void each(F f) const {
#pragma unroll 4
        for (uint32_t i = begin + threadIdx.x * 4; i < whole; i += blockDim.x * 4) {
            float x[4];
            load(logits + i, x);
#pragma unroll
            for (uint32_t j = 0; j < 4; j++) {
                f(x[j], i + j);
            }
        }
        for (uint32_t i = whole + threadIdx.x; i < end; i += blockDim.x) {
            f(logits[i], i);
        }
    }
};

// Merges the thread blocks' lists of most likely tokens into the row's top `count`; each thread ranks one token. Called
// by all threads of cluster rank 0.
__device__ __forceinline__ void merge_top(const Logprobs &p, uint64_t row, uint32_t count, double normalizer,
                                          const uint64_t *local_top, uint32_t blocks) {
    __shared__ uint64_t all[MAX_BLOCKS * MAX_TOP];
    for (uint32_t i = threadIdx.x; i < blocks * count; i += blockDim.x) {
        all[i] = read_peer(local_top + i % count, i / count);
    }
    __syncthreads();
    for (uint32_t i = threadIdx.x; i < blocks * count; i += blockDim.x) {
        const uint64_t key = all[i];
        uint32_t before = 0;
        for (uint32_t j = 0; j < blocks * count; j++) {
            before += all[j] > key ? 1 : 0;
        }
        // A thread block with fewer tokens pads its list with zeros.
        if (key != 0 && before < count) {
            p.top_tokens[row * MAX_TOP + before] = key_token(key);
            p.top[row * MAX_TOP + before] = float(double(key_logit(key)) * p.scales[row] - normalizer);
        }
    }
}

// Sum over the thread block. All threads must call it, each time with other `parts`. Thread 0 sets `total`.
__device__ __forceinline__ void block_sum(uint64_t x, uint64_t (&parts)[32], uint64_t &total) {
    const uint32_t lane = threadIdx.x % 32;
    x = warp_sum(x);
    if (lane == 0) {
        parts[threadIdx.x / 32] = x;
    }
    __syncthreads();
    x = warp_sum(lane < blockDim.x / 32 ? parts[lane] : 0);
    if (threadIdx.x == 0) {
        total = x;
    }
}

__device__ __forceinline__ void logprobs_row(const Logprobs &p, uint32_t row, uint32_t rank, uint32_t blocks) {
    __shared__ uint64_t largest, mass, ahead, mass_parts[32], ahead_parts[32], top[MAX_TOP];
    __shared__ float own_logit;
    const uint32_t count = min(min(p.counts[row], MAX_TOP), p.vocab), lane = threadIdx.x % 32;
    const Share share(p.logits + uint64_t(row) * p.stride, p.vocab, rank, blocks);
    Best best;
    share.each([&](float x, uint32_t token) { best.take(x, token); });
    uint64_t candidate = best.key();
    uint64_t key = block_max(candidate);
    if (threadIdx.x == 0) {
        largest = key;
    }
    cluster_sync();
    key = warp_max(lane < blocks ? read_peer(&largest, lane) : 0);
    if (key == NOT_FINITE) {
        if (rank == 0 && threadIdx.x == 0) {
            p.chosen[row] = NAN;
        }
        if (rank == 0 && threadIdx.x < count) {
            p.top_tokens[uint64_t(row) * MAX_TOP + threadIdx.x] = 0;
            p.top[uint64_t(row) * MAX_TOP + threadIdx.x] = NAN;
        }
        return;
    }
    const float max = key_logit(key), scale = p.scales[row];
    uint64_t sum = 0;
    share.each([&](float x, uint32_t) { sum += mass_of(weight_exp(__fmul_rn(__fsub_rn(x, max), scale))); });
    block_sum(sum, mass_parts, mass);
    // A pass of its own, because one for both sums spills registers.
    const uint32_t own = p.given[row] != NOT_GIVEN ? p.given[row] : p.tokens[row];
    const uint64_t own_key = token_key(own < p.vocab ? share.logits[own] : NAN, own);
    uint32_t likelier = 0;
    share.each([&](float x, uint32_t token) { likelier += token_key(x, token) > own_key ? 1 : 0; });
    block_sum(likelier, ahead_parts, ahead);
    if (threadIdx.x == 0) {
        own_logit = key_logit(own_key);
    }
    // Extract this thread block's top tokens one at a time. Only the thread that held the last one rescans its logits.
    for (uint32_t i = 0; i < count; i++) {
        const uint64_t next = block_max(candidate);
        if (threadIdx.x == 0) {
            top[i] = next;
        }
        if (candidate == next && next != 0) {
            candidate = 0;
            share.each([&](float x, uint32_t token) {
                const uint64_t other = token_key(x, token);
                candidate = other < next && other > candidate ? other : candidate;
            });
        }
    }
    cluster_sync();
    if (rank != 0) {
        return;
    }
    sum = warp_sum(lane < blocks ? read_peer(&mass, lane) : 0);
    likelier = uint32_t(warp_sum(lane < blocks ? read_peer(&ahead, lane) : 0));
    const double normalizer = double(max) * scale + log(double(sum) / double(MASS_OF_ONE));
    if (threadIdx.x == 0) {
        p.chosen[row] = float(double(own_logit) * scale - normalizer);
        p.ranks[row] = likelier + 1;
    }
    if (count > 0) {
        merge_top(p, row, count, normalizer, top, blocks);
    }
}

} // namespace distkv

// Grid: one cluster of up to MAX_BLOCKS per row along x; rows are strided over y.
extern "C" __global__ void __launch_bounds__(1024) logprobs(const __grid_constant__ distkv::Logprobs p) {
    using namespace distkv;
    const uint32_t rows = begin_kernel(p.rows), rank = cluster_rank(), blocks = cluster_blocks();
    for (uint32_t row = blockIdx.y; row < rows; row += gridDim.y) {
        if (p.counts[row] != NOT_REQUESTED) {
            logprobs_row(p, row, rank, blocks);
            // No thread block may continue or exit while a peer reads its shared memory.
            cluster_sync();
        }
    }
}

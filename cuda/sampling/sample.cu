// Sort-free sampling of one token per row: logit bias, penalties, temperature, min_p, top_k, top_p, then the draw. The
// result, including tie-breaking and summation order, matches src/model/sampler.
//
// Every truncation keeps a prefix of the tokens in *weight order*: higher weight first, ties by lower token id. So each
// reduces to finding where the cumulative count or probability mass reaches a threshold, which is a radix select over
// the bits of the weights. A small candidate set is also sampled in weight order (another radix select); a large one in
// vocabulary order.
#include "driver/cluster.cuh"
#include "driver/rows.cuh"
#include "sampling/token_key.cuh"
#include "sampling/token_weight.cuh"

namespace distkv {

// Temperatures below this mean greedy sampling.
constexpr float GREEDY_BELOW = 1e-5f;
// A top_p nucleus of at most this many tokens is sampled in order of decreasing probability.
constexpr uint64_t SORTED_NUCLEUS = 512;
// Radix select digits of `weight_key`, most significant first: the exponent and two more bits, then 7 bits at a time.
constexpr uint32_t BINS = 256, FIRST_SHIFT = 21, DIGIT_BITS = 7, DIGITS = 1 << DIGIT_BITS;
constexpr uint32_t NO_TOKEN = ~0u;
// Logit of a token that the mask forbids: below any logit that is merely biased down, yet finite after penalties.
constexpr float MASKED_LOGIT = -1.0e36f;

struct Histogram {
    uint64_t mass[BINS];
    uint32_t count[BINS];

    // Called by all threads.
    __device__ __forceinline__ void clear() {
        for (uint32_t i = threadIdx.x; i < BINS; i += blockDim.x) {
            mass[i] = 0;
            count[i] = 0;
        }
    }

    // The 64-bit sum uses two 32-bit atomics, because shared memory has no native 64-bit add.
    __device__ __forceinline__ void add(uint32_t bin, uint64_t more) {
        uint32_t *words = reinterpret_cast<uint32_t *>(&mass[bin]);
        const uint32_t low = uint32_t(more), before = atomicAdd(words, low);
        const uint32_t high = uint32_t(more >> 32) + (before + low < before ? 1 : 0);
        if (high != 0) {
            atomicAdd(words + 1, high);
        }
        atomicAdd(&count[bin], 1);
    }
};

// A position in the tokens ordered by decreasing probability: the `ties` tokens with weight_key >> shift == prefix,
// which are equally likely. They are preceded by `count` tokens with a total probability mass of `mass`.
struct Cutoff {
    uint64_t mass, tie_mass;
    uint32_t count, prefix, shift, ties;

    // Number of tied tokens at which the cumulative probability mass reaches `need`, which must fall within them.
    __device__ __forceinline__ uint64_t ties_to(uint64_t need) const {
        return (need - mass + tie_mass - 1) / tie_mass;
    }
    __device__ __forceinline__ uint64_t mass_with(uint64_t taken) const { return mass + taken * tie_mass; }
};

struct Shared {
    // Read by peer thread blocks, so double-buffered: a cluster barrier separates reading a buffer from reusing it.
    Histogram digit[2];
    uint64_t key[2], sum[2];
    uint32_t token[2];
    // The whole row's histogram of the first radix digit, and its totals, replicated in each thread block.
    Histogram first;
    uint64_t mass;
    uint32_t count;
    // Private to the thread block.
    uint64_t warp_mass[32];
    uint32_t warp_count[32];
    Cutoff cutoff;
};

// A thread block's slice of one row of logits. The methods are collective: all threads of the cluster must call them.
struct Slice {
    float *item;    // logits, later overwritten by unnormalized probabilities
    uint32_t begin; // its first token
    uint32_t count;
    uint32_t rank, blocks;
    uint32_t phase;
    Shared &shared;

    // Publishes the double-buffered fields of `Shared` to the cluster, then flips them. Returns the published index.
    __device__ __forceinline__ uint32_t exchange() {
        const uint32_t now = phase;
        cluster_sync();
        phase ^= 1;
        return now;
    }

    __device__ __forceinline__ uint64_t largest(uint64_t key) {
        key = block_max(key);
        if (threadIdx.x == 0) {
            shared.key[phase] = key;
        }
        const uint32_t now = exchange(), lane = threadIdx.x % 32;
        return warp_max(lane < blocks ? read_peer(&shared.key[now], lane) : 0);
    }

    // `allowed`: one bit per token, or null.
    template <uint32_t W>
    __device__ __forceinline__ void copy(const float *logits, const uint32_t *allowed, uint32_t from, uint32_t to, Best &best) {
#pragma unroll 4
        for (uint32_t i = from + threadIdx.x * W; i < to; i += blockDim.x * W) {
            float x[W];
            load(logits + i, x);
            if (allowed != nullptr) {
#pragma unroll
                for (uint32_t j = 0; j < W; j++) {
                    const uint32_t token = begin + i + j;
                    best.poison += x[j] * 0.0f;
                    x[j] = allowed[token / 32] >> token % 32 & 1 ? x[j] : MASKED_LOGIT;
                }
            }
            store(item + i, x);
#pragma unroll
            for (uint32_t j = 0; j < W; j++) {
                best.take(x[j], begin + i + j);
            }
        }
    }

    // Copies this slice of the row's logits and applies the token mask, biases and penalties. Returns the `token_key`
    // of the largest logit that this thread saw.
    __device__ __forceinline__ uint64_t take(const Sample &p, uint32_t r, const SampleRow &row) {
        const float *logits = p.logits + uint64_t(r) * p.stride;
        const uint32_t *allowed = row.mask != 0 ? p.masks + uint64_t(row.mask - 1) * ((p.vocab + 31) / 32) : nullptr;
        const uint32_t whole = is_aligned(logits) ? count / 4 * 4 : 0;
        Best best;
        copy<4>(logits + begin, allowed, 0, whole, best);
        copy<1>(logits + begin, allowed, whole, count, best);
        if (row.entries == 0) {
            return best.key();
        }
        __syncthreads();
        for (uint32_t i = threadIdx.x; i < row.entries; i += blockDim.x) {
            const SampleEntry entry = p.entries[row.entry + i];
            const uint32_t at = entry.token - begin;
            if (at < count) {
                float x = __fadd_rn(item[at], entry.bias);
                if (entry.seen != 0) {
                    x = x > 0.0f ? __fdiv_rn(x, row.repetition) : __fmul_rn(x, row.repetition);
                }
                if (entry.generated > 0) {
                    x = __fsub_rn(x, __fadd_rn(__fmul_rn(row.frequency, float(entry.generated)), row.presence));
                }
                item[at] = x;
            }
        }
        __syncthreads();
        // A row with a non-finite logit stays flagged, whatever was added to it.
        Best changed;
        changed.poison = best.poison;
        for (uint32_t i = threadIdx.x; i < count; i += blockDim.x) {
            changed.take(item[i], begin + i);
        }
        return changed.key();
    }

    // Turns logits into unnormalized probabilities and applies min_p. `counted`: also builds the first radix histogram.
    __device__ __forceinline__ void compute_weights(float max, const SampleRow &row, bool counted) {
        const float scale = __fdiv_rn(1.0f, row.temperature);
        shared.digit[phase].clear();
        __syncthreads();
        for (uint32_t i = threadIdx.x * 4; i < count; i += blockDim.x * 4) {
            float x[4];
            load(item + i, x);
#pragma unroll
            for (uint32_t j = 0; j < 4; j++) {
                x[j] = weight_exp(__fmul_rn(__fsub_rn(x[j], max), scale));
                // Pad the slice with zeros to a whole vector.
                x[j] = x[j] < row.min_p || i + j >= count ? 0.0f : x[j];
                if (counted && has_mass(x[j])) {
                    shared.digit[phase].add(weight_key(x[j]) >> FIRST_SHIFT, mass_of(x[j]));
                }
            }
            store(item + i, x);
        }
        if (!counted) {
            __syncthreads();
            return;
        }
        uint64_t mass;
        uint32_t tokens;
        gather(BINS, exchange(), mass, tokens);
        // Except for the totals, each thread reads back only the bin that it wrote.
        if (threadIdx.x < BINS) {
            shared.first.mass[threadIdx.x] = mass;
            shared.first.count[threadIdx.x] = tokens;
        }
        exclusive_scan(BINS, mass, tokens);
        if (threadIdx.x == BINS - 1) {
            shared.mass = mass + shared.first.mass[BINS - 1];
            shared.count = tokens + shared.first.count[BINS - 1];
        }
        __syncthreads();
    }

    // Sums this thread's histogram bin over the cluster. Thread 0 has the highest bin.
    __device__ __forceinline__ void gather(uint32_t bins, uint32_t now, uint64_t &mass, uint32_t &tokens) const {
        mass = 0;
        tokens = 0;
        if (threadIdx.x < bins) {
            const uint32_t bin = bins - 1 - threadIdx.x;
            for (uint32_t peer = 0; peer < blocks; peer++) {
                mass += read_peer(&shared.digit[now].mass[bin], peer);
                tokens += read_peer(&shared.digit[now].count[bin], peer);
            }
        }
    }

    // Exclusive prefix sum of probability `mass` and `tokens` over the histogram bins, one per thread.
    __device__ __forceinline__ void exclusive_scan(uint32_t bins, uint64_t &mass, uint32_t &tokens) {
        const uint32_t warp = threadIdx.x / 32;
        if (threadIdx.x < bins) {
            const uint64_t mass_to = warp_prefix(mass);
            const uint32_t tokens_to = warp_prefix(tokens);
            if (threadIdx.x % 32 == 31) {
                shared.warp_mass[warp] = mass_to;
                shared.warp_count[warp] = tokens_to;
            }
            mass = mass_to - mass;
            tokens = tokens_to - tokens;
        }
        __syncthreads();
        if (threadIdx.x < bins) {
            for (uint32_t i = 0; i < warp; i++) {
                mass += shared.warp_mass[i];
                tokens += shared.warp_count[i];
            }
        }
    }

    // Refines `cutoff` by one radix digit, to the histogram bin in which the token count or probability mass reaches
    // `need`. Each thread passes one bin, highest first.
    __device__ __forceinline__ void narrow(uint32_t bins, uint64_t mass, uint32_t tokens, bool by_count, uint64_t need,
                                           uint32_t digit_bits, Cutoff &cutoff) {
        const uint64_t bin_mass = mass;
        const uint32_t bin_tokens = tokens;
        exclusive_scan(bins, mass, tokens);
        mass += cutoff.mass;
        tokens += cutoff.count;
        const uint64_t from = by_count ? tokens : mass, size = by_count ? bin_tokens : bin_mass;
        if (threadIdx.x < bins && from < need && need <= from + size) {
            const uint32_t digit = bins - 1 - threadIdx.x;
            const uint32_t prefix = cutoff.prefix << digit_bits | digit;
            shared.cutoff = {mass, bin_mass, tokens, prefix, cutoff.shift - digit_bits, bin_tokens};
        }
        __syncthreads();
        cutoff = shared.cutoff;
    }

    // Radix select: finds where the cumulative token count or probability mass, most likely token first, reaches `need`
    // (from 1 to the row's total).
    __device__ __forceinline__ Cutoff seek(bool by_count, uint64_t need) {
        uint64_t mass = 0;
        uint32_t tokens = 0;
        if (threadIdx.x < BINS) {
            mass = shared.first.mass[threadIdx.x];
            tokens = shared.first.count[threadIdx.x];
        }
        Cutoff cutoff{0, 0, 0, 0, FIRST_SHIFT + 8, 0};
        narrow(BINS, mass, tokens, by_count, need, 8, cutoff);
        while (cutoff.shift > 0 && cutoff.ties > 1) {
            const uint32_t shift = cutoff.shift - DIGIT_BITS;
            shared.digit[phase].clear();
            __syncthreads();
            for (uint32_t i = threadIdx.x * 4; i < count; i += blockDim.x * 4) {
                float x[4];
                load(item + i, x);
#pragma unroll
                for (uint32_t j = 0; j < 4; j++) {
                    if (has_mass(x[j]) && weight_key(x[j]) >> cutoff.shift == cutoff.prefix) {
                        shared.digit[phase].add(weight_key(x[j]) >> shift & (DIGITS - 1), mass_of(x[j]));
                    }
                }
            }
            gather(DIGITS, exchange(), mass, tokens);
            narrow(DIGITS, mass, tokens, by_count, need, DIGIT_BITS, cutoff);
        }
        cutoff.tie_mass /= cutoff.ties;
        return cutoff;
    }

    // Finds the first token in vocabulary order at which the cumulative `measure(weight, token)` reaches
    // `need_of(total)`. One thread of the cluster calls `found(token)`.
    template <class M, class N, class F>
    __device__ __forceinline__ void find(M measure, N need_of, F found) {
        const uint32_t warps = blockDim.x / 32, warp = threadIdx.x / 32, lane = threadIdx.x % 32;
        const uint32_t segment = ((count + warps - 1) / warps + 31) / 32 * 32;
        const uint32_t from = min(warp * segment, count), to = min(from + segment, count);
        uint64_t warp_total = 0;
        for (uint32_t i = from + lane; i < to; i += 32) {
            warp_total += measure(item[i], begin + i);
        }
        warp_total = warp_sum(warp_total);
        if (lane == 0) {
            shared.warp_mass[warp] = warp_total;
        }
        __syncthreads();
        const uint64_t other = lane < warps ? shared.warp_mass[lane] : 0;
        uint64_t sum = warp_sum(other), left = warp_sum(lane < warp ? other : 0);
        if (threadIdx.x == 0) {
            shared.sum[phase] = sum;
        }
        const uint32_t now = exchange();
        const uint64_t peer = lane < blocks ? read_peer(&shared.sum[now], lane) : 0;
        sum = warp_sum(peer);
        left += warp_sum(lane < rank ? peer : 0);
        const uint64_t need = need_of(sum);
        if (left >= need || need > left + warp_total) {
            return;
        }
        // Only the warp whose segment contains the token gets here.
        for (uint32_t i = from; i < to; i += 32) {
            const uint64_t here = i + lane < to ? measure(item[i + lane], begin + i + lane) : 0;
            const uint64_t reached = left + warp_prefix(here);
            const uint32_t past = __ballot_sync(0xffffffff, reached >= need);
            if (past != 0) {
                if (lane == __ffs(past) - 1) {
                    found(begin + i + lane);
                }
                return;
            }
            left = __shfl_sync(0xffffffff, reached, 31);
        }
    }

    // Finds token number `tie` (counting from 1) among the equally likely tokens at `cutoff`.
    template <class F>
    __device__ __forceinline__ void find_tie(const Cutoff &cutoff, uint64_t tie, F found) {
        const auto ties = [&](float x, uint32_t) -> uint64_t {
            return has_mass(x) && weight_key(x) >> cutoff.shift == cutoff.prefix ? 1 : 0;
        };
        find(ties, [=](uint64_t) { return tie; }, found);
    }

    // The last of the first `taken` tokens that are tied at `cutoff`, or NO_TOKEN if those are all.
    __device__ __forceinline__ uint32_t last_tie(const Cutoff &cutoff, uint64_t taken) {
        uint32_t last = NO_TOKEN;
        if (taken < cutoff.ties) {
            const uint32_t now = phase ^ 1;
            if (threadIdx.x == 0) {
                shared.token[now] = NO_TOKEN;
            }
            find_tie(cutoff, taken, [&](uint32_t token) { shared.token[now] = token; });
            exchange();
            for (uint32_t peer = 0; peer < blocks; peer++) {
                last = min(last, read_peer(&shared.token[now], peer));
            }
        }
        return last;
    }

    // Copies this slice's logits, as `take` has left them, back to the row's `logits`.
    __device__ __forceinline__ void put_back(float *logits) const {
        for (uint32_t i = threadIdx.x; i < count; i += blockDim.x) {
            logits[begin + i] = item[i];
        }
    }

    // Masks the row's `logits` of the tokens for which `is_kept(weight, token)` is false.
    template <class K>
    __device__ __forceinline__ void mask_dropped(float *logits, K is_kept) const {
        for (uint32_t i = threadIdx.x; i < count; i += blockDim.x) {
            if (!is_kept(item[i], begin + i)) {
                logits[begin + i] = MASKED_LOGIT;
            }
        }
    }

    // Applies top_k and top_p, then samples. Requires the histogram from `compute_weights`.
    template <class F>
    __device__ __forceinline__ void sample_truncated(const SampleRow &row, float *logits, F found) {
        uint64_t kept = shared.mass;
        bool by_weight = row.top_k > 0;
        // The candidates are the tokens before `end`, and `taken` of those at it. At first, all that have mass.
        Cutoff end{0, 0, 0, 0, 0, 0};
        uint64_t taken = 0;
        // Tokens with zero probability are never sampled, so top_k has no effect unless more than k tokens remain.
        if (by_weight && row.top_k < shared.count) {
            end = seek(true, row.top_k);
            taken = row.top_k - end.count;
            kept = end.mass_with(taken);
        }
        if (row.top_p < 1.0f) {
            const uint64_t need = uint64_t(ceil(double(kept) * double(row.top_p)));
            end = seek(false, min(max(need, uint64_t(1)), kept));
            taken = end.ties_to(min(max(need, uint64_t(1)), kept));
            kept = end.mass_with(taken);
            by_weight = by_weight || end.count + taken <= SORTED_NUCLEUS;
        }
        const uint32_t last = !by_weight || row.rewrites != 0 ? last_tie(end, taken) : NO_TOKEN;
        const auto is_kept = [&](float x, uint32_t token) {
            const uint32_t prefix = weight_key(x) >> end.shift;
            return has_mass(x) && (prefix > end.prefix || (prefix == end.prefix && token <= last));
        };
        if (row.rewrites != 0) {
            mask_dropped(logits, is_kept);
        }
        const uint64_t need = scale_by_uniform(kept, row.unit) + 1;
        if (by_weight) {
            const Cutoff cutoff = seek(false, need);
            find_tie(cutoff, cutoff.ties_to(need), found);
        } else {
            const auto mass = [&](float x, uint32_t token) -> uint64_t { return is_kept(x, token) ? mass_of(x) : 0; };
            find(mass, [=](uint64_t) { return need; }, found);
        }
    }
};

// Probabilities are stored in `buffer` (shared memory) if SHARED, else in the row's part of p.weights.
template <bool SHARED>
__device__ __forceinline__ void sample(const Sample &p, float *buffer) {
    __shared__ Shared shared;
    const uint32_t rows = begin_kernel(p.rows), rank = cluster_rank(), blocks = cluster_blocks();
    const uint32_t share = ((p.vocab + blocks - 1) / blocks + 3) / 4 * 4;
    const uint32_t begin = min(rank * share, p.vocab), count = min(share, p.vocab - begin);
    Slice slice{nullptr, begin, count, rank, blocks, 0, shared};
    for (uint32_t r = blockIdx.y; r < rows; r += gridDim.y) {
        const SampleRow row = p.params[r];
        slice.item = SHARED ? buffer : p.weights + uint64_t(r) * ((p.vocab + 3) / 4 * 4);
        // Other threads may still be reading the previous row's probabilities.
        __syncthreads();
        const uint64_t key = slice.largest(slice.take(p, r, row));
        if (rank == 0 && threadIdx.x == 0) {
            p.flags[r] = key == NOT_FINITE ? FLAG_NOT_FINITE : 0;
        }
        float *logits = p.logits + uint64_t(r) * p.stride;
        if (row.rewrites != 0 && key != NOT_FINITE) {
            slice.put_back(logits);
        }
        if (key == NOT_FINITE || row.temperature < GREEDY_BELOW) {
            if (rank == 0 && threadIdx.x == 0) {
                p.tokens[r] = p.chosen[r] = key_token(key);
            }
            continue;
        }
        const auto found = [&](uint32_t token) { p.tokens[r] = p.chosen[r] = token; };
        const bool truncated = row.top_k > 0 || row.top_p < 1.0f;
        slice.compute_weights(key_logit(key), row, truncated);
        if (truncated) {
            slice.sample_truncated(row, logits, found);
        } else {
            if (row.rewrites != 0) {
                slice.mask_dropped(logits, [](float x, uint32_t) { return x > 0.0f; });
            }
            const auto mass = [](float x, uint32_t) { return mass_of(x); };
            slice.find(mass, [&](uint64_t sum) { return scale_by_uniform(sum, row.unit) + 1; }, found);
        }
    }
    cluster_sync();
}

} // namespace distkv

// Grid: one cluster per row along x; rows are strided over y. Dynamic shared memory for a thread block's slice:
// (ceil(vocab / blocks) + 3) / 4 * 16 bytes.
extern "C" __global__ void __launch_bounds__(1024) sample(const __grid_constant__ distkv::Sample p) {
    extern __shared__ float4 buffer[];
    distkv::sample<true>(p, reinterpret_cast<float *>(buffer));
}

// Fallback that keeps the probabilities in global memory: one thread block per row, on any GPU.
extern "C" __global__ void __launch_bounds__(1024) sample_global(const __grid_constant__ distkv::Sample p) {
    distkv::sample<false>(p, nullptr);
}

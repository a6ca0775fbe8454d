// GEMM chain: a persistent, warp-specialized Hopper kernel for the linear layers of a decode step (up to 32 rows). It
// is bound by reading the weights once, so the design keeps that stream running. K is `in_features`.
//
// Tiling. A *brick* is 4 KiB of weights in shared memory, in TMA's layout: one *unit* of 32 output features by one
// *K-tile* of 64 elements (128 for 8-bit weights, 256 for 4-bit). With SwiGLU a unit is 16 gate features and their 16
// up features. A thread block takes a *tile* of `tile_units` units and iterates over K. A pipeline *stage* holds
// `depth` consecutive K-tiles of the weights and of the activations x, one TMA load each.
//
// Roles. One producer thread loads weights, another loads x, and two consumer warpgroups run wgmma on 64 features at a
// time. With depth 1 the warpgroups alternate over groups of 64 features; otherwise they alternate over K-tiles, with
// separate accumulators.
//
// Split-K. The two thread blocks of a cluster share a tile and split K. Each sends the other its partial sums for the
// rows whose epilogue the other runs. Sums are added in a fixed order, so results do not depend on timing.
//
// Chaining. One launch runs several GEMMs, each on the output of the previous one (gemm/chain_relay.cuh). Weights have
// no dependencies, so the pipeline prefetches the next GEMM's weights during the epilogue and the handoff of x, and the
// first GEMM's while the previous kernel is still running.
#pragma once
#if defined(__CUDA_ARCH_FEAT_SM90_ALL) || !defined(__CUDA_ARCH__)
#include "driver/cluster.cuh"
#include "gemm/chain_launch.cuh"
#include "gemm/chain_epilogue.cuh"
#include "gemm/chain_mainloop.cuh"
#include "gemm/chain_relay.cuh"

namespace distkv {

// Named barriers; `sync_threads` uses number 1.
constexpr uint32_t INIT_BARRIER = 2, SCALES_BARRIER = 3;
constexpr uint32_t LINEAR_THREADS = 32 * (CONSUMERS + 3); // plus one warp each for weights, x and RMS scales

// Rows of GEMM `n` that are active and that the previous GEMM has produced.
template <uint32_t M>
__device__ __forceinline__ uint32_t rows_of(const LinearArgs &a, uint32_t n) {
    const uint32_t rows = min(*a.gemm[n].rows, M);
    return n == 0 ? rows : min(rows, *a.gemm[n - 1].rows);
}

// ---- Weight producer (one thread) ----

// A pipeline stage is one TMA box; out-of-bounds elements are zeros and count toward its bytes. Each thread block paces
// its weight loads to its fair share of the memory bandwidth. Without pacing, thread blocks in congested parts of the
// chip fall behind and the whole grid waits for the slowest, and all other memory traffic queues behind the weights.
//
// While the pipeline is full (waiting for sums or for x), one more stage is prefetched into L2, which shortens a step
// by 1%. Prefetching several stages gains nothing, because DRAM idles while they are read from L2; nor does prefetching
// small stages.
constexpr uint32_t PREFETCH_DELAY_NS = 320;     // prefetch once a pipeline stage's load is this overdue
constexpr uint32_t MIN_PREFETCH_PAUSE_NS = 400; // no prefetch if paced loads are closer together than this

template <class W, uint32_t M> __device__ __forceinline__ void produce_weights(const LinearArgs &a, const BlockContext &ctx) {
    const uint32_t stages = a.chain.stages;
    PipelineState c{0, 1};
    uint32_t due = nanoseconds();
    for (uint32_t i = 0; i < a.chain.count; i++) {
        const Linear &p = a.gemm[i];
        const uint32_t bytes = p.tile_units * p.depth * BRICK + qparams_bytes<W>(p), pause = bytes / 1024 * p.pace / 1000;
        const bool gated = p.epilogue == SWIGLU;
        const CUtensorMap *map = &a.weights[i];
        for_each_stage(p, TileSchedule(p, ctx), [&](uint32_t k_tile, uint32_t unit) {
            const uint32_t empty_barrier = ctx.empty + c.slot * 8;
            bool prefetched = false;
            while (pause > MIN_PREFETCH_PAUSE_NS && !prefetched && !mbarrier_try_wait(empty_barrier, c.parity, PREFETCH_DELAY_NS / 4)) {
                const uint32_t now = nanoseconds();
                if (int32_t(now - due) > int32_t(PREFETCH_DELAY_NS)) {
                    if (gated) {
                        tma_prefetch_5d(map, unit, k_tile);
                    } else {
                        tma_prefetch_3d(map, unit * UNIT, k_tile);
                    }
                    due = now + pause;
                    prefetched = true;
                }
            }
            mbarrier_wait(empty_barrier, c.parity);
            if (!prefetched) {
                uint32_t now = nanoseconds();
                while (int32_t(due - now) > 0) {
                    now = nanoseconds();
                }
                due = now + pause;
            }
            const uint32_t barrier = ctx.full + c.slot * 8, to = ctx.ring + c.slot * ctx.stage;
            mbarrier_expect_tx(barrier, bytes);
            if (gated) {
                tma_load_5d(to, map, unit, k_tile, barrier);
            } else {
                tma_load_3d(to, map, unit * UNIT, k_tile, barrier);
            }
            if constexpr (WeightLayout<W>::GROUPS > 0) {
                const CUtensorMap *qparams = &a.qparams[i];
                if (gated) {
                    tma_load_5d(to + qparams_offset<W, M>(p), qparams, unit, k_tile * WeightLayout<W>::CHUNKS, barrier);
                } else {
                    tma_load_3d(to + qparams_offset<W, M>(p), qparams, unit * 2, k_tile * WeightLayout<W>::CHUNKS, barrier);
                }
            }
            c.advance(stages);
        });
    }
    pdl_launch_dependents();
}

// ---- Activation producer (one warp) ----

template <uint32_t M>
__device__ __forceinline__ void produce_rows(const LinearArgs &a, const BlockContext &ctx, uint32_t lane) {
    const uint32_t half_index = relay_half_index(a.chain), stages = a.chain.stages;
    const RelayStart start(a.chain);
    __syncwarp();
    named_arrive(INIT_BARRIER, (CONSUMERS + 2) * 32); // the arrival counters are read; this block may advance them
    PipelineState c{0, 1};
    for (uint32_t n = 0; n < a.chain.count; n++) {
        const Linear &p = a.gemm[n];
        const CUtensorMap *map = n == 0 ? &a.x : &a.relayed[half_index][n - 1];
        const TileSchedule sched(p, ctx);
        uint32_t until = 0; // K-tiles of x that precede the previous GEMM's last wave; 0: all of x is ready
        if (n > 0 && sched.first < sched.tiles) {
            const TileSchedule before(a.gemm[n - 1], ctx);
            until = before.early(a.gemm[n - 1]) / ctx.span;
            relay_wait(a.chain, start, 2 * n - (until > 0 ? 2 : 1));
        }
        if (lane == 0) {
            for_each_stage(p, sched, [&](uint32_t k_tile, uint32_t) {
                if (until > 0 && k_tile + p.depth > until) {
                    relay_wait(a.chain, start, 2 * n - 1);
                    until = 0;
                }
                mbarrier_wait(ctx.empty + c.slot * 8, c.parity);
                load_rows<M>(p, ctx, map, c.slot, k_tile, ctx.x_full + c.slot * 8);
                c.advance(stages);
            });
        }
    }
}

// ---- RMS scales (one warp) ----

// Computes 1 / rms of each input row from its sums of squares (one per 32 elements). Runs concurrently with the
// consumers' mainloop, and is needed by the epilogue of their first tile.
template <uint32_t M>
__device__ __forceinline__ void compute_rms_scales(const LinearArgs &a, const BlockContext &ctx, uint32_t lane) {
    constexpr uint32_t UNROLL = 8;
    const uint32_t half_index = relay_half_index(a.chain);
    const RelayStart start(a.chain);
    __syncwarp();
    named_arrive(INIT_BARRIER, (CONSUMERS + 2) * 32);
    const uint8_t *half = relay_half(a.chain, half_index);
    for (uint32_t n = 0; n < a.chain.count; n++) {
        const Linear &p = a.gemm[n];
        const bool relayed = n > 0 && !a.chain.fenced;
        const float *squares = p.x_squares;
        if (n == 1 && relayed) {
            relay_clear<M>(a, half_index, lane);
        }
        if (relayed) {
            squares = reinterpret_cast<const float *>(half + M * p.in_features * 2);
            half += relay_bytes<M>(p);
        }
        const TileSchedule sched(p, ctx);
        if (p.x_squares == nullptr || sched.first >= sched.tiles) {
            continue;
        }
        if (n > 0 && a.chain.fenced) {
            relay_wait(a.chain, start, 2 * n - 1);
        }
        const uint32_t rows = rows_of<M>(a, n), parts = p.in_features / UNIT;
        const float part = __fdividef(1.0f, float(p.in_features));
        for (uint32_t row = 0; row < rows; row += UNROLL) {
            float sum[UNROLL] = {};
            for (uint32_t base = lane * 2; base < parts; base += 64) { // `parts` is even
                float2 two[UNROLL] = {};
#pragma unroll
                for (uint32_t r = 0; r < UNROLL; r++) {
                    if (row + r < rows) {
                        two[r] = load_relaxed_2(squares + (row + r) * parts + base);
                    }
                }
#pragma unroll
                for (uint32_t r = 0; r < UNROLL; r++) {
                    while (relayed && is_absent(two[r])) {
                        two[r] = load_relaxed_2(squares + (row + r) * parts + base);
                    }
                    sum[r] += two[r].x + two[r].y;
                }
            }
#pragma unroll
            for (uint32_t r = 0; r < UNROLL; r++) {
                sum[r] = warp_reduce_sum(sum[r]);
                if (lane == 0 && row + r < rows) {
                    shared_floats(ctx.scales)[row + r] = rsqrtf(sum[r] * part + p.eps);
                }
            }
        }
        named_sync(SCALES_BARRIER, (CONSUMERS + 1) * 32); // hands 1 / rms to the consumers before the next GEMM
    }
}

// ---- Consumer warps ----

// Stores a warpgroup's accumulators in the shared memory of the thread block that runs their epilogue. With split-K,
// even rows go to cluster rank 0 and odd rows to rank 1.
template <uint32_t M>
__device__ __forceinline__ void store_sums(const float (&sums)[2][M / 2], const Linear &p, const BlockContext &ctx, uint32_t rows,
                                           uint32_t group, uint32_t warp, uint32_t lane) {
    const bool deep = p.depth > 1, shared = p.splits > 1;
    const uint32_t pitch = (p.tile_units * UNIT + 4) * 4, feature = warp % 4 * 16 + lane / 4, rank = shared ? ctx.rank : 0;
    const uint32_t source = deep ? rank * 2 + group : rank, first = deep ? 0 : group * 64;
    const uint32_t local = ctx.sums + source * (M / p.splits) * pitch + (shared ? 1 : 2) * (lane % 4) * pitch + (first + feature) * 4;
    const uint32_t remote = peer_address(local, ctx.rank ^ 1), barrier = peer_address(ctx.sums_full, ctx.rank ^ 1);
    const uint32_t to_next = deep ? 256 : 512; // bytes between this warpgroup's groups of 64 features
    // A lane's accumulators cover two consecutive rows in every group of 8.
    const uint32_t even = lane % 4 * 2;
#pragma unroll
    for (uint32_t j = 0; j < 2; j++) {
        const bool inside = first + j * (to_next / 4) + warp % 4 * 16 < p.tile_units * UNIT;
#pragma unroll
        for (uint32_t v = 0; v < M / 2; v += 2) {
            const uint32_t row = v / 4 * 8 + even, offset = j * to_next + v / 2 % 2 * 32;
            if (shared) {
                const uint32_t to = v / 4 * 4 * pitch + offset;
                store_shared_if(inside && row + rank < rows, local + to, sums[j][v], sums[j][v + 1], rank);
                store_peer_if(inside && row + 1 - rank < rows, remote + to, sums[j][v + 1], sums[j][v], rank, barrier);
            } else {
                const uint32_t to = v / 4 * 8 * pitch + offset;
                store_shared_if(inside && row < rows, local + to, sums[j][v], sums[j][v], 0);
                store_shared_if(inside && row + 1 < rows, local + to + pitch, sums[j][v + 1], sums[j][v + 1], 0);
            }
        }
    }
}

// Tells the peer thread block that this one has read the previous partial sums, so the peer may send new ones. Two
// mbarriers alternate, because the peer may be one release behind.
__device__ __forceinline__ void release_sums(const BlockContext &ctx, uint32_t thread, uint32_t &releases) {
    if (thread == 0) {
        mbarrier_arrive_remote(ctx.sums_empty + releases % 2 * 8, ctx.rank ^ 1);
    }
    releases++;
}

template <class T, class W, uint32_t M>
__device__ __forceinline__ void consume(const LinearArgs &a, const BlockContext &ctx, uint32_t thread) {
    const uint32_t lane = thread % 32, warp = __shfl_sync(0xffffffff, thread / 32, 0), group = warp / 4;
    const uint32_t half_index = relay_half_index(a.chain), stages = a.chain.stages;
    uint8_t *half = relay_half(a.chain, half_index);
    RelayCheck check{nullptr, 0, 0, 0};
    uint32_t exchanges = 0, releases = 0, acquires = 0; // split-K handshakes with the peer
    PipelineState c{0, 0};
    named_sync(INIT_BARRIER, (CONSUMERS + 2) * 32); // the other warps have read the GEMM chain's arrival counters
    for (uint32_t n = 0; n < a.chain.count; n++) {
        const Linear &p = a.gemm[n];
        const TileSchedule sched(p, ctx);
        const uint32_t rows = rows_of<M>(a, n);
        const EpilogueMap lanes(p, ctx, warp, lane);
        const bool scaled = p.x_squares != nullptr, shared = p.splits > 1;
        RelayOutput relayed{nullptr, nullptr};
        if (n + 1 < a.chain.count && !a.chain.fenced) {
            const Linear &next = a.gemm[n + 1];
            relayed = {half, reinterpret_cast<float *>(half + M * next.in_features * 2)};
            half += relay_bytes<M>(next);
        }
        if (shared && n > 0 && sched.first < sched.tiles) { // all consumers have read the previous GEMM's sums
            release_sums(ctx, thread, releases);
        }
        if (n > 0 && !a.chain.fenced) {
            check.map = &a.relayed[half_index][n - 1], check.rows = rows;
            check.left = (sched.end - sched.begin + p.depth - 1) / p.depth + stages;
        }
        const Descriptors desc(p, ctx, M, group);
        const uint32_t pairs = p.tile_units > (p.depth == 1 ? 4 : 2) ? 2 : 1; // depth is 1, 2, 4 or 8
        for (uint32_t tile = sched.first; tile < sched.tiles; tile += sched.step) {
            const uint32_t unit = tile * p.tile_units;
            const uint32_t feature = feature_of(p, unit, lanes.quad);
            const EpilogueInputs prefetched(p, lanes.row, feature, lanes.row < rows && is_output(p, sched, lanes.quad, feature));
            // Tells the mbarrier how many bytes of split-K sums the peer will send. With one row that can be 0, which
            // completes the phase at once, so all threads must have waited for one tile's sums before the next call.
            const auto expect_sums = [&] {
                if (shared && thread == 0) {
                    mbarrier_expect_tx(ctx.sums_full, (rows + 1 - ctx.rank) / 2 * p.tile_units * UNIT * 4 * (p.depth > 1 ? 2 : 1));
                }
            };
            if (tile == sched.first) {
                expect_sums();
            }
            float sums[2][M / 2] = {};
            if (p.depth == 8) {
                mainloop<T, W, M, 1, 4>(sums, p, sched, desc, ctx, c, stages, check, thread, unit);
            } else if (pairs == 2) {
                mainloop<T, W, M, 2, 1>(sums, p, sched, desc, ctx, c, stages, check, thread, unit);
            } else if (p.depth == 4) {
                mainloop<T, W, M, 1, 2>(sums, p, sched, desc, ctx, c, stages, check, thread, unit);
            } else {
                mainloop<T, W, M, 1, 1>(sums, p, sched, desc, ctx, c, stages, check, thread, unit);
            }
            if (tile != sched.first) {
                sync_threads(CONSUMERS * 32); // the previous tile's sums are no longer being read
                expect_sums();
                if (shared) {
                    release_sums(ctx, thread, releases);
                }
            }
            if (shared && (n > 0 || tile != sched.first)) {
                mbarrier_wait(ctx.sums_empty + acquires % 2 * 8, acquires / 2 % 2);
                acquires++;
            }
            store_sums<M>(sums, p, ctx, rows, group, warp, lane);
            if (scaled && tile == sched.first) {
                named_sync(SCALES_BARRIER, (CONSUMERS + 1) * 32);
            } else {
                sync_threads(CONSUMERS * 32);
            }
            if (shared) {
                mbarrier_wait_cluster(ctx.sums_full, exchanges++ & 1);
            }
            if (p.epilogue == ADD) {
                run_epilogue<T, M, ADD>(p, sched, ctx, unit, rows, lanes, prefetched, relayed);
            } else if (p.epilogue == SWIGLU) {
                run_epilogue<T, M, SWIGLU>(p, sched, ctx, unit, rows, lanes, prefetched, relayed);
            } else if (p.epilogue == PLAIN) {
                run_epilogue<T, M, PLAIN>(p, sched, ctx, unit, rows, lanes, prefetched, relayed);
            } else {
                run_epilogue<T, M, LOGITS>(p, sched, ctx, unit, rows, lanes, prefetched, relayed);
            }
            if (tile + 2 * sched.step == sched.first + sched.waves * sched.step && n + 1 < a.chain.count) {
                sync_threads(CONSUMERS * 32);
                if (thread == 0) {
                    relay_stored(a.chain, 2 * n);
                }
            }
        }
        if (n + 1 < a.chain.count) {
            sync_threads(CONSUMERS * 32);
            if (thread == 0) {
                relay_stored(a.chain, 2 * n + 1);
            }
        }
    }
}

// W is the weight type: T, uint8_t for FP8 (gemm/fp8.cuh), or a `Quantized` format.
template <class T, class W, uint32_t M>
__device__ __forceinline__ void linear(const LinearArgs &a) {
    extern __shared__ __align__(1024) uint8_t shared[];
    const uint32_t base = shared_address(shared), warp = threadIdx.x / 32;
    BlockContext ctx;
    ctx.full = base;
    ctx.empty = base + MAX_STAGES * 8;
    ctx.x_full = base + MAX_STAGES * 16;
    ctx.reload = base + MAX_STAGES * 24;
    ctx.sums_full = ctx.reload + 8;
    ctx.sums_empty = ctx.sums_full + 8;
    ctx.scales = ctx.sums_empty + 16;
    ctx.ring = base + HEADER_BYTES;
    ctx.stage = a.chain.stage;
    ctx.sums = ctx.ring + a.chain.stages * ctx.stage;
    ctx.rank = cluster_rank_remat();
    ctx.blocks = cluster_blocks_remat();
    ctx.span = WeightLayout<W>::SPAN;

    if (warp == CONSUMERS + 1 && threadIdx.x % 32 < a.chain.count) {
        prefetch_tensor_map(&a.weights[threadIdx.x % 32]);
        if (WeightLayout<W>::GROUPS > 0) {
            prefetch_tensor_map(&a.qparams[threadIdx.x % 32]);
        }
        if (threadIdx.x % 32 == 0) {
            prefetch_tensor_map(&a.x);
        } else {
            prefetch_tensor_map(&a.relayed[0][threadIdx.x % 32 - 1]);
            prefetch_tensor_map(&a.relayed[1][threadIdx.x % 32 - 1]);
        }
    }
    if (warp == CONSUMERS) {
        if (threadIdx.x % 32 == 0) {
            for (uint32_t s = 0; s < a.chain.stages; s++) {
                mbarrier_init(ctx.full + s * 8, 1);
                mbarrier_init(ctx.x_full + s * 8, 1);
                mbarrier_init(ctx.empty + s * 8, CONSUMERS);
            }
            mbarrier_init(ctx.reload, 1);
            mbarrier_init(ctx.sums_full, 1);
            mbarrier_init(ctx.sums_empty, 1);
            mbarrier_init(ctx.sums_empty + 8, 1);
            mbarrier_init_fence();
        }
        __syncwarp();
        named_arrive(INIT_BARRIER, LINEAR_THREADS);
    } else {
        named_sync(INIT_BARRIER, LINEAR_THREADS);
    }
    if (ctx.blocks > 1) {
        cluster_arrive(); // the peer must not arrive at uninitialized mbarriers
    }
    if (warp == CONSUMERS) {
        if (threadIdx.x % 32 == 0) {
            produce_weights<W, M>(a, ctx);
        }
        __syncwarp();
        if (ctx.blocks > 1) {
            cluster_wait();
        }
    } else {
        if (ctx.blocks > 1) {
            cluster_wait();
        }
        pdl_wait();
        if (warp < CONSUMERS) {
            consume<T, W, M>(a, ctx, threadIdx.x);
        } else if (warp == CONSUMERS + 2) {
            compute_rms_scales<M>(a, ctx, threadIdx.x % 32);
        } else {
            produce_rows<M>(a, ctx, threadIdx.x % 32);
        }
        __syncwarp();
    }
    if (ctx.blocks > 1) {
        cluster_arrive(); // the peer may still write to this thread block
        cluster_wait();
    } else {
        __syncthreads();
    }
    if (a.chain.count > 1 && !a.chain.fenced && threadIdx.x == 0) {
        relay_arrive(a.chain, RELAY_LAUNCHES);
    }
}

// Launch bound, deliberately above the real thread count: it caps register use, so that a thread block of the previous
// or next kernel fits on the same SM. FP8 with more than 8 rows needs those registers itself.
template <class W> constexpr uint32_t linear_threads_for(uint32_t rows) { return sizeof(W) == 1 && rows > 8 ? 384 : 512; }

} // namespace distkv

#define DISTKV_LINEAR(M, T, W, name)                                                                                   \
    extern "C" __global__ void __launch_bounds__(distkv::linear_threads_for<W>(M), 1)                                  \
        linear_m##M##_##name(const __grid_constant__ distkv::LinearArgs a) {                                           \
        distkv::linear<T, W, M>(a);                                                                                    \
    }
#else
#define DISTKV_LINEAR(M, T, W, name)                                                                                   \
    extern "C" __global__ void linear_m##M##_##name() { __trap(); }
#endif

#define DISTKV_LINEAR_ROWS(T, W, name)                                                                                 \
    DISTKV_LINEAR(8, T, W, name)                                                                                       \
    DISTKV_LINEAR(16, T, W, name)                                                                                      \
    DISTKV_LINEAR(32, T, W, name)
// Entry points for a weight type other than T.
#define DISTKV_LINEAR_CODES(W, name)                                                                                   \
    DISTKV_LINEAR_ROWS(__nv_bfloat16, W, name##_bf16)                                                                  \
    DISTKV_LINEAR_ROWS(__half, W, name##_f16)

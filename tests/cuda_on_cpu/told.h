// What kernels take from driver/barrier.cuh, driver/cluster.cuh, driver/tma.cuh, driver/wgmma.cuh, driver/atomics.cuh and
// driver/rows.cuh, on the GPU of gpu.h, which ends with this.
#pragma once

namespace distkv {

static uint8_t shared[1]; // what a kernel calls its memory

// ---- driver/rows.cuh ----

static float to_float(__half x) { return float(x.value); }
template <> __half from_float<__half>(float x) { return {_Float16(x)}; }
template <> float from_float<float>(float x) { return x; }
static float to_float(float x) { return x; }
template <uint32_t N, class T> T *run_at(T *p) {
    if (reinterpret_cast<uint64_t>(p) % min(N * sizeof(T), size_t(16)) != 0)
        gpu::fail("a run that is not aligned");
    return p;
}
template <uint32_t N, class T> void load(const T *from, float (&to)[N]) {
    for (uint32_t i = 0; i < N; i++)
        to[i] = to_float(run_at<N>(from)[i]);
}
template <uint32_t N, class T> void store(T *to, const float (&from)[N]) {
    for (uint32_t i = 0; i < N; i++)
        run_at<N>(to)[i] = from_float<T>(from[i]);
}
constexpr uint32_t WIDE = 8;
template <uint32_t W, class F> void each_run(uint32_t rows, uint32_t cols, F f) {
    const uint32_t runs = cols / W, threads = gpu::my_block().lanes.size();
    for (uint32_t i = blockIdx.x * threads + threadIdx.x; i < rows * runs; i += gridDim.x * threads) {
        gpu::yield();
        f(i / runs, i % runs * W);
    }
}
static float lanes_sum(float x, uint32_t lanes = 32) {
    for (uint32_t step = lanes / 2; step > 0; step /= 2)
        x += __shfl_xor_sync(~0u, x, step);
    return x;
}

// ---- driver/atomics.cuh ----

static uint32_t load_word(const uint32_t *from) {
    gpu::yield();
    return *from;
}
static uint32_t acquire_word(const uint32_t *from) { return load_word(from); }
static float2 load_words(const float *from) {
    gpu::yield();
    return {from[0], from[1]};
}
static void store_word(void *to, uint32_t v) {
    gpu::stores.push_back([=] { memcpy(to, &v, 4); });
}
static void store_words(void *to, uint2 v) {
    store_word(to, v.x);
    store_word(static_cast<uint32_t *>(to) + 1, v.y);
}
static void add_to_word(uint32_t *to, uint32_t v) {
    *to += v;
    gpu::yield();
}
static void fence_stores() { gpu::yield(); } // other stores are at once seen here
static void fence_copies() {}

// ---- driver/barrier.cuh ----

// What is not in the block's memory is what a kernel calls all of it.
static uint32_t shared_address(const void *p) {
    const uint64_t at = static_cast<const uint8_t *>(p) - gpu::my_block().shared.data();
    const uint32_t rank = gpu::me().block % gpu::cluster;
    return rank << gpu::BLOCK_SHIFT | (at < gpu::my_block().shared.size() ? at : gpu::SHARED_BASE);
}
static void wait_for_previous() {
    gpu::yield();
    if (!gpu::over)
        gpu::wait(gpu::before);
}
static void launch_next() { gpu::me().next_launched = gpu::launches; }
static void begin_kernel() { // of driver/rows.cuh
    wait_for_previous();
    launch_next();
}
static void wait_for_others(const void *word) {
    if (gpu::me().next_launched == gpu::launches)
        gpu::fail("a kernel waits for others whose multiprocessors the next kernel's blocks hold");
    while (*static_cast<const volatile uint32_t *>(word) == 0)
        sched_yield();
}
static gpu::Barrier &barrier_at(uint32_t at) { return gpu::barrier(gpu::block_at(at), gpu::offset_at(at)); }
static void barrier_init(uint32_t at, uint32_t arrivals) {
    gpu::Barrier &made = gpu::barrier(gpu::me().block, gpu::offset_at(at), true);
    made.count = made.pending = arrivals;
}
static void barrier_init_done() {}
static void barrier_arrive(uint32_t at) { gpu::arrive(barrier_at(at)); }
static void barrier_arrive_expect(uint32_t at, uint32_t bytes) {
    barrier_at(at).bytes += bytes;
    gpu::arrive(barrier_at(at));
}
static void barrier_wait(uint32_t at, uint32_t parity) {
    gpu::yield();
    while (barrier_at(at).phase % 2 == parity)
        gpu::wait(barrier_at(at).waiting);
}
static void sync_threads(uint32_t threads) { gpu::meet(gpu::my_block().named[1], threads); }
static bool any_of_threads(uint32_t threads, bool so) {
    gpu::meet(gpu::my_block().named[1], threads, so);
    return gpu::my_block().named[1].result;
}

static void barrier_arrive_at(uint32_t at, uint32_t rank) {
    gpu::arrive(gpu::barrier(gpu::me().block / gpu::cluster * gpu::cluster + rank, gpu::offset_at(at)));
}
// Says no at times, and else waits, as who asks for ever is not seen to hang.
static bool barrier_try(uint32_t at, uint32_t parity, uint32_t) {
    gpu::yield();
    if (barrier_at(at).phase % 2 == parity) {
        if (gpu::draw(2) == 0)
            return false;
        barrier_wait(at, parity);
    }
    return true;
}
static void barrier_wait_cluster(uint32_t at, uint32_t parity) { barrier_wait(at, parity); }
static void named_arrive(uint32_t id, uint32_t threads) { gpu::come(gpu::my_block().named[id], threads); }
static void named_wait(uint32_t id, uint32_t threads) { gpu::meet(gpu::my_block().named[id], threads); }
static uint32_t nanoseconds() {
    gpu::yield();
    return gpu::clock_now += 1000;
}
static void shared_store_4(uint32_t to, uint4 v) { memcpy(gpu::own_memory(to, 16), &v, 16); }
static void shared_zero_4(uint32_t at) { memset(gpu::own_memory(at, 16), 0, 16); }
static uint2 shared_load_2(uint32_t from) {
    uint2 v;
    memcpy(&v, gpu::own_memory(from, 8), 8);
    return v;
}
static uint4 shared_load_4(uint32_t from) {
    uint4 v;
    memcpy(&v, gpu::own_memory(from, 16), 16);
    return v;
}

// ---- driver/tma.cuh ----

static void copy_box_2_kept(uint32_t to, const CUtensorMap *map, uint32_t a, uint32_t b, uint32_t barrier) {
    gpu::copy(to, *map, {a, b}, barrier);
}
constexpr uint64_t EVICT_FIRST = 1, EVICT_NORMAL = 0;
static void copy_box_2(uint32_t to, const CUtensorMap *map, uint32_t a, uint32_t b, uint32_t barrier, uint64_t) {
    gpu::copy(to, *map, {a, b}, barrier);
}
static void copy_box_2_to_both(uint32_t to, const CUtensorMap *map, uint32_t a, uint32_t b, uint32_t barrier, uint64_t) {
    for (uint32_t block : {0u, 1u << gpu::BLOCK_SHIFT})
        gpu::copy(block | gpu::offset_at(to), *map, {a, b}, block | gpu::offset_at(barrier));
}
static void copy_box_3(uint32_t to, const CUtensorMap *map, uint32_t b, uint32_t c, uint32_t barrier) {
    gpu::copy(to, *map, {0, b, c}, barrier);
}
static void copy_box_3_kept(uint32_t to, const CUtensorMap *map, uint32_t b, uint32_t c, uint32_t barrier) {
    copy_box_3(to, map, b, c, barrier);
}
static void copy_box_4(uint32_t to, const void *map, uint32_t d, uint32_t barrier) {
    gpu::copy(to, *static_cast<const CUtensorMap *>(map), {0, 0, 0, d}, barrier);
}
static void copy_box_4_kept(uint32_t to, const void *map, uint32_t a, uint32_t d, uint32_t barrier) {
    gpu::copy(to, *static_cast<const CUtensorMap *>(map), {a, 0, 0, d}, barrier);
}
static void copy_run(uint32_t to, const void *from, uint32_t bytes, uint32_t barrier) {
    if (reinterpret_cast<uint64_t>(from) % 16 != 0 || to % 16 != 0 || bytes % 16 != 0)
        gpu::fail("a run that is not aligned");
    uint8_t *there = gpu::own_memory(to, bytes);
    gpu::Barrier &landed = barrier_at(barrier);
    gpu::pending.push_back([=, &landed] {
        memcpy(there, from, bytes);
        gpu::land(landed, bytes);
    });
}
static void fence_async_proxy() {}
static void fetch_box_3(const CUtensorMap *map, uint32_t b, uint32_t c) { gpu::fetch(*map, {0, b, c}); }
static void fetch_box_5(const CUtensorMap *map, uint32_t d, uint32_t e) { gpu::fetch(*map, {0, 0, 0, d, e}); }
static void copy_box_5(uint32_t to, const CUtensorMap *map, uint32_t d, uint32_t e, uint32_t barrier) {
    gpu::copy(to, *map, {0, 0, 0, d, e}, barrier);
}
static void prefetch_map(const void *) {}

// ---- driver/wgmma.cuh ----

static uint64_t operand(uint32_t address, uint32_t column, uint32_t eight) {
    return uint64_t((address & 0x3ffff) >> 4) | uint64_t(column >> 4) << 16 | uint64_t(eight >> 4) << 32;
}
template <uint32_t N> void registers_less() {}
template <uint32_t N> void registers_more() {}
template <class V, uint32_t N> void pin(V (&)[N]) {}
static void wgmma_fence() {}
// Groups happen at once, or when they are waited for: then what was given back before
// shows.
static void wgmma_happen(uint32_t left) {
    auto &groups = gpu::me().groups;
    for (; groups.size() > left; groups.erase(groups.begin()))
        for (auto &multiplication : groups.front())
            multiplication();
}
static void wgmma_commit() {
    gpu::me().groups.push_back(std::move(gpu::me().multiplications));
    gpu::me().multiplications.clear();
    if (gpu::draw(2) == 0)
        wgmma_happen(0);
}
template <uint32_t LEFT> void wgmma_wait() {
    __syncwarp(); // a warp waits as one
    wgmma_happen(LEFT);
    __syncwarp();
}
template <class T, uint32_t N> struct Wgmma {
    // Of an operand in shared memory: rows of 16 elements, or columns if it is turned.
    static float element(uint32_t block, uint64_t matrix, bool turned, uint32_t row, uint32_t k) {
        const uint32_t base = uint32_t(matrix & 0xffff) << 4, column = uint32_t(matrix >> 16 & 0xffff) << 4;
        const uint32_t eight = uint32_t(matrix >> 32 & 0xffff) << 4;
        const uint32_t at = turned ? base + row / 64 * column + k / 8 * eight + k % 8 * 128 + row % 64 * 2
                                   : base + row / 8 * eight + row % 8 * 128 + k * 2;
        T x;
        memcpy(&x, gpu::memory(block, gpu::swizzled(at), 2), 2);
        return to_float(x);
    }
    // Of A, a lane has rows lane / 4 of its warp's 16 and 8 further: a(row, k).
    template <class A> static void happens(float *to, bool turned, uint64_t b, bool add, A a) {
        const uint32_t block = gpu::me().block, lane = threadIdx.x % 32;
        gpu::me().multiplications.push_back([=] {
            float left[2][16], right[16];
            for (uint32_t i = 0; i < 32; i++)
                left[i / 16][i % 16] = a(lane / 4 + i / 16 * 8, i % 16);
            for (uint32_t i = 0; i < N / 4; i++) {
                for (uint32_t k = 0; k < 16; k++)
                    right[k] = element(block, b, turned, i / 2 * 8 + 2 * (lane % 4) + i % 2, k);
                for (uint32_t half = 0; half < 2; half++) {
                    float sum = 0.0f;
                    for (uint32_t k = 0; k < 16; k++)
                        sum += left[half][k] * right[k];
                    float &at = to[i / 2 * 4 + half * 2 + i % 2];
                    at = (add ? at : 0.0f) + sum;
                }
            }
        });
    }
    static void ss(float (&c)[N / 2], uint64_t a, uint64_t b, uint32_t add) {
        const uint32_t block = gpu::me().block, warp = threadIdx.x / 32 % 4;
        happens(c, false, b, add, [=](uint32_t row, uint32_t k) { return element(block, a, false, warp * 16 + row, k); });
    }
    template <bool TURNED> static void rs(float (&c)[N / 2], const uint32_t *a, uint64_t b, uint32_t add) {
        const uint32_t row_lanes = threadIdx.x % 32 / 4 * 4;
        struct Four {
            const uint32_t *lane[4];
        };
        gpu::my_block().lanes[threadIdx.x] = reinterpret_cast<uint64_t>(a);
        __syncwarp();
        Four of_row;
        for (uint32_t i = 0; i < 4; i++)
            of_row.lane[i] = reinterpret_cast<const uint32_t *>(gpu::my_block().lanes[threadIdx.x / 32 * 32 + row_lanes + i]);
        __syncwarp();
        happens(c, TURNED, b, add, [=](uint32_t row, uint32_t k) {
            const uint32_t word = of_row.lane[k % 8 / 2][row / 8 + k / 8 * 2];
            T two[2];
            memcpy(two, &word, 4);
            return to_float(two[k % 2]);
        });
    }
};

// ---- driver/cluster.cuh ----

static uint32_t cluster_rank_again() { return gpu::me().block % gpu::cluster; }
static uint32_t cluster_blocks_again() { return gpu::cluster; }
static uint32_t peer_address(uint32_t at, uint32_t rank) {
    return rank << gpu::BLOCK_SHIFT | gpu::offset_at(at);
}
static void store_peer_if(bool so, uint32_t peer, float a, float b, uint32_t second, uint32_t peer_barrier) {
    const float value = second ? b : a;
    if (!so)
        return;
    uint8_t *there = gpu::memory(gpu::block_at(peer), gpu::offset_at(peer), 4);
    gpu::Barrier &landed = barrier_at(peer_barrier);
    gpu::pending.push_back([=, &landed] {
        memcpy(there, &value, 4);
        gpu::land(landed, 4);
    });
}
static void store_shared_if(bool so, uint32_t to, float a, float b, uint32_t second) {
    const float value = second ? b : a;
    if (so)
        memcpy(gpu::own_memory(to, 4), &value, 4);
}
static gpu::Meeting &my_cluster() { return gpu::clusters[gpu::me().block / gpu::cluster]; }
static void cluster_arrive() {
    gpu::me().left = my_cluster().phase;
    gpu::come(my_cluster(), gpu::cluster * gpu::my_block().lanes.size());
}
static void cluster_wait() {
    while (my_cluster().phase == gpu::me().left)
        gpu::wait(my_cluster().waiting);
}

} // namespace distkv

// A GPU whose threads are fibers of one thread of the CPU: what kernels and their headers
// take from the language. With told.h it stands in the place of headers that tell a GPU how;
// matrix.h stands in that of driver/mma.cuh and driver/e4m3.cuh.
//
// Which thread goes on is drawn from a seed, blocks and warps of a sudden faster or
// slower than others; copies, sums sent to another block and words stored without a
// fence happen at a moment that is drawn, whatever came before. What waits for ever
// ends the program. The same seed gives the same run.
#pragma once
#include <sched.h>
#include <setjmp.h>
#include <ucontext.h>

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <functional>
#include <memory>
#include <random>
#include <vector>

#include "language.h"
#include "software.h"

// ---- The language ----

#define __global__
#define __launch_bounds__(...)
#define __grid_constant__
#define __shared__
#define __align__(n)
struct alignas(16) uint4 {
    uint32_t x, y, z, w;
};
struct __half {
    _Float16 value;
};
struct Index {
    uint32_t x, y, z;
};
static Index threadIdx, blockIdx, gridDim, blockDim;

struct alignas(128) CUtensorMap : software_map {};
static_assert(sizeof(CUtensorMap) == 128, "as on a GPU");

// Strides in elements, from the second dimension on.
static CUtensorMap matrix(const void *base, std::vector<uint32_t> dims, std::vector<uint64_t> strides, std::vector<uint32_t> box) {
    CUtensorMap map{{base}};
    map.rank = dims.size();
    for (uint32_t d = 0; d < map.rank; d++)
        map.dims[d] = dims[d], map.strides[d] = d == 0 ? 2 : strides[d - 1] * 2, map.box[d] = box[d];
    return map;
}

// ---- Fibers ----

namespace gpu {

constexpr uint32_t SHARED_BASE = 1024, SHARED_BYTES = 232448, BLOCK_SHIFT = 24, BARRIERS = 128;
constexpr size_t STACK = 48 << 10;
constexpr uint64_t MOST_STEPS = 40'000'000;

using Waiting = std::vector<uint32_t>; // fibers

struct Fiber {
    ucontext_t begin;
    jmp_buf at; // since it began: unlike a context, nothing is asked of the system
    bool began = false;
    std::unique_ptr<char[]> stack;
    uint32_t block, thread;
    uint32_t left; // the cluster's phase in which it arrived
    uint32_t turn;   // of what it shows other lanes
    uint32_t copies; // of its own that have not landed
    uint64_t next_launched = 0; // the last launch in which it let the next one begin
    std::vector<uint32_t> flying; // of those, by group
    Waiting landing;
    std::vector<std::function<void()>> multiplications;
    std::vector<std::vector<std::function<void()>>> groups; // of multiplications
};

// A barrier in shared memory.
struct Barrier {
    uint32_t count = 0, pending = 0, phase = 0;
    int64_t bytes = 0;
    Waiting waiting;
};

// One of a block, of a warp or of a cluster.
struct Meeting {
    uint32_t come = 0, phase = 0;
    bool any = false, result = false;
    Waiting waiting;
};

struct Block {
    std::vector<uint8_t> shared;
    std::vector<uint8_t> made; // by its place: a barrier's number, from 1 on
    Barrier barriers[BARRIERS];
    uint32_t made_count = 0;
    Meeting named[16];
    std::vector<Meeting> warps;
    std::vector<uint64_t> lanes;
    std::vector<uint64_t> shown[2]; // by lanes, in turn
    Waiting ready;
    uint32_t speed = 1, slow = 0; // beside other blocks; the warp that is slow
};

static std::mt19937_64 source;
static std::vector<Fiber> fibers;
static std::vector<Block> blocks;
static std::vector<Meeting> clusters;
using Events = std::vector<std::function<void()>>;
static Events pending, crumbs, stores; // what happens by itself: boxes, copies of threads, words
static uint32_t cluster = 2; // blocks of one
static bool in_order;        // nothing is drawn: whole models are to run, and soon
static uint32_t lateness = 1; // of copies, up to six; more than one where nobody spins
static jmp_buf scheduler;
static uint32_t here, clock_now, ended;
static uint64_t launches;
static uint32_t own_bytes, dynamic_bytes; // of a block's memory: what its kernel names, and what it is launched with
static std::function<void()> kernel;
// What the kernel before writes, which is there only when that one is over.
static std::function<void()> previous;
static bool over;
static Waiting before;

static uint32_t draw(uint32_t below) { return source() % below; }

[[noreturn]] static void fail(const char *why) {
    printf("%s\n", why);
    fflush(stdout);
    _Exit(1);
}

static Fiber &me() { return fibers[here]; }
static Block &my_block() { return blocks[me().block]; }

static void switch_away() {
    if (_setjmp(me().at) == 0)
        _longjmp(scheduler, 1);
}
static void yield() {
    my_block().ready.push_back(here);
    switch_away();
}
static void wake(Waiting &waiting) {
    for (uint32_t fiber : waiting)
        blocks[fibers[fiber].block].ready.push_back(fiber);
    waiting.clear();
}
static void wait(Waiting &waiting) {
    waiting.push_back(here);
    switch_away();
}

// A fiber has one stack for all its kernels: beginning one anew asks the system twice.
static void run_fiber() {
    for (;;) {
        kernel();
        ended++;
        switch_away();
    }
}

// Until it waits, or lets others go on.
static void __attribute__((noinline)) go_on(Fiber &fiber) {
    if (_setjmp(scheduler) != 0)
        return;
    if (fiber.began)
        _longjmp(fiber.at, 1);
    fiber.began = true;
    setcontext(&fiber.begin);
}

static void happen(Events &events) {
    std::swap(events[draw(events.size())], events.back());
    const auto what = std::move(events.back());
    events.pop_back();
    what();
}

// Lets every thread that can go on do so once, and before them all happen that does so by itself: among several
// blocks some ask again and again for what others have yet to do. Whether there was anyone.
static bool round_in_order(Events *const (&events)[3], uint32_t first) {
    static Waiting round;
    for (Events *of : events)
        while (!of->empty())
            happen(*of);
    bool anyone = false;
    for (Block &block : blocks) {
        round.clear();
        std::swap(round, block.ready);
        for (uint32_t fiber : round) {
            here = fiber, anyone = true;
            threadIdx.x = me().thread, blockIdx.x = first + me().block;
            go_on(me());
        }
    }
    return anyone;
}

// Runs a kernel to its end: so many blocks of so many threads; or of a grid of `all`
// those from `first` on.
static void launch(uint64_t seed, uint32_t count, uint32_t threads, std::function<void()> what, uint32_t first = 0, uint32_t all = 0) {
    source.seed(seed);
    const uint32_t late = 8u << 3 * draw(3);
    kernel = std::move(what), launches++, own_bytes = 0;
    gridDim.x = max(count, all), blockDim.x = threads, ended = 0, over = !previous;
    // One step of so many, a box, a thread's copy, a word, or the kernel before is over.
    const uint32_t chances[] = {8u << 3 * draw(lateness), 8u << 3 * draw(lateness), late, 1u << 2 * draw(7)};
    Events *const events[] = {&pending, &crumbs, &stores};
    blocks.assign(count, {});
    clusters.assign(count / cluster, {});
    const uint32_t all_threads = count * threads;
    if (fibers.size() < all_threads)
        fibers.resize(all_threads);
    for (Block &block : blocks) {
        block.shared.assign(SHARED_BASE + SHARED_BYTES, 0xff);
        block.made.assign((SHARED_BASE + SHARED_BYTES) / 8, 0);
        block.warps.resize(threads / 32), block.lanes.resize(threads);
        block.shown[0].resize(threads), block.shown[1].resize(threads);
    }
    for (uint32_t i = 0; i < all_threads; i++) {
        Fiber &fiber = fibers[i];
        fiber.block = i / threads, fiber.thread = i % threads, fiber.copies = fiber.turn = 0, fiber.flying.assign(1, 0);
        blocks[fiber.block].ready.push_back(i);
        if (fiber.began)
            continue;
        if (!fiber.stack)
            fiber.stack.reset(new char[STACK]);
        getcontext(&fiber.begin);
        fiber.begin.uc_stack.ss_sp = fiber.stack.get(), fiber.begin.uc_stack.ss_size = STACK;
        fiber.begin.uc_link = nullptr;
        makecontext(&fiber.begin, run_fiber, 0);
    }
    for (uint64_t step = 0;; step++) {
        if (step == MOST_STEPS)
            fail("it does not end");
        if (in_order && count > 1) {
            if (round_in_order(events, first))
                continue;
            break;
        }
        if (in_order && !blocks[0].ready.empty()) {
            here = blocks[0].ready.back();
            blocks[0].ready.pop_back();
            threadIdx.x = me().thread;
            go_on(me());
            continue;
        }
        if (step % 4096 == 0)
            for (Block &block : blocks)
                block.speed = 1u << 2 * draw(5), block.slow = draw(threads / 32);
        uint32_t can = 0;
        for (Block &block : blocks)
            can += block.ready.empty() ? 0 : block.speed;
        // What happens by itself: where nobody can go on, any of it.
        const uint32_t from = can == 0 ? draw(4) : 0;
        bool happened = false;
        for (uint32_t i = 0; i < 4 && !happened; i++) {
            const uint32_t kind = (from + i) % 4;
            happened = (kind < 3 ? !events[kind]->empty() : !over) && (can == 0 || draw(chances[kind]) == 0);
            if (happened && kind < 3)
                happen(*events[kind]);
            else if (happened)
                previous(), over = true, wake(before);
        }
        if (happened)
            continue;
        if (can == 0)
            break;
        uint32_t at = draw(can), b = 0;
        for (;; b++) {
            const uint32_t speed = blocks[b].ready.empty() ? 0 : blocks[b].speed;
            if (at < speed)
                break;
            at -= speed;
        }
        Waiting &ready = blocks[b].ready;
        for (uint32_t again = 0; again < 8; again++) {
            std::swap(ready[draw(ready.size())], ready.back());
            if (fibers[ready.back()].thread / 32 != blocks[b].slow)
                break;
        }
        here = ready.back();
        ready.pop_back();
        threadIdx.x = me().thread, blockIdx.x = first + me().block;
        go_on(me());
    }
    if (ended < all_threads)
        fail("threads wait for ever");
}

// Comes to a meeting of `count`; whether it is complete with that.
static bool come(Meeting &meeting, uint32_t count, bool any = false) {
    meeting.any |= any;
    if (++meeting.come < count)
        return false;
    if (meeting.come > count)
        fail("more threads came to a barrier than it has");
    meeting.come = 0, meeting.phase++, meeting.result = meeting.any, meeting.any = false;
    wake(meeting.waiting);
    return true;
}

static void meet(Meeting &meeting, uint32_t count, bool any = false) {
    if (!come(meeting, count, any))
        wait(meeting.waiting);
}

static Meeting &my_warp() { return my_block().warps[threadIdx.x / 32]; }

// What the warp's lanes have. It stays until two more times were shown: nobody is
// further ahead.
static const uint64_t *shown(uint64_t mine) {
    uint64_t *all = my_block().shown[me().turn ^= 1].data();
    all[threadIdx.x] = mine;
    meet(my_warp(), 32);
    return all + threadIdx.x / 32 * 32;
}

// What another lane of the warp has.
static uint64_t exchange(uint64_t mine, uint32_t lane) {
    return shown(mine)[lane % 32];
}

// ---- Shared memory ----

// As on a GPU, an address says which of the cluster's blocks has it: one's own too.
static uint32_t block_at(uint32_t at) { return me().block / cluster * cluster + (at >> BLOCK_SHIFT); }
static uint32_t offset_at(uint32_t at) { return at & ((1u << BLOCK_SHIFT) - 1); }
static uint8_t *memory(uint32_t block, uint32_t offset, uint32_t bytes) {
    if (offset < SHARED_BASE || offset + bytes > SHARED_BASE + SHARED_BYTES || offset % min(bytes, 16u) != 0)
        fail("an access beyond shared memory, or not aligned");
    return blocks[block].shared.data() + offset;
}

// What only a block's own threads reach.
static uint8_t *own_memory(uint32_t at, uint32_t bytes) {
    if (block_at(at) != me().block)
        fail("another block's memory as if it were one's own");
    return memory(me().block, offset_at(at), bytes);
}

static Barrier &barrier(uint32_t of, uint32_t offset, bool makes = false) {
    memory(of, offset, 8);
    Block &block = blocks[of];
    uint8_t &number = block.made[offset / 8];
    if (number == 0) {
        if (!makes)
            fail("a barrier that was not made");
        if (block.made_count == BARRIERS)
            fail("too many barriers");
        number = ++block.made_count;
    }
    return block.barriers[number - 1];
}

static void settle(Barrier &barrier) {
    if (barrier.pending == 0 && barrier.bytes == 0) {
        barrier.pending = barrier.count, barrier.phase++;
        wake(barrier.waiting);
    }
}

static void arrive(Barrier &barrier) {
    if (barrier.pending == 0)
        fail("more arrivals at a barrier than it was made for");
    barrier.pending--;
    settle(barrier);
}

static void land(Barrier &barrier, uint32_t bytes) {
    barrier.bytes -= bytes;
    settle(barrier);
}

// Where the copy engine puts what lies at `at` of a matrix, and the matrix unit looks
// for it: 16 bytes of a row of 128 (of 64) change places by the row.
static uint32_t swizzled(uint32_t at, uint32_t swizzle = 0) {
    constexpr uint32_t ROWS[] = {7, 3, 0};
    return at ^ (at >> 7 & ROWS[swizzle]) << 4;
}

// A box that goes no further than the cache.
static void fetch(const CUtensorMap &map, const std::vector<uint32_t> &first) {
    for (uint32_t d = 0; d < map.rank; d++)
        if (first[d] >= map.dims[d])
            fail("a box that lies outside is fetched");
}

// A box, 16-bit elements, zeros outside of the tensor.
static void copy(uint32_t at, const CUtensorMap &map, const std::vector<uint32_t> &first, uint32_t landing) {
    const uint32_t block = block_at(at), to = offset_at(at);
    Barrier &landed = barrier(block_at(landing), offset_at(landing));
    pending.push_back([=, &map, &landed] {
        uint32_t elements = 1;
        for (uint32_t d = 0; d < map.rank; d++)
            elements *= map.box[d];
        for (uint32_t i = 0; i < elements; i++) {
            const uint8_t *from = static_cast<const uint8_t *>(map.base);
            bool inside = true;
            for (uint32_t d = 0, left = i; d < map.rank; left /= map.box[d], d++) {
                const uint32_t place = first[d] + left % map.box[d];
                inside &= place < map.dims[d];
                from += place * map.strides[d];
            }
            uint16_t bits = 0;
            if (inside)
                memcpy(&bits, from, 2);
            memcpy(memory(block, swizzled(to + i * 2, map.swizzle), 2), &bits, 2);
        }
        land(landed, elements * 2);
    });
}

} // namespace gpu

static void __syncthreads() { gpu::meet(gpu::my_block().named[0], gpu::my_block().lanes.size()); }
static void __syncwarp() { gpu::meet(gpu::my_warp(), 32); }
static uint32_t atomicAdd(uint32_t *to, uint32_t v) {
    const uint32_t before = *to;
    *to += v;
    return before;
}
static void atomicAdd(float *to, float v) { *to += v; }
static void atomicAdd(float4 *to, float4 v) { *to = {to->x + v.x, to->y + v.y, to->z + v.z, to->w + v.w}; }
#define __nv_atomic_load_n(from, order, scope) __atomic_load_n(from, __ATOMIC_ACQUIRE)
#define __nv_atomic_store_n(to, v, order, scope) (gpu::yield(), __atomic_store_n(to, v, __ATOMIC_RELEASE))
#define __nv_atomic_thread_fence(order, scope) gpu::yield()
static void __threadfence() { gpu::yield(); } // stores are at once seen here
static uint32_t __shfl_sync(uint32_t, uint32_t x, uint32_t lane) { return gpu::exchange(x, lane); }
static float __shfl_xor_sync(uint32_t, float x, uint32_t mask) {
    const uint32_t other = gpu::exchange(__float_as_uint(x), threadIdx.x % 32 ^ mask);
    memcpy(&x, &other, 4);
    return x;
}
static void *__cvta_shared_to_generic(uint32_t at) { return gpu::memory(gpu::block_at(at), gpu::offset_at(at), 4); }
static float __fdividef(float a, float b) { return a / b; }
#define __expf expf

#include "told.h"

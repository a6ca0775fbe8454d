// Warp-level operations of the emulator: votes, shuffles, and replacements for cuda/driver/mma.cuh, half2.cuh and
// e4m3.cuh.
#pragma once
#include "gpu.h"

#define __ldcg(from) (*(from))
static uint32_t __ffs(uint32_t x) { return __builtin_ffs(x); }
static uint32_t __clz(uint32_t x) { return x == 0 ? 32 : __builtin_clz(x); }
static uint32_t __popc(uint32_t x) { return __builtin_popcount(x); }
static float2 make_float2(float x, float y) { return {x, y}; }
static uint2 make_uint2(uint32_t x, uint32_t y) { return {x, y}; }
static uint4 make_uint4(uint32_t x, uint32_t y, uint32_t z, uint32_t w) { return {x, y, z, w}; }
static uint32_t __byte_perm(uint32_t a, uint32_t b, uint32_t which) {
    const uint64_t all = uint64_t(b) << 32 | a;
    uint32_t word = 0;
    for (uint32_t i = 0; i < 4; i++)
        word |= uint32_t(all >> (which >> 4 * i & 7) * 8 & 255) << 8 * i;
    return word;
}
static float __half2float(__half x) { return distkv::to_float(x); }
static __half __ushort_as_half(uint16_t bits) {
    __half x;
    memcpy(&x, &bits, 2);
    return x;
}
static void __trap() { gpu::fail("the kernel called __trap()"); }
static uint32_t atomicOr(uint32_t *to, uint32_t v) {
    const uint32_t before = *to;
    *to |= v;
    return before;
}
static uint32_t atomicMax(uint32_t *to, uint32_t v) {
    const uint32_t before = *to;
    *to = max(before, v);
    return before;
}

namespace gpu {

// Calls `f` with the values of all lanes of the warp.
template <class F> static auto warp_collective(uint64_t mine, F f) {
    const auto result = f(warp_gather(mine));
    sync_at(my_warp(), 32); // keeps each lane's operands alive until all have read them
    return result;
}

static uint32_t half_of(uint32_t word, uint32_t upper) { return upper ? word >> 16 : word & 0xffff; }

} // namespace gpu

static uint32_t __ballot_sync(uint32_t, bool pred) {
    return gpu::warp_collective(pred, [](const uint64_t *lanes) {
        uint32_t bits = 0;
        for (uint32_t lane = 0; lane < 32; lane++)
            bits |= uint32_t(lanes[lane]) << lane;
        return bits;
    });
}
static bool __any_sync(uint32_t, bool pred) { return __ballot_sync(~0u, pred) != 0; }
static uint32_t __reduce_add_sync(uint32_t, uint32_t x) {
    return gpu::warp_collective(x, [](const uint64_t *lanes) {
        uint32_t sum = 0;
        for (uint32_t lane = 0; lane < 32; lane++)
            sum += uint32_t(lanes[lane]);
        return sum;
    });
}
static uint32_t __reduce_max_sync(uint32_t, uint32_t x) {
    return gpu::warp_collective(x, [](const uint64_t *lanes) { return uint32_t(*std::max_element(lanes, lanes + 32)); });
}
static uint32_t __reduce_min_sync(uint32_t, uint32_t x) { return ~__reduce_max_sync(~0u, ~x); }
static uint32_t __shfl_xor_sync(uint32_t, uint32_t x, uint32_t mask) {
    return gpu::exchange(x, threadIdx.x % 32 ^ mask);
}
static uint32_t __shfl_up_sync(uint32_t, uint32_t x, uint32_t step) {
    const uint32_t lane = threadIdx.x % 32;
    return gpu::exchange(x, lane < step ? lane : lane - step);
}

namespace distkv {

// ---- driver/mma.cuh ----

static float fast_exp2(float x) { return exp2f(x); }

template <class T> static uint32_t pack(float low, float high) {
    const T two[2] = {from_float<T>(low), from_float<T>(high)};
    uint32_t word;
    memcpy(&word, two, 4);
    return word;
}
template <class T> static float unpack(uint32_t word, uint32_t upper) {
    T two[2];
    memcpy(two, &word, 4);
    return to_float(two[upper]);
}

// ---- driver/half2.cuh ----

template <class T> uint32_t broadcast_low(uint32_t word) { return (word & 0xffff) * 0x10001; }
template <class T> uint32_t broadcast_high(uint32_t word) { return (word >> 16) * 0x10001; }
static uint32_t masked_or(uint32_t word, uint32_t mask, uint32_t more) { return word & mask | more; }
template <class T, class F> uint32_t each_half(F f) { return pack<T>(f(0), f(1)); }
template <class T> uint32_t sub2(uint32_t a, uint32_t b) {
    return each_half<T>([=](uint32_t i) { return unpack<T>(a, i) - unpack<T>(b, i); });
}
template <class T> uint32_t mul2(uint32_t a, uint32_t b) {
    return each_half<T>([=](uint32_t i) { return unpack<T>(a, i) * unpack<T>(b, i); });
}
template <class T> uint32_t fma2(uint32_t a, uint32_t b, uint32_t c) {
    return each_half<T>([=](uint32_t i) { return unpack<T>(a, i) * unpack<T>(b, i) + unpack<T>(c, i); });
}

static uint32_t word_at(uint32_t at) {
    uint32_t word;
    memcpy(&word, gpu::own_memory(at, 4), 4);
    return word;
}

static void cp_async_16_zfill(bool use, uint32_t to, const void *from) {
    const uint32_t fiber = gpu::current;
    uint8_t *dst = gpu::own_memory(to, 16);
    const uint32_t group = gpu::me().in_flight.size() - 1;
    gpu::me().copies++, gpu::me().in_flight[group]++;
    gpu::async_copies.push_back([=] {
        use ? memcpy(dst, from, 16) : memset(dst, 0, 16);
        gpu::fibers[fiber].copies--;
        if (--gpu::fibers[fiber].in_flight[group] == 0)
            gpu::wake(gpu::fibers[fiber].landing);
    });
}
static void cp_async_16(uint32_t to, const void *from) { cp_async_16_zfill(true, to, from); }
static void arrive_when_copied(uint32_t fiber, gpu::Barrier &barrier) {
    gpu::async_copies.push_back([fiber, &barrier] {
        gpu::fibers[fiber].copies == 0 ? gpu::arrive(barrier) : arrive_when_copied(fiber, barrier);
    });
}
static void mbarrier_arrive_cp_async(uint32_t at) { arrive_when_copied(gpu::current, barrier_at(at)); }
static void cp_async_commit() { gpu::me().in_flight.push_back(0); }
// Waits for all committed groups except the newest PENDING.
template <uint32_t PENDING> void cp_async_wait() {
    auto &groups = gpu::me().in_flight;
    const uint32_t open = groups.size() - 1; // the last group is not committed yet
    for (uint32_t i = 0; i + PENDING < open; i++)
        while (groups[i] != 0)
            gpu::wait(gpu::me().landing);
}
static void cp_async_wait_all() {
    while (gpu::me().copies != 0)
        gpu::wait(gpu::me().landing);
}

static void ldmatrix_x4(uint32_t *to, uint32_t at) {
    const uint32_t lane = threadIdx.x % 32;
    if (at % 16 != 0)
        gpu::fail("misaligned ldmatrix row address");
    gpu::warp_collective(at, [=](const uint64_t *rows) {
        for (uint32_t m = 0; m < 4; m++)
            to[m] = word_at(uint32_t(rows[m * 8 + lane / 4]) + lane % 4 * 4);
        return 0;
    });
}

static void ldmatrix_x4_trans(uint32_t *to, uint32_t at) {
    const uint32_t lane = threadIdx.x % 32, column = lane / 4;
    if (at % 16 != 0)
        gpu::fail("misaligned ldmatrix row address");
    gpu::warp_collective(at, [=](const uint64_t *rows) {
        for (uint32_t m = 0; m < 4; m++) {
            to[m] = 0;
            for (uint32_t i = 0; i < 2; i++)
                to[m] |= gpu::half_of(word_at(uint32_t(rows[m * 8 + lane % 4 * 2 + i]) + column / 2 * 4), column % 2) << 16 * i;
        }
        return 0;
    });
}

static uint32_t transpose(uint32_t matrix) {
    const uint32_t lane = threadIdx.x % 32;
    return gpu::warp_collective(matrix, [=](const uint64_t *lanes) {
        uint32_t word = 0;
        for (uint32_t i = 0; i < 2; i++)
            word |= gpu::half_of(uint32_t(lanes[(lane % 4 * 2 + i) * 4 + lane / 8]), lane / 4 % 2) << 16 * i;
        return word;
    });
}

template <class T> static void mma(float (&c)[4], const uint32_t (&a)[4], uint32_t b0, uint32_t b1) {
    struct Operands {
        const uint32_t *a;
        uint32_t b[2];
    };
    const Operands mine = {a, {b0, b1}};
    const uint32_t lane = threadIdx.x % 32;
    float *to = c;
    gpu::warp_collective(reinterpret_cast<uint64_t>(&mine), [=](const uint64_t *lanes) {
        for (uint32_t i = 0; i < 4; i++) {
            const uint32_t row = lane / 4 + i / 2 * 8, column = lane % 4 * 2 + i % 2;
            for (uint32_t k = 0; k < 16; k++) {
                const auto &left = *reinterpret_cast<const Operands *>(lanes[row % 8 * 4 + k % 8 / 2]);
                const auto &right = *reinterpret_cast<const Operands *>(lanes[column * 4 + k % 8 / 2]);
                to[i] += unpack<T>(left.a[row / 8 + k / 8 * 2], k % 2) * unpack<T>(right.b[k / 8], k % 2);
            }
        }
        return 0;
    });
}

// ---- driver/e4m3.cuh ----

struct E4m3 {
    uint8_t bits;
};
static float to_float(E4m3 x) {
    const int exponent = x.bits >> 3 & 15, fraction = x.bits & 7;
    const float size = exponent == 0 ? ldexpf(fraction, -9) : ldexpf(8 + fraction, exponent - 10);
    return x.bits & 0x80 ? -size : size;
}
// Rounds to nearest even by exhaustive search.
static E4m3 to_e4m3(float x) {
    uint8_t best = 0;
    for (uint8_t bits = 0; bits < 0x7f; bits++) {
        const float error = fabsf(fabsf(x) - to_float(E4m3{bits})), best_error = fabsf(fabsf(x) - to_float(E4m3{best}));
        if (error < best_error || (error == best_error && bits % 2 == 0))
            best = bits;
    }
    return {uint8_t(best | (std::signbit(x) ? 0x80 : 0))};
}
template <class T> static uint32_t upcast_high_bytes(uint32_t x) {
    return pack<T>(to_float(E4m3{uint8_t(x >> 8)}), to_float(E4m3{uint8_t(x >> 24)}));
}
template <class T, uint32_t A, uint32_t B> static uint32_t upcast_pair(uint32_t four) {
    return pack<T>(to_float(E4m3{uint8_t(four >> 8 * A)}), to_float(E4m3{uint8_t(four >> 8 * B)}));
}

} // namespace distkv

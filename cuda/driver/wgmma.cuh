// wgmma, Hopper's warpgroup-wide tensor core instruction, and its shared-memory descriptors. sm_90a only.
#pragma once
#include <cuda_bf16.h>
#include <cuda_fp16.h>
#include <stdint.h>

namespace distkv {

template <uint32_t N> __device__ __forceinline__ void setmaxnreg_dec() {
    asm volatile("setmaxnreg.dec.sync.aligned.u32 %0;" ::"n"(N));
}

template <uint32_t N> __device__ __forceinline__ void setmaxnreg_inc() {
    asm volatile("setmaxnreg.inc.sync.aligned.u32 %0;" ::"n"(N));
}

// Required before the first wgmma, and whenever other instructions have accessed the accumulator registers.
__device__ __forceinline__ void wgmma_fence() { asm volatile("wgmma.fence.sync.aligned;" ::: "memory"); }

__device__ __forceinline__ void wgmma_commit() { asm volatile("wgmma.commit_group.sync.aligned;" ::: "memory"); }

// Waits until at most `PENDING` committed wgmma groups are unfinished.
template <uint32_t PENDING> __device__ __forceinline__ void wgmma_wait() {
    asm volatile("wgmma.wait_group.sync.aligned %0;" ::"n"(PENDING) : "memory");
}

// The tensor cores own the operand registers from a wgmma until its wait. The compiler does not know that; this fence
// keeps it from moving accesses to `r` across this point.
template <uint32_t N> __device__ __forceinline__ void fence_operand(float (&r)[N]) {
#pragma unroll
    for (uint32_t i = 0; i < N; ++i) {
        asm volatile("" : "+f"(r[i])::"memory");
    }
}

template <uint32_t N> __device__ __forceinline__ void fence_operand(uint32_t (&r)[N]) {
#pragma unroll
    for (uint32_t i = 0; i < N; ++i) {
        asm volatile("" : "+r"(r[i])::"memory");
    }
}

// Descriptor of a shared-memory operand with 128-byte swizzle, stored as columns of 64 elements whose pattern repeats
// every 8 rows (1024 bytes, aligned to 1024). `leading_bytes`: distance between columns for an N-major operand
// (values); ignored for a K-major one (queries, keys). `stride_bytes`: distance between groups of 8 rows.
__device__ __forceinline__ uint64_t smem_descriptor(uint32_t address, uint32_t leading_bytes, uint32_t stride_bytes) {
    return uint64_t((address & 0x3ffff) >> 4) | uint64_t(leading_bytes >> 4) << 16 | uint64_t(stride_bytes >> 4) << 32 |
           uint64_t(1) << 62;
}

// D[64, N] (+)= A[64, 16] B[16, N] for one warpgroup. `ss`: A and B are in shared memory, both K-major. `rs`: A is in
// registers; B is N-major if TRANSPOSED, else K-major.
template <class T, uint32_t N> struct Wgmma;

#define F4(c, i) "+f"(c[i]), "+f"(c[i + 1]), "+f"(c[i + 2]), "+f"(c[i + 3])
#define F8(c, i) F4(c, i), F4(c, i + 4)
#define F16(c, i) F8(c, i), F8(c, i + 8)
#define F32(c, i) F16(c, i), F16(c, i + 16)
#define R4 "%0,%1,%2,%3"
#define R8 R4 ",%4,%5,%6,%7"
#define R16 R8 ",%8,%9,%10,%11,%12,%13,%14,%15"
#define R24 R16 ",%16,%17,%18,%19,%20,%21,%22,%23"
#define R32 R24 ",%24,%25,%26,%27,%28,%29,%30,%31"
#define R40 R32 ",%32,%33,%34,%35,%36,%37,%38,%39"
#define R48 R40 ",%40,%41,%42,%43,%44,%45,%46,%47"
#define R56 R48 ",%48,%49,%50,%51,%52,%53,%54,%55"
#define R64 R56 ",%56,%57,%58,%59,%60,%61,%62,%63"
#define R72 R64 ",%64,%65,%66,%67,%68,%69,%70,%71"
#define R80 R72 ",%72,%73,%74,%75,%76,%77,%78,%79"
#define R88 R80 ",%80,%81,%82,%83,%84,%85,%86,%87"
#define R96 R88 ",%88,%89,%90,%91,%92,%93,%94,%95"
#define R104 R96 ",%96,%97,%98,%99,%100,%101,%102,%103"
#define R112 R104 ",%104,%105,%106,%107,%108,%109,%110,%111"
#define R120 R112 ",%112,%113,%114,%115,%116,%117,%118,%119"
#define R128 R120 ",%120,%121,%122,%123,%124,%125,%126,%127"
#define WGMMA(T, TYPE, N, REGS, I0, I1, I2, I3, I4, I5, I6, ...)                                                       \
    template <> struct Wgmma<T, N> {                                                                                   \
        static __device__ __forceinline__ void ss(float (&c)[N / 2], uint64_t a, uint64_t b, uint32_t accumulate) {    \
            asm volatile("{\n.reg .pred p;\nsetp.ne.b32 p, %" #I2 ", 0;\n"                                             \
                         "wgmma.mma_async.sync.aligned.m64n" #N "k16.f32." TYPE "." TYPE " {" REGS "}, "               \
                         "%" #I0 ", %" #I1 ", p, 1, 1, 0, 0;\n}"                                                       \
                         : __VA_ARGS__                                                                                 \
                         : "l"(a), "l"(b), "r"(accumulate));                                                           \
        }                                                                                                              \
        template <bool TRANSPOSED>                                                                                     \
        static __device__ __forceinline__ void rs(float (&c)[N / 2], const uint32_t *a, uint64_t b, uint32_t accumulate) { \
            asm volatile("{\n.reg .pred p;\nsetp.ne.b32 p, %" #I5 ", 0;\n"                                             \
                         "wgmma.mma_async.sync.aligned.m64n" #N "k16.f32." TYPE "." TYPE " {" REGS "}, "               \
                         "{%" #I0 ", %" #I1 ", %" #I2 ", %" #I3 "}, %" #I4 ", p, 1, 1, %" #I6 ";\n}"                   \
                         : __VA_ARGS__                                                                                 \
                         : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "l"(b), "r"(accumulate), "n"(TRANSPOSED ? 1 : 0)); \
        }                                                                                                              \
    };
#define WGMMA_BOTH(N, REGS, I0, I1, I2, I3, I4, I5, I6, ...)                                                           \
    WGMMA(__nv_bfloat16, "bf16", N, REGS, I0, I1, I2, I3, I4, I5, I6, __VA_ARGS__)                                     \
    WGMMA(__half, "f16", N, REGS, I0, I1, I2, I3, I4, I5, I6, __VA_ARGS__)

WGMMA_BOTH(8, R4, 4, 5, 6, 7, 8, 9, 10, F4(c, 0))
WGMMA_BOTH(16, R8, 8, 9, 10, 11, 12, 13, 14, F8(c, 0))
WGMMA_BOTH(32, R16, 16, 17, 18, 19, 20, 21, 22, F16(c, 0))
WGMMA_BOTH(48, R24, 24, 25, 26, 27, 28, 29, 30, F16(c, 0), F8(c, 16))
WGMMA_BOTH(64, R32, 32, 33, 34, 35, 36, 37, 38, F32(c, 0))
WGMMA_BOTH(80, R40, 40, 41, 42, 43, 44, 45, 46, F32(c, 0), F8(c, 32))
WGMMA_BOTH(96, R48, 48, 49, 50, 51, 52, 53, 54, F32(c, 0), F16(c, 32))
WGMMA_BOTH(112, R56, 56, 57, 58, 59, 60, 61, 62, F32(c, 0), F16(c, 32), F8(c, 48))
WGMMA_BOTH(128, R64, 64, 65, 66, 67, 68, 69, 70, F32(c, 0), F32(c, 32))
WGMMA_BOTH(144, R72, 72, 73, 74, 75, 76, 77, 78, F32(c, 0), F32(c, 32), F8(c, 64))
WGMMA_BOTH(160, R80, 80, 81, 82, 83, 84, 85, 86, F32(c, 0), F32(c, 32), F16(c, 64))
WGMMA_BOTH(192, R96, 96, 97, 98, 99, 100, 101, 102, F32(c, 0), F32(c, 32), F32(c, 64))
WGMMA_BOTH(224, R112, 112, 113, 114, 115, 116, 117, 118, F32(c, 0), F32(c, 32), F32(c, 64), F16(c, 96))
WGMMA_BOTH(256, R128, 128, 129, 130, 131, 132, 133, 134, F32(c, 0), F32(c, 32), F32(c, 64), F32(c, 96))

#undef WGMMA_BOTH
#undef WGMMA
#undef R128
#undef R120
#undef R112
#undef R104
#undef R96
#undef R88
#undef R80
#undef R72
#undef R64
#undef R56
#undef R48
#undef R40
#undef R32
#undef R24
#undef R16
#undef R8
#undef R4
#undef F32
#undef F16
#undef F8
#undef F4

} // namespace distkv

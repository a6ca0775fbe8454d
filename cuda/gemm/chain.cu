// Linear layers of few rows, with weights of 16 bits or in FP8. Quantised ones have files of their own, which are
// compiled beside this one: each takes a minute.
#include "gemm/chain.cuh"

DISTKV_LINEAR_ROWS(__nv_bfloat16, __nv_bfloat16, bf16)
DISTKV_LINEAR_ROWS(__half, __half, f16)
DISTKV_LINEAR_CODES(uint8_t, fp8)

// Entry points of the GEMM chain for 16-bit and FP8 weights. The quantized formats are in separate files so that they
// compile in parallel: each file takes a minute.
#include "gemm/chain.cuh"

DISTKV_LINEAR_ROWS(__nv_bfloat16, __nv_bfloat16, bf16)
DISTKV_LINEAR_ROWS(__half, __half, f16)
DISTKV_LINEAR_CODES(uint8_t, fp8)
